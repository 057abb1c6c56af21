"""Decode a whole chunk in a few calls without the GIL, into batches of changes that can be logged and written."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any, Final, Protocol

import numpy as np
from numpy.typing import NDArray

from ...dtypes import BITS, Kind
from ...errors import BaseMismatchError, CodecError
from ..format.bitstream import read_events
from ..format.pieces import slot_pieces
from ..format.record import SPARSE, STEPS, Reader, Segment
from ..format.ulp import frozen, order_of, pack_nibbles, spread_nibbles
from ..hashing.xxh3 import xxh3_64
from ..kernels.bits import kernel, leaf_kernel
from ..kernels.memory import array_at, copy_bytes, frozen_at, start_of
from .apply import dense_values
from .changes import RecordChanges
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
from .locate import locate_bands, locate_plain, scatter, shift_places, sort_events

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
    """What one dense record, or several sparse records of one kind, change.

    The fields are those of `RecordChanges`, except that `segments` is an (n, 3) array and that positions rise.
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
    def of(cls, record: RecordChanges) -> Batch:
        """Return the batch with one record's changes."""
        positions, old, new = record.positions, record.old, record.new
        if positions is not None:
            order = positions.argsort(kind="stable")
            positions, old, new = positions[order], None if old is None else old[order], new[order]
        return cls(record.kind, np.array(record.segments, np.int64).reshape(-1, 3), positions, old, new)

    def as_record(self) -> RecordChanges:
        """Return the same changes with their segments as tuples."""
        segments = tuple(map(Segment._make, self.segments.tolist()))
        return RecordChanges(self.kind, segments, self.positions, self.old, self.new)

    @property
    def size_bytes(self) -> int:
        """The bytes that the segments cover."""
        return int(self.segments[:, 2].sum())

    def write(self, memory: Memory) -> None:
        """Write the new values, without checking the old ones."""
        if self.positions is None:
            data, at = pack_nibbles(self.new) if BITS[self.kind] == 4 else self.new.view(np.uint8), 0
            for region, offset, size in self.segments.tolist():
                memory.resolve(region, offset, size)[:] = data[at : at + size]
                at += size
        elif self.positions.size:
            addresses, _owner = memory.addresses(self.segments)
            write_events(self.segments, addresses, BITS[self.kind], frozen(self.positions), frozen(self.new))


def decode_chunk(contents: bytes | bytearray | memoryview, memory: Memory) -> Iterator[Batch]:
    """Decode a chunk lazily against the old values in `memory`, which it only reads. Records must not overlap.

    Raises BaseMismatchError if a record was encoded against other values, and CodecError if it is malformed.
    """
    index = index_chunk(contents)
    groups: dict[int, _Group] = {}
    for number, (type_, kind, events, elements, bands) in enumerate(index.records[:, : BANDS + 1].tolist()):
        if type_ != SPARSE:
            record = Reader(index.data[index.records[number, START] :].data).record(())
            olds = slot_pieces(record.segments, memory.resolve, order_of(record.kind)) if type_ == STEPS else []
            values = dense_values(record, olds)
            yield Batch(record.kind, index.segments[slice(*index.records[number, FIRST : END + 1])], None, None, values)
            continue
        group = groups.get(kind)
        if group is None or group.events + events > MAX_EVENTS or group.elements + elements > _MAX_ELEMENTS:
            if group is not None:
                yield _decode(index, Kind(kind), group, memory)
            group = groups[kind] = _Group([])
        group.records.append(number)
        group.events += events
        group.elements += elements
        group.scanned |= bands > 1 and events > 0
    for kind, group in groups.items():
        yield _decode(index, Kind(kind), group, memory)


@dataclass(slots=True)
class _Group:
    records: list[int]
    events: int = 0
    elements: int = 0
    scanned: bool = False


