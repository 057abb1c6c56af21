"""Encode spans as records: choose bands from a sample, find the changed elements, and entropy-code them.

A record that would not fit a chunk is split in half.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Any, Final

import numpy as np
from numpy.typing import NDArray

from ...dtypes import BITS, Kind, width_bytes
from ..format.bitstream import write_events
from ..format.dense import choose_dense, encode_dense, total_size
from ..format.huffman import ESCAPE, GAP_BUCKETS, STEP_CLASSES, BandWeights, build_encoder, quantise
from ..format.pieces import SMALL, SpanPiece, elements_of
from ..format.record import (
    MAX_TABLES,
    SPARSE,
    Segment,
    Table,
    check_of,
    varint,
    write_header,
    write_segments,
    write_table,
)
from ..format.scan import arrange, scan_bands, scan_plain
from ..format.spans import CodecOptions, EncodedChunk, Span
from ..format.ulp import LEVELS, Order, order_of
from .bands import SAMPLE_WINDOW, alike, plan_cuts, sample_levels
from .joining import gathered, joined

RECORD_BYTES: Final = 4 << 20  # input of one record
_FEW_SPANS: Final = 16  # a record of fewer spans may be larger; replaying one costs spans times changes
_SAMPLE_SHARE: Final = 256  # one element in so many is looked at to place the bands
_SAMPLE_LEAST: Final = 1 << 16  # but so many at least
_ALWAYS_SPARSE: Final = 0.04  # share of changed elements up to which no other way is considered
_NEVER_SPARSE: Final = 0.25
_HEADER_BYTES: Final = 8
_OVERHEAD: Final = 64  # bytes a record may be larger than what it covers


@dataclass(slots=True)
class Draft:
    """A record in the making: pieces of one kind, all with or all without a parent."""

    pieces: list[SpanPiece]
    size: int  # bytes
    density: float = 0.0  # share of changed elements, estimated


def drafts_of(spans: Sequence[Span], kind: Kind, limit: int) -> list[Draft]:
    """Spans of one kind, all with or all without a parent, as drafts of at most `limit` bytes.

    Small unchanged spans are left out.
    """
    drafts: list[Draft] = []
    pieces: list[SpanPiece] = []
    small: list[Span] = []
    size = 0
    order = order_of(kind)
    limit -= limit % width_bytes(kind)

    def gather() -> None:
        if small:
            pieces.append(_piece(small, order))
            small.clear()

    def close() -> None:
        nonlocal size, pieces
        gather()
        if pieces:
            drafts.append(Draft(pieces, size))
        pieces, size = [], 0

    for whole in spans:
        for span in _parts(whole, limit):
            if span.new.size < SMALL and span.old is not None and span.old.tobytes() == span.new.tobytes():
                continue
            if size + span.new.size > (limit if len(pieces) + len(small) < _FEW_SPANS else min(limit, RECORD_BYTES)):
                close()
            size += span.new.size
            if span.new.size < SMALL:
                small.append(span)
            else:
                gather()
                pieces.append(_piece([span], order))
    close()
    return drafts


def _piece(spans: Sequence[Span], order: Order) -> SpanPiece:
    segments = tuple(Segment(span.region, span.offset, span.new.size) for span in spans)
    olds = [span.old for span in spans if span.old is not None]
    old = np.concatenate(olds) if len(olds) > 1 else olds[0] if olds else None
    new = np.concatenate([span.new for span in spans]) if len(spans) > 1 else spans[0].new
    return SpanPiece(segments, None if old is None else elements_of(old, order), elements_of(new, order))


def halves(draft: Draft, kind: Kind) -> list[Draft]:
    """The draft in two of about equal size, or alone when it is a single element."""
    half = draft.size // 2
    half -= half % width_bytes(kind)
    if half == 0:
        return [draft]
    sides: tuple[list[SpanPiece], list[SpanPiece]] = ([], [])
    at = 0
    for piece in draft.pieces:
        for part in _split_piece(piece, half - at, kind):
            size = sum(segment.size for segment in part.segments)
            sides[at >= half].append(part)
            at += size
    return [Draft(side, sum(s.size for piece in side for s in piece.segments), draft.density) for side in sides if side]


def _parts(span: Span, limit: int) -> Iterable[Span]:
    """The span in parts of at most `limit` bytes."""
    if span.new.size <= limit:
        yield span
        return
    for at in range(0, span.new.size, limit):
        old = None if span.old is None else span.old[at : at + limit]
        yield Span(span.region, span.kind, span.offset + at, old, span.new[at : at + limit])


def _split_piece(piece: SpanPiece, size: int, kind: Kind) -> list[SpanPiece]:
    """The piece cut after `size` bytes, if that lies inside it."""
    total = sum(segment.size for segment in piece.segments)
    if not 0 < size < total:
        return [piece]
    left: list[Segment] = []
    right: list[Segment] = []
    at = 0
    for segment in piece.segments:
        inside = min(max(size - at, 0), segment.size)
        if inside:
            left.append(Segment(segment.region, segment.offset, inside))
        if inside < segment.size:
            right.append(Segment(segment.region, segment.offset + inside, segment.size - inside))
        at += segment.size
    cut = size * 8 // BITS[kind]
    old = piece.old
    return [
        SpanPiece(tuple(left), None if old is None else old[:cut], piece.new[:cut]),
        SpanPiece(tuple(right), None if old is None else old[cut:], piece.new[cut:]),
    ]


@dataclass(frozen=True, slots=True)
class _Events:
    """The events of one sparse record, sorted by band, and the pieces they lie in."""

    draft: Draft
    segments: tuple[Segment, ...]
    counts: NDArray[np.int64]
    gaps: NDArray[np.uint32]
    steps: NDArray[Any]
    check_old: int
    check_new: int


@dataclass(frozen=True, slots=True)
class EncodedRecord:
    """A finished record; that of a sparse one lacks its type and table number until it is put into a chunk."""

    table: bytes | None
    body: bytes | memoryview
    elements: int
    changed: int
    raw_bytes: int
    payload_bytes: int

    @property
    def size(self) -> int:
        """Bytes in a chunk, at most."""
        return len(self.body) + 3


def encode_spans(spans: Sequence[Span], options: CodecOptions, max_size: int) -> list[EncodedChunk]:
    """Encode the changes of `spans` as one chunk, or as more where one would exceed `max_size` bytes.

    Unchanged spans leave no trace; the result is empty when nothing changed. `max_size` is 32 KiB to 4 MiB; input may
    be tens of MiB. Spans may come in any order and must not overlap.
    """
    records: list[EncodedRecord] = []
    for (kind, incremental), members in group_spans(spans).items():
        encoder = KindEncoder(kind, options, max_size)
        records += encoder.encode_changes(members) if incremental else encoder.encode_full(members)
    return [pack_chunk(group) for group in split_into_chunks(records, max_size)]


def group_spans(spans: Iterable[Span]) -> dict[tuple[Kind, bool], list[Span]]:
    """Group the non-empty spans by kind and by whether they have old bytes."""
    groups: dict[tuple[Kind, bool], list[Span]] = {}
    for span in spans:
        if span.new.size:
            groups.setdefault((span.kind, span.old is not None), []).append(span)
    return groups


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
            tables, size = {table}, _HEADER_BYTES + record.size + len(table)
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


class _Scratch:
    """Where the events of a record are collected: what `scan` calls marks and values."""

    def __init__(self, room: int, dtype: np.dtype[Any]) -> None:
        self.marks = np.empty(room, np.uint32)
        self.values = np.empty((room, 2), dtype)


class Histograms:
    """Histograms of a group's events per band: gap buckets and step classes."""

    def __init__(self, bands: int) -> None:
        self.gaps = np.zeros((bands, GAP_BUCKETS), np.int64)
        self.steps = np.zeros((bands, STEP_CLASSES), np.int64)


