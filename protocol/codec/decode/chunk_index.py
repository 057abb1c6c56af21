"""Parse a chunk's framing into arrays, without the GIL.

`format.record` describes the framing. Its `Reader` supplies the error message for a chunk that is refused here.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, Final

import numpy as np
from numpy.typing import NDArray

from ...dtypes import BITS, Kind
from ...errors import CodecError
from ..format.huffman import CODE_BITS, GAP_BUCKETS, STEP_CLASSES, build_decoder
from ..format.record import (
    MAGIC,
    MAX_BANDS,
    MAX_RECORD_BYTES,
    MAX_REGION,
    MAX_TABLES,
    RAW,
    SPARSE,
    STEPS,
    VALUES,
    VERSION,
    Reader,
)
from ..kernels.bits import kernel, leaf_kernel
from ..kernels.memory import load_at, start_of

# The columns of a record's row. BAND is its table's first row in `cuts` and `entries`, and COUNTS has one per band.
TYPE, KIND, EVENTS, ELEMENTS, BANDS, START, BAND, FIRST, END, OLD, NEW, PAYLOAD, SPLIT, LENGTH, COUNTS = range(15)

_HEADER: Final = int.from_bytes(MAGIC + bytes((VERSION,)), "little")
_KIND_BITS: Final = np.array([BITS[kind] for kind in Kind], np.int64)
_MAX_NUMBER: Final = 1 << 56  # no valid size or offset comes near it, and their sums cannot overflow


@dataclass(frozen=True, slots=True)
class ChunkIndex:
    """A chunk's bytes, its records (n, columns) and their segments (m, 3), and the code tables of all bands."""

    data: NDArray[np.uint8]
    records: NDArray[np.int64]
    segments: NDArray[np.int64]
    cuts: NDArray[np.uint8]
    entries: NDArray[np.uint32]


def index_chunk(contents: bytes | bytearray | memoryview) -> ChunkIndex:
    """Parse a chunk. Raises CodecError if its framing is malformed."""
    data = np.frombuffer(contents, np.uint8)
    data.setflags(write=False)
    sizes = 128, 1024, 32
    while True:
        records, segments = np.empty((sizes[0], COUNTS + MAX_BANDS), np.int64), np.empty((sizes[1], 3), np.int64)
        cuts, entries = np.empty(sizes[2], np.uint8), np.empty((sizes[2], 1 << CODE_BITS), np.uint32)
        found = read_framing(data, records, segments, cuts, entries)
        if found[0] < 0:
            reader = Reader(contents)
            tables = reader.tables()
            while not reader.done:
                reader.record(tables)
            raise CodecError("a record names more changes, or a larger offset, than is possible")
        if found[0] <= sizes[0] and found[1] <= sizes[1] and found[2] <= sizes[2]:
            return ChunkIndex(data, records[: found[0]], segments[: found[1]], cuts, entries[: found[2]])
        sizes = found


# The functions below take the read position and return the next. Any error moves it beyond the end, where it stays.


@leaf_kernel
def _byte(data: Any, at: Any) -> Any:
    """Read one byte."""
    return (np.int64(data[at]) if at < data.size else 0), at + 1


@leaf_kernel
def _check(data: Any, at: Any) -> Any:
    """Read a 32-bit check."""
    return (np.int64(load_at(start_of(data) + at, np.uint32)) if at + 4 <= data.size else 0), at + 4


@leaf_kernel
def _varint(data: Any, at: Any) -> Any:
    """Read a LEB128 number below `_MAX_NUMBER`."""
    value = 0
    for shift in range(0, 70, 7):
        byte, at = _byte(data, at)
        if byte & 127 and 1 << min(shift, 62) >= _MAX_NUMBER:
            break
        value |= (byte & 127) << min(shift, 62)
        if byte < 128:
            return value, at
    return 0, data.size + 1


@leaf_kernel
def _weights(data: Any, at: Any, row: Any) -> Any:
    """Read a row of weights into `row`, which must be zero."""
    first, at = _byte(data, at)
    count, at = _byte(data, at)
    if first + count > row.size:
        return data.size + 1
    half, weight = 2 * at, 4
    for i in range(first, first + count):
        three = (_byte(data, half >> 1)[0] | _byte(data, (half >> 1) + 1)[0] << 8) >> 4 * (half & 1)
        escaped = three & 15 == 15
        weight = three >> 4 & 255 if escaped else weight + (three & 15) - 7
        half += 3 if escaped else 1
        if not 0 <= weight <= 126:
            return data.size + 1
        row[i] = weight
    return (half + 1) >> 1


