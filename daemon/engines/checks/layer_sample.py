"""Choose the layers that the delta check reloads in place of the whole model.

Two layers are of one kind if they agree in all that the plugin can see of them: classes, functions, settings, the
formats of their tensors, and how these are patched. A sample has every kind, with every change that the delta makes to
that kind, the last layer of each list, and all that lies outside the layers.

Ranks name a layer by the *prefix* of its tensors in the checkpoint, such as "model.layers.7". The prefix "" has all
tensors without a number.
"""

from __future__ import annotations

import logging
import re
from collections import Counter, defaultdict
from collections.abc import Collection, Hashable, Iterable, Iterator, Mapping, Sequence
from collections.abc import Set as AbstractSet
from dataclasses import dataclass, field
from enum import Enum
from math import prod
from types import FunctionType
from typing import Any, Final, TypeVar

import torch

from ..placement.module_state import HELPER_DEPTH, checksums, reachable_tensors
from ..placement.parameter_patcher import WeightMap
from ..placement.tensor_search import Key, references
from ..placement.tracing import as_integers, model_tensors, pattern, storage_id, tensor_format
from ..slices import aside, breathe
from .delta_check import derived_tensors, is_scratch

T = TypeVar("T")

_log = logging.getLogger(__name__)
_PREFIX: Final = re.compile(r"(?:[^.]+\.)*?\d+(?=\.|$)")
_NO_DIGITS: Final = str.maketrans("", "", "0123456789")
_POSITIONS: Final = re.compile(r"rotary|rope|inv_freq|freqs|cos_sin")
_INDICES: Final = frozenset({torch.bool, torch.int32, torch.int64})


@dataclass(eq=False)
class _Layer:
    """A numbered module. The layer named "" holds everything outside the numbered modules."""

    name: str
    tensors: set[str] = field(default_factory=set)
    prefixes: set[str] = field(default_factory=set)
    traits: set[Hashable] = field(default_factory=set)
    integers: dict[str, int] = field(default_factory=dict)
    values: dict[str, int] = field(default_factory=dict)
    """Hashes of its floats, and of the tensors that are not its weights."""


