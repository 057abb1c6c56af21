"""Spread a router's tunnels over worker processes, so that they use its cores and leave the daemon's loop alone.

HAProxy cannot carry them itself. As an HTTP/2 client, version 2.6 lets one slow client stall the whole connection,
whatever the sizes of its windows and buffers.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import os
import re
import socket
import subprocess
import sys
import time
from collections.abc import AsyncIterator, Iterator
from dataclasses import dataclass
from typing import Final

import msgspec
import structlog

from ...runtime.compiler import Budget
from ...runtime.threads import finish, within
from ..pki.tls import ALPN_EXTRA_TUNNEL, ALPN_GROUP
from .channel import BEAT_S, Adopt, Channel, Setup

_log: Final = structlog.get_logger(__name__)

MAX_WORKERS: Final = 32
FROZEN_BEATS: Final = 10
"""A worker that misses this many beats is killed. Beats are counted, not timed, in case the daemon itself stalls."""
_START_BEATS: Final = 60
_LATE_BEATS: Final = 3
_IDLE_BEATS: Final = 60
_RETRY_S: Final = 1.0
_MARK: Final = re.compile(re.escape(ALPN_GROUP.encode()) + rb"([0-9a-f]{16})")


@dataclass(slots=True, eq=False)
class _Worker:
    channel: Channel
    connections: int = 0
    missed_beats: int = 0


class WorkerPool:
    """Starts a worker for each new connection, up to one for each core, and ends those that have long had none."""

    def __init__(self, setup: Setup) -> None:
        self._setup = setup
        self._workers: list[_Worker] = []
        self._places: list[tuple[bytes, _Worker]] = []
        """The host's mark and the worker of each connection, oldest first."""
        self._size = 0
        self._started_s = -math.inf
        self.problem = ""
        """Why the last worker did not start."""

    @contextlib.contextmanager
    def adopted(
        self, order: Adopt, connection: socket.socket, hello: bytes, tasks: asyncio.TaskGroup
    ) -> Iterator[Channel]:
        """Give a connection to a worker for as long as the context lasts, and yield its channel. Raises OSError.

        `hello` is its ClientHello. That proves nothing yet, so it only selects the worker.
        """
        mark = found[1] if (found := _MARK.search(hello)) else b""
        if ALPN_EXTRA_TUNNEL.encode() not in hello:
            worker = self._choose(tasks)
        elif marked := [each for its_mark, each in self._places if its_mark == mark]:
            worker = marked[-1]  # an earlier tunnel of that host may still be delivering
        else:
            raise ConnectionError("a host opened an extra tunnel without a first one")
        channel, theirs = Channel.pair()
        with contextlib.closing(channel):
            with connection, theirs:
                worker.channel.post(order, connection, theirs)
            worker.connections += 1
            self._places.append(place := (mark, worker))
            try:
                yield channel
            finally:
                worker.connections -= 1
                self._places.remove(place)

    def _choose(self, tasks: asyncio.TaskGroup) -> _Worker:
        if not self._workers:
            may_use = Budget.of_this_process()
            cores = math.ceil(may_use.quota or may_use.cores)
            self._size = max(min(cores, may_use.memory_bytes // self._setup.memory_limit_bytes, MAX_WORKERS), 1)
        is_failing = self.problem and time.monotonic() < self._started_s + _RETRY_S
        if not is_failing and len(self._workers) < self._size and all(each.connections for each in self._workers):
            self._started_s = time.monotonic()
            channel, theirs = Channel.pair()
            self._workers.append(worker := _Worker(channel))
            tasks.create_task(self._run(worker, theirs))
        if not self._workers:
            raise ConnectionError(self.problem)
        return min(self._workers, key=lambda each: (each.missed_beats >= _LATE_BEATS, each.connections))

    async def _run(self, worker: _Worker, theirs: socket.socket) -> None:
        has_started, idle_beats = False, 0
        try:
            async with _process(theirs, self._setup):
                try:
                    while worker.connections or idle_beats < _IDLE_BEATS:
                        if await within(BEAT_S, worker.channel.receive()):
                            has_started, worker.missed_beats, self.problem = True, 0, ""
                            idle_beats = 0 if worker.connections else idle_beats + 1
                        elif worker.missed_beats < (FROZEN_BEATS if has_started else _START_BEATS):
                            worker.missed_beats += 1
                        else:
                            raise TimeoutError("it does not answer")
                finally:
                    self._workers.remove(worker)
        except Exception as error:  # whatever fails here must end only this worker, whose hosts dial again
            why = "it has exited" if isinstance(error, ConnectionError) else str(error)
            if has_started:
                _log.warning("tunnel worker lost, so its hosts dial again", reason=why)
            elif not self.problem:
                self.problem = f"cannot start a process for tunnels: {why}"
                _log.error("cannot start a process for tunnels", reason=why)
        finally:
            if worker in self._workers:
                self._workers.remove(worker)
            worker.channel.close()


@contextlib.asynccontextmanager
async def _process(theirs: socket.socket, setup: Setup) -> AsyncIterator[None]:
    """Run a worker, and kill it at the end. Raises OSError."""
    with theirs:
        child = subprocess.Popen(  # noqa: S603, ASYNC220 -- the event loop's own function would copy the daemon
            [sys.executable, "-P", "-m", f"{__package__}.worker", msgspec.json.encode(setup).decode()],
            stdin=theirs.fileno(),
            stdout=subprocess.DEVNULL,
            env={**os.environ, "PYTHONPATH": os.pathsep.join(sys.path)},
            process_group=0,
        )
    try:
        yield
    finally:
        child.kill()
        await finish(asyncio.to_thread(child.wait))
