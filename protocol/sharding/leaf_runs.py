"""Hash runs of whole leaves into BLAKE3 subtrees and a leaf sum, reading each tile from memory once."""

# mypy: disable-error-code="untyped-decorator"
from __future__ import annotations

from typing import Any, Final

import numpy as np
from numpy.typing import NDArray

from ..codec.hashing.blake3 import LEAF_BYTES, VALUE_BYTES, blake3_join, blake3_leaves_fetching
from ..codec.hashing.checksum_pair import PAIR_WORDS, advance_pair, old_address
from ..codec.hashing.leaf_sum import SCRATCH_WORDS, add_leaves
from ..codec.kernels.bits import leaf_kernel
from ..codec.kernels.memory import array_at, start_of

SUBTREE: Final = np.dtype([("first", "<i8"), ("count", "<u2"), ("value", "<u4", 8)])

_SUBTREE_BYTES: Final = SUBTREE.itemsize
_TILE_BYTES: Final = 16 * LEAF_BYTES


def hash_runs(runs: NDArray[np.int64], block_leaves: int) -> tuple[bytes, bytes]:
    """Hash runs of leaves in one call without the GIL. The caller keeps their memory alive.

    `runs` (n, 3) has rows of first leaf, address and size. Only a run's last leaf may be short. Leaves are numbered
    through blocks of `block_leaves`. Returns the largest SUBTREEs of at most half a block that cover the runs, and what
    the runs add to the version's leaf sum.
    """
    subtrees = np.empty(int(runs[:, 2].sum()) // LEAF_BYTES + len(runs), SUBTREE)
    values, sums = np.empty((block_leaves // 2, 8), np.uint32), np.zeros(2 + SCRATCH_WORDS, np.uint64)
    size = hash_each_run(runs, values, sums, np.zeros(PAIR_WORDS, np.int64), subtrees.ctypes.data)
    return subtrees[: size // _SUBTREE_BYTES].tobytes(), sums[:2].tobytes()


@leaf_kernel
def hash_each_run(runs: Any, values: Any, sums: Any, pair: Any, out: int) -> int:
    """Write SUBTREEs to the address `out` and return their bytes. `values` has a row for each leaf of half a block.

    The checksum `pair` advances with the runs.
    """
    most, end = len(values), out
    for run in range(len(runs)):
        leaf, address, left = runs[run, 0], runs[run, 1], runs[run, 2]
        while left:
            size, block = min(left, (most - leaf % most) * LEAF_BYTES), leaf // (2 * most)
            for at in range(0, size, _TILE_BYTES):
                tile, first = min(size - at, _TILE_BYTES), leaf % (2 * most) + at // LEAF_BYTES
                into, old = start_of(values[at // LEAF_BYTES :]), old_address(pair, address + at)
                blake3_leaves_fetching(address + at, tile, first, np.int64(0), into, old)
                advance_pair(pair, address + at + tile)
                add_leaves(address + at, tile, first, 2 * block + 1, sums[2:], sums)
            count = (size + LEAF_BYTES - 1) // LEAF_BYTES
            end = _write_subtrees(values, leaf, count, end)
            leaf, address, left = leaf + count, address + size, left - size
    return end - out


@leaf_kernel
def _write_subtrees(values: Any, first: int, count: int, out: int) -> int:
    """Join the values of `count` leaves into SUBTREEs at the address `out`, and return the address after them."""
    done = 0
    while done < count:
        leaves = len(values)
        while (first + done) % leaves or leaves > count - done:
            leaves //= 2
        array_at(out, 1, np.int64)[0] = first + done
        array_at(out + 8, 1, np.uint16)[0] = leaves
        blake3_join(start_of(values) + done * VALUE_BYTES, leaves, np.int64(0), out + 10)
        done, out = done + leaves, out + _SUBTREE_BYTES
    return out
