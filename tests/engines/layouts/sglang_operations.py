"""Stand in for the GPU operations with which SGLang converts weights."""

import functools
from types import SimpleNamespace
from unittest import mock

import torch
from sglang.srt.layers.rotary_embedding.factory import get_rope
from torch.utils._device import _device_constructors

from . import sglang_device
from .gpu_libraries import marlin_repack
from .imitation import imitates

KERNELS = "sglang.kernels.ops.quantization"


def install():
    """Replace the operations for the rest of this process."""
    sglang_device.stand_ins |= {"aiter.shuffle_weight": _aiter_shuffle, "aiter.static_per_tensor_quant": _quantize_into}
    sglang_device.stand_ins["cutlass.ceil_div"] = lambda size, step: -(-size // step)
    sglang_device.stand_ins["aiter.get_rope"] = get_rope
    sglang_device.stand_ins["deep_gemm.get_num_sms"] = lambda: torch.cuda.get_device_properties(0).multi_processor_count
    replacements = {
        f"{KERNELS}.gptq_marlin_repack._jit_gptq_marlin_repack_module": _marlin_module,
        f"{KERNELS}.fp8_kernel.sgl_per_tensor_quant_fp8": _quantize_tensor,
        "torch.Tensor.cuda": lambda tensor: tensor,
    }
    _device_constructors()  # `with torch.device(...)` must remember the real ones
    for name in ("empty", "zeros", "ones", "full", "tensor", "arange"):
        replacements[f"torch.{name}"] = _on_cpu(getattr(torch, name))
    for target, replacement in replacements.items():
        mock.patch(target, replacement, create=True).start()


def _on_cpu(constructor):
    @functools.wraps(constructor)
    def construct(*args, **options):
        if str(options.get("device")).startswith(("cuda", "0")):
            options["device"] = "cpu"
        return constructor(*args, **options)

    return construct


def _marlin_module():
    def repack(weight, order, out, *sizes):
        assert not order.numel(), "activation ordering is not imitated"
        out.copy_(marlin_repack(weight, *sizes))

    return SimpleNamespace(gptq_marlin_repack=repack)


def _quantize_tensor(values, out, scale, *, is_static):
    if not is_static:
        scale.copy_(values.float().abs().max() / torch.finfo(out.dtype).max)
    _quantize_into(out, values, scale)


@imitates("FP8 quantization")
def _quantize_into(out, values, scale):
    limit = torch.finfo(out.dtype).max
    out.copy_((values.float() / scale).clamp(-limit, limit))


@imitates("AITER's weight shuffle")
def _aiter_shuffle(weight, layout=(16, 16)):
    """Store each tile of `layout[0]` rows and 16 bytes in one piece."""
    run = 16 // weight.element_size()
    tiles = weight.reshape(-1, layout[0], weight.shape[-1] // run, run)
    return tiles.transpose(1, 2).reshape(weight.shape)
