"""Quantize linear layers to block-scaled FP8, in the `quant_method: "fp8"` checkpoint format.

`NAME.weight` is float8_e4m3fn, and `NAME.weight_scale_inv` has one float32 per square block. Their product is the
weight. Quantization starts from the 16-bit weights, not the masters: a block's scale then stays the same until its
largest 16-bit value changes, which keeps patches small.
"""

from __future__ import annotations

import fnmatch
from collections.abc import Iterator, Mapping
from dataclasses import replace
from functools import partial
from math import prod
from typing import Any, Final

import torch

from ..errors import BadInputError
from .arrays import FLOAT_BYTES, FLOAT_NAMES, Spec
from .export import Export, Group

_SCALE: Final = "_scale_inv"
_LARGEST: Final = 448.0
_UNQUANTIZED: Final = {"gate", "router", "shared_expert_gate", "score", "visual", "vision_tower", "vision_model"}
"""Routers, classification heads and vision encoders, which FP8 checkpoints keep in 16 bits."""


def quantize(weight: torch.Tensor, block: int) -> tuple[torch.Tensor, torch.Tensor]:
    """Return the FP8 values and block scales of a matrix whose sides are multiples of `block`."""
    tiles = weight.float().reshape(weight.shape[0] // block, block, -1, block)
    peak = tiles.abs().amax(dim=(1, 3), keepdim=True)
    gain = _LARGEST / peak
    gain = gain.where(~gain.isinf(), 1.0)  # a block of zeros
    values = (tiles * gain).clamp_(-_LARGEST, _LARGEST).to(torch.float8_e4m3fn)
    return values.reshape(weight.shape), gain.reciprocal()[:, 0, :, 0]


def quantized(export: Export, model: Any, block: int) -> tuple[Export, dict[str, Any]]:
    """Return the FP8 view of a model's export, and the `quantization_config` for its config.json.

    Raises BadInputError if no layer can be quantized with this block size.
    """
    chosen = _choose(export, model, block) if block > 0 else set()
    if not chosen:
        raise BadInputError(
            f"fp8_block={block}: the model has no linear layer whose sides are multiples of it",
            remedy="choose a smaller block size",
        )
    specs: dict[str, Spec] = {}
    groups = []
    for group in export.groups:
        outputs = {name: spec for each in group.outputs for name, spec in _specs(export, each, chosen, block)}
        specs |= outputs
        convert = partial(_convert, export, group, chosen, block)
        groups.append(group if chosen.isdisjoint(outputs) else Group(group.inputs, list(outputs), convert))
    skipped = {name for name, spec in export.specs.items() if len(spec.shape) >= 2} - chosen
    # transformers matches the list against its own module names, engines against the checkpoint's.
    skipped |= {name for group in export.groups if skipped.issuperset(group.outputs) for name in group.inputs}
    config = {
        "quant_method": "fp8",
        "fmt": "e4m3",
        "activation_scheme": "dynamic",
        "weight_block_size": [block, block],
        "modules_to_not_convert": sorted({name.rpartition(".")[0] for name in skipped} | {"lm_head"}),
    }
    cast = replace(export.cast, keep=(*export.cast.keep, f"*{_SCALE}"))
    return replace(export, groups=groups, specs=specs, cast=cast), config


def _choose(export: Export, model: Any, block: int) -> set[str]:
    head = model.get_output_embeddings()
    linear = {id(each) for each in model.modules() if isinstance(each, torch.nn.Linear) and each is not head}
    candidates = {
        name
        for group in export.groups
        if all(
            ".experts." in each or id(model.get_submodule(each.rpartition(".")[0])) in linear for each in group.inputs
        )
        for name in group.outputs
        if name.endswith(".weight")
        and len(export.specs[name].shape) == 2
        and export.specs[name].dtype in FLOAT_BYTES
        and _UNQUANTIZED.isdisjoint(name.split("."))
    }
    # Engines fuse sibling projections and a layer's experts, and need one format for all of them.
    unfit = {
        _parent(name)
        for name in candidates
        if any(side % block for side in export.specs[name].shape)
        or any(fnmatch.fnmatchcase(name, pattern) for pattern in export.cast.keep)
    }
    return {name for name in candidates if _parent(name) not in unfit}


def _parent(name: str) -> str:
    return name.partition(".experts.")[0] if ".experts." in name else name.rsplit(".", 2)[0]


def _specs(export: Export, name: str, chosen: set[str], block: int) -> Iterator[tuple[str, Spec]]:
    spec = export.specs[name]
    if name in chosen:
        grid = tuple(side // block for side in spec.shape)
        yield name, Spec("F8_E4M3", spec.shape, prod(spec.shape), 1)
        yield name + _SCALE, Spec("F32", grid, 4 * prod(grid), 4)
    else:
        yield name, spec


def _convert(
    export: Export, group: Group, chosen: set[str], block: int, whole: Mapping[str, Any]
) -> Iterator[tuple[str, Any]]:
    for name, tensor in group.convert(whole):
        if name in chosen:
            served = tensor.detach().to(getattr(torch, FLOAT_NAMES[export.specs[name].dtype]))
            yield from zip((name, name + _SCALE), quantize(served, block), strict=True)
        else:
            yield name, tensor
