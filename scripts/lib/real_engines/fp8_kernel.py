"""A vLLM plugin for tests: multiply by block-scaled FP8 weights in plain torch, on a CPU without AMX.

Only the multiplication is replaced. vLLM still reads the quantization config, and creates and loads the parameters.
"""

from __future__ import annotations

import importlib
from typing import Any

import torch


def register() -> None:
    """Add the kernel after vLLM's own, which therefore win on a CPU that supports them."""
    linear = importlib.import_module("vllm.model_executor.kernels.linear")
    base: Any = linear.Fp8BlockScaledMMLinearKernel

    class DequantizingKernel(base):  # type: ignore[misc]  # vLLM is only in the engine's environment
        apply_input_quant = False

        @classmethod
        def is_supported(cls, _compute_capability: int | None = None) -> tuple[bool, None]:
            return True, None

        def apply_block_scaled_mm(self, **operands: torch.Tensor) -> torch.Tensor:
            rows, columns = self.weight_group_shape
            scales = operands["Bs"].repeat_interleave(rows, 0).repeat_interleave(columns, 1)
            return operands["A"].float() @ (operands["B"].float() * scales).T

    linear.register_linear_kernel(DequantizingKernel, linear.PlatformEnum.CPU, "fp8_block")
