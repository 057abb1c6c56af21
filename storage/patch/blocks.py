"""Feed a checkpoint's blocks to the encoder's kernel, and check the blocks that its chunks produce.

The kernel works on addresses and tables. This module makes them from the layouts and files, with no Python per block
or tensor as long as the parent is mapped, the new version is in files, and few values change.
"""

from __future__ import annotations

import contextlib
import itertools
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Final

import numpy as np

from ...protocol.codec.chunk import ChunkBuilder, Span
from ...protocol.codec.encode.events import ELEMENT_BITS, KINDS, LEFT, MOST_EVENTS, TILE_BYTES, WIDTH, Events
from ...protocol.codec.kernels.memory import address_of
from ...protocol.dtypes import Kind
from ...protocol.wire.layout import BLOCK_BYTES, Layout, match_regions
from ..checkpoint.base import BaseSource
from ..checkpoint.mapped_files import Bytes, MappedFiles, RegionTable
from ..checkpoint.reader import Source, aligned_buffer
from ..errors import SlotDamagedError, StorageError
from ..slots.writer import SlotWriter
from ..verify import DIGEST_BYTES, block_checksum, hash_ranges
from . import job
from .job import (
    ADDRESS,
    BASE,
    EXTRA,
    FILE,
    FIRST_REGION,
    HANDLE,
    OLD_BASE,
    OLD_FILE,
    OLD_START,
    PATCH_BYTES,
    SIZE,
    SKIP,
    START,
    STRADDLE,
)
from .scratch import Scratch
from .snapshot import SnapshotChunks, read_block
from .sources import (
    CHECK_BYTES,
    Checker,
    HeldSlot,
    NewBytes,
    OverwrittenParent,
    Parent,
    ParentVerifier,
    Tap,
    TappedSource,
    c_function,
    without_dispatch,
)
from .sums import RunningSums

_RUN_BLOCKS: Final = 256
"""The most blocks in one kernel call. A call cannot be cancelled, and this many take under a second."""

_RUN_FILES: Final = 16
_PREAD: Final = c_function("pread")


