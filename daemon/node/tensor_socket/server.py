"""Accept trainers on the tensor socket and dispatch their requests. See `ipc.messages`."""

from __future__ import annotations

import asyncio
import contextlib
import os
import socket
import sys
from collections.abc import AsyncIterator
from functools import partial
from pathlib import Path
from typing import Any, Final

import structlog

from ....protocol.errors import MessageError
from ....protocol.ids import check_stream_name
from ....protocol.sharding.records import BATCH_BYTES
from ....protocol.wire.layout import decode_layout
from ...errors import ConfigError, InUseError
from ...ipc import messages
from ...ipc.errors import (
    ForbiddenError,
)
from ...ipc.job import RETRY_LIMIT_S, with_attempt
from ...ipc.schemas import PublishProgress, PublishRequest, PublishResult
from ...runtime.peer_credentials import peer_credentials
from ...runtime.threads import first
from ..api.auth import Right
from ..api.server import serving_unix
from ..publish.result import publish_result
from .connection import Connection
from .memory_source import MemorySource
from .sharded_session import BATCHES_AT_ONCE, ShardedSessions, failure_of
from .shared_memory import SpareMemory

_log: Final = structlog.get_logger(__name__)

MAX_BUFFERS: Final = 64
_HELLO_BYTES: Final = 1024
_PAUSE_S: Final = 100.0
"""A trainer without retries may pause this long before a reader ends its publish. Readers stop asking after 120 s."""
_KEEP_FILE: Final[dict[str, Any]] = {"cleanup_socket": False} if sys.version_info >= (3, 13) else {}
"""`serving_unix` removes the file. asyncio would look for it by its address, which may name a closed descriptor."""


