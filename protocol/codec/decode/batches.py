"""Decode a whole chunk in a few calls without the GIL.

`decode_chunk` returns the changes as batches, which a host journals, writes and logs. `write_chunk` runs the same
kernel, but lets it write in place, for callers that need only the resulting bytes.
"""

from __future__ import annotations

from collections.abc import Container, Iterator, Sequence
from dataclasses import dataclass
from typing import Any, Final, Protocol

import numpy as np
from numpy.typing import NDArray

from ...dtypes import BITS, Kind
from ...errors import BaseMismatchError, CodecError
from ..format.bitstream import read_events
from ..format.record import SPARSE, STEPS, Reader
from ..format.ulp import bytes_of, frozen, order_of, spread_nibbles
from ..hashing.xxh3 import xxh3_64
from ..kernels.bits import kernel, leaf_kernel
from ..kernels.memory import array_at, copy_bytes, frozen_at, start_of
from .chunk_index import (
    BAND,
    BANDS,
    COUNTS,
    ELEMENTS,
    END,
    EVENTS,
    FIRST,
    LENGTH,
    NEW,
    OLD,
    PAYLOAD,
    SPLIT,
    START,
    ChunkIndex,
    index_chunk,
)
from .dense import decode_checked
from .positions import locate_bands, locate_plain, scatter, shift_places, sort_events

MAX_EVENTS: Final = 1 << 20
"""A batch has at most this many changes, unless it is a single record. This bounds the decoder's memory."""

_MAX_ELEMENTS: Final = 1 << 31
_BAD_STREAMS, _NO_ELEMENT, _OTHER_OLD, _OTHER_NEW = range(1, 5)
_ERRORS: Final = {
    _BAD_STREAMS: (CodecError, "a record's streams do not decode"),
    _NO_ELEMENT: (BaseMismatchError, "a record names elements that the base does not have"),
    _OTHER_OLD: (BaseMismatchError, "a record was encoded against a different base"),
    _OTHER_NEW: (CodecError, "a record's new values do not match its checksum"),
}


class Memory(Protocol):
    """The bytes of a version, by region. Both methods raise CodecError for a range outside its region."""

    def resolve(self, region: int, offset: int, size: int, /) -> NDArray[np.uint8]:
        """Return a view of one range."""

    def addresses(self, segments: NDArray[np.int64], /) -> tuple[NDArray[np.int64], object]:
        """Return the address of each (region, offset, size) row, and an object that keeps this memory alive."""


@dataclass(frozen=True, slots=True)
class Batch:
    """The changes of one dense record, or of several sparse records of one kind.

    `segments` (n, 3) has rows of region, offset and size. For sparse records, `positions` are rising element numbers
    over the concatenated segments, and `old` and `new` are the values there. For a dense record, `new` has every
    element, and `positions` and `old` are None. Values are unsigned integers of the element's width, and a nibble is
    the upper half of a uint8. The arrays are contiguous and aligned, and may be read-only.
    """

    kind: Kind
    segments: NDArray[np.int64]
    positions: NDArray[np.uint32] | None
    old: NDArray[Any] | None
    new: NDArray[Any]
    records: int = 1
    scanned: bool = False
    """Positions were found by sorting the old values into bands, so damage to any old value may have shifted them."""

    @classmethod
    def of(cls, changes: Any) -> Batch:
        """Return a batch as it is, or make one from another object with its first five fields, as `unordered` does."""
        if isinstance(changes, Batch):
            return changes
        return cls.unordered(changes.kind, changes.segments, changes.positions, changes.old, changes.new)

    @classmethod
    def unordered(
        cls,
        kind: Kind,
        segments: Sequence[Sequence[int]],
        positions: NDArray[np.uint32] | None,
        old: NDArray[Any] | None,
        new: NDArray[Any],
    ) -> Batch:
        """Make a batch from positions in any order, as the journals of earlier releases have them."""
        if positions is not None and (positions[1:] < positions[:-1]).any():
            order = positions.argsort(kind="stable")
            positions, old, new = positions[order], None if old is None else old[order], new[order]
        return cls(kind, np.array(segments, np.int64).reshape(-1, 3), positions, old, new)

    @property
    def size_bytes(self) -> int:
        """The bytes that the segments cover."""
        return int(self.segments[:, 2].sum())

    def write(self, memory: Memory) -> None:
        """Write the new values, without checking the old ones. Nothing is written if a segment is out of range."""
        if self.positions is None:
            data, at = bytes_of(self.new, order_of(self.kind)), 0
            for view in [memory.resolve(*row) for row in self.segments.tolist()]:
                view[:] = data[at : at + view.size]
                at += view.size
        elif self.positions.size:
            addresses, _owner = memory.addresses(self.segments)
            write_events(self.segments, addresses, BITS[self.kind], frozen(self.positions), frozen(self.new))


