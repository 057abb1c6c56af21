"""Write three versions of a tiny model in each number format."""

import json
import re
import shutil

import torch
from real_engines import families, models
from workloads.quantized_checkpoints import read_tensors, write_like, write_quantized

from patchswarm.daemon.trainer.quantization.block_fp8 import quantize

WIDTH = 256
_OUTGROWN = re.compile(r"layers\.1\.(self_attn\.(o_proj|kv_a_proj_with_mqa)|mlp\.experts\.2\.up_proj)\.weight")
_STACKED = {"quant_method": "mxfp4", "modules_to_not_convert": ["model.layers.*.self_attn", "lm_head"]}
_FP8 = {"quant_method": "fp8", "activation_scheme": "dynamic", "weight_block_size": [128, 128]}
_FP8["modules_to_not_convert"] = ["lm_head", "model.layers.0.mlp.gate", "model.layers.1.mlp.gate"]
_EIGHT = {"num_bits": 8, "type": "float", "symmetric": True}
_CHANNELS = {"weights": _EIGHT | {"strategy": "channel"}, "targets": ["Linear"]}
_CHANNELS["input_activations"] = _EIGHT | {"strategy": "token", "dynamic": True}
_GROUPS = {"weights": _EIGHT | {"num_bits": 4, "type": "int", "strategy": "group", "group_size": 128}}
_GROUPS["targets"] = ["Linear"]
_COMPRESSED = {"quant_method": "compressed-tensors", "quantization_status": "compressed"}
_COMPRESSED["ignore"] = _FP8["modules_to_not_convert"]
_TENSORS = dict.fromkeys(("weights", "input_activations"), _EIGHT | {"strategy": "tensor"}) | {"targets": ["Linear"]}
_STATIC = {
    "fp8_static": _COMPRESSED | {"format": "float-quantized", "config_groups": {"group_0": _TENSORS}},
    "fp8_static_modelopt": {"quant_method": "modelopt", "quant_algo": "FP8", "ignore": _COMPRESSED["ignore"]},
}
"""Per-tensor FP8 with input scales."""
FORMATS = {
    "bf16": None,
    "bf16_odd": None,  # kernels pad its experts
    "fp8": _FP8,
    "fp8_rounded": _FP8,
    "fp8_mixed": _FP8,  # only the first layer's scales are powers of two
    "fp8_ceil": _FP8,  # scales of 2^ceil(log2(peak / 448)). Some peaks round to 224, and each version has others
    "fp8_ceil_later": _FP8,  # only version 2 has such blocks
    "fp8_channel": _COMPRESSED | {"format": "float-quantized", "config_groups": {"group_0": _CHANNELS}},
    "int4_128": _COMPRESSED | {"format": "pack-quantized", "config_groups": {"group_0": _GROUPS}},
    "fp8_tensor": _FP8 | {"weight_block_size": None},
    "fp8_online": None,  # the engine quantizes it
}
"""Any other format is written by `_quantize`."""


def write_versions(folder, family, number_format):
    """Write the folders 1, 2 and 3. Each step changes every matrix, and some outgrow their scales."""
    sizes = {"hidden_size": WIDTH, "moe_intermediate_size": 192 if number_format == "bf16_odd" else WIDTH}
    if family == "deepseek_v3_wide":  # vLLM's attention on a GPU needs the public models' heads
        family, sizes = "deepseek_v3", sizes | {"qk_nope_head_dim": 128, "v_head_dim": 128}
    routing = {"moe_layer_freq": 1, "norm_topk_prob": True}  # as in public models; the choice of kernels depends on it
    base = families.write_family(folder / "base", family, **routing, **sizes)
    tensors, random = models.read_tensors(base), torch.Generator().manual_seed(0)
    for version in (1, 2, 3):
        tensors = {name: _step(tensor, random) for name, tensor in tensors.items()}
        for name in filter(_OUTGROWN.search, () if "bf16" in number_format else tensors):
            tensors[name][-1, -1] = 2.0**version  # this block gets another scale, and in NVFP4 its whole matrix
            tensors[name][0, :3] = torch.tensor([-0.0, 0.0, -0.01]).roll(version)  # the bits of -0 are NaN in FNUZ
        if number_format not in FORMATS:
            _quantize(base, tensors, folder / str(version), number_format)
            continue
        stored = _encode(tensors, number_format, version) if FORMATS[number_format] else tensors
        _write(base, folder / str(version), stored, FORMATS[number_format])
    return folder


