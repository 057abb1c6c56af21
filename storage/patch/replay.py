"""Make one version from a copy of another and the patches between them. Calls block.

`Walk` goes forwards through a whole version and applies each record once. `Replay` makes any range on its own:

| Record | Forwards | Backwards |
|---|---|---|
| Steps: sparse with one band, or dense | Applies to any part of its range | The same, with the steps negated |
| Sparse with several bands | Needs all old bytes of its range | Its range is lost |
| Values | Needs no old bytes | Its range is lost |

Each region has an *address* that it keeps from one layout to the next, so bytes never move in memory on the way. The
addresses of the first version count through its files, and a region without a partner gets new ones.

No result is verified here. The caller checks it against what the publisher signed.
"""

from __future__ import annotations

import threading
from bisect import bisect_right
from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import pairwise
from typing import Any, Final

import numpy as np
from numpy.typing import NDArray

from ...protocol.codec.decode.apply import Views
from ...protocol.codec.decode.batches import Batch, decode_chunk, write_chunk
from ...protocol.codec.decode.chunk_index import BANDS, END, EVENTS, FIRST, START, TYPE, index_chunk
from ...protocol.codec.decode.steps import decode_steps
from ...protocol.codec.format.record import SPARSE, STEPS
from ...protocol.codec.format.ulp import Order, bytes_of, elements_of, order_of
from ...protocol.dtypes import BITS, Kind, width_bytes
from ...protocol.errors import BaseMismatchError, CodecError
from ...protocol.wire.layout import BLOCK_BYTES, Layout
from ..checkpoint.mapped_files import Bytes, RegionTable
from ..parallel import for_each
from .renumbering import Lineage
from .spans import (
    Consecutive,
    Numbers,
    Spans,
    between,
    coarse,
    members,
    merged,
    overlaps,
    runs,
    size_of,
    spans_of,
    without,
)

Extent = tuple[int, int, int]
"""A file's number, an offset in it, and a size."""

Read = Callable[[int, int, int], bytes | bytearray | memoryview | Bytes | None]
Chunk = Callable[[], memoryview]

MAX_EXTRA_BYTES: Final = 1 << 30
"""Records with several bands widen a request by about this much at most. What needs more cannot be made."""

_SPANS_PER_CHUNK: Final = 8
"""Only this many ranges are remembered of where a chunk writes, since a long chain has millions of records."""

_WIDTHS: Final = np.array([width_bytes(kind) for kind in Kind], np.int64)


@dataclass(frozen=True, slots=True)
class Hop:
    """A patch from the layout `before` to the layout `after`, and the direction in which it is taken."""

    before: Layout
    after: Layout
    chunks: Sequence[Chunk]
    backward: bool = False
    name: bytes = b""
    """Tells the patch from others, for `Replay.reuse`."""


class _Geometry:
    """Where a layout's regions and files lie if its bytes are counted through all files."""

    def __init__(self, layout: Layout) -> None:
        self.table = RegionTable(layout)
        sizes, file_sizes = self.table.size, np.array([file.size for file in layout.files], np.int64)
        self.regions = spans_of(np.cumsum(sizes) - sizes, sizes)
        self.files = spans_of(np.cumsum(file_sizes) - file_sizes, file_sizes)


