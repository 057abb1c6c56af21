"""Compute leaf sums, which are checksums that several nodes can each compute a part of.

A *leaf* is 1 KiB of a block, or less at the end of a file. Its term is the XXH3-128 of its own XXH3-128 followed by its
number within the block, as 8 little-endian bytes. A block's sum adds up these terms, each read as two little-endian
64-bit words, modulo 2^64. A version's sum adds up the sum of each block number b times 2b + 1. Like XXH3 itself, it
detects damage but not forgery.
"""

# ruff: noqa: ARG001 - numba needs only the types of an intrinsic's arguments
from __future__ import annotations

from typing import Any, Final

import numpy as np
from llvmlite import ir  # type: ignore[import-untyped]
from numba import types
from numpy.typing import NDArray

from ..kernels.bits import intrinsic, leaf_kernel, prefetch
from ..kernels.memory import array_at, start_of
from .blake3 import LEAF_BYTES
from .xxh3 import _FIRST, _LANES, _P64_1, _P64_2, _accumulate, _keys, _load, _merge, _store_128, xxh3_128

SUM_BYTES: Final = 16
SCRATCH_WORDS: Final = 13

_AHEAD_BYTES: Final = 4096
_STRIPE: Final = 64
_LAST_KEY: Final = 121


@intrinsic
def _absorb_leaf(typing_context: Any, address: Any, state: Any) -> Any:
    """Write XXH3's accumulators for the 1 KiB at `address` to the 64 bytes at `state`.

    The general `xxh3_128` takes twice as long for a whole leaf.
    """

    def generate(context: Any, builder: Any, signature: Any, args: Any) -> Any:
        sums = ir.Constant(_LANES, _FIRST.tolist())
        for at in range(0, LEAF_BYTES, _STRIPE):
            data = _load(builder, builder.add(args[0], ir.IntType(64)(at)))
            sums = _accumulate(builder, sums, data, _keys(at // 8 if at + _STRIPE < LEAF_BYTES else _LAST_KEY))
        builder.store(sums, builder.inttoptr(args[1], _LANES.as_pointer()), align=8)
        return context.get_dummy_value()

    return types.void(types.int64, types.int64), generate


@leaf_kernel
def add_leaves(address: Any, size: Any, first_leaf: Any, weight: Any, scratch: Any, total: Any) -> None:
    """Add `weight` times the terms of some leaves to `total`.

    `address` must point to `size` bytes that begin at leaf `first_leaf` of a block. `total` (2,) and `scratch`
    (SCRATCH_WORDS,) are uint64.
    """
    data = array_at(address, size, np.uint8)
    state, length = scratch[5:], np.uint64(LEAF_BYTES)
    for at in range(0, size, LEAF_BYTES):
        for line in range(at + _AHEAD_BYTES, at + _AHEAD_BYTES + LEAF_BYTES, 64):
            prefetch(data, line)
        if size - at < LEAF_BYTES:
            xxh3_128(address + at, size - at, start_of(scratch))
        else:
            _absorb_leaf(address + at, start_of(state))
            low, high = _merge(state, length * _P64_1, np.int64(11)), _merge(state, ~(length * _P64_2), np.int64(117))
            _store_128(start_of(scratch), low, high)
        scratch[2] = first_leaf + at // LEAF_BYTES
        xxh3_128(start_of(scratch), np.int64(24), start_of(scratch) + 24)
        total[0] += scratch[3] * np.uint64(weight)
        total[1] += scratch[4] * np.uint64(weight)


@leaf_kernel
def sum_each(addresses: Any, sizes: Any, scratch: Any, out: Any) -> None:
    """Add the leaf sum of the `sizes[i]` bytes at `addresses[i]` to row i of `out` (n, 2) uint64."""
    for number in range(len(addresses)):
        add_leaves(addresses[number], sizes[number], np.int64(0), np.int64(1), scratch, out[number])


def block_sums(addresses: NDArray[np.int64], sizes: NDArray[np.int64]) -> NDArray[np.uint8]:
    """Return the leaf sums of n blocks as (n, 16), in one call without the GIL. The caller keeps the memory alive."""
    out = np.zeros((len(addresses), 2), np.uint64)
    sum_each(addresses, sizes, np.empty(SCRATCH_WORDS, np.uint64), out)
    return out.view(np.uint8)


def version_sum(table: bytes) -> bytes:
    """Return a version's leaf sum from those of all its blocks, in order."""
    sums = np.frombuffer(table, "<u8").reshape(-1, 2)
    return bytes((sums * np.arange(1, 2 * len(sums), 2, dtype=np.uint64)[:, None]).sum(axis=0, dtype="<u8"))
