"""XXH3-64 and XXH3-128 with the default secret and seed, for kernels, which cannot call the xxhash package.

The algorithm follows the xxHash specification, version 0.2.0. Inputs are addresses; see `kernels.memory`.
"""

# ruff: noqa: ARG001 - numba calls an intrinsic with arguments of which it only needs the types
from __future__ import annotations

from typing import Any, Final

import numpy as np
from llvmlite import ir  # type: ignore[import-untyped]
from numba import types

from ..kernels.bits import cgutils, intrinsic, leaf_kernel
from ..kernels.memory import array_at, load_at

GROUP_BYTES: Final = 1024
"""`absorb` takes a multiple of this. The specification calls it a block."""
SHORT_BYTES: Final = 240
"""Inputs up to this size have formulas of their own, and cannot be hashed in parts."""
STATE_WORDS: Final = 8

_SECRET: Final = bytes.fromhex(
    "b8fe6c3923a44bbe7c01812cf721ad1cded46de9839097db7240a4a4b7b3671fcb79e64eccc0e578825ad07dccff7221"
    "b8084674f743248ee03590e6813a264c3c2852bb91c300cb88d0658b1b532ea371644897a20df94e3819ef46a9deacd8"
    "a8fa763fe39c343ff9dcbbc7c70b4f1d8a51e04bcdb45931c89f7ec9d9787364eac5ac8334d3ebc3c581a0fffa1363eb"
    "170ddd51b7f0da49d316552629d4689e2b16be587d47a1fc8ff8b8d17ad031ce45cb3a8f95160428afd7fbcabb4b407e"
)
_KEY: Final = np.array([int.from_bytes(_SECRET[at : at + 8], "little") for at in range(len(_SECRET) - 7)], np.uint64)
"""The secret's 64-bit word at each byte offset."""

_U: Final = np.uint64
_P32_1, _P32_2, _P32_3 = _U(0x9E3779B1), _U(0x85EBCA77), _U(0xC2B2AE3D)
_P64_1, _P64_2, _P64_3 = _U(0x9E3779B185EBCA87), _U(0xC2B2AE3D27D4EB4F), _U(0x165667B19E3779F9)
_P64_4, _P64_5 = _U(0x85EBCA77C2B2AE63), _U(0x27D4EB2F165667C5)
_MIX_1, _MIX_2 = _U(0x165667919E3779F9), _U(0x9FB21C651E98DF25)
_LOW: Final = _U(0xFFFFFFFF)
_HALF: Final = _U(32)
_FIRST: Final = np.array([_P32_3, _P64_1, _P64_2, _P64_3, _P64_4, _P32_2, _P64_5, _P32_1], np.uint64)

_STRIPE: Final = 64
_AHEAD_BYTES: Final = 1024  # a processor's own read-ahead stops at every page
_I32, _I64, _I128 = ir.IntType(32), ir.IntType(64), ir.IntType(128)
_LANES: Final = ir.VectorType(_I64, STATE_WORDS)


def _all(value: int) -> Any:
    return ir.Constant(_LANES, [value] * STATE_WORDS)


def _keys(at: int) -> Any:
    return ir.Constant(_LANES, [int(_KEY[at + 8 * lane]) for lane in range(STATE_WORDS)])


def _load(builder: Any, address: Any) -> Any:
    return builder.load(builder.inttoptr(address, _LANES.as_pointer()), align=1)


def _accumulate(builder: Any, sums: Any, data: Any, keys: Any) -> Any:
    keyed = builder.xor(data, keys)
    product = builder.mul(builder.and_(keyed, _all(0xFFFFFFFF)), builder.lshr(keyed, _all(32)))
    neighbours = ir.Constant(ir.VectorType(_I32, STATE_WORDS), [lane ^ 1 for lane in range(STATE_WORDS)])
    return builder.add(sums, builder.add(product, builder.shuffle_vector(data, data, neighbours)))


def _state(context: Any, builder: Any, signature: Any, args: Any) -> Any:
    struct = cgutils.create_struct_proxy(signature.args[0])(context, builder, args[0])
    return builder.bitcast(struct.data, _LANES.as_pointer())


