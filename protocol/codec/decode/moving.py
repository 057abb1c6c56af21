"""Apply the ULP steps of many chunks directly to some parts of a version, without the GIL.

Bytes are named by *addresses* that the caller gives to the regions. Memory is reached only through `parts` (n, 3): the
rising, disjoint ranges of addresses that are held, each with a pointer to its writable bytes. An element moves only if
one part has all of it. Steps commute, so the records may be taken in any order. No checksum is checked.

A step changes few elements, so each change would wait for memory. Those of up to 16 bits are therefore first collected
in a *queue* for their tile, across all records, and then written together.
"""

from __future__ import annotations

from typing import Any, Final

import numpy as np

from ...dtypes import BITS, Kind
from ..format.bitstream import read_events
from ..format.huffman import CODE_BITS
from ..format.record import MAX_BANDS, SPARSE, STEPS
from ..format.ulp import order_of
from ..kernels.bits import helper, leaf_kernel, lowest_bit, prefetch
from ..kernels.memory import array_at, copy_bytes, element_at, frozen_at, start_of, store_element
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
DENSE_EVENTS: Final = 4096

QUEUES: Final = 256
"""The number of queues, which tiles use in rotation. Together they span two of the largest records."""

# The columns of a queue's head. An entry of the queue is an element's number from POINTER on, and then its step.
# SUM only keeps the compiler from dropping some loads.
_POINTER, _PART, _KIND, _FILL, _SUM = range(5)
HEAD_COLUMNS: Final = 5

_TILE_SHIFT: Final = 17  # an entry has 32 bits
_LINE_BYTES: Final = 64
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
def _move_wide(elements: Any, first: Any, ranks: Any, steps: Any, flip: Any, sign: Any) -> None:
    """Move `elements`, the first of which has the rank `first`. Ranks outside them are left out."""
    for j in range(ranks.size):
        prefetch(elements, np.int64(ranks[np.uint64(min(j + AHEAD, ranks.size - 1))]) - first)
        place = np.uint64(np.int64(ranks[j]) - first)
        if place < np.uint64(elements.size):
            elements[place] = moved(elements[place], np.int64(steps[j]) * sign, flip, 0, elements.itemsize)


@leaf_kernel
def _empty_queue(head: Any, queue: Any) -> None:
    """Apply the steps in a queue."""
    entries, bits, flip = queue[: head[_FILL]], _BITS[head[_KIND]], _FLIPS[head[_KIND]]
    octets, words = array_at(head[_POINTER], 0, np.uint8), array_at(head[_POINTER], 0, np.uint16)
    head[_FILL] = 0
    if 2 * entries.size * _LINE_BYTES >= 1 << _TILE_SHIFT:
        # Loads in order start the CPU's own prefetching, which is several times as fast as prefetch instructions.
        low, high, total = np.uint32(entries[0]), np.uint32(entries[0]), 0
        for j in range(entries.size):
            low, high = min(low, entries[j]), max(high, entries[j])
        for line in range((np.int64(low) >> bits) * bits >> 3, (np.int64(high) >> bits) * bits >> 3, _LINE_BYTES):
            total += octets[np.uint64(line)]
        head[_SUM] = total
    else:
        for entry in entries:
            prefetch(octets, (np.int64(entry) >> bits) * bits >> 3)
    if bits == 16:
        for entry in entries:
            at = np.uint64(entry >> 16)
            words[at] = moved(words[at], entry, flip, 0, 2)
    elif bits == 8:
        for entry in entries:
            at = np.uint64(entry >> 8)
            octets[at] = moved(octets[at], entry, flip, 0, 1)
    else:
        for entry in entries:
            at, shift = np.uint64(entry >> 5), 4 - (np.int64(entry) >> 2 & 4)
            old = np.int64(octets[at]) << shift & 0xF0
            octets[at] ^= ((old ^ moved(old, entry, flip, 4, 1)) & 0xF0) >> shift


@leaf_kernel
def empty_queues(heads: Any, queues: Any) -> None:
    """Apply the steps that `move_sparse` and `move_dense` have left in the queues."""
    for number in range(QUEUES):
        _empty_queue(heads[number], queues[number])


@leaf_kernel
def _enqueue(place: Any, kind: Any, sign: Any, ranks: Any, steps: Any, heads: Any, queues: Any) -> None:
    """Queue the steps of rising ranks. `place` has their part, and an earlier element's address, pointer and rank."""
    (part, address, pointer, first), bits = place, _BITS[kind]
    scale = lowest_bit(np.uint64(bits))
    tile_shift, mask = _TILE_SHIFT + 3 - scale, (1 << bits) - 1
    origin, j = address << 3 >> scale, 0  # the element's number, counted from address 0
    while j < ranks.size:
        tile = origin + np.int64(ranks[j]) - first >> tile_shift
        skipped = (tile << tile_shift) - origin
        head, queue, start = heads[tile & QUEUES - 1], queues[tile & QUEUES - 1], pointer + (skipped * bits >> 3)
        if head[_POINTER] != start or head[_PART] != part or head[_KIND] != kind or head[_FILL] == queue.size:
            _empty_queue(head, queue)
            head[_POINTER], head[_PART], head[_KIND] = start, part, kind
        fill = head[_FILL]
        for _ in range(min(ranks.size - j, queue.size - fill)):
            number = np.int64(ranks[np.uint64(j)]) - first - skipped
            if number >> tile_shift:
                break
            queue[np.uint64(fill)] = number << bits | np.int64(steps[np.uint64(j)]) * sign & mask
            fill, j = fill + 1, j + 1
        head[_FILL] = fill


