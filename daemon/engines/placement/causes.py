"""Name the causes for which a tensor is reloaded instead of patched, and the remedy that applies to each."""

from __future__ import annotations

import enum
import re
from collections.abc import Collection, Iterable, Mapping
from math import prod
from typing import Final

import torch

from ..checkpoint import Format
from .repacker import Repacker

_GLOBAL_SCALE: Final = re.compile(r"(scale_2|global_scale|input_scale)$")
"""Matches the names of per-tensor scales that a checkpoint with fused experts stores as vectors."""


class Cause(enum.Enum):
    """A description and a remedy, whose fields name the options of a `Repacker`."""

    ONLINE = (
        "The engine quantizes these weights while it loads them.",
        "Publish the quantized weights, with quantize_like=DIR or fp8_block=128, and start the engine on those.",
    )
    LOADER = "The model's loader computes with these tensors, or derives others from them.", ""
    UNTRACED = "The model's loader fills some parameters in a way that the plugin cannot trace.", ""
    STARVED = (
        "The device had too little free memory to probe how the engine repacks these tensors.",
        "If the next reload does not end this, lower {0.memory_flag}.",
    )
    ROUNDED = (
        "The engine requantizes these FP8 layers to power-of-two scales.",
        "Publish power-of-two FP8 scales (fp8_power_of_two=True), which rounds the weights as this engine does.",
    )
    FUSED_SCALES = (
        "The engine requantizes a fused FP8 layer to the largest of its per-tensor scales.",
        "Publish with quantize_like, which gives fused projections one scale.",
    )
    MERGED_SCALES = (
        "The engine merges or multiplies these per-tensor scales.",
        "To avoid reloads, keep them the same in each version.",
    )
    KERNEL = (
        "The kernel transforms these values, keeps sums of them, or orders them irregularly.",
        "Start the engine {0.flags}.",
    )
    UNPROBED = "The kernel's set-up cannot run on a copy of its module, so its layout is unknown.", ""
    CONVERTED = "The engine converts these tensors after loading, in a way that the plugin cannot follow.", ""
    CONSTANT = "These matrices were nearly constant at the last full load, so their order could not be confirmed.", ""
    STALE = "The delta check found a tensor near these weights that only a reload brings up to date.", ""

    def texts(self, repacker: Repacker | None) -> tuple[str, str]:
        """Return the description, and the remedy for this engine or "". Both are the same on every rank."""
        description, remedy = self.value
        if repacker is None or (self is Cause.KERNEL and not repacker.flags):
            return description, ""
        if self is Cause.ROUNDED and repacker.rounding_flags:
            remedy += " Or restart the engine {0.rounding_flags}."
        return description, remedy.format(repacker)


def is_narrow(dtype: torch.dtype) -> bool:
    """Return whether a dtype is one that holds quantized weights."""
    return dtype.itemsize == 1 or not dtype.is_floating_point


def is_tensor_scale(name: str, stored: Format) -> bool:
    """Return whether a checkpoint tensor holds one scale for a whole matrix."""
    return "scale" in name and (prod(stored[1]) == 1 or bool(_GLOBAL_SCALE.search(name)))


def quantizes(loaded: Iterable[Format], held: Iterable[torch.Tensor]) -> bool:
    """Return whether the engine quantizes while loading: it holds a quantized matrix, but loaded none."""
    return any(each.dim() > 1 and is_narrow(each.dtype) for each in held) and not any(
        len(shape) > 1 and is_narrow(dtype) for dtype, shape in loaded
    )


def of_post_processing(loaded: Mapping[str, Format], affected: Collection[str], default: Cause) -> Cause:
    """Return the cause for which a module's `affected` tensors have no placement after post-processing."""
    scalars = {name for name, each in loaded.items() if is_tensor_scale(name, each)}
    if scalars.issuperset(affected):
        return Cause.MERGED_SCALES
    weights = {loaded[name][0] for name in affected if "scale" not in name}
    if torch.float8_e4m3fn in weights and sum(name.endswith("weight_scale") for name in scalars) > 1:
        return Cause.FUSED_SCALES
    return default
