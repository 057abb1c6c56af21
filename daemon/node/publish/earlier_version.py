"""Rebuild the source version of a cumulative patch for its encoder, a few blocks at a time."""

from __future__ import annotations

import asyncio
import threading
from typing import Final

import numpy as np

from ....protocol.wire.layout import BLOCK_BYTES
from ....storage.checkpoint.mapped_files import Bytes, RegionTable
from ....storage.errors import NotRetainedError
from ..replica.copies import Distance
from ..replica.version_reader import Reading

MAX_THREADS: Final = 4
"""Each thread keeps a window."""

_WINDOW_BYTES: Final = 16 * BLOCK_BYTES


class EarlierVersion:
    """The unverified bytes of a version that no slot holds. Create it on the event loop, and read it in threads."""

    def __init__(self, reading: Reading) -> None:
        self.layout = reading.layout
        self.table = reading.layout.derived(RegionTable)
        self._reading = reading
        self._loop = asyncio.get_running_loop()
        self._lock = threading.Lock()
        self._local = threading.local()

    def view(self, file: int, offset: int, size: int) -> Bytes:
        """Return bytes of a file. Raises NotRetainedError if this node cannot make them."""
        data: Bytes
        held, start, data = getattr(self._local, "window", (-1, 0, np.empty(0, np.uint8)))
        if held != file or not start <= offset <= start + data.size - size:
            follows = held == file and 0 <= offset - start <= data.size
            end = offset + max(size, min(2 * data.size, _WINDOW_BYTES) if follows else 0)
            start = offset - offset % BLOCK_BYTES
            with self._lock:
                data = self._make(file, start, min(end + -end % BLOCK_BYTES, self.layout.files[file].size) - start)
            self._local.window = file, start, data
        return data[offset - start : offset - start + size]

    def _make(self, file: int, start: int, size: int) -> Bytes:
        out = np.empty(size, np.uint8)

        def put(_file: int, offset: int, data: memoryview) -> None:
            out[offset - start : offset - start + len(data)] = np.frombuffer(data, np.uint8)

        reading = self._reading.ranges([(file, start, size)], put, Distance.LOCAL)
        if asyncio.run_coroutine_threadsafe(reading, self._loop).result():
            raise NotRetainedError(
                f"the stored patches cannot rebuild the earlier version of {self.layout.files[file].path}"
            )
        return out
