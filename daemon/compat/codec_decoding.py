"""Keep the released decoding functions, which worked record by record, on top of today's decoder."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
from numpy.typing import NDArray

from ...protocol.codec.decode.apply import Resolve, Views
from ...protocol.codec.decode.batches import Batch, decode_chunk
from ...protocol.codec.decode.dense import decode_checked
from ...protocol.codec.decode.positions import locate_bands
from ...protocol.codec.format.bitstream import read_events
from ...protocol.codec.format.huffman import build_decoder
from ...protocol.codec.format.record import Reader, Record, Segment, Table, check_of
from ...protocol.codec.format.ulp import Order, bytes_of, elements_of, frozen, order_of, unpack_nibbles
from ...protocol.dtypes import BITS, Kind
from ...protocol.errors import BaseMismatchError, CodecError


@dataclass(frozen=True, slots=True)
class RecordChanges:
    """The changes of one record. The fields are those of a `Batch`, but positions may be in any order."""

    kind: Kind
    segments: tuple[Segment, ...]
    positions: NDArray[np.uint32] | None
    old: NDArray[Any] | None
    new: NDArray[Any]

    @property
    def dense(self) -> bool:
        """Whether `new` has every element of the segments."""
        return self.positions is None

    @property
    def changed(self) -> int:
        """The number of elements written."""
        return self.new.size

    @property
    def elements(self) -> int:
        """The number of elements in the segments."""
        return sum(segment.size for segment in self.segments) * 8 // BITS[self.kind]

    @property
    def nbytes(self) -> int:
        """The memory that the arrays take."""
        return sum(each.nbytes for each in (self.positions, self.old, self.new) if each is not None)

    def apply(self, resolve: Resolve) -> None:
        """Write the new values through `resolve`, without checking the old ones."""
        # The kernel takes the width of its stores from the values.
        values = self.new.astype(order_of(self.kind).dtype, copy=False)
        Batch.unordered(self.kind, self.segments, self.positions, None, values).write(Views(resolve))

    def undo(self, resolve: Resolve) -> None:
        """Write the old values back. Raises ValueError if there are none."""
        if self.old is None:
            raise ValueError("a dense record does not keep its old values")
        RecordChanges(self.kind, self.segments, self.positions, None, self.old).apply(resolve)

    def sorted(self) -> RecordChanges:
        """Return the same changes with rising positions. Raises ValueError if one repeats or is out of range."""
        if self.positions is None or self.old is None:
            return self
        inside = np.unique(self.positions[self.positions < self.elements])
        if not inside.size == self.positions.size == self.old.size == self.new.size:
            raise ValueError("the positions do not fit the record's segments and values")
        return _record_of(Batch.of(self))

    def events(self) -> list[RegionEvents]:
        """Return the changes of each segment in order of position. Raises ValueError for a dense record."""
        ordered = self.sorted()
        if ordered.positions is None or ordered.old is None:
            raise ValueError("a dense record does not list positions")
        return list(events_by_segment(self.segments, self.kind, ordered.positions, ordered.old, ordered.new))


def _record_of(batch: Batch) -> RecordChanges:
    segments = tuple(map(Segment._make, batch.segments.tolist()))
    return RecordChanges(batch.kind, segments, batch.positions, batch.old, batch.new)


class ChangeLogMembers:
    """The released member of `ChangeLog` that returned a `RecordChanges`."""

    def record(self: Any, number: int) -> RecordChanges:
        """Return one entry of the log."""
        return _record_of(self.batch(number))


def decode_records(data: bytes | bytearray | memoryview, resolve: Resolve, *, write: bool) -> Iterator[RecordChanges]:
    """Run `decode_chunk` on one record at a time. With `write`, also apply each."""
    reader, memory = Reader(data), Views(resolve, writable=write)
    tables = reader.tables()
    header = bytes(data[: reader.offset])
    while not reader.done:
        start = reader.offset
        reader.record(tables)
        (batch,) = decode_chunk(header + data[start : reader.offset], memory)
        if write:
            batch.write(memory)
        yield _record_of(batch)


@dataclass(frozen=True, slots=True)
class RegionEvents:
    """Changed elements of one region.

    `positions` (k,) int64 are element numbers from the region's start, rising; `old` and `new` (k,) are the elements'
    bits as unsigned integers of their width (nibbles: uint8, value in the upper half).
    """

    region: int
    kind: Kind
    positions: NDArray[np.int64]
    old: NDArray[Any]
    new: NDArray[Any]


def chunk_events(data: bytes | bytearray | memoryview, resolve: Resolve) -> list[RegionEvents]:
    """List what a chunk changes, by region and kind, without writing. Raises as `decode_chunk` does."""
    memory = Views(resolve, writable=False)
    parts: list[RegionEvents] = []
    for record in map(_record_of, decode_chunk(data, memory)):
        if not record.dense:
            parts += record.events()
        elif record.segments:
            old = elements_of(
                np.concatenate([memory.resolve(*each) for each in record.segments]), order_of(record.kind)
            )
            places = np.flatnonzero(old != record.new)
            parts += events_by_segment(record.segments, record.kind, places, old[places], record.new[places])
    return merge([parts])


def events_by_segment(
    segments: tuple[Segment, ...], kind: Kind, places: NDArray[Any], old: NDArray[Any], new: NDArray[Any]
) -> Iterator[RegionEvents]:
    """Split events, sorted by their place in the joined segments, into those of each segment."""
    start = first = 0
    for segment in segments:
        count = segment.size * 8 // BITS[kind]
        last = int(places.searchsorted(places.dtype.type(start + count)))
        if last > first:
            positions = np.add(places[first:last], segment.offset * 8 // BITS[kind] - start, dtype=np.int64)
            yield RegionEvents(segment.region, kind, positions, old[first:last], new[first:last])
        start, first = start + count, last


def _join(parts: list[RegionEvents]) -> RegionEvents:
    """Join the events of one region in order of position."""
    positions = np.concatenate([part.positions for part in parts])
    order = np.argsort(positions, kind="stable")
    old = np.concatenate([part.old for part in parts])[order]
    new = np.concatenate([part.new for part in parts])[order]
    return RegionEvents(parts[0].region, parts[0].kind, positions[order], old, new)


def compose(first: RegionEvents, second: RegionEvents) -> RegionEvents:
    """Return the events that lead from before `first` to after `second`, which are of one region and kind.

    Elements that return to their old value are dropped. Raises BaseMismatchError if `second` starts from another value
    than `first` left.
    """
    if (first.region, first.kind) != (second.region, second.kind):
        raise ValueError("only events of one region and kind compose")
    _, in_first, in_second = np.intersect1d(first.positions, second.positions, assume_unique=True, return_indices=True)
    if not np.array_equal(first.new[in_first], second.old[in_second]):
        raise BaseMismatchError(f"consecutive changes of region {first.region} do not meet")
    only_second = np.ones(second.positions.size, bool)
    only_second[in_second] = False
    new = first.new.copy()
    new[in_first] = second.new[in_second]
    positions = np.concatenate([first.positions, second.positions[only_second]])
    old = np.concatenate([first.old, second.old[only_second]])
    new = np.concatenate([new, second.new[only_second]])
    keep = np.flatnonzero(old != new)
    keep = keep[np.argsort(positions[keep], kind="stable")]
    return RegionEvents(first.region, first.kind, positions[keep], old[keep], new[keep])


def merge(transitions: list[list[RegionEvents]]) -> list[RegionEvents]:
    """Compose whole consecutive patches, each a list as `chunk_events` gives it, or several such joined."""
    merged: dict[tuple[int, Kind], RegionEvents] = {}
    for transition in transitions:
        here: dict[tuple[int, Kind], list[RegionEvents]] = {}
        for events in transition:
            here.setdefault((events.region, events.kind), []).append(events)
        for key, parts in here.items():
            joined = _join(parts)
            merged[key] = compose(merged[key], joined) if key in merged else joined
    return [merged[key] for key in sorted(merged) if merged[key].positions.size]


@dataclass(frozen=True, slots=True)
class SlotPiece:
    """Elements of a slot.

    `values` (n,) read-only and `target` (n,) writable are the same memory: the slot's own, or a copy of it when
    `gathered`. `views` are the segments' own bytes.
    """

    segments: tuple[Segment, ...]
    views: tuple[NDArray[np.uint8], ...]
    values: NDArray[Any]
    target: NDArray[Any]
    gathered: bool


def slot_pieces(segments: Sequence[Segment], resolve: Resolve, order: Order) -> list[SlotPiece]:
    """Return one piece for each segment. Raises CodecError if `resolve` returns a view of another size."""
    pieces = []
    for segment in segments:
        view = Views(resolve, writable=False).resolve(*segment)
        target = unpack_nibbles(view) if order.step_shift else np.require(view.view(order.dtype), requirements="A")
        pieces.append(SlotPiece((segment,), (view,), frozen(target), target, not np.may_share_memory(view, target)))
    return pieces


def put_elements(piece: SlotPiece, values: NDArray[Any], order: Order) -> None:
    """Write all elements of a piece to its views."""
    write_dense([piece], values, order)


def write_dense(pieces: list[SlotPiece], values: NDArray[Any], order: Order) -> None:
    """Write all elements of a dense record to its pieces."""
    data = bytes_of(values, order)
    for view in (view for piece in pieces for view in piece.views):
        view[:], data = data[: view.size], data[view.size :]


def dense_values(record: Record, pieces: list[SlotPiece]) -> NDArray[Any]:
    """Run `decode_checked` on the pieces."""
    return decode_checked(record, [view for piece in pieces for view in piece.views])


@dataclass(frozen=True, slots=True)
class BandTable:
    """A table prepared for decoding: the levels at which bands start, and lookup tables (bands, 4096)."""

    order: Order
    cuts: NDArray[np.uint8]
    entries: NDArray[np.uint32]


@dataclass(frozen=True, slots=True)
class Found:
    """Events of a sparse record, sorted by band: values before and after, and where they are.

    The events of band c in piece i are those from `marks[i][c]` up to `marks[i + 1][c]`; `places` (k,) uint32 are
    element numbers within the piece.
    """

    places: NDArray[np.uint32]
    olds: NDArray[Any]
    news: NDArray[Any]
    marks: list[NDArray[np.int64]]


def ready_table(table: Table) -> BandTable:
    """Build the look-up tables of `table`."""
    entries = np.empty((len(table.bands), 4096), np.uint32)
    for c, band in enumerate(table.bands):
        build_decoder(band.gaps, band.steps, entries[c])
    return BandTable(order_of(table.kind), table.cuts, entries)


def locate(record: Record, table: BandTable, pieces: list[SlotPiece], *, write: bool) -> Found:
    """Run the decoder's kernels on one sparse record. With `write`, store the new values once they are checked."""
    order, elements, size = table.order, record.size * 8 // BITS[record.kind], len(record.payload)
    if (total := sum(record.counts)) > min(elements, 8 * size):
        raise CodecError(f"a record of {elements} elements names {total} changes")
    counts, stream = np.array(record.counts, np.int64), np.frombuffer(bytearray(record.payload) + bytes(32), np.uint8)
    places, (olds, news) = np.empty(total, np.uint32), np.empty((2, total), order.dtype)
    class_bits = order.step_bits.bit_length()
    if not read_events(stream, record.split, size, counts, table.entries, class_bits, elements, places, olds):
        raise CodecError("a record's streams do not decode")
    seen, ends = np.zeros_like(counts), counts.cumsum()
    keys = order.key_mask, order.key_low, order.level_shift, table.cuts, order.flip, order.step_shift
    marks = [ends - counts]
    for piece in pieces:
        marks.append(marks[-1].copy())
        locate_bands(piece.values, olds[:0], *keys, seen, marks[-1], ends, places, olds, news)
    if (marks[-1] != ends).any() or check_of(olds) != record.check_old:
        raise BaseMismatchError("a record was encoded against a different base")
    if check_of(news) != record.check_new:
        raise CodecError("a record's new values do not match its checksum")
    for piece, firsts, lasts in zip(pieces if write else (), marks, marks[1:], strict=False):
        for first, last in zip(firsts, lasts, strict=True):
            put_values(piece.target, places, news, first, last)
    return Found(places, olds, news, marks)


def decode_sparse(record: Record, table: Table, pieces: list[SlotPiece], *, write: bool) -> Found:
    """Run `locate`. With `write`, also copy the gathered pieces back to their views."""
    found = locate(record, ready_table(table), pieces, write=write)
    for piece in pieces:
        if write and piece.gathered:
            put_elements(piece, piece.target, order_of(table.kind))
    return found


def put_values(values: NDArray[Any], places: NDArray[Any], put: NDArray[Any], first: int, last: int) -> None:
    """Set values[places[j]] = put[j] for j from `first` up to `last`, except for places outside `values`."""
    inside = first + np.flatnonzero(places[first:last] < values.size)
    values[places[inside]] = put[inside]