@dataclass(slots=True)
class AppliedChunk:
    """The elements that a chunk's records cover, how many of them it wrote, the bytes covered, and the records."""

    elements: int = 0
    changed: int = 0
    raw_bytes: int = 0
    records: int = 0

    def add(self, kind: Kind, elements: int, changed: int, records: int) -> None:
        """Count some records of one kind."""
        self.elements += elements
        self.changed += changed
        self.raw_bytes += elements * BITS[kind] // 8
        self.records += records


def decode_chunk(contents: bytes | bytearray | memoryview, memory: Memory) -> Iterator[Batch]:
    """Decode a chunk lazily against the old values in `memory`, which it only reads. Records must not overlap.

    Raises BaseMismatchError if a record was encoded against other values, and CodecError if it is malformed.
    """
    index = index_chunk(contents)
    for group in _groups(index, None):
        yield _dense(index, group, memory) if group.is_dense else _sparse(index, group, memory, write=False)


def write_chunk(
    contents: bytes | bytearray | memoryview, memory: Memory, regions: Container[int] | None = None
) -> AppliedChunk:
    """Decode a chunk straight into `memory`. This is faster than writing the batches of `decode_chunk`.

    With `regions`, only the records that touch one of them are applied. Raises as `decode_chunk` does. The record at
    fault then leaves its bytes as they were, but other records may have been written.
    """
    index, done = index_chunk(contents), AppliedChunk()
    for group in _groups(index, regions):
        if group.is_dense:
            _dense(index, group, memory).write(memory)
        else:
            _sparse(index, group, memory, write=True)
        done.add(group.kind, group.elements, group.events, len(group.records))
    return done


@dataclass(slots=True)
class _Group:
    """The records that make one batch, as rows of a `ChunkIndex`."""

    kind: Kind
    records: list[int]
    events: int = 0
    elements: int = 0
    is_dense: bool = False
    scanned: bool = False


def _groups(index: ChunkIndex, regions: Container[int] | None) -> Iterator[_Group]:
    groups: dict[int, _Group] = {}
    for number, (type_, kind, events, elements, bands) in enumerate(index.records[:, : BANDS + 1].tolist()):
        if regions is not None and not any(region in regions for region in _segments(index, number)[:, 0].tolist()):
            continue
        if type_ != SPARSE:
            yield _Group(Kind(kind), [number], elements, elements, is_dense=True)
            continue
        group = groups.get(kind)
        if group is None or group.events + events > MAX_EVENTS or group.elements + elements > _MAX_ELEMENTS:
            if group is not None:
                yield group
            group = groups[kind] = _Group(Kind(kind), [])
        group.records.append(number)
        group.events += events
        group.elements += elements
        group.scanned |= bands > 1 and events > 0
    yield from groups.values()


def _segments(index: ChunkIndex, number: int) -> NDArray[np.int64]:
    return index.segments[index.records[number, FIRST] : index.records[number, END]]


def _dense(index: ChunkIndex, group: _Group, memory: Memory) -> Batch:
    (number,) = group.records
    record = Reader(index.data[index.records[number, START] :].data).record(())
    olds = [memory.resolve(*segment) for segment in record.segments] if record.type == STEPS else []
    return Batch(group.kind, _segments(index, number), None, None, decode_checked(record, olds))


def _sparse(index: ChunkIndex, group: _Group, memory: Memory, *, write: bool) -> Batch:
    """Run `decode_events`. With `write`, the arrays of the result were only scratch space."""
    order, records = order_of(group.kind), index.records[group.records]
    segments = np.empty_like(index.segments)
    segments = segments[: take_segments(records, index.segments, segments)]
    addresses, _owner = memory.addresses(segments)
    positions = np.empty(records[:, EVENTS].max() if write else group.events, np.uint32)
    old, new = np.empty((2, positions.size), order.dtype)
    unpacked = np.empty(2 * segments[:, 2].max(initial=0) if order.step_shift else 0, np.uint8)
    error = decode_events(
        index.data, records, segments, addresses, index.cuts, index.entries, BITS[group.kind],
        order.key_mask, order.key_low, order.level_shift, order.flip, unpacked, positions, old, new, write,
    )  # fmt: skip
    if error:
        raise _ERRORS[error][0](_ERRORS[error][1])
    return Batch(group.kind, segments, positions, old, new, len(records), group.scanned)


