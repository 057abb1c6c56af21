"""Send files to HTTP clients with sendfile(2).

uvloop has no sendfile, and asyncio's would block on a cold disk. A thread sends while the socket accepts data,
then returns to the pool while the event loop waits. A stalled reader holds no thread, and is disconnected after
a timeout.
"""

from __future__ import annotations

import asyncio
import fcntl
import os
import select
import threading
from collections.abc import Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from socket import AF_UNIX, SO_SNDBUF, SOL_SOCKET, send_fds
from socket import socket as Socket  # noqa: N812 -- `socket` names descriptors here
from typing import Final

from aiohttp import web

from ...runtime.threads import finish

_TURN_BYTES: Final = 64 * 1024 * 1024
"""The most bytes that a thread sends to one reader before it serves the next."""
_CALL_BYTES: Final = 4 * 1024 * 1024
"""The most bytes per sendfile call, so that a thread checks its stop events often enough."""
_BUFFER_BYTES: Final = 1024 * 1024
"""The send buffer size requested for a Unix socket. The system may cap it.

A blocked sender wakes only when three quarters of the buffer are free. With the usual 208 KiB, the reader has almost
run out of data by then.
"""
_PATIENCE_MS: Final = 20
"""How long a thread waits for the reader itself. With a fast reader, that is cheaper than using the event loop."""


@dataclass(frozen=True)
class Span:
    """`size` bytes from `offset` of an open file."""

    descriptor: int
    offset: int
    size: int


class FileSender:
    """Sends spans of files as bodies of responses. Close it when no response is in flight any more."""

    def __init__(self, *, threads: int = 4, read_timeout_s: float) -> None:
        self._pool = ThreadPoolExecutor(threads, thread_name_prefix="local-send")
        self._read_timeout_s = read_timeout_s

    def close(self) -> None:
        """End the threads."""
        self._pool.shutdown(wait=True)

    async def send(
        self, request: web.Request, response: web.StreamResponse, span: Span, voided: threading.Event
    ) -> web.StreamResponse:
        """Send `response` with `span` as its body.

        Raises ConnectionError, the connection aborted, when the reader is gone or takes nothing for
        `read_timeout_s`, when the file ends early, or when `voided` is set on the way.
        """
        return await self._respond(request, response, span.size, lambda transport: self._pump(transport, span, voided))

    async def share(
        self, request: web.Request, response: web.StreamResponse, file: int, voided: threading.Event
    ) -> bool:
        """Send `response` with a body of one byte, which carries a read-only descriptor of `file`. Raises as `send`.

        Returns False, with nothing sent, if the connection or the system cannot do that.
        """
        connection = request.get_extra_info("socket")
        if connection is None or connection.family != AF_UNIX:
            return False
        try:
            if fcntl.fcntl(file, fcntl.F_GETFL) & os.O_ACCMODE == os.O_RDONLY:
                readable = os.dup(file)  # it shares the lock that keeps a delta's memory from being reused
            else:  # other readers rely on the same file
                readable = os.open(f"/proc/self/fd/{file}", os.O_RDONLY | os.O_CLOEXEC)
        except OSError:
            return False

        async def write(transport: asyncio.WriteTransport) -> None:
            if transport.is_closing() or transport.get_write_buffer_size() or voided.is_set():
                raise ConnectionResetError("the reader disconnected, or the version was withdrawn")
            with Socket(fileno=os.dup(connection.fileno())) as own:
                try:
                    send_fds(own, [b"\0"], [readable])
                except OSError as error:
                    raise ConnectionResetError(f"the descriptor was not sent: {error.strerror}") from None

        try:
            await self._respond(request, response, 1, write)
        finally:
            os.close(readable)
        return True

    async def _respond(
        self,
        request: web.Request,
        response: web.StreamResponse,
        size: int,
        write: Callable[[asyncio.WriteTransport], Awaitable[None]],
    ) -> web.StreamResponse:
        """Send the header, and then let `write` put `size` bytes on the socket itself."""
        transport = request.transport
        if transport is None or transport.is_closing():
            raise ConnectionResetError("the reader is gone")
        response.content_length = size
        transport.set_write_buffer_limits(high=0)  # so that drain() below means: the header has left
        try:
            writer = await response.prepare(request)
            if writer is None or request.method == "HEAD":
                return response
            async with asyncio.timeout(self._read_timeout_s):
                await writer.drain()
            await write(transport)
            await response.write_eof()
        except BaseException as error:
            transport.abort()  # the length was promised: a cut connection is the one honest end
            if isinstance(error, TimeoutError):
                raise ConnectionResetError(f"the reader accepted no data for {self._read_timeout_s:g} s") from None
            raise
        finally:
            if not transport.is_closing():
                transport.set_write_buffer_limits()
        return response

    async def _pump(self, transport: asyncio.WriteTransport, span: Span, voided: threading.Event) -> None:
        """Send the span's bytes. The socket is duplicated, so that its descriptor outlives the transport."""
        if transport.is_closing():
            raise ConnectionResetError("the reader disconnected")
        connection = transport.get_extra_info("socket")
        if connection.family == AF_UNIX:  # TCP sizes its own
            connection.setsockopt(SOL_SOCKET, SO_SNDBUF, _BUFFER_BYTES)
        socket = os.dup(connection.fileno())
        offset, left = span.offset, span.size
        try:
            while left:
                if transport.is_closing() or transport.get_write_buffer_size():
                    raise ConnectionResetError("the connection is closing, or has other data waiting to be sent")
                if voided.is_set():
                    raise ConnectionResetError("the version was withdrawn")
                moved = await self._in_thread(_Move(socket, span.descriptor, offset, min(left, _TURN_BYTES), voided))
                offset += moved
                left -= moved
                if left and not _takes_more(socket, 0):
                    await self._wait_writable(socket)
        finally:
            os.close(socket)

    async def _in_thread(self, move: _Move) -> int:
        """Run `move` in a thread. Even when cancelled this returns only once the thread let go of the descriptors."""
        return await finish(asyncio.wrap_future(self._pool.submit(move.run)), move.stop.set)

    async def _wait_writable(self, socket: int) -> None:
        loop = asyncio.get_running_loop()
        ready = asyncio.Event()
        loop.add_writer(socket, ready.set)
        try:
            async with asyncio.timeout(self._read_timeout_s):
                await ready.wait()
        finally:
            loop.remove_writer(socket)


@dataclass(frozen=True)
class _Move:
    """The part of a file that a thread sends to one reader in one turn."""

    socket: int
    file: int
    offset: int
    count: int
    voided: threading.Event
    stop: threading.Event = field(default_factory=threading.Event)

    def run(self) -> int:
        """Move up to `count` bytes, fewer when the reader falls behind or an event is set. Raises ConnectionError."""
        moved = 0
        while moved < self.count and not self.stop.is_set() and not self.voided.is_set():
            try:
                sent = os.sendfile(self.socket, self.file, self.offset + moved, min(self.count - moved, _CALL_BYTES))
            except BlockingIOError:
                if not _takes_more(self.socket, _PATIENCE_MS):
                    break
                continue
            if sent == 0:
                raise ConnectionAbortedError("the file is shorter than its version's layout says")
            moved += sent
        return moved


def _takes_more(socket: int, patience_ms: int) -> bool:
    poll = select.poll()
    poll.register(socket, select.POLLOUT)
    return bool(poll.poll(patience_ms))
