"""The released `store_kernels`, as a wrapper of the compiler processes."""

from __future__ import annotations

from collections.abc import Iterable
from itertools import starmap
from typing import Any

from ..runtime.compiler import CompilerError, Variant, all_variants, store_all


def store_kernels(more: Iterable[tuple[Any, tuple[Any, ...]]] = ()) -> str:
    """Compile every kernel and `more` (kernel, signature) pairs into the disk cache, without running any.

    Returns a summary. Raises OSError if a kernel could not be stored.
    """
    try:
        return store_all([*all_variants(), *starmap(Variant, more)])
    except CompilerError as error:
        raise OSError(str(error)) from None
