"""Join large buffers into a bytes object without the GIL, which `bytes.join` holds for anything but large bytes."""

from __future__ import annotations

import ctypes
from collections.abc import Sequence
from typing import Any, Final

import numpy as np

from ._memory import address_of, copy_bytes
from .bits import leaf_kernel

_LARGE_BYTES: Final = 32 << 10

# With a null pointer, this returns a bytes object that its creator may fill before anyone else sees it.
_unfilled: Final = ctypes.PYFUNCTYPE(ctypes.py_object, ctypes.c_void_p, ctypes.c_ssize_t)(
    ("PyBytes_FromStringAndSize", ctypes.pythonapi)
)


def joined(parts: Sequence[bytes | memoryview]) -> bytes:
    """Return the same as `b"".join(parts)`, for contiguous parts of bytes."""
    sizes = [len(part) for part in parts]
    if sum(sizes) <= _LARGE_BYTES * len(parts):
        return b"".join(parts)
    out: bytes = _unfilled(None, sum(sizes))
    target, *starts = (address_of(np.frombuffer(each, np.uint8)) for each in (out, *parts))
    copy_parts(np.array((starts, sizes), np.int64), target)
    return out


@leaf_kernel
def copy_parts(parts: Any, target: int) -> None:
    """Copy the ranges with addresses `parts[0]` and sizes `parts[1]`, one behind the other."""
    for number in range(parts.shape[1]):
        copy_bytes(target, parts[0, number], parts[1, number])
        target += parts[1, number]
