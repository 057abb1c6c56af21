"""Map, write and compare the elements of many placements in compiled loops, without the GIL.

An address is an integer that points to host memory. No kernel checks bounds: the callers in `table`, `verification`
and `parameter_patcher` do, and keep the memory alive. Tables are int64 arrays, and ranges exclude their end. A row of
`axes` is always a source stride, a size and a target stride.
"""

from __future__ import annotations

from typing import Any, Final

import numpy as np

from ....protocol.codec.kernels.bits import kernel, leaf_kernel, prefetch
from ....protocol.codec.kernels.memory import array_at, frozen_at, load_at

BLOCK: Final = 512
"""The number of changes that `locate` maps in one vectorised block."""
_AHEAD: Final = 48
"""How many writes ahead `scatter` prefetches."""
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


@kernel
def locate(work: Any, shapes: Any, axes: Any, copies: Any, cursor: Any, positions: Any, targets: Any, ends: Any) -> Any:
    """Map a delta's changed indices to offsets in the parameters, until all are done or the outputs are full.

    A row of `work` is one placement: the address of its tensor's changed indices, their width (4 or 8 bytes), their
    count, the position of the tensor's first value in the delta's body, the placement's source offset, its target
    offset, and its row of `shapes`. The address must point to that many ascending indices. A row of `shapes` is a range
    of `axes`, a range of `copies` (the target offsets at which a value is repeated), and the extent in the source.

    For each write, `positions` gets the value's position and `targets` its offset. Both must have room for `BLOCK`
    changes with all their copies. Returns the number of writes, and stores it in `ends` after each row. `cursor` holds
    the row and the change at which the next call continues.

    Coordinates are computed in doubles, which are exact below 2**50 and, unlike integer division, are vectorised.
    """
    size: Any = 0
    rests, offsets = np.empty(BLOCK), np.empty(BLOCK)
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
            for k in range(block):
                inside[k] = (offsets[k] >= 0) & (rests[k] == 0)
            own = np.uint64(0)
            for k in range(block):  # without a branch: which changes are inside is unpredictable
                chosen[own] = k
                own += np.uint64(inside[k])
            for copy in range(first_copy, end_copy):
                base = target + copies[copy]
                for k in range(np.int64(own)):
                    at = np.uint64(size + k)
                    positions[at], targets[at] = values + first + chosen[k], base + np.int64(offsets[chosen[k]])
                size += np.int64(own)
        cursor[1], ends[row] = 0, size
    cursor[0] = work.shape[0]
    return size


@leaf_kernel
def _scatter(span: Any, indices: Any, address: Any) -> None:
    """Compute `span[indices] = values`. `address` must point to one value of `span`'s dtype per index."""
    values, last = frozen_at(address, indices.size, span), indices.size - 1
    for k in range(indices.size):
        prefetch(span, indices[np.uint64(min(k + _AHEAD, last))])
        span[np.uint64(indices[k])] = values[k]


@leaf_kernel
def scatter(span: Any, width: Any, indices: Any, values: Any) -> None:
    """Compute `span[indices] = values` for integers of `width` bytes.

    `values` is the address of one integer per index. `span` is an address from which every index reaches writable
    memory. The gaps between the indexed elements need not be mapped.
    """
    if width == 1:
        _scatter(array_at(span, 0, np.uint8), indices, values)
    elif width == 2:
        _scatter(array_at(span, 0, np.uint16), indices, values)
    elif width == 4:
        _scatter(array_at(span, 0, np.uint32), indices, values)
    else:
        _scatter(array_at(span, 0, np.uint64), indices, values)


@leaf_kernel
def gather(addresses: Any, width: Any, out: Any) -> None:
    """Read one integer per address into `out`. Each address must point to `width` readable bytes."""
    for k in range(addresses.size):
        out[k] = _load(addresses[k], width)


@leaf_kernel
def _tile_offsets(axes: Any, first: Any, end: Any, tile: Any) -> Any:
    """Return the source and target offsets of a tile, which is numbered in row-major order over `axes[first:end]`."""
    source = target = 0
    for axis in range(end - 1, first - 1, -1):
        tile, coordinate = divmod(tile, axes[axis, 1])
        source += coordinate * axes[axis, 0]
        target += coordinate * axes[axis, 2]
    return source, target


