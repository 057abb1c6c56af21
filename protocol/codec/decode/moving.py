"""Take the steps of many chunks straight to some parts of a version, without the GIL.

Bytes are named by *addresses* that the caller gives to the regions. Memory is reached only through `parts` (n, 3): the
rising, disjoint ranges of addresses that are held, each with a pointer to its writable bytes. An element moves only if
one part has all of it. Steps commute, so the records may be taken in any order. No checksum is checked.
"""

from __future__ import annotations

from typing import Any, Final

import numpy as np

from ...dtypes import BITS, Kind
from ..format.bitstream import read_events
from ..format.huffman import CODE_BITS
from ..format.record import MAX_BANDS, SPARSE, STEPS
from ..format.ulp import order_of
from ..kernels.bits import helper, leaf_kernel, prefetch
from ..kernels.memory import array_at, copy_bytes, element_at, frozen_at, start_of
from .batches import first_at_least
from .chunk_index import BAND, BANDS, COUNTS, ELEMENTS, END, EVENTS, FIRST, KIND, LENGTH, PAYLOAD, SPLIT, TYPE
from .positions import AHEAD, moved

# The columns of a placed chunk. The first four point to its bytes, its records, the address ranges of its segments, and
# its code tables. SIGN is 1, or -1 to take the steps backwards.
DATA, RECORDS, RANGES, TABLES, RECORD_COUNT, SIGN = range(6)

# The columns of a listed record. LOW and HIGH enclose its addresses. CHANGES is -1 for a dense record.
CHUNK, RECORD, LOW, HIGH, CHANGES, STREAM_BYTES = range(6)

NO_REGION: Final = -1
MISFIT: Final = -2

STREAM_PADDING: Final = 32

_ROW_BYTES: Final = 8 * (COUNTS + MAX_BANDS)
_BITS: Final = np.array([BITS[kind] for kind in Kind], np.int64)
_CLASS_BITS: Final = np.array([max(BITS[kind].bit_length(), 3) for kind in Kind], np.int64)
_FLIPS: Final = np.array([int(order_of(kind).flip) for kind in Kind], np.uint64).view(np.int64)


@helper
def _has_steps(row: Any) -> Any:
    return row[TYPE] == STEPS or (row[TYPE] == SPARSE and row[EVENTS] > 0 and row[BANDS] == 1)


@leaf_kernel
def _cover(ranges: Any, count: Any, start: Any, end: Any) -> Any:
    """Add a range to `count` rising ones, and return their new number. The last row is kept spare by closing a gap."""
    at = count
    while at and ranges[at - 1, 0] > start:
        ranges[at, 0], ranges[at, 1] = ranges[at - 1, 0], ranges[at - 1, 1]
        at -= 1
    ranges[at, 0], ranges[at, 1] = start, end
    closed = 0
    if count + 1 == len(ranges):
        closed = ranges[1, 0] - ranges[0, 1]
        for each in range(1, count):
            closed = min(closed, ranges[each + 1, 0] - ranges[each, 1])
    last = 0
    for each in range(1, count + 1):
        if ranges[each, 0] - ranges[last, 1] <= max(closed, 0):
            ranges[last, 1], closed = max(ranges[last, 1], ranges[each, 1]), 0
        else:
            last += 1
            ranges[last, 0], ranges[last, 1] = ranges[each, 0], ranges[each, 1]
    return last + 1


