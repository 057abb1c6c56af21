"""Let kernels reach memory by its address, so that one call can work on many files and buffers.

Nothing here checks a bound. The caller of a kernel validates every range, and keeps the arrays that own the memory
alive until the call returns.
"""

# ruff: noqa: ARG001 - numba calls an intrinsic with arguments of which it only needs the types
from __future__ import annotations

from typing import Any

import numpy as np
from llvmlite import ir  # type: ignore[import-untyped]
from numba import types
from numba.np import arrayobj as numba_arrays
from numpy.typing import NDArray

from .bits import cgutils, helper, intrinsic, leaf_kernel

_arrays: Any = numba_arrays
_BYTES = ir.IntType(8).as_pointer()


def address_of(array: NDArray[Any]) -> int:
    """Return the address of an array's first element. Inside a kernel, use `start_of`."""
    return int(array.__array_interface__["data"][0])


@intrinsic
def start_of(typing_context: Any, array: Any) -> Any:
    """Return the address of an array's first element, as int64."""

    def generate(context: Any, builder: Any, signature: Any, args: Any) -> Any:
        struct = cgutils.create_struct_proxy(signature.args[0])(context, builder, args[0])
        return builder.ptrtoint(struct.data, ir.IntType(64))

    return types.int64(array), generate


def _array_at(*, readonly: bool) -> Any:
    def at(typing_context: Any, address: Any, count: Any, like: Any) -> Any:
        kind = types.Array(like.dtype, 1, "C", readonly=readonly)

        def generate(context: Any, builder: Any, signature: Any, args: Any) -> Any:
            array = context.make_array(kind)(context, builder)
            size = context.get_constant(types.intp, kind.dtype.bitwidth // 8)
            data = builder.inttoptr(args[0], array.data.type)
            _arrays.populate_array(array, data=data, shape=[args[1]], strides=[size], itemsize=size, meminfo=None)
            return array._getvalue()  # noqa: SLF001

        return kind(types.int64, types.int64, like), generate

    return intrinsic(at)


array_at: Any = _array_at(readonly=False)
"""array_at(address, count, like) is an array of `count` elements with the dtype of `like`, an array or a numpy type.

It owns nothing, so using it counts no references. x86-64 and AArch64 allow the address to be unaligned.
"""

frozen_at: Any = _array_at(readonly=True)
"""The same as `array_at`, but read-only."""


@intrinsic
def copy_bytes(typing_context: Any, target: Any, source: Any, size: Any) -> Any:
    """Copy `size` bytes from one address to another. The ranges may overlap."""

    def generate(context: Any, builder: Any, signature: Any, args: Any) -> Any:
        cgutils.raw_memmove(builder, builder.inttoptr(args[0], _BYTES), builder.inttoptr(args[1], _BYTES), args[2], 1)
        return context.get_dummy_value()

    return types.void(types.int64, types.int64, types.int64), generate


@intrinsic
def load_at(typing_context: Any, address: Any, like: Any) -> Any:
    """Load an integer of the NumPy type `like` from an address of any alignment, as uint64."""

    def generate(context: Any, builder: Any, signature: Any, args: Any) -> Any:
        value = builder.load(builder.inttoptr(args[0], ir.IntType(like.dtype.bitwidth).as_pointer()), align=1)
        return value if like.dtype.bitwidth == 64 else builder.zext(value, ir.IntType(64))

    return types.uint64(types.int64, like), generate


@helper
def element_at(address: Any, width: Any) -> Any:
    """Load the element of `width` bytes at `address`, as uint64."""
    if width == 2:
        return load_at(address, np.uint16)
    if width == 1:
        return load_at(address, np.uint8)
    return load_at(address, np.uint32) if width == 4 else load_at(address, np.uint64)


@leaf_kernel
def store_element(address: Any, width: Any, value: Any) -> None:
    """Store `value` as an element of `width` bytes at `address`."""
    if width == 2:
        array_at(address, 1, np.uint16)[0] = value
    elif width == 1:
        array_at(address, 1, np.uint8)[0] = value
    elif width == 4:
        array_at(address, 1, np.uint32)[0] = value
    else:
        array_at(address, 1, np.uint64)[0] = value
