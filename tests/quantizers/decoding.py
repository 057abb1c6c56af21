"""Read any of the tools' checkpoints back with compressed-tensors and transformers, and with no code of ours."""

import re

import torch
from compressed_tensors.compressors.nvfp4.helpers import unpack_fp4_from_uint8
from compressed_tensors.compressors.pack_quantized.helpers import unpack_from_int32
from transformers.integrations.mxfp4 import convert_moe_packed_tensors


def dequantized(tensors):
    """Return each quantized weight under its plain name: its FP32 values, and its bits per value."""
    weights = {}
    for name, scales in tensors.items():
        if name.endswith("_proj_scales"):
            stack = name.removesuffix("_scales")
            weights[stack] = convert_moe_packed_tensors(tensors[f"{stack}_blocks"], scales).float(), 4
        elif found := re.fullmatch(r"(.+)\.(weight_scale(_inv)?|scale)", name):
            weights[f"{found[1]}.weight"] = _matrix(tensors, f"{found[1]}.weight", scales)
    return weights


def _matrix(tensors, name, scales):
    values = tensors[name if name in tensors else f"{name}_packed"]
    bits = 8 if values.dtype == torch.float8_e4m3fn else 4
    if values.dtype == torch.int32:
        values = unpack_from_int32(values, 4, torch.Size(tensors[f"{name}_shape"]))
    elif bits == 4:
        with torch.compiler.set_stance("force_eager"):
            values = unpack_fp4_from_uint8(values.view(torch.uint8), len(values), 2 * values.shape[1])
    scales = 2 ** (scales.float() - 127) if scales.dtype == torch.uint8 else scales.float()
    scales = scales * tensors.get(f"{name}_scale_2", 1) / tensors.get(f"{name}_global_scale", 1)
    scales = scales.reshape(len(scales) if scales.ndim else 1, -1)
    for axis, (size, count) in enumerate(zip(values.shape, scales.shape, strict=True)):
        side = 128 if count == -(-size // 128) else size // count  # the last block may be partial
        scales = scales.repeat_interleave(side, axis).narrow(axis, 0, size)
    return values.float() * scales, bits


def relative_error(values, exact):
    return float((values - exact).norm() / exact.float().norm())
