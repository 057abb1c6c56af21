"""Keep the released encoding classes and functions on top of today's `ChunkBuilder`."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from types import SimpleNamespace
from typing import Any, Final

import numpy as np
from numpy.typing import NDArray

from ...protocol.codec.encode.builder import GROUP_BYTES, ChunkBuilder
from ...protocol.codec.encode.dense import DenseRecord, encode_record, is_dense_smaller, total_size
from ...protocol.codec.encode.joining import joined
from ...protocol.codec.encode.spans import CodecOptions, EncodedChunk, Span, SpanGroup, bounded_groups
from ...protocol.codec.encode.sparse import HEADER_BYTES
from ...protocol.codec.format.huffman import ESCAPE, GAP_BUCKETS, STEP_CLASSES, build_encoder
from ...protocol.codec.format.record import MAGIC, MAX_TABLES, SPARSE, VERSION, Reader, Segment, Table, varint
from ...protocol.codec.format.ulp import bytes_of, order_of
from ...protocol.dtypes import BITS, Kind, width_bytes

RECORD_BYTES: Final = GROUP_BYTES
_CHUNK_OVERHEAD_BYTES: Final = 1024  # for the header and the tables


@dataclass(frozen=True, slots=True)
class SpanPiece:
    """The old and the new elements of some segments. `old` is None without a parent."""

    segments: tuple[Segment, ...]
    old: NDArray[Any] | None
    new: NDArray[Any]


@dataclass(slots=True)
class Draft:
    """The input of one record: its pieces, their bytes, and the estimated share of changed elements."""

    pieces: list[SpanPiece]
    size: int  # bytes
    density: float = 0.0  # share of changed elements, estimated


def _group(pieces: Sequence[SpanPiece], kind: Kind) -> SpanGroup:
    spans, order = [], order_of(kind)
    for piece in pieces:
        old, new, at = None if piece.old is None else bytes_of(piece.old, order), bytes_of(piece.new, order), 0
        for region, offset, size in piece.segments:
            spans.append(Span(region, kind, offset - at, old, new).part(at, at + size))
            at += size
    return SpanGroup(spans)


def _draft(group: SpanGroup, density: float = 0.0) -> Draft:
    return Draft([SpanPiece(tuple(group.segments), group.old, group.new)], group.size, density)


def drafts_of(spans: Sequence[Span], kind: Kind, limit: int) -> list[Draft]:  # noqa: ARG001 - spans have their kind
    """Return the result of `bounded_groups` as drafts."""
    return [_draft(group) for group in bounded_groups(spans, limit)]


def halves(draft: Draft, kind: Kind) -> list[Draft]:
    """Return two drafts of about equal size, or one if the draft is a single element."""
    return [_draft(half, draft.density) for half in _group(draft.pieces, kind).halves()]


def encode_dense(
    pieces: Sequence[SpanPiece], kind: Kind, options: CodecOptions
) -> tuple[list[bytes | memoryview], tuple[Segment, ...], int, int]:
    """Return one dense record's parts, segments, changed elements and payload size. It is empty if nothing changed."""
    group = _group(pieces, kind)
    if not group.changed:
        return [], (), 0, 0
    head, payload = encode_record(group, options)
    return [head, *payload], tuple(group.segments), group.changed, total_size(payload)


def choose_dense(pieces: Sequence[SpanPiece], kind: Kind, options: CodecOptions) -> bool:
    """Run `is_dense_smaller` on the pieces."""
    return is_dense_smaller(_group(pieces, kind), options)


@dataclass(frozen=True, slots=True)
class EncodedRecord:
    """A finished record. A sparse one lacks its type and table number until it is put into a chunk."""

    table: bytes | None
    body: bytes | memoryview
    elements: int
    changed: int
    raw_bytes: int
    payload_bytes: int

    @property
    def size(self) -> int:
        """The most bytes that it takes in a chunk."""
        return len(self.body) + 3


class Histograms:
    """Histograms of a group's events per band: gap buckets and step classes."""

    def __init__(self, bands: int) -> None:
        self.gaps = np.zeros((bands, GAP_BUCKETS), np.int64)
        self.steps = np.zeros((bands, STEP_CLASSES), np.int64)