@leaf_kernel
def take_segments(records: Any, segments: Any, out: Any) -> Any:
    """Copy the segments of `records` to `out`, and return their number."""
    count = 0
    for row in records:
        copy_bytes(start_of(out[count:]), start_of(segments[row[FIRST] :]), 24 * (row[END] - row[FIRST]))
        count += row[END] - row[FIRST]
    return count


@leaf_kernel
def place_segments(segments: Any, files: Any, offsets: Any, sizes: Any, out: Any) -> Any:
    """Translate (region, offset, size) rows into (file, offset, size) rows of `out`.

    `files`, `offsets` and `sizes` have an entry per region. Returns the first row that is outside its region, or -1.
    """
    for each in range(len(segments)):
        region, offset, size = segments[each, 0], segments[each, 1], segments[each, 2]
        if not (0 <= region < sizes.size and offset >= 0 and 0 <= size <= sizes[region] - offset):
            return each
        out[each, 0], out[each, 1], out[each, 2] = files[region], offsets[region] + offset, size
    return -1


@leaf_kernel
def _check(values: Any) -> Any:
    """Return the 32-bit check of a contiguous array."""
    return np.int64(xxh3_64(start_of(values), values.nbytes) & np.uint64(0xFFFFFFFF))


@leaf_kernel
def _unpack_changed(address: Any, ranks: Any, start: Any, count: Any, out: Any) -> None:
    """Unpack to `out` only the nibbles that the rising `ranks` name.

    `address` must point to `count` packed nibbles, the first of which has the rank `start`.
    """
    packed = frozen_at(address, count >> 1, np.uint8)
    for rank in ranks:
        place = np.int64(rank) - start
        if place >= count:
            break
        out[place] = np.int64(packed[place >> 1]) << 4 >> 4 * (place & 1) & 0xF0


@kernel
def decode_events(
    data: Any,
    records: Any,
    segments: Any,
    addresses: Any,
    cuts: Any,
    entries: Any,
    bits: Any,
    mask: Any,
    low: Any,
    shift: Any,
    flip: Any,
    unpacked: Any,
    positions: Any,
    old: Any,
    new: Any,
    write: Any,
) -> Any:
    """Decode sparse records of one kind into the arrays of a `Batch`. Return 0, or a key of `_ERRORS`.

    `segments` has the rows of these records only, and `addresses[i]` must point to the old bytes of `segments[i]`. For
    nibbles, `unpacked` needs room for the elements of the largest segment.

    With `write`, those bytes must be writable and get the new values, and the arrays are scratch space for the largest
    record. A record that fails its checks then leaves its bytes as they were.
    """
    step_shift = 4 if bits == 4 else 0
    class_bits = 3
    while 1 << class_bits <= bits:
        class_bits += 1
    in_place = write and not step_shift
    done = origin = segment = 0
    for row in records:
        part, own = slice(done, done + row[EVENTS]), slice(row[BAND], row[BAND] + row[BANDS])
        ranks, olds, news, counts = positions[part], old[part], new[part], row[COUNTS : COUNTS + row[BANDS]]
        stream = np.zeros(row[LENGTH] + 32, np.uint8)
        copy_bytes(start_of(stream), start_of(data) + row[PAYLOAD], row[LENGTH])
        if not read_events(
            stream, row[SPLIT], row[LENGTH], counts, entries[own], class_bits, row[ELEMENTS], ranks, olds
        ):
            return _BAD_STREAMS
        ends, cursor, before, seen = np.zeros((4, counts.size), np.int64)
        for band in range(counts.size):
            cursor[band] = ends[band - 1] if band else 0
            ends[band] = cursor[band] + counts[band]
        start, stop = np.int64(0), segment + row[END] - row[FIRST]
        for each in range(segment, stop if ranks.size else segment):
            address, count = addresses[each], segments[each, 2] * 8 // bits
            if step_shift and counts.size == 1:
                _unpack_changed(address, ranks[cursor[0] :], start, count, unpacked)
            elif step_shift:
                spread_nibbles(frozen_at(address, count >> 1, np.uint8), unpacked)
            values = frozen_at(start_of(unpacked) if step_shift else address, count, old)
            target = array_at(address, count if in_place else 0, old)
            copy_bytes(start_of(before), start_of(cursor), cursor.nbytes)
            if counts.size == 1:
                locate_plain(values, target, flip, step_shift, seen, cursor, ranks, olds, news)
            else:
                locate_bands(
                    values, target, mask, low, shift, cuts[own], flip, step_shift,
                    seen, cursor, ends, ranks, olds, news,
                )  # fmt: skip
            shift_places(ranks, before, cursor, start + origin if counts.size == 1 else start)
            start += count
        error = _OTHER_OLD if _check(olds) != row[OLD] else _OTHER_NEW if _check(news) != row[NEW] else 0
        for band in range(counts.size):
            error = error if cursor[band] == ends[band] else _NO_ELEMENT
        found = frozen_at(start_of(ranks), ranks.size, ranks)
        was, now = frozen_at(start_of(olds), olds.size, old), frozen_at(start_of(news), news.size, new)
        # Whole elements are already written, and are restored after an error. Nibbles are written only now.
        if in_place if error else write and not in_place:
            values = was if error else now
            _write_bands(segments[segment:stop], addresses[segment:stop], bits, start, counts, cursor, found, values)
        if error:
            return error
        segment = stop
        if write:
            continue
        if counts.size > 1 and ranks.size:
            places, first, second = np.empty_like(ranks), np.empty_like(olds), np.empty_like(news)
            sort_events(found, was, now, row[ELEMENTS], places, first, second)
            for j in range(ranks.size):
                ranks[j], olds[j], news[j] = places[j] + origin, first[j], second[j]
        done, origin = done + ranks.size, origin + row[ELEMENTS]
    return 0


