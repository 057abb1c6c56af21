"""Read and write a chunk's framing: header, code tables and records, except their entropy-coded payloads.

    chunk  = "PSC" version=1, varint tables, tables, records to the end
    table  = u8 kind, u8 bands, bands - 1 cut levels u8, per band: gap weights, step weights
    record = u8 type, then
        SPARSE: varint table, segments, bands x varint events, u32 check of old, u32 check of new, varint n, varint m,
                n bytes, m bytes
        STEPS:  u8 kind, segments, u32 check of old, u32 check of new, planes
        VALUES: u8 kind, segments, u32 check of new, planes
        RAW:    u8 kind, segments, u32 check of new, the bytes
    segments = varint count, per segment:
        varint (zigzag(region - previous region) << 2 | 2 if same size as the one before | 1 if offset given)
        varint offset / width (if given; else the end of the segment before when the region is the same, 0 when not)
        varint size / width (unless the same)
    plane  = u8 method (0 stored, 1 zstd, 2 lz4, 3 huffman), varint n, n bytes

Numbers are little-endian; a varint is unsigned LEB128 of at most 64 bits. Checks are the low 32 bits of XXH3-64.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from functools import lru_cache
from typing import Final, NamedTuple

import numpy as np
import xxhash
from numpy.typing import NDArray

from ...dtypes import Kind, width_bytes
from ...errors import CodecError
from .huffman import GAP_BUCKETS, STEP_CLASSES, BandWeights, unpack_weights, weights_length

MAGIC: Final = b"PSC"
VERSION: Final = 1

RAW: Final = 0
SPARSE: Final = 1
STEPS: Final = 2
VALUES: Final = 3

STORED: Final = 0
ZSTD: Final = 1
LZ4: Final = 2
HUFFMAN: Final = 3

MAX_RECORD_BYTES: Final = 16 << 20  # the input that a record may cover, which bounds the memory of a decoder
MAX_OVERHEAD: Final = 64  # bytes by which a record that we write may exceed the input that it covers
MAX_BANDS: Final = 16
MAX_TABLES: Final = 64
MAX_REGION: Final = (1 << 32) - 1


class Segment(NamedTuple):
    """A run of bytes of one region: region number, offset and size in bytes."""

    region: int
    offset: int
    size: int


@dataclass(frozen=True, slots=True, eq=False)
class Table:
    """The band cuts and the code weights for one element kind."""

    kind: Kind
    cuts: NDArray[np.uint8]  # (bands,): levels at which they start, the first 0, strictly rising
    bands: tuple[BandWeights, ...]


@dataclass(frozen=True, slots=True)
class Record:
    """A parsed record whose payload is still encoded."""

    type: int
    kind: Kind
    segments: tuple[Segment, ...]
    table: int  # SPARSE: index of its table
    counts: tuple[int, ...]  # SPARSE: events per band
    check_old: int
    check_new: int
    payload: memoryview
    split: int = 0  # SPARSE: bytes of the payload that are the first stream

    @property
    def size(self) -> int:
        """The bytes that the segments cover together."""
        return sum(segment.size for segment in self.segments)


def check_of(values: NDArray[np.generic]) -> int:
    """Return the 32-bit check of a contiguous array."""
    return int(xxhash.xxh3_64_intdigest(values.data) & 0xFFFFFFFF)


def varint(value: int) -> bytes:
    """Encode a number that is not negative as LEB128."""
    out = bytearray()
    while value > 127:
        out.append(value & 127 | 128)
        value >>= 7
    out.append(value)
    return bytes(out)


def write_segments(segments: Sequence[Segment], width: int) -> bytes:
    """Encode a list of segments whose offsets and sizes are multiples of `width`."""
    out = bytearray(varint(len(segments)))
    region, end, size = 0, 0, -1
    for segment in segments:
        step = segment.region - region
        zigzag = step * 2 if step >= 0 else -step * 2 - 1
        given = segment.offset != (end if step == 0 else 0)
        same = segment.size == size
        out += varint(zigzag << 2 | same << 1 | given)
        if given:
            out += varint(segment.offset // width)
        if not same:
            out += varint(segment.size // width)
        region, end, size = segment.region, segment.offset + segment.size, segment.size
    return bytes(out)


class Reader:
    """Reads a chunk's bytes in order. Every method raises CodecError for malformed or missing bytes."""

    __slots__ = ("_at", "_data")

    def __init__(self, data: bytes | bytearray | memoryview) -> None:
        self._data = memoryview(data).cast("B")
        self._at = 0

    @property
    def done(self) -> bool:
        """Whether every byte has been read."""
        return self._at >= len(self._data)

    @property
    def offset(self) -> int:
        """The number of bytes consumed."""
        return self._at

    def take(self, size: int) -> memoryview:
        """Read `size` bytes."""
        if size > len(self._data) - self._at:
            raise CodecError(f"chunk ends {size - len(self._data) + self._at} bytes early")
        part = self._data[self._at : self._at + size]
        self._at += size
        return part

    def byte(self) -> int:
        """Read one byte."""
        try:
            value = self._data[self._at]
        except IndexError:
            raise CodecError("chunk ends 1 byte early") from None
        self._at += 1
        return value

    def u32(self) -> int:
        """Read a little-endian 32-bit number."""
        return int.from_bytes(self.take(4), "little")

    def varint(self) -> int:
        """Read a LEB128 number below 2^64."""
        value = shift = 0
        while True:
            byte = self.byte()
            value |= (byte & 127) << shift
            if byte < 128:
                break
            shift += 7
            if shift > 63:
                raise CodecError("a number has more than ten bytes")
        if value >= 1 << 64:
            raise CodecError("a number exceeds 64 bits")
        return value

    def kind(self) -> Kind:
        """Read an element kind."""
        value = self.byte()
        try:
            return Kind(value)
        except ValueError:
            raise CodecError(f"unknown element kind {value}") from None

    def weights(self, size: int) -> NDArray[np.uint8]:
        """Read a row of `size` weights."""
        row, self._at = unpack_weights(self._data, self._at, size)
        return row

    def table(self) -> Table:
        """Read a table. Equal bytes give the same object while it is cached."""
        start = self._at
        self.byte()
        count = self.byte()
        if not 1 <= count <= MAX_BANDS:
            raise CodecError(f"a code table has an invalid number of bands: {count}")
        self.take(count - 1)
        self.take(weights_length(self._data[self._at :], 2 * count))
        return _parse_table(bytes(self._data[start : self._at]))

    def tables(self) -> tuple[Table, ...]:
        """Read the chunk's header and tables."""
        if bytes(self.take(3)) != MAGIC:
            raise CodecError("not a chunk: it does not start with PSC")
        version = self.byte()
        if version != VERSION:
            raise CodecError(f"chunk format {version} is not supported; this release reads format {VERSION}")
        count = self.varint()
        if count > MAX_TABLES:
            raise CodecError(f"a chunk names {count} tables, over the limit")
        return tuple(self.table() for _ in range(count))

    def segments(self, kind: Kind) -> tuple[Segment, ...]:
        """Read a list of segments that cover at most MAX_RECORD_BYTES together."""
        width = width_bytes(kind)
        count = self.varint()
        if count > len(self._data) - self._at:
            raise CodecError(f"a record of {count} segments does not fit its chunk")
        region = end = total = 0
        size = -1
        out = []
        for _ in range(count):
            head = self.varint()
            zigzag = head >> 2
            step = zigzag >> 1 if zigzag & 1 == 0 else -(zigzag >> 1) - 1
            region += step
            if not 0 <= region <= MAX_REGION:
                raise CodecError(f"region number {region} is out of range")
            offset = self.varint() * width if head & 1 else (end if step == 0 else 0)
            if not head & 2:
                size = self.varint() * width
            elif size < 0:
                raise CodecError("the first segment has no size")
            total += size
            if total > MAX_RECORD_BYTES:
                raise CodecError(f"a record covers more than {MAX_RECORD_BYTES} bytes")
            end = offset + size
            if end >= 1 << 64:
                raise CodecError("a segment ends beyond 64 bits")
            out.append(Segment(region, offset, size))
        return tuple(out)

    def record(self, tables: Sequence[Table]) -> Record:
        """Read a record."""
        kind_of_record = self.byte()
        if kind_of_record == SPARSE:
            index = self.varint()
            if index >= len(tables):
                raise CodecError(f"a record names table {index}, but its chunk has {len(tables)} tables")
            table = tables[index]
            segments = self.segments(table.kind)
            counts = tuple(self.varint() for _ in table.bands)
            check_old, check_new = self.u32(), self.u32()
            split, rest = self.varint(), self.varint()
            payload = self.take(split + rest)
            return Record(SPARSE, table.kind, segments, index, counts, check_old, check_new, payload, split)
        if kind_of_record not in (RAW, STEPS, VALUES):
            raise CodecError(f"unknown record type {kind_of_record}")
        kind = self.kind()
        segments = self.segments(kind)
        check_old = self.u32() if kind_of_record == STEPS else 0
        check_new = self.u32()
        size = sum(segment.size for segment in segments)
        payload = self.take(size) if kind_of_record == RAW else self._planes(kind)
        return Record(kind_of_record, kind, segments, 0, (), check_old, check_new, payload)

    def _planes(self, kind: Kind) -> memoryview:
        start = self._at
        for _ in range(width_bytes(kind)):
            self.byte()
            self.take(self.varint())
        return self._data[start : self._at]


@lru_cache(maxsize=256)
def _parse_table(data: bytes) -> Table:
    reader = Reader(data)
    kind, count = reader.kind(), reader.byte()
    cuts = np.array([0, *reader.take(count - 1)], np.uint8)
    if np.any(cuts[1:] <= cuts[:-1]):
        raise CodecError("a table's band cuts are not increasing")
    bands = tuple(BandWeights(reader.weights(GAP_BUCKETS), reader.weights(STEP_CLASSES)) for _ in range(count))
    return Table(kind, cuts, bands)
