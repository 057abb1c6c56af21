"""Reuse the buffers of blocks and of the largest chunks.

malloc returns them to the system when many are freed at once, and faulting one in again costs more than encrypting it.
"""

from __future__ import annotations

import contextlib
import mmap
import weakref
from collections import deque
from functools import partial
from typing import Final

import numpy as np

from .....protocol.ids import MAX_CHUNK_BYTES
from .....protocol.wire.encryption import unfilled

IDLE_S: Final = 5.0
"""Free buffers go back to the system after none was taken for this long."""

_LEAST_BYTES: Final = MAX_CHUNK_BYTES * 3 // 4
"""Smaller buffers come from malloc, because the limits on memory count only the bytes that were asked for."""


class BufferPool:
    """Keeps up to `most_bytes` of free buffers. A buffer is free once no view of it is left, without being returned."""

    def __init__(self, most_bytes: int) -> None:
        self._free: deque[mmap.mmap] = deque(maxlen=most_bytes // MAX_CHUNK_BYTES)
        self._lent: dict[int, weakref.ref[object]] = {}
        self._was_used = False
        self._used_s = 0.0

    def take(self, size: int) -> memoryview:
        """Return a buffer that may hold anything. Call it from one thread only."""
        if not _LEAST_BYTES <= size <= MAX_CHUNK_BYTES:
            return unfilled(size)
        self._was_used = True
        memory = self._free.pop() if self._free else _map()  # the last one is the likeliest to be in the CPU's cache
        array = np.frombuffer(memory, np.uint8, size)
        self._lent[id(memory)] = weakref.ref(array, partial(self._give_back, memory))
        return array.data

    def trim(self, now_s: float) -> None:
        """Release the free buffers if the pool is idle. Call it regularly, from the same thread."""
        if self._was_used:
            self._was_used, self._used_s = False, now_s
        elif now_s - self._used_s >= IDLE_S:
            self._free.clear()

    def _give_back(self, memory: mmap.mmap, _array: object) -> None:
        del self._lent[id(memory)]
        self._free.append(memory)


def _map() -> mmap.mmap:
    # Linux aligns a mapping to huge pages only if its size is a multiple of theirs. The untouched rest costs nothing.
    memory = mmap.mmap(-1, 6 << 20, mmap.MAP_PRIVATE)
    with contextlib.suppress(OSError):
        memory.madvise(mmap.MADV_HUGEPAGE, 0, 4 << 20)
    return memory
