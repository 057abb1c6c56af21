"""Report which parts of a checkpoint one rank's model holds, for `coverage.combine`."""

from __future__ import annotations

from collections.abc import Mapping
from functools import cache
from math import prod
from typing import Final

import torch

from ..checkpoint import Format
from ..coverage import Holding, Part, pack
from ..placement.parameter_patcher import WeightMap
from ..placement.table import merged
from ..placement.tracing import Axis
from ..plugin_protocol import Holdings

Causes = Mapping[tuple[str, str], set[str]]
"""The tensors that cannot be patched, by cause and remedy."""
_EXPERTS: Final = (".w13_weight", ".w2_weight", ".w13_weight_packed", ".w13_qweight")


def report(model: torch.nn.Module, weights: WeightMap, causes: Causes, *, reloads_parts: bool = True) -> Holdings:
    """Return the rank's report without reading a tensor. Without `reloads_parts`, every reload is a full one."""
    trace, formats = weights.trace, weights.source_formats

    @cache
    def part(offset: int, axes: tuple[Axis, ...]) -> Part:
        runs = merged([axis._replace(target_stride=axis.source_stride) for axis in axes])
        return offset, tuple((axis.source_stride, axis.size) for axis in runs)

    parts: dict[str, set[Part]] = {}
    for each in trace.placements:
        parts.setdefault(each.tensor, set()).add(part(each.source_offset, each.axes))
    traced = set[str]().union(*trace.sources.values())
    groups = [(cause, names, weights.to_reload(names) if reloads_parts else formats) for cause, names in causes.items()]

    def holding(name: str, kind: Format) -> Holding:
        return Holding(
            shape=kind[1],
            size_bytes=prod(kind[1]) * kind[0].itemsize,
            parts=tuple(sorted(parts.get(name, ()))),
            traced=name in traced,
            opaque=name in trace.opaque,
            causes=tuple(cause for cause, names, _ in groups if name in names),
            reloaded_by=tuple(cause for cause, _, reloaded in groups if name in reloaded),
        )

    config = getattr(model, "config", None)
    layers = getattr(getattr(config, "text_config", None) or config, "num_hidden_layers", None)
    held = ((name, holding(name, kind)) for name, kind in formats.items())
    return Holdings(pack(held, _unfed(weights), layers if isinstance(layers, int) else None))


def _unfed(weights: WeightMap) -> list[str]:
    """Return the weights into which nothing is copied, except quantized ones that the engine may fill afterwards."""
    stored = {dtype for name, (dtype, _) in weights.source_formats.items() if ".experts." in name}
    names = (weights.trace.unfilled - weights.trace.sources.keys()) & weights.formats.keys()
    return [
        name
        for name in sorted(names)
        for dtype, shape, _ in [weights.formats[name]]
        if name.endswith((".weight", *_EXPERTS)) and len(shape) > 1
        if (dtype.is_floating_point and dtype.itemsize > 1) or (name.endswith(_EXPERTS) and dtype in stored)
    ]
