"""Kernels that turn a sparse record's per-band ranks into positions and write the new values.

Bands depend on the old values, so a tile is classified before any of its elements is written. Positions come from set
bits of masks within the segment, so a malformed stream cannot address memory outside it. The lookup is branch-free: one
vector comparison with 64 prefix counts finds the word, and `select64` finds the bit.
"""

from __future__ import annotations

from typing import Any, Final

import numpy as np

from ..format.tiles import NOWHERE, ROW, TILE, WORDS, band_tile
from ..format.ulp import ordered
from ..kernels.bits import LANES, atleast64, helper, kernel, popcount, prefetch, select64

AHEAD: Final = 32  # the prefetch distance in events


@helper
def moved(value: Any, step: Any, flip: Any, step_shift: Any, size: Any) -> Any:
    """Return `value` moved by `step` steps. Only the low `size` bytes of the result count."""
    return ordered(ordered(value, flip, size) + (np.int64(step) << step_shift), flip, size)


@kernel
def locate_plain(
    values: Any,
    target: Any,
    flip: Any,
    step_shift: Any,
    seen: Any,
    cursor: Any,
    ranks: Any,
    steps: Any,
    news: Any,
) -> None:
    """Find the events of one segment of a record that has one band.

    `values` (n,) has the old elements. If `target` has the same size, it gets the new values, and it may be the same
    memory. `seen` and `cursor` (1,) int64 carry the elements and the events so far from segment to segment. For each
    event in the segment, `news` gets the new value, `ranks` (uint32) the index within the segment, and `steps` the old
    value. Reusing these two arrays saves memory traffic.
    """
    n = values.size
    size = values.itemsize
    write = target.size == n
    before = seen[0]
    first = cursor[0]
    last = first
    end = ranks.size
    while last < end and np.int64(ranks[last]) - before < n:
        last += 1
    for j in range(first, last):
        prefetch(values, np.int64(ranks[min(j + AHEAD, last - 1)]) - before)
        place = np.int64(ranks[j]) - before
        value = values[place]
        new = moved(value, steps[j], flip, step_shift, size)
        ranks[j] = place
        steps[j] = value
        news[j] = new
        if write:
            target[place] = new
    cursor[0] = last
    seen[0] = before + n


@kernel
def locate_bands(
    values: Any,
    target: Any,
    mask: Any,
    low: Any,
    shift: Any,
    cuts: Any,
    flip: Any,
    step_shift: Any,
    seen: Any,
    cursor: Any,
    ends: Any,
    ranks: Any,
    steps: Any,
    news: Any,
) -> None:
    """Like `locate_plain`, for the bands of `band_tile`.

    `seen`, `cursor` and `ends` have an entry per band. Band c has the events from `cursor[c]` up to `ends[c]`.
    """
    n = values.size
    size = values.itemsize
    write = target.size == n
    number = cuts.size
    levels = np.empty(TILE, np.uint8)
    flags = np.empty(number * WORDS, np.uint64)
    counts = np.full(number * ROW, NOWHERE, np.uint16)
    one = np.uint64(1)
    six = np.uint64(6)
    for base in range(0, n, TILE):
        tile = min(TILE, n - base)
        band_tile(values, base, tile, mask, low, shift, cuts, levels, flags, counts)
        words = (tile + LANES - 1) // LANES
        for c in range(number):
            row = c * ROW
            before = np.uint64(seen[c])
            inside = np.uint64(counts[row + words])
            seen[c] += np.int64(inside)
            # With unsigned indices, numba omits the check for negative ones.
            first = np.uint64(row)
            flag = np.uint64(c * WORDS)
            j = np.uint64(cursor[c])
            end = np.uint64(ends[c])
            while j < end:
                rank = np.uint64(ranks[j]) - before
                if rank >= inside:
                    break
                q = np.uint64(LANES - popcount(atleast64(counts, row + 1, np.uint16(rank + one))))
                bit = select64(flags[flag + q], rank - np.uint64(counts[first + q]))
                place = np.uint64(base) + (q << six) + bit
                value = values[place]
                new = moved(value, steps[j], flip, step_shift, size)
                ranks[j] = place
                steps[j] = value
                news[j] = new
                if write:
                    target[place] = new
                j += one
            cursor[c] = np.int64(j)


@kernel
def scatter(target: Any, start: Any, positions: Any, values: Any) -> Any:
    """Set target[positions[j] - start] = values[j] wherever that lies inside `target`; return how many did."""
    count = min(positions.size, values.size)
    written = 0
    for j in range(count):
        place = np.uint64(np.int64(positions[j]) - start)
        if place < np.uint64(target.size):
            prefetch(target, np.int64(positions[np.uint64(min(j + AHEAD, count - 1))]) - start)
            target[place] = values[j]
            written += 1
    return written


@kernel
def shift_places(places: Any, firsts: Any, lasts: Any, by: Any) -> None:
    """Add `by` to places[firsts[c] : lasts[c]] for every band c."""
    for c in range(firsts.size):
        for j in range(firsts[c], lasts[c]):
            places[np.uint64(j)] += by


@kernel
def sort_events(
    positions: Any, old: Any, new: Any, elements: Any, out_positions: Any, out_old: Any, out_new: Any
) -> Any:
    """Sort events by position into the `out_` arrays. Return False if a position repeats or is out of range.

    An event's index is its rank in a bitmap of all `elements`, which needs no comparisons for the CPU to mispredict.
    """
    one = np.uint64(1)
    bitmap = np.zeros(elements // LANES + 1, np.uint64)
    before = np.empty(bitmap.size, np.uint32)
    for j in range(positions.size):
        position = np.uint64(positions[j])
        if position >= np.uint64(elements):
            return False
        bitmap[position >> np.uint64(6)] |= one << (position & np.uint64(63))
    total = 0
    for q in range(bitmap.size):
        before[q] = total
        total += popcount(bitmap[q])
    for j in range(positions.size):
        position = np.uint64(positions[j])
        word = position >> np.uint64(6)
        to = np.uint64(before[word] + popcount(bitmap[word] & ((one << (position & np.uint64(63))) - one)))
        out_positions[to] = position
        out_old[to] = old[j]
        out_new[to] = new[j]
    return total == positions.size
