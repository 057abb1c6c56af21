"""Make one version from a copy of another and the patches between them. Calls block.

`Walk` goes forwards through a whole version and applies each record once. `Replay` makes any range on its own:

| Record | Forwards | Backwards |
|---|---|---|
| Steps: sparse with one band, or dense | Applies to any part of its range | The same, with the steps negated |
| Sparse with several bands | Needs all old bytes of its range | Its range is lost |
| Values | Needs no old bytes | Its range is lost |

Each region has an *address* that it keeps from one layout to the next, so bytes never move in memory on the way. The
addresses of the first version count through its files, and a region without a match gets new ones.

Steps commute, so `Replay` applies those of many hops in one kernel call. Only a hop with other records for the range
costs work of its own.

No result is verified here. The caller checks it against what the publisher signed.
"""

from __future__ import annotations

import threading
from array import array
from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from itertools import islice, pairwise
from typing import Final, NamedTuple

import numpy as np
from numpy.typing import NDArray

from ...protocol.codec.decode.apply import Views
from ...protocol.codec.decode.batches import decode_chunk, write_chunk
from ...protocol.codec.decode.chunk_index import BANDS, END, EVENTS, FIRST, START, TYPE, ChunkIndex, index_chunk
from ...protocol.codec.format.record import SPARSE, STEPS
from ...protocol.codec.format.ulp import bytes_of, order_of
from ...protocol.dtypes import Kind, width_bytes
from ...protocol.errors import BaseMismatchError
from ...protocol.wire.layout import BLOCK_BYTES, Layout
from ..checkpoint.mapped_files import Bytes, RegionTable
from ..parallel import for_each, in_threads
from .chunk_cache import ChunkCache
from .renumbering import Lineage
from .spans import (
    Consecutive,
    Numbers,
    SpanIndex,
    Spans,
    between,
    members,
    merged,
    overlaps,
    size_of,
    spans_of,
    without,
)
from .window import PlacedChunk, Window

Extent = tuple[int, int, int]
"""A file's number, an offset in it, and a size."""

Read = Callable[[int, int, int], bytes | bytearray | memoryview | Bytes | None]
Chunk = Callable[[], memoryview]

MAX_EXTRA_BYTES: Final = 1 << 30
"""Records with several bands may widen a request by about this much. A range that needs more cannot be made."""

CACHE_BYTES: Final = 256 << 20
"""The default size of a replay's cache. It holds one chunk of each of 100 patches of a large model."""

_BATCH_BYTES: Final = 64 << 20
"""One kernel call applies the steps of about this many bytes of chunks."""

_THREAD_BYTES: Final = 256 << 10
"""Chunks are read with one extra thread per this many bytes of chunk size. Small chunks mostly need the GIL."""

_THREAD_READS: Final = 16

# The columns of a row that tells where a chunk writes, after its start and end.
_HOP, _CHUNK, _SIZE = range(2, 5)

_WIDTHS: Final = np.array([width_bytes(kind) for kind in Kind], np.int64)


@dataclass(frozen=True, slots=True)
class Hop:
    """A patch from the layout `before` to the layout `after`, and the direction in which it is taken."""

    before: Layout
    after: Layout
    chunks: Sequence[Chunk]
    backward: bool = False
    name: bytes = b""
    """Identifies the patch, for `Replay.reuse`."""


class _Geometry:
    """Where a layout's regions and files lie if its bytes are counted through all files."""

    def __init__(self, layout: Layout) -> None:
        self.table = RegionTable(layout)
        sizes, file_sizes = self.table.size, np.array([file.size for file in layout.files], np.int64)
        self.regions = np.asfortranarray(spans_of(np.cumsum(sizes) - sizes, sizes))  # a search copies other columns
        self.files = spans_of(np.cumsum(file_sizes) - file_sizes, file_sizes)


