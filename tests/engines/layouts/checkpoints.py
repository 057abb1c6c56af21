"""Write three versions of a tiny MoE in each number format. Only experts are in 4 bits, and their bytes are random."""

import json
import re

import torch
from real_engines import families, models

from patchswarm.daemon.trainer.quantization.block_fp8 import quantize

WIDTH = 256
_OUTGROWN = re.compile(r"layers\.1\.(self_attn\.(o_proj|kv_a_proj_with_mqa)|mlp\.experts\.2\.up_proj)")
_COMPRESSED = {"quant_method": "compressed-tensors", "ignore": ["lm_head", "re:.*self_attn.*", "re:.*mlp.gate$"]}
_FOUR_BITS = {"num_bits": 4, "strategy": "group", "group_size": 32, "symmetric": True}
_MX = _FOUR_BITS | {"type": "float", "scale_dtype": "torch.uint8"}
_FP8 = {"quant_method": "fp8", "activation_scheme": "dynamic", "weight_block_size": [128, 128]}
_FP8["modules_to_not_convert"] = ["lm_head", "model.layers.0.mlp.gate", "model.layers.1.mlp.gate"]
FORMATS = {
    "bf16": None,
    "bf16_odd": None,  # kernels pad its experts
    "fp8": _FP8,
    "fp8_rounded": _FP8,
    "fp8_tensor": _FP8 | {"weight_block_size": None},
    "fp8_online": None,  # the engine quantizes it
    "nvfp4": {"quant_method": "modelopt", "quant_algo": "NVFP4", "ignore": ["lm_head", "*self_attn*", "*mlp.gate"]},
    "mxfp4": _COMPRESSED
    | {"format": "mxfp4-pack-quantized", "config_groups": {"0": {"targets": ["Linear"], "weights": _MX}}},
    "int4": _COMPRESSED
    | {"format": "pack-quantized", "config_groups": {"0": {"targets": ["Linear"], "weights": _FOUR_BITS}}},
}


def write_versions(folder, family, number_format):
    """Write the folders 1, 2 and 3. Each step changes every matrix. The last also changes one global scale of NVFP4."""
    sizes = {"hidden_size": WIDTH, "moe_intermediate_size": 192 if number_format == "bf16_odd" else WIDTH}
    base = families.write_family(folder / "base", family, moe_layer_freq=1, **sizes)
    tensors, random = models.read_tensors(base), torch.Generator().manual_seed(0)
    packed = number_format.endswith("4")
    if packed:
        tensors = _pack(tensors, number_format, random)
    for version in (1, 2, 3):
        tensors = {name: _step(name, tensor, random) for name, tensor in tensors.items()}
        if number_format == "nvfp4" and version == 3:
            tensors["model.layers.1.mlp.experts.2.down_proj.weight_scale_2"] *= 1.5
        for name in filter(_OUTGROWN.search, tensors if "fp8" in number_format else ()):
            tensors[name][-1, -1] = 2.0**version  # this block gets another scale
            tensors[name][0, :3] = torch.tensor([-0.0, 0.0, -0.01]).roll(version)  # the bits of -0 are NaN in FNUZ
        stored = _to_fp8(tensors, number_format) if "fp8" in number_format and FORMATS[number_format] else tensors
        config = models.write_variant(base, folder / str(version), stored) / "config.json"
        if scheme := FORMATS[number_format]:
            config.write_text(json.dumps(json.loads(config.read_text()) | {"quantization_config": scheme}))
    return folder


def _step(name, tensor, random):
    if not tensor.dim() or name.endswith("shape"):
        return tensor.clone()
    chosen = torch.rand(tensor.shape, generator=random) < 0.02
    if tensor.dtype in {torch.bfloat16, torch.float32}:
        return torch.where(chosen, tensor * 0.9, tensor)
    bits = tensor.view(torch.uint8) if tensor.element_size() == 1 else tensor
    noise = torch.randint(8 if "scale" in name else torch.iinfo(bits.dtype).max, bits.shape, generator=random)
    return (bits ^ (chosen * noise).to(bits.dtype)).view(tensor.dtype)


def _to_fp8(tensors, number_format):
    result = dict(tensors)
    for name in (name for name in tensors if "_proj" in name and name.endswith("weight")):
        if number_format == "fp8_tensor":
            result[f"{name}_scale"] = scale = tensors[name].float().abs().max() / 448
            result[name] = (tensors[name].float() / scale).to(torch.float8_e4m3fn)
            continue
        rows = len(tensors[name])  # DeepSeek's `kv_a_proj_with_mqa` ends with half a block
        padded = torch.nn.functional.pad(tensors[name], (0, 0, 0, -rows % 128))
        values, result[f"{name}_scale_inv"] = quantize(padded, 128, power_of_two="rounded" in number_format)
        result[name] = values[:rows]
    return result


def _pack(tensors, number_format, random):
    def noise(rows, columns, low=0, high=256):
        return torch.randint(low, high, (rows, columns), generator=random, dtype=torch.uint8)

    result = dict(tensors)
    for name in (name for name in tensors if ".experts." in name):
        rows, columns = result.pop(name).shape
        nibbles, module = noise(rows, columns // 2), name.removesuffix("weight")
        if number_format == "nvfp4":
            scales = noise(rows, columns // 16, 32, 96).view(torch.float8_e4m3fn)
            parts = {"weight": nibbles, "weight_scale": scales, "weight_scale_2": torch.tensor(0.01)}
            parts["input_scale"] = torch.tensor(0.02)
        elif number_format == "mxfp4":
            parts = {"weight_packed": nibbles, "weight_scale": noise(rows, columns // 32, 112, 128)}
        else:
            parts = {"weight_packed": nibbles.view(torch.int32), "weight_shape": torch.tensor([rows, columns])}
            parts["weight_scale"] = (noise(rows, columns // 32, 1) / 1000).bfloat16()
        result |= {module + part: tensor for part, tensor in parts.items()}
    return result
