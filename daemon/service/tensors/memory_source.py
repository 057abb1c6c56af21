"""Read a checkpoint that exists only as a trainer's tensors."""

from __future__ import annotations

import asyncio
import contextlib
import queue
import socket
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from ....protocol.codec.kernels.memory import address_of
from ....protocol.errors import MessageError
from ....protocol.sharding.records import BATCH_BYTES
from ....protocol.wire.layout import Layout
from ....storage.checkpoint.mapped_files import Bytes
from ....storage.errors import SourceChangedError
from ....storage.files import Files
from ....storage.patch.sources import Tap, TappedSource, c_function
from ...runtime.threads import hand_over
from ...trainer.transport.messages import Filled, Read
from .connection import Connection

_RECV: Final = c_function("recv")
_SEND: Final = c_function("send")


class MemorySource(TappedSource):
    """A source whose reads the trainer answers through shared buffers. `run` must be running while it is read."""

    def __init__(self, connection: Connection, layout: Layout) -> None:
        super().__init__(Path("the trainer's model"), layout, [], Files())
        self._connection = connection
        self._loop = asyncio.get_running_loop()
        self._filled = [threading.Event() for _ in connection.buffers]
        self._free: queue.LifoQueue[int] = queue.LifoQueue()
        self._ended = False
        self._lines: list[socket.socket] = []  # one per buffer, if the trainer answers on them
        self._lock = threading.Lock()
        self._lent = 0
        for buffer in range(len(connection.buffers)):
            self._free.put(buffer)

    async def run(self) -> None:
        """Pass the trainer's answers to the reading threads. When this ends, their reads fail."""
        try:
            self._open_lines()
            while (buffer := (await self._connection.receive(Filled)).buffer) < len(self._filled):
                self._filled[buffer].set()
            raise MessageError(f"there is no buffer {buffer}")
        finally:
            with self._lock:
                self._ended = True
                for line in self._lines:
                    line.shutdown(socket.SHUT_RDWR)
                self._close_idle_lines()
            for filled in self._filled:
                filled.set()

    @contextlib.contextmanager
    def tap(self) -> Iterator[Tap | None]:
        """Lend a buffer, and the socket on which a kernel has the trainer fill it."""
        if not self._lines:
            yield None
            return
        buffer = self._free.get()
        with self._lock:
            self._lent += 1
        try:
            self.check_unchanged()
            base = address_of(self._connection.buffers[buffer])
            yield Tap(_RECV, self._lines[buffer].fileno(), _SEND, base)
        finally:
            with self._lock:
                self._lent -= 1
                self._close_idle_lines()
            self._free.put(buffer)

    def _open_lines(self) -> None:
        """Give the trainer a socket per buffer if it has asked for them, which older releases do not."""
        side = self._connection.side
        with contextlib.suppress(OSError), contextlib.ExitStack() as ours, contextlib.ExitStack() as theirs:
            if self._connection.timeout_s is None and side.recv(1):
                pairs = (socket.socketpair() for _ in self._filled)
                ends = [(ours.enter_context(own), theirs.enter_context(other)) for own, other in pairs]
                socket.send_fds(side, [b"\0"], [other.fileno() for _, other in ends])
                self._lines = [own for own, _ in ends]
                ours.pop_all()

    def _close_idle_lines(self) -> None:
        for line in self._lines if self._ended and not self._lent else ():
            line.close()

    def read_into(self, file: int, offset: int, out: Bytes) -> None:
        """Fill `out` with bytes of a file. Raises SourceChangedError if the trainer has gone."""
        buffer = self._free.get()
        try:
            for at in range(0, len(out), BATCH_BYTES):
                size = min(BATCH_BYTES, len(out) - at)
                self._filled[buffer].clear()
                self.check_unchanged()
                hand_over(self._loop, self._connection.send, Read(buffer, file, offset + at, size))
                self._filled[buffer].wait()
                self.check_unchanged()
                out[at : at + size] = self._connection.buffers[buffer][:size]
        finally:
            self._free.put(buffer)

    def check_unchanged(self) -> None:
        """Raise SourceChangedError if the trainer has gone."""
        if self._ended:
            raise SourceChangedError("the trainer disconnected during the publish")