class _Records:
    """A chunk's records, classified by the old bytes that they need. Each mask has one entry for each record."""

    def __init__(self, index: ChunkIndex, segments: Spans) -> None:
        self._index, rows = index, index.records
        self.segments = segments
        self.owners = np.repeat(np.arange(len(rows)), rows[:, END] - rows[:, FIRST])
        sparse = (rows[:, TYPE] == SPARSE) & (rows[:, EVENTS] > 0)
        self.banded = sparse & (rows[:, BANDS] > 1)
        self.steps = sparse & ~self.banded | (rows[:, TYPE] == STEPS)
        self.values = (rows[:, TYPE] != SPARSE) & (rows[:, TYPE] != STEPS)

    def touching(self, spans: Spans) -> NDArray[np.bool_]:
        return np.bincount(self.owners[overlaps(self.segments, spans)[0]], minlength=len(self.steps)) > 0

    def spans(self, mask: NDArray[np.bool_]) -> Spans:
        return self.segments[mask[self.owners]]

    def cut(self, mask: NDArray[np.bool_]) -> Spans:
        """Return the byte ranges of the chunk that hold its header and these records."""
        edges = np.append(self._index.records[:, START], self._index.data.size)
        return np.append(0, edges[np.diff(np.concatenate(([True], mask, [False])))]).reshape(-1, 2)

    def only(self, mask: NDArray[np.bool_]) -> memoryview:
        """Return a chunk with only these records."""
        return _excerpt(self._index.data.data, self.cut(mask))


def _excerpt(data: memoryview, spans: Spans) -> memoryview:
    parts = [data[start:end] for start, end in spans.tolist()]
    return parts[0] if len(parts) == 1 else memoryview(b"".join(parts))


@dataclass(frozen=True, slots=True)
class _Piece:
    """Some records of a chunk: their `cut` of it, and the addresses that they read or change."""

    chunk: Chunk
    cut: Spans
    reach: Spans
    apply: Callable[[memoryview], object]


class Walk:
    """Orders the records of a chain into windows over the addresses below `size`, whose unit the caller chooses.

    A record belongs to the window of its last address, or to a later one in which an earlier patch touches one of its
    addresses. Each address therefore gets its patches in order. Negative addresses begin in the first window.
    """

    def __init__(self, size: int, window_size: int, threads: int) -> None:
        self._threads = threads
        self._edges = np.array([np.iinfo(np.int64).min, *range(window_size, size, window_size), size], np.int64)
        self.windows = range(len(self._edges) - 1)
        self._last = np.array(self.windows)  # the last window that writes between two edges
        self._patches: list[dict[int, list[_Piece]]] = []

    def add(
        self, chunks: Iterable[Chunk], place: Callable[[Numbers], Spans], apply: Callable[[memoryview], object]
    ) -> None:
        """Plan the next patch. `place` gives the addresses of (region, offset, size) rows.

        `apply` later gets chunks with one window's records, except those that change nothing or have no address.
        """
        pieces: dict[int, list[_Piece]] = defaultdict(list)
        ranges = between(self._edges)

        def plan(chunk: Chunk) -> None:
            index = index_chunk(chunk())
            records = _Records(index, place(index.segments))
            segments, rows, _ = overlaps(records.segments, ranges)
            windows = np.full(len(records.steps), -1)
            np.maximum.at(windows, records.owners[segments], self._last[rows])
            windows[~(records.steps | records.banded | records.values)] = -1
            for window in set(windows.tolist()) - {-1}:
                own = windows == window
                pieces[window].append(_Piece(chunk, records.cut(own), merged(records.spans(own)), apply))

        for_each(plan, chunks, self._threads)
        self._patches.append(pieces)
        self._postpone({window: _reach(pieces[window]) for window in sorted(pieces)})

    def _postpone(self, reaches: dict[int, Spans]) -> None:
        """Note the addresses that a patch writes in each window, in rising order of the windows."""
        edges = np.unique(np.concatenate([self._edges, *reaches.values()], axis=None))
        last = self._last[np.searchsorted(self._edges, edges[:-1], "right") - 1]
        for window, spans in reaches.items():
            last[members(np.searchsorted(edges, spans))] = window
        differs = np.diff(last, prepend=-1) != 0
        self._edges, self._last = edges[np.append(differs, True)], last[differs]

    def reach(self, window: int) -> Spans:
        """Return the addresses that a window's records read or change."""
        return _reach(piece for patch in self._patches for piece in patch.get(window, ()))

    def apply(self, window: int, hold: Callable[[Spans], None] | None = None) -> None:
        """Apply the next window's records, patch by patch. `hold` first gets the addresses that each patch needs."""
        for patch in self._patches:
            if pieces := patch.pop(window, None):
                if hold:
                    hold(_reach(pieces))
                for_each(lambda piece: piece.apply(_excerpt(piece.chunk(), piece.cut)), pieces, self._threads)

    def finished(self, window: int) -> Spans:
        """Return the addresses that become final in a window."""
        spans: Spans = between(self._edges)[self._last == window]
        return spans

    def frontier(self, window: int) -> int:
        """Return the address below which all are final after a window."""
        return int(self._edges[np.append(self._last > window, True).argmax()])


