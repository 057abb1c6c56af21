"""Map, write and read the elements of many placements in compiled loops, without the GIL.

An address is an integer that points to host memory. No kernel checks bounds: the callers in `table` and
`parameter_patcher` do, and keep the memory alive. Tables are int64 arrays, and ranges exclude their end. A row of
`axes` is always a source stride, a size and a target stride.
"""

from __future__ import annotations

from typing import Any, Final

import numpy as np

from ....protocol.codec.kernels.bits import LANES, atleast64, kernel, leaf_kernel, lowest_bit, prefetch, prefetch64
from ....protocol.codec.kernels.memory import array_at, frozen_at, load_at

BLOCK: Final = 512
"""The number of changes that `locate` maps in one vectorised block."""
_AHEAD: Final = 48
"""How many elements ahead `exchange` prefetches."""
_CACHED: Final = 1 << 10
"""The number of scattered writes that are still in the CPU's cache when they are read back."""
_OUTSIDE: Final = -(2.0**60)


@leaf_kernel
def _load(address: Any, width: Any) -> Any:
    """Return the unsigned integer of 1, 2, 4 or 8 bytes that `address` points to, as an int64."""
    if width == 1:
        return np.int64(load_at(address, np.uint8))
    if width == 2:
        return np.int64(load_at(address, np.uint16))
    return np.int64(load_at(address, np.uint32) if width == 4 else load_at(address, np.uint64))


@leaf_kernel
def _count_below(indices: Any, width: Any, count: Any, limit: Any) -> Any:
    """Count the values below `limit`. `indices` must point to `count` ascending integers of `width` bytes."""
    low, high = 0, count
    while low < high:
        middle = (low + high) >> 1
        if _load(indices + middle * width, width) < limit:
            low = middle + 1
        else:
            high = middle
    return low


@leaf_kernel
def _pick_as(items: Any, chosen: Any, out: Any) -> None:
    picked = array_at(out, chosen.size, items)
    for k in range(chosen.size):
        picked[k] = items[chosen[k]]


@leaf_kernel
def _pick(items: Any, width: Any, chosen: Any, out: Any) -> None:
    """Compute `out[:] = items[chosen]`, given the addresses of two arrays of integers of `width` bytes."""
    if width == 1:
        _pick_as(array_at(items, 0, np.uint8), chosen, out)
    elif width == 2:
        _pick_as(array_at(items, 0, np.uint16), chosen, out)
    elif width == 4:
        _pick_as(array_at(items, 0, np.uint32), chosen, out)
    else:
        _pick_as(array_at(items, 0, np.uint64), chosen, out)