class Window:
    """The bytes at some addresses."""

    def __init__(self, spans: Spans) -> None:
        self.spans = spans
        self._starts = spans[:, 0].tolist()
        self.data = np.zeros(size_of(spans), np.uint8)
        self._shifts = np.cumsum(spans[:, 1] - spans[:, 0]) - spans[:, 1]

    def view(self, start: int, end: int) -> Bytes:
        """Return a range that lies within the window."""
        shift = self._shifts.item(bisect_right(self._starts, start) - 1)
        return self.data[start + shift : end + shift]

    def _pieces(self, segments: Spans) -> tuple[Numbers, Numbers, Numbers]:
        """Clip segments to the window. Return each piece's offset in the joined segments and in `data`, and size."""
        own, other, common = overlaps(segments, self.spans)
        shifts = np.cumsum(segments[:, 1] - segments[:, 0]) - segments[:, 1]
        return common[:, 0] + shifts[own], common[:, 0] + self._shifts[other], common[:, 1] - common[:, 0]

    def replace(self, batch: Batch, segments: Spans) -> None:
        """Write the values of a dense batch."""
        values = bytes_of(batch.new, order_of(batch.kind))
        for offset, at, size in zip(*self._pieces(segments), strict=True):
            self.data[at : at + size] = values[offset : offset + size]

    def move(self, batch: Batch, segments: Spans, *, backward: bool) -> None:
        """Take the steps of a batch."""
        order, bits, steps = order_of(batch.kind), BITS[batch.kind], -batch.new if backward else batch.new
        offsets, places, sizes = self._pieces(segments)
        firsts, ends = offsets * 8 // bits, (offsets + sizes) * 8 // bits
        if batch.positions is None:
            for first, end, at, size in zip(firsts, ends, places, sizes, strict=True):
                view = self.data[at : at + size]
                view[:] = bytes_of(_moved(elements_of(view.copy(), order), steps[first:end], order), order)
            return
        positions = batch.positions.astype(np.int64)
        firsts, ends = np.searchsorted(positions, (firsts, ends))
        chosen = runs(firsts, ends - firsts)
        positions, steps = positions[chosen], steps[chosen]
        at = (positions * bits >> 3) + np.repeat(places - offsets, ends - firsts)
        if order.step_shift:
            for parity, shift in (0, 4), (1, 0):
                own = positions & 1 == parity
                old = self.data[at[own]] << shift & 0xF0
                self.data[at[own]] ^= (old ^ _moved(old, steps[own], order)) >> shift
        else:  # an element may begin at any byte
            count = len(self.data) - order.dtype.itemsize + 1
            elements: NDArray[Any] = np.ndarray((count,), order.dtype, self.data, strides=(1,))
            elements[at] = _moved(elements[at], steps, order)


def _moved(values: NDArray[Any], steps: NDArray[Any], order: Order) -> NDArray[Any]:
    top = order.dtype.type(8 * order.dtype.itemsize - 1)
    places = (values ^ (values >> top) * order.flip) + steps
    moved: NDArray[Any] = places ^ (places >> top) * order.flip
    return moved


class _Records:
    """A chunk's records, by what they need. Each mask has one entry for each record."""

    def __init__(self, chunk: Chunk, place: Callable[[Numbers], Spans]) -> None:
        self._index = index = index_chunk(chunk())
        rows = index.records
        self.regions = index.segments[:, 0]
        self.segments = place(index.segments)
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
        """Return the ranges of the chunk that hold its header and these records."""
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
            records = _Records(chunk, place)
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
    """Return whether a chunk can be taken backwards without losing a byte."""
    records = _Records(chunk, lambda segments: segments)
    return not (records.banded | records.values).any()