def _reach(pieces: Iterable[_Piece]) -> Spans:
    return merged(*(piece.reach for piece in pieces))


def is_reversible(chunk: Chunk) -> bool:
    """Return whether a chunk can be applied backwards without losing a byte."""
    index = index_chunk(chunk())
    records = _Records(index, index.segments)
    return not (records.banded | records.values).any()


class _Survey(NamedTuple):
    """The ranges in which a hop's chunks have steps, and other records. A row has start, end, 0, chunk and its size."""

    steps: Numbers
    others: Numbers
    has_bands: bool


class _Patch:
    """A hop whose region `n` has the address, kind and size `rows[ids[n]]`.

    All hops share the rows, because a side file that grows gives each step of a long chain its own layout.
    """

    def __init__(self, hop: Hop, ids: Consecutive, rows: Numbers) -> None:
        self.hop = hop
        self.key = hop.name, hop.backward
        self._ids, self._runs, self._rows = ids, ids.runs(), rows
        self.survey: _Survey | None = None
        self.token = object()
        """Names this hop at these addresses in the cache."""

    def reuse(self, other: _Patch) -> None:
        if self.hop.name and other.survey is not None and len(self._ids) == len(other._ids):
            firsts = np.append(self._runs[:-1, 0], other._runs[:-1, 0])  # within a run, a region follows the last
            if np.array_equal(self._rows[self._ids[firsts], 0], other._rows[other._ids[firsts], 0]):
                self.survey, self.token = other.survey, other.token

    def load(self, number: int) -> PlacedChunk:
        return PlacedChunk(self.hop.chunks[number](), self._runs, self._rows, backward=self.hop.backward)

    def needs(self, records: _Records, wanted: Spans, *, may_widen: bool) -> tuple[Spans, Spans]:
        """Return the ranges that a chunk makes unnecessary before this hop, and the extra ranges that it needs."""
        touching = records.touching(wanted)
        widening = records.banded & touching & (may_widen and not self.hop.backward)
        return records.spans((records.values | records.banded) & touching & ~widening), records.spans(widening)

    def apply(self, records: _Records, window: Window, wanted: Spans, known: Spans) -> tuple[Spans, Spans]:
        """Apply a chunk's records other than steps, and return the bytes that become known and unknown."""
        touching = records.touching(wanted)
        values, banded = records.values & touching, records.banded & touching
        if self.hop.backward:
            return merged(), records.spans(values | banded)

        def resolve(region: int, offset: int, size: int) -> Bytes:
            start = self._rows.item(self._ids[np.array([region])].item(), 0) + offset
            return window.view(start, start + size) if size else np.empty(0, np.uint8)

        for batch in decode_chunk(records.only(values), Views(resolve)) if values.any() else ():
            data, (regions, offsets, sizes) = bytes_of(batch.new, order_of(batch.kind)), batch.segments.T
            starts = self._rows[self._ids[regions], 0] + offsets
            for start, size, end in zip(starts.tolist(), sizes.tolist(), sizes.cumsum().tolist(), strict=True):
                window.write(start, data[end - size : end])
        if banded.any():
            whole = banded & ~records.touching(without(merged(records.spans(banded)), known))
            with suppress(BaseMismatchError):
                write_chunk(records.only(whole), Views(resolve))
                banded &= ~whole
        return records.spans(values), records.spans(banded)


class _Reach(NamedTuple):
    """The ranges in which the hops from number `first` on have steps, and those in which they have other records."""

    first: int
    steps: SpanIndex
    others: SpanIndex


