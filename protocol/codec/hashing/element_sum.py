"""Compute element sums, which are checksums of a tensor that do not depend on the order or layout of its elements.

An element is what the tensor's `Kind` says, so a packed 4-bit value counts as one. Element number p with the unsigned
bits v has the term `mix((p + 1) * GAMMA + v)`, where `mix` is the finalizer of SplitMix64 (Steele, Lea and Flood,
2014). A tensor's sum adds up its terms. All arithmetic is modulo 2^64.

Sums of disjoint parts therefore add up, and a change moves a sum by the difference of two terms. `mix` is a bijection,
so one wrong element is always detected. The sums detect damage but not forgery.
"""

from __future__ import annotations

from typing import Any, Final

import numpy as np
from numpy.typing import NDArray

from ...dtypes import BITS, Kind
from ..kernels.bits import helper, leaf_kernel
from ..kernels.memory import address_of, element_at, frozen_at

GAMMA: Final = np.uint64(0x9E3779B97F4A7C15)
_FIRST: Final = np.uint64(0xBF58476D1CE4E5B9)
_SECOND: Final = np.uint64(0x94D049BB133111EB)

# The columns of a range. OFFSET is where it begins in its tensor, in bytes.
ADDRESS, OFFSET, SIZE, ELEMENT_BITS = range(4)


@helper
def term(position: Any, value: Any) -> Any:
    """Return one element's term as uint64. A nibble's `value` is from 0 to 15."""
    mixed = (np.uint64(position) + np.uint64(1)) * GAMMA + np.uint64(value)
    mixed = (mixed ^ mixed >> np.uint64(30)) * _FIRST
    mixed = (mixed ^ mixed >> np.uint64(27)) * _SECOND
    return mixed ^ mixed >> np.uint64(31)


@leaf_kernel
def _sum_whole(values: Any, first: Any) -> Any:
    """Return the sum of the terms of `values`, the first of which is element number `first`."""
    total = np.uint64(0)
    for each in range(values.size):
        total += term(first + each, values[each])
    return total


@leaf_kernel
def _sum_nibbles(packed: Any, first: Any) -> Any:
    """Like `_sum_whole`, for bytes that hold two elements, the low nibble first."""
    total = np.uint64(0)
    for each in range(packed.size):
        total += term(first + 2 * each, packed[each] & 15) + term(first + 2 * each + 1, packed[each] >> 4)
    return total


@leaf_kernel
def sum_ranges(ranges: Any, out: Any) -> None:
    """Write the sum of each row of `ranges` to `out` (n,) uint64. ADDRESS must point to SIZE bytes."""
    for number in range(len(ranges)):
        address, size, bits = ranges[number, ADDRESS], ranges[number, SIZE], ranges[number, ELEMENT_BITS]
        first = ranges[number, OFFSET] * 8 // bits
        if bits == 4:
            out[number] = _sum_nibbles(frozen_at(address, size, np.uint8), first)
        elif bits == 8:
            out[number] = _sum_whole(frozen_at(address, size, np.uint8), first)
        elif bits == 16:
            out[number] = _sum_whole(frozen_at(address, size >> 1, np.uint16), first)
        elif bits == 32:
            out[number] = _sum_whole(frozen_at(address, size >> 2, np.uint32), first)
        else:
            out[number] = _sum_whole(frozen_at(address, size >> 3, np.uint64), first)


@leaf_kernel
def sum_changes(segments: Any, bits: Any, positions: Any, old: Any, new: Any, out: Any) -> None:
    """Write to `out[i]` how much a sparse `Batch` moves the sum of the tensor of its `segments[i]`.

    `old` and `new` must each point to one value per position, as the batch has them.
    """
    width, shift = max(bits >> 3, 1), np.uint64(4 if bits == 4 else 0)
    start = event = np.int64(0)
    for number in range(len(segments)):
        end, origin = start + segments[number, 2] * 8 // bits, segments[number, 1] * 8 // bits - start
        total = np.uint64(0)
        while event < positions.size and positions[event] < end:
            position, at = origin + np.int64(positions[event]), event * width
            total += term(position, element_at(new + at, width) >> shift)
            total -= term(position, element_at(old + at, width) >> shift)
            event += 1
        out[number], start = total, end


def range_sums(ranges: NDArray[np.int64]) -> NDArray[np.uint64]:
    """Return the sums of (n, 4) ranges of whole elements, without the GIL. The caller keeps the memory alive."""
    out = np.empty(len(ranges), np.uint64)
    sum_ranges(np.ascontiguousarray(ranges), out)
    return out


def element_sum(kind: Kind, data: NDArray[Any], offset: int = 0) -> int:
    """Return the sum of the contiguous `data`, which begins at byte `offset` of its tensor."""
    return int(range_sums(np.array([(address_of(data), offset, data.nbytes, BITS[kind])], np.int64))[0])


def change_sums(
    kind: Kind, segments: NDArray[np.int64], positions: NDArray[np.uint32], old: NDArray[Any], new: NDArray[Any]
) -> NDArray[np.uint64]:
    """Return for each segment of a sparse `Batch` how much its changes move the sum of that segment's tensor."""
    out, rising = np.empty(len(segments), np.uint64), positions.view()
    rising.setflags(write=False)
    sum_changes(segments, BITS[kind], rising, address_of(old), address_of(new), out)
    return out
