"""Let a kernel call Python for a rare part of its work, and take the GIL only for that."""

# ruff: noqa: ARG001 - numba needs only the types of an intrinsic's arguments
# mypy: allow-untyped-decorators
from __future__ import annotations

import ctypes
from collections.abc import Callable
from typing import Any, Final

import numpy as np
from llvmlite import ir  # type: ignore[import-untyped]
from numba import types
from numpy.typing import NDArray

from ...protocol.codec.kernels.bits import intrinsic

_FUNCTION: Final = ctypes.CFUNCTYPE(ctypes.c_int64, *[ctypes.c_int64] * 5)
_MEMORY: Final = ctypes.c_char * (1 << 30)  # ctypes would make a new class for each size

Convert = Callable[[int, NDArray[np.uint8], NDArray[np.uint8]], int]
"""Takes a number, the bytes to read and the bytes to write, and keeps neither. Returns a number of at least 0."""


class Callback:
    """Gives a Python function an `address` for `call_back`. One thread uses it at a time."""

    def __init__(self, convert: Convert) -> None:
        errors = self._errors = list[BaseException]()

        def guarded(number: int, source: int, size: int, target: int, room: int) -> int:
            try:
                return convert(number, _bytes_at(source, size), _bytes_at(target, room))
            except BaseException as error:  # it cannot pass through the kernel
                errors.append(error)
                return -1

        self._function = _FUNCTION(guarded)
        self.address = ctypes.cast(self._function, ctypes.c_void_p).value or 0

    def check(self) -> None:
        """Raise what the function has raised since the last check."""
        if self._errors:
            raise self._errors.pop()


def _bytes_at(address: int, size: int) -> NDArray[np.uint8]:
    return np.frombuffer(memoryview(_MEMORY.from_address(address)), np.uint8, size)


@intrinsic
def call_back(typing_context: Any, function: Any, number: Any, source: Any, size: Any, target: Any, room: Any) -> Any:
    """Call a `Callback` with `size` bytes at `source` and `room` bytes at `target`. Returns -1 if it has raised."""

    def generate(context: Any, builder: Any, signature: Any, args: Any) -> Any:
        word = ir.IntType(64)
        return builder.call(builder.inttoptr(args[0], ir.FunctionType(word, [word] * 5).as_pointer()), args[1:])

    return types.int64(*[types.int64] * 6), generate
