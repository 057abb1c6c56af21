"""Compute the XXH3-128 of some new bytes and of their old counterpart, while another pass has them in the cache.

A *pair* is an int64 array of PAIR_WORDS. One that is all zeros hashes nothing.
"""

# mypy: allow-untyped-decorators
from __future__ import annotations

from typing import Any, Final

import numpy as np

from ..kernels.bits import helper, leaf_kernel
from ..kernels.memory import array_at, start_of
from .xxh3 import GROUP_BYTES, STATE_WORDS, absorb, begin, finish_128, xxh3_128

_NEW, _OLD, _SIZE, _DONE, _STATES = range(5)
PAIR_WORDS: Final = _STATES + 2 * STATE_WORDS


@helper
def _state(pair: Any, side: Any) -> Any:
    return array_at(start_of(pair) + 8 * (_STATES + side * STATE_WORDS), STATE_WORDS, np.uint64)


@helper
def old_address(pair: Any, new: Any) -> Any:
    """Return the address of the old byte that belongs to the address `new`."""
    return new + pair[_OLD] - pair[_NEW]


@leaf_kernel
def begin_pair(pair: Any, new: int, old: int, size: int) -> None:
    """Prepare for the `size` bytes at each of the addresses `new` and `old`, which must last until `finish_pair`."""
    pair[_NEW], pair[_OLD], pair[_SIZE], pair[_DONE] = new, old, size, 0
    for side in range(2):
        begin(_state(pair, side))


@leaf_kernel
def advance_pair(pair: Any, end: int) -> None:
    """Hash the new bytes up to about the address `end`. The bytes before it must not change any more."""
    size = min(end - pair[_NEW], pair[_SIZE] - 1) // GROUP_BYTES * GROUP_BYTES - pair[_DONE]
    if size > 0:
        for side in range(2):
            absorb(_state(pair, side), pair[side] + pair[_DONE], size)
        pair[_DONE] += size


@leaf_kernel
def finish_pair(pair: Any, new_out: int, old_out: int) -> None:
    """Hash the rest, and write the checksums to the 16 bytes at each of these addresses."""
    for side in range(2):
        out, done = old_out if side == _OLD else new_out, pair[_DONE]
        if done:
            finish_128(_state(pair, side), pair[side] + done, pair[_SIZE] - done, pair[_SIZE], out)
        else:
            xxh3_128(pair[side], pair[_SIZE], out)
