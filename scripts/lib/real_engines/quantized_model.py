"""Write tiny quantized models with `quantize_like`, and compute their logprobs without any engine or code of ours."""

from __future__ import annotations

import importlib
import json
import tempfile
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Final

import torch
from workloads.quantized_checkpoints import FORMATS, read_dequantized, write_like, write_quantized

from .families import write_family
from .models import read_tensors, write_step, write_variant

LAYERS: Final = {
    "mixed": ("fp8_compressed", "mxfp8_compressed", "nvfp4_compressed", "mxfp4", "int4"),
    "fp8": ("fp8", "fp8"),
    "nvfp4": ("nvfp4", "nvfp4"),
}
"""The format of each layer. compressed-tensors can mix them, so one start of an engine covers all five."""
_ACTIVATIONS: Final = {
    "fp8_compressed": {"num_bits": 8, "type": "float", "strategy": "group", "group_size": 128, "dynamic": True},
    "nvfp4_compressed": {
        "num_bits": 4,
        "type": "float",
        "strategy": "tensor_group",
        "group_size": 16,
        "dynamic": "local",
    },
}
"""Without these, vLLM insists on a GPU's kernels for 16-bit activations."""


def write_versions(folder: Path, model: str) -> dict[str, Path]:
    """Write `first`, `middle` and `final`. In each step, some matrices of each layer outgrow their scales."""
    family = "qwen3" if model == "fp8" else "llama"  # SGLang's Llama drops `weight_scale_inv`
    plain, paths = write_family(folder / "plain", family, num_hidden_layers=len(LAYERS[model])), {}
    reference = folder / "reference"
    _write_mixed(plain, reference) if model == "mixed" else write_quantized(plain, reference, model)
    # A new FP8 scale changes its whole block, and a delta must stay smaller than the version.
    outgrown = ("o_proj.weight",) if model == "fp8" else ("o_proj.weight", "up_proj.weight")
    for step, name in enumerate(("first", "middle", "final"), 1):
        tensors = read_tensors(write_step(plain, folder / f"step-{name}", seed=step))
        for key in (key for key in tensors if key.endswith(outgrown)):
            tensors[key][0, 0] = 0.3 * 2**step
        plain = write_variant(plain, folder / f"plain-{name}", tensors)
        paths[name] = write_like(plain, folder / name, reference)
    return paths


def logprobs(folder: Path, model: str | None, prompt: Sequence[int], answer: Sequence[int]) -> torch.Tensor:
    """Return transformers' FP32 logprobs of an answer, for a version of `model` or, with None, before quantization."""
    transformers = importlib.import_module("transformers")
    plain = folder.with_name(f"plain-{folder.name}")
    network = transformers.AutoModelForCausalLM.from_pretrained(plain, dtype=torch.float32).requires_grad_(False)
    for layer, name in enumerate(LAYERS[model] if model else ()):
        with tempfile.TemporaryDirectory() as scratch:
            part = write_variant(folder, Path(scratch, "layer"), _of_layer(read_tensors(folder), layer))
            for key, weight in read_dequantized(part, name).items():
                network.get_parameter(key).copy_(weight)
    logits: torch.Tensor = network(torch.tensor([[*prompt, *answer]])).logits[0, len(prompt) - 1 : -1]
    return logits.log_softmax(-1)[range(len(answer)), list(answer)]


def _write_mixed(plain: Path, folder: Path) -> Path:
    tensors, groups = {key: each for key, each in read_tensors(plain).items() if ".layers." not in key}, {}
    for layer, name in enumerate(LAYERS["mixed"]):
        own = _of_layer(read_tensors(write_quantized(plain, folder.with_name(name), name)), layer)
        inputs = [key.replace("weight_global", "input_global") for key in own if key.endswith("global_scale")]
        tensors |= own | {key: torch.tensor([100.0]) for key in inputs}
        where = {"targets": [rf"re:.*layers\.{layer}\..*_proj"], "input_activations": _ACTIVATIONS.get(name)}
        groups[name] = FORMATS[name].scheme["config_groups"]["group_0"] | where
    scheme = {**FORMATS["int4"].scheme, "format": "mixed-precision", "config_groups": groups, "ignore": ["lm_head"]}
    config = write_variant(plain, folder, tensors) / "config.json"
    config.write_text(json.dumps(json.loads(config.read_text()) | {"quantization_config": scheme}))
    return folder


def _of_layer(tensors: Mapping[str, torch.Tensor], layer: int) -> dict[str, torch.Tensor]:
    return {key: each for key, each in tensors.items() if f".layers.{layer}." in key}