@leaf_kernel
def place_records(
    data: Any, records: Any, segments: Any, entries: Any, runs: Any, regions: Any, ranges: Any, reach: Any, chunk: Any
) -> Any:
    """Write the addresses of a `ChunkIndex`'s segments to `ranges` (m, 2), and fill in `chunk`, except its SIGN.

    Region n has the address, kind and size `regions[n + shift]`, where `runs` has rows of a first region and its shift,
    and ends with the number of regions. `reach` (2, k, 2) gets fewer than k ranges that cover the records with steps,
    and as many for the other records that change bytes. Returns both numbers. The first may be NO_REGION or MISFIT.
    """
    chunk[DATA], chunk[RECORDS], chunk[RECORD_COUNT] = start_of(data), start_of(records), len(records)
    chunk[RANGES], chunk[TABLES] = start_of(ranges), start_of(entries)
    steps = others = np.int64(0)
    for row in records:
        for each in range(row[FIRST], row[END]):
            region, offset, size = segments[each, 0], segments[each, 1], segments[each, 2]
            if region >= runs[-1, 0]:
                return NO_REGION, 0
            low, high = 0, len(runs) - 1
            while high - low > 1:
                middle = (low + high) >> 1
                low, high = (middle, high) if runs[middle, 0] <= region else (low, middle)
            own = regions[region + runs[low, 1]]
            if not 0 <= offset <= own[2] - size or (_has_steps(row) and row[KIND] != own[1]):
                return MISFIT, 0
            start = own[0] + offset
            ranges[each, 0], ranges[each, 1] = start, start + size
            if size and _has_steps(row):
                steps = _cover(reach[0], steps, start, start + size)
            elif size and (row[TYPE] != SPARSE or row[EVENTS]):
                others = _cover(reach[1], others, start, start + size)
    return steps, others


@helper
def _record(chunk: Any, number: Any) -> Any:
    """Return a record's row, and the start and end of each of its segments in one flat array."""
    row = frozen_at(chunk[RECORDS] + number * _ROW_BYTES, _ROW_BYTES >> 3, np.int64)
    return row, frozen_at(chunk[RANGES] + 16 * row[FIRST], 2 * (row[END] - row[FIRST]), np.int64)


@leaf_kernel
def _first_after(parts: Any, address: Any) -> Any:
    """Return the first part that ends after an address."""
    low, high = 0, len(parts)
    while low < high:
        middle = (low + high) >> 1
        low, high = (middle + 1, high) if parts[middle, 1] <= address else (low, middle)
    return low


@leaf_kernel
def list_records(chunks: Any, parts: Any, out: Any) -> Any:
    """List the records with steps that touch `parts` in `out`, which has a row for every record. Return their count."""
    count = 0
    for chunk in range(len(chunks)):
        for number in range(chunks[chunk, RECORD_COUNT]):
            row, edges = _record(chunks[chunk], number)
            own, touches = out[count], False
            for at in range(0, edges.size if _has_steps(row) else 0, 2):
                start, end, part = edges[at], edges[at + 1], _first_after(parts, edges[at])
                if part < len(parts) and parts[part, 0] < end:
                    own[LOW], own[HIGH] = (min(own[LOW], start), max(own[HIGH], end)) if touches else (start, end)
                    touches = True
            own[CHUNK], own[RECORD] = chunk, number
            own[CHANGES], own[STREAM_BYTES] = (row[EVENTS], row[LENGTH]) if row[TYPE] == SPARSE else (-1, 0)
            count += touches
    return count


@leaf_kernel
def _move_elements(elements: Any, first: Any, ranks: Any, steps: Any, flip: Any, sign: Any) -> None:
    """Move `elements`, the first of which has the rank `first`. Ranks outside them are left out."""
    for j in range(ranks.size):
        prefetch(elements, np.int64(ranks[np.uint64(min(j + AHEAD, ranks.size - 1))]) - first)
        place = np.uint64(np.int64(ranks[j]) - first)
        if place < np.uint64(elements.size):
            elements[place] = moved(elements[place], np.int64(steps[j]) * sign, flip, 0, elements.itemsize)


@leaf_kernel
def _move_nibbles(packed: Any, first: Any, ranks: Any, steps: Any, flip: Any, sign: Any) -> None:
    """Do the same for bytes with two elements each."""
    for j in range(ranks.size):
        prefetch(packed, np.int64(ranks[np.uint64(min(j + AHEAD, ranks.size - 1))]) - first >> 1)
        place = np.int64(ranks[j]) - first
        if 0 <= place < 2 * packed.size:
            byte, shift = np.int64(packed[place >> 1]), 4 - 4 * (place & 1)
            old = byte << shift & 0xF0
            packed[place >> 1] = byte ^ ((old ^ moved(old, np.int64(steps[j]) * sign, flip, 4, 1)) & 0xF0) >> shift


