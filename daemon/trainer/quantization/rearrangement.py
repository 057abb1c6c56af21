"""Drop or split the tensors of an export, so that it has those of the served checkpoint."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import replace
from functools import partial
from math import prod
from typing import Any, Final

from ..layout_check import Known
from ..tensors.arrays import Spec, shared_spec
from ..tensors.description import Export, Group, View
from .blocks import as_torch

_PROJECTIONS: Final = {"gate_up_proj": ("gate_proj", "up_proj"), "down_proj": ("down_proj",)}

Parts = Mapping[str, tuple[int, int, int]]
"""The tensors that a stack of experts is split into, each with its expert, its first row and its number of rows."""


def expert_parts(name: str, spec: Spec, served: Known) -> Parts:
    """Return the parts of a stack of experts that `served` stores one by one, or nothing for any other tensor."""
    module, _, key = name.rpartition(".")
    if len(spec.shape) != 3 or key not in _PROJECTIONS:
        return {}
    experts, rows, columns = spec.shape
    height, left = divmod(rows, len(_PROJECTIONS[key]))
    parts = {
        f"{module}.{expert}.{projection}.weight": (expert, number * height, height)
        for expert in range(experts)
        for number, projection in enumerate(_PROJECTIONS[key])
    }
    return parts if not left and all(served.get(each, ("", ()))[1] == (height, columns) for each in parts) else {}


def rearranged(export: Export, changes: Mapping[str, Parts]) -> Export:
    """Return an export in which some tensors are replaced by their parts. One without parts is dropped."""
    specs: dict[str, Spec] = {}
    groups = []
    for group in export.groups:
        outputs = {key: each for name in group.outputs for key, each in _specs(name, export.specs[name], changes)}
        specs |= outputs
        if not any(name in changes for name in group.outputs):
            groups.append(group)
        elif outputs and group.views is not None:
            views = {key: each for name, view in group.views.items() for key, each in _views(name, view, changes)}
            groups.append(Group.of_views(*next(iter(group.inputs.items())), views))
        elif outputs:
            groups.append(Group(group.inputs, list(outputs), partial(_convert, group, changes)))
    return replace(export, groups=groups, specs=specs)


def _specs(name: str, spec: Spec, changes: Mapping[str, Parts]) -> Iterator[tuple[str, Spec]]:
    if name not in changes:
        yield name, spec
    for key, (_, _, height) in changes.get(name, {}).items():
        shape = height, spec.shape[2]
        yield key, shared_spec(spec.dtype, shape, prod(shape) * spec.width_bytes, spec.width_bytes)


def _views(name: str, view: View, changes: Mapping[str, Parts]) -> Iterator[tuple[str, View]]:
    if name not in changes:
        yield name, view
    for key, (expert, row, height) in changes.get(name, {}).items():
        offset = view.offset + expert * view.stride[0] + row * view.stride[1]
        yield key, View(offset, (height, view.shape[2]), view.stride[1:])


def _convert(group: Group, changes: Mapping[str, Parts], whole: Mapping[str, Any]) -> Iterator[tuple[str, Any]]:
    for name, tensor in group.convert(whole):
        if name not in changes:
            yield name, tensor
        for key, (expert, row, height) in changes.get(name, {}).items():
            yield key, as_torch(tensor)[expert, row : row + height]