@leaf_kernel
def _move_segment(parts: Any, segment: Any, kind: Any, sign: Any, events: Any, scratch: Any) -> None:
    """Move the held elements of a segment: its start, its end and its first rank. `scratch` has its record's events."""
    (start, end, origin), (ranks, steps, heads, queues) = segment, scratch
    bits, flip = _BITS[kind], _FLIPS[kind]
    width = max(bits >> 3, 1)
    for part in range(_first_after(parts, start), len(parts)):
        if parts[part, 0] >= end:
            break
        address = start + (max(parts[part, 0] - start, 0) + width - 1) // width * width
        count, first = (min(parts[part, 1], end) - address) * 8 // bits, origin + (address - start) * 8 // bits
        if count <= 0:
            continue
        pointer = parts[part, 2] + address - parts[part, 0]
        own = slice(first_at_least(ranks[:events], first), first_at_least(ranks[:events], first + count))
        if bits == 32:
            _move_wide(array_at(pointer, count, np.uint32), first, ranks[own], steps[own], flip, sign)
        elif bits == 64:
            _move_wide(array_at(pointer, count, np.uint64), first, ranks[own], steps[own], flip, sign)
        else:
            _enqueue((part, address, pointer, first), kind, sign, ranks[own], steps[own], heads, queues)


@leaf_kernel
def move_sparse(chunks: Any, listed: Any, parts: Any, stream: Any, table: Any, scratch: Any) -> Any:
    """Apply the steps of the `listed` sparse records, ideally sorted by LOW.

    Return False if some streams do not decode.

    `stream` needs room for the longest record and STREAM_PADDING, and `table` (1, 4096) for a code table. `scratch` has
    ranks (uint32) and steps (uint64) with room for the changes of any one record, heads (QUEUES, HEAD_COLUMNS) that
    begin as zeros, and queues (QUEUES, n) uint32.
    """
    ranks, steps = scratch[:2]
    for each in listed:
        chunk = chunks[each[CHUNK]]
        row, edges = _record(chunk, each[RECORD])
        kind, size, origin = row[KIND], row[LENGTH], np.int64(0)
        copy_bytes(start_of(table), chunk[TABLES] + (row[BAND] << CODE_BITS + 2), table.nbytes)
        copy_bytes(start_of(stream), chunk[DATA] + row[PAYLOAD], size)
        for at in range(size, size + STREAM_PADDING):
            stream[at] = 0
        counts = array_at(start_of(row[COUNTS:]), 1, np.int64)
        if not read_events(stream, row[SPLIT], size, counts, table, _CLASS_BITS[kind], row[ELEMENTS], ranks, steps):
            return False
        for at in range(0, edges.size, 2):
            _move_segment(parts, (edges[at], edges[at + 1], origin), kind, chunk[SIGN], row[EVENTS], scratch)
            origin += (edges[at + 1] - edges[at]) * 8 // _BITS[kind]
    return True


@leaf_kernel
def move_dense(chunk: Any, number: Any, source: Any, parts: Any, scratch: Any) -> None:
    """Apply the steps of a dense record. `source` must point to one for each element, as `dense_steps` returns them.

    `scratch` is as for `move_sparse`, with room for DENSE_EVENTS.
    """
    (row, edges), (ranks, steps) = _record(chunk, number), scratch[:2]
    bits = _BITS[row[KIND]]
    width, size = max(bits >> 3, 1), DENSE_EVENTS * bits >> 3
    for j in range(DENSE_EVENTS):
        ranks[j] = j
    for at in range(0, edges.size, 2):
        for start in range(edges[at], edges[at + 1], size):
            end = min(start + size, edges[at + 1])
            events = (end - start) * 8 // bits
            for j in range(events):
                steps[j] = element_at(source + j * width, width) >> np.uint64(bits & 4)
            _move_segment(parts, (start, end, np.int64(0)), row[KIND], chunk[SIGN], events, scratch)
            source += events * width


@leaf_kernel
def read_elements(source: Any, width: Any, positions: Any, count: Any, out: Any) -> None:
    """Copy the elements of `width` bytes at `count` uint32 `positions` of `source` to `out`. All three are pointers."""
    places = frozen_at(positions, count, np.uint32)
    for j in range(count):
        store_element(out + j * width, width, element_at(source + np.int64(places[j]) * width, width))
