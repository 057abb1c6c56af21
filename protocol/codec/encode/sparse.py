"""Write the events of a batch into an open chunk, as one sparse record per element kind, without the GIL.

A record reuses an earlier code table of its chunk where that is cheaper than a new one. Band cuts are placed from the
record's own events and a sample of its old values, and are kept for the following records.
"""

from __future__ import annotations

from typing import Any, Final, NamedTuple

import numpy as np
from numpy.typing import NDArray

from ..format.bitstream import write_events
from ..format.huffman import ESCAPE, GAP_BUCKETS, STEP_CLASSES, build_encoder, gap_bucket, quantise, step_class
from ..format.record import MAX_OVERHEAD, MAX_RECORD_BYTES, MAX_TABLES, SPARSE
from ..format.tiles import NOWHERE, ROW, TILE, WORDS, band_tile
from ..format.ulp import LEVELS, spread_nibbles, step_between
from ..hashing.xxh3 import xxh3_64
from ..kernels.bits import helper, kernel, leaf_kernel, popcount, store_word
from ..kernels.memory import array_at, copy_bytes, element_at, frozen_at, load_at, start_of
from .bands import TABLE_BITS, best_cuts, cheapest_table, symbol_costs
from .events import (
    CLASS_BITS,
    ELEMENT_BITS,
    END,
    FIRST,
    FLIP,
    FOUND,
    KEY_LOW,
    KEY_MASK,
    KIND,
    KINDS,
    LEVEL_SHIFT,
    MANY_EVENTS,
    OFFSET,
    OLD,
    PIECES,
    REGION,
    SCANNED,
    SIZE,
    STEP_SHIFT,
    TILE_BYTES,
    WIDTH,
    leave,
    scan_range,
)

HEADER_BYTES: Final = 8
"""An upper bound of the bytes that precede a chunk's tables."""

_SYMBOLS: Final = GAP_BUCKETS + STEP_CLASSES
_TABLE_BYTES: Final = 3 * _SYMBOLS // 2 + 8  # per band, at most
_REPLAN_BYTES: Final = 64 << 20
_SAMPLES: Final = 1 << 17
_SAMPLE_WINDOW: Final = 256
_LEAST_EVIDENCE: Final = 16

# Entries of `OpenChunk.counts`. ROOM is the limit for header, tables and records. The rest is zero for an empty chunk.
ROOM, TABLES, TABLES_END, RECORDS_END, ELEMENTS, CHANGED, RAW_BYTES, PAYLOAD_BYTES, RECORDS = range(9)

# Columns of `OpenChunk.plans`: the bands in use, the events that placed them, and the input since then.
_BANDS, _EVIDENCE, _AGE = range(3)

NEW: Final = OLD + 1
"""The column of `encode_ranges` that has the address of the new bytes."""


class OpenChunk(NamedTuple):
    """A chunk's tables and records so far, and the bands of each element kind."""

    counts: NDArray[np.int64]
    tables: NDArray[np.uint8]
    records: NDArray[np.uint8]
    keys: NDArray[np.int64]
    """For each table, a hash of its kind and cuts."""
    costs: NDArray[np.float64]
    codes: NDArray[np.uint32]
    plans: NDArray[np.int64]
    cuts: NDArray[np.uint8]

    @classmethod
    def allocate(cls, bands: int, max_size: int) -> OpenChunk:
        """Make room for chunks of `max_size` bytes."""
        counts = np.zeros(RECORDS + 1, np.int64)
        counts[ROOM] = max_size
        tables, records = np.empty((2, max_size), np.uint8)
        costs, codes = np.empty((MAX_TABLES, bands * _SYMBOLS)), np.empty((MAX_TABLES, bands, ESCAPE + 1), np.uint32)
        plans, cuts = np.zeros((len(KINDS), _AGE + 1), np.int64), np.zeros((len(KINDS), bands), np.uint8)
        return cls(counts, tables, records, np.zeros(MAX_TABLES, np.int64), costs, codes, plans, cuts)


@helper
def _level(value: Any, kind: Any) -> Any:
    """Return the level of a value, which decides its band."""
    key = (np.int64(value) & KINDS[kind, KEY_MASK]) - KINDS[kind, KEY_LOW]
    return (key >> KINDS[kind, LEVEL_SHIFT]) & (15 if KINDS[kind, STEP_SHIFT] else LEVELS - 1)


