"""Compute the element sums of placements from the parameters' memory, without the GIL.

The conventions are those of `kernels`. A target address counts nibbles, and a target offset counts units.
"""

from __future__ import annotations

from typing import Any, Final

import numpy as np

from ....protocol.codec.hashing.element_sum import term
from ....protocol.codec.kernels.bits import kernel, leaf_kernel
from ....protocol.codec.kernels.memory import element_at, frozen_at

_MAX_AXES: Final = 64


@leaf_kernel
def _sum_run(values: Any, first: Any, stride: Any) -> Any:
    """Sum `values`, of which number k is the element `first + k * stride`. This loop is vectorised."""
    total = np.uint64(0)
    for k in range(values.size):
        total += term(first + k * stride, values[k])
    return total


@leaf_kernel
def _sum_packed_run(values: Any, first: Any, stride: Any) -> Any:
    """Like `_sum_run`, for values that consist of 4-bit elements."""
    total, lanes = np.uint64(0), 2 * values.itemsize
    for lane in range(lanes):
        for k in range(values.size):
            total += term((first + k * stride) * lanes + lane, np.int64(values[k]) >> 4 * lane & 15)
    return total


@leaf_kernel
def _sum_scattered(
    target: Any, first: Any, axis: Any, count: Any, offsets: Any, fields: Any, unit: Any, bits: Any
) -> Any:
    """Sum `count` values along an axis, each assembled from `fields` units. A copy that differs spoils the sum."""
    total, lanes = np.uint64(0), fields * unit // bits
    unit_mask, mask = ~np.uint64(0) >> np.uint64(64 - unit), ~np.uint64(0) >> np.uint64(64 - bits)
    for k in range(count):
        value = np.uint64(0)
        for copy in range(0, offsets.size, fields):
            held = np.uint64(0)
            for field in range(fields):
                at = target + (k * axis[2] + offsets[copy + field]) * (unit >> 2)
                part = element_at(at >> 1, (unit + 7) >> 3) >> np.uint64(4 * (at & 1)) & unit_mask
                held |= part << np.uint64(field * unit)
            if copy == 0:
                value = held
            total += np.uint64(held != value)
        for lane in range(lanes):
            total += term((first + k * axis[0]) * lanes + lane, value >> np.uint64(lane * bits) & mask)
    return total


@kernel
def sum_placements(work: Any, plans: Any, axes: Any, offsets: Any, out: Any) -> None:
    """Write the sum of each row of `work` to `out` (n,) uint64.

    A row of `work` is a placement's target address, its source offset, its row of `plans`, a range of coordinates on
    its first axis, and the bits of an element in the sums. Every unit in that range must be readable.

    A row of `plans` is a range of `axes` that is not empty, a range of `offsets`, the number of fields in a value, and
    the bits of a unit. The offsets are those of each field, lowest first, in each copy.
    """
    coordinates = np.zeros(_MAX_AXES, np.int64)
    for row in range(work.shape[0]):
        plan, begin, end, bits = work[row, 2], work[row, 3], work[row, 4], work[row, 5]
        outer, inner, fields, unit = plans[plan, 0], plans[plan, 1] - 1, plans[plan, 4], plans[plan, 5]
        own, axis = offsets[plans[plan, 2] : plans[plan, 3]], axes[inner]
        source, target = work[row, 1] + begin * axes[outer, 0], begin * axes[outer, 2]
        runs, count = (1, end - begin) if outer == inner else (end - begin, axis[1])
        for each in range(outer + 1, inner):
            runs *= axes[each, 1]
        dense = unit if own.size == 1 and axis[2] == 1 else 0
        total = np.uint64(0)
        coordinates[:] = 0
        for _ in range(runs):
            at = work[row, 0] + target * (unit >> 2)
            if dense == bits == 16:
                total += _sum_run(frozen_at(at >> 1, count, np.uint16), source, axis[0])
            elif dense == bits == 8:
                total += _sum_run(frozen_at(at >> 1, count, np.uint8), source, axis[0])
            elif dense == bits == 32:
                total += _sum_run(frozen_at(at >> 1, count, np.uint32), source, axis[0])
            elif dense == 8 and bits == 4:
                total += _sum_packed_run(frozen_at(at >> 1, count, np.uint8), source, axis[0])
            elif dense == 32 and bits == 4:
                total += _sum_packed_run(frozen_at(at >> 1, count, np.uint32), source, axis[0])
            else:
                total += _sum_scattered(at, source, axis, count, own, fields, unit, bits)
            for each in range(inner - 1, outer - 1, -1):
                source, target = source + axes[each, 0], target + axes[each, 2]
                coordinates[each - outer] += 1
                if coordinates[each - outer] < axes[each, 1]:
                    break
                source, target = source - axes[each, 1] * axes[each, 0], target - axes[each, 1] * axes[each, 2]
                coordinates[each - outer] = 0
        out[row] = total


def warm_up() -> None:
    """Compile or load the kernel now, so that this does not stop generation later."""
    table = np.zeros((0, 6), np.int64)
    sum_placements(table, table, table, np.zeros(0, np.int64), np.zeros(0, np.uint64))
