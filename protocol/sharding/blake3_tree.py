"""Compute inner nodes of a BLAKE3 tree over arrays, which the blake3 package does not expose.

A *leaf* is the 1 KiB chunk of the BLAKE3 specification.
"""

# mypy: disable-error-code="untyped-decorator"
from __future__ import annotations

from typing import Any

import numpy as np
from numba import types
from numpy.typing import NDArray

from ..codec.hashing.blake3 import LEAF_BYTES, VALUE_BYTES, blake3_leaves, blake3_parents
from ..codec.kernels.bits import leaf_kernel
from .leaf_runs import hash_each_run

__all__ = ["LEAF_BYTES", "Values", "hash_leaves", "hash_parents", "join_siblings", "signatures"]

Values = NDArray[np.uint32]
"""Chaining values, of shape (n, 8)."""


def hash_leaves(data: NDArray[np.uint8], starts: NDArray[np.int64], indexes: NDArray[np.int64], size: int) -> Values:
    """Hash the leaves of `size` bytes at `starts` of contiguous `data`. `indexes` are their numbers in their trees."""
    if not 0 <= size <= LEAF_BYTES or len(indexes) != len(starts) or not data.flags.c_contiguous:
        raise ValueError(f"expected contiguous data, one index per leaf and leaves of at most {LEAF_BYTES} bytes")
    if len(starts) and (starts.min() < 0 or starts.max() + size > len(data)):
        raise ValueError("a leaf lies outside the data")
    values = np.empty((len(starts), 8), np.uint32)
    _hash_runs(data.ctypes.data, starts, indexes, size, values.ctypes.data)
    return values


def hash_parents(left: Values, right: Values, *, root: bool) -> Values:
    """Hash pairs of children. With `root`, the results are the trees' digests."""
    pairs, values = np.ascontiguousarray(np.concatenate((left, right), axis=1)), np.empty((len(left), 8), np.uint32)
    blake3_parents(pairs.ctypes.data, pairs.nbytes // (2 * VALUE_BYTES), int(root), values.ctypes.data)
    return values


def join_siblings(
    firsts: NDArray[np.int64], counts: NDArray[np.int64], values: Values, most: int
) -> tuple[NDArray[np.int64], NDArray[np.int64], Values]:
    """Replace sibling subtrees by their parents until none is left, up to `most` leaves per subtree.

    Subtree i covers `counts[i]` leaves from leaf `firsts[i]`, in rising order. The arguments are overwritten.
    """
    lefts, children = np.empty(len(firsts) // 2, np.int64), np.empty((len(firsts), 8), np.uint32)
    left = _join(firsts, counts, values, most, lefts, children, children.ctypes.data)
    return firsts[:left].copy(), counts[:left].copy(), values[:left].copy()


@leaf_kernel
def _hash_runs(data: int, starts: Any, indexes: Any, size: int, values: int) -> None:
    """Hash each run of leaves that follow each other, in memory and in their tree, in one call."""
    first = 0
    for at in range(1, len(starts) + 1):
        adjacent = at < len(starts) and starts[at] == starts[at - 1] + size and indexes[at] == indexes[at - 1] + 1
        if size < LEAF_BYTES or not adjacent:
            out = values + first * VALUE_BYTES
            blake3_leaves(data + starts[first], (at - first) * size, indexes[first], np.int64(0), out)
            first = at


@leaf_kernel
def _join(firsts: Any, counts: Any, values: Any, most: int, lefts: Any, scratch: Any, scratch_address: int) -> int:
    """Join one level at a time, in place, and return how many subtrees are left."""
    total, count = len(firsts), 1
    while count < most:
        pairs = 0
        for at in range(total - 1):
            siblings = firsts[at] & (2 * count - 1) == 0 and firsts[at + 1] == firsts[at] + count
            if siblings and counts[at] == count and counts[at + 1] == count:
                lefts[pairs] = at
                for word in range(8):
                    scratch[2 * pairs, word], scratch[2 * pairs + 1, word] = values[at, word], values[at + 1, word]
                pairs += 1
        blake3_parents(scratch_address, np.int64(pairs), np.int64(0), scratch_address)
        total, pair = total - pairs, 0
        for to in range(total):
            at = to + pair
            joined = pair < pairs and lefts[pair] == at
            firsts[to], counts[to] = firsts[at], counts[at] * (2 if joined else 1)
            for word in range(8):
                values[to, word] = scratch[pair, word] if joined else values[at, word]
            pair += joined
        count *= 2
    return total


def signatures() -> list[tuple[Any, tuple[Any, ...]]]:
    """Return each kernel with its argument types, for compiling ahead of time."""
    number, numbers, values = types.int64, types.int64[::1], types.uint32[:, ::1]
    return [
        (blake3_parents, (number,) * 4),
        (_hash_runs, (number, numbers, numbers, number, number)),
        (hash_each_run, (types.int64[:, ::1], values, types.uint64[::1], types.int64[::1], number)),
        (_join, (numbers, numbers, values, number, numbers, values, number)),
    ]