@leaf_kernel
def first_at_least(positions: Any, position: Any) -> Any:
    """Return how many of the rising `positions` are below `position`."""
    low, high = 0, positions.size
    while low < high:
        middle = (low + high) >> 1
        low, high = (middle + 1, high) if positions[middle] < position else (low, middle)
    return low


@leaf_kernel
def write_events(segments: Any, addresses: Any, bits: Any, positions: Any, values: Any) -> None:
    """Write `values` to the rising `positions` of the joined segments, whose elements have `bits` bits.

    `addresses[i]` must point to the writable bytes of `segments[i]`. A position outside the segments is left out.
    """
    start = first = np.int64(0)  # numba would compile the callee again for a literal
    for each in range(len(segments)):
        count = segments[each, 2] * 8 // bits
        end = first + first_at_least(positions[first:], start + count)
        _write_segment(addresses[each], count, bits, start, positions[first:end], values[first:end])
        start, first = start + count, end


@leaf_kernel
def _write_bands(
    segments: Any, addresses: Any, bits: Any, end: Any, counts: Any, cursor: Any, positions: Any, values: Any
) -> None:
    """Like `write_events`, for one record of `end` elements whose positions rise only within each band.

    Band c has `counts[c]` events, of which those before index `cursor[c]` are written. The last segment is written
    first, so that old values are restored exactly even if the segments of a malformed record overlap.
    """
    for each in range(len(segments) - 1, -1, -1):
        count, first = segments[each, 2] * 8 // bits, 0
        for band in range(counts.size):
            own = positions[first : cursor[band]]
            part = slice(first + first_at_least(own, end - count), first + first_at_least(own, end))
            _write_segment(addresses[each], count, bits, end - count, positions[part], values[part])
            first += counts[band]
        end -= count


@leaf_kernel
def _write_segment(address: Any, count: Any, bits: Any, start: Any, positions: Any, values: Any) -> None:
    """Write `values` to the `count` elements at `address`, the first of which has the position `start`."""
    if bits > 4:
        scatter(array_at(address, count, values), start, positions, values)
        return
    packed = array_at(address, count >> 1, np.uint8)
    for j in range(min(positions.size, values.size)):
        place = np.int64(positions[j]) - start
        if 0 <= place < count:
            shift = 4 * (place & 1)
            packed[place >> 1] = packed[place >> 1] & 0xF0 >> shift | np.int64(values[j]) >> 4 << shift