def _step(tensor, random):
    return torch.where(torch.rand(tensor.shape, generator=random) < 0.02, tensor * 0.9, tensor)


def _write(base, folder, tensors, scheme):
    config = models.write_variant(base, folder, tensors) / "config.json"
    if scheme:
        config.write_text(json.dumps(json.loads(config.read_text()) | {"quantization_config": scheme}))


def _quantize(base, tensors, folder, number_format):
    """Quantize with `quantize_like`. "nvfp4_recomputed" gets a new global scale for every matrix, from another tool."""
    plain, reference = folder.with_name(f"plain-{folder.name}"), folder.with_name("reference")
    if number_format == "nvfp4_recomputed":
        grown = {name: each * (1 + int(folder.name) / 64) for name, each in tensors.items()}
        return write_quantized(models.write_variant(base, plain, grown), folder, "nvfp4")
    if number_format == "nvfp4_unshared":  # in version 2, one expert's gate and up have different global scales
        stored = read_tensors(shared := write_quantized(models.write_variant(base, plain, tensors), reference, "nvfp4"))
        stored["model.layers.1.mlp.experts.1.up_proj.weight_scale_2"] *= 2 if folder.name == "2" else 1
        models.write_variant(shared, folder, stored)
        shutil.rmtree(shared)
        return folder
    if number_format == "nvfp4_headroom":
        stored = read_tensors(full := write_quantized(models.write_variant(base, plain, tensors), reference, "nvfp4"))
        models.write_variant(full, folder, _with_headroom(stored, later=folder.name != "1"))
        shutil.rmtree(full)
        return folder
    if not reference.exists() and number_format == "mxfp4_stacked":
        _write(base, reference, _stacked(tensors), _STACKED)
    elif not reference.exists() and number_format == "nvfp4_a16":  # ModelOpt's weight-only form
        full = write_quantized(base, folder.with_name("full"), "nvfp4")
        scheme = json.loads((full / "config.json").read_text())["quantization_config"] | {"quant_algo": "W4A16_NVFP4"}
        _write(base, reference, {k: v for k, v in read_tensors(full).items() if "input_scale" not in k}, scheme)
    elif not reference.exists() and number_format == "nvfp4_llmcompressor":
        _write(base, reference, *_with_activations(write_quantized(base, folder.with_name("a16"), "nvfp4_compressed")))
    elif not reference.exists() and number_format == "fp8_tensor_like":
        _write(base, reference, _encode(tensors, "fp8_tensor", 1), FORMATS["fp8_tensor"])
    elif not reference.exists() and number_format in _STATIC:
        _write(base, reference, _with_input_scales(_encode(tensors, "fp8_tensor", 1)), _STATIC[number_format])
    elif not reference.exists():
        write_quantized(base, reference, number_format.removesuffix("_like"))
    return write_like(models.write_variant(base, plain, tensors), folder, reference)


def _with_activations(folder):
    """Turn llmcompressor's NVFP4A16 into its NVFP4. Return the tensors and the scheme."""
    stored, scheme = read_tensors(folder), json.loads((folder / "config.json").read_text())["quantization_config"]
    group = scheme["config_groups"]["group_0"]
    group["input_activations"] = group["weights"] | {"dynamic": "local"}
    names = [name.replace("weight_global", "input_global") for name in stored if "weight_global" in name]
    return stored | {name: torch.tensor([500.0]) for name in names}, scheme


def _with_input_scales(stored):
    """Give each layer and expert its own input scale, which its projections share."""
    names = [name.replace("weight_scale", "input_scale") for name in stored if name.endswith("weight_scale")]
    return stored | {name: torch.tensor((1 + sum(map(int, re.findall(r"\d+", name)))) / 100) for name in names}