class _Patch:
    """A hop whose region `n` has the address, kind and size `rows[ids[n]]`.

    All hops share the rows, because a side file that grows gives each step of a long chain its own layout.
    """

    def __init__(self, hop: Hop, ids: Consecutive, rows: Numbers, threads: int) -> None:
        self._hop = hop
        self.key = hop.name, hop.backward
        self._ids, self._rows = ids, rows
        self._threads = threads
        self._lock = threading.Lock()
        self._reach: Numbers | None = None  # rows of start, end, chunk, and whether the chunk has more than steps

    def reuse(self, other: _Patch) -> None:
        if self._hop.name and np.array_equal(self._rows[self._ids.whole(), 0], other._rows[other._ids.whole(), 0]):
            self._reach = other._reach

    def _place(self, segments: Numbers) -> Spans:
        regions, offsets, sizes = segments.T
        if (segments < 0).any() or (regions >= len(self._ids)).any():
            raise CodecError(f"a record lies outside the layout of {len(self._ids)} regions")
        addresses, _, room = self._rows[self._ids[regions]].T
        if (offsets > room - sizes).any():
            raise CodecError("a record lies outside its region")
        return spans_of(addresses + offsets, sizes)

    def _survey(self) -> Numbers:
        rows: list[tuple[int, ...]] = []

        def survey(number: int) -> None:
            records = _Records(self._hop.chunks[number], self._place)
            others = records.banded | records.values
            spans = coarse(merged(records.spans(records.steps | others)), _SPANS_PER_CHUNK)
            rows.extend([(start, end, number, others.any()) for start, end in spans.tolist()])

        with self._lock:
            if self._reach is None:
                for_each(survey, range(len(self._hop.chunks)), self._threads)
                self._reach = np.array(rows, np.int64).reshape(-1, 4)
            return self._reach

    def _visit(self, work: Callable[[_Records], None], spans: Spans, *, with_steps: bool) -> None:
        """Call `work` for each chunk that may write to `spans`."""
        reach = self._survey()
        reach = reach[overlaps(reach[:, :2], spans)[0]]
        numbers = np.unique(reach[:, 2] if with_steps else reach[reach[:, 3] > 0, 2]).tolist()
        for_each(lambda number: work(_Records(self._hop.chunks[number], self._place)), numbers, self._threads)

    def needs(self, wanted: Spans, *, may_widen: bool) -> Spans:
        """Return the bytes that must be known before this hop, for all that can be made of `wanted` after it."""
        spared: list[Spans] = []
        added: list[Spans] = []

        def look(records: _Records) -> None:
            touching = records.touching(wanted)
            spared.append(records.spans(records.values & touching))
            (added if may_widen and not self._hop.backward else spared).append(records.spans(records.banded & touching))

        self._visit(look, wanted, with_steps=False)
        return merged(without(wanted, merged(*spared)), *added) if spared else wanted

    def apply(self, window: Window, wanted: Spans, known: Spans) -> Spans:
        """Move the window's `known` bytes across this hop, and return which of the `wanted` ones are known then."""
        gained: list[Spans] = []
        lost: list[Spans] = []
        backward, kinds = self._hop.backward, np.empty((len(self._ids), 2), np.int64)
        memory = Views(lambda *segment: window.view(*self._place(np.array([segment]))[0]))

        def apply(records: _Records) -> None:
            kinds[records.regions] = self._rows[self._ids[records.regions], 1:]  # the decoder reads no others
            touching = records.touching(wanted)
            steps, values, banded = (mask & touching for mask in (records.steps, records.values, records.banded))
            for batch in decode_steps(records.only(steps), kinds) if steps.any() else ():
                window.move(batch, self._place(batch.segments), backward=backward)
            if backward:
                lost.append(records.spans(values | banded))
                return
            for batch in decode_chunk(records.only(values), memory) if values.any() else ():
                window.replace(batch, self._place(batch.segments))
                gained.append(self._place(batch.segments))
            if banded.any():
                whole = banded & ~records.touching(without(merged(records.spans(banded)), known))
                try:
                    write_chunk(records.only(whole), memory)
                except BaseMismatchError:
                    whole[:] = False
                lost.append(records.spans(banded & ~whole))

        self._visit(apply, wanted, with_steps=True)
        return overlaps(without(merged(known, *gained), merged(*lost)), wanted)[2]


