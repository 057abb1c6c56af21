"""Sum rows of work in host memory, without the GIL. The kernels for devices are tested against this one."""

from __future__ import annotations

from typing import Any, Final

import numpy as np

from .....protocol.codec.hashing.element_sum import term
from .....protocol.codec.kernels.bits import kernel, leaf_kernel
from .....protocol.codec.kernels.memory import element_at, frozen_at
from .plan import HEADER

_MAX_AXES: Final = 64


@leaf_kernel
def _sum_run(units: Any, first: Any, stride: Any, reading: Any, bits: Any) -> Any:
    """Sum values of one unit each, of which number k is at the position `first + k * stride`. This is vectorised."""
    _, _, shift, width, zeros = reading
    total, lanes, mask = np.uint64(0), width // bits, ~np.uint64(0) >> np.uint64(64 - bits)
    for lane in range(lanes):
        low = np.uint64(shift + lane * bits)
        for k in range(units.size):
            total += term((first + k * stride) * lanes + lane, np.uint64(units[k]) >> low & mask)
    if zeros:
        for k in range(units.size):
            total += np.uint64(np.int64(units[k]) & zeros != 0)
    return total


@leaf_kernel
def _sum_scattered(address: Any, first: Any, axis: Any, offsets: Any, reading: Any, bits: Any) -> Any:
    """Sum the values along an axis, each assembled from its fields."""
    fields, unit, shift, width, zeros = reading
    total, lanes = np.uint64(0), fields * width // bits
    field_mask, mask = ~np.uint64(0) >> np.uint64(64 - width), ~np.uint64(0) >> np.uint64(64 - bits)
    for k in range(axis[1]):
        value = np.uint64(0)
        for copy in range(0, offsets.size, fields):
            held = np.uint64(0)
            for field in range(fields):
                at = address + k * axis[2] + offsets[copy + field]
                part = element_at(at >> 1, (unit + 7) >> 3) >> np.uint64(4 * (at & 1))
                total += np.uint64(np.int64(part) & zeros != 0)
                held |= (part >> np.uint64(shift) & field_mask) << np.uint64(field * width)
            if copy == 0:
                value = held
            total += np.uint64(held != value)
        for lane in range(lanes):
            total += term((first + k * axis[0]) * lanes + lane, value >> np.uint64(lane * bits) & mask)
    return total


@kernel
def add_sums(work: Any, code: Any, out: Any) -> None:
    """Add the sum of each row of `work` to its slot of `out`, which is uint64. Every unit in range must be readable."""
    coordinates, axes = np.zeros(_MAX_AXES, np.int64), np.zeros((_MAX_AXES, 3), np.int64)
    for row in range(work.shape[0]):
        at, position, number, begin, end, bits, slot = work[row]
        plan = code[code[number] :]
        depth, places, fields, unit, shift, width, zeros, cut = plan[:HEADER]
        for each in range(3 * depth):
            axes[each // 3, each % 3] = plan[HEADER + each]
        offsets, reading = plan[HEADER + 3 * depth :][:places], (fields, unit, shift, width, zeros)
        position, at, axes[cut, 1] = position + begin * axes[cut, 0], at + begin * axes[cut, 2], end - begin
        runs, inner = 1, axes[depth - 1]
        for each in range(depth - 1):
            runs *= axes[each, 1]
        dense = unit if places == 1 and 4 * inner[2] == unit else 0
        total = np.uint64(0)
        for _ in range(runs):  # the last one leaves all coordinates at 0
            if dense == 64:
                total += _sum_run(frozen_at(at >> 1, inner[1], np.uint64), position, inner[0], reading, bits)
            elif dense == 32:
                total += _sum_run(frozen_at(at >> 1, inner[1], np.uint32), position, inner[0], reading, bits)
            elif dense == 16:
                total += _sum_run(frozen_at(at >> 1, inner[1], np.uint16), position, inner[0], reading, bits)
            elif dense == 8:
                total += _sum_run(frozen_at(at >> 1, inner[1], np.uint8), position, inner[0], reading, bits)
            else:
                total += _sum_scattered(at, position, inner, offsets, reading, bits)
            for each in range(depth - 2, -1, -1):
                position, at = position + axes[each, 0], at + axes[each, 2]
                coordinates[each] += 1
                if coordinates[each] < axes[each, 1]:
                    break
                position, at = position - axes[each, 1] * axes[each, 0], at - axes[each, 1] * axes[each, 2]
                coordinates[each] = 0
        out[slot] += total


def warm_up() -> None:
    """Compile or load the kernel now, so that this does not stop generation later."""
    add_sums(np.zeros((0, 7), np.int64), np.zeros(0, np.int64), np.zeros(0, np.uint64))
