"""Apply several patches in a single pass over the files. The functions block.

A `Walk` over the blocks cuts the files into *windows* that fit the memory. A window takes its records in a
`WriteBuffer` if the files are on a disk. It is then written and hashed before the next one is touched.

The files have the last patch's layout from the start, so no byte moves twice, however many layouts lie between.

A walk costs Python work for each chunk. If nobody keeps the changes and the result is hashed, a long chain of
incremental patches with one band therefore goes through a `Replay` instead, which applies the chunks of all patches at
once. So does any number of such patches after a snapshot.

In both cases, a `SnapshotSource` fills each window of new files, so a snapshot's chunks are not read to plan them. A
snapshot with several parts is walked instead, because its chunks have many segments and are not in the files' order.
"""

from __future__ import annotations

from collections import defaultdict
from dataclasses import dataclass
from functools import partial
from itertools import pairwise
from typing import Final

import numpy as np

from .....protocol.codec.decode.batches import Batch, decode_chunk
from .....protocol.codec.kernels.memory import address_of
from .....protocol.errors import BaseMismatchError
from .....protocol.wire.layout import BLOCK_BYTES, Layout
from .....protocol.wire.manifest import Transition
from .....storage.checkpoint.mapped_files import Bytes, RegionTable
from .....storage.chunk_store import ChunkStore
from .....storage.files import Files
from .....storage.memory_map import prefault
from .....storage.parallel import for_each
from .....storage.patch.renumbering import Dropped, Lineage, Renumbered
from .....storage.patch.replay import Hop, Replay, Walk
from .....storage.patch.rewrite import rewrite
from .....storage.patch.snapshot_source import SnapshotSource
from .....storage.patch.spans import Numbers, Spans, members, overlaps, spans_of
from .....storage.slots.change_log import ChangeRecorder, budget_bytes
from .....storage.slots.direct import region_rows
from .....storage.slots.disk.relayout import matching_pieces
from .....storage.slots.doubts import IN_WEIGHTS
from .....storage.slots.partial_copy import first_blocks
from .....storage.slots.write_buffer import WriteBuffer
from .....storage.slots.writer import SlotWriter
from .....storage.verify import ByteSource
from .fault_check import WrongBytesError
from .patch_reader import chunk_readers

_THREAD_BYTES: Final = 256 << 20
_MEMORY_SHARE: Final = 8
_MIN_BUFFER_BYTES: Final = 128 << 20

_AHEAD_SHARE: Final = 4
"""Chunks of a snapshot that are read before their window take this share of the memory beside that window."""

_LONG_CHAIN: Final = 9
"""The shortest chain that uses a `Replay`. Shorter ones are walked, which costs little more and checks each record."""

_Copy = tuple[int, int, int, int, int]