@leaf_kernel
def _move_segment(parts: Any, start: Any, end: Any, origin: Any, kind: Any, sign: Any, ranks: Any, steps: Any) -> None:
    """Move the held elements between two addresses. The first has the rank `origin`, and `ranks` rise."""
    bits, flip = _BITS[kind], _FLIPS[kind]
    width = max(bits >> 3, 1)
    for part in range(_first_after(parts, start), len(parts)):
        if parts[part, 0] >= end:
            break
        skipped = (max(parts[part, 0] - start, 0) + width - 1) // width * width
        count = (min(parts[part, 1], end) - start - skipped) // width
        if count <= 0:
            continue
        pointer, first = parts[part, 2] + start + skipped - parts[part, 0], origin + skipped * 8 // bits
        own = slice(first_at_least(ranks, first), first_at_least(ranks, first + count * width * 8 // bits))
        if bits == 16:
            _move_elements(array_at(pointer, count, np.uint16), first, ranks[own], steps[own], flip, sign)
        elif bits == 8:
            _move_elements(array_at(pointer, count, np.uint8), first, ranks[own], steps[own], flip, sign)
        elif bits == 32:
            _move_elements(array_at(pointer, count, np.uint32), first, ranks[own], steps[own], flip, sign)
        elif bits == 64:
            _move_elements(array_at(pointer, count, np.uint64), first, ranks[own], steps[own], flip, sign)
        else:
            _move_nibbles(array_at(pointer, count, np.uint8), first, ranks[own], steps[own], flip, sign)


@leaf_kernel
def move_sparse(chunks: Any, listed: Any, parts: Any, stream: Any, table: Any, ranks: Any, steps: Any) -> Any:
    """Take the steps of the `listed` sparse records. Return False at the first whose streams do not decode.

    The other arrays are scratch space for the largest record: `stream` for its bytes and STREAM_PADDING, `table`
    (1, 4096) for its code table, and `ranks` (uint32) and `steps` (uint64) for its changes.
    """
    for each in listed:
        chunk = chunks[each[CHUNK]]
        row, edges = _record(chunk, each[RECORD])
        kind, size, origin = row[KIND], row[LENGTH], np.int64(0)
        copy_bytes(start_of(table), chunk[TABLES] + (row[BAND] << CODE_BITS + 2), table.nbytes)
        copy_bytes(start_of(stream), chunk[DATA] + row[PAYLOAD], size)
        for at in range(size, size + STREAM_PADDING):
            stream[at] = 0
        counts, own = array_at(start_of(row[COUNTS:]), 1, np.int64), slice(row[EVENTS])
        if not read_events(stream, row[SPLIT], size, counts, table, _CLASS_BITS[kind], row[ELEMENTS], ranks, steps):
            return False
        for at in range(0, edges.size, 2):
            _move_segment(parts, edges[at], edges[at + 1], origin, kind, chunk[SIGN], ranks[own], steps[own])
            origin += (edges[at + 1] - edges[at]) * 8 // _BITS[kind]
    return True


@leaf_kernel
def move_dense(chunk: Any, number: Any, source: Any, parts: Any, ranks: Any, steps: Any) -> None:
    """Take the steps of a dense record. `source` must point to one for each element, as `dense_steps` returns them.

    `ranks` (uint32) and `steps` (uint64) are scratch space of any equal, even size.
    """
    row, edges = _record(chunk, number)
    bits = _BITS[row[KIND]]
    width, tile = max(bits >> 3, 1), ranks.size * bits >> 3
    for j in range(ranks.size):
        ranks[j] = j
    for at in range(0, edges.size, 2):
        for start in range(edges[at], edges[at + 1], tile):
            end = min(start + tile, edges[at + 1])
            count = (end - start) * 8 // bits
            for j in range(count):
                steps[j] = element_at(source + j * width, width) >> np.uint64(bits & 4)
            _move_segment(parts, start, end, np.int64(0), row[KIND], chunk[SIGN], ranks[:count], steps[:count])
            source += count * width
