"""A test plugin that lets SGLang import its processor for Qwen3-VL without its CPU kernels, if $CPU_VISION is set.

The processor's module imports Qwen3.5, which looks up kernels that Qwen3-VL never calls.
"""

from __future__ import annotations

import os
from typing import Final

import torch

_KERNELS: Final = (
    "fused_sigmoid_mul_cpu",
    "fused_qk_gemma_rmsnorm_cpu",
    "fused_qk_gemma_rmsnorm_with_gate_cpu",
    "fused_qkvzba_split_reshape_cat_contiguous_cpu",
)


def register_sglang() -> None:
    """Give the kernels a value that fails if it is called."""
    for name in _KERNELS if os.environ.get("CPU_VISION") else ():
        setattr(torch.ops.sgl_kernel, name, None)