class KindEncoder:
    """Encodes the spans of one kind: they share a table."""

    record_bytes = RECORD_BYTES

    def __init__(self, kind: Kind, options: CodecOptions, max_size: int) -> None:
        self.kind = kind
        self.order: Order = order_of(kind)
        self.options = options
        self.width = width_bytes(kind)
        self.room = max_size - 1024  # for one record; its chunk also has a header and tables
        self.cuts = np.zeros(1, np.uint8)
        self.scratch = _Scratch(4096, self.order.dtype)
        self.table = b""
        self.codes = np.empty((0, ESCAPE + 1), np.uint32)

    def encode_full(self, spans: Sequence[Span]) -> list[EncodedRecord]:
        """Records for spans without a parent."""
        drafts = drafts_of(spans, self.kind, self.room - _OVERHEAD)
        return [record for draft in drafts for record in self._dense(draft)]

    def encode_changes(self, spans: Sequence[Span]) -> list[EncodedRecord]:
        """Records for what changed in spans with a parent."""
        drafts = drafts_of(spans, self.kind, self.record_bytes)
        return self._encode_drafts(drafts) if drafts else []

    def _encode_drafts(self, drafts: Sequence[Draft]) -> list[EncodedRecord]:
        present, changed = self._sample(drafts)
        elements = sum(draft.size for draft in drafts) * 8 // BITS[self.kind]
        scale = elements / max(1, int(present.sum()))
        coded: list[EncodedRecord] = []
        for members in alike(present, changed, scale, self.options.bands):
            seen, moved = present[members].sum(axis=0), changed[members].sum(axis=0)
            self.cuts = plan_cuts(seen, moved, int(seen.sum() * scale), self.options.bands)
            coded += self._encode_alike([drafts[i] for i in members])
        return coded

    def _encode_alike(self, drafts: Sequence[Draft]) -> list[EncodedRecord]:
        """Records for drafts that share the cuts and one table."""
        counts = Histograms(self.cuts.size)
        found: list[_Events | EncodedRecord] = []
        for draft in drafts:
            events = self._scan(draft, counts)
            if isinstance(events, _Events):
                found.append(events)
            elif events:
                found += self._dense_parts(draft)
        if any(isinstance(item, _Events) for item in found):
            self.table, self.codes = self._choose_table(counts)
        coded: list[EncodedRecord] = []
        for item in found:
            coded += [item] if isinstance(item, EncodedRecord) else self._write(item)
        return coded

    def _choose_table(self, counts: Histograms) -> tuple[bytes, NDArray[np.uint32]]:
        """The serialised table for these counts, and its codes (bands, 8193)."""
        weights = self._weigh(counts)
        codes = np.empty((self.cuts.size, ESCAPE + 1), np.uint32)
        for c, band in enumerate(weights):
            build_encoder(band.gaps, band.steps, codes[c])
        return write_table(Table(self.kind, self.cuts, weights)), codes

    def _sample(
        self, drafts: Sequence[Draft], least: int = _SAMPLE_LEAST
    ) -> tuple[NDArray[np.int64], NDArray[np.int64]]:
        """Elements and changed elements per draft and level (drafts, 256), sampled; notes each draft's density."""
        elements = sum(piece.new.size for draft in drafts for piece in draft.pieces)
        stride = max(1, min(_SAMPLE_SHARE, elements // least))
        present = np.zeros((len(drafts), LEVELS), np.int64)
        changed = np.zeros((len(drafts), LEVELS), np.int64)
        order = self.order
        for i, draft in enumerate(drafts):
            for piece in draft.pieces:
                every = max(1, min(stride, piece.new.size // SAMPLE_WINDOW))
                sample_levels(
                    piece.old, piece.new, order.key_mask, order.key_low, order.level_shift, every, every // 2,
                    present[i], changed[i],
                )  # fmt: skip
            draft.density = int(changed[i].sum()) / max(1, int(present[i].sum()))
        return present, changed

    def _scan(self, draft: Draft, counts: Histograms) -> _Events | bool:
        """The draft's events; False when nothing changed, True when it should be encoded densely."""
        if draft.density > _ALWAYS_SPARSE and choose_dense(draft.pieces, self.kind, self.options):
            return True
        order = self.order
        elements = draft.size * 8 // BITS[self.kind]
        most = max(int(elements * _NEVER_SPARSE) + 256, 4096)
        # Pages of the scratch that no event reaches are never touched, so its size costs nothing.
        rooms = [most] if draft.density > _ALWAYS_SPARSE else [min(most, int(elements * _ALWAYS_SPARSE) + 4096), most]
        for room in rooms:
            if self.scratch.marks.size < room:
                self.scratch = _Scratch(room, order.dtype)
            scratch = self.scratch
            found, segments = self._scan_pieces(draft, scratch.marks[:room], scratch.values)
            if found >= 0:
                break
            if room == most or choose_dense(draft.pieces, self.kind, self.options):
                return True
        if not found:
            return False
        number = np.empty(self.cuts.size, np.int64)
        gaps = np.empty(found, np.uint32)
        steps, olds, news = (np.empty(found, order.dtype) for _ in range(3))
        arrange(
            scratch.marks[:found], scratch.values[:found], order.flip, order.step_shift,
            number, gaps, steps, olds, news, counts.gaps, counts.steps,
        )  # fmt: skip
        return _Events(draft, tuple(segments), number, gaps, steps, check_of(olds), check_of(news))

    def _scan_pieces(self, draft: Draft, marks: NDArray[np.uint32], values: NDArray[Any]) -> tuple[int, list[Segment]]:
        """How many events the draft has, -1 for more than the scratch holds, and the segments they lie in."""
        order = self.order
        seen = np.zeros((self.cuts.size, 2), np.int64)
        segments: list[Segment] = []
        found = 0
        for piece in draft.pieces:
            before, seen_before = found, seen.copy()
            if self.cuts.size == 1:
                found = scan_plain(piece.old, piece.new, seen, marks, values, found)
            else:
                found = scan_bands(
                    piece.old, piece.new, order.key_mask, order.key_low, order.level_shift, self.cuts,
                    seen, marks, values, found,
                )  # fmt: skip
            if found < 0:
                break
            if found == before:
                seen = seen_before
            else:
                segments += piece.segments
        return found, segments

    def _weigh(self, counts: Histograms) -> tuple[BandWeights, ...]:
        weights = []
        for gap_counts, step_counts in zip(counts.gaps, counts.steps, strict=True):
            gaps = np.empty(GAP_BUCKETS, np.uint8)
            steps = np.empty(STEP_CLASSES, np.uint8)
            quantise(gap_counts, gaps)
            quantise(step_counts, steps)
            weights.append(BandWeights(gaps, steps))
        return tuple(weights)

    def _write(self, events: _Events) -> list[EncodedRecord]:
        """One sparse record, or several where one would be too large."""
        found = events.gaps.size
        half = 13 * ((found + 1) // 2) + 16
        out = np.empty(2 * half, np.uint8)
        class_bits = self.order.step_bits.bit_length()
        bits = write_events(events.counts, events.gaps, events.steps, self.codes, class_bits, out)
        first, second = ((count + 7) // 8 for count in bits)
        body = b"".join(
            (
                write_segments(events.segments, self.width),
                *(varint(count) for count in events.counts.tolist()),
                events.check_old.to_bytes(4, "little"),
                events.check_new.to_bytes(4, "little"),
                varint(first),
                varint(second),
                out[:first].data,
                out[half : half + second].data,
            )
        )
        covered = sum(segment.size for segment in events.segments)
        if len(body) + 3 > covered + _OVERHEAD:
            return self._dense_parts(events.draft)
        if len(body) > self.room:
            return self._rescan(halves(events.draft, self.kind))
        return [EncodedRecord(self.table, body, covered * 8 // BITS[self.kind], found, covered, first + second)]

    def _rescan(self, drafts: Sequence[Draft]) -> list[EncodedRecord]:
        """Scan and write with the tables already made; any event has a code in any table."""
        coded: list[EncodedRecord] = []
        bands = self.cuts.size
        counts = Histograms(bands)
        for draft in drafts:
            events = self._scan(draft, counts)
            if isinstance(events, _Events):
                coded += self._write(events)
            elif events:
                coded += self._dense_parts(draft)
        return coded

    def _dense_parts(self, draft: Draft) -> list[EncodedRecord]:
        """Dense records of a draft, none larger than a chunk."""
        if draft.size > self.room - 64:
            parts = halves(draft, self.kind)
            if len(parts) > 1:
                return [record for half in parts for record in self._dense_parts(half)]
        return self._dense(draft)

    def _dense(self, draft: Draft) -> list[EncodedRecord]:
        body, segments, changed, payload = encode_dense(draft.pieces, self.kind, self.options)
        covered = sum(segment.size for segment in segments)
        if not segments:
            return []
        if total_size(body) > min(self.room, covered + _OVERHEAD):
            parts = halves(draft, self.kind)
            if len(parts) > 1:
                return [record for half in parts for record in self._dense(half)]
        return [EncodedRecord(None, gathered(body), covered * 8 // BITS[self.kind], changed, covered, payload)]
