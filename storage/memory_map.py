"""Map files without keeping them open. Python's `mmap` holds a descriptor for each mapping before 3.13."""

from __future__ import annotations

import ctypes
import mmap
import os
import weakref
from functools import cache, lru_cache
from pathlib import Path
from typing import Final

import numpy as np
from numpy.typing import NDArray

from .limits import exhaustion

_LIBC: Final = ctypes.CDLL(None, use_errno=True)
_LIBC.mmap.argtypes = (ctypes.c_void_p, ctypes.c_size_t, ctypes.c_int, ctypes.c_int, ctypes.c_int, ctypes.c_int64)
_LIBC.mmap.restype = ctypes.c_ssize_t
_LIBC.munmap.argtypes = (ctypes.c_void_p, ctypes.c_size_t)
_LIBC.madvise.argtypes = (ctypes.c_void_p, ctypes.c_size_t, ctypes.c_int)
_NO_FILE: Final = [b"00:00", b"0"]  # proc_pid_maps(5): device and inode
_POPULATE_WRITE: Final = 23  # madvise(2), since Linux 5.14

FAULTS: Final = (ctypes.c_int64 * 2)()
"""How often the SIGBUS handler has begun, and how often it has finished putting a zero page into a mapping."""

_DEFAULT_MAP_COUNT: Final = 65530
_LIVE: Final[weakref.WeakSet[_Mapping]] = weakref.WeakSet()


class _Mapping:
    """The base object of a mapped array. It unmaps the memory when the last view is gone."""

    def __init__(self, address: int, size: int, *, writable: bool) -> None:
        self.__array_interface__ = {"version": 3, "shape": (size,), "typestr": "|u1", "data": (address, not writable)}
        self.start, self.end = address, address + size
        self.intact_at = FAULTS[1]  # the number of faults that are known not to have affected it
        weakref.finalize(self, _LIBC.munmap, address, size).atexit = False  # threads may still read at exit
        _LIVE.add(self)


@cache
def mapping_limit() -> int:
    """Return how many mappings Linux allows a process."""
    try:
        return int(Path("/proc/sys/vm/max_map_count").read_bytes())
    except (OSError, ValueError):
        return _DEFAULT_MAP_COUNT


def spare_mappings() -> int:
    """Return how many more files this process should keep mapped. Three eighths of its limit are left to other uses."""
    return mapping_limit() * 5 // 8 - len(_LIVE)


def map_array(fd: int, size: int, *, writable: bool) -> NDArray[np.uint8]:
    """Return a shared mapping of a file's first `size` bytes. `fd` may be closed afterwards. Raises OSError."""
    address = _LIBC.mmap(None, size, mmap.PROT_READ | (mmap.PROT_WRITE if writable else 0), mmap.MAP_SHARED, fd, 0)
    if address == -1:
        error = OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
        raise OSError(error.errno, exhaustion(error) or error.strerror)
    return np.asarray(_Mapping(address, size, writable=writable))


def shows_zeros(view: NDArray[np.uint8]) -> bool:
    """Return whether the mapping behind a view has zeros in place of a page that could not be read or written."""
    mapping: object = view
    while isinstance(mapping, np.ndarray):
        mapping = mapping.base
    finished, begun = FAULTS[1], FAULTS[0]
    if not isinstance(mapping, _Mapping) or mapping.intact_at == begun:
        return False
    ranges = _anonymous_ranges(begun if begun == finished else object())
    if ((ranges[:, 0] < mapping.end) & (ranges[:, 1] > mapping.start)).any():
        return True
    mapping.intact_at = finished
    return False


@lru_cache(maxsize=1)
def _anonymous_ranges(_faults: object) -> NDArray[np.uint64]:
    """Return the start and end of each range of this process's memory that no file backs."""
    rows = (line.split() for line in Path("/proc/self/maps").read_bytes().splitlines())
    return np.array([[int(each, 16) for each in row[0].split(b"-")] for row in rows if row[3:5] == _NO_FILE], np.uint64)


def prefault(address: int, size: int) -> None:
    """Map the pages of a range that is about to be overwritten, in one call instead of one fault per page.

    This is only a hint. Where the kernel refuses it, the writes fault as usual.
    """
    start = address - address % mmap.PAGESIZE
    _LIBC.madvise(start, address + size - start, _POPULATE_WRITE)
