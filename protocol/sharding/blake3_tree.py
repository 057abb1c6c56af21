"""Compute inner nodes of a BLAKE3 tree, which the blake3 package does not expose.

Follows sections 2.1 to 2.5 of the BLAKE3 specification. A *leaf* is its 1 KiB chunk. Eight nodes are compressed at
once in LLVM's generic vector form, which compiles for any little-endian processor.
"""

# mypy: disable-error-code="untyped-decorator"
# ruff: noqa: ARG001 - numba needs only the types of an intrinsic's arguments
from __future__ import annotations

from typing import Any, Final

import numpy as np
from llvmlite import ir  # type: ignore[import-untyped]
from numba import types
from numpy.typing import NDArray

from ..codec.bits import cgutils, intrinsic, kernel

LEAF_BYTES: Final = 1024

Values = NDArray[np.uint32]
"""Chaining values, of shape (n, 8)."""

_LANES: Final = 8
_LEAF_START, _LEAF_END, _PARENT, _ROOT = 1, 2, 4, 8
_IV: Final = (0x6A09E667, 0xBB67AE85, 0x3C6EF372, 0xA54FF53A, 0x510E527F, 0x9B05688C, 0x1F83D9AB, 0x5BE0CD19)
_PERMUTATION: Final = (2, 6, 3, 10, 7, 0, 4, 13, 1, 11, 12, 5, 9, 14, 15, 8)
_COLUMNS: Final = ((0, 4, 8, 12), (1, 5, 9, 13), (2, 6, 10, 14), (3, 7, 11, 15))
_DIAGONALS: Final = ((0, 5, 10, 15), (1, 6, 11, 12), (2, 7, 8, 13), (3, 4, 9, 14))
_WORDS: Final = ir.VectorType(ir.IntType(32), _LANES)