@intrinsic
def _add_group(typing_context: Any, state: Any, address: Any) -> Any:
    """Accumulate the 16 stripes (GROUP_BYTES) at `address`, and scramble the state."""

    def generate(context: Any, builder: Any, signature: Any, args: Any) -> Any:
        pointer, byte = _state(context, builder, signature, args), ir.IntType(8).as_pointer()
        kind = ir.FunctionType(ir.VoidType(), [byte, _I32, _I32, _I32])
        prefetch = cgutils.get_or_insert_function(builder.module, kind, "llvm.prefetch.p0")
        sums = builder.load(pointer, align=8)
        for stripe in range(GROUP_BYTES // _STRIPE):
            at = builder.add(args[1], _I64(stripe * _STRIPE))
            ahead = builder.inttoptr(builder.add(at, _I64(_AHEAD_BYTES)), byte)
            builder.call(prefetch, [ahead, _I32(0), _I32(3), _I32(1)])
            sums = _accumulate(builder, sums, _load(builder, at), _keys(8 * stripe))
        sums = builder.xor(builder.xor(sums, builder.lshr(sums, _all(47))), _keys(len(_SECRET) - _STRIPE))
        builder.store(builder.mul(sums, _all(int(_P32_1))), pointer, align=8)
        return context.get_dummy_value()

    return types.void(state, types.int64), generate


@intrinsic
def _product(typing_context: Any, left: Any, right: Any) -> Any:
    """Return the low and the high half of a 128-bit product."""
    pair = types.UniTuple(types.uint64, 2)  # type: ignore[no-untyped-call]

    def generate(context: Any, builder: Any, signature: Any, args: Any) -> Any:
        whole = builder.mul(builder.zext(args[0], _I128), builder.zext(args[1], _I128))
        halves = [builder.trunc(whole, _I64), builder.trunc(builder.lshr(whole, _I128(64)), _I64)]
        return context.make_tuple(builder, signature.return_type, halves)

    return pair(types.uint64, types.uint64), generate


@intrinsic
def _swapped(typing_context: Any, word: Any) -> Any:
    """Return a uint64 with its bytes in reverse order."""
    return types.uint64(types.uint64), lambda _context, builder, _signature, args: builder.bswap(args[0])


@intrinsic
def _stack_state(typing_context: Any) -> Any:
    """Return the address of room for a state on the calling kernel's stack."""

    def generate(context: Any, builder: Any, signature: Any, args: Any) -> Any:
        return builder.ptrtoint(cgutils.alloca_once(builder, _I64, size=STATE_WORDS), _I64)

    return types.int64(), generate


@leaf_kernel
def _fold(left: Any, right: Any) -> Any:
    """Return the XOR of both halves of a 128-bit product."""
    low, high = _product(left, right)
    return low ^ high


@leaf_kernel
def _avalanche(word: Any) -> Any:
    """Apply XXH3's final mix to a word."""
    word = (word ^ word >> _U(37)) * _MIX_1
    return word ^ word >> _HALF


@leaf_kernel
def _avalanche_xxh64(word: Any) -> Any:
    """Apply XXH64's final mix to a word."""
    word = (word ^ word >> _U(33)) * _P64_2
    word = (word ^ word >> _U(29)) * _P64_3
    return word ^ word >> _HALF


@leaf_kernel
def _mix16(address: Any, key: Any) -> Any:
    """Mix the 16 bytes at `address` with the secret from byte `key` on."""
    return _fold(load_at(address, _U) ^ _KEY[key], load_at(address + 8, _U) ^ _KEY[key + 8])


@leaf_kernel
def _three_bytes(address: Any, size: Any) -> Any:
    """Combine an input of one to three bytes with its length."""
    first, middle = load_at(address, np.uint8), load_at(address + (size >> 1), np.uint8)
    return load_at(address + size - 1, np.uint8) | _U(size) << _U(8) | first << _U(16) | middle << _U(24)


@leaf_kernel
def _short_64(address: Any, size: Any) -> Any:
    """Return XXH3-64 of the `size` bytes at `address`, at most SHORT_BYTES."""
    end, length = address + size, _U(size)
    if size == 0:
        return _avalanche_xxh64(_KEY[56] ^ _KEY[64])
    if size < 4:
        return _avalanche_xxh64((_KEY[0] ^ _KEY[4]) & _LOW ^ _three_bytes(address, size))
    if size <= 8:
        word = _KEY[8] ^ _KEY[16] ^ (load_at(end - 4, np.uint32) | load_at(address, np.uint32) << _HALF)
        word = (word ^ (word << _U(49) | word >> _U(15)) ^ (word << _U(24) | word >> _U(40))) * _MIX_2
        word = (word ^ (word >> _U(35)) + length) * _MIX_2
        return word ^ word >> _U(28)
    if size <= 16:
        low, high = _KEY[24] ^ _KEY[32] ^ load_at(address, _U), _KEY[40] ^ _KEY[48] ^ load_at(end - 8, _U)
        return _avalanche(length + _swapped(low) + high + _fold(low, high))
    total = length * _P64_1
    if size <= 128:
        for i in range((size + 31) // 32):
            total += _mix16(address + 16 * i, 32 * i) + _mix16(end - 16 * i - 16, 32 * i + 16)
        return _avalanche(total)
    for i in range(size // 16):
        total += _mix16(address + 16 * i, 16 * i if i < 8 else 16 * i - 125)
        if i == 7:
            total = _avalanche(total)
    return _avalanche(total + _mix16(end - 16, 119))


@leaf_kernel
def _mix32(low: Any, high: Any, first: Any, second: Any, key: Any) -> Any:
    """Mix the 16 bytes at each of the addresses `first` and `second` into both halves of a 128-bit sum."""
    low = low + _mix16(first, key) ^ load_at(second, _U) + load_at(second + 8, _U)
    high = high + _mix16(second, key + 16) ^ load_at(first, _U) + load_at(first + 8, _U)
    return low, high


@leaf_kernel
def _tiny_128(address: Any, size: Any) -> Any:
    """Return the low and the high half of XXH3-128 of the `size` bytes at `address`, at most 16."""
    end, length = address + size, _U(size)
    if size == 0:
        return _avalanche_xxh64(_KEY[64] ^ _KEY[72]), _avalanche_xxh64(_KEY[80] ^ _KEY[88])
    if size < 4:
        word = _three_bytes(address, size)
        turned = _swapped(word) >> _HALF
        turned = (turned << _U(13) | turned >> _U(19)) ^ _KEY[8] ^ _KEY[12]
        return _avalanche_xxh64((_KEY[0] ^ _KEY[4]) & _LOW ^ word), _avalanche_xxh64(turned & _LOW)
    if size <= 8:
        word = _KEY[16] ^ _KEY[24] ^ (load_at(address, np.uint32) | load_at(end - 4, np.uint32) << _HALF)
        low, high = _product(word, _P64_1 + (length << _U(2)))
        high += low << _U(1)
        low ^= high >> _U(3)
        low = (low ^ low >> _U(35)) * _MIX_2
        return low ^ low >> _U(28), _avalanche(high)
    last = load_at(end - 8, _U)
    low, high = _product(_KEY[32] ^ _KEY[40] ^ load_at(address, _U) ^ last, _P64_1)
    last ^= _KEY[48] ^ _KEY[56]
    high += last + (last & _LOW) * (_P32_2 - _U(1))
    low, carry = _product(low + (length - _U(1) << _U(54)) ^ _swapped(high), _P64_2)
    return _avalanche(low), _avalanche(carry + high * _P64_2)


@leaf_kernel
def _short_128(address: Any, size: Any) -> Any:
    """Return the low and the high half of XXH3-128 of the `size` bytes at `address`, at most SHORT_BYTES."""
    if size <= 16:
        return _tiny_128(address, size)
    end, length = address + size, _U(size)
    low, high = length * _P64_1, _U(0)
    if size <= 128:
        for i in range((size - 1) // 32, -1, -1):
            low, high = _mix32(low, high, address + 16 * i, end - 16 * i - 16, 32 * i)
    else:
        for i in range(size // 32):
            low, high = _mix32(low, high, address + 32 * i, address + 32 * i + 16, 32 * i if i < 4 else 32 * i - 125)
            if i == 3:
                low, high = _avalanche(low), _avalanche(high)
        low, high = _mix32(low, high, end - 16, end - 32, np.int64(103))
    return _avalanche(low + high), _U(0) - _avalanche(low * _P64_1 + high * _P64_4 + length * _P64_2)


@leaf_kernel
def begin(state: Any) -> None:
    """Prepare `state` (8,) uint64 for an input of more than SHORT_BYTES that is hashed in parts."""
    for lane in range(STATE_WORDS):
        state[lane] = _FIRST[lane]


@leaf_kernel
def absorb(state: Any, address: Any, size: Any) -> None:
    """Hash the `size` bytes at `address`, a multiple of GROUP_BYTES. Leave the last 64 bytes to `finish_128`."""
    for at in range(address, address + size, GROUP_BYTES):
        _add_group(state, at)


@leaf_kernel
def _absorb_last(state: Any, address: Any, size: Any) -> None:
    """Accumulate the input's last `size` bytes at `address`. The 64 bytes before their end must be readable."""
    whole = (size - 1) // GROUP_BYTES * GROUP_BYTES
    absorb(state, address, whole)
    stripes = (size - 1 - whole) // _STRIPE
    for stripe in range(stripes + 1):
        at = address + whole + stripe * _STRIPE if stripe < stripes else address + size - _STRIPE
        key = 8 * stripe if stripe < stripes else 121
        for lane in range(STATE_WORDS):
            data = load_at(at + 8 * lane, _U)
            keyed = data ^ _KEY[key + 8 * lane]
            state[lane ^ 1] += data
            state[lane] += (keyed & _LOW) * (keyed >> _HALF)


@leaf_kernel
def _merge(state: Any, total: Any, key: Any) -> Any:
    """Fold the accumulators into 64 bits, starting from `total` and with the secret from byte `key` on."""
    for lane in range(0, STATE_WORDS, 2):
        total += _fold(state[lane] ^ _KEY[key + 8 * lane], state[lane + 1] ^ _KEY[key + 8 * lane + 8])
    return _avalanche(total)


@leaf_kernel
def _store_128(out: Any, low: Any, high: Any) -> None:
    """Write a digest to the 16 bytes at `out`, in big-endian order."""
    words = array_at(out, 2, _U)
    words[0], words[1] = _swapped(high), _swapped(low)


@leaf_kernel
def finish_128(state: Any, address: Any, size: Any, total: Any, out: Any) -> None:
    """Hash the `size` bytes at `address`, which end an input of `total` bytes, to the 16 bytes at `out`.

    If `size` is below 64, the bytes before `address` must be the input's preceding ones.
    """
    _absorb_last(state, address, size)
    _store_128(
        out, _merge(state, _U(total) * _P64_1, np.int64(11)), _merge(state, ~(_U(total) * _P64_2), np.int64(117))
    )


@leaf_kernel
def xxh3_128(address: Any, size: Any, out: Any) -> None:
    """Write XXH3-128 of the `size` bytes at `address` to the 16 bytes at `out`."""
    if size <= SHORT_BYTES:
        low, high = _short_128(address, size)
        _store_128(out, low, high)
    else:
        state = array_at(_stack_state(), STATE_WORDS, _U)
        begin(state)
        finish_128(state, address, size, size, out)


@leaf_kernel
def xxh3_64(address: Any, size: Any) -> Any:
    """Return XXH3-64 of the `size` bytes at `address`, as uint64."""
    if size <= SHORT_BYTES:
        return _short_64(address, size)
    state = array_at(_stack_state(), STATE_WORDS, _U)
    begin(state)
    _absorb_last(state, address, size)
    return _merge(state, _U(size) * _P64_1, np.int64(11))