@leaf_kernel
def _segments(data: Any, at: Any, width: Any, segments: Any, first: Any) -> Any:
    """Read a list of segments into the rows from `first` on, if they exist. Also return the next row and the size."""
    count, at = _varint(data, at)
    if count > data.size - at:
        return data.size + 1, first, 0
    region = end = total = 0
    size = -1
    for row in range(first, first + count):
        head, at = _varint(data, at)
        step = head >> 3 ^ -(head >> 2 & 1)
        region += step
        offset = end if step == 0 else 0
        if head & 1:
            offset, at = _varint(data, at)
            offset *= width
        if not head & 2:
            size, at = _varint(data, at)
            size *= width
        total += size
        end = offset + size
        if size < 0 or total > MAX_RECORD_BYTES or not 0 <= region <= MAX_REGION:
            return data.size + 1, first, 0
        if row < len(segments):
            segments[row, 0], segments[row, 1], segments[row, 2] = region, offset, size
    return at, first + count, total


@leaf_kernel
def _record(data: Any, at: Any, tables: Any, row: Any, segments: Any) -> Any:
    """Fill in a record's row, whose FIRST is set. `tables` has the kind, first band and band count of each table."""
    bad = data.size + 1
    row[START] = at
    row[TYPE], at = _byte(data, at)
    if row[TYPE] == SPARSE:
        table, at = _varint(data, at)
        if table >= len(tables):
            return bad
        row[KIND], row[BAND], row[BANDS] = tables[table, 0], tables[table, 1], tables[table, 2]
    else:
        row[KIND], at = _byte(data, at)
        row[BANDS] = 0
    if row[TYPE] > VALUES or row[KIND] >= _KIND_BITS.size:
        return bad
    width = max(1, _KIND_BITS[row[KIND]] >> 3)
    at, row[END], size = _segments(data, at, width, segments, row[FIRST])
    row[ELEMENTS], row[EVENTS] = size * 8 // _KIND_BITS[row[KIND]], 0
    for band in range(row[BANDS]):
        row[COUNTS + band], at = _varint(data, at)
        row[EVENTS] += row[COUNTS + band]
    if row[TYPE] == SPARSE or row[TYPE] == STEPS:
        row[OLD], at = _check(data, at)
    row[NEW], at = _check(data, at)
    if row[TYPE] == SPARSE:
        row[SPLIT], at = _varint(data, at)
        rest, row[PAYLOAD] = _varint(data, at)
        row[LENGTH] = row[SPLIT] + rest
        return row[PAYLOAD] + row[LENGTH] if row[EVENTS] <= min(row[ELEMENTS], 8 * row[LENGTH]) else bad
    if row[TYPE] == RAW:
        return at + size
    for _ in range(width):
        length, at = _varint(data, at + 1)
        at += length
    return at


@kernel
def read_framing(data: Any, records: Any, segments: Any, cuts: Any, entries: Any) -> Any:
    """Parse the chunk `data` into the arrays of a `ChunkIndex`, as far as they have room.

    Returns the rows that the records, the segments and the bands need. The first is -1 for a malformed chunk.
    """
    header, at = _check(data, np.int64(0))
    count, at = _varint(data, at)
    if header != _HEADER or count > MAX_TABLES:
        return -1, 0, 0
    tables = np.empty((count, 3), np.int64)
    bands = 0
    for table in tables:
        table[0], at = _byte(data, at)
        table[2], at = _byte(data, at)
        table[1], levels, cut = bands, at - 1, -1
        if table[0] >= _KIND_BITS.size or not 1 <= table[2] <= MAX_BANDS:
            return -1, 0, 0
        at += table[2] - 1
        for band in range(table[2]):
            gaps, steps = np.zeros(GAP_BUCKETS, np.uint8), np.zeros(STEP_CLASSES, np.uint8)
            at = _weights(data, _weights(data, at, gaps), steps)
            if at > data.size or (band and data[levels + band] <= cut):
                return -1, 0, 0
            cut = int(data[levels + band]) if band else 0
            if bands < cuts.size:
                cuts[bands] = cut
                build_decoder(gaps, steps, entries[bands])
            bands += 1
    spare = np.empty(records.shape[1], np.int64)
    count = end = 0
    while at < data.size:
        row = records[count] if count < len(records) else spare
        row[FIRST] = end
        at = _record(data, at, tables, row, segments)
        count, end = count + 1, row[END]
    return (count, end, bands) if at == data.size else (-1, 0, 0)