def _decode(index: ChunkIndex, kind: Kind, group: _Group, memory: Memory) -> Batch:
    order, records = order_of(kind), index.records[group.records]
    segments = np.empty_like(index.segments)
    segments = segments[: take_segments(records, index.segments, segments)]
    addresses, _owner = memory.addresses(segments)
    positions = np.empty(group.events, np.uint32)
    old, new = np.empty((2, group.events), order.dtype)
    unpacked = np.empty(2 * segments[:, 2].max(initial=0) if order.step_shift else 0, np.uint8)
    error = decode_events(
        index.data, records, segments, addresses, index.cuts, index.entries, BITS[kind],
        order.key_mask, order.key_low, order.level_shift, order.flip, unpacked, positions, old, new,
    )  # fmt: skip
    if error:
        raise _ERRORS[error][0](_ERRORS[error][1])
    return Batch(kind, segments, positions, old, new, len(records), group.scanned)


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
    """Look segments up in a table of regions. Return the row of the first that is outside its region, or -1."""
    for each in range(len(segments)):
        region, offset, size = segments[each, 0], segments[each, 1], segments[each, 2]
        if not (0 <= region < sizes.size and offset >= 0 and 0 <= size <= sizes[region] - offset):
            return each
        out[each, 0], out[each, 1], out[each, 2] = files[region], offsets[region] + offset, size
    return -1


@leaf_kernel
def _check(values: Any) -> Any:
    return np.int64(xxh3_64(start_of(values), values.nbytes) & np.uint64(0xFFFFFFFF))


@leaf_kernel
def _unpack_changed(address: Any, ranks: Any, start: Any, count: Any, out: Any) -> None:
    """Unpack only those of `count` nibbles that `ranks` name. The first nibble has the rank `start`."""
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
) -> Any:
    """Decode sparse records of one kind into a `Batch`'s arrays. Return 0, or a key of `_ERRORS`.

    `segments` and `addresses` are those of these records only. For nibbles, `unpacked` has room for any one segment.
    """
    step_shift = 4 if bits == 4 else 0
    class_bits = 3
    while 1 << class_bits <= bits:
        class_bits += 1
    nowhere = old[:0]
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
        start = 0
        for each in range(segment, segment + row[END] - row[FIRST] if ranks.size else segment):
            address, count = addresses[each], segments[each, 2] * 8 // bits
            if step_shift and counts.size == 1:
                _unpack_changed(address, ranks[cursor[0] :], start, count, unpacked)
            elif step_shift:
                spread_nibbles(frozen_at(address, count >> 1, np.uint8), unpacked)
            values = frozen_at(start_of(unpacked) if step_shift else address, count, old)
            copy_bytes(start_of(before), start_of(cursor), cursor.nbytes)
            if counts.size == 1:
                locate_plain(values, nowhere, flip, step_shift, seen, cursor, ranks, olds, news)
            else:
                locate_bands(
                    values, nowhere, mask, low, shift, cuts[own], flip, step_shift,
                    seen, cursor, ends, ranks, olds, news,
                )  # fmt: skip
            shift_places(ranks, before, cursor, start + origin if counts.size == 1 else start)
            start += count
        for band in range(counts.size):
            if cursor[band] != ends[band]:
                return _NO_ELEMENT
        if _check(olds) != row[OLD]:
            return _OTHER_OLD
        if _check(news) != row[NEW]:
            return _OTHER_NEW
        if counts.size > 1 and ranks.size:
            places, first, second = np.empty_like(ranks), np.empty_like(olds), np.empty_like(news)
            given = frozen_at(start_of(olds), olds.size, old), frozen_at(start_of(news), news.size, new)
            sort_events(frozen_at(start_of(ranks), ranks.size, ranks), *given, row[ELEMENTS], places, first, second)
            for j in range(ranks.size):
                ranks[j], olds[j], news[j] = places[j] + origin, first[j], second[j]
        done, origin, segment = done + ranks.size, origin + row[ELEMENTS], segment + row[END] - row[FIRST]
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
    """Write `values` to the rising `positions` of the joined segments. A position outside them is left out."""
    start = first = 0
    for each in range(len(segments)):
        count = segments[each, 2] * 8 // bits
        end = first + first_at_least(positions[first:], start + count)
        if bits > 4:
            scatter(array_at(addresses[each], count, values), start, positions[first:end], values[first:end])
        else:
            packed = array_at(addresses[each], count >> 1, np.uint8)
            for j in range(first, min(end, values.size)):
                place = np.int64(positions[j]) - start
                if 0 <= place < count:
                    shift = 4 * (place & 1)
                    packed[place >> 1] = packed[place >> 1] & 0xF0 >> shift | np.int64(values[j]) >> 4 << shift
        start, first = start + count, end
