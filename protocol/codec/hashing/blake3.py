"""BLAKE3 for kernels, on raw addresses, with access to the inner nodes of its tree.

Follows sections 2.1 to 2.5 of the BLAKE3 specification. A *leaf* is its 1 KiB chunk, and a *value* is a chaining value
of 32 bytes. Eight nodes are compressed at once in LLVM's generic vector form, which compiles for any little-endian
processor. Every argument is an int64, nothing is allocated, and no byte outside the given ranges is accessed.
"""

# ruff: noqa: ARG001 - numba needs only the types of an intrinsic's arguments
from __future__ import annotations

from typing import Any, Final

import numpy as np
from llvmlite import ir  # type: ignore[import-untyped]
from numba import types

from ..kernels.bits import cgutils, helper, intrinsic, leaf_kernel
from ..kernels.memory import copy_bytes

LEAF_BYTES: Final = 1024
VALUE_BYTES: Final = 32

_LANES: Final = 8
_MESSAGE_BYTES: Final = 64
_LEAF_START, _LEAF_END, _PARENT, _ROOT = 1, 2, 4, 8
_IV: Final = (0x6A09E667, 0xBB67AE85, 0x3C6EF372, 0xA54FF53A, 0x510E527F, 0x9B05688C, 0x1F83D9AB, 0x5BE0CD19)
_PERMUTATION: Final = (2, 6, 3, 10, 7, 0, 4, 13, 1, 11, 12, 5, 9, 14, 15, 8)
_COLUMNS: Final = ((0, 4, 8, 12), (1, 5, 9, 13), (2, 6, 10, 14), (3, 7, 11, 15))
_DIAGONALS: Final = ((0, 5, 10, 15), (1, 6, 11, 12), (2, 7, 8, 13), (3, 4, 9, 14))

_I8, _I32, _I64 = ir.IntType(8), ir.IntType(32), ir.IntType(64)
_WORDS: Final = ir.VectorType(_I32, _LANES)
_QUAD: Final = ir.VectorType(_I32, 4)


def _splat(builder: Any, number: Any) -> Any:
    one = builder.insert_element(_WORDS(ir.Undefined), builder.trunc(number, _I32), _I32(0))
    return builder.shuffle_vector(one, one, _WORDS(0))


def _transpose(builder: Any, rows: list[Any]) -> list[Any]:
    """Transpose 4 by 4 words, in each half of four vectors."""
    singles = _WORDS([0, 8, 1, 9, 4, 12, 5, 13]), _WORDS([2, 10, 3, 11, 6, 14, 7, 15])
    doubles = _WORDS([0, 1, 8, 9, 4, 5, 12, 13]), _WORDS([2, 3, 10, 11, 6, 7, 14, 15])
    upper, lower = ([builder.shuffle_vector(rows[at], rows[at + 1], mask) for mask in singles] for at in (0, 2))
    return [builder.shuffle_vector(a, b, mask) for a, b in zip(upper, lower, strict=True) for mask in doubles]


def _message(builder: Any, lanes: list[Any], offset: Any) -> list[Any]:
    """Load the 16 words at `offset` of every lane, one vector per word."""
    starts = [builder.bitcast(builder.gep(lane, [offset]), _QUAD.as_pointer()) for lane in lanes]
    words = []
    for quad in range(4):
        loaded = [builder.load(builder.gep(start, [_I64(quad)]), align=1) for start in starts]
        both = _WORDS(list(range(_LANES)))
        words += _transpose(builder, [builder.shuffle_vector(loaded[at], loaded[at + 4], both) for at in range(4)])
    return words


def _round(builder: Any, state: list[Any], message: list[Any]) -> None:
    def rotate(value: Any, bits: int) -> Any:
        return builder.or_(builder.lshr(value, _WORDS(bits)), builder.shl(value, _WORDS(32 - bits)))

    for first, quads in ((0, _COLUMNS), (8, _DIAGONALS)):
        for half, (wide, narrow) in enumerate(((16, 12), (8, 7))):
            for number, (a, b, _, _) in enumerate(quads):
                state[a] = builder.add(builder.add(state[a], message[first + 2 * number + half]), state[b])
            for a, _, _, d in quads:
                state[d] = rotate(builder.xor(state[d], state[a]), wide)
            for _, _, c, d in quads:
                state[c] = builder.add(state[c], state[d])
            for _, b, c, _ in quads:
                state[b] = rotate(builder.xor(state[b], state[c]), narrow)


