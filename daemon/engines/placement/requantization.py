"""Decide which FP8 scales let an engine keep the stored weights, instead of requantizing them.

DeepGEMM needs block scales that are powers of two. The engines derive them from each block's peak, even if the stored
ones would do, so one new value could change a whole block. The plugins have them skip that for such scales.

Per-tensor kernels need one scale for a fused layer, so the engines requantize its parts to their largest scale. That
loses bits, which a relative delta would need, unless the parts already share their scale.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

import torch

SHARED_EXPONENTS: Final = -14, 7
"""The range of a shared scale. The engines dequantize to FP16, which keeps all FP8 values apart only within it."""


def powers_of_two(values: torch.Tensor) -> torch.Tensor:
    """Return which values DeepGEMM takes as a bare exponent. That includes 0, which some tools give an empty block."""
    bits = values.float().view(torch.int32)
    return (bits & ~0x7F800000 == 0) & (bits != 0x7F800000)


def are_shared(scales: torch.Tensor) -> bool:
    """Return whether requantization to the largest scale along the last dimension would change no weight."""
    low, high = SHARED_EXPONENTS
    return bool(((scales == scales[..., :1]) & (scales >= 2.0**low) & (scales <= 2.0**high)).all())


def are_rounded(scales: object) -> bool:
    """Return whether an argument of an engine's requantization holds block scales that DeepGEMM takes as they are."""
    if not isinstance(scales, torch.Tensor) or scales.is_meta or not scales.is_floating_point():
        return False
    return bool(powers_of_two(scales.data).all())


def unless_rounded(requantize: Callable[..., None]) -> Callable[..., None]:
    """Wrap a function that requantizes a weight and its scales in place, so that it skips powers of two."""

    def call(*args: Any, **kwargs: Any) -> None:
        if len(args) < 2 or not are_rounded(args[1]):
            requantize(*args, **kwargs)

    return requantize if getattr(requantize, "__code__", None) is call.__code__ else call
