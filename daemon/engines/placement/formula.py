"""Replay an engine's post-processing of a module's per-tensor scales, such as NVFP4's global scales.

Kernels get these scales merged, multiplied or inverted. A probe records the torch operations that lead from the scales
to the module's tensors, and an update replays them on the host. The scales themselves are kept there as the loader
wrote them, where they are patched and verified like any other parameter.
"""

from __future__ import annotations

import itertools
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property
from typing import Any, Final, NamedTuple

import torch
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves, tree_map

from .gains import Gain
from .offloaded import at_rest
from .requantization import are_shared
from .tracing import Placement, as_integers, storage_id

MAX_BYTES: Final = 1 << 16
"""The largest tensor in a formula. It has a few numbers for each expert."""
_HOST: Final = torch.device("cpu")
_ROUNDING: Final = 1e-5
"""The relative difference that a device's FP32 arithmetic can explain."""


@dataclass(frozen=True, slots=True)
class _View:
    """A tensor in one of the numbered buffers of a replay. Engines also reach its memory without an operation."""

    buffer: int
    dtype: torch.dtype
    shape: tuple[int, ...]
    strides: tuple[int, ...]
    offset: int

    def of(self, buffers: list[torch.Tensor]) -> torch.Tensor:
        return buffers[self.buffer].view(self.dtype).as_strided(self.shape, self.strides, self.offset)


class _Operation(NamedTuple):
    function: Any
    arguments: Any
    results: list[Any]
    """A view for each tensor. Any other result may have decided a branch, so a replay must give the same."""


@dataclass(frozen=True, eq=False)
class Formula:
    """The operations that lead from some parameters of a module, as they are loaded, to some of its attributes."""

    inputs: dict[str, _View]
    outputs: dict[str, _View]
    operations: list[_Operation]
    buffers: list[torch.Tensor]
    """The bytes that each buffer had when it was first used."""
    shared: frozenset[str] = frozenset()
    """The inputs with which the engine requantizes weights.

    The formula is valid only while no weight changes that way.
    """

    def __call__(self, inputs: Mapping[str, torch.Tensor]) -> dict[str, torch.Tensor] | None:
        """Return the outputs, or None if the engine might take another branch for these inputs."""
        if not all(are_shared(inputs[name].expand(self.inputs[name].shape)) for name in self.shared):
            return None
        buffers = [each.clone() for each in self.buffers]
        for name, view in self.inputs.items():
            view.of(buffers).copy_(inputs[name].detach())
        for function, arguments, results in self.operations:
            args, kwargs = tree_map(lambda each: each.of(buffers) if isinstance(each, _View) else each, arguments)
            for found, recorded in zip(tree_leaves(function(*args, **kwargs)), results, strict=True):
                if not isinstance(recorded, _View):
                    if found != recorded:
                        return None
                elif found.shape != recorded.shape:
                    return None
                else:
                    recorded.of(buffers).copy_(found)
        return {name: view.of(buffers) for name, view in self.outputs.items()}


class Recorder(TorchDispatchMode):
    """Records the operations that depend on some tensors. Raises ValueError for one that the host cannot repeat."""

    def __init__(self, shared: frozenset[str] = frozenset()) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self.formula = Formula({}, {}, [], [], shared)
        self._buffers: dict[int, tuple[int, torch.UntypedStorage]] = {}
        """The number of each storage that is followed. Holding the storage keeps its ID unique."""

    def follow(self, name: str, tensor: torch.Tensor) -> None:
        """Make a tensor an input."""
        self.formula.inputs[name] = self._view(tensor)

    def note(self, name: str, tensor: torch.Tensor) -> None:
        """Make a tensor an output if it depends on an input."""
        if storage_id(tensor) in self._buffers:
            self.formula.outputs[name] = self._view(tensor)

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        tensors = [each for each in tree_leaves((args, kwargs)) if isinstance(each, torch.Tensor)]
        operands = set(map(storage_id, tensors))
        if operands.isdisjoint(self._buffers) or torch.Tag.inplace_view in func.tags:
            return func(*args, **kwargs)
        if self.formula.shared and any(each.dim() > 1 and storage_id(each) not in self._buffers for each in tensors):
            return func(*args, **kwargs)  # a step of the requantization
        if func.namespace != "aten":
            raise ValueError(f"the post-processing passes per-tensor scales to {func}, which may need the device")
        arguments = tree_map(self._recorded, (args, kwargs))
        results = tree_leaves(result := func(*args, **kwargs))
        is_view = all(isinstance(each, torch.Tensor) and storage_id(each) in operands for each in results)
        if func._schema.is_mutable or not is_view:  # noqa: SLF001 -- torch has no public accessor
            self.formula.operations.append(_Operation(func, arguments, list(map(self._recorded, results))))
        return result

    def _recorded(self, value: Any) -> Any:
        if isinstance(value, torch.Tensor):
            return self._view(value)
        return _HOST if isinstance(value, torch.device) else value

    def _view(self, tensor: torch.Tensor) -> _View:
        if (key := storage_id(tensor)) not in self._buffers:
            storage = tensor.untyped_storage()
            if storage.nbytes() > MAX_BYTES:
                raise ValueError("the post-processing combines per-tensor scales with a large tensor")
            data = torch.empty(0, dtype=torch.uint8, device=tensor.device).set_(storage).to(_HOST)
            self._buffers[key] = len(self.formula.buffers), storage
            self.formula.buffers.append(torch.cat([data, data.new_zeros(-len(data) % 8)]))  # any dtype can view it
        offset = int(tensor.storage_offset())
        return _View(self._buffers[key][0], tensor.dtype, tuple(tensor.shape), tensor.stride(), offset)


