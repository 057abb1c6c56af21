"""Load or compile every kernel of the codec in this process, so that no patch waits for the compiler.

Benchmarks and tests do so. A daemon does not wait for all kernels: see `daemon/node/kernel_loader.py`.
"""

from __future__ import annotations

from collections.abc import Callable

import numpy as np

from .format import ulp
from .signatures import signatures


def warm_up(compiling: Callable[[], None] = lambda: None) -> None:
    """Load every kernel that chunks may need from the cache on disk, or compile it.

    `compiling` is called if the first kernel is not on disk, since the others will then be missing too.
    """
    told = False
    for kernel, signature in signatures():
        kernel.compile(signature)
        if kernel.stats.cache_misses and not told:
            told = True
            compiling()
    ulp.pack_nibbles(np.zeros(2, np.uint8))  # numba imports more when a kernel is called for the first time
