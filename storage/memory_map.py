"""Map files without keeping them open. Python's `mmap` holds a descriptor for each mapping before 3.13."""

from __future__ import annotations

import ctypes
import mmap
import os
import weakref
from typing import Final

import numpy as np
from numpy.typing import NDArray

_LIBC: Final = ctypes.CDLL(None, use_errno=True)
_LIBC.mmap.argtypes = (ctypes.c_void_p, ctypes.c_size_t, ctypes.c_int, ctypes.c_int, ctypes.c_int, ctypes.c_int64)
_LIBC.mmap.restype = ctypes.c_ssize_t
_LIBC.munmap.argtypes = (ctypes.c_void_p, ctypes.c_size_t)
_LIBC.madvise.argtypes = (ctypes.c_void_p, ctypes.c_size_t, ctypes.c_int)
_POPULATE_WRITE: Final = 23  # madvise(2), since Linux 5.14


class _Mapping:
    """The base object of a mapped array. It unmaps the memory when the last view is gone."""

    def __init__(self, address: int, size: int, *, writable: bool) -> None:
        self.__array_interface__ = {"version": 3, "shape": (size,), "typestr": "|u1", "data": (address, not writable)}
        weakref.finalize(self, _LIBC.munmap, address, size).atexit = False  # threads may still read at exit


def map_array(fd: int, size: int, *, writable: bool) -> NDArray[np.uint8]:
    """Return a shared mapping of a file's first `size` bytes. `fd` may be closed afterwards. Raises OSError."""
    address = _LIBC.mmap(None, size, mmap.PROT_READ | (mmap.PROT_WRITE if writable else 0), mmap.MAP_SHARED, fd, 0)
    if address == -1:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return np.asarray(_Mapping(address, size, writable=writable))


def prefault(address: int, size: int) -> None:
    """Map the pages of a range that is about to be overwritten, in one call instead of one fault per page.

    This is only a hint. Where the kernel refuses it, the writes fault as usual.
    """
    start = address - address % mmap.PAGESIZE
    _LIBC.madvise(start, address + size - start, _POPULATE_WRITE)