def window_bytes(threads: int) -> int:
    """Return the size of a window: enough to keep the threads busy, and at most an eighth of the memory."""
    return min(threads * _THREAD_BYTES, Files().memory_bytes() // _MEMORY_SHARE)


def wanted_buffer_bytes(window_bytes: int, layout: Layout) -> int:
    """Return the best size of a write buffer. Half of it is for blocks that await the records of a later window."""
    return min(max(2 * window_bytes, _MIN_BUFFER_BYTES), first_blocks(layout)[-1] * BLOCK_BYTES)


@dataclass(frozen=True, slots=True)
class _Planned:
    """A patch, with the files under its region numbers, and its change log."""

    patch: Transition
    memory: Renumbered
    recorder: ChangeRecorder
    regions: Numbers | None
    """For a snapshot, where its regions lie in the files."""


@dataclass(frozen=True, slots=True)
class Pass:
    """Consecutive patches. The lineage has the layout before them, and then that of each."""

    patches: list[Transition]
    lineage: Lineage

    @property
    def is_traced(self) -> bool:
        """Whether the lineage has every layout, as `SinglePass` requires. A lone patch's lineage may lack some."""
        return len(self.lineage.layouts) > len(self.patches)


class _Filler:
    """Writes a snapshot's regions at their places in the pass's last layout. A region's ID is its number."""

    def __init__(self, source: SnapshotSource, buffer: WriteBuffer, dropped: Dropped) -> None:
        self._source, self._buffer, self._dropped = source, buffer, dropped
        sizes = source.layout.derived(RegionTable).size
        starts, places = np.cumsum(sizes) - sizes, dropped.places[: len(sizes)]
        rows, is_kept = np.column_stack((places, starts, sizes))[sizes > 0], places[sizes > 0] >= 0
        self._unfilled = {place: (start, size) for place, start, size in rows[~is_kept].tolist()}
        places, starts, sizes = rows[is_kept][rows[is_kept, 0].argsort()].T
        self._file_starts = np.array(first_blocks(buffer.layout), np.int64) * BLOCK_BYTES
        files = buffer.table.file[places]
        targets = spans_of(self._file_starts[files] + buffer.table.offset[places], sizes)
        # A run of regions that have moved together gets one array, so that a chunk takes one kernel call.
        is_first = np.diff(np.column_stack((files, starts - targets[:, 0])), axis=0, prepend=-1).any(axis=1)
        is_first[1:] |= targets[1:, 0] != targets[:-1, 1]
        self._runs = np.column_stack((targets[is_first, 0], targets[np.roll(is_first, -1), 1]))
        self._files, self._shifts = files[is_first], (starts - targets[:, 0])[is_first]

    @property
    def has_dropped(self) -> bool:
        """Whether any dropped region still lacks its bytes."""
        return bool(self._unfilled)

    def fill(self, blocks: range, dropped: Numbers) -> None:
        """Fill some blocks in the buffer, and any unfilled dropped regions. `dropped` has their negative numbers."""
        self._buffer.hold(np.arange(blocks.start, blocks.stop))
        _, runs, common = overlaps(np.array([(blocks.start, blocks.stop)]) * BLOCK_BYTES, self._runs)
        files, targets = self._files[runs], dict[int, Bytes]()
        rows = np.column_stack((common[:, 0] + self._shifts[runs], files, common - self._file_starts[files, None]))
        for address, file, start, end in rows.tolist():
            targets[address] = self._buffer.writable(file)[start:end]
        for place in self._unfilled.keys() & dropped.tolist():
            address, size = self._unfilled.pop(place)
            targets[address] = self._dropped.resolve(~place, 0, size)
        self._source.fill(targets)


class SinglePass:
    """Applies a pass in windows of about `window_bytes`, which shrink to fit any `buffer_bytes`. Raises NoSpaceError.

    The writer holds the version before the patches, unless `origin` does. Its files are then blank and have the last
    layout, and each window is copied when it has its turn.
    """

    def __init__(
        self,
        writer: SlotWriter,
        store: ChunkStore,
        chain: Pass,
        window_bytes: int,
        threads: int,
        origin: ByteSource | None = None,
        buffer_bytes: int = 0,
    ) -> None:
        self._writer = writer
        self._store = store
        self._patches, self._lineage = chain.patches, chain.lineage
        self._threads = threads
        self._origin = origin
        self._window_bytes, self._buffer_bytes = window_bytes, buffer_bytes
        self._dropped = Dropped(chain.lineage, origin or writer, store.root.parent)
        writer.advance(chain.lineage.layouts[-1])
        if 0 < buffer_bytes < wanted_buffer_bytes(window_bytes, writer.layout):
            window_bytes = min(window_bytes, buffer_bytes // 2)
        is_blank = origin is not None or not (chain.lineage.layouts[0].files or writer.keep_old)
        first = self._patches[0]
        self._fills_snapshot = is_blank and origin is None and not first.source and len(first.parts) == 1
        spare_bytes = max(buffer_bytes - window_bytes, 0) if self._fills_snapshot else 0
        self._ahead_bytes = spare_bytes // (_AHEAD_SHARE * BLOCK_BYTES) * BLOCK_BYTES
        self._buffer = WriteBuffer(writer.mapped, buffer_bytes - self._ahead_bytes, threads, is_blank=is_blank)
        self._firsts = np.array(first_blocks(writer.layout), np.int64)
        self._window_blocks = window_blocks = max(window_bytes // BLOCK_BYTES, 1)
        self._walk = Walk(int(self._firsts[-1]), window_blocks, threads)
        self._copies = self._plan_copies(window_blocks)
        self._log_bytes_left = budget_bytes(writer.layout)

    def run(self, *, hashing: bool, must_walk: bool = False) -> None:
        """Apply the patches. Raises WrongBytesError, and what `SlotWriter.apply` raises.

        The writer's recorder gets a change log of each patch, unless it has given up. With `must_walk`, each record is
        checked even in a long chain, so that an error names the first patch that does not fit.
        """
        if hashing and not (must_walk or self._writer.recorder.is_recording) and self._rewrite():
            return
        kept, plans = self._writer.recorder, list[_Planned]()
        earlier = [log for log in kept.finish() if log.target]
        filler = None
        try:
            for patch, layout, ids in zip(self._patches, self._lineage.layouts[1:], self._lineage.ids[1:], strict=True):
                memory = Renumbered(self._buffer, ids, self._dropped)
                recorder = ChangeRecorder(self._store.root.parent if kept.is_recording else None)
                regions = None if patch.source else self._rows_of(ids.whole())
                plans.append(_Planned(patch, memory, recorder, regions))
                chunks = chunk_readers(self._store, patch)
                if self._fills_snapshot and filler is None:
                    source = SnapshotSource(layout, list(chunks), self._threads, self._ahead_bytes)
                    filler = _Filler(source, self._buffer, self._dropped)
                else:
                    self._walk.add(chunks, partial(self._blocks_of, memory), partial(self._apply, plans[-1]))
                recorder.begin_patch(layout)
                recorder.end_patch(patch)
            for window in self._walk.windows:
                if filler:
                    self._fill(filler, window)
                self._finish_window(window, hashing=hashing)
        finally:
            self._buffer.close()
            logs = [log for plan in plans for log in plan.recorder.finish()]
        if len(logs) != len(self._patches):
            kept.discard()
        for log in earlier + logs:
            kept.begin_patch(log.layout)
            kept.adopt(log)

    def _rewrite(self) -> bool:
        """Apply the patches through a replay, or return False if they need a walk."""
        is_long = len(self._patches) >= _LONG_CHAIN and self._lineage.layouts[0].files
        if not (self._buffer_bytes and (is_long or self._fills_snapshot)):
            return False
        hops = [
            Hop(*layouts, list(chunk_readers(self._store, patch)))
            for patch, layouts in zip(self._patches, pairwise(self._lineage.layouts), strict=True)
        ]
        origin, cache_bytes = self._origin, self._buffer_bytes // 4
        memory_bytes = self._buffer_bytes - cache_bytes
        if self._fills_snapshot:
            snapshot = hops.pop(0)
            origin = SnapshotSource(snapshot.after, snapshot.chunks, self._threads, memory_bytes // _AHEAD_SHARE)
        # The writer's files already have the last layout. Every region that lasts through the chain has kept its bytes.
        replay = Replay((origin or self._writer).layout, hops, self._threads, cache_bytes)
        if replay.has_bands():
            return False
        try:
            rewrite(self._writer, replay, origin, self._window_bytes, memory_bytes, self._threads)
        except BaseMismatchError as error:
            raise WrongBytesError(str(error), self._patches[-1]) from None
        return True

    def _fill(self, filler: _Filler, window: int) -> None:
        """Write the snapshot's bytes of a window, and of the dropped regions that its records need."""
        first = window * self._window_blocks
        blocks = range(first, min(first + self._window_blocks, int(self._firsts[-1])))
        dropped = members(self._walk.reach(window).clip(max=0)) if filler.has_dropped else np.empty(0, np.int64)
        try:
            filler.fill(blocks, dropped)
        except BaseMismatchError as error:
            raise WrongBytesError(str(error), self._patches[0]) from None

    def _finish_window(self, window: int, *, hashing: bool) -> None:
        if self._origin is not None:
            places = np.array(self._copies[window], np.int64).reshape(-1, 5)[:, (0, 1, 4)]
            self._buffer.hold(members(self._blocks_at(places)))
            for_each(partial(self._copy, self._origin), self._copies[window], self._threads)
        self._walk.apply(window, lambda blocks: self._buffer.hold(members(blocks.clip(0))))
        finished = members(self._walk.finished(window).clip(0))
        self._buffer.flush(finished)
        if hashing:
            self._writer.hash_finished(finished)

    def _copy(self, origin: ByteSource, piece: _Copy) -> None:
        """Copy through the mapping. The slot's watch would take a system call for another process's write."""
        file, offset, old_file, old_offset, size = piece
        target = self._buffer.writable(file)[offset : offset + size]
        prefault(address_of(target), size)
        for at in range(0, size, BLOCK_BYTES):
            target[at : at + BLOCK_BYTES] = origin.read(old_file, old_offset + at, min(BLOCK_BYTES, size - at))

    def _apply(self, plan: _Planned, records: memoryview) -> None:
        if plan.regions is not None and self._writer.replay_snapshot(records, plan.regions, self._buffer.memory):
            return
        try:
            for batch in decode_chunk(records, plan.memory):
                self._writer.replay(plan.memory.divide(batch), logged=True, buffer=self._buffer)
                self._log(plan.recorder, batch)
        except BaseMismatchError as error:
            self._writer.note_mismatch(IN_WEIGHTS)
            raise WrongBytesError(str(error), plan.patch) from None

    def _rows_of(self, ids: Numbers) -> Numbers:
        """Return the (file, offset, size) of some regions, which is all 0 for a dropped one."""
        numbers, rows = self._dropped.places[ids], np.zeros((len(ids), 3), np.int64)
        rows[numbers >= 0] = self._writer.layout.derived(region_rows)[numbers[numbers >= 0]]
        return rows

    def _log(self, recorder: ChangeRecorder, batch: Batch) -> None:
        # Threads may lose an update of this count, but `ChangeHistory` checks the exact sizes.
        self._log_bytes_left -= sum(a.nbytes for a in (batch.new, batch.positions, batch.old) if a is not None)
        if self._log_bytes_left < 0:
            recorder.discard()
        recorder.append(batch)

    def _plan_copies(self, window_blocks: int) -> dict[int, list[_Copy]]:
        """Assign each piece of the origin to the window of its first byte."""
        copies, layout = defaultdict(list), self._writer.layout
        for piece in matching_pieces(self._origin.layout, layout, range(len(layout.files))) if self._origin else ():
            copies[int(self._firsts[piece[0]] + piece[1] // BLOCK_BYTES) // window_blocks].append(piece)
        return copies

    def _blocks_of(self, memory: Renumbered, segments: Numbers) -> Spans:
        """Return the blocks of each segment. A dropped region counts as one block, at its negative number."""
        segments = memory.translate(segments)
        blocks, own = segments[:, :1] + (0, 1), segments[:, 0] >= 0
        blocks[own] = self._blocks_at(self._writer.mapped.table.places(segments[own]))
        return blocks

    def _blocks_at(self, places: Numbers) -> Spans:
        """Return the blocks of each (file, offset, size) row."""
        files, offsets, sizes = places.T
        counts = np.where(sizes > 0, (offsets + sizes - 1) // BLOCK_BYTES - offsets // BLOCK_BYTES + 1, 0)
        return spans_of(self._firsts[files] + offsets // BLOCK_BYTES, counts)
