"""Compare ranges of memory and collect the changed elements (events) of a batch, for `sparse` to encode.

The kernels take addresses and an element kind instead of typed arrays, so that one call can mix all kinds.
"""

from __future__ import annotations

from typing import Any, Final, NamedTuple

import numpy as np
from numpy.typing import NDArray

from ...dtypes import BITS, Kind, width_bytes
from ..format.ulp import order_of
from ..kernels.bits import LANES, differ64, helper, leaf_kernel, lowest_bit, prefetch
from ..kernels.memory import copy_bytes, element_at, frozen_at, store_element

TILE_BYTES: Final = 128 << 10
"""The most bytes that are compared at once. The old and the new bytes of a tile fit a core's L2 cache together."""

FEW_EVENTS: Final = 4096
"""A tile with at most this many changes is always tried as a sparse record, however small it is."""

NEVER_SPARSE: Final = 4
"""A tile with more than FEW_EVENTS changes gets a dense record if more than one element in this many changed."""

MANY_EVENTS: Final = 1 << 17
"""A batch ends early once it has this many events, which bounds the memory that a dense step takes."""

MOST_EVENTS: Final = MANY_EVENTS + (1 << 20)
"""The capacity of a batch: MANY_EVENTS, and one event for every four bytes of one more block."""

_PROBE_BYTES: Final = 4096
_LINES: Final = 64

# Columns of a range. OLD is the address of the parent's bytes, or 0 if there are none.
REGION, KIND, OFFSET, SIZE, OLD, FIRST, END = range(7)

# Entries of `Events.counts`.
PIECES, FOUND, LEFT, SCANNED = range(4)

# Columns of KINDS. See `Order` for their meaning.
WIDTH, ELEMENT_BITS, FLIP, KEY_MASK, KEY_LOW, LEVEL_SHIFT, STEP_SHIFT, CLASS_BITS = range(8)


def _constants(kind: Kind) -> list[int]:
    order = order_of(kind)
    keys = (order.flip, order.key_mask, order.key_low, order.level_shift, order.step_shift)
    return [width_bytes(kind), BITS[kind], *map(int, keys), order.step_bits.bit_length()]


KINDS: Final = np.array([_constants(kind) for kind in Kind], np.uint64).view(np.int64)


class Events(NamedTuple):
    """The events of the batch that is being scanned."""

    counts: NDArray[np.int64]
    pieces: NDArray[np.int64]
    """Ranges with changes. Their events are those from FIRST up to END."""
    left: NDArray[np.int64]
    """Ranges that need another kind of record."""
    elements: NDArray[np.int64]
    """The elements compared, by kind."""
    places: NDArray[np.uint32]
    """Each event's element number within its piece."""
    values: NDArray[np.uint64]
    """Each event's old and new value. A nibble is the upper half of a byte."""

    @classmethod
    def allocate(cls, ranges: int, events: int) -> Events:
        """Allocate a batch for this many ranges and events. Pages that stay unused cost no memory."""
        pieces, left = np.empty((2, ranges, END + 1), np.int64)
        places, values = np.empty(events, np.uint32), np.empty((events, 2), np.uint64)
        return cls(np.zeros(SCANNED + 1, np.int64), pieces, left, np.zeros(len(KINDS), np.int64), places, values)


