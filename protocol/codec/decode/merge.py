"""Merge the decoded changes of consecutive patches into each tensor's rising indices, with values or steps."""

from __future__ import annotations

from typing import Any, Final

import numpy as np

from ..kernels.bits import LANES, helper, kernel, leaf_kernel, lowest_bit, popcount
from ..kernels.memory import array_at, copy_bytes, element_at, frozen_at, start_of, store_element
from .batches import first_at_least

TILE_BYTES: Final = 2 << 20
"""The most bytes of a tensor that are merged at once."""

# The columns of a run, which is one segment of a batch. OFFSET and SIZE are bytes of the tensor, and ORIGIN is the
# batch's position of its first element. POSITIONS and VALUES are addresses; a dense batch has no positions.
OFFSET, SIZE, ORIGIN, ELEMENT_BITS, POSITIONS, VALUES, EVENTS = range(7)

# The columns of a tensor. Its runs are in order of patch and offset. OLD and NEW are its addresses in two slots, or 0:
# elements that equal OLD are left out where patches meet, and values are read from NEW instead of the batches.
WIDTH, INDEX_WIDTH, FIRST_RUN, END_RUN, OLD, NEW = range(6)


@leaf_kernel
def split_runs(segments: Any, bits: Any, positions: Any, values: Any, events: Any, out: Any) -> None:
    """Write each segment's region and run to `out` (n, 8), so that a run has only its own events.

    `values` must point to a batch's `events` values, and `positions` to as many rising positions, unless it is 0. They
    are made to count from the start of their region, or from that of their segment if 32 bits are too few.
    """
    done = origin = 0
    for n in range(len(segments)):
        first, count = segments[n, 1] * 8 // bits, segments[n, 2] * 8 // bits
        run, end, at = out[n, 1:], origin + count, positions + 4 * done if positions else 0
        first = first if positions and first + count <= 1 << 32 else 0
        if positions:
            count = first_at_least(frozen_at(at, events - done, np.uint32), end)
            own = array_at(at, count, np.uint32)
            for j in range(count):
                own[j] += first - origin
        out[n, 0], run[OFFSET], run[SIZE], run[ORIGIN] = segments[n, 0], segments[n, 1], segments[n, 2], first
        run[ELEMENT_BITS], run[POSITIONS], run[VALUES], run[EVENTS] = bits, at, values + max(bits >> 3, 1) * done, count
        done, origin = done + count, end


@leaf_kernel
def _events(run: Any, first: Any, end: Any) -> Any:
    """Return the range of a run's events that lie in bytes `first` to `end` of its tensor."""
    first, end = max(first - run[OFFSET], 0), min(end - run[OFFSET], run[SIZE])
    if first >= end:
        return 0, 0
    first, end = run[ORIGIN] + first * 8 // run[ELEMENT_BITS], run[ORIGIN] + end * 8 // run[ELEMENT_BITS]
    if not run[POSITIONS]:
        return first, end
    positions = frozen_at(run[POSITIONS], run[EVENTS], np.uint32)
    return first_at_least(positions, first), first_at_least(positions, end)


@leaf_kernel
def _in_order(runs: Any, first: Any, end: Any) -> Any:
    """Whether the runs that reach into a tile are sparse and follow each other, so that they need no merging."""
    done = first
    for run in runs:
        if run[OFFSET] < end and run[OFFSET] + run[SIZE] > first:
            if not run[POSITIONS] or max(run[OFFSET], first) < done:
                return False
            done = run[OFFSET] + run[SIZE]
    return True


@leaf_kernel
def _copy(tensor: Any, runs: Any, first: Any, end: Any, indices: Any, values: Any) -> Any:
    """Do the work of `list_changes` for a tile whose runs are in order, by copying them. Return the count."""
    width, count = tensor[WIDTH], 0
    for run in runs:
        low, high = _events(run, first, end)
        if indices and high > low:
            positions = frozen_at(run[POSITIONS] + 4 * low, high - low, np.uint32)
            shift = run[OFFSET] // width - run[ORIGIN]
            if tensor[INDEX_WIDTH] == 4:
                narrow = array_at(indices + 4 * count, positions.size, np.int32)
                for j in range(positions.size):
                    narrow[j] = positions[j] + shift
            else:
                wide = array_at(indices + 8 * count, positions.size, np.int64)
                for j in range(positions.size):
                    wide[j] = positions[j] + shift
            copy_bytes(values + width * count, run[VALUES] + width * low, width * positions.size)
        count += high - low
    return count


