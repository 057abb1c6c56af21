"""Keep blocks of a slot in private memory while several patches change them.

The kernel writes a mapped page back whenever it likes, and the next change then dirties its whole folio again. A page
that takes its patches here reaches the disk once, however long they take.
"""

from __future__ import annotations

import mmap
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Final

import numpy as np
from numpy.typing import NDArray

from ...protocol.codec.kernels.memory import address_of
from ...protocol.wire.layout import BLOCK_BYTES
from ..block_table import Run, block_runs
from ..cgroup import free_memory_bytes
from ..checkpoint.mapped_files import Bytes, MappedFiles
from ..files import Files
from ..memory_map import prefault
from ..parallel import for_each
from .partial_copy import first_blocks

_NO_RESERVE: Final = getattr(mmap, "MAP_NORESERVE", 0x4000)  # mmap(2); Python names it from 3.13

_UNIT_BYTES: Final = 32 << 10
"""Unchanged ranges of this size are not written."""

_FREE_MEMORY_SHARE: Final = 4
_LEAST_SHARE: Final = 4


class BufferBudget:
    """Keeps all write buffers of a daemon within a quarter of the free memory, and any `limit_bytes`. Thread-safe."""

    def __init__(self, limit_bytes: int | None = None) -> None:
        self._limit_bytes = limit_bytes
        self._lent_bytes = 0
        self._lock = threading.Lock()

    @contextmanager
    def borrow(self, wanted_bytes: int) -> Iterator[int]:
        """Yield a buffer's size, without waiting. It is 0 if less than a quarter of `wanted_bytes` is left.

        Smaller windows would leave most threads idle, and read each chunk many times.
        """
        total_bytes = (free_memory_bytes() or 0) // _FREE_MEMORY_SHARE
        if self._limit_bytes is not None:
            total_bytes = min(total_bytes, self._limit_bytes)
        with self._lock:
            left_bytes = total_bytes - self._lent_bytes
            size_bytes = min(wanted_bytes, left_bytes) if _LEAST_SHARE * left_bytes >= wanted_bytes else 0
            self._lent_bytes += size_bytes
        try:
            yield size_bytes
        finally:
            with self._lock:
                self._lent_bytes -= size_bytes


class WriteBuffer(MappedFiles):
    """Stands in for `files`, of which it holds at most `limit_bytes`. Only the blocks of the last `hold` may be used.

    The files are not read if `is_blank` says that they hold only zeros. `hold`, `flush` and `close` must run alone.
    The first two raise SlotDamagedError.
    """

    def __init__(self, files: MappedFiles, limit_bytes: int, threads: int, *, is_blank: bool) -> None:
        super().__init__(files.directory, files.layout, Files(), writable=True)
        self._target = files
        self._threads = threads
        self._firsts = first_blocks(files.layout)
        self._blank = np.full(self._firsts[-1], is_blank)
        self._held: set[int] = set()
        self._most_blocks = 0
        self._is_bypassed = True
        if limit_bytes:
            # Each block has its own addresses, and only the held ones take memory. Strict overcommit may refuse that.
            with suppress(OSError):
                self._memory = mmap.mmap(-1, (self._firsts[-1] + 1) * BLOCK_BYTES, mmap.MAP_PRIVATE | _NO_RESERVE)
                # A huge page across two blocks would stay partly in memory after a flush.
                self._start = -address_of(np.frombuffer(self._memory, np.uint8)) % BLOCK_BYTES
                self._data: Bytes = np.frombuffer(self._memory, np.uint8, offset=self._start)
                self._most_blocks = limit_bytes // BLOCK_BYTES
                self._memory.madvise(mmap.MADV_DONTDUMP)
                # With larger pages, a huge page has 32 MiB or more.
                self._memory.madvise(mmap.MADV_HUGEPAGE if mmap.PAGESIZE == 4096 else mmap.MADV_NOHUGEPAGE)

    @property
    def memory(self) -> MappedFiles:
        """The target of writes until the next `hold`: the files, or this buffer, whose addresses never change."""
        return self._target if self._is_bypassed else self

    def writable(self, file: int) -> Bytes:
        """Return a whole file for writing. The result is valid until the next `hold`."""
        if self._is_bypassed:
            return self._target.writable(file)
        return self._data[self._firsts[file] * BLOCK_BYTES :][: self.layout.files[file].size]

    def hold(self, blocks: NDArray[np.int64]) -> None:
        """Make some blocks usable, and flush others to make room. If they do not fit, writes go to the files."""
        wanted = set(blocks.tolist())
        self._is_bypassed = not 0 < len(wanted) <= self._most_blocks
        if self._is_bypassed:
            self.flush(blocks)
            self._blank[blocks] = False
            return
        if (excess := len(self._held | wanted) - self._most_blocks) > 0:
            self.flush(np.array(sorted(self._held - wanted)[-excess:]))  # the last ones are needed last
        new = [block for block in wanted - self._held if not self._blank[block]]
        for_each(self._load, block_runs(self.layout, new), self._threads)
        self._held |= wanted

    def flush(self, blocks: NDArray[np.int64]) -> None:
        """Write the changed pages of some blocks to the files, and free their memory."""
        held = self._held.intersection(blocks.tolist())
        blank = {block for block in held if self._blank[block]}
        for_each(self._store, block_runs(self.layout, blank) + block_runs(self.layout, held - blank), self._threads)
        self._held -= held

    def close(self) -> None:
        """Free the memory, and discard the changes that were not flushed."""
        if self._most_blocks:
            self._memory.madvise(mmap.MADV_DONTNEED)
        self._held.clear()

    def _load(self, run: Run) -> None:
        old = self._target.view(*run[1])
        self._data[run[0].start * BLOCK_BYTES :][: old.size] = old

    def _store(self, run: Run) -> None:
        blocks, (file, offset, size) = run
        at = blocks.start * BLOCK_BYTES
        old, new = self._target.view(file, offset, size), self._data[at : at + size]
        target = self._target.writable(file)[offset : offset + size]
        if self._blank[blocks.start]:
            prefault(address_of(target), size)
            target[:] = new
        else:
            for start, end in _changed(old, new).tolist():
                target[start:end] = new[start:end]
        self._blank[blocks] = False
        self._memory.madvise(mmap.MADV_DONTNEED, self._start + at, blocks.stop * BLOCK_BYTES - at)


def _changed(old: Bytes, new: Bytes) -> NDArray[np.intp]:
    """Return the ranges in which two arrays differ, in whole units. The last may reach beyond their end."""
    whole = old.size - old.size % _UNIT_BYTES
    words = old[:whole].view(np.uint64) != new[:whole].view(np.uint64)
    differs = np.append(words.reshape(-1, _UNIT_BYTES // 8).any(axis=1), (old[whole:] != new[whole:]).any())
    return np.flatnonzero(np.diff(differs, prepend=False, append=False)).reshape(-1, 2) * _UNIT_BYTES
