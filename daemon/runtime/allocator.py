"""Tune the C allocator and Python's garbage collector for a long-running process."""

from __future__ import annotations

import ctypes
import gc
from typing import Final

_M_TRIM_THRESHOLD: Final = -1
_M_MMAP_THRESHOLD: Final = -3

KEPT_BYTES: Final = 32 * 1024 * 1024
"""So much that is free may stay with each of the allocator's arenas: what `Traffic` lets wait for the store."""

LARGE_BYTES: Final = 8 * 1024 * 1024
"""What is as large as this comes from the system each time and goes back to it: twice the largest chunk."""


def keep_freed() -> bool:
    """Let buffers of chunks be allocated where others were freed. Returns whether the C library can do it: glibc can.

    It gives all beyond a few MiB back to the system otherwise, and takes it again for the next chunk, page by page,
    which costs as much as sealing the chunk does.
    """
    try:
        mallopt = ctypes.CDLL(None).mallopt
    except AttributeError:
        return False
    return bool(mallopt(_M_MMAP_THRESHOLD, LARGE_BYTES)) and bool(mallopt(_M_TRIM_THRESHOLD, KEPT_BYTES))


def keep_loaded() -> None:
    """Take modules and kernels out of the garbage collector's rounds.

    Looking through a hundred and fifty thousand objects that stay stops every thread for a tenth of a second, several
    times in a publish.
    """
    gc.collect()
    gc.freeze()