@leaf_kernel
def reach(work: Any, plans: Any, axes: Any, out: Any) -> None:
    """Compute the range of tile offsets of each row of `work`, which tells the caller what `compare` will read.

    The tables are those of `compare`, but the addresses in `work` are not used. A row of `out` gets the lowest and the
    highest source offset of a tile in bytes, then the lowest and the highest target offset in nibbles.
    """
    for row in range(work.shape[0]):
        plan = work[row, 2]
        low_source = low_target = 1 << 62
        high_source = high_target = 0
        for tile in range(work[row, 3], work[row, 4]):
            source, target = _tile_offsets(axes, plans[plan, 0], plans[plan, 1], tile)
            low_source, high_source = min(low_source, source), max(high_source, source)
            low_target, high_target = min(low_target, target), max(high_target, target)
        out[row, 0], out[row, 1], out[row, 2], out[row, 3] = low_source, high_source, low_target, high_target


@leaf_kernel
def _runs_differ(source: Any, target: Any, sources: Any, targets: Any, run: Any) -> Any:
    """Return whether any pair of runs differs.

    For each k, the addresses `source + sources[k]` and `target + targets[k]` must point to `run` readable bytes.
    """
    bits = 0
    if run == 1:
        for k in range(sources.size):
            bits |= _load(source + sources[k], 1) ^ _load(target + targets[k], 1)
    elif run == 2:
        for k in range(sources.size):
            bits |= _load(source + sources[k], 2) ^ _load(target + targets[k], 2)
    elif run == 4:
        for k in range(sources.size):
            bits |= _load(source + sources[k], 4) ^ _load(target + targets[k], 4)
    elif run == 8:
        for k in range(sources.size):
            bits |= _load(source + sources[k], 8) ^ _load(target + targets[k], 8)
    else:
        for k in range(sources.size):
            left, right = source + sources[k], target + targets[k]
            for word in range(run >> 3):
                bits |= _load(left + 8 * word, 8) ^ _load(right + 8 * word, 8)
            for byte in range(run & ~7, run):
                bits |= _load(left + byte, 1) ^ _load(right + byte, 1)
    return bits != 0


@leaf_kernel
def _fields_differ(source: Any, nibble: Any, sources: Any, targets: Any, width: Any, shift: Any, size: Any) -> Any:
    """Return whether any target differs from its field of the source: the `size` bits from `shift` up.

    For each k, `source + sources[k]` must point to an element of `width` bytes, and `nibble + targets[k]`, an address
    in nibbles, to `size` bits.
    """
    bits = 0
    if width == 1 and size == 4:
        for k in range(sources.size):
            at = nibble + targets[k]
            bits |= (_load(source + sources[k], 1) >> shift) ^ (_load(at >> 1, 1) >> 4 * (at & 1))
    else:
        for k in range(sources.size):
            at = nibble + targets[k]
            bits |= (_load(source + sources[k], width) >> shift) ^ (_load(at >> 1, (size + 7) >> 3) >> 4 * (at & 1))
    return bits & ((1 << size) - 1) != 0


@kernel
def compare(work: Any, plans: Any, axes: Any, sources: Any, targets: Any, differs: Any) -> None:
    """Compare tiles of checkpoint tensors with the parameters, and set `differs` for each row with a mismatch.

    A row of `work` is one placement: its source address, its target address in nibbles (twice the byte address), its
    row of `plans`, and a range of tiles. From both addresses, every tile in that range must be readable.

    A row of `plans` is a range of `axes` that enumerates the tiles, a range of `sources` and `targets` with the offsets
    inside a tile, the length of a run in bytes, the width of a source element in bytes, and a field's shift and bits.
    A run length of 0 means that the target holds only that field of each element, and that `targets` counts nibbles.
    """
    for row in range(work.shape[0]):
        plan = work[row, 2]
        run, width, shift, size = plans[plan, 4], plans[plan, 5], plans[plan, 6], plans[plan, 7]
        left, right = sources[plans[plan, 2] : plans[plan, 3]], targets[plans[plan, 2] : plans[plan, 3]]
        for tile in range(work[row, 3], work[row, 4]):
            source, nibble = _tile_offsets(axes, plans[plan, 0], plans[plan, 1], tile)
            source, nibble = source + work[row, 0], nibble + work[row, 1]
            if run:
                differs[row] |= _runs_differ(source, nibble >> 1, left, right, run)
            else:
                differs[row] |= _fields_differ(source, nibble, left, right, width, shift, size)


def warm_up() -> None:
    """Compile or load the kernels now. Compiling takes seconds, which must not fall into a pause."""
    table, vector = np.zeros((0, 8), np.int64), np.zeros(2, np.int64)
    locate(table, table, table, vector, vector, vector, vector, vector)
    scatter(0, 1, vector[:0], 0)
    gather(vector[:0], 1, vector)
    reach(table, table, table, table)
    compare(table, table, table, vector, vector, np.zeros(0, bool))
