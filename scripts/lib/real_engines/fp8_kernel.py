"""A vLLM plugin for tests: multiply by block-scaled FP8 weights in plain torch, on a CPU without AMX.

Only the multiplication is replaced. vLLM still reads the quantization config, and creates and loads the parameters.

$FP8_TEST_KERNEL adds a habit of GPU kernels. With "requantizing", the weights pass through vLLM's own conversion to
DeepGEMM's power-of-two scales. With "caching", the kernel copies them into a closure at its first call, until
the next reload. $FP8_TEST_LAYER limits that to the modules whose names contain it.
"""

from __future__ import annotations

import importlib
import os
from collections.abc import Callable
from typing import Any

import torch


def register() -> None:
    """Add the kernel after vLLM's own, which therefore win on a CPU that supports them."""
    linear = importlib.import_module("vllm.model_executor.kernels.linear")
    utilities = importlib.import_module("vllm.model_executor.layers.quantization.utils.fp8_utils")
    habit = os.environ.get("FP8_TEST_KERNEL")
    base: Any = getattr(linear, "Fp8BlockLinearKernel", None) or linear.Fp8BlockScaledMMLinearKernel  # before 0.36

    class DequantizingKernel(base):  # type: ignore[misc]  # vLLM is only in the engine's environment
        apply_input_quant = False

        @classmethod
        def is_supported(cls, _compute_capability: int | None = None) -> tuple[bool, None]:
            return True, None

        def process_weights_after_loading(self, layer: Any) -> None:
            super().process_weights_after_loading(layer)
            self.copy: Callable[[], torch.Tensor] | None = None
            self.prefix = layer.prefix
            if habit == "requantizing":
                utilities.requant_weight_ue8m0_inplace(layer.weight.data, layer.weight_scale_inv.data)

        def apply_block_scaled_mm(self, **operands: torch.Tensor) -> torch.Tensor:
            if habit == "caching" and self.copy is None and os.environ.get("FP8_TEST_LAYER", "") in self.prefix:
                copy = operands["B"].data.clone()
                self.copy = lambda: copy
            weight = operands["B"] if self.copy is None else self.copy()
            rows, columns = self.weight_group_shape
            scales = operands["Bs"].repeat_interleave(rows, 0).repeat_interleave(columns, 1)
            return operands["A"].float() @ (weight.float() * scales[: len(weight), : weight.shape[1]]).T

    linear.register_linear_kernel(DequantizingKernel, linear.PlatformEnum.CPU, "fp8_block")
