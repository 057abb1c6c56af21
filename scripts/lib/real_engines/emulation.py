"""A plugin for tests: multiply by quantized weights in plain torch. $EMULATED_KERNELS turns it on.

MXFP8 and NVFP4 take vLLM's own emulation kernels, which it does not offer on a CPU. Its kernels for MXFP4 and INT4 need
amd-quark or AVX-512, so the two below unpack the values with its helpers. Activations are not quantized.
"""

from __future__ import annotations

import importlib
import os
from typing import Any

import torch

_UTILITIES = "vllm.model_executor.layers.quantization.utils"


def register() -> None:
    """Replace vLLM's CPU kernels for MXFP8 and the formats of 4 bits."""
    if not os.environ.get("EMULATED_KERNELS"):
        return
    os.environ["VLLM_MXFP8_EMULATION_DEQUANT_AT_LOAD"] = "0"  # as a GPU's kernels, it then keeps the stored values
    linear: Any = importlib.import_module("vllm.model_executor.kernels.linear")
    fp4: Any = importlib.import_module(f"{_UTILITIES}.nvfp4_emulation_utils")
    unpack = importlib.import_module(f"{_UTILITIES}.quant_utils").unpack_quantized_values_into_int32
    fp4.ref_nvfp4_quant_dequant = lambda inputs, *_, **__: inputs

    class Mxfp4Kernel(linear.EmulationMxfp4LinearKernel):  # type: ignore[misc]  # vLLM is only in the engine's environment
        @classmethod
        def can_implement(cls, _config: Any) -> tuple[bool, None]:
            return True, None

        def apply_weights(self, layer: Any, x: torch.Tensor, bias: torch.Tensor | None = None) -> torch.Tensor:
            values = fp4.break_fp4_bytes(layer.weight.data, torch.float32)
            return _multiply(x, values, layer.weight_scale.data.view(torch.float8_e8m0fnu), bias)

    class Int4Kernel(linear.CPUWNA16LinearKernel):  # type: ignore[misc]
        def process_weights_after_loading(self, layer: Any) -> None:
            pass

        def apply_weights(self, layer: Any, x: torch.Tensor, bias: torch.Tensor | None = None) -> torch.Tensor:
            (packed, scales, _), kind = self._get_weight_params(layer), self.config.weight_type
            return _multiply(x, unpack(packed.data, kind, 1) - kind.bias, scales.data, bias)

    for table, kernel in [
        ("_POSSIBLE_MXFP8_KERNELS", linear.EmulationMxfp8LinearKernel),
        ("_POSSIBLE_NVFP4_KERNELS", linear.EmulationNvFp4LinearKernel),
        ("_POSSIBLE_MXFP4_KERNELS", Mxfp4Kernel),
        ("_POSSIBLE_KERNELS", Int4Kernel),
    ]:
        getattr(linear, table)[linear.PlatformEnum.CPU] = [kernel]


def register_sglang() -> None:
    """Replace SGLang's kernel for block FP8, the only one of these formats that its dense layers have on a CPU."""
    if not os.environ.get("EMULATED_KERNELS"):
        return

    def multiply(block_size: list[int], **operands: Any) -> torch.Tensor:
        weight = operands["weight"].data
        scales = operands["weight_scale"].data.repeat_interleave(block_size[0], 0)[: len(weight)]
        return _multiply(operands["input"], weight, scales, operands["bias"])

    fp8 = vars(importlib.import_module("sglang.srt.layers.quantization.fp8"))
    fp8.update(_is_cpu=False, dispatch_w8a8_block_fp8_linear=lambda **_: multiply)


def _multiply(x: torch.Tensor, values: torch.Tensor, scales: torch.Tensor, bias: torch.Tensor | None) -> torch.Tensor:
    weight = values.float().reshape(*scales.shape, -1) * scales.float()[..., None]
    return torch.nn.functional.linear(x, weight.flatten(1).to(x.dtype), bias)
