"""Provide the helpers with which both plugins select engine kernels that can be patched.

The plugins choose inside each worker, just before it builds the model. Only there are the device and the engine's
parsed options known, however the engine was started.
"""

from __future__ import annotations

import contextlib
import logging
import re
from collections.abc import Iterable, Mapping, Sequence
from math import prod
from typing import Any, Final, NamedTuple

import torch

from ...errors import BadInputError
from ..checkpoint import Format, MappedCheckpoint
from ..plugin_protocol import CHOSE
from .requantization import are_rounded

REQUANTIZES: Final = (
    "DeepGEMM would requantize this checkpoint, whose FP8 scales are not powers of two, and each update would reload "
    "those layers; to keep the engine's default, publish with fp8_power_of_two=True"
)
_BLOCK: Final = 128
_SAMPLES: Final = 1024
"""How many tensors of scales are read. Each may cost a seek, on every rank."""
_SCALES: Final = re.compile(r"(.*)(?:_scale(?:_inv)?|\.scale)")
_LAYER: Final = re.compile(r"\blayers\.(\d+)\.")


class Choice(NamedTuple):
    """A setting that replaces one of the engine's defaults."""

    setting: str
    reason: str


def announce(choices: Iterable[Choice]) -> list[Choice]:
    """Log each choice as it is made, and return them all. The engines hide other packages' logs below warnings."""
    made = []
    for choice in choices:
        logging.getLogger(__name__).warning("%s %s, because %s", CHOSE, *choice)
        made.append(choice)
    return made


def other_kernels(own: Sequence[str], options: str) -> str:
    """Return `Repacker.flags`, given the user's `own` choices. Only the engine knows which kernels it can run."""
    if own:
        return f"without {' and '.join(own)}, so that it picks the kernels for this device and format"
    return f"with another {options}, if it has one for this device and format"


def wants_rounded_scales(model_config: Any) -> bool:
    """Return whether config.json asks for power-of-two scales. Such a model's own code may rely on DeepGEMM's."""
    return scheme_of(model_config).get("scale_fmt") == "ue8m0"


def has_unrounded_scales(path: str, model_config: Any, *, drafts: bool) -> bool:
    """Return whether a checkpoint has block FP8 whose scales are not powers of two.

    With `drafts`, MTP layers count too.

    If the weights are not in a local folder, any block FP8 counts, because the other kernels take all scales.
    """
    with contextlib.suppress(BadInputError, OSError):
        if checkpoint := MappedCheckpoint(path):
            layers = getattr(model_config.hf_text_config, "num_hidden_layers", 0)
            names = sorted(name for name in checkpoint if _is_block_scale(name, checkpoint.formats))
            names = [name for name in names if drafts or not _is_draft(name, layers)]
            count = min(len(names), _SAMPLES)
            sample = (checkpoint[names[index * len(names) // count]] for index in range(count))
            return not all(map(are_rounded, sample))
    blocks = (each["weights"].get("block_structure") for each in groups_of(model_config))
    return [_BLOCK, _BLOCK] in (scheme_of(model_config).get("weight_block_size"), *blocks)


def groups_of(model_config: Any) -> list[Mapping[str, Any]]:
    """Return the groups of quantized weights that compressed-tensors and ModelOpt list."""
    groups = scheme_of(model_config).get("config_groups") or {}
    return [each for each in groups.values() if isinstance(each, dict) and each.get("weights")]


def scheme_of(model_config: Any) -> Mapping[str, Any]:
    """Return the `quantization_config` of config.json."""
    configs = model_config.hf_config, model_config.hf_text_config
    schemes = (getattr(each, "quantization_config", None) for each in configs)
    return next((each for each in schemes if isinstance(each, dict)), {})


def _is_block_scale(name: str, formats: Mapping[str, Format]) -> bool:
    match = _SCALES.fullmatch(name)
    weight = match and (formats.get(match[1]) or formats.get(f"{match[1]}.weight"))
    if not weight or weight[0] != torch.float8_e4m3fn:
        return False
    (dtype, shape), sizes = formats[name], weight[1]
    blocks = prod(sizes[:-2]) * prod(-(-size // _BLOCK) for size in sizes[-2:])
    is_wide = dtype.is_floating_point and dtype.itemsize > 1
    per_channel = shape == (*sizes[:-1], 1)  # with 16,384 columns, there are as many rows as blocks
    return is_wide and len(shape) > 1 and prod(shape) == blocks and not per_channel


def _is_draft(name: str, layers: int) -> bool:
    layer = _LAYER.search(name)
    return "mtp" in name.split(".") or bool(layer and 0 < layers <= int(layer[1]))
