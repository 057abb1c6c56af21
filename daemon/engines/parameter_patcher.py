"""Patch a live model in checkpoint coordinates, and compare it with a checkpoint."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass
from typing import Any, Final

import numpy as np
import torch

from ..client.delta import Delta
from ..client.tensors import TORCH
from .placement import Indices, Placement, extent, model_tensors, trace

Checkpoint = Mapping[str, torch.Tensor]

SAMPLE_REGIONS: Final = 128
SAMPLE_ELEMENTS: Final = 256
_BATCH: Final = 1 << 20
_INTEGERS: Final = {1: torch.uint8, 2: torch.int16, 4: torch.int32, 8: torch.int64}


@dataclass(frozen=True, slots=True)
class Elements:
    """Values for some elements of one parameter, as integers so that NaN payloads and -0.0 survive."""

    tensor: str
    target: torch.Tensor
    indices: torch.Tensor
    values: torch.Tensor

    def write(self) -> None:
        """Write the values to the parameter."""
        device = self.target.device
        self.target.index_copy_(0, self.indices.to(device), self.values.to(device))

    def match(self) -> bool:
        """Return whether the parameter holds the values."""
        return torch.equal(self.target.index_select(0, self.indices.to(self.target.device)).cpu(), self.values)


class WeightMap:
    """Maps one checkpoint layout to one rank's parameters.

    After `calibrate`, each tensor that this rank loads is either `direct` (held as copied, so it can be patched and
    compared) or `repacked` (transformed by the engine, so it must be reloaded).
    """

    def __init__(self, model: torch.nn.Module, checkpoint: Checkpoint) -> None:
        self.trace = trace(model, checkpoint)
        self.direct: dict[str, list[Placement]] = {}
        self.repacked: set[str] = set(checkpoint)
        self._model = model
        self._layout = _layout(checkpoint)
        self._formats = {name: _format(tensor) for name, tensor in model_tensors(model).items()}
        self._random = np.random.default_rng()
        self._suspect: set[str] = set()
        self._requantized: set[str] = set()
        """Quantized parameters that once differed from the checkpoint. A later match may be chance."""
        self._reloaded: tuple[str, ...] = ()
        self._powers_of_two: set[str] = set()
        """Scales that matched while they were powers of two. DeepGEMM requantizes a layer with any other scale."""

    def fits(self, checkpoint: Checkpoint) -> bool:
        """Return whether a checkpoint has the traced names, shapes and dtypes."""
        return _layout(checkpoint) == self._layout

    def calibrate(self, checkpoint: Checkpoint) -> list[str]:
        """Classify the tensors by comparing the model with the checkpoint that it has just loaded.

        Returns the matrices that were direct before and differ now, which means that the load failed. Quantized
        modules are exempt, because whether an engine requantizes them can depend on their values.
        """
        parameters = model_tensors(self._model)
        suspect, failed = self.trace.derived | self.trace.unfilled | self._requantized, []
        quantized = {_module(name) for name in self.trace.sources if self._formats[name][0].itemsize == 1}
        rounded: dict[str, bool] = {}
        for placement in self.trace.placements:
            parameter = parameters.get(placement.parameter)
            if parameter is None or _format(parameter) != self._formats[placement.parameter]:
                suspect.add(placement.parameter)
                continue
            module, source = _module(placement.parameter), checkpoint[placement.tensor]
            scales = module in quantized and "scale" in placement.parameter and source.element_size() > 1
            if scales:
                rounded[placement.tensor] = _are_powers_of_two(source)
            ordinals = np.arange(placement.size) if scales else self._draw(placement)
            sample = self._expect(parameters, checkpoint, placement, ordinals)
            matrix = len(placement.axes) > 1
            if not sample.match():
                suspect.add(placement.parameter)
                if module in quantized:
                    self._requantized.add(placement.parameter)
                elif matrix and placement.tensor in self.direct:
                    failed.append(placement.tensor)
            elif matrix and (sample.values == sample.values.median()).float().mean() > 0.9:
                suspect.add(placement.parameter)  # a constant matrix matches in any element order
        if not failed:
            self._suspect, self._powers_of_two = suspect, {name for name in rounded if rounded[name]}
            self._classify()
        return failed

    def always_reload(self, modules: Collection[str]) -> None:
        """Treat all weights in these modules and their submodules as repacked. "" is the whole model."""
        self._reloaded = tuple(name and f"{name}." for name in modules)
        self._classify()

    def unproven_scales(self, delta: Delta) -> list[str]:
        """Return the scales that a delta takes off powers of two. Only a reload shows what the engine makes of them."""
        changed = self._powers_of_two.intersection(delta).intersection(self.direct)
        return sorted(name for name in changed if not _are_powers_of_two(_values(delta[name], slice(None))))

    def _classify(self) -> None:
        """Engines repack whole modules, so a module's tensors are all direct or all repacked."""
        names = {id(tensor): name for name, tensor in model_tensors(self._model).items()}
        sources = self.trace.sources
        modules = {_module(name) for name in self._suspect}
        modules |= {_module(name) for name in sources if name.startswith(self._reloaded)}
        for module in filter(_has_hidden_state, self._model.modules()):
            modules |= {_module(names[id(tensor)]) for tensor in module.parameters(recurse=False)}
        repacked, count = set(self.trace.opaque), -1
        while len(repacked) != count:
            count = len(repacked)
            modules |= {_module(name) for name in sources if not repacked.isdisjoint(sources[name])}
            repacked.update(*(sources[name] for name in sources if _module(name) in modules))
        self.direct = {}
        for each in self.trace.placements:
            if each.tensor not in repacked:
                self.direct.setdefault(each.tensor, []).append(each)
        # A tensor without a placement usually belongs to another rank, but may fill a parameter in an untraced way.
        self.repacked = self._layout.keys() - self.direct if self.trace.unfilled else repacked

    def translate(self, delta: Delta, base: Checkpoint | None = None) -> list[Elements]:
        """Return this rank's writes for the direct tensors of a delta, or with `base`, what they overwrite."""
        parameters = model_tensors(self._model)
        parts: dict[str, list[Elements]] = {}
        for name, changed in delta.items():
            for placement in self.direct.get(name, ()):
                chosen, targets = placement.locate(changed.indices)
                if not chosen.size:
                    continue
                values = _values(changed, chosen) if base is None else _take(base[name], changed.indices[chosen])
                parts.setdefault(placement.parameter, []).append(self._elements(parameters, placement, targets, values))
        # One write per parameter: a fused one can hold hundreds of experts, and each write is a transfer to the device.
        return [_joined(parts.pop(parameter)) for parameter in list(parts)]

    def sample(self, checkpoint: Checkpoint) -> list[Elements]:
        """Draw a new random sample of what the model must hold. Its size does not depend on the model's."""
        parameters = model_tensors(self._model)
        placements = [each for group in self.direct.values() for each in group]
        chosen = [placements[index] for index in self._random.permutation(len(placements))[:SAMPLE_REGIONS]]
        return [self._expect(parameters, checkpoint, each, self._draw(each)) for each in chosen]

    def everything(self, checkpoint: Checkpoint) -> Iterator[Elements]:
        """Yield all that the model must hold of the direct tensors, in batches of bounded size."""
        return self._all(checkpoint, (each for group in self.direct.values() for each in group))

    def holds(self, checkpoint: Checkpoint, parameters: Collection[str]) -> bool:
        """Return whether parameters hold exactly what plain copies from a checkpoint would put there."""
        placements = [each for each in self.trace.placements if each.parameter in parameters]
        copied = {each.parameter for each in placements} - self.trace.derived
        return copied.issuperset(parameters) and all(each.match() for each in self._all(checkpoint, placements))

    def _all(self, checkpoint: Checkpoint, placements: Iterable[Placement]) -> Iterator[Elements]:
        parameters = model_tensors(self._model)
        for each in placements:
            for first in range(0, each.size, _BATCH):
                yield self._expect(parameters, checkpoint, each, np.arange(first, min(first + _BATCH, each.size)))

    def _draw(self, placement: Placement) -> Indices:
        if placement.size <= SAMPLE_ELEMENTS:
            return np.arange(placement.size)
        return self._random.integers(placement.size, size=SAMPLE_ELEMENTS)

    def _expect(
        self, parameters: Checkpoint, checkpoint: Checkpoint, placement: Placement, ordinals: Indices
    ) -> Elements:
        sources, targets = placement.elements(ordinals)
        values = _take(checkpoint[placement.tensor], sources)
        return self._elements(parameters, placement, targets, values)

    def _elements(
        self, parameters: Checkpoint, placement: Placement, targets: Indices, values: torch.Tensor
    ) -> Elements:
        parameter = parameters[placement.parameter].data
        if _format(parameter) != self._formats[placement.parameter]:
            raise ValueError(f"the engine changed the layout of {placement.parameter}")
        flat = _bits(parameter.as_strided((extent(parameter),), (1,)))
        return Elements(placement.tensor, flat, torch.from_numpy(targets), _bits(values.to(parameter.dtype)))