def _prefetch(builder: Any, start: Any, offset: Any) -> None:
    """Request as many bytes from `start` on as one message per lane consumes.

    The lanes read eight places a kilobyte apart, which no processor's own prefetching follows.
    """
    kind = ir.FunctionType(ir.VoidType(), [start.type, _I32, _I32, _I32])
    prefetch = cgutils.get_or_insert_function(builder.module, kind, "llvm.prefetch.p0")
    ahead = builder.gep(start, [builder.mul(offset, _I64(_LANES))])
    for line in range(_LANES):
        address = builder.gep(ahead, [_I64(line * _MESSAGE_BYTES)])
        builder.call(prefetch, [address, _I32(0), _I32(3), _I32(1)])


def _store(builder: Any, chain: list[Any], out: Any, count: Any) -> None:
    """Write the values of the first `count` lanes, given one vector per word."""
    low, high = _transpose(builder, chain[:4]), _transpose(builder, chain[4:])
    for lane in range(_LANES):
        half = lane // 4 * 4
        mask = _WORDS([half + word % 4 + word // 4 * _LANES for word in range(8)])
        with builder.if_then(builder.icmp_signed(">", count, _I64(lane))):
            value = builder.shuffle_vector(low[lane % 4], high[lane % 4], mask)
            builder.store(value, builder.gep(builder.inttoptr(out, _WORDS.as_pointer()), [_I64(lane)]), align=1)


def _define_compress(function: Any) -> None:
    """Write the body of `_compress`."""
    builder = ir.IRBuilder(function.append_basic_block())
    address, count, size, counter, counter_step, first, last, out, ahead = function.args
    start = builder.inttoptr(address, _I8.as_pointer())
    used = [builder.select(builder.icmp_signed(">", count, _I64(lane)), _I64(lane), _I64(0)) for lane in range(_LANES)]
    lanes = [builder.gep(start, [builder.mul(lane, size)]) for lane in used]
    counters = builder.mul(_splat(builder, counter_step), _WORDS(list(range(_LANES))))
    counters = builder.add(counters, _splat(builder, counter))
    entry, loop, done = builder.block, function.append_basic_block(), function.append_basic_block()
    builder.branch(loop)

    builder.position_at_end(loop)
    offset, flags, chain = builder.phi(_I64), builder.phi(_I64), [builder.phi(_WORDS) for _ in range(8)]
    left = builder.sub(size, offset)
    ends = builder.icmp_signed("<=", left, _I64(_MESSAGE_BYTES))
    length = _splat(builder, builder.select(ends, left, _I64(_MESSAGE_BYTES)))
    domain = _splat(builder, builder.or_(flags, builder.select(ends, last, _I64(0))))
    state = [*chain, *(_WORDS(word) for word in _IV[:4]), counters, _WORDS(0), length, domain]
    message = _message(builder, lanes, offset)
    _prefetch(builder, builder.gep(start, [builder.mul(size, _I64(_LANES))]), offset)
    for number in range(7):
        if number == 3:  # a core has room for only about ten requests at once
            _prefetch(builder, builder.inttoptr(ahead, start.type), offset)
        _round(builder, state, message)
        message = [message[at] for at in _PERMUTATION]
    result = [builder.xor(state[row], state[row + 8]) for row in range(8)]
    before = (_I64(0), first, *(_WORDS(word) for word in _IV))
    after = (builder.add(offset, _I64(_MESSAGE_BYTES)), _I64(0), *result)
    for variable, initial, following in zip((offset, flags, *chain), before, after, strict=True):
        variable.add_incoming(initial, entry)
        variable.add_incoming(following, loop)
    builder.cbranch(ends, done, loop)

    builder.position_at_end(done)
    _store(builder, result, out, count)
    builder.ret_void()


@intrinsic
def _compress(
    context: Any,
    address: Any,
    count: Any,
    size: Any,
    counter: Any,
    counter_step: Any,
    first: Any,
    last: Any,
    out: Any,
    ahead: Any,
) -> Any:
    """Hash up to eight of `count` adjacent inputs of `size` bytes, each padded with zeros to whole messages.

    `first` and `last` are the flags of each input's first and last message. `out` may overlap the inputs.
    As many bytes as eight inputs have are prefetched from behind them, and from the address `ahead`.
    """

    def generate(context: Any, builder: Any, signature: Any, args: Any) -> None:
        kind = ir.FunctionType(ir.VoidType(), [_I64] * 9)
        function = cgutils.get_or_insert_function(builder.module, kind, "patchswarm_blake3_compress")
        if function.is_declaration:  # one copy per kernel keeps the compile time down
            function.linkage = "linkonce_odr"
            function.attributes.add("noinline")
            _define_compress(function)
        builder.call(function, args)

    return types.void(*[types.int64] * 9), generate


@intrinsic
def _padded(context: Any, address: Any, size: Any) -> Any:
    """Copy less than a leaf to the caller's stack, followed by zeros, and return the copy's address."""

    def generate(context: Any, builder: Any, signature: Any, args: Any) -> Any:
        copy = cgutils.alloca_once(builder, _I8, LEAF_BYTES)
        cgutils.memset(builder, copy, _I64(LEAF_BYTES), 0)
        cgutils.raw_memcpy(builder, copy, builder.inttoptr(args[0], _I8.as_pointer()), args[1], 1)
        return builder.ptrtoint(copy, _I64)

    return types.int64(types.int64, types.int64), generate


@helper
def values_bytes(size: Any) -> Any:
    """Return the bytes that the values of the leaves of `size` bytes take."""
    return max(1, (size + LEAF_BYTES - 1) // LEAF_BYTES) * VALUE_BYTES


@helper
def blake3_leaves(address: int, size: int, first_leaf: int, root: int, values: int) -> None:
    """Write the value of each leaf of the `size` bytes at `address` to `values`, which has `values_bytes(size)`.

    The bytes begin at leaf `first_leaf` of an input of less than 4 TiB, and only the input's last leaf may be short.
    Set `root` if and only if they are the whole input. Tiles of a multiple of 8 KiB use every lane.
    """
    blake3_leaves_fetching(address, size, first_leaf, root, values, address)


@leaf_kernel
def blake3_leaves_fetching(address: int, size: int, first_leaf: int, root: int, values: int, ahead: int) -> None:
    """Like `blake3_leaves`, but also prefetch the `size` bytes at the address `ahead`."""
    last = _LEAF_END | (_ROOT if root and size <= LEAF_BYTES else 0)
    whole, rest = size // LEAF_BYTES, size % LEAF_BYTES
    for leaf in range(0, whole, _LANES):
        start, out = address + leaf * LEAF_BYTES, values + leaf * VALUE_BYTES
        _compress(
            start, whole - leaf, LEAF_BYTES, first_leaf + leaf, 1, _LEAF_START, last, out, ahead + start - address
        )
    if rest or not size:
        start, out = _padded(address + whole * LEAF_BYTES, rest), values + whole * VALUE_BYTES
        _compress(start, 1, rest, first_leaf + whole, 1, _LEAF_START, last, out, start)


@leaf_kernel
def blake3_parents(children: int, pairs: int, root: int, values: int) -> None:
    """Write the value of each of `pairs` adjacent pairs of values to `values`, which may equal `children`.

    With `root`, the results are the digests of their trees.
    """
    last = _ROOT if root else 0
    for pair in range(0, pairs, _LANES):
        start, out = children + pair * _MESSAGE_BYTES, values + pair * VALUE_BYTES
        _compress(start, pairs - pair, _MESSAGE_BYTES, 0, 0, _PARENT, last, out, start + 2 * _LANES * _MESSAGE_BYTES)


@leaf_kernel
def blake3_join(values: int, count: int, root: int, out: int) -> None:
    """Write the value of the subtree over `count` values to `out`; with `root`, the digest. `values` is overwritten.

    The values are those of adjacent leaves, or of subtrees of one size, of which only the last may be smaller. A single
    value is copied, so it must have been made with the same `root`.
    """
    while count > 1:
        pairs = count // 2
        blake3_parents(values, pairs, np.int64(root != 0 and count == 2), values)
        if count & 1:
            copy_bytes(values + pairs * VALUE_BYTES, values + (count - 1) * VALUE_BYTES, VALUE_BYTES)
        count -= pairs
    copy_bytes(out, values, VALUE_BYTES)


@helper
def blake3_at(address: Any, size: Any, scratch: Any, out: Any) -> None:
    """Write the digest of the `size` bytes at `address` to `out`. `scratch` has `values_bytes(size)`."""
    blake3_leaves(address, size, np.int64(0), np.int64(1), scratch)
    blake3_join(scratch, values_bytes(size) // VALUE_BYTES, np.int64(1), out)
