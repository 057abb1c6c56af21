"""Map each element kind to ordered integers, so that a change is a number of steps (ULPs).

A float's bits, read as sign and magnitude, map to a monotone two's complement integer by flipping the magnitude bits of
negative values: ``y = x ^ (flip if x has its sign bit else 0)``. The map is its own inverse and a bijection over all
bit patterns, so NaN payloads, infinities and both zeros survive. Integers and the unsigned E8M0 are already ordered:
their flip is 0, and a step is the wrapping difference. Packed nibbles are unpacked to the upper halves of bytes.
"""

from __future__ import annotations

from dataclasses import dataclass
from functools import cache
from typing import Any

import numpy as np
from numpy.typing import NDArray

from ...dtypes import BITS, FLOAT_FIELDS, Kind
from ..kernels.bits import helper, kernel

_SIGNED = frozenset({Kind.I4, Kind.I8, Kind.I16, Kind.I32, Kind.I64})
LEVELS = 256  # classes of the old value that band cuts may fall between


@dataclass(frozen=True, slots=True)
class Order:
    """The constants that kernels need for one element kind. The NumPy scalars have the type `dtype`."""

    dtype: np.dtype[Any]  # unsigned elements the kernels see: uint8 (also for nibbles), uint16, uint32, uint64
    flip: Any  # bits flipped when the sign bit is set
    key_mask: Any  # bits of a value that decide its band: the magnitude of a float, all of an integer
    key_low: Any  # key of level 0
    level_shift: Any  # level = ((value & key_mask) - key_low) >> level_shift, below 256
    step_shift: int  # steps are multiples of 1 << step_shift: 4 for nibbles, else 0
    step_bits: int  # significant bits of a step: the element's width


@cache
def order_of(kind: Kind) -> Order:
    """Return the constants of `kind`.

    A level is the top eight bits of a float's magnitude or of an integer. For BF16 and F32, that is the exponent.
    """
    bits = BITS[kind]
    packed = bits < 8
    width = 8 if packed else bits
    dtype = np.dtype(f"u{width // 8}")
    full = (1 << width) - 1 if not packed else 0xF0
    sign = 1 << (width - 1)
    if kind in FLOAT_FIELDS and kind is not Kind.F8_E8M0:
        magnitude = full & ~sign
        flip, mask, low = magnitude, magnitude, 0
        level_shift = max(4 if packed else 0, width - 9)
    else:
        flip, mask = 0, full
        low = sign if kind in _SIGNED else 0
        level_shift = 4 if packed else width - 8
    scalar = dtype.type
    return Order(
        dtype,
        scalar(flip),
        scalar(mask),
        scalar(low),
        scalar(level_shift),
        4 if packed else 0,
        bits,
    )


@kernel
def spread_nibbles(packed: Any, out: Any) -> None:
    """Unpack the bytes `packed` (n,) to `out` (2n,), low nibble first, each into the upper half of a byte."""
    for i in range(packed.size):
        byte = np.int64(packed[i])
        out[2 * i] = (byte << 4) & 0xF0
        out[2 * i + 1] = byte & 0xF0


@kernel
def join_nibbles(elements: Any, out: Any) -> None:
    """Pack `elements` (2n,) to the bytes `out` (n,). This is the inverse of `spread_nibbles`."""
    for i in range(out.size):
        out[i] = (np.int64(elements[2 * i]) >> 4) | np.int64(elements[2 * i + 1])


def frozen(values: NDArray[Any]) -> NDArray[Any]:
    """Return a read-only view, because kernels are compiled only for read-only inputs."""
    out = values.view()
    out.setflags(write=False)
    return out


def unpack_nibbles(packed: NDArray[np.uint8]) -> NDArray[np.uint8]:
    """Return the nibbles of `packed` (n,) as (2n,) uint8, low nibble first, each in the upper half of a byte."""
    out = np.empty(packed.size * 2, np.uint8)
    spread_nibbles(frozen(packed), out)
    return out


def pack_nibbles(elements: NDArray[np.uint8]) -> NDArray[np.uint8]:
    """Return `elements` (2n,) as packed bytes (n,). This is the inverse of `unpack_nibbles`."""
    out = np.empty(elements.size // 2, np.uint8)
    join_nibbles(frozen(elements), out)
    return out


@helper
def ordered(value: Any, flip: Any, size: Any) -> Any:
    """Map a value of `size` bytes to its ordered integer, or back. Only the low `size` bytes of the result count."""
    sign = (np.int64(value) << np.int64(64 - 8 * size)) >> np.int64(63)
    return np.int64(value) ^ (np.int64(flip) & sign)


@helper
def step_between(old: Any, new: Any, flip: Any, step_shift: Any, size: Any) -> Any:
    """Return the signed number of steps from `old` to `new`, wrapped to the width of `size` bytes."""
    away = np.int64(64 - 8 * size)
    return ((ordered(new, flip, size) - ordered(old, flip, size)) << away) >> (away + step_shift)


@kernel
def zigzag_steps(old: Any, new: Any, flip: Any, step_shift: Any, out: Any) -> None:
    """Set out[i] to the zigzagged step from old[i] to new[i]. All arrays are (n,) of one unsigned dtype."""
    size = old.itemsize
    sign = np.int64(8 * size - 1)
    unit = np.int64(1) << step_shift
    for i in range(old.size):
        step = step_between(old[i], new[i], flip, step_shift, size) << step_shift
        out[i] = ((step << np.int64(1)) ^ (step >> sign)) & ~(unit - 1)


@kernel
def unzigzag_steps(old: Any, zigzag: Any, flip: Any, step_shift: Any, out: Any) -> None:
    """Set out[i] to old[i] moved by the step zigzag[i]. This is the inverse of `zigzag_steps`."""
    size = old.itemsize
    sign = np.int64(1) << np.int64(8 * size - 1)
    bits = np.int64(-1) if size == 8 else (np.int64(1) << np.int64(8 * size)) - np.int64(1)
    unit = np.int64(1) << step_shift
    for i in range(old.size):
        z = np.int64(zigzag[i]) & bits
        half = np.int64(np.uint64(z) >> np.uint64(1))
        step = half & ~(unit - 1)
        if z & unit:
            step = ~half & ~(unit - 1)
        place = ordered(old[i], flip, size) + step
        if place & sign:
            place ^= np.int64(flip)
        out[i] = place


def elements_of(data: NDArray[np.uint8], order: Order) -> NDArray[Any]:
    """Return contiguous bytes as read-only elements. They are copied only if they are unaligned or packed."""
    if order.step_shift:
        out: NDArray[Any] = unpack_nibbles(data)
    else:
        out = data.view(order.dtype)
        if not out.flags.aligned:
            out = out.copy()
    return frozen(out)


def bytes_of(elements: NDArray[Any], order: Order) -> NDArray[np.uint8]:
    """Return the bytes of contiguous elements. This is the inverse of `elements_of`."""
    return pack_nibbles(elements) if order.step_shift else elements.view(np.uint8)
