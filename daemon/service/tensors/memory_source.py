"""Read a checkpoint that exists only as a trainer's tensors."""

from __future__ import annotations

import asyncio
import queue
import threading
from pathlib import Path

from ....protocol.errors import MessageError
from ....protocol.sharding.records import BATCH_BYTES
from ....protocol.wire.layout import Layout
from ....storage.checkpoint.mapped_files import Bytes
from ....storage.checkpoint.reader import Source
from ....storage.errors import SourceChangedError
from ....storage.files import Files
from ...runtime.threads import hand_over
from ...trainer.transport.messages import Filled, Read
from .connection import Connection


class MemorySource(Source):
    """A source whose reads the trainer answers through shared buffers. `run` must be running while it is read."""

    def __init__(self, connection: Connection, layout: Layout) -> None:
        super().__init__(Path("the trainer's model"), layout, [], Files())
        self._connection = connection
        self._loop = asyncio.get_running_loop()
        self._filled = [threading.Event() for _ in connection.buffers]
        self._free: queue.LifoQueue[int] = queue.LifoQueue()
        self._ended = False
        for buffer in range(len(connection.buffers)):
            self._free.put(buffer)

    async def run(self) -> None:
        """Pass the trainer's answers to the reading threads. When this ends, their reads fail."""
        try:
            while (buffer := (await self._connection.receive(Filled)).buffer) < len(self._filled):
                self._filled[buffer].set()
            raise MessageError(f"there is no buffer {buffer}")
        finally:
            self._ended = True
            for filled in self._filled:
                filled.set()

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