class _Tables:
    """A layout's blocks and regions as tables for the kernel. Each region is matched with itself."""

    def __init__(self, layout: Layout) -> None:
        table = layout.derived(RegionTable)
        kinds = np.fromiter((region.kind for file in layout.files for region in file.regions), np.int64)
        self.regions = np.column_stack((table.file, table.offset, table.size, kinds, table.file, table.offset))
        self.elements = int((table.size * 8 // KINDS[kinds, ELEMENT_BITS]).sum())
        self.file_sizes = np.array([file.size for file in layout.files], np.int64)
        counts = -(-self.file_sizes // BLOCK_BYTES)
        self.file_ends = np.cumsum(counts)  # the number of the block after each file's last
        file = np.repeat(np.arange(len(counts)), counts)
        start = (np.arange(len(file)) - (self.file_ends - counts)[file]) * BLOCK_BYTES
        size = np.minimum(self.file_sizes[file] - start, BLOCK_BYTES)
        self.block_ends = np.cumsum(size)
        first = np.searchsorted(np.cumsum(table.size), self.block_ends - size, side="right")
        skip = (table.offset[first] - start) % KINDS[kinds[first], WIDTH]
        self.blocks = np.column_stack((file, start, size, skip, np.roll(skip, -1), first))
        self.is_aligned = not skip.any()
        self.most_regions = int(np.diff(first, append=len(kinds)).max(initial=0)) + 1


@dataclass(slots=True)
class Run:
    """The result of one call of the kernel."""

    blocks: range
    left: list[Span]
    """The ranges that got no sparse record. They are valid until the next call."""
    fills_chunk: bool
    file_bytes: Counter[int]
    scratch: Scratch
    """The parent's bytes of the blocks, if there is no slot to apply the records to."""


class BlockPass:
    """The state that the threads of one pass share. A batch has `batch_bytes`, or ends with its file."""

    def __init__(self, source: NewBytes, parent: Parent | None, building: SlotWriter | None, batch_bytes: int) -> None:
        self.source = source
        self.building = building
        self.batch_bytes = batch_bytes
        self.tables = tables = source.layout.derived(_Tables)
        self.elements = tables.elements
        self.trust = trust = ParentVerifier(parent) if parent else None
        regions, match = tables.regions, None
        self.has_same_layout = parent is not None and parent.files.layout == source.layout
        if not self.has_same_layout:
            regions = regions.copy()
            regions[:, OLD_FILE] = -1
            if parent is not None:
                match = np.array(match_regions(parent.files.layout, source.layout), np.int64)
                regions[match >= 0, OLD_FILE] = parent.files.table.file[match[match >= 0]]
                regions[match >= 0, OLD_START] = parent.files.table.offset[match[match >= 0]]
        states, expected = (
            (trust.states, trust.expected) if trust else (np.empty(0, np.int8), np.empty((0, 0), np.uint8))
        )
        count = len(tables.blocks)
        digests = np.zeros(
            (0 if isinstance(source, HeldSlot) and not source.needs_digests else count, DIGEST_BYTES), np.uint8
        )
        checks, edges = np.zeros((count, CHECK_BYTES), np.uint8), np.zeros((count, 2 * STRADDLE), np.uint8)
        self.sums, modes, partial = None, np.empty(0, np.int8), np.empty(0, np.uint64)
        if building is not None or not (parent or isinstance(source, HeldSlot)):  # a published version has its sums
            old_layout, old_sums = (parent.files.layout, parent.sums) if parent else (None, b"")
            self.sums = RunningSums(source.layout, old_layout, old_sums, match)
            modes, partial = self.sums.modes, self.sums.partial
        self.shared = job.Pass(tables.blocks, regions, states, expected, digests, checks, edges, modes, partial)
        self.old_checks = None
        if parent and parent.new_checks is not None and self.has_same_layout and tables.is_aligned and not building:
            parent.new_checks[:] = bytes(count * CHECK_BYTES)
            self.old_checks = np.frombuffer(parent.new_checks, np.uint8).reshape(count, CHECK_BYTES)

    @property
    def broken_blocks(self) -> int:
        """How many blocks of the parent were found damaged."""
        return self.trust.broken_blocks if self.trust else 0

    def jobs(self, job_blocks: int) -> Iterator[range]:
        """Split the blocks into jobs of about so many whole blocks' bytes."""
        ends, first = self.tables.block_ends, 0
        while first < len(ends):
            done = int(ends[first - 1]) if first else 0
            stop = int(np.searchsorted(ends, done + (job_blocks - 1) * BLOCK_BYTES, side="right")) + 1
            yield range(first, min(stop, len(ends)))
            first = stop

    def large_blocks(self, blocks: range, least_bytes: int) -> range:
        """Return the leading `blocks` that lie in one file and have at least `least_bytes` each."""
        end = min(int(self.tables.file_ends[self.file_of(blocks.start)]), blocks.stop, blocks.start + _RUN_BLOCKS)
        return range(blocks.start, end - int(self.shared.blocks[end - 1, SIZE] < least_bytes))

    def file_of(self, block: int) -> int:
        """Return the number of a block's file."""
        return int(self.shared.blocks[block, FILE])

    def size_of(self, blocks: range) -> int:
        """Return the bytes of some blocks."""
        return int(self.shared.blocks[blocks.start : blocks.stop, SIZE].sum())

    def owned_bytes(self, blocks: range) -> int:
        """Return the bytes of the elements that begin in some blocks."""
        table = self.shared.blocks
        return self.size_of(blocks) + int(table[blocks.stop - 1, EXTRA] - table[blocks.start, SKIP])

    def first_wrong(self, blocks: range, into: SlotWriter | Scratch) -> int | None:
        """Return the first block whose elements in `into` are not those that were read, or None.

        An element that straddles the start belongs to the run before, which may not have been applied yet.
        """
        if not blocks:
            return None
        rows, edges = self.shared.blocks[blocks.start : blocks.stop], self.shared.edges
        addresses, views, at = np.empty(len(rows), np.int64), [], 0
        while at < len(rows):
            file, start = rows[at, : START + 1].tolist()
            stop = min(int(self.tables.file_ends[file]) - blocks.start, len(rows))
            views.append(into.view(file, start, int(rows[stop - 1, [START, SIZE, EXTRA]].sum()) - start))
            addresses[at:stop] = rows[at:stop, START] + (address_of(views[-1]) - start)
            at = stop
        found = hash_ranges(addresses, rows[:, SIZE], block_checksum)
        if skip := int(rows[0, SKIP]):
            checker = Checker(edges[blocks.start, :skip].data)
            checker.update(views[0][skip : rows[0, SIZE]].data)
            found[0] = np.frombuffer(checker.digest(), np.uint8)
        wrong = (found != self.shared.checks[blocks.start : blocks.stop]).any(axis=1)
        if extra := int(rows[-1, EXTRA]):
            wrong[-1] |= not np.array_equal(views[-1][-extra:], edges[blocks.stop - 1, STRADDLE : STRADDLE + extra])
        return blocks.start + int(wrong.argmax()) if wrong.any() else None

    def old_pieces(self, blocks: range) -> Iterator[tuple[int, int, Bytes]]:
        """Yield (region, offset, the parent's bytes) for the parts of blocks that the kernel finds a partner for."""
        if self.trust is None:
            return
        regions = self.shared.regions
        for file, start, size, _, _, first_region in self.shared.blocks[blocks.start : blocks.stop].tolist():
            for number in range(first_region, len(regions)):
                region = regions[number].tolist()
                if region[FILE] != file or region[START] >= start + size:
                    break
                first, last = map(int, job.elements_in.py_func(region, start, start + size))
                old = region[OLD_FILE], region[OLD_START] + first, last - first
                if region[OLD_FILE] >= 0 and first < last and self.trust.holds(*old):
                    yield number, first, self.trust.parent.files.view(*old)


class BlockReader:
    """One thread's buffers for running the kernel."""

    def __init__(self, shared: BlockPass) -> None:
        self._pass = shared
        self._blocks = shared.shared.blocks
        self._table = shared.source.layout.derived(RegionTable)
        self._batch_blocks = shared.batch_bytes // BLOCK_BYTES
        calls = self._batch_blocks * (shared.tables.most_regions + BLOCK_BYTES // TILE_BYTES)
        self._events = Events.allocate(calls, MOST_EVENTS)
        self._batch = aligned_buffer(shared.batch_bytes + STRADDLE)
        self._new = self._batch  # the bytes of the batch that was read last
        self._copy = aligned_buffer(shared.batch_bytes + STRADDLE)
        self._old = shared.trust.parent.files if shared.trust else None
        self._is_mapped = shared.building is not None and isinstance(self._old, MappedFiles | OverwrittenParent)
        sizes = self._old.layout.derived(_Tables).file_sizes if self._old else np.empty(0, np.int64)
        firsts = np.array(shared.trust.first_blocks[:-1] if shared.trust else (), np.int64)
        files = np.zeros((len(shared.tables.file_sizes), PATCH_BYTES + 1), np.int64)
        old_files = np.column_stack((np.zeros_like(sizes), sizes, firsts))
        self._window = job.Window(files, old_files, aligned_buffer(job.BUFFER_BYTES), self._batch)

    def encode(self, blocks: range, builder: ChunkBuilder) -> Run:
        """Hash the first blocks of `blocks`, at least one batch, and write their sparse records to `builder`."""
        file = self._pass.file_of(blocks.start)
        batch = range(blocks.start, min(blocks.start + self._batch_blocks, self._file_end(file), blocks.stop))
        with contextlib.ExitStack() as stack:
            run, tap = self._tap(blocks, stack) if self._is_mapped else (batch, None)
            if tap is None:
                run, tap = batch, self._read(batch)
            scratch, mappings = self._find_parent(run)
            first, stop, reason = job.encode_blocks(
                self._pass.shared, self._window, builder.open, self._events, tap.read, tap.ask, run.start, run.stop,
                self._pass.batch_bytes,
            )  # fmt: skip
        if reason == job.UNREADABLE:
            self._events.counts[:] = self._events.elements[:] = 0
            raise self._unreadable(stop)
        builder.finish_batch(self._events)
        del mappings
        files = range(file, self._pass.file_of(stop - 1) + 1)
        sizes = Counter({number: int(self._window.files[number, PATCH_BYTES]) for number in files})
        self._window.files[files.start : files.stop, PATCH_BYTES] = 0
        left = self._take_left(scratch, first if tap.ask else None if tap.read else run.start)
        return Run(range(run.start, stop), left, builder.has_full_chunk or reason == job.NEARLY_FULL, sizes, scratch)

    def snapshot_chunks(self, blocks: range, maker: SnapshotChunks) -> Iterator[tuple[memoryview, int]]:
        """Hash some blocks of one file that has no parent, and yield what `maker` makes of each."""
        shared, source, building = self._pass.shared, self._pass.source, self._pass.building
        rows = self._blocks[blocks.start : blocks.stop, : EXTRA + 1].tolist()
        file, first, end = rows[0][FILE], rows[0][START], rows[-1][START] + rows[-1][SIZE] + rows[-1][EXTRA]
        data, buffer = address_of(self._batch), address_of(self._window.buffer)
        with contextlib.ExitStack() as stack:
            tap = self._tap(blocks, stack)[1] or Tap(0, -1)
            handle = int(self._window.files[file, HANDLE])
            held = source.files.view(file, first, end - first) if isinstance(source, HeldSlot) else None
            base = 0 if held is None else address_of(held) - first
            target = stack.enter_context(building.overwriting(file, first, end - first)) - first if building else 0
            read = read_block
            for number, (_, start, size, skip, extra) in zip(blocks, rows, strict=True):
                if held is None and not tap.read:
                    source.read_into(file, start, self._batch[: size + extra])
                at = data if held is None else base + start
                count = read(shared, number, tap.read, tap.ask, handle, tap.base, at, buffer, maker.ranges)
                if count < 0:
                    break
                if read is read_block:
                    read = without_dispatch(read_block)
                yield from maker.encode(count, size - skip + extra, target + start + skip if building else 0)
            else:
                return
        raise self._unreadable(number)

    def _unreadable(self, block: int) -> StorageError:
        self._read(range(block, block + 1))  # raises an error that names the cause, unless that has passed
        return StorageError(f"{self._pass.source.layout.files[self._pass.file_of(block)].path} could not be read")

    def _file_end(self, file: int) -> int:
        return int(self._pass.tables.file_ends[file])

    def _files(self, blocks: range) -> Iterator[tuple[int, int]]:
        """Yield the files that some blocks lie in, each with the number of the block after its last."""
        at = blocks.start
        while at < blocks.stop:
            file = self._pass.file_of(at)
            at = min(self._file_end(file), blocks.stop)
            yield file, at

    def _tap(self, blocks: range, stack: contextlib.ExitStack) -> tuple[range, Tap | None]:
        """Return the leading blocks that the kernel can read directly from the source, and their `Tap` or None."""
        source, files = self._pass.source, self._window.files
        most = _RUN_BLOCKS - _RUN_BLOCKS % self._batch_blocks
        ends = dict(itertools.islice(self._files(blocks[:most]), _RUN_FILES))
        tap = None
        if isinstance(source, TappedSource):
            if self._pass.tables.is_aligned and (tap := stack.enter_context(source.tap())):
                files[list(ends), HANDLE] = [tap.handles[file] for file in ends] if tap.handles else tap.handle
                files[list(ends), BASE] = tap.base
        elif type(source) is Source and source.files.lends_descriptors:  # a subclass may read in its own way
            tap = Tap(_PREAD, -1)
            files[list(ends), HANDLE] = [stack.enter_context(source.opened(file)) for file in ends]
        return range(blocks.start, max(ends.values())), tap

    def _read(self, batch: range) -> Tap:
        file, start = self._blocks[batch.start, : START + 1].tolist()
        size = self._pass.size_of(batch) + int(self._blocks[batch.stop - 1, EXTRA])
        if isinstance(source := self._pass.source, HeldSlot):
            self._new = source.files.view(file, start, size)
        else:
            source.read_into(file, start, self._batch[:size])
        self._window.files[file, BASE] = address_of(self._new) - start
        return Tap(0, -1)

    def _find_parent(self, run: range) -> tuple[Scratch, list[Bytes]]:
        """Tell the kernel where the parent's bytes are. Returns a copy of them, and mappings to keep meanwhile."""
        building, files = self._pass.building, self._window.files
        if not self._is_mapped:
            return (Scratch((), self._table) if building and self._old is None else self._copy_parent(run)), []
        assert building is not None
        assert self._old is not None
        mappings = []
        for file, _ in self._files(run) if building.keep_old else ():
            mappings.append(building.view(file, 0, building.layout.files[file].size))
            files[file, OLD_BASE] = address_of(mappings[-1])
        end = self._blocks[run.stop, FIRST_REGION] + 1 if run.stop < len(self._blocks) else None
        partners = self._pass.shared.regions[self._blocks[run.start, FIRST_REGION] : end, OLD_FILE]
        for file in np.unique(partners[partners >= 0]).tolist():
            self._window.old_files[file, ADDRESS] = 0
            if not (building.keep_old and self._is_verified(file)):
                with contextlib.suppress(SlotDamagedError):
                    mappings.append(self._old.view(file, 0, self._old.layout.files[file].size))
                    self._window.old_files[file, ADDRESS] = address_of(mappings[-1])
        return Scratch((), self._table), mappings

    def _copy_parent(self, batch: range) -> Scratch:
        """Copy the parent's bytes of a batch, in the new arrangement."""
        file, start = self._blocks[batch.start, : START + 1].tolist()
        size, base = self._pass.size_of(batch), address_of(self._copy) - start
        scratch = Scratch([(file, start, size)], self._table, self._copy)
        self._window.files[file, OLD_BASE] = base
        if self._old is None or not (self._pass.has_same_layout and self._pass.tables.is_aligned):
            for region, offset, old in self._pass.old_pieces(batch):
                scratch.fill(region, offset, old)
            return scratch
        self._window.old_files[file, ADDRESS] = 0
        with contextlib.suppress(SlotDamagedError):
            if isinstance(self._old, BaseSource):
                self._old.read_into(file, start, self._copy[:size])
            else:
                self._copy[:size] = self._old.view(file, start, size)
            self._window.old_files[file, ADDRESS] = base  # the kernel verifies the copy
        if self._window.old_files[file, ADDRESS] == 0:
            self._pass.shared.states[batch.start : batch.stop] = job.DAMAGED
        elif self._pass.old_checks is not None:
            rows = self._blocks[batch.start : batch.stop]
            found = hash_ranges(base + rows[:, START], rows[:, SIZE], block_checksum)
            self._pass.old_checks[batch.start : batch.stop] = found
        return scratch

    def _is_verified(self, file: int) -> bool:
        trust = self._pass.trust
        assert trust is not None
        return bool((trust.states[trust.first_blocks[file] : trust.first_blocks[file + 1]] != job.UNKNOWN).all())

    def _take_left(self, scratch: Scratch, buffered: int | None) -> list[Span]:
        """Return the last batch's unencoded ranges. Its bytes are read again unless it began at block `buffered`."""
        events, spans, at = self._events, [], 0
        rows, events.counts[LEFT] = events.left[: events.counts[LEFT]].tolist(), 0
        for region, kind, offset, size, has_old, _, _ in sorted(rows):
            file, start = self._table.place(region, offset, size)
            if buffered is None:
                self._pass.source.read_into(file, start, self._batch[at : at + size])
            else:
                at = start - int(self._blocks[buffered, START])
            old = self._old_bytes(region, offset, size, scratch) if has_old else None
            spans.append(Span(region, Kind(kind), offset, old, self._new[at : at + size]))
            at += size
        return spans

    def _old_bytes(self, region: int, offset: int, size: int, scratch: Scratch) -> Bytes:
        building = self._pass.building
        if building is None or self._old is None or not self._is_mapped:
            return scratch.region(region, offset, size)
        if building.keep_old:
            return building.region(region, offset, size)
        file, start = self._pass.shared.regions[region, OLD_FILE:].tolist()
        return self._old.view(file, start + offset, size)