@dataclass(frozen=True, eq=False)
class Derivation:
    """One module's formula, with the host's copy of the inputs that deltas change."""

    module: torch.nn.Module
    formula: Formula
    loaded: dict[str, torch.Tensor]
    """The inputs that the loader fills by plain copies. The others are read from the module."""
    placements: list[Placement]
    gains: list[Gain] = field(default_factory=list)
    """The gains that divide the outputs. The formula itself was recorded with gains of 1."""
    _others: dict[str, torch.Tensor | None] = field(default_factory=dict)
    """The inputs outside `loaded` as they were last read, or None for those that the module does not keep."""

    @cached_property
    def tensors(self) -> frozenset[str]:
        """The checkpoint tensors that `loaded` holds."""
        return frozenset(each.tensor for each in self.placements)

    def write(self) -> None:
        """Recompute the module's tensors from `loaded` where the formula applies. Check the result with `holds`."""
        with torch.inference_mode():
            for held, value in self._pairs(self.loaded):
                once = tuple(slice(None) if stride else slice(1) for stride in held.stride())  # some are expanded
                held[once].copy_(value[once])

    def holds(self) -> bool:
        """Return whether the module's tensors have exactly the bits that follow from `loaded`."""
        pairs = self._pairs(self.loaded)
        return bool(pairs) and all(torch.equal(as_integers(held.cpu()), as_integers(value)) for held, value in pairs)

    def contradicts(self, loaded: Mapping[str, torch.Tensor]) -> bool:
        """Return whether the module's tensors cannot have come from these scales.

        Another branch, an assumed input and a difference in rounding prove nothing.
        """
        pairs = self._pairs(loaded)
        is_known = all(each is not None for each in self._others.values())
        return is_known and not all(_is_close(held, value).all() for held, value in pairs)

    def keeps_old(self, loaded: Mapping[str, torch.Tensor]) -> bool:
        """Return whether stale scales, in one input or all, explain every mismatch in one of the module's tensors."""
        after, stale = self._pairs(loaded), [self.loaded, *({**loaded, name: old} for name, old in self.loaded.items())]
        gains = {tuple(each.value for each in self.gains), tuple(each.previous for each in self.gains)}
        return any(
            not (fits := _is_close(held, new)).all() and ((held.cpu() == old) | fits).all()
            for before in itertools.starmap(self._pairs, itertools.product(stale, gains))
            if len(before) == len(after)
            for (held, old), (_, new) in zip(before, after, strict=True)
        )

    def replay(self, loaded: Mapping[str, torch.Tensor], gains: Sequence[int] = ()) -> dict[str, torch.Tensor] | None:
        """Return the formula's outputs for these scales, or None for another branch. This uses only host memory."""
        with torch.inference_mode():
            ones = torch.ones((), device=_HOST)  # what engines assume for a scale that a checkpoint lacks
            inputs = {**self._others, **loaded}
            outputs = self.formula({name: ones if each is None else each for name, each in inputs.items()})
            for gain, value in zip(self.gains, gains or [each.value for each in self.gains], strict=True):
                outputs = outputs and outputs | {name: outputs[name] / value for name in gain.divided}
            return outputs

    def _pairs(
        self, loaded: Mapping[str, torch.Tensor], gains: Sequence[int] = ()
    ) -> list[tuple[torch.Tensor, torch.Tensor]]:
        for name in self.formula.inputs.keys() - loaded.keys():
            other = self._held(name, view := self.formula.inputs[name])
            if other is None:  # of FP8's input scales, engines keep only the largest
                other = self._held(name, replace(view, shape=()))
            self._others[name] = None if other is None else other.to(_HOST, copy=True)
        values = self.replay(loaded, gains) or {}
        pairs = [(self._held(name, self.formula.outputs[name]), value) for name, value in values.items()]
        found = [(held, value) for held, value in pairs if held is not None]
        return found if len(found) == len(pairs) else []

    def _held(self, name: str, view: _View) -> torch.Tensor | None:
        held = at_rest(self.module, name, getattr(self.module, name, None))
        fits = isinstance(held, torch.Tensor) and (held.dtype, held.shape) == (view.dtype, view.shape)
        return held.data if held is not None and fits else None


def _is_close(held: torch.Tensor, value: torch.Tensor) -> torch.Tensor:
    return torch.isclose(held.cpu().double(), value.double(), _ROUNDING, torch.finfo().tiny, equal_nan=True)
