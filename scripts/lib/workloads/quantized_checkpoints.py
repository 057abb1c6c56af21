"""Write and read quantized checkpoints from the formats' definitions, with no code of ours or of compressed-tensors.

Tests name these checkpoints in `quantize_like`, and read the published versions back. Only `write_like` runs our code.
"""

from __future__ import annotations

import json
import re
import shutil
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final, NamedTuple

import torch
from safetensors.torch import load_file, save_file

from patchswarm.daemon.ipc.scale_rule import Rule
from patchswarm.daemon.trainer import file_quantize
from patchswarm.daemon.trainer.export.reference import Reference

_E2M1: Final = torch.tensor([0, 0.5, 1, 1.5, 2, 3, 4, 6])
_FUSED: Final = re.compile(r"\b((q|k|v)_proj|q_a_proj|kv_a_proj_with_mqa)\b|\b(gate|up)_proj\b")
_COMPRESSED: Final = {"quant_method": "compressed-tensors", "quantization_status": "compressed"}
_MX: Final = {"type": "float", "strategy": "group", "group_size": 32, "symmetric": True, "scale_dtype": "torch.uint8"}
_NV: Final = {"num_bits": 4, "type": "float", "strategy": "tensor_group", "group_size": 16, "symmetric": True}
_INT: Final = {"num_bits": 4, "type": "int", "strategy": "group", "group_size": 32, "symmetric": True}
_BLOCKS: Final = {"num_bits": 8, "type": "float", "strategy": "block", "block_structure": [128, 128], "symmetric": True}
_FP8: Final = {"quant_method": "fp8", "activation_scheme": "dynamic", "weight_block_size": [128, 128]}


class Spelling(NamedTuple):
    """How one tool stores a format."""

    kind: str
    values: str
    scales: str
    scheme: Mapping[str, Any]


def _compressed(name: str, weights: Mapping[str, Any], activations: Mapping[str, Any] | None = None) -> dict[str, Any]:
    group = {"targets": ["Linear"], "weights": weights, "input_activations": activations, "format": name}
    return _COMPRESSED | {"format": name, "config_groups": {"group_0": group}}


FORMATS: Final = {
    "fp8": Spelling("fp8", "weight", "weight_scale_inv", _FP8),
    "fp8_ue8m0": Spelling("fp8", "weight", "weight_scale_inv", _FP8 | {"scale_fmt": "ue8m0"}),
    "fp8_compressed": Spelling("fp8", "weight", "weight_scale", _compressed("float-quantized", _BLOCKS)),
    "mxfp8": Spelling(
        "mxfp8", "weight", "weight_scale_inv", _FP8 | {"quant_method": "mxfp8", "weight_block_size": [1, 32]}
    ),
    "mxfp8_modelopt": Spelling("mxfp8", "weight", "weight_scale", {"quant_method": "modelopt", "quant_algo": "MXFP8"}),
    "mxfp8_compressed": Spelling(
        "mxfp8", "weight", "weight_scale", _compressed("mxfp8-quantized", _MX | {"num_bits": 8})
    ),
    "nvfp4": Spelling("nvfp4", "weight", "weight_scale", {"quant_method": "modelopt", "quant_algo": "NVFP4"}),
    "nvfp4_compressed": Spelling("nvfp4", "weight_packed", "weight_scale", _compressed("nvfp4-pack-quantized", _NV)),
    "mxfp4": Spelling(
        "mxfp4", "weight_packed", "weight_scale", _compressed("mxfp4-pack-quantized", _MX | {"num_bits": 4})
    ),
    "int4": Spelling("int4", "weight_packed", "weight_scale", _compressed("pack-quantized", _INT)),
    "int4_qat": Spelling("int4", "weight_packed", "weight_scale", _compressed("pack-quantized", _INT)),
}
"""A name without a suffix is the commonest spelling. "int4_qat" scales a group's peak to 7 instead of 7.5."""


def read_tensors(folder: Path) -> dict[str, torch.Tensor]:
    """Return the tensors of a checkpoint as they are stored."""
    return {name: each.clone() for path in folder.glob("*.safetensors") for name, each in load_file(path).items()}


def write_quantized(plain: Path, folder: Path, name: str, layers: str = r"layers\..*_proj.*\.weight$") -> Path:
    """Copy a 16-bit checkpoint, with the weights that the regex `layers` matches in one of `FORMATS`."""
    shutil.copytree(plain, folder, ignore=shutil.ignore_patterns("*.safetensors*"))
    tensors, spelling = read_tensors(plain), FORMATS[name]
    chosen = {key: tensors.pop(key).float() for key in list(tensors) if re.search(layers, key)}
    ignored = sorted({"lm_head", *(key.removesuffix(".weight") for key, each in tensors.items() if each.ndim == 2)})
    peaks: dict[str, float] = {}
    for key, weight in chosen.items():
        peaks[_family(key)] = max(peaks.get(_family(key), 0), float(weight.abs().max()))
    for key, weight in chosen.items():
        stored = encode(weight, name, peaks[_family(key)])
        tensors |= {key.removesuffix("weight") + suffix: each.contiguous() for suffix, each in stored.items()}
    save_file(tensors, folder / "model.safetensors", {"format": "pt"})
    skip = "modules_to_not_convert" if spelling.scheme["quant_method"].endswith("fp8") else "ignore"
    config = json.loads((plain / "config.json").read_text())
    (folder / "config.json").write_text(
        json.dumps(config | {"quantization_config": {**spelling.scheme, skip: ignored}})
    )
    return folder