def hash_leaves(data: NDArray[np.uint8], starts: NDArray[np.int64], indexes: NDArray[np.int64], size: int) -> Values:
    """Hash the leaves of `size` bytes at `starts`. `indexes` are their numbers within their trees.

    `data` must be writable and contiguous, and a short leaf must be followed by zeros up to a multiple of 64 bytes.
    """
    if len(starts) and (starts.min() < 0 or starts.max() + -(-size // 64) * 64 > len(data)):
        raise ValueError("a leaf lies outside the data")
    values = np.empty((len(starts), 8), np.uint32)
    _compress_many(data, starts, indexes, size, _LEAF_START, _LEAF_END, values)
    return values


def hash_parents(left: Values, right: Values, *, root: bool) -> Values:
    """Hash pairs of children. With `root`, the results are the trees' digests."""
    pairs = np.concatenate((left, right), axis=1).view(np.uint8).reshape(-1)
    starts, values = np.arange(0, len(pairs), 64), np.empty_like(left)
    _compress_many(pairs, starts, np.zeros_like(starts), 64, _PARENT, _ROOT if root else 0, values)
    return values


def join_siblings(
    firsts: NDArray[np.int64], counts: NDArray[np.int64], values: Values, most: int
) -> tuple[NDArray[np.int64], NDArray[np.int64], Values]:
    """Replace sibling subtrees by their parents until none is left, up to `most` leaves per subtree.

    Subtree i covers `counts[i]` leaves from leaf `firsts[i]`, in rising order. The arguments are overwritten.
    """
    scratch = np.zeros((3, len(firsts) // 2), np.int64)
    data, parents = values.view(np.uint8).reshape(-1), np.empty((len(firsts) // 2, 8), np.uint32)
    left = _join(firsts, counts, values, data, most, scratch, parents)
    return firsts[:left].copy(), counts[:left].copy(), values[:left].copy()


def _transpose(builder: Any, rows: list[Any]) -> list[Any]:
    """Transpose 8 by 8 words by swapping blocks of 1, 2 and 4."""
    for step in (1, 2, 4):
        low = [lane - step + _LANES if lane & step else lane for lane in range(_LANES)]
        masks = _WORDS(low), _WORDS([lane + step for lane in low])
        rows = [
            builder.shuffle_vector(rows[row & ~step], rows[row | step], masks[bool(row & step)])
            for row in range(_LANES)
        ]
    return rows


def _round(builder: Any, state: list[Any], message: list[Any]) -> None:
    def rotate(value: Any, bits: int) -> Any:
        return builder.or_(builder.lshr(value, _WORDS(bits)), builder.shl(value, _WORDS(32 - bits)))

    for first, quads in ((0, _COLUMNS), (8, _DIAGONALS)):
        for half, (wide, narrow) in enumerate(((16, 12), (8, 7))):
            for number, (a, b, c, d) in enumerate(quads):
                state[a] = builder.add(builder.add(state[a], message[first + 2 * number + half]), state[b])
                state[d] = rotate(builder.xor(state[d], state[a]), wide)
                state[c] = builder.add(state[c], state[d])
                state[b] = rotate(builder.xor(state[b], state[c]), narrow)


@intrinsic
def _compress(typing_context: Any, state: Any, data: Any, starts: Any, offset: Any) -> Any:
    """Compress 64 bytes per lane, from `starts[lane] + offset`, into the first 8 rows of `state` (16, lanes)."""

    def generate(context: Any, builder: Any, signature: Any, args: Any) -> None:
        words, octets, places = (
            cgutils.create_struct_proxy(signature.args[at])(context, builder, args[at]).data for at in range(3)
        )
        index = ir.IntType(64)

        def vector(base: Any, at: int) -> Any:
            return builder.gep(builder.bitcast(base, _WORDS.as_pointer()), [index(at)])

        lanes = [
            builder.gep(octets, [builder.add(builder.load(builder.gep(places, [index(lane)])), args[3])])
            for lane in range(_LANES)
        ]
        halves = ([builder.load(vector(lane, half), align=1) for lane in lanes] for half in range(2))
        message = [word for half in halves for word in _transpose(builder, half)]
        rows = [builder.load(vector(words, row), align=4) for row in range(16)]
        for _ in range(7):
            _round(builder, rows, message)
            message = [message[at] for at in _PERMUTATION]
        for row in range(8):
            builder.store(builder.xor(rows[row], rows[row + 8]), vector(words, row), align=4)

    return types.void(state, data, starts, types.int64), generate


@kernel
def _compress_many(data: Any, starts: Any, counters: Any, size: int, first: int, last: int, out: Any) -> None:
    """Hash inputs of `size` bytes. `first` and `last` are the flags of their first and last 64 bytes."""
    state, places = np.empty((16, _LANES), np.uint32), np.empty(_LANES, np.int64)
    for base in range(0, len(starts), _LANES):
        for lane in range(_LANES):
            at = min(base + lane, len(starts) - 1)
            places[lane], state[12, lane], state[13, lane] = starts[at], counters[at], 0
            for row in range(12):
                state[row, lane] = _IV[row % 8]
        for offset in range(0, size, 64):
            flags = (first if offset == 0 else 0) | (last if offset + 64 >= size else 0)
            for lane in range(_LANES):
                state[14, lane], state[15, lane] = min(size - offset, 64), flags
            _compress(state, data, places, offset)
        for lane in range(min(_LANES, len(starts) - base)):
            for row in range(8):
                out[base + lane, row] = state[row, lane]


@kernel
def _join(firsts: Any, counts: Any, values: Any, data: Any, most: int, scratch: Any, parents: Any) -> int:
    """Join one level at a time, in place, and return how many subtrees are left. `data` is `values` as bytes."""
    lefts, starts, zeros = scratch[0], scratch[1], scratch[2]
    total, count = len(firsts), 1
    while count < most:
        pairs = 0
        for at in range(total - 1):
            siblings = firsts[at] & (2 * count - 1) == 0 and firsts[at + 1] == firsts[at] + count
            if siblings and counts[at] == count and counts[at + 1] == count:
                lefts[pairs], starts[pairs] = at, 32 * at
                pairs += 1
        _compress_many(data, starts[:pairs], zeros, np.int64(64), np.int64(_PARENT), np.int64(0), parents)
        total, pair = total - pairs, 0
        for to in range(total):
            at = to + pair
            joined = pair < pairs and lefts[pair] == at
            firsts[to], counts[to] = firsts[at], counts[at] * (2 if joined else 1)
            for word in range(8):
                values[to, word] = parents[pair, word] if joined else values[at, word]
            pair += joined
        count *= 2
    return total


def signatures() -> list[tuple[Any, tuple[Any, ...]]]:
    """Return each kernel with its argument types, for compiling ahead of time."""
    number, numbers, data, values = types.int64, types.int64[::1], types.uint8[::1], types.uint32[:, ::1]
    return [
        (_compress_many, (data, numbers, numbers, number, number, number, values)),
        (_join, (numbers, numbers, values, data, number, types.int64[:, ::1], values)),
    ]