class TensorServer:
    """The tensor socket, which has the API socket's permissions and needs the right to publish."""

    def __init__(self, sessions: ShardedSessions) -> None:
        self._sessions = sessions
        self._local = sessions.config.local
        self._publisher = sessions.publisher
        self._driver = sessions.context.driver
        context = sessions.context
        self._buffers = max(
            2, min(BATCHES_AT_ONCE * max(context.threads, 2), MAX_BUFFERS, context.memory_limit // (2 * BATCH_BYTES))
        )
        self._spare = SpareMemory(self._buffers)
        self._clients: set[asyncio.Task[None]] = set()

    @contextlib.asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        """Listen while the context lasts. If the socket cannot be created, trainers stage files instead."""
        path = messages.socket_path(self._local.socket)
        async with contextlib.AsyncExitStack() as stack:
            stack.callback(self._spare.close)
            stack.push_async_callback(self._disconnect_all)
            try:
                await stack.enter_async_context(serving_unix(path, self._local.mode_bits, self._accepting))
            except (ConfigError, InUseError) as error:
                _log.warning("publishing through shared memory is unavailable", reason=str(error))
            yield

    @contextlib.asynccontextmanager
    async def _accepting(self, listener: socket.socket) -> AsyncIterator[None]:
        server = await asyncio.start_unix_server(self._accept, sock=listener, start_serving=False, **_KEEP_FILE)
        with contextlib.closing(server):  # first, because the start can be cancelled
            await server.start_serving()
            yield

    def _accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        task = asyncio.create_task(self._serve(reader, writer))
        self._clients.add(task)
        task.add_done_callback(self._clients.discard)

    async def _disconnect_all(self) -> None:
        for task in self._clients:
            task.cancel()
        await asyncio.gather(*self._clients, return_exceptions=True)

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Serve one client. Its disconnection cancels the work."""
        with contextlib.closing(writer), contextlib.ExitStack() as stack:
            if writer.is_closing():
                return
            try:
                client, allowed = _client(writer), self._may_publish(writer)
                stack.callback(self._spare.give_back, client, memory := self._spare.take(client))
                connection = Connection(reader, writer, self._buffers, memory)
            except OSError as error:
                _log.info("could not share memory with a trainer", reason=str(error))
                return
            async with asyncio.TaskGroup() as tasks:
                work = tasks.create_task(self._answer(connection, allowed=allowed))
                limit_bytes = messages.MAX_MESSAGE_BYTES if allowed else _HELLO_BYTES
                await first(connection.read_until_closed(limit_bytes), connection.watch())
                work.cancel()

    def _may_publish(self, writer: asyncio.StreamWriter) -> bool:
        return _user(writer) in (0, os.geteuid()) or Right.PUBLISH in Right.of(self._local.socket_rights)

    async def _answer(self, connection: Connection, *, allowed: bool) -> None:
        try:
            hello = await connection.receive(messages.Hello)
            if not allowed:
                connection.send(
                    messages.Failed(ForbiddenError("local.socket_rights lacks the right 'publish'").problem)
                )
                return
            check_stream_name(hello.stream)
            connection.timeout_s = hello.timeout_s
            RETRY_LIMIT_S.set(hello.retry_s)  # for this task
            job = with_attempt(hello.job, hello.attempt)
            if head := self._sessions.remote_head(hello.stream):
                await head.enter(hello.stream, job)
            connection.send(self._welcome(hello.stream))
            while True:
                await self._dispatch(connection, hello.stream, job)
        except Exception as error:  # the trainer raises it, and a bug is also logged
            connection.send(failure_of(error))

    async def _dispatch(self, connection: Connection, stream: str, job: str) -> None:
        match request := await connection.receive(messages.Message):
            case messages.Describe():
                connection.send(
                    await self._sessions.describe(stream, with_rule=request.with_rule, with_layout=request.with_layout)
                )
            case messages.MakeRoom():
                await self._publisher.make_room(stream, Path(os.fsdecode(request.folder)), request.staged_bytes)
                connection.send(request)
            case messages.Publish():
                await self._publish(connection, stream, request, job)
            case messages.Begin():
                await self._sessions.lead(connection, stream, request, job)
            case messages.Join():
                await self._sessions.supply(connection, request)
            case messages.Await():
                connection.send(messages.Done(await self._sessions.outcome(request)))
            case messages.Keep() if head := self._sessions.remote_head(stream):
                connection.send(await head.keep(request))
            case messages.HandOff() if head := self._sessions.remote_head(stream):
                connection.send(await head.hand_off(self._sessions.trainer.lacks_outcome))
            case _:
                raise MessageError(f"unexpected {type(request).__name__}")

    def _welcome(self, stream: str) -> messages.Welcome:
        latest = self._driver.view.records.head(stream)
        layout, parts = (latest.parts[0].layout, len(latest.parts)) if latest else (b"", 0)
        head = self._sessions.remote_head(stream)
        by_token = head is not None
        is_head = by_token or self._publisher.is_head_of(stream)
        return messages.Welcome(
            self._driver.node,
            is_head,
            layout,
            parts,
            by_token,
            can_keep=by_token,
            can_make_room=not by_token,
            probes_disk=head is None or head.probes_disk,
            knows_formats=True,
        )

    async def _publish(self, connection: Connection, stream: str, request: messages.Publish, job: str) -> None:
        def progress(done: int, total: int) -> None:
            connection.send(messages.Progress(PublishProgress(stage="encode", done_bytes=done, total_bytes=total)))

        async def publish() -> PublishResult:
            version, label, declared = request.version, request.label, request.engine_settings
            if self._sessions.remote_head(stream):
                whole = PublishRequest(
                    directory="",
                    version=version,
                    label=label,
                    base=request.base,
                    job=job,
                    engine_settings=declared,
                    format=request.format,
                )
                return await self._sessions.publish_whole(
                    stream, source, whole, lambda each: connection.send(messages.Progress(each)), connection.is_alive
                )
            made = await self._publisher.publish(
                stream,
                source,
                progress,
                version=version,
                label=label,
                register_only=request.base,
                engine_settings=declared,
                format=request.format,
                give_way=connection.give_way,
                give_way_to_reader=partial(connection.give_way, 0 if RETRY_LIMIT_S.get() else _PAUSE_S),
            )
            self._sessions.published(stream, made.slot.order, made.seconds["total"])
            return publish_result(made)

        source = MemorySource(connection, await asyncio.to_thread(decode_layout, request.layout))
        # Two tasks, so that a cancellation also fails the reads that the encoder's threads are waiting for.
        async with asyncio.TaskGroup() as tasks:
            reading = tasks.create_task(source.run())
            publishing = tasks.create_task(publish())
            publishing.add_done_callback(lambda _: reading.cancel())
        connection.memory.is_worth_keeping = True
        connection.send(messages.Done(publishing.result()))


def _client(writer: asyncio.StreamWriter) -> tuple[object, ...]:
    name = os.fsencode(writer.get_extra_info("peername") or "")
    return *peer_credentials(writer.get_extra_info("socket")), name.partition(b"/")[0]


def _user(writer: asyncio.StreamWriter) -> int:
    return peer_credentials(writer.get_extra_info("socket"))[1]
