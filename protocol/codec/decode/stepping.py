"""Apply the steps of a relative delta to elements, and compute the change of each tensor's element sum.

An element of a delta has one or more lanes of `BITS[kind]` bits, lowest first. Each lane of a step holds a distance in
the order of `format.ulp`, modulo the lane's size. Lane j of index i is element number `i * lanes + j` in the sums.
"""

from __future__ import annotations

from typing import Any, Final

import numpy as np
from numpy.typing import NDArray

from ...dtypes import BITS, Kind
from ..format.ulp import order_of
from ..hashing.element_sum import term
from ..kernels.bits import LANES, helper, leaf_kernel, prefetch64
from ..kernels.memory import address_of, array_at, element_at, frozen_at, store_element

# The columns of a row, which is some changes of one tensor. INDICES, STEPS, OLD and NEW are addresses of COUNT numbers.
# The indices have INDEX_WIDTH bytes each, and the others have WIDTH.
KIND, COUNT, INDEX_WIDTH, WIDTH, INDICES, STEPS, OLD, NEW = range(8)

_AHEAD: Final = 16 * LANES
_BITS: Final = np.array([BITS[kind] for kind in Kind], np.int64)
_FLIPS: Final = np.array([int(order_of(kind).flip) >> order_of(kind).step_shift for kind in Kind], np.uint64)


@helper
def _moved(value: Any, step: Any, flip: Any, bits: Any) -> Any:
    """Return the uint64 `value` of `bits` bits moved by `step`."""
    top, zero = np.uint64(bits - 1), np.uint64(0)
    place = (value ^ flip & zero - (value >> top)) + step & ~zero >> np.uint64(64 - bits)
    return place ^ flip & zero - (place >> top)


@leaf_kernel
def _move_whole(row: Any, like: Any) -> Any:
    """Move a row of elements that have one lane, 32-bit indices and the dtype of `like`. This loop is vectorized."""
    count, flip, total = row[COUNT], _FLIPS[row[KIND]], np.uint64(0)
    indices, steps = frozen_at(row[INDICES], count, np.int32), frozen_at(row[STEPS], count, like)
    old, new = frozen_at(row[OLD], count, like), array_at(row[NEW], count, like)
    for j in range(count):
        value = np.uint64(old[j])
        moved = _moved(value, np.uint64(steps[j]), flip, 8 * like.itemsize)
        total += term(indices[j], moved) - term(indices[j], value)
        new[j] = moved
    return total


@leaf_kernel
def _move_lanes(row: Any) -> Any:
    """Move any row."""
    bits, flip, width, total = _BITS[row[KIND]], _FLIPS[row[KIND]], row[WIDTH], np.uint64(0)
    lanes, mask = 8 * width // bits, ~np.uint64(0) >> np.uint64(64 - bits)
    for j in range(row[COUNT]):
        first = np.int64(element_at(row[INDICES] + j * row[INDEX_WIDTH], row[INDEX_WIDTH])) * lanes
        element, steps = element_at(row[OLD] + j * width, width), element_at(row[STEPS] + j * width, width)
        flipped = np.uint64(0)
        for lane in range(lanes):
            shift = np.uint64(lane * bits)
            step = steps >> shift & mask
            if step:
                value = element >> shift & mask
                moved = _moved(value, step, flip, bits)
                total += term(first + lane, moved) - term(first + lane, value)
                flipped |= (value ^ moved) << shift
        store_element(row[NEW] + j * width, width, element ^ flipped)
    return total


@leaf_kernel
def move_rows(rows: Any, out: Any) -> None:
    """Do the work of `take_steps`, and write its result to `out` (n,) uint64."""
    for number in range(len(rows)):
        row = rows[number]
        whole = row[WIDTH] if _BITS[row[KIND]] == 8 * row[WIDTH] and row[INDEX_WIDTH] == 4 else 0
        if whole == 2:
            out[number] = _move_whole(row, frozen_at(row[OLD], 0, np.uint16))
        elif whole == 1:
            out[number] = _move_whole(row, frozen_at(row[OLD], 0, np.uint8))
        else:
            out[number] = _move_lanes(row)


@leaf_kernel
def count_falls(address: Any, firsts: Any, ends: Any, out: Any) -> None:
    """For each range of the int32 indices at `address`, count those that do not exceed the one before them."""
    for number in range(firsts.size):
        indices = frozen_at(address + 4 * firsts[number], ends[number] - firsts[number], np.int32)
        at = falls = 0
        while at + LANES < indices.size:
            prefetch64(indices, at + _AHEAD)
            for j in range(LANES):
                falls += indices[np.uint64(at + j + 1)] <= indices[np.uint64(at + j)]
            at += LANES
        for j in range(at + 1, indices.size):
            falls += indices[j] <= indices[j - 1]
        out[number] = falls


def take_steps(rows: NDArray[np.int64]) -> NDArray[np.uint64]:
    """Write the new values of (n, 8) rows without the GIL, and return how much each row moves its tensor's sum.

    The caller keeps the memory alive. NEW may be the same address as OLD or STEPS.
    """
    out = np.empty(len(rows), np.uint64)
    move_rows(np.ascontiguousarray(rows), out)
    return out


def stepped(kind: int, indices: NDArray[Any], steps: NDArray[Any], old: NDArray[Any]) -> tuple[NDArray[Any], int]:
    """Like `take_steps`, for (k,) arrays of one tensor. Returns the new values and the difference of the sum."""
    if not indices.size == steps.size == old.size or old.itemsize != steps.itemsize:
        raise ValueError("indices, steps and old values differ in length, or steps and old values differ in width")
    arrays = *map(np.ascontiguousarray, (indices, steps, old)), np.empty(old.size, f"u{old.itemsize}")
    row = Kind(kind), old.size, indices.itemsize, old.itemsize, *map(address_of, arrays)
    return arrays[-1], int(take_steps(np.array([row], np.int64))[0])