def _with_headroom(stored, *, later):
    """Leave the largest block scales unused, as a rank's part of a matrix may. Two layers change that in version 2."""
    factors = {"0.mlp.experts": 8, "0.self_attn.o_proj": 4 if later else 2, "1.self_attn.o_proj": 2 if later else 4}
    for name in (name for name in stored if name.endswith("weight_scale")):
        factor = next((factor for module, factor in factors.items() if module in name), 1)
        scales = stored[name].float() / factor
        scales[1, :3] = torch.tensor([0, 2**-9, 2**-7]).roll(int(later))  # Marlin's form has no subnormal values
        stored[name] = scales.to(stored[name].dtype)
        stored[f"{name}_2"] *= factor
    return stored


def _stacked(tensors):
    """Give gpt-oss's experts the names and shapes that they have in MXFP4."""
    result = dict(tensors)
    for name in (name for name in tensors if name.endswith("_proj")):
        experts, inputs, outputs = result.pop(name).shape
        result[f"{name}_blocks"] = torch.zeros(experts, outputs, inputs // 32, 16, dtype=torch.uint8)
        result[f"{name}_scales"] = torch.zeros(experts, outputs, inputs // 32, dtype=torch.uint8)
    return result


def _encode(tensors, number_format, version):
    """Quantize as another tool would: each version on its own."""
    result = dict(tensors)
    for name in (name for name in tensors if "_proj" in name and name.endswith("weight")):
        weight = result.pop(name).float()
        if number_format == "int4_128":
            stored = _to_int4(weight)
        elif number_format in ("fp8_tensor", "fp8_channel"):
            peaks = weight.abs().amax(1, keepdim=True)
            scale = peaks.max() / 448 if number_format == "fp8_tensor" else (peaks / 448).bfloat16()
            stored = {"": (weight / scale).clamp(-448, 448).to(torch.float8_e4m3fn), "_scale": scale}
        else:
            rows = len(weight)  # DeepSeek's `kv_a_proj_with_mqa` ends with half a block
            padded = torch.nn.functional.pad(weight, (0, 0, 0, -rows % 128))
            if "ceil" in number_format:
                is_planted = version == 2 and re.search(r"0\.self_attn\.[ko]_proj|experts\.1\.(up|down)_proj", name)
                values, scales = _to_ceiled(padded, by_chance=number_format == "fp8_ceil", planted=is_planted)
            else:
                is_rounded = "rounded" in number_format or ("mixed" in number_format and "layers.0." in name)
                values, scales = quantize(padded.bfloat16(), 128, power_of_two=is_rounded)
            stored = {"": values[:rows], "_scale_inv": scales}
        result |= {name + suffix: each for suffix, each in stored.items()}
    return result


def _to_ceiled(weight, *, by_chance, planted):
    """Return values and scales. A peak just above 0.4375 rounds to 224: by chance, or planted in the first block."""
    if not by_chance:
        weight = torch.where(weight.abs() < 1, weight.clamp(-0.43, 0.43), weight)
    if planted:
        weight[:128, :128].clamp_(-0.43, 0.43)[5, 5] = 0.44
        weight[:128, -128:] *= 0 if "k_proj" in planted[0] or "up" in planted[0] else 2**-20  # an empty or tiny block
    blocks = weight.unflatten(1, (-1, 128)).unflatten(0, (-1, 128))
    scales = 2 ** (blocks.abs().amax((1, 3), keepdim=True) / 448).log2().ceil()
    return (blocks / scales).nan_to_num().to(torch.float8_e4m3fn).view(weight.shape), scales[:, 0, :, 0]


def _to_int4(weight):
    groups = weight.unflatten(1, (-1, 128))
    scales = (groups.abs().amax(2) / 7.5).bfloat16()
    codes = ((groups / scales[..., None]).round().clamp(-8, 7) + 8).to(torch.uint8).flatten(1)
    packed = (codes[:, ::2] + 16 * codes[:, 1::2]).view(torch.int32)
    return {"_packed": packed, "_scale": scales, "_shape": torch.tensor(weight.shape)}