@leaf_kernel
def _count_levels(pieces: Any, values: Any, kind: int, covered: int, present: Any, changed: Any) -> None:
    """Count the events by the level of their old value, and estimate the same for all elements from a sample.

    Each piece's OLD must point to its SIZE old bytes. The counts are added to `changed` and `present` (256,).
    """
    width, packed = KINDS[kind, WIDTH], KINDS[kind, STEP_SHIFT] > 0
    stride = max(1, covered // width // _SAMPLES)
    for piece in pieces:
        for event in range(piece[FIRST], piece[END]):
            changed[_level(values[event, 0], kind)] += 1
        windows = (piece[SIZE] + _SAMPLE_WINDOW * width - 1) // (_SAMPLE_WINDOW * width)
        every = min(stride, windows)
        for window in range(every // 2, windows, every):
            start = window * _SAMPLE_WINDOW * width
            for at in range(start, min(start + _SAMPLE_WINDOW * width, piece[SIZE]), width):
                value = element_at(piece[OLD] + at, width)
                present[_level(value, kind)] += every
                if packed:
                    present[_level(value << np.uint64(4), kind)] += every
    for level in range(LEVELS):
        present[level] = max(present[level], changed[level])


@helper
def _classify(address: Any, size: Any, kind: Any, cuts: Any, levels: Any, flags: Any, counts: Any) -> None:
    """Run `band_tile` on the `size` elements of a kind at `address`. Nibbles must be unpacked."""
    mask, low, shift, width = KINDS[kind, KEY_MASK], KINDS[kind, KEY_LOW], KINDS[kind, LEVEL_SHIFT], KINDS[kind, WIDTH]
    zero = np.int64(0)
    if width == 1:
        u8 = np.uint8
        band_tile(frozen_at(address, size, u8), zero, size, u8(mask), u8(low), u8(shift), cuts, levels, flags, counts)
    elif width == 2:
        u16 = np.uint16
        halves = frozen_at(address, size, u16)
        band_tile(halves, zero, size, u16(mask), u16(low), u16(shift), cuts, levels, flags, counts)
    elif width == 4:
        u32 = np.uint32
        words = frozen_at(address, size, u32)
        band_tile(words, zero, size, u32(mask), u32(low), u32(shift), cuts, levels, flags, counts)
    else:
        u64 = np.uint64
        longs = frozen_at(address, size, u64)
        band_tile(longs, zero, size, u64(mask), u64(low), u64(shift), cuts, levels, flags, counts)


@kernel
def _rank(pieces: Any, places: Any, kind: int, cuts: Any, bands: Any, ranks: Any) -> None:
    """Write each event's band to `bands`, and the number of that band's elements before it to `ranks`.

    Each piece's OLD must point to its SIZE old bytes.
    """
    one = np.uint64(1)
    bits = KINDS[kind, ELEMENT_BITS]
    seen = np.zeros(cuts.size, np.int64)
    levels, nibbles, band_of = np.empty(TILE, np.uint8), np.empty(TILE, np.uint8), np.empty(LEVELS, np.uint8)
    flags, counts = np.empty(cuts.size * WORDS, np.uint64), np.full(cuts.size * ROW, NOWHERE, np.uint16)
    for band in range(cuts.size):
        for level in range(np.int64(cuts[band]), LEVELS):
            band_of[level] = band
    to = np.uint64(0)
    for piece in pieces:
        elements, event, end = piece[SIZE] * 8 // bits, np.uint64(piece[FIRST]), np.uint64(piece[END])
        for base in range(0, elements, TILE):
            size, address = min(TILE, elements - base), piece[OLD] + base * bits // 8
            if bits < 8:
                spread_nibbles(frozen_at(address, size // 2, np.uint8), nibbles)
                address = start_of(nibbles)
            _classify(address, size, kind, cuts, levels, flags, counts)
            while event < end and places[event] < base + size:
                place = np.uint64(places[event] - base)
                own, word = np.uint64(band_of[levels[place]]), place >> np.uint64(6)
                inside = popcount(flags[own * np.uint64(WORDS) + word] & ((one << (place & np.uint64(63))) - one))
                bands[to], ranks[to] = own, seen[own] + np.int64(counts[own * np.uint64(ROW) + word]) + inside
                event += one
                to += one
            for band in range(cuts.size):
                seen[band] += np.int64(counts[band * ROW + (size + 63) // 64])


@leaf_kernel
def _arrange(
    pieces: Any, events: Any, kind: int, bands: Any, ranks: Any, cursors: Any, gaps: Any, rows: Any, histograms: Any
) -> None:
    """Sort the events by band into `gaps` and the `rows` of steps, old and new values, and count their symbols.

    `cursors` has each band's first index and then a zero per band. `ranks` is empty for one band. The old and new
    values end up packed to their width, as their checks need them.
    """
    width, flip, step_shift = KINDS[kind, WIDTH], KINDS[kind, FLIP], KINDS[kind, STEP_SHIFT]
    count = cursors.size // 2
    number, before = np.uint64(0), 0
    for piece in pieces:
        for each in range(piece[FIRST], piece[END]):
            event = np.uint64(each)
            band = np.int64(bands[number]) if count > 1 else 0
            rank = np.int64(ranks[number]) if count > 1 else before + np.int64(events.places[event])
            number += np.uint64(1)
            to, after = np.uint64(cursors[np.uint64(band)]), np.uint64(count + band)
            gap = rank - cursors[after]
            cursors[np.uint64(band)] += 1
            cursors[after] = rank + 1
            old, new = events.values[event, 0], events.values[event, 1]
            step = step_between(old, new, flip, step_shift, width)
            gaps[to], rows[0, to], rows[1, to], rows[2, to] = gap, step, old, new
            histograms[np.uint64(band * GAP_BUCKETS + gap_bucket(gap))] += 1
            histograms[np.uint64(count * GAP_BUCKETS + band * STEP_CLASSES + step_class(step))] += 1
        before += piece[SIZE] * 8 // KINDS[kind, ELEMENT_BITS]
    for row in range(1, 3):
        start = start_of(rows[row])
        packed = array_at(start, 8 * gaps.size, np.uint8)
        for index in range(gaps.size):
            store_word(packed, index * width, load_at(start + 8 * index, np.uint64))


@leaf_kernel
def put_varint(out: Any, at: int, value: int) -> int:
    """Write `value` as LEB128 to `out` at index `at`, and return the next index."""
    rest: Any = np.uint64(value)
    while rest > np.uint64(127):
        out[at] = rest | np.uint64(128)
        rest >>= np.uint64(7)
        at += 1
    out[at] = rest
    return at + 1


@leaf_kernel
def _put_bytes(out: Any, at: int, data: Any) -> Any:
    """Copy `data` to `out` at index `at`, and return the next index."""
    copy_bytes(start_of(out) + at, start_of(data), data.size)
    return at + data.size


@leaf_kernel
def _put_check(out: Any, at: int, values: Any, size: int) -> int:
    """Write the check of the first `size` bytes of `values`, and return the next index. `out` needs 8 bytes."""
    store_word(out, at, xxh3_64(start_of(values), size))
    return at + 4


@leaf_kernel
def put_segments(out: Any, at: int, pieces: Any, width: int) -> int:
    """Write the pieces as a list of segments, and return the next index."""
    at = put_varint(out, at, len(pieces))
    region, end, size = 0, 0, -1
    for piece in pieces:
        step = piece[REGION] - region
        given, same = piece[OFFSET] != (end if step == 0 else 0), piece[SIZE] == size
        at = put_varint(out, at, (2 * step if step >= 0 else -2 * step - 1) << 2 | same << 1 | given)
        if given:
            at = put_varint(out, at, np.int64(np.uint64(piece[OFFSET]) // np.uint64(width)))
        if not same:
            at = put_varint(out, at, piece[SIZE] // width)
        region, end, size = piece[REGION], piece[OFFSET] + piece[SIZE], piece[SIZE]
    return at  # type: ignore[no-any-return]


@leaf_kernel
def _put_weights(out: Any, at: int, row: Any) -> int:
    """Write a row of weights to bytes of `out` that are zero, and return the next index."""
    first, end = 0, row.size
    while end and not row[end - 1]:
        end -= 1
    while first < end and not row[first]:
        first += 1
    out[at], out[at + 1] = first, end - first
    half, previous = 2 * at + 4, 4
    for index in range(first, end):
        weight: Any = np.int64(row[index])
        near = abs(weight - previous) <= 7
        nibbles = weight - previous + 7 if near else 15 | weight << 4
        for _ in range(1 if near else 3):
            out[half >> 1] |= (nibbles & 15) << 4 * (half & 1)
            nibbles >>= 4
            half += 1
        previous = weight
    return (half + 1) >> 1


@helper
def _plan_cuts(chunk: Any, pieces: Any, values: Any, kind: Any, found: Any, covered: Any) -> Any:
    """Return the band cuts for a record.

    New cuts cost a table, so they change only once the sample has tripled or aged.
    """
    plan, cuts = chunk.plans[kind], chunk.cuts[kind]
    if cuts.size > 1 and found >= _LEAST_EVIDENCE and (found >= 3 * plan[_EVIDENCE] or plan[_AGE] >= _REPLAN_BYTES):
        present, changed, levels = np.zeros(LEVELS), np.zeros(LEVELS), np.empty(cuts.size, np.int64)
        _count_levels(pieces, values, kind, covered, present, changed)
        plan[_BANDS], plan[_EVIDENCE], plan[_AGE] = best_cuts(present, changed, cuts.size, levels) + 1, found, 0
        for band in range(1, plan[_BANDS]):
            cuts[band] = levels[band - 1]
    plan[_AGE] += covered
    return array_at(start_of(cuts), max(plan[_BANDS], 1), np.uint8)


@kernel
def _choose_table(chunk: Any, kind: int, cuts: Any, histograms: Any, out: Any) -> Any:
    """Return the number of the cheapest table, and the bytes written to `out` if that is a new one.

    A new table is prepared in the chunk's next place, but not yet counted. Its number may be MAX_TABLES.
    """
    bands, count = cuts.size, chunk.counts[TABLES]
    gaps = histograms[: bands * GAP_BUCKETS].reshape(bands, GAP_BUCKETS)
    steps = histograms[bands * GAP_BUCKETS :].reshape(bands, STEP_CLASSES)
    out[0], out[1], at = kind, bands, bands + 1
    for band in range(1, bands):
        out[band + 1] = cuts[band]
    key = np.int64(xxh3_64(start_of(out), at)) | 1
    costs, numbers, usable = np.empty((count, chunk.costs.shape[1])), np.empty(count, np.int64), 0
    for number in range(count):
        if chunk.keys[number] == key:
            copy_bytes(start_of(costs[usable]), start_of(chunk.costs[number]), 8 * costs.shape[1])
            numbers[usable] = number
            usable += 1
    best = cheapest_table(gaps, steps, costs[:usable], TABLE_BITS * bands)
    if best >= 0 or count == MAX_TABLES:
        return numbers[best] if best >= 0 else count, 0
    chunk.keys[count] = key
    symbol_costs(gaps, steps, chunk.costs[count])
    gap_weights, step_weights = np.empty(GAP_BUCKETS, np.uint8), np.empty(STEP_CLASSES, np.uint8)
    for band in range(bands):
        quantise(gaps[band], gap_weights)
        quantise(steps[band], step_weights)
        build_encoder(gap_weights, step_weights, chunk.codes[count, band])
        at = _put_weights(out, _put_weights(out, at, gap_weights), step_weights)
    return count, at


@helper
def _write_record(chunk: Any, events: Any, pieces: Any, kind: Any, found: Any, covered: Any) -> Any:
    """Append one record to the chunk. Return 1 on success, 0 if the chunk is full, and -1 if it fits no chunk."""
    counts, width = chunk.counts, KINDS[kind, WIDTH]
    cuts = _plan_cuts(chunk, pieces, events.values, kind, found, covered)
    ranked = found if cuts.size > 1 else 0
    bands, ranks = np.empty(ranked, np.uint8), np.empty(ranked, np.uint32)
    sizes, cursors = np.zeros(cuts.size, np.int64), np.zeros(2 * cuts.size, np.int64)
    if ranked:
        _rank(pieces, events.places, kind, cuts, bands, ranks)
    else:
        sizes[0] = found
    for band in bands:
        sizes[band] += 1
    for band in range(1, cuts.size):
        cursors[band] = cursors[band - 1] + sizes[band - 1]
    gaps, rows = np.empty(found, np.uint32), np.empty((3, found), np.uint64)
    histograms = np.zeros(cuts.size * _SYMBOLS, np.int64)
    _arrange(pieces, events, kind, bands, ranks, cursors, gaps, rows, histograms)

    table = np.zeros(cuts.size * _TABLE_BYTES, np.uint8)
    number, table_size = _choose_table(chunk, kind, cuts, histograms, table)
    if number == MAX_TABLES:
        return 0
    half = 13 * ((found + 1) // 2) + 16
    streams = np.empty(2 * half, np.uint8)
    first, second = write_events(sizes, gaps, rows[0], chunk.codes[number], KINDS[kind, CLASS_BITS], streams)
    first, second = (first + 7) // 8, (second + 7) // 8

    head = np.empty(30 * len(pieces) + 256, np.uint8)
    head[0], head[1] = SPARSE, number
    at = put_segments(head, np.int64(2), pieces, width)
    for size in sizes:
        at = put_varint(head, at, size)
    for row in range(1, 3):
        at = _put_check(head, at, rows[row], found * width)
    at = put_varint(head, put_varint(head, at, first), second)

    size = at + first + second
    if size > covered + MAX_OVERHEAD:
        return -1
    if HEADER_BYTES + counts[TABLES_END] + table_size + counts[RECORDS_END] + size > counts[ROOM]:
        return 0 if counts[RECORDS] else -1
    counts[TABLES_END] = _put_bytes(chunk.tables, counts[TABLES_END], table[:table_size])
    for part in (head[:at], streams[:first], streams[half : half + second]):
        counts[RECORDS_END] = _put_bytes(chunk.records, counts[RECORDS_END], part)
    counts[TABLES] += table_size > 0
    counts[ELEMENTS] += covered * 8 // KINDS[kind, ELEMENT_BITS]
    counts[CHANGED] += found
    counts[RAW_BYTES] += covered
    counts[PAYLOAD_BYTES] += first + second
    counts[RECORDS] += 1
    return 1


@kernel
def write_records(chunk: Any, events: Any) -> bool:
    """Write the batch as one sparse record per kind, and move the pieces that suit none to `events.left`.

    The old bytes that `scan_range` was given must still be there. Returns False if the chunk is full. In that case,
    call again with an empty chunk before scanning more.
    """
    pieces = np.empty((events.counts[PIECES], END + 1), np.int64)
    for kind in range(len(KINDS)):
        count = found = covered = 0
        for piece in events.pieces[: len(pieces) if events.elements[kind] else 0]:
            if piece[KIND] == kind and piece[END] > piece[FIRST]:
                copy_bytes(start_of(pieces[count]), start_of(piece), 8 * piece.size)
                count, found, covered = count + 1, found + piece[END] - piece[FIRST], covered + piece[SIZE]
        written = _write_record(chunk, events, pieces[:count], kind, found, covered) if found else 1
        if written == 0:
            return False
        for piece in pieces[: count if written < 0 else 0]:
            leave(events, piece[REGION], kind, piece[OFFSET], piece[SIZE], piece[OLD])
        events.elements[kind] = 0
    events.counts[PIECES] = events.counts[FOUND] = events.counts[SCANNED] = 0
    return True


@kernel
def encode_ranges(chunk: Any, events: Any, ranges: Any, row: int, at: int) -> Any:
    """Encode `ranges` from byte `at` of `row` on. Return the next row and byte, and whether the chunk has room.

    In each row, NEW must point to SIZE bytes, and so must OLD unless it is 0. `events` needs a row for each tile.
    """
    while row < len(ranges):
        each = ranges[row]
        size = min(TILE_BYTES, each[SIZE] - at)
        is_complete = events.counts[SCANNED] + size > MAX_RECORD_BYTES or events.counts[FOUND] >= MANY_EVENTS
        if is_complete and not write_records(chunk, events):
            return row, at, False
        old = each[OLD] + at if each[OLD] else 0
        scan_range(events, each[REGION], each[KIND], each[OFFSET] + at, size, old, each[NEW] + at)
        row, at = (row, at + size) if at + size < each[SIZE] else (row + 1, 0)
    return row, at, write_records(chunk, events)