@leaf_kernel
def _compare(old: int, new: int, size: int, kind: int, first: int, places: Any, values: Any, at: int, end: int) -> int:
    """Append the elements that differ to `places` and `values` from index `at` on, numbering elements from `first`.

    `old` and `new` must each point to `size` bytes of the element kind `kind`. Returns the next free index, or -1 once
    that is beyond `end`. The arrays need room for 128 events beyond `end`.
    """
    one = np.uint64(1)
    width, packed = KINDS[kind, WIDTH], KINDS[kind, STEP_SHIFT] > 0
    shift = lowest_bit(np.uint64(width))
    olds, news = frozen_at(old, size, np.uint8), frozen_at(new, size, np.uint8)
    to = np.uint64(at)
    for base in range(0, size, _LINES * LANES):
        whole = min(_LINES, (size - base) // LANES)
        lines = np.uint64(0)  # most cache lines are unchanged, and finding the others first needs no branch
        for line in range(whole):
            prefetch(olds, base + (line + _LINES) * LANES)
            lines |= np.uint64(differ64(olds, news, base + line * LANES) != 0) << np.uint64(line)
        if whole < _LINES:
            lines |= one << np.uint64(whole)
        while lines:
            start = base + lowest_bit(lines) * LANES
            lines &= lines - one
            changed = np.uint64(0)
            if start + LANES <= size:
                changed = differ64(olds, news, start)
            else:
                for byte in range(start, size):
                    changed |= np.uint64(olds[byte] != news[byte]) << np.uint64(byte - start)
            while changed:
                byte = lowest_bit(changed) & -width
                changed &= ~((one << np.uint64(width)) - one << np.uint64(byte))
                byte += start
                before, after = element_at(old + byte, width), element_at(new + byte, width)
                if not packed:
                    places[to], values[to, 0], values[to, 1] = first + (byte >> shift), before, after
                    to += one
                    continue
                for half in range(2):
                    up, upper = np.uint64(4 - 4 * half), np.uint64(0xF0)
                    places[to] = first + 2 * byte + half
                    values[to, 0], values[to, 1] = before << up & upper, after << up & upper
                    to += np.uint64((before ^ after) << up & upper != 0)
            if np.int64(to) > end:
                return -1
    return np.int64(to)  # type: ignore[return-value]


@helper
def _continues(row: Any, region: Any, offset: Any, old: Any) -> Any:
    """Return whether a range follows `row` directly, both in its region and in the parent's memory."""
    adjacent = row[REGION] == region and row[OFFSET] + row[SIZE] == offset
    return adjacent and old == (row[OLD] + row[SIZE] if row[OLD] else 0)


@leaf_kernel
def leave(events: Any, region: int, kind: int, offset: int, size: int, old: int) -> None:
    """Add a range to those that get no sparse record."""
    count = events.counts[LEFT]
    if count and _continues(events.left[count - 1], region, offset, old):
        events.left[count - 1, SIZE] += size
    else:
        row = events.left[count]
        row[REGION], row[KIND], row[OFFSET], row[SIZE], row[OLD] = region, kind, offset, size, old
        events.counts[LEFT] += 1


@leaf_kernel
def scan_range(events: Any, region: int, kind: int, offset: int, size: int, old: int, new: int) -> None:
    """Compare about one tile of a region, and add its events to the batch, or the range to `events.left`.

    `new` must point to `size` bytes, which are not needed afterwards. `old` is 0, or must point to the parent's `size`
    bytes until the batch has been written. Each call may use one row of `events.pieces` or `events.left`. A batch may
    cover at most MAX_RECORD_BYTES.
    """
    counts = events.counts
    counts[SCANNED] += size
    count, found, bits = counts[PIECES], counts[FOUND], KINDS[kind, ELEMENT_BITS]
    last = events.pieces[max(count - 1, 0)]
    continues = count > 0 and _continues(last, region, offset, old)
    elements = size * 8 // bits
    first, room = last[SIZE] * 8 // bits if continues else 0, events.places.size - 2 * LANES - 1
    end = found if old else -1
    if old and size > _PROBE_BYTES and counts[LEFT] and _continues(events.left[counts[LEFT] - 1], region, offset, old):
        probe = np.int64(_PROBE_BYTES)  # the tile before was dense, so a sample may spare the work of giving up
        most = min(found + probe * 8 // bits // NEVER_SPARSE, room)
        end = _compare(old, new, probe, kind, first, events.places, events.values, found, most)
    if end >= 0:
        most = min(found + max(elements // NEVER_SPARSE, FEW_EVENTS), room)
        end = _compare(old, new, size, kind, first, events.places, events.values, found, most)
    if end < 0:
        leave(events, region, kind, offset, size, old)
        return
    counts[FOUND] = end
    events.elements[kind] += elements
    if continues:
        last[SIZE] += size
        last[END] = end
        return
    if count == 0 or last[END] > last[FIRST]:  # otherwise the last piece is unchanged, and this one replaces it
        last = events.pieces[count]
        counts[PIECES] += 1
    last[REGION], last[KIND], last[OFFSET], last[SIZE], last[OLD] = region, kind, offset, size, old
    last[FIRST], last[END] = found, end


@leaf_kernel
def rebuild_piece(events: Any, piece: Any, out: int) -> None:
    """Write the new bytes of a row of `events.pieces` to the address `out`, from its old bytes and its events."""
    width, bits = KINDS[piece[KIND], WIDTH], KINDS[piece[KIND], ELEMENT_BITS]
    copy_bytes(out, piece[OLD], piece[SIZE])
    for event in range(piece[FIRST], piece[END]):
        place, flipped = np.int64(events.places[event]), events.values[event, 0] ^ events.values[event, 1]
        at, shift = out + place * bits // 8, np.uint64(4 if bits == 4 and place % 2 == 0 else 0)
        store_element(at, width, element_at(at, width) ^ flipped >> shift)
