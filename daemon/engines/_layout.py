"""Decide which checkpoint tensors can be patched in one rank's model, and where their elements are."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from typing import Any, Final

import numpy as np
import torch

from ..client.delta import Delta
from ..client.tensors import TORCH
from .placement import Indices, Placement, as_integers, model_tensors, read_units, tensor_format, trace

Checkpoint = Mapping[str, torch.Tensor]

_SAMPLE: Final = 256
_BATCH: Final = 1 << 20


class Layout:
    """Maps one checkpoint layout to one rank's parameters.

    After `calibrate`, each tensor that this rank loads is either `direct` (its elements have known places, so it can
    be patched and compared) or `repacked` (transformed by the engine, so it must be reloaded).
    """

    def __init__(self, model: torch.nn.Module, checkpoint: Checkpoint) -> None:
        self.trace = trace(model, checkpoint)
        self.direct: dict[str, list[Placement]] = {}
        self.repacked: set[str] = set(checkpoint)
        self.revision = 0
        """Rises whenever `direct` is replaced."""
        self.formats = {name: tensor_format(tensor) for name, tensor in model_tensors(model).items()}
        """The dtype, shape and strides of each parameter, for which the placements hold."""
        self.rounded_scales: set[str] = set()
        """Scales that matched while they were powers of two. DeepGEMM requantizes a layer with any other scale."""
        self._model = model
        self._layout = _layout(checkpoint)
        self._random = np.random.default_rng()
        self._suspect: set[str] = set()
        self._requantized: set[str] = set()
        """Quantized parameters that once differed from the checkpoint. A later match may be chance."""
        self._reloaded: tuple[str, ...] = ()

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
        quantized = {_module(name) for name in self.trace.sources if self.formats[name][0].itemsize == 1}
        rounded: dict[str, bool] = {}
        for placement in self.trace.placements:
            parameter = parameters.get(placement.parameter)
            if parameter is None or tensor_format(parameter) != self.formats[placement.parameter]:
                suspect.add(placement.parameter)
                continue
            module, source = _module(placement.parameter), checkpoint[placement.tensor]
            scales = module in quantized and "scale" in placement.parameter and source.element_size() > 1
            if scales:
                rounded[placement.tensor] = _are_powers_of_two(source)
            ordinals = np.arange(placement.size) if scales else self._draw(placement)
            expected, held = _compare(parameter, source, placement, ordinals)
            matrix = len(placement.axes) > 1
            if not torch.equal(expected, held):
                suspect.add(placement.parameter)
                if module in quantized:
                    self._requantized.add(placement.parameter)
                elif matrix and placement.tensor in self.direct:
                    failed.append(placement.tensor)
            elif matrix and (expected == expected.median()).float().mean() > 0.9:
                suspect.add(placement.parameter)  # a constant matrix matches in any element order
        if not failed:
            self._suspect, self.rounded_scales = suspect, {name for name in rounded if rounded[name]}
            self._classify()
        return failed

    def always_reload(self, modules: Collection[str]) -> None:
        """Treat all weights in these modules and their submodules as repacked. "" is the whole model."""
        self._reloaded = tuple(name and f"{name}." for name in modules)
        self._classify()

    def unproven_scales(self, delta: Delta) -> list[str]:
        """Return the scales that a delta takes off powers of two. Only a reload shows what the engine makes of them."""
        changed = self.rounded_scales.intersection(delta).intersection(self.direct)
        return sorted(name for name in changed if not _are_powers_of_two(_values(delta[name])))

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
        self.revision += 1
        for each in self.trace.placements:
            if each.tensor not in repacked:
                self.direct.setdefault(each.tensor, []).append(each)
        # A tensor without a placement usually belongs to another rank, but may fill a parameter in an untraced way.
        self.repacked = self._layout.keys() - self.direct if self.trace.unfilled else repacked

    def parameter(self, name: str) -> torch.Tensor:
        """Return a parameter or buffer. Raises ValueError if its placements no longer hold."""
        module, _, attribute = name.rpartition(".")
        tensor: torch.Tensor = getattr(self._model.get_submodule(module), attribute)
        if tensor_format(tensor) != self.formats[name]:
            raise ValueError(f"the engine changed the layout of {name}")
        return tensor

    def to_reload(self, changed: Iterable[str]) -> set[str]:
        """Return the tensors that must be reloaded when these change."""
        return set() if self.repacked.isdisjoint(changed) else self.repacked

    def holds(self, checkpoint: Checkpoint, parameters: Collection[str]) -> bool:
        """Return whether parameters hold exactly what plain copies from a checkpoint would put there."""
        placements = [each for each in self.trace.placements if each.parameter in parameters]
        copied = {each.parameter for each in placements} - self.trace.derived
        return copied.issuperset(parameters) and all(
            torch.equal(*_compare(self.parameter(each.parameter), checkpoint[each.tensor], each, ordinals))
            for each in placements
            for ordinals in (np.arange(at, min(at + _BATCH, each.size)) for at in range(0, each.size, _BATCH))
        )

    def _draw(self, placement: Placement) -> Indices:
        if placement.size <= _SAMPLE:
            return np.arange(placement.size)
        return self._random.integers(placement.size, size=_SAMPLE)


def _compare(
    parameter: torch.Tensor, source: torch.Tensor, placement: Placement, ordinals: Indices
) -> tuple[torch.Tensor, torch.Tensor]:
    """Return what some of a placement's units must be, and what they are."""
    sources, targets = map(torch.from_numpy, placement.elements(ordinals))
    values = as_integers(source.reshape(-1)).index_select(0, sources).view(source.dtype)
    return placement.encode(values, parameter.dtype), read_units(parameter, placement.field, targets).cpu()


def _has_hidden_state(module: torch.nn.Module) -> bool:
    """Return whether the engine may derive other values from a module's parameters.

    Block-scaled FP8 is used as stored, or is repacked in a way that `calibrate` sees. Other schemes merge or
    multiply scales depending on their values, so one matching version proves nothing about the next.
    """
    if getattr(getattr(module, "cpu_linear", None), "__closure__", None):
        return True  # vLLM's CPU kernels keep a packed copy there
    method = getattr(module, "quant_method", None)
    return not (method is None or "Unquantized" in type(method).__name__ or getattr(method, "block_quant", False))


def _values(changed: Any) -> torch.Tensor:
    dtype = getattr(torch, TORCH.get(changed.dtype, "uint8"))
    return torch.from_numpy(np.array(changed.values).view(np.uint8)).view(dtype)


def _are_powers_of_two(values: torch.Tensor) -> bool:
    return bool((values.float().frexp().mantissa == 0.5).all())


def _layout(checkpoint: Checkpoint) -> dict[str, tuple[Any, ...]]:
    return {name: tensor_format(tensor) for name, tensor in checkpoint.items()}


def _module(parameter: str) -> str:
    return parameter.rpartition(".")[0]
