"""Apply several patches with one layout in a single pass over the files. The functions block.

The files are cut into *windows* that fit the page cache. A window takes its records from every patch in turn, and is
hashed before the next one is touched. A record belongs to the window of its last byte, or to a later one if an earlier
patch has a record there that touches one of its blocks. Each block therefore gets its patches in order.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Final

import numpy as np
from numpy.typing import NDArray

from ....protocol.codec.decode.batches import Batch
from ....protocol.codec.decode.chunk_index import END, FIRST, START, index_chunk
from ....protocol.wire.layout import BLOCK_BYTES
from ....protocol.wire.manifest import Transition
from ....storage.chunk_store import ChunkStore
from ....storage.files import Files
from ....storage.parallel import for_each
from ....storage.slots.change_log import ChangeRecorder, budget_bytes
from ....storage.slots.partial_copy import first_blocks
from ....storage.slots.writer import SlotWriter
from .patch_reader import Chunk, chunk_readers

_THREAD_BYTES: Final = 256 << 20
_MEMORY_SHARE: Final = 8

Numbers = NDArray[np.int64]


def window_bytes(threads: int) -> int:
    """Return the size of a window: enough to keep the threads busy, and at most an eighth of the memory."""
    return min(threads * _THREAD_BYTES, Files().memory_bytes() // _MEMORY_SHARE)


@dataclass(frozen=True, slots=True)
class _Piece:
    """Some records of a chunk. `spans` are the (start, end) of the chunk's header and of each run of these records."""

    chunk: Chunk
    spans: tuple[tuple[int, int], ...]

    def read(self) -> bytes | memoryview:
        """Return a chunk that has only these records."""
        data = self.chunk()
        parts = [data[start:end] for start, end in self.spans]
        return parts[0] if len(parts) == 1 else b"".join(parts)


class SinglePass:
    """Applies `patches`, which all lead to the writer's layout, in windows of about `window_bytes`."""

    def __init__(
        self, writer: SlotWriter, store: ChunkStore, patches: Sequence[Transition], window_bytes: int, threads: int
    ) -> None:
        self._writer = writer
        self._store = store
        self._patches = patches
        self._threads = threads
        self._firsts = np.array(first_blocks(writer.layout), np.int64)
        # By block: the last window that writes to it, as far as the patches have been planned.
        self._windows: Numbers = np.arange(self._firsts[-1], dtype=np.int64) // max(window_bytes // BLOCK_BYTES, 1)
        self._pieces: dict[tuple[int, int], list[_Piece]] = defaultdict(list)  # by window and number of the patch
        self._recorders: list[ChangeRecorder] = []
        self._log_bytes_left = budget_bytes(writer.layout)

    def run(self, applying: Callable[[Transition], None], log_folder: Path | None, *, hashing: bool) -> None:
        """Apply the patches, and call `applying` whenever another one has its turn. Raises as `SlotWriter.apply` does.

        With a `log_folder`, the writer's recorder gets a change log of each patch. Otherwise it is discarded.
        """
        for number, patch in enumerate(self._patches):
            applying(patch)
            self._plan(number, patch)
        self._recorders = [ChangeRecorder(log_folder) for _ in self._patches]
        try:
            for recorder in self._recorders:
                recorder.begin_patch(self._writer.layout)
            for window in range(int(self._windows.max(initial=0)) + 1):
                for number, patch in enumerate(self._patches):
                    if pieces := self._pieces.pop((window, number), None):
                        applying(patch)
                        for_each(partial(self._apply, self._recorders[number]), pieces, self._threads)
                if hashing:
                    self._writer.hash_finished(np.flatnonzero(self._windows == window))
        finally:
            logs = [log for recorder in self._recorders for log in recorder.finish()]
        if len(logs) != len(self._patches):
            self._writer.recorder.discard()
            return
        for log, patch in zip(logs, self._patches, strict=True):
            self._writer.recorder.begin_patch(log.layout)
            self._writer.recorder.adopt(log)
            self._writer.recorder.end_patch(patch)

    def _apply(self, recorder: ChangeRecorder, piece: _Piece) -> None:
        def log(batch: Batch) -> None:
            # Threads may lose an update of this count, but `ChangeHistory` checks the exact sizes.
            self._log_bytes_left -= sum(a.nbytes for a in (batch.new, batch.positions, batch.old) if a is not None)
            if self._log_bytes_left < 0:
                recorder.discard()
            recorder.append(batch)

        self._writer.apply(piece.read(), log=log)

    def _plan(self, number: int, patch: Transition) -> None:
        """Assign each record of a patch to a window. The records of one patch do not depend on each other."""
        moved: list[tuple[Numbers, Numbers]] = []

        def plan(chunk: Chunk) -> None:
            index = index_chunk(chunk())
            if not len(index.records):
                return
            owners = np.repeat(np.arange(len(index.records)), index.records[:, END] - index.records[:, FIRST])
            segments, blocks = self._blocks_of(index.segments)
            windows = np.zeros(len(index.records), np.int64)
            np.maximum.at(windows, owners[segments], self._windows[blocks])
            moved.append((blocks, windows[owners[segments]]))
            edges = np.append(index.records[:, START], index.data.size)
            for window in np.unique(windows).tolist():
                # The header counts as a chosen record. A span begins or ends wherever the choice changes.
                changes = np.diff(np.concatenate(([True], windows == window, [False])))
                bounds = [0, *edges[changes].tolist()]
                self._pieces[window, number].append(_Piece(chunk, tuple(zip(bounds[::2], bounds[1::2], strict=True))))

        for_each(plan, chunk_readers(self._store, patch), self._threads)
        for blocks, windows in moved:
            np.maximum.at(self._windows, blocks, windows)

    def _blocks_of(self, segments: Numbers) -> tuple[Numbers, Numbers]:
        """Return each pair of a segment and a block that it touches, as two arrays of numbers."""
        files, offsets, sizes = self._writer.mapped.table.places(segments).T
        first = offsets // BLOCK_BYTES
        counts = np.where(sizes > 0, (offsets + sizes - 1) // BLOCK_BYTES - first + 1, 0)
        rows = np.repeat(np.arange(len(segments)), counts)
        return rows, (self._firsts[files] + first - (np.cumsum(counts) - counts))[rows] + np.arange(len(rows))