class LayerKinds:
    """One rank's layers, grouped by kind. Create it in a `Job`, because it searches the model and reads the device."""

    def __init__(self, model: torch.nn.Module, weights: WeightMap, unmapped: range) -> None:
        """Tensors at the `unmapped` addresses are not read."""
        self._model, self._modules, self._unmapped = model, dict(model.named_modules()), unmapped
        self._devices = weights.devices
        with aside():
            self.tensors: dict[str, set[str]] = defaultdict(set)
            """The checkpoint's tensor names by prefix. `size_bytes` has the same keys."""
            self.size_bytes = Counter[str]()
            for name, (dtype, shape) in weights.source_formats.items():
                self.tensors[prefix := _prefix(name)].add(name)
                self.size_bytes[prefix] += prod(shape) * dtype.itemsize
            self.outside, *self.layers = self._divide(weights)
            self.parameters = list({each.parameter for own in weights.direct.values() for each in own})
            """The model's tensors that a delta patches."""
        loaded = [each for name, each in model_tensors(model).items() if name in weights.trace.sources]
        self._weights = set(map(storage_id, (*loaded, *weights.parameters(self.parameters))))
        self.keys = {key for key, _ in self._others()}
        self.derived = derived_tensors(model, weights)
        self.groups = self._group()
        last = {name.rpartition(".")[0]: name for name in self._modules if name == _prefix(name)}
        self.last = [each for each in self.layers if each.name in last.values()]
        """The last layer of each list. Models often treat it specially, based on its number alone."""
        self.shared_state = self._shared_state(weights)

    def is_current(self) -> bool:
        """Return whether the model still has the same tensors. Requests may fill caches."""
        return self.keys == {key for key, _ in self._others()}

    def checksums(self) -> tuple[dict[Key, int], set[Key]]:
        """Return a checksum of each tensor that may be derived, and which of those are single numbers."""
        held = self._others()
        return checksums(held, self._devices), {key for key, tensor in held if tensor.numel() == 1}

    def _others(self) -> list[tuple[Key, torch.Tensor]]:
        """Return the readable tensors that are neither weights nor scratch data of a forward pass."""
        return [each for each in _breathing(reachable_tensors(self._model)) if self._is_other(*each)]

    def _is_other(self, key: Key, tensor: torch.Tensor) -> bool:
        return not (storage_id(tensor) in self._weights or is_scratch(key) or tensor.data_ptr() in self._unmapped)

    def _divide(self, weights: WeightMap) -> list[_Layer]:
        """Split the weights by layer, in the model's order. The first entry holds everything outside the layers."""
        layers = {name: _Layer(name) for name in self._modules if name == _prefix(name)}
        for parameter, tensors in weights.trace.sources.items():
            layers.get(_prefix(parameter), layers[""]).tensors |= tensors
        owners = {_prefix(name): layer for layer in layers.values() for name in layer.tensors}
        for name in weights.repacked.difference(*weights.trace.sources.values()):
            owners.get(_prefix(name), layers[""]).tensors.add(name)
        for layer in layers.values():
            for name in layer.tensors:
                places = frozenset((each.axes, each.copies) for each in weights.direct.get(name, ()))
                layer.traits.add((_pattern(name), weights.source_formats[name], places))
                layer.prefixes.add(_prefix(name))
        layers[""].prefixes.add("")
        return [layer for layer in layers.values() if layer.prefixes]

    def _group(self) -> list[list[_Layer]]:
        """Divide the layers into kinds."""
        held: list[tuple[tuple[_Layer, str], torch.Tensor]] = []
        for layer in self.layers:
            breathe()
            modules, traits = dict(self._modules[layer.name].named_modules()), set[object]()
            for key, value in references(modules, self._modules.values(), HELPER_DEPTH, shared=True):
                path, kind = f"{key.module}.{key.attribute}".translate(_NO_DIGITS), type(value)
                traits.add((path, kind, _trait(value)))
                if kind is int or kind is float:
                    numbers = layer.integers if kind is int else layer.values
                    numbers[path] = hash((numbers.get(path, 0), repr(value)))
                elif issubclass(kind, torch.Tensor) and self._is_other(key, value):
                    held.append(((layer, path), value))
            layer.traits.add(hash(frozenset(traits)))  # there are thousands
        for (layer, path), checksum in checksums(_breathing(held), self._devices).items():
            layer.values[path] = checksum
        for alike in _alike(self.layers):
            _note_numbers(alike)
        return _alike(self.layers)

    def _shared_state(self, weights: WeightMap) -> str:
        """Return a tensor outside the layers that may be derived from any of them, or ""."""
        layers = {layer.name for layer in self.layers}
        loaded = {name.rpartition(".")[0] for name in weights.trace.sources}
        modules = {
            name: module
            for name, module in self._modules.items()
            if _prefix(name) not in layers and (name not in loaded or [*module.children()])
        }
        for key, value in references(modules, self._modules.values(), HELPER_DEPTH, shared=True):
            if issubclass(type(value), torch.Tensor) and self._is_other(key, value):
                name = ".".join(filter(None, key))
                is_table = value.numel() > 1 and value.dtype not in _INDICES and not _POSITIONS.search(name)
                if is_table and as_integers(value.data).any():
                    return name
        return ""


