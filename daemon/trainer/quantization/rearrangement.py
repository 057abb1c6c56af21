"""Drop, rename or split the tensors of an export, so that it has those of the served checkpoint."""

from __future__ import annotations

import fnmatch
import importlib
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator, Mapping
from dataclasses import replace
from functools import cached_property, partial
from math import prod
from typing import Any, Final, NamedTuple

from ..file_cast import cast_spec
from ..layout_check import Known
from ..tensors.arrays import Spec, planned_spec, shared_spec
from ..tensors.description import Export, Group, View
from .blocks import as_torch

_PROJECTIONS: Final[Mapping[str, list[tuple[str, ...]]]] = {
    "gate_up_proj": [("gate_proj", "up_proj"), ("w1", "w3")],
    "down_proj": [("down_proj",), ("w2",)],
}
_OUTPUT_AXES: Final[Mapping[str, tuple[int, ...]]] = {"llama4": (2, 1), "qwen3_vl_moe": (1, 2)}
"""The model types whose expert stacks may be (experts, inputs, outputs). transformers' axis is listed first."""
_STACKING: Final = frozenset({"MergeModulelist", "Concatenate"})
"""The operations of transformers that leave each loaded tensor's elements in their order."""
_PREFIX: Final = "model."


class Rows(NamedTuple):
    """Some outputs of one expert in a stack."""

    expert: int
    first: int
    height: int
    axis: int
    """The stack's dimension of outputs, 1 or 2. The other is that of inputs."""


Parts = Mapping[str, Rows | None]
"""The served tensors that a tensor of the trainer becomes. None stands for the whole tensor."""


class ServedNames:
    """Finds the served tensors that a trainer holds under other names.

    Two names are equivalent if transformers loads them into the same parameter. It does not always save the name that
    it has loaded: for DeepSeek-V4, it adds a prefix, and turns `kv_norm` into `norm`.
    """

    def __init__(self, served: Known, model_type: str) -> None:
        self._served, self._model_type = served, model_type
        self._last: tuple[Mapping[str, Spec], Mapping[str, Parts]] = {}, {}

    def changes(self, specs: Mapping[str, Spec], is_needed: Callable[[str], bool]) -> Mapping[str, Parts]:
        """Map each tensor whose name is not served to its served parts, which are empty if it has no unique match.

        transformers is imported only if such a tensor is left over while a served one that `is_needed` is missing.
        """
        if specs == self._last[0]:
            return self._last[1]
        extra = {name: spec for name, spec in specs.items() if name not in self._served}
        changes = self._placed(extra, self._same)
        if left := {name: extra[name] for name, parts in changes.items() if not parts}:
            placed = {key for parts in changes.values() for key in parts}
            if any(map(is_needed, self._served.keys() - specs.keys() - placed)):
                changes |= self._placed(left, self._equivalent)
        claims = Counter(key for parts in changes.values() for key in parts)
        taken = {key for key, count in claims.items() if count > 1 or key in specs}
        self._last = dict(specs), {name: parts if taken.isdisjoint(parts) else {} for name, parts in changes.items()}
        return self._last[1]

    def is_stacked(self, name: str) -> bool:
        """Return whether a tensor belongs to one of several experts that are served as a stack."""
        module, _, rest = name.partition("experts.")
        return rest[:1].isdecimal() and any(self._same(f"{module}experts.{key}") for key in _PROJECTIONS)

    def _placed(self, specs: Mapping[str, Spec], find: Callable[[str], str]) -> dict[str, Parts]:
        changes: dict[str, Parts] = {name: {found: None} if (found := find(name)) else {} for name in specs}
        stacks = [name for name, spec in specs.items() if len(spec.shape) == 3 and not changes[name]]
        # A square stack fits both ways, but a layer's two stacks are never both square.
        axes = _OUTPUT_AXES.get(self._model_type.removesuffix("_text"), (1,))
        splits = [{name: self._experts(name, specs[name].shape, axis, find) for name in stacks} for axis in axes]
        return changes | max(splits, key=lambda split: sum(map(bool, split.values())))

    def _experts(self, name: str, shape: tuple[int, ...], axis: int, find: Callable[[str], str]) -> Parts:
        module, _, key = name.rpartition(".")
        for projections in _PROJECTIONS.get(key, ()):
            height, left = divmod(shape[axis], len(projections))
            parts = {
                find(f"{module}.{expert}.{projection}.weight"): Rows(expert, number * height, height, axis)
                for expert in range(shape[0])
                for number, projection in enumerate(projections)
            }
            if not left and all(each and self._served[each][1] == (height, shape[3 - axis]) for each in parts):
                return parts
        return {}

    def _same(self, name: str) -> str:
        return next(filter(self._served.get, (name, name.removeprefix(_PREFIX), _PREFIX + name)), "")

    def _equivalent(self, name: str) -> str:
        found = {each for spelling in self._spellings(name) for each in self._by_spelling.get(spelling, ())}
        return found.pop() if len(found) == 1 else ""

    @cached_property
    def _by_spelling(self) -> Mapping[str, list[str]]:
        names = defaultdict(list)
        for name in self._served:
            for spelling in self._spellings(name):
                names[spelling].append(name)
        return names

    def _spellings(self, name: str) -> set[str]:
        """Return a name and its renamed form in transformers, or nothing if loading also reorders the elements."""
        (renamings, reorderings), loaded = self._conversions, name
        for renaming in renamings:
            loaded = renaming.rename_source_key(loaded)[0]
        if any(each.rename_source_key(loaded)[1] for each in reorderings):
            return set()
        return {name.removeprefix(_PREFIX), loaded.removeprefix(_PREFIX)}

    @cached_property
    def _conversions(self) -> tuple[list[Any], list[Any]]:
        try:
            mapping = importlib.import_module("transformers.conversion_mapping")
        except ModuleNotFoundError:  # it came with transformers 5
            return [], []
        renamings, reorderings = [], []
        for each in mapping.get_checkpoint_conversion_mapping(self._model_type) or ():
            if not (operations := {type(operation).__name__ for operation in getattr(each, "operations", ())}):
                renamings.append(each)
            elif operations - _STACKING:
                reorderings.append(each)
        return renamings, reorderings


