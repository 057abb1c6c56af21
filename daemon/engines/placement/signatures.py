"""List the placement kernels with their argument types, so that `patchswarm compile` covers the engine plugins."""

from __future__ import annotations

from typing import Any

from numba import types

from . import kernels
from .sums import numba_kernel


def signatures() -> list[tuple[Any, tuple[Any, ...]]]:
    """Return the (kernel, argument types) pairs that the modules' `warm_up` functions load."""
    number, vector, table = types.int64, types.int64[::1], types.int64[:, ::1]
    return [
        (kernels.locate, (table, table, table, *[vector] * 5)),
        (kernels.exchange, (number, number, vector, number, number)),
        (kernels.gather, (vector, number, vector)),
        (numba_kernel.add_sums, (table, vector, types.uint64[::1])),
    ]