class LayerSample:
    """One rank's sample for a delta that changes some tensors."""

    def __init__(self, kinds: LayerKinds, changed: AbstractSet[str]) -> None:
        self.kinds, self._all = kinds, [kinds.outside, *kinds.layers]
        self._changed = {each: set(map(_pattern, each.tensors & changed)) for each in kinds.layers}
        counts = {prefix: len(names & changed) for prefix, names in kinds.tensors.items()}
        chosen = {kinds.outside, *kinds.last}
        for kind in kinds.groups:
            inner = [each for each in kind if each not in kinds.last]  # a last layer stands for at most one other
            chosen.update(self._cover(inner if len(inner) > 1 else kind, counts))
        if len(chosen) < len(self._all) and (state := kinds.shared_state):
            _log.warning(
                "patchswarm: the delta check reloads all layers, because %s may be derived from any of them", state
            )
            chosen.update(self._all)
        self.prefixes: set[str] = set()
        """The prefixes of the layers that this rank reloads."""
        self.add({prefix for layer in chosen for prefix in layer.prefixes})

    def add(self, prefixes: Collection[str]) -> None:
        """Add the layers of another rank's sample that this rank holds, because a reload may use collectives."""
        wanted, count = self.prefixes.union(prefixes), -1
        while count != (count := len(self.prefixes)):  # no module may get only a part of its tensors
            for layer in self._all:
                if layer.prefixes & wanted:
                    self.prefixes |= layer.prefixes
            wanted |= self.prefixes

    @property
    def tensors(self) -> set[str]:
        """The tensors to reload. Other ranks' experts are among them, so that a host's ranks share one file."""
        return set().union(*(self.kinds.tensors[prefix] for prefix in self.prefixes))

    def sizes(self) -> tuple[int, int]:
        """Return the checkpoint's bytes in the sample, and in all layers that this rank holds."""
        held = {prefix for layer in self._all for prefix in layer.prefixes}
        sizes = self.kinds.size_bytes
        return sum(sizes[each] for each in self.prefixes), sum(sizes[each] for each in held)

    def exception(self, before: Mapping[Key, int], after: Mapping[Key, int], steady: AbstractSet[Key]) -> str:
        """Return a tensor that shows that an unsampled layer differs from the others of its kind, or "".

        A request may have filled a cache since the choice, or the delta may have refreshed a tensor only in other
        layers. The arguments are checksums from around the delta, which may well leave the `steady` ones the same.
        """
        same = {key for key in before if before[key] == after.get(key)}
        new, refreshed, kept = map(_by_layer, (before.keys() - self.kinds.keys, before.keys() - same, same - steady))
        for kind in self.kinds.groups:
            sampled = [each for each in kind if each.prefixes <= self.prefixes]
            derived = set[str]().union(*(refreshed[each.name] for each in sampled))
            for layer in (each for each in kind if each not in sampled):
                paths = new[layer.name].difference(*(new[each.name] for each in sampled))
                for twin in (each for each in kind if self._changed[each] <= self._changed[layer]):
                    paths |= derived & refreshed[twin.name] & kept[layer.name]
                if paths:
                    return layer.name + min(paths)
        return ""

    def _cover(self, kind: Sequence[_Layer], counts: Mapping[str, int]) -> Iterator[_Layer]:
        """Greedily pick layers, at least one, until they cover every tensor pattern that changes in this kind.

        Ties go by the `counts` of all changed tensors in each prefix, so ranks with different experts tend to agree.
        """
        left = set[str]().union(*(self._changed[each] for each in kind))
        while True:
            best = max(reversed(kind), key=lambda each: (len(self._changed[each] & left), counts[min(each.prefixes)]))
            yield best
            left.difference_update(self._changed[best])
            if not left:
                return


def _pattern(name: str) -> str:
    return pattern(f".{name}")


def _prefix(name: str) -> str:
    found = _PREFIX.match(name)
    return found[0] if found else ""


def _trait(value: Any) -> Hashable:
    """Return a key, besides the class, for comparing a value across layers. Runs none of the value's own code."""
    kind = type(value)
    if kind is str:
        return str.translate(value, _NO_DIGITS if "." in value else {})  # a module's name has the layer's number
    if kind in {bool, torch.dtype, torch.device, torch.Size}:
        return str(value)
    if issubclass(kind, torch.Tensor):
        return tensor_format(value), value.device
    if kind is FunctionType:
        return id(value.__code__)
    return id(value) if issubclass(kind, type | Enum) else None


def _breathing(items: Iterable[T]) -> Iterator[T]:
    for item in items:
        breathe()
        yield item


def _alike(layers: Iterable[_Layer]) -> list[list[_Layer]]:
    kinds: dict[frozenset[Hashable], list[_Layer]] = defaultdict(list)
    for layer in layers:
        kinds[frozenset(layer.traits)].append(layer)
    return list(kinds.values())


def _note_numbers(layers: Sequence[_Layer]) -> None:
    """Add numeric attributes to the layers' traits where they distinguish a subgroup of the layers.

    An integer counts unless it takes so many values that it numbers the layers. Any other value may depend on the
    weights, so it counts only if at least a quarter of the layers have it.
    """
    for path in layers[0].integers:
        if 1 < len({each.integers[path] for each in layers}) <= (len(layers) + 1) / 2:
            for each in layers:
                each.traits.add((path, each.integers[path]))
    for path in {path for each in layers for path in each.values}:
        counts = Counter(each.values.get(path) for each in layers)
        for each in layers:
            if max(2, len(layers) / 4) <= counts[value := each.values.get(path)] < len(layers):
                each.traits.add((path, value))


def _by_layer(keys: Iterable[tuple[str, str]]) -> dict[str, set[str]]:
    """Return the paths of some tensors within their layers."""
    paths: dict[str, set[str]] = defaultdict(set)
    for module, attribute in keys:
        paths[layer := _prefix(module)].add(f"{module.removeprefix(layer)}.{attribute}")
    return paths