class _Stage(NamedTuple):
    """Consecutive hops, of which only the first may have non-step records (`others`) for the `wanted` bytes."""

    hops: range
    wanted: Spans
    others: list[int]


class Plan(NamedTuple):
    """How a `Replay` makes some extents. `Replay._locate` explains `owners`, `pieces` and `wanted`."""

    owners: Numbers
    pieces: Numbers
    wanted: Spans
    needed: Spans
    stages: list[_Stage]
    reads: list[tuple[int, Extent]]

    @property
    def needs(self) -> list[Extent]:
        """The extents that are read from the first version. Each lies within one block."""
        return [extent for _, extent in self.reads]


class Replay:
    """Makes ranges of a version with the layout `end` from one with the layout `start`, along `hops`. Thread-safe.

    The first call reads every chunk to learn where it writes. A later call reads those that it touches, unless they are
    among the `cache_bytes` that are kept. The methods raise CodecError for a malformed patch, and what reading a chunk
    raises.
    """

    def __init__(self, start: Layout, hops: Sequence[Hop], threads: int, cache_bytes: int = CACHE_BYTES) -> None:
        lineage = Lineage(start)
        for hop in hops:
            lineage.add(hop.before if hop.backward else hop.after, backward=hop.backward)
        self.start, self.end = start, lineage.layouts[-1]
        self._threads = threads
        self._geometry = start.derived(_Geometry) if self.end.root() == start.root() else _Geometry(self.end)
        self._rows = np.column_stack((np.cumsum(lineage.sizes) - lineage.sizes, lineage.kinds_and_sizes))
        self._ids = lineage.ids[-1]
        self._patches = [
            _Patch(hop, before if hop.backward else after, self._rows)
            for hop, (before, after) in zip(hops, pairwise(lineage.ids), strict=True)
        ]
        self._cache = ChunkCache(cache_bytes)
        self._reach = _Reach(len(hops), _index({}), _index({}))
        self._surveying = threading.Lock()

    def reuse(self, other: Replay) -> None:
        """Reuse another replay's survey of the same hops, and share its cache. Call it before any other method."""
        theirs, self._cache = {patch.key: patch for patch in other._patches}, other._cache
        for patch in self._patches:
            if patch.survey is None and patch.key in theirs:
                patch.reuse(theirs[patch.key])

    def needs(self, extents: Sequence[Extent]) -> list[Extent]:
        """Return the extents of the first version that `make` reads for these extents. Each lies within one block."""
        return self.plan(extents).needs

    def plan(self, extents: Sequence[Extent]) -> Plan:
        """Do the part of `make` that needs no bytes of the first version, for a caller that has to fetch those."""
        owners, pieces, wanted = self._locate(extents)
        needed, stages = self._stages(wanted)
        return Plan(owners, pieces, wanted, needed, stages, self._reads(needed))

    def make(
        self,
        extents: Sequence[Extent],
        read: Read,
        otherwise: Callable[[Sequence[Extent]], Sequence[Bytes | None]] | None = None,
        *,
        consume: bool = False,
        memory: Bytes | None = None,
        plan: Plan | None = None,
    ) -> list[Bytes | None]:
        """Return extents of the last version, with None for each one that cannot be made.

        `read` returns an extent of the first version, or None, and may be called from several threads. `otherwise` is
        asked for the parts of the last version that remain unknown.

        `consume` saves a copy: the caller gives up the writable buffers that `read` returns, even if this call fails.
        They may be changed and returned. `read` is then called in this thread, and should not have to wait.
        `memory` saves an allocation if it is large enough. The results are then valid until it is used again.
        `plan` saves making the one for these extents again.
        """
        owners, pieces, wanted, needed, stages, reads = plan or self.plan(extents)
        is_in_place = consume and not any(stage.others for stage in stages)  # a record's bands need one array
        spans = merged(needed, *(stage.wanted for stage in stages))
        window, known = self._fill(spans, reads, read, memory, in_place=is_in_place)
        for stage in stages:
            known = self._apply(stage, window, known)
        self._cache.end_call()
        rows, _, holes = overlaps(pieces[:, :2], without(wanted, known))
        gaps = [
            (extents[owners[row]][0], int(start - pieces[row, 0] + pieces[row, 2]), int(end - start))
            for row, (start, end) in zip(rows, holes, strict=True)
        ]
        failed = set()
        fills = otherwise(gaps) if gaps and otherwise else [None] * len(gaps)
        for row, start, data in zip(rows, holes[:, 0].tolist(), fills, strict=True):
            if data is None:
                failed.add(owners[row])
            else:
                window.write(start, data)
        return [None if n in failed else data for n, data in enumerate(_gather(window, len(extents), owners, pieces))]

    def has_bands(self) -> bool:
        """Return whether any record has several bands, and so needs other bytes than those that are asked for."""
        while True:
            reach = self._reach
            if any(patch.survey and patch.survey.has_bands for patch in self._patches):
                return True
            if not reach.first:
                return False
            self._survey_before(reach.first)

    def element_starts(self, file: int, offsets: Numbers) -> Numbers:
        """Round offsets in a file of the last version up to the boundaries of its elements."""
        regions, places = self._geometry.regions, self._geometry.files[file, 0] + offsets
        if not len(regions):
            return offsets
        numbers = regions[:, 0].searchsorted(places, "right") - 1
        starts: Numbers = offsets + (regions[numbers, 0] - places) % _WIDTHS[self._rows[self._ids[numbers], 1]]
        return starts

    def segments(self, extent: Extent) -> Numbers:
        """Return the (region, offset, size) rows of an extent of the last version."""
        start = self._geometry.files[extent[0], 0] + extent[1]
        _, regions, common = overlaps(np.array([(start, start + extent[2])]), self._geometry.regions)
        return np.column_stack((regions, common[:, 0] - self._geometry.regions[regions, 0], np.diff(common)))

    def _locate(self, extents: Sequence[Extent]) -> tuple[Numbers, Numbers, Spans]:
        """Cut extents at the regions' boundaries.

        Returns each piece's extent; its start address, end address and offset in the file; and the addresses of all
        elements that the pieces touch.
        """
        geometry = self._geometry
        files, offsets, sizes = np.array(extents, np.int64).reshape(-1, 3).T
        asked = spans_of(geometry.files[files, 0] + offsets, sizes)
        if (offsets < 0).any() or (asked[:, 1] > geometry.files[files, 1]).any():
            raise ValueError("an extent lies outside its file")
        owners, regions, common = overlaps(asked, geometry.regions)
        within, rows = common - geometry.regions[regions, :1], self._rows[self._ids[regions]]
        addresses, widths = rows[:, :1], _WIDTHS[rows[:, 1]]
        elements = within + np.column_stack((-(within[:, 0] % widths), -within[:, 1] % widths))
        pieces = np.column_stack((addresses + within, geometry.table.offset[regions] + within[:, 0]))
        return owners, pieces, merged(addresses + elements)

    def _stages(self, wanted: Spans) -> tuple[Spans, list[_Stage]]:
        """Return what must be known before the first hop, and the stages from there."""
        stages: list[_Stage] = []
        reach, end, extra_bytes = self._reach, len(self._patches), 0
        while end and len(wanted):
            rows = reach.others.touching(wanted)
            rows = rows[rows[:, _HOP] < end]
            if not len(rows) and reach.first:
                reach = self._survey_before(reach.first)
                continue
            first = int(rows[:, _HOP].max(initial=0))
            stage = _Stage(range(first, end), wanted, sorted(set(rows[rows[:, _HOP] == first, _CHUNK].tolist())))
            if stage.others:
                look = partial(self._patches[first].needs, wanted=wanted, may_widen=extra_bytes < MAX_EXTRA_BYTES)
                spared, added = self._visit(stage, look, again=True)
                wanted = merged(without(wanted, spared), added)
                extra_bytes += size_of(without(added, stage.wanted))
            stages.append(stage)
            end = first
        return wanted, stages[::-1]

    def _survey_before(self, end: int) -> _Reach:
        """Find out which ranges some of the hops before `end` write.

        This at most doubles the chunks that were read, since a later hop may replace all that is wanted.
        """
        with self._surveying:
            if self._reach.first < end:
                return self._reach
            counts = [len(patch.hop.chunks) if patch.survey is None else 0 for patch in self._patches]
            first, spare = end - 1, sum(len(patch.hop.chunks) for patch in self._patches[end:]) - counts[end - 1]
            while first and counts[first - 1] <= max(spare, 0):
                first, spare = first - 1, spare - counts[first - 1]
            self._survey([patch for patch in self._patches[first:end] if patch.survey is None])
            surveys = {n: patch.survey for n, patch in enumerate(self._patches) if n >= first and patch.survey}
            steps, others = {n: s.steps for n, s in surveys.items()}, {n: s.others for n, s in surveys.items()}
            self._reach = _Reach(first, _index(steps), _index(others))
            return self._reach

    def _survey(self, patches: Sequence[_Patch]) -> None:
        found = {patch: (array("q"), array("q")) for patch in patches}
        banded: set[_Patch] = set()

        def survey(what: tuple[_Patch, int]) -> int:
            chunk = self._chunk(*what, again=False)
            for rows, reach in zip(found[what[0]], (chunk.step_reach, chunk.other_reach), strict=True):
                for start, end in reach.tolist():
                    rows.extend((start, end, 0, what[1], chunk.size_bytes))
            if len(chunk.other_reach) and _Records(chunk.index, chunk.segments).banded.any():
                banded.add(what[0])
            return chunk.size_bytes

        chunks = ((patch, number) for patch in patches for number in range(len(patch.hop.chunks)))
        size_bytes = max(map(survey, islice(chunks, 4)), default=0)
        for_each(survey, chunks, self._threads_for(size_bytes))
        for patch, both in found.items():
            steps, others = (np.array(rows, np.int64).reshape(-1, _SIZE + 1) for rows in both)
            patch.survey = _Survey(steps, others, patch in banded)

    def _threads_for(self, chunk_bytes: int) -> int:
        return min(chunk_bytes // _THREAD_BYTES + 1, self._threads)

    def _chunk(self, patch: _Patch, number: int, *, again: bool) -> PlacedChunk:
        return self._cache.get((patch.token, number), partial(patch.load, number), again=again)

    def _visit(
        self, stage: _Stage, work: Callable[[_Records], tuple[Spans, Spans]], *, again: bool
    ) -> tuple[Spans, Spans]:
        """Call `work` for each chunk of a stage that has non-step records, and merge the results."""

        def visit(number: int) -> tuple[Spans, Spans]:
            chunk = self._chunk(self._patches[stage.hops[0]], number, again=again)
            return work(_Records(chunk.index, chunk.segments))

        firsts, seconds = zip(*in_threads(visit, stage.others, self._threads), strict=True)
        return merged(*firsts), merged(*seconds)

    def _fill(
        self, spans: Spans, reads: list[tuple[int, Extent]], read: Read, memory: Bytes | None, *, in_place: bool
    ) -> tuple[Window, Spans]:
        """Return a window with some bytes of the first version, and which of them could be read."""
        given, got = dict[int, Bytes](), dict[int, Bytes | None]()
        ranges = np.array([(address, address + size) for address, (_, _, size) in reads], np.int64).reshape(-1, 2)
        if in_place:
            rows = self._rows[self.start.derived(_Geometry).regions[:, 0].searchsorted(ranges, "right") - 1]
            splits = ((ranges - rows[..., 0]) % _WIDTHS[rows[..., 1]]).sum(axis=1)
            for (address, extent), is_split in zip(reads, splits.tolist(), strict=True):
                data = got[address] = _read(read, extent)
                if data is not None and data.flags.writeable and not is_split:
                    given[address] = data
        window, is_known = Window(spans, given, memory), np.ones(len(reads), np.bool_)

        def fill(number: int) -> None:
            address, extent = reads[number]
            data = got[address] if in_place else _read(read, extent)
            window.view(address, address + extent[2])[:] = 0 if data is None else data  # an element may be half known
            is_known[number] = data is not None

        left = [number for number, (address, _) in enumerate(reads) if address not in given]
        for_each(fill, left, max(min(len(left) // _THREAD_READS, self._threads), 1))
        return window, merged(ranges[is_known])

    def _apply(self, stage: _Stage, window: Window, known: Spans) -> Spans:
        """Apply a stage to the window's `known` bytes, and return which of the wanted bytes are known afterwards."""
        if stage.others:
            apply = partial(self._patches[stage.hops[0]].apply, window=window, wanted=stage.wanted, known=known)
            gained, lost = self._visit(stage, apply, again=False)
            known = overlaps(without(merged(known, gained), lost), stage.wanted)[2]
        if not len(known):
            return known
        rows = self._reach.steps.touching(known)
        rows = rows[(rows[:, _HOP] >= stage.hops.start) & (rows[:, _HOP] < stage.hops.stop)]
        rows = rows[np.lexsort((-rows[:, 1], rows[:, _CHUNK], rows[:, _HOP]))]
        rows = rows[np.diff(rows[:, _HOP:_SIZE], axis=0, prepend=-1).any(axis=1)]  # each chunk's last
        batches = rows[:, _SIZE].cumsum() // _BATCH_BYTES
        for batch in np.split(rows, np.flatnonzero(np.diff(batches)) + 1) if len(rows) else ():
            window.move(self._chunks(batch, known.item(-1, 1)), self._threads)
        return known

    def _chunks(self, rows: Numbers, window_end: int) -> list[PlacedChunk]:
        """Return the parsed chunks of some rows. Those that reach past `window_end` are kept in the cache longer."""
        chunks, missing, size_bytes = [], [], 0
        for _, end, hop, number, size in rows.tolist():
            patch, again = self._patches[hop], end > window_end
            if (chunk := self._cache.find((patch.token, number), again=again)) is not None:
                chunks.append(chunk)
            else:
                missing.append(partial(self._chunk, patch, number, again=again))
                size_bytes = max(size_bytes, size)
        for_each(lambda load: chunks.append(load()), missing, self._threads_for(size_bytes))
        return chunks

    def _reads(self, spans: Spans) -> list[tuple[int, Extent]]:
        """Return the address and extent of each part of `spans` that the first version has, cut at its blocks."""
        starts = self.start.derived(_Geometry).files
        _, files, common = overlaps(spans, starts)
        return [
            (int(starts[file, 0]) + extent[1], extent)
            for file, (first, end) in zip(files.tolist(), (common - starts[files, :1]).tolist(), strict=True)
            for extent in within_blocks(file, first, end - first)
        ]


def within_blocks(file: int, offset: int, size: int) -> list[Extent]:
    """Cut an extent at the boundaries of its file's blocks."""
    edges = offset, *range(offset - offset % BLOCK_BYTES + BLOCK_BYTES, offset + size, BLOCK_BYTES), offset + size
    return [(file, start, end - start) for start, end in pairwise(edges) if end > start]


def _index(surveys: Mapping[int, Numbers]) -> SpanIndex:
    """Index the rows of some hops, by the hops' numbers."""
    rows = np.concatenate((np.empty((0, _SIZE + 1), np.int64), *surveys.values()))
    rows[:, _HOP] = np.array([*surveys], np.int64).repeat([len(each) for each in surveys.values()])
    return SpanIndex(rows)


def _read(read: Read, extent: Extent) -> Bytes | None:
    data = read(*extent)
    return None if data is None or len(data) != extent[2] else np.frombuffer(data, np.uint8)


def _gather(window: Window, count: int, owners: Numbers, pieces: Numbers) -> list[Bytes]:
    """Join the pieces of each of `count` extents. One that is whole in the window's memory is not copied."""
    views: list[list[Bytes]] = [[] for _ in range(count)]
    is_first = np.ones(len(owners), np.bool_)
    is_first[1:] = (owners[1:] != owners[:-1]) | (pieces[1:, 0] != pieces[:-1, 1])
    joined = owners[is_first], pieces[is_first, 0], pieces[np.roll(is_first, -1), 1]
    for owner, start, end in np.column_stack(joined).tolist():
        views[owner] += [view for _, view in window.views(start, end)]
    return [own[0] if len(own) == 1 else np.concatenate([np.empty(0, np.uint8), *own]) for own in views]