def _has_hidden_state(module: torch.nn.Module) -> bool:
    """Return whether the engine may derive other values from a module's parameters.

    Block-scaled FP8 is used as stored, or is repacked in a way that `calibrate` sees. Other schemes merge or
    multiply scales depending on their values, so one matching version proves nothing about the next.
    """
    if getattr(getattr(module, "cpu_linear", None), "__closure__", None):
        return True  # vLLM's CPU kernels keep a packed copy there
    method = getattr(module, "quant_method", None)
    return not (method is None or "Unquantized" in type(method).__name__ or getattr(method, "block_quant", False))


def _values(changed: Any, chosen: Indices | slice) -> torch.Tensor:
    dtype = getattr(torch, TORCH.get(changed.dtype, "uint8"))
    return torch.from_numpy(np.array(changed.values[chosen]).view(np.uint8)).view(dtype)


def _are_powers_of_two(values: torch.Tensor) -> bool:
    return bool((values.float().frexp().mantissa == 0.5).all())


def _joined(parts: list[Elements]) -> Elements:
    indices, values = torch.cat([part.indices for part in parts]), torch.cat([part.values for part in parts])
    return Elements(parts[0].tensor, parts[0].target, indices, values)


def _take(tensor: torch.Tensor, indices: Indices) -> torch.Tensor:
    return _bits(tensor.reshape(-1)).index_select(0, torch.from_numpy(indices)).view(tensor.dtype)


def _bits(tensor: torch.Tensor) -> torch.Tensor:
    return tensor.view(_INTEGERS[tensor.element_size()])


def _format(tensor: torch.Tensor) -> tuple[Any, ...]:
    return tensor.dtype, tensor.shape, tensor.stride()


def _layout(checkpoint: Checkpoint) -> dict[str, tuple[Any, ...]]:
    return {name: _format(tensor) for name, tensor in checkpoint.items()}


def _module(parameter: str) -> str:
    return parameter.rpartition(".")[0]