def write_like(plain: Path, folder: Path, reference: Path, rule: Rule = Rule.SERVED) -> Path:
    """Copy a 16-bit checkpoint as `patchswarm publish --quantize-like` would publish it."""
    shutil.copytree(plain, folder, ignore=shutil.ignore_patterns("*.safetensors*"))
    (served := Reference(reference)).scaling.follow(rule)
    file_quantize.write_quantized(served, plain, [each.name for each in plain.iterdir()], folder, None, ())
    return folder


def read_dequantized(folder: Path, name: str) -> dict[str, torch.Tensor]:
    """Return the quantized weights of a checkpoint in one of `FORMATS`, in FP32 and under their plain names."""
    tensors, spelling, weights = read_tensors(folder), FORMATS[name], {}
    for module in (key.removesuffix(spelling.scales) for key in tensors if key.endswith(f".{spelling.scales}")):
        values, scales = tensors[module + spelling.values], tensors[module + spelling.scales]
        if spelling.kind.endswith("4"):
            codes = torch.stack([values.view(torch.uint8) % 16, values.view(torch.uint8) // 16], -1).flatten(1).long()
            values = codes - 8 if spelling.kind == "int4" else torch.cat([_E2M1, -_E2M1])[codes]
        scales = 2.0 ** (scales.float() - 127) if spelling.kind.startswith("mx") else scales.float()
        scales = scales * tensors.get(module + "weight_scale_2", 1) / tensors.get(module + "weight_global_scale", 1)
        weights[module + "weight"] = values.float() * _spread(scales, values.shape, _block(spelling.kind))
    return weights


def _family(name: str) -> str:
    """Return the same name for weights that engines fuse."""
    return _FUSED.sub(lambda found: "attention" if found[1] else "mlp", name)


def _block(kind: str) -> tuple[int, int]:
    return {"fp8": (128, 128), "nvfp4": (1, 16)}.get(kind, (1, 32))


def _spread(scales: torch.Tensor, shape: torch.Size, block: tuple[int, int]) -> torch.Tensor:
    return scales.repeat_interleave(block[0], 0).repeat_interleave(block[1], 1)[: shape[0], : shape[1]]


def encode(weight: torch.Tensor, name: str, family_peak: float) -> dict[str, torch.Tensor]:
    """Return the tensors that store an FP32 matrix in one of `FORMATS`, by the last parts of their names."""
    kind, values_key, scales_key, scheme = FORMATS[name]
    peaks = torch.nn.functional.max_pool2d(weight.abs()[None], _block(kind), ceil_mode=True)[0].clamp(1e-20)
    others = {}
    if kind == "nvfp4":
        step = torch.tensor(family_peak / (6 * 448))
        stored = (peaks / 6 / step).clamp(2**-9, 448).to(torch.float8_e4m3fn)
        scales = stored.float() * step
        is_modelopt = scheme["quant_method"] == "modelopt"
        others = {"weight_scale_2": step, "input_scale": torch.tensor(0.002)}
        others = others if is_modelopt else {"weight_global_scale": 1 / step.reshape(1)}
    elif kind == "int4":
        stored = (peaks / (7 if name == "int4_qat" else 7.5)).bfloat16()
        scales, others = stored.float(), {"weight_shape": torch.tensor(weight.shape)}
    elif name in ("fp8", "fp8_compressed"):
        stored = (peaks / 448).to(torch.float32 if name == "fp8" else torch.bfloat16)
        scales = stored.float()
    else:
        exponents = (peaks / (7 if kind == "mxfp4" else 448)).log2().ceil()
        scales = 2.0**exponents
        stored = scales if kind == "fp8" else (exponents + 127).to(torch.uint8)
    scaled = weight / _spread(scales, weight.shape, _block(kind))
    if kind.endswith("8"):
        return {values_key: scaled.clamp(-448, 448).to(torch.float8_e4m3fn), scales_key: stored}
    if kind == "int4":
        codes = scaled.round().clamp(-8, 7) + 8
    else:
        codes = torch.bucketize(scaled.abs(), (_E2M1[1:] + _E2M1[:-1]) / 2) + 8 * (scaled < 0)
    pairs = (codes[:, ::2] + 16 * codes[:, 1::2]).to(torch.uint8).contiguous()
    return {values_key: pairs.view(torch.int32) if kind == "int4" else pairs, scales_key: stored, **others}
