"""Load or compile every kernel for every element width, so that no patch waits for the compiler."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any

import numpy as np

from .format import ulp
from .kernels.kernel_cache import KernelCache
from .signatures import signatures


def warm_up(compiling: Callable[[], None] = lambda: None) -> None:
    """Load every kernel that chunks may need from the cache on disk, or compile it.

    `compiling` is called when the first is not on disk: the others will not be there either.
    """
    told = False
    for kernel, signature in signatures():
        kernel.compile(signature)
        if kernel.stats.cache_misses and not told:
            told = True
            compiling()
    ulp.pack_nibbles(np.zeros(2, np.uint8))  # numba imports more when a kernel is called for the first time


def store_kernels(more: Iterable[tuple[Any, tuple[Any, ...]]] = ()) -> str:
    """Compile every kernel and `more` (kernel, signature) pairs into the disk cache, without running any.

    Returns a summary. Raises OSError if a kernel could not be stored.
    """
    compiled = False
    for kernel, signature in (*signatures(), *more):
        kernel.compile(signature)
        if kernel.stats.cache_misses:
            compiled = True
            if KernelCache(kernel.py_func).load_overload(signature, kernel.targetctx) is None:
                raise OSError("the kernel cache is read-only or full: set NUMBA_CACHE_DIR to a writable directory")
    return f"compiled into {ulp.spread_nibbles.stats.cache_path}" if compiled else "already compiled"