@leaf_kernel
def _merge(tensor: Any, runs: Any, first: Any, end: Any, indices: Any, values: Any, marks: Any, scratch: Any) -> Any:
    """Do the work of `list_changes` for any tile, and return the count.

    `marks` is a bitmap of the tile's elements, which is zero before and after. `scratch` has the size of a tile.
    """
    width, one = tensor[WIDTH], np.uint64(1)
    element_bits = lowest_bit(np.uint64(8 * width))
    for run in runs:
        low, high = _events(run, first, end)
        positions = frozen_at(run[POSITIONS], run[EVENTS], np.uint32)
        for j in range(low, high):
            position = (np.int64(positions[j]) if run[POSITIONS] else j) - run[ORIGIN]
            place = position * run[ELEMENT_BITS] + 8 * (run[OFFSET] - first) >> element_bits
            if 0 <= place * width < end - first:
                marks[place >> 6] |= one << np.uint64(place & 63)
                if not tensor[NEW]:
                    store_element(start_of(scratch) + place * width, width, element_at(run[VALUES] + j * width, width))
    source, count = tensor[NEW] + first if tensor[NEW] else start_of(scratch), 0
    for q in range(((end - first) // width + LANES - 1) // LANES):
        word, marks[q] = marks[q], 0
        while word:
            place = q * LANES + lowest_bit(word)
            word &= word - one
            value = element_at(source + place * width, width)
            if not tensor[OLD] or value != element_at(tensor[OLD] + first + place * width, width):
                if indices:
                    store_element(
                        indices + count * tensor[INDEX_WIDTH], tensor[INDEX_WIDTH], np.uint64(first // width + place)
                    )
                    store_element(values + count * width, width, value)
                count += 1
    return count


@kernel
def list_changes(tiles: Any, tensors: Any, runs: Any, targets: Any, counts: Any) -> None:
    """Count the changed elements of each (tensor, first byte, end byte) tile into `counts`.

    A run's VALUES, and its POSITIONS unless that is 0, must point to its batch's arrays. A tensor's OLD and NEW are 0
    or must point to all its bytes. If `targets` has a row for each tile, the tile's indices and values are also written
    to the two addresses in it, which must have room for the count that an earlier call returned.
    """
    marks, scratch = np.zeros(TILE_BYTES // LANES, np.uint64), np.empty(TILE_BYTES, np.uint8)
    for each in range(len(tiles)):
        tensor, first, end = tensors[tiles[each, 0]], tiles[each, 1], tiles[each, 2]
        own = runs[tensor[FIRST_RUN] : tensor[END_RUN]]
        indices, values = (targets[each, 0], targets[each, 1]) if len(targets) else (0, 0)
        if not tensor[NEW] and _in_order(own, first, end):
            counts[each] = _copy(tensor, own, first, end, indices, values)
        else:
            counts[each] = _merge(tensor, own, first, end, indices, values, marks, scratch)


@leaf_kernel
def _join_nibbles(runs: Any, first: Any, end: Any, indices: Any, values: Any, like: Any) -> Any:
    """Do the work of `list_steps` for nibbles whose runs are in order, in elements with the dtype of `like`."""
    lanes, last, count, value = 2 * like.itemsize, np.int64(-1), 0, 0
    for run in runs:
        low, high = _events(run, first, end)
        positions = frozen_at(run[POSITIONS] + 4 * low, high - low, np.uint32)
        steps, shift = frozen_at(run[VALUES] + low, high - low, np.uint8), 2 * run[OFFSET] - run[ORIGIN]
        for j in range(positions.size):
            nibble = np.uint64(positions[j] + shift)
            place = np.int64(nibble // np.uint64(lanes))
            count += place != last
            if indices:
                value = value * (place == last) | np.int64(steps[j]) >> 4 << 4 * (np.int64(nibble) & lanes - 1)
                array_at(indices + 4 * (count - 1), 1, np.int32)[0] = place
                array_at(values + like.itemsize * (count - 1), 1, like)[0] = value
            last = place
    return count


@helper
def _lane(run: Any, positions: Any, event: Any) -> Any:
    """Return the bit offset of an event's step within its tensor, and the step."""
    bits = run[ELEMENT_BITS]
    width = max(bits >> 3, 1)
    position = (np.int64(positions[event]) if run[POSITIONS] else event) - run[ORIGIN]
    return position * bits + 8 * run[OFFSET], element_at(run[VALUES] + event * width, width) >> np.uint64(bits & 4)


@leaf_kernel
def _add_up(tensor: Any, runs: Any, first: Any, end: Any, indices: Any, values: Any, marks: Any, before: Any) -> Any:
    """Do the work of `list_steps` for any tile.

    An element's place in the result is its rank in the bitmap `marks`, so there is no branch to mispredict. `before`
    gets the number of marks before each word.
    """
    width, index_width, one = tensor[WIDTH], tensor[INDEX_WIDTH], np.uint64(1)
    element_bits, elements = lowest_bit(np.uint64(8 * width)), np.uint64((end - first) // width)
    words, origin = (np.int64(elements) + LANES - 1) // LANES, np.uint64(first // width)
    for q in range(words):
        marks[q] = 0
    for run in runs:
        low, high = _events(run, first, end)
        positions = frozen_at(run[POSITIONS], run[EVENTS], np.uint32)
        for j in range(low, high):
            bit, step = _lane(run, positions, j)
            place = np.uint64(bit >> element_bits) - origin
            if place < elements:
                marks[place >> np.uint64(6)] |= np.uint64(step != 0) << (place & np.uint64(63))
    count = 0
    for q in range(words):
        before[q] = count
        count += popcount(marks[q])
    if not indices:
        return count
    cleared = array_at(values, count * width, np.uint8)
    for j in range(cleared.size):
        cleared[j] = 0
    for run in runs:
        low, high = _events(run, first, end)
        positions = frozen_at(run[POSITIONS], run[EVENTS], np.uint32)
        lane = ~np.uint64(0) >> np.uint64(64 - run[ELEMENT_BITS])
        for j in range(low, high):
            bit, step = _lane(run, positions, j)
            place, shift = np.uint64(bit >> element_bits) - origin, np.uint64(bit & 8 * width - 1)
            if not step or place >= elements:
                continue
            word = place >> np.uint64(6)
            rank = np.int64(before[word]) + popcount(marks[word] & (one << (place & np.uint64(63))) - one)
            if rank < count:
                held, mask = element_at(values + rank * width, width), lane << shift
                store_element(values + rank * width, width, held & ~mask | held + (step << shift) & mask)
                store_element(indices + rank * index_width, index_width, origin + place)
    return count


@kernel
def list_steps(tiles: Any, tensors: Any, runs: Any, targets: Any, counts: Any) -> None:
    """Like `list_changes`, for batches of steps, which add up lane by lane. Steps that cancel out are listed as zero.

    A tensor's runs must have elements of one size, and no wider than its own. OLD and NEW are not used.
    """
    marks, before = np.empty(TILE_BYTES // LANES, np.uint64), np.empty(TILE_BYTES // LANES, np.uint32)
    for each in range(len(tiles)):
        tensor, first, end = tensors[tiles[each, 0]], tiles[each, 1], tiles[each, 2]
        own, width = runs[tensor[FIRST_RUN] : tensor[END_RUN]], tensor[WIDTH]
        indices, values = (targets[each, 0], targets[each, 1]) if len(targets) else (0, 0)
        bits, is_plain = own[0, ELEMENT_BITS] if len(own) else 8 * width, _in_order(own, first, end)
        if is_plain and bits == 8 * width:
            counts[each] = _copy(tensor, own, first, end, indices, values)
        elif is_plain and bits == 4 and width == 1 and tensor[INDEX_WIDTH] == 4:
            counts[each] = _join_nibbles(own, first, end, indices, values, frozen_at(values, 0, np.uint8))
        elif is_plain and bits == 4 and width == 4 and tensor[INDEX_WIDTH] == 4:
            counts[each] = _join_nibbles(own, first, end, indices, values, frozen_at(values, 0, np.uint32))
        else:
            counts[each] = _add_up(tensor, own, first, end, indices, values, marks, before)