@kernel
def locate(work: Any, shapes: Any, axes: Any, copies: Any, cursor: Any, out: Any, targets: Any, ends: Any) -> Any:
    """Map a delta's changed indices to offsets in the parameters, until all are done or the outputs are full.

    A row of `work` is one placement: the address of its tensor's changed indices, their width (4 or 8 bytes), their
    count, the address of as many values, the placement's source offset, its target offset, and its row of `shapes`. The
    indices must ascend. A row of `shapes` is a range of `axes`, a range of `copies` (the target offsets at which a
    value is repeated), and the extent in the source.

    `targets` gets the offset of each write. `out` has the width of the values, the address that gets them, and either 0
    or the address that gets their indices, which must then have one width. All three must have room for the same number
    of writes, and at least for `BLOCK` changes with all their copies. Returns the number of writes, and stores it in
    `ends` after each row. `cursor` holds the row and the change at which the next call continues.

    Coordinates are computed in doubles, which are exact below 2**50 and, unlike integer division, are vectorised.
    """
    size: Any = 0
    value_width, own_values, own_indices = out[0], out[1], out[2]
    rests, offsets = np.zeros(BLOCK), np.zeros(BLOCK)
    inside, chosen = np.empty(BLOCK, np.uint8), np.empty(BLOCK, np.uint32)
    for row in range(cursor[0], work.shape[0]):
        indices, width, count, values = work[row, 0], work[row, 1], work[row, 2], work[row, 3]
        source, target, shape = work[row, 4], work[row, 5], work[row, 6]
        first_copy, end_copy = shapes[shape, 2], shapes[shape, 3]
        begin = max(cursor[1], _count_below(indices, width, count, source))
        end = _count_below(indices, width, count, source + shapes[shape, 4])
        for first in range(begin, end, BLOCK):
            block = min(BLOCK, end - first)
            if size + block * (end_copy - first_copy) > targets.size:
                cursor[0], cursor[1], ends[row] = row, first, size
                return size
            if width == 4:
                for k in range(block):
                    rests[k] = np.float64(np.int32(_load(indices + 4 * (first + k), 4))) - source
            else:
                for k in range(block):
                    rests[k] = _load(indices + 8 * (first + k), 8) - source
            for k in range(block):
                offsets[k] = 0.0
            for axis in range(shapes[shape, 0], shapes[shape, 1]):
                stride, length, step = np.float64(axes[axis, 0]), np.float64(axes[axis, 1]), np.float64(axes[axis, 2])
                inverse = 1.0 / stride
                for k in range(block):
                    coordinate = np.floor((rests[k] + 0.5) * inverse)
                    rests[k] -= coordinate * stride
                    offsets[k] += coordinate * step if coordinate < length else _OUTSIDE
            for k in range(BLOCK):
                inside[k] = (offsets[k] >= 0) & (rests[k] == 0) & (k < block)
            own = 0
            for k in range(0, block, LANES):
                prefetch64(frozen_at(indices + (first + BLOCK + k) * width, 0, np.uint32), 0)
                prefetch64(frozen_at(values + (first + BLOCK + k) * value_width, 0, np.uint16), 0)
                flags = atleast64(inside, k, np.uint8(1))
                while flags:
                    chosen[np.uint64(own)] = k + lowest_bit(flags)
                    flags, own = flags & flags - np.uint64(1), own + 1
            for copy in range(first_copy, end_copy):
                base = target + copies[copy]
                for k in range(own):
                    targets[np.uint64(size + k)] = base + np.int64(offsets[chosen[k]])
                _pick(values + first * value_width, value_width, chosen[:own], own_values + size * value_width)
                if own_indices:
                    _pick(indices + first * width, width, chosen[:own], own_indices + size * width)
                size += own
        cursor[1], ends[row] = 0, size
    cursor[0] = work.shape[0]
    return size


@leaf_kernel
def _exchange(span: Any, indices: Any, values: Any, out: Any) -> None:
    """Do the work of `exchange` for the dtype of `span`."""
    new, held, last = frozen_at(values, indices.size, span), array_at(out, indices.size, span), indices.size - 1
    for first in range(0, indices.size, _CACHED):
        end = min(first + _CACHED, indices.size)
        for k in range(first, end if values else first):
            prefetch(span, indices[np.uint64(min(k + _AHEAD, last))])
            span[np.uint64(indices[np.uint64(k)])] = new[np.uint64(k)]
        for k in range(first, end if out else first):
            if not values:
                prefetch(span, indices[np.uint64(min(k + _AHEAD, last))])
            held[np.uint64(k)] = span[np.uint64(indices[np.uint64(k)])]


@leaf_kernel
def exchange(span: Any, width: Any, indices: Any, values: Any, out: Any) -> None:
    """Compute `span[indices] = values` and then `out = span[indices]`, for integers of `width` bytes.

    `values` and `out` are each the address of one integer per index, or 0 to leave that part out. `span` is an address
    from which every index reaches memory. The gaps between the indexed elements need not be mapped.
    """
    if width == 1:
        _exchange(array_at(span, 0, np.uint8), indices, values, out)
    elif width == 2:
        _exchange(array_at(span, 0, np.uint16), indices, values, out)
    elif width == 4:
        _exchange(array_at(span, 0, np.uint32), indices, values, out)
    else:
        _exchange(array_at(span, 0, np.uint64), indices, values, out)


@leaf_kernel
def gather(addresses: Any, width: Any, out: Any) -> None:
    """Read one integer per address into `out`. Each address must point to `width` readable bytes."""
    for k in range(addresses.size):
        out[k] = _load(addresses[k], width)


def warm_up() -> None:
    """Compile or load the kernels now. Compiling takes seconds, which must not fall into a pause."""
    table, vector = np.zeros((0, 8), np.int64), np.zeros(3, np.int64)
    locate(table, table, table, vector, vector, vector, vector, vector)
    exchange(0, 1, vector[:0], 0, 0)
    gather(vector[:0], 1, vector)
