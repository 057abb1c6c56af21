"""Tune the C allocator and Python's garbage collector for a long-running process."""

from __future__ import annotations

import contextlib
import ctypes
import gc
import importlib
import os
import resource
import threading
from collections.abc import Iterator
from typing import Final

from ...storage.limits import STACK_BYTES, affordable_threads, soft_limit, usable_threads

_M_TRIM_THRESHOLD: Final = -1
_M_MMAP_THRESHOLD: Final = -3
_M_ARENA_MAX: Final = -8
_BLAS_THREADS: Final = "OPENBLAS_NUM_THREADS"

KEPT_BYTES: Final = 32 * 1024 * 1024
"""The free memory that each malloc arena may keep. It equals the size of `ChunkIo`'s write queue."""

LARGE_BYTES: Final = 8 * 1024 * 1024
"""Allocations of this size or more use mmap, and return to the system when freed. It is twice the largest chunk."""

_MOST_ARENAS: Final = 16
"""The limit on malloc arenas, as on two cores. Each keeps its free memory, and most allocations hold the GIL anyway."""

TRIM_S: Final = 60.0


def fit_limits(*, runs_programs: bool) -> None:
    """Keep libraries from taking memory, address space or threads for each core. Call it before numpy is imported.

    For each core, glibc reserves up to eight arenas of 64 MiB, and OpenBLAS starts a thread with 40 MiB that we never
    use. With `runs_programs`, the environment stays as it is, because the user's trainer or engine inherits it.
    """
    is_tight = soft_limit(resource.RLIMIT_AS)
    if is_tight or "MALLOC_ARENA_MAX" not in os.environ:
        with contextlib.suppress(AttributeError):  # not glibc
            ctypes.CDLL(None).mallopt(_M_ARENA_MAX, min(affordable_threads(), 8 * usable_threads(), _MOST_ARENAS))
    if is_tight:
        threading.stack_size(STACK_BYTES)  # instead of `ulimit -s`, which clusters often raise
    if affordable_threads() < len(os.sched_getaffinity(0)) and _BLAS_THREADS not in os.environ:
        os.environ[_BLAS_THREADS] = "1"
        if runs_programs:
            importlib.import_module("numpy")
            del os.environ[_BLAS_THREADS]


def keep_freed() -> bool:
    """Make malloc keep freed chunk buffers for reuse. Return whether the C library supports that, as glibc does.

    By default, it returns all but a few MiB to the system and faults the pages in again for the next chunk. That costs
    as much as encrypting the chunk.
    """
    try:
        mallopt = ctypes.CDLL(None).mallopt
    except AttributeError:
        return False
    return bool(mallopt(_M_MMAP_THRESHOLD, LARGE_BYTES)) and bool(mallopt(_M_TRIM_THRESHOLD, KEPT_BYTES))


@contextlib.contextmanager
def trimming(interval_s: float = TRIM_S) -> Iterator[None]:
    """Return malloc's free pages to the system from time to time, on a thread, if the C library can.

    By itself it returns only the end of a heap. The gaps between lasting objects would grow with every version.
    """

    def trim() -> None:
        with contextlib.suppress(AttributeError):  # not glibc
            while not ended.wait(interval_s):
                ctypes.CDLL(None).malloc_trim(0)

    ended = threading.Event()
    threading.Thread(target=trim, name="trim", daemon=True).start()
    try:
        yield
    finally:
        ended.set()


def keep_loaded() -> None:
    """Exclude the loaded modules and kernels from garbage collection.

    Scanning 150,000 permanent objects stops every thread for a tenth of a second, several times in a publish.
    """
    gc.collect()
    gc.freeze()