def unsplit(export: Export, served: Known) -> Export:
    """Keep a model's stacks of experts whole if they are served so, although transformers would save them split."""
    specs: dict[str, Spec] = {}
    groups = []
    for group in export.groups:
        name = next(iter(group.inputs), "")
        if group.views and len(served.get(name, ("", ()))[1]) == 3 and served.keys().isdisjoint(group.outputs):
            groups.append(Group.unchanged(name, group.inputs[name]))
            specs[name] = planned_spec(name, group.inputs[name], export.cast)
        else:
            groups.append(group)
            specs |= {key: export.specs[key] for key in group.outputs}
    return replace(export, groups=groups, specs=specs)


def rearranged(export: Export, changes: Mapping[str, Parts]) -> Export:
    """Return an export in which some tensors are replaced by their parts. One without parts is dropped."""
    specs: dict[str, Spec] = {}
    groups = []
    for group in export.groups:
        outputs = {key: each for name in group.outputs for key, each in _specs(name, export, changes)}
        specs |= outputs
        if not any(name in changes for name in group.outputs):
            groups.append(group)
        elif outputs and group.views is not None:
            views = {key: each for name, view in group.views.items() for key, each in _views(name, view, changes)}
            groups.append(Group.of_views(*next(iter(group.inputs.items())), views))
        elif outputs:
            groups.append(Group(group.inputs, list(outputs), partial(_convert, group, changes)))
    return replace(export, groups=groups, specs=specs)


def _specs(name: str, export: Export, changes: Mapping[str, Parts]) -> Iterator[tuple[str, Spec]]:
    spec = part = export.specs[name]
    is_final = name not in changes or any(fnmatch.fnmatchcase(name, pattern) for pattern in export.cast.keep)
    for key, rows in changes.get(name, {name: None}).items():
        if rows is not None:
            shape = rows.height, spec.shape[3 - rows.axis]
            part = shared_spec(spec.dtype, shape, prod(shape) * spec.width_bytes, spec.width_bytes)
        yield key, part if is_final else cast_spec(key, part, export.cast)


def _views(name: str, view: View, changes: Mapping[str, Parts]) -> Iterator[tuple[str, View]]:
    for key, rows in changes.get(name, {name: None}).items():
        if rows is None:
            yield key, view
            continue
        stride = view.stride[rows.axis], view.stride[3 - rows.axis]
        offset = view.offset + rows.expert * view.stride[0] + rows.first * stride[0]
        yield key, View(offset, (rows.height, view.shape[3 - rows.axis]), stride)


def _convert(group: Group, changes: Mapping[str, Parts], whole: Mapping[str, Any]) -> Iterator[tuple[str, Any]]:
    for name, tensor in group.convert(whole):
        for key, rows in changes.get(name, {name: None}).items():
            if rows is None:
                yield key, tensor
            else:
                yield key, as_torch(tensor).movedim(rows.axis, 1)[rows.expert, rows.first : rows.first + rows.height]
