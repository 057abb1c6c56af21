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
    end = out
    for run in range(len(runs)):
        _, end = advance_run(runs[run], np.int64(0), runs[run, 2], values, sums, pair, end)
    return end - out


@leaf_kernel
def advance_run(run: Any, done: int, until: int, values: Any, sums: Any, pair: Any, out: int) -> Any:
    """Hash one run from byte `done` to at least byte `until`, or to its end. Return the next `done` and `out`.

    The first call has 0 for `done`. Between calls, `values` holds the leaves of unfinished subtrees.
    """
    most = len(values)
    while done < min(until, run[2]):
        leaf, address = run[0] + done // LEAF_BYTES, run[1] + done
        block, within = divmod(leaf, 2 * most)
        half = leaf - within % most
        first, left = max(half, run[0]), min(run[2] - done, (half + most - leaf) * LEAF_BYTES)
        tile, into = min(left, _TILE_BYTES), start_of(values[leaf - first :])
        blake3_leaves_fetching(address, tile, within, np.int64(0), into, old_address(pair, address))
        advance_pair(pair, address + tile)
        add_leaves(address, tile, within, 2 * block + 1, sums[2:], sums)
        done += tile
        if tile == left:
            out = _write_subtrees(values, first, leaf - first + (tile + LEAF_BYTES - 1) // LEAF_BYTES, out)
    return done, out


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