class Replay:
    """The way from a version with the layout `start`, along `hops`, to one with the layout `end`. Thread-safe.

    Each call reads the chunks that it touches, and the first also the framing of all others, so ask for a few hundred
    MiB at a time. The methods raise CodecError for a malformed patch, and what reading a chunk raises.
    """

    def __init__(self, start: Layout, hops: Sequence[Hop], threads: int) -> None:
        lineage = Lineage(start)
        for hop in hops:
            lineage.add(hop.before if hop.backward else hop.after, backward=hop.backward)
        self.start, self.end = start, lineage.layouts[-1]
        self._threads = threads
        self._geometry = start.derived(_Geometry) if self.end.root() == start.root() else _Geometry(self.end)
        self._rows = np.column_stack((np.cumsum(lineage.sizes) - lineage.sizes, lineage.kinds_and_sizes))
        self._ids = lineage.ids[-1]
        self._patches = [
            _Patch(hop, before if hop.backward else after, self._rows, threads)
            for hop, (before, after) in zip(hops, pairwise(lineage.ids), strict=True)
        ]

    def reuse(self, other: Replay) -> None:
        """Take over what another replay has read of the same hops. Call it before the other methods."""
        theirs = {patch.key: patch for patch in other._patches}
        for patch in self._patches:
            if patch.key in theirs:
                patch.reuse(theirs[patch.key])

    def needs(self, extents: Sequence[Extent]) -> list[Extent]:
        """Return what `make` reads of the first version for these extents of the last. Each lies within one block."""
        return [extent for _, extent in self._reads(self._plan(self._locate(extents)[2])[0])]

    def make(
        self,
        extents: Sequence[Extent],
        read: Read,
        otherwise: Callable[[Sequence[Extent]], Sequence[Bytes | None]] | None = None,
    ) -> list[Bytes | None]:
        """Return extents of the last version, with None for each one that cannot be made.

        `read` returns an extent of the first version, or None, and may be called from several threads. `otherwise` is
        asked for the parts of the last version that remain unknown.
        """
        owners, pieces, wanted = self._locate(extents)
        plan = self._plan(wanted)
        window, found = Window(merged(*plan)), list[tuple[int, int]]()
        for_each(partial(_fill, window, read, found), self._reads(plan[0]), self._threads)
        known = merged(np.array(found, np.int64).reshape(-1, 2))
        for patch, spans in zip(self._patches, plan[1:], strict=True):
            known = patch.apply(window, spans, known) if len(spans) else spans
        rows, _, holes = overlaps(pieces[:, :2], without(wanted, known))
        gaps = [
            (extents[owners[row]][0], int(start - pieces[row, 0] + pieces[row, 2]), int(end - start))
            for row, (start, end) in zip(rows, holes, strict=True)
        ]
        failed = set()
        fills = otherwise(gaps) if gaps and otherwise else [None] * len(gaps)
        for row, (start, end), data in zip(rows, holes, fills, strict=True):
            if data is None:
                failed.add(owners[row])
            else:
                window.view(start, end)[:] = data
        bounds = np.searchsorted(owners, np.arange(len(extents) + 1))
        return [
            None if n in failed else _gather(window, pieces[bounds[n] : bounds[n + 1]]) for n in range(len(extents))
        ]

    def _locate(self, extents: Sequence[Extent]) -> tuple[Numbers, Numbers, Spans]:
        """Cut extents at the regions' borders.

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

    def _plan(self, wanted: Spans) -> list[Spans]:
        """Return what must be known before the first hop, and after each."""
        plan, extra_bytes = [wanted], 0
        for patch in reversed(self._patches):
            after = plan[-1]
            plan.append(patch.needs(after, may_widen=extra_bytes < MAX_EXTRA_BYTES) if len(after) else after)
            extra_bytes += 0 if plan[-1] is after else size_of(without(plan[-1], after))
        return plan[::-1]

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
    """Cut an extent at the borders of its file's blocks."""
    edges = offset, *range(offset - offset % BLOCK_BYTES + BLOCK_BYTES, offset + size, BLOCK_BYTES), offset + size
    return [(file, start, end - start) for start, end in pairwise(edges) if end > start]


def _fill(window: Window, read: Read, found: list[tuple[int, int]], what: tuple[int, Extent]) -> None:
    address, (file, offset, size) = what
    data = read(file, offset, size)
    if data is not None and len(data) == size:
        window.view(address, address + size)[:] = np.frombuffer(data, np.uint8)
        found.append((address, address + size))


def _gather(window: Window, pieces: Numbers) -> Bytes:
    if len(pieces) and (pieces[1:, 0] == pieces[:-1, 1]).all():
        return window.view(pieces[0, 0], pieces[-1, 1])
    return np.concatenate([window.data[:0], *(window.view(start, end) for start, end, _ in pieces)])
