"""Read a checkpoint that exists only as a trainer's tensors, or as its copy of them in RAM."""

from __future__ import annotations

import asyncio
import contextlib
import fcntl
import os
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
from ....storage import linux
from ....storage.checkpoint.mapped_files import Bytes
from ....storage.errors import SourceChangedError
from ....storage.files import Files, read_at
from ....storage.patch.sources import Tap, TappedSource, c_function
from ...ipc.messages import MAX_FILES, Filled, Read
from ...runtime.threads import hand_over
from .connection import Connection

_PREAD: Final = c_function("pread")
_RECV: Final = c_function("recv")
_SEND: Final = c_function("send")


class MemorySource(TappedSource):
    """A source whose reads the trainer answers through shared buffers, unless it has passed its files.

    `run` must be running while it is read.
    """

    def __init__(self, connection: Connection, layout: Layout) -> None:
        super().__init__(Path("the trainer's model"), layout, [], Files())
        self._connection = connection
        self._loop = asyncio.get_running_loop()
        self._filled = [threading.Event() for _ in connection.buffers]
        self._free: queue.LifoQueue[int] = queue.LifoQueue()
        self._ended = False
        self._lines: list[socket.socket] = []  # one per buffer, if the trainer answers on them
        self._passed: tuple[int, ...] = ()  # a descriptor per file
        self._lock = threading.Lock()
        self._lent = 0
        for buffer in range(len(connection.buffers)):
            self._free.put(buffer)

    async def run(self) -> None:
        """Pass the trainer's answers to the reading threads. When this ends, their reads fail."""
        try:
            self._open_lines()
            self._connection.needs_trainer = not self._passed
            while (buffer := (await self._connection.receive(Filled)).buffer) < len(self._filled):
                self._filled[buffer].set()
            raise MessageError(f"there is no buffer {buffer}")
        finally:
            with self._lock:
                self._ended = True
                for line in self._lines:
                    line.shutdown(socket.SHUT_RDWR)
                self._close_if_idle()
            for filled in self._filled:
                filled.set()

    @contextlib.contextmanager
    def tap(self) -> Iterator[Tap | None]:
        """Lend the passed files, or else a buffer and the socket on which a kernel has the trainer fill it."""
        with self._lending():
            if not self._lines:
                yield Tap(_PREAD, -1, handles=self._passed) if self._passed else None
                return
            buffer = self._free.get()
            try:
                yield Tap(_RECV, self._lines[buffer].fileno(), _SEND, address_of(self._connection.buffers[buffer]))
            finally:
                self._free.put(buffer)

    @contextlib.contextmanager
    def _lending(self) -> Iterator[None]:
        with self._lock:
            self._lent += 1
        try:
            self.check_unchanged()
            yield
        finally:
            with self._lock:
                self._lent -= 1
                self._close_if_idle()

    def _open_lines(self) -> None:
        """Take the trainer's files, or give it a socket per buffer. Older releases ask for neither."""
        side = self._connection.side
        with contextlib.suppress(OSError), contextlib.ExitStack() as ours, contextlib.ExitStack() as theirs:
            asked, passed, _, _ = socket.recv_fds(side, 1, MAX_FILES)
            for each in passed:
                theirs.callback(os.close, each)
            if passed and list(map(_size_in_ram, passed)) == [file.size for file in self.layout.files]:
                self._passed = tuple(passed)
                theirs.pop_all()
            elif asked and self._connection.timeout_s is None:
                pairs = (socket.socketpair() for _ in self._filled)
                ends = [(ours.enter_context(own), theirs.enter_context(other)) for own, other in pairs]
                socket.send_fds(side, [b"\0"], [other.fileno() for _, other in ends])
                self._lines = [own for own, _ in ends]
                ours.pop_all()

    def _close_if_idle(self) -> None:
        if self._ended and not self._lent:
            for line in self._lines:
                line.close()
            passed, self._passed = self._passed, ()
            for each in passed:
                os.close(each)

    def read_into(self, file: int, offset: int, out: Bytes) -> None:
        """Fill `out` with bytes of a file. Raises SourceChangedError if the trainer has gone."""
        if self._passed:
            with self._lending():
                if read_at(self.files, self._passed[file], out.data, offset) < len(out):
                    raise SourceChangedError("the trainer freed its copy of the weights during the publish")
            return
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


def _size_in_ram(descriptor: int) -> int:
    """Return the size of a memory file. Raises OSError for anything else, since a read of that might never end."""
    fcntl.fcntl(descriptor, linux.F_GET_SEALS)
    return os.fstat(descriptor).st_size