class KindEncoder:
    """Encodes spans with a `ChunkBuilder`, and returns the separate records.

    `cuts`, `table` and `codes` describe the last sparse record. The builder has its own buffers, and ignores `scratch`.
    """

    record_bytes = RECORD_BYTES

    def __init__(self, kind: Kind, options: CodecOptions, max_size: int) -> None:
        self.kind, self.options = kind, options
        self.order, self.width = order_of(kind), width_bytes(kind)
        self.room = max_size - _CHUNK_OVERHEAD_BYTES
        self.scratch = SimpleNamespace(marks=np.empty(4096, np.uint32), values=np.empty((4096, 2), self.order.dtype))
        self.cuts: NDArray[np.uint8] = np.zeros(1, np.uint8)
        self.table = b""
        self.codes = np.empty((0, ESCAPE + 1), np.uint32)

    def encode_full(self, spans: Sequence[Span]) -> list[EncodedRecord]:
        """Return the records for spans without a parent."""
        return self.encode_changes(spans)

    def encode_changes(self, spans: Sequence[Span]) -> list[EncodedRecord]:
        """Return the records for the changes in spans."""
        builder = _SparseBuilder(self.options, self.room + _CHUNK_OVERHEAD_BYTES)
        builder.add_left(spans)
        records, table = builder.dense, None
        for chunk in builder.take(flush=True):
            reader = Reader(chunk.data)
            tables = reader.tables()
            while not reader.done:
                start, record = reader.offset + 2, reader.record(tables)  # after the type and the table's number
                counts = record.size * 8 // BITS[record.kind], sum(record.counts), record.size, len(record.payload)
                table = tables[record.table]
                self.cuts, self.table = table.cuts, write_table(table)
                records.append(EncodedRecord(self.table, chunk.data[start : reader.offset], *counts))
        if table is not None:
            self.codes = np.empty((len(table.bands), ESCAPE + 1), np.uint32)
            for band, codes in zip(table.bands, self.codes, strict=True):
                build_encoder(band.gaps, band.steps, codes)
        return records


class _SparseBuilder(ChunkBuilder):
    """Collects the dense records in `dense`, so that its chunks have only sparse ones."""

    def __init__(self, options: CodecOptions, max_size: int) -> None:
        super().__init__(options, max_size)
        self.dense: list[EncodedRecord] = []

    def _append(self, record: DenseRecord) -> None:
        self.dense.append(EncodedRecord(None, *record))


def split_into_chunks(records: Iterable[EncodedRecord], max_size: int) -> list[list[EncodedRecord]]:
    """Split records, in order, into groups that fit a chunk together with their tables."""
    groups: list[list[EncodedRecord]] = []
    tables: set[bytes] = set()
    size = 0
    for record in records:
        table = record.table or b""
        size += record.size + (0 if table in tables else len(table))
        tables.add(table)
        if not groups or size > max_size or len(tables) > MAX_TABLES:
            groups.append([])
            tables, size = {table}, HEADER_BYTES + record.size + len(table)
        groups[-1].append(record)
    return groups


def pack_chunk(records: Sequence[EncodedRecord]) -> EncodedChunk:
    """Join records and the tables that they use into a chunk."""
    tables: dict[bytes, int] = {}
    parts: list[bytes | memoryview] = []
    elements = changed = raw_bytes = payload_bytes = 0
    for record in records:
        if record.table is not None:
            parts += (bytes((SPARSE,)), varint(tables.setdefault(record.table, len(tables))))
        parts.append(record.body)
        elements += record.elements
        changed += record.changed
        raw_bytes += record.raw_bytes
        payload_bytes += record.payload_bytes
    data = joined((write_header(list(tables)), *parts))
    return EncodedChunk(data, elements, changed, raw_bytes, payload_bytes, len(records))


def pack_weights(row: NDArray[np.uint8]) -> bytes:
    """One row of weights as bytes: first index, count, then nibbles.

    A nibble 0..14 adds -7..7 to the previous weight (4 before the first); 15 is followed by the weight in two nibbles.
    """
    used = np.flatnonzero(row)
    if used.size == 0:
        return bytes((0, 0))
    first, last = int(used[0]), int(used[-1])
    nibbles: list[int] = []
    previous = 4
    for weight in row[first : last + 1].tolist():
        delta = weight - previous
        if -7 <= delta <= 7:
            nibbles.append(delta + 7)
        else:
            nibbles += (15, weight & 15, weight >> 4)
        previous = weight
    if len(nibbles) % 2:
        nibbles.append(0)
    body = bytes(a | b << 4 for a, b in zip(nibbles[0::2], nibbles[1::2], strict=True))
    return bytes((first, last - first + 1)) + body


def write_table(table: Table) -> bytes:
    """Encode a table."""
    out = bytearray((table.kind, len(table.bands)))
    out += table.cuts[1:].tobytes()
    for band in table.bands:
        out += pack_weights(band.gaps)
        out += pack_weights(band.steps)
    return bytes(out)


def write_header(tables: Sequence[bytes]) -> bytes:
    """Return the start of a chunk that has these encoded tables."""
    return MAGIC + bytes((VERSION,)) + varint(len(tables)) + b"".join(tables)
