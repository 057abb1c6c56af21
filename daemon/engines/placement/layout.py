"""Decide which checkpoint tensors can be patched in one rank's model, and where their elements are.

The trace says where the loaders copy each tensor, and probing says where the post-processing moves it from there.
Both are then compared with a checkpoint that the engine has loaded.
"""

from __future__ import annotations

import contextlib
import dataclasses
import logging
import re
from collections import defaultdict
from collections.abc import Collection, Hashable, Iterable, Mapping
from math import prod
from typing import Any, Final

import numpy as np
import torch

from ....protocol.dtypes import TORCH
from ...client.delta import Delta
from ..checkpoint import formats_of
from ..slices import breathe
from .module_state import held_tensors
from .probe import Repacking, learn, storages
from .rearrangement import IrregularError, Rearrangement
from .repacker import Repacker
from .tracing import Field, Indices, Placement, as_integers, encode, model_tensors, read_units, tensor_format, trace

Checkpoint = Mapping[str, torch.Tensor]

_log = logging.getLogger(__name__)
_EXPERT: Final = re.compile(r"(?<=experts\.)\d+")
_SAMPLE: Final = 256
_BATCH: Final = 1 << 20


@dataclasses.dataclass
class _Findings:
    """The result of comparing the modules with a loaded checkpoint."""

    differing: set[str] = dataclasses.field(default_factory=set)
    """Modules that hold other values or formats than their placements say."""
    ambiguous: set[str] = dataclasses.field(default_factory=set)
    """Modules with a constant matrix, which matches in any element order."""
    unequal: list[str] = dataclasses.field(default_factory=list)
    """Matrices of unquantized modules that differ."""
    rounded: set[str] = dataclasses.field(default_factory=set)


class Layout:
    """Maps one checkpoint layout to one rank's parameters.

    After `calibrate`, each tensor that this rank loads is either `direct` (its elements have known places, so it can
    be patched and compared) or `repacked` (the engine computes with it, so it must be reloaded). Without a `repacker`,
    only tensors that stay where the loaders put them are direct.
    """

    def __init__(self, model: torch.nn.Module, checkpoint: Checkpoint, repacker: Repacker | None = None) -> None:
        self.direct: dict[str, list[Placement]] = {}
        self.repacked: set[str] = set(checkpoint)
        self.revision = 0
        """A counter that increases whenever `direct` is replaced."""
        self.formats = {name: tensor_format(tensor) for name, tensor in model_tensors(model).items()}
        """The dtype, shape and strides of each tensor of the model, for which the placements hold."""
        self.rounded_scales: set[str] = set()
        """Scales that matched while they were powers of two. DeepGEMM requantizes a layer with any other scale."""
        self.unequal: list[str] = []
        """Unquantized matrices that `calibrate` found different. The engine transforms them, or never loaded them."""
        self.starved: set[str] = set()
        """Unprobed modules whose probe may work later, because one has run out of memory."""
        self._model, self._repacker = model, repacker
        self._modules = defaultdict(torch.nn.Module, model.named_modules())  # a model may make up parameter names
        self._layout = formats_of(checkpoint)
        self._attributes = {name.rpartition(".")[2] for name in self._layout}
        self._random = np.random.default_rng()
        loaded = {name: repacker.as_loaded(module) for name, module in self._modules.items()} if repacker else {}
        self._as_loaded = {name: own for name, own in loaded.items() if any(each.dim() > 1 for each in own.values())}
        self._reshaped = {
            name
            for name, parameters in self._as_loaded.items()
            if _layout(parameters) != _layout(_own(self._modules[name]))
        }
        self.trace = trace(model, checkpoint, {self._modules[name]: self._as_loaded[name] for name in self._reshaped})
        self._placements: dict[str, list[Placement]] = {}
        """The placements after post-processing, by the parameter that was loaded. Computed parameters have none."""
        breathe()
        for each in self.trace.placements:
            self._placements.setdefault(each.parameter, []).append(each)
        self._parameters: dict[str, list[str]] = {}
        """The parameters that are loaded from the checkpoint, by module."""
        for name in self.trace.sources:
            self._parameters.setdefault(_module(name), []).append(name)
        self._repackings: dict[str, Repacking] = {}
        self._suspect: set[str] = set()
        self._requantized: set[str] = set()
        """Quantized modules that could not be probed and once differed. A later match may be chance."""
        self._reloaded: tuple[str, ...] = ()
        self._reloads: dict[str, set[str]] = {}
        """For each repacked tensor, all tensors that must be reloaded with it."""
        self._warned = False
        # Plain matrices are rarely repacked, so they are probed only if `calibrate` cannot confirm them.
        self._learn(
            name
            for name, parameters in self._as_loaded.items()
            if name in self._reshaped or self._is_quantized(name) or any(p.dim() > 2 for p in parameters.values())
        )

    def fits(self, checkpoint: Checkpoint) -> bool:
        """Return whether a checkpoint has the traced names, shapes and dtypes."""
        formats = formats_of(checkpoint)
        return formats is self._layout or formats == self._layout

    def parameter(self, name: str) -> torch.Tensor:
        """Return the tensor that a placement names. Raises ValueError if its placements no longer hold."""
        module, _, attribute = name.rpartition(".")
        tensor = getattr(self._modules[module], attribute, None)
        tensor = model_tensors(self._model).get(name) if tensor is None else tensor
        if not isinstance(tensor, torch.Tensor) or tensor_format(tensor) != self.formats[name]:
            raise ValueError(f"the engine changed the layout of {name}")
        return tensor

    def calibrate(self, checkpoint: Checkpoint) -> list[str]:
        """Classify the tensors by comparing the model with the checkpoint that it has just loaded.

        Returns the matrices that were direct before and differ now, which means that the load failed. Quantized
        modules are exempt, because whether an engine requantizes them can depend on their values.
        """
        found = self._compare(checkpoint)
        if failed := [name for name in found.unequal if name in self.direct]:
            return failed
        if self._learn(found.differing | found.ambiguous):
            found = self._compare(checkpoint)
        self.unequal = found.unequal
        self._requantized |= set(filter(self._is_quantized, found.differing - self._repackings.keys()))
        self._suspect = found.differing | found.ambiguous | self._requantized
        self.rounded_scales = found.rounded
        self._classify()
        breathe()
        self._warn()
        return []

    def missing(self) -> str:
        """Return a weight matrix of the model for which the checkpoint has no tensor, or "" if none is known."""
        unfed = () if self.trace.opaque else sorted(self.trace.unfilled - self.trace.sources.keys())
        return next((name for name in unfed if name.endswith(".weight") and len(self.formats[name][1]) > 1), "")

    def always_reload(self, modules: Collection[str]) -> None:
        """Treat all weights in these modules and their submodules as repacked. "" is the whole model."""
        reloaded = tuple(sorted(name and f"{name}." for name in modules))
        if reloaded != self._reloaded:
            self._reloaded = reloaded
            self._classify()

    def to_reload(self, changed: Iterable[str]) -> set[str]:
        """Return the tensors that must be reloaded when these change: all of each module with a changed repacked one.

        After `always_reload`, it is not known what depends on what, so all modules with a repacked tensor count.
        """
        names = self.repacked if self._reloaded else self.repacked.intersection(changed)
        groups = {id(group): group for group in map(self._reloads.get, names) if group}
        return names.union(*groups.values())

    def reloading(self, names: Collection[str] | None) -> contextlib.AbstractContextManager[None]:
        """Return the context in which the engine reloads these tensors, or all for None."""
        if self._repacker is None:
            return contextlib.nullcontext()
        idle = {
            self._modules[name]
            for name, fed in self._parameters.items()
            if names is not None and all(self.trace.sources[parameter].isdisjoint(names) for parameter in fed)
        }
        moved = {name for name, each in self._repackings.items() if each.moves.keys() == self._as_loaded[name].keys()}
        known = {
            self._modules[name]
            for name in moved | self.starved  # a probe is repeated only after a reload, so that must work without it
            if self._as_loaded[name].keys() == _own(self._modules[name]).keys()
            and len(self._fed(name)) == len(self._as_loaded[name])
            and self.trace.unfilled.isdisjoint(self._fed(name))
        }
        return self._repacker.reloading(idle, known)

    def unproven_scales(self, delta: Delta) -> list[str]:
        """Return the scales that a delta changes from powers of two to other values, which may need requantizing."""
        if not self.rounded_scales:
            return []
        names, columns, wrong = list(delta), delta.columns, []
        watched = self.rounded_scales.intersection(self.direct)
        rows = np.flatnonzero(np.fromiter(map(watched.__contains__, names), bool, len(names)))
        dtypes = np.array([delta.formats[names[row]][0] for row in rows.tolist()])
        for dtype in np.unique(dtypes).tolist():
            chosen = rows[dtypes == dtype]
            counts, width = columns.counts[chosen], int(columns.value_widths[chosen[0]])
            shifts = columns.values_at[chosen] // width - (counts.cumsum() - counts)
            words = delta.body[: delta.body.size // width * width].view(f"u{width}")
            values = torch.from_numpy(words[shifts.repeat(counts) + np.arange(counts.sum())].view(np.uint8))
            exact = powers_of_two(values.view(getattr(torch, TORCH[dtype]))).numpy()
            wrong += np.unique(chosen.repeat(counts)[~exact]).tolist()
        return sorted(names[row] for row in wrong)

    def holds(self, checkpoint: Checkpoint, parameters: Collection[str]) -> bool:
        """Return whether parameters hold exactly what loading a checkpoint would put there."""
        unknown = self.trace.derived.union(*map(self._fed, self._reshaped - self._repackings.keys()))
        return (self._placements.keys() - unknown).issuperset(parameters) and all(
            torch.equal(*self._read(checkpoint, [each], *each.elements(np.arange(at, min(at + _BATCH, each.size)))))
            for name in parameters
            for each in self._placements[name]
            for at in range(0, each.size, _BATCH)
        )

    def _fed(self, module: str) -> list[str]:
        return self._parameters.get(module, [])

    def _is_quantized(self, module: str) -> bool:
        loaded = self._as_loaded.get(module) or _own(self._modules[module])
        return any(each.element_size() == 1 or not each.is_floating_point() for each in loaded.values())

    def _learn(self, modules: Iterable[str]) -> bool:
        """Probe each kind of module among these, and rearrange their placements. Return whether any probe worked."""
        wanted = (set(modules) & self._as_loaded.keys() & self._parameters.keys()) - self._repackings.keys()
        if self._repacker is None or not wanted:
            return False
        breathe()
        learned, live = self._repacker.learned, storages(self._model)
        for name in sorted(wanted):
            breathe()
            module = self._modules[name]
            held = {key.attribute: tensor for key, tensor in held_tensors(module).items() if not key.module}
            kind = _kind(module, self._as_loaded[name], held)
            if kind not in learned:
                learned[kind] = learn(self._repacker, module, live)
            if learned[kind] is None:
                continue
            self._repackings[name] = learned[kind]
            for parameter in self._parameters[name]:
                attribute = parameter.rpartition(".")[2]
                copied, moves = self._placements.pop(parameter, []), learned[kind].moves.get(attribute, [])
                if copied and moves:
                    with contextlib.suppress(IrregularError):
                        self._placements[parameter] = self._move(copied, moves, self._as_loaded[name][attribute], held)
        return not wanted.isdisjoint(self._repackings)

    def _move(
        self, copied: list[Placement], moves: list[Rearrangement], loaded: torch.Tensor, held: Checkpoint
    ) -> list[Placement]:
        sources = {self._layout[each.tensor][0] for each in copied}
        for move in moves:
            stored = move.field.dtype if move.field else held[move.attribute].dtype
            if stored != loaded.dtype and any(s != loaded.dtype and s.itemsize >= loaded.itemsize for s in sources):
                raise IrregularError  # a placement casts once, and this would round twice
            self.formats[move.target(copied[0].parameter)] = tensor_format(held[move.attribute])
        moved = []
        for each in copied:
            breathe()
            moved += [piece for move in moves for piece in move.after(each)]
        return moved

    def _compare(self, checkpoint: Checkpoint) -> _Findings:
        """Compare a sample of each placement, and all scales, which show whether the engine requantized."""
        found = _Findings(differing=self._reshaped - self._repackings.keys())
        samples: dict[Hashable, tuple[Indices, Indices]] = {}
        for parameter, placements in self._placements.items():
            breathe()
            module, _, attribute = parameter.rpartition(".")
            repacking, quantized = self._repackings.get(module), self._is_quantized(module)
            if module in self._reshaped and not repacking:
                continue
            rounded = repacking is not None and attribute in repacking.rounded
            scales = rounded or (
                quantized and "scale" in attribute and self._layout[placements[0].tensor][0].itemsize > 1
            )
            if rounded or (scales and not repacking):
                exact = {name for name in self.trace.sources[parameter] if powers_of_two(checkpoint[name]).all()}
                found.rounded |= exact
                if rounded and exact != self.trace.sources[parameter]:
                    found.differing.add(module)
            for group in _alike(placements):
                key = group[0].axes, group[0].copies, scales
                if key not in samples:
                    samples[key] = self._sample(group[0], everything=scales)
                try:
                    expected, held = self._read(checkpoint, group, *samples[key], relative=True)
                except ValueError:
                    found.differing.add(module)
                    continue
                matrix = len(group[0].axes) > 1
                for index in (expected != held).any(1).nonzero().flatten().tolist():
                    found.differing.add(module)
                    if matrix and not quantized:
                        found.unequal.append(group[index].tensor)
                constant = (expected == expected.median(1, keepdim=True).values).float().mean(1) > 0.9
                if matrix and not repacking and constant.any():
                    found.ambiguous.add(module)
        return found

    def _sample(self, placement: Placement, *, everything: bool) -> tuple[Indices, Indices]:
        """Return the source and target offsets of sampled elements, relative to the placement's first element."""
        shape = dataclasses.replace(placement, source_offset=0, target_offset=0)
        if everything or shape.size <= _SAMPLE:
            return shape.elements(np.arange(0, shape.size, prod(axis.size for axis in shape.copies)))
        return shape.elements(self._random.integers(shape.size, size=_SAMPLE))

    def _read(
        self,
        checkpoint: Checkpoint,
        group: list[Placement],
        sources: Indices,
        targets: Indices,
        *,
        relative: bool = False,
    ) -> tuple[torch.Tensor, torch.Tensor]:
        """Return the expected and the actual values of placements with equal axes, one row per placement."""
        parameter, field = self.parameter(group[0].parameter), group[0].field
        rows = []
        for each in group:
            source = checkpoint[each.tensor].reshape(-1)
            values = as_integers(source).index_select(0, torch.from_numpy(sources + relative * each.source_offset))
            rows.append(encode(values.view(source.dtype), parameter.dtype, field))
        places = np.add.outer([relative * each.target_offset for each in group], targets)
        held = read_units(parameter, field, torch.from_numpy(places.ravel())).cpu()
        return torch.stack(rows), held.view(places.shape)

    def _classify(self) -> None:
        """Divide the tensors into `direct` and `repacked`.

        Only probing shows that a module's tensors are independent. In any other module, all are repacked if one is.
        """
        sources, probed = self.trace.sources, self._repackings.keys()
        unfilled = {_module(name) for name in self.trace.unfilled} - probed
        whole = self._suspect | unfilled | {_module(name) for name in sources if name.startswith(self._reloaded)}
        whole |= {name for name in self._parameters if _has_hidden_state(self._modules[name], probed=name in probed)}
        repacked = self.trace.opaque.union(
            *(sources[name] for name in sources if name in self.trace.derived or name not in self._placements)
        )
        count = -1
        while len(repacked) != count:
            count = len(repacked)
            whole |= {_module(name) for name in sources if not repacked.isdisjoint(sources[name])} - probed
            repacked.update(*(sources[name] for name in sources if _module(name) in whole))
        direct: dict[str, list[Placement]] = {}
        for placements in self._placements.values():
            breathe()
            for each in placements:
                if each.tensor not in repacked:
                    direct.setdefault(each.tensor, []).append(each)
        breathe()
        if direct != self.direct:
            self.direct = direct
            self.revision += 1
        self.repacked = repacked | self._untraced(probed)
        self._reloads = self._group()

    def _untraced(self, probed: Collection[str]) -> set[str]:
        """Return the tensors without a placement that may fill a parameter in an untraced way.

        The rest belong to other ranks: all if the trace explains every parameter, and else the other experts of each
        layer whose own experts fill their parameters.
        """
        sources = self.trace.sources
        gaps = {name for name in self.trace.unfilled if _module(name) not in probed and not self._is_built(name)}
        if not gaps:
            return set()
        unplaced = self._layout.keys() - set().union(*sources.values())
        experts: dict[str, bool] = {}
        for parameter, tensors in sources.items():
            breathe()
            for name in map(_any_expert, tensors):
                experts[name] = experts.get(name, True) and parameter not in gaps
        return {name for name in unplaced if not experts.get(_any_expert(name))}

    def _is_built(self, parameter: str) -> bool:
        """Return whether a module's post-load hook makes this parameter, as MLA's does with absorbed projections."""
        module, _, attribute = parameter.rpartition(".")
        owner = self._modules[module]
        return (
            hasattr(owner, "process_weights_after_loading")
            and parameter not in self.trace.sources
            and not hasattr(getattr(owner, attribute, None), "weight_loader")
            and attribute not in self._attributes
        )

    def _group(self) -> dict[str, set[str]]:
        """Group the tensors by module, because engines post-process whole modules. A shared tensor joins two groups."""
        if not self.repacked:
            return {}
        sources = self.trace.sources
        modules = {name: set().union(*map(sources.__getitem__, fed)) for name, fed in self._parameters.items()}
        untraced: dict[str, set[str]] = {}
        for name in self.repacked.difference(*modules.values()):
            untraced.setdefault(_layer(name), set()).add(name)
        if untraced:  # they belong to a module that the trace left incomplete, in their own layer if it has one
            incomplete = [(modules[name], set(map(_layer, modules[name]))) for name in filter(self._has_gaps, modules)]
            for layer, tensors in untraced.items():
                near = [fed for fed, layers in incomplete if layer in layers]
                tensors.update(*near or (fed for fed, _ in incomplete))
        groups: dict[str, set[str]] = {}
        for tensors in (*untraced.values(), *modules.values()):
            breathe()
            joined = tensors.union(*{id(groups[name]): groups[name] for name in tensors if name in groups}.values())
            groups |= dict.fromkeys(joined, joined)
        return {name: groups[name] for name in self.repacked}

    def _has_gaps(self, module: str) -> bool:
        prefix, held = module and f"{module}.", _own(self._modules[module])
        shared = {prefix + name for name in held} - self.formats.keys()  # the trace has them under another module
        own = {prefix + name for name in self._as_loaded.get(module) or held} - shared
        return not (own <= self.trace.sources.keys() and own.isdisjoint(self.trace.unfilled))

    def _warn(self) -> None:
        if self._warned or self._repacker is None or not self.repacked:
            return
        self._warned = True
        sizes = {name: prod(shape) * dtype.itemsize for name, (dtype, shape) in self._layout.items()}
        total = sum(sizes[name] for name in (*self.direct, *self.repacked)) or 1
        largest = max(sorted(self.repacked), key=sizes.__getitem__)
        module = next((_module(name) for name, tensors in self.trace.sources.items() if largest in tensors), "")
        remedy = f"Start the engine with {self._repacker.flags} to avoid that, if these kernels support the model."
        if module in self._suspect and self._repackings.get(module, Repacking()).rounded:
            remedy = f"Publish power-of-two FP8 scales, or start the engine with {self._repacker.rounding_flags}."
        elif largest in self.trace.opaque or not self.trace.derived.isdisjoint(self._fed(module)):
            remedy = "The model's own loader computes with them, so no engine flag avoids that."
        elif prod(self._layout[largest][1]) == 1:
            remedy = "The engine merges or multiplies such scales. To avoid that, keep them the same in each version."
        elif module in self._repackings and any(prod(self._layout[name][1]) == 1 for name in self._reloads[largest]):
            remedy += " If it requantizes a fused layer to one scale, publish block scales (fp8_block=128) instead."
        _log.warning(
            "patchswarm: %.2g%% of the weights' bytes cannot be patched, such as %s. "
            "When they change, their modules are reloaded, which hold %.0f%% of the bytes. %s",
            100 * sum(map(sizes.__getitem__, self.repacked)) / total,
            largest,
            100 * sum(map(sizes.__getitem__, self.to_reload(self.repacked))) / total,
            remedy,
        )


def _kind(module: torch.nn.Module, loaded: Checkpoint, held: Checkpoint) -> Hashable:
    """Return a key that modules with the same post-processing share. `calibrate` notices any exception."""
    method = getattr(module, "quant_method", None)
    return type(module), type(method), tuple(_layout(loaded).items()), tuple(_layout(held).items())


def _alike(placements: list[Placement]) -> Iterable[list[Placement]]:
    groups: dict[tuple[str, Field | None, Hashable], list[Placement]] = {}
    for each in placements:
        groups.setdefault((each.parameter, each.field, (each.axes, each.copies)), []).append(each)
    return groups.values()


def _own(module: torch.nn.Module) -> Checkpoint:
    return dict(module.named_parameters(recurse=False))


def _has_hidden_state(module: torch.nn.Module, *, probed: bool) -> bool:
    """Return whether the engine may derive values from a module's parameters that calibration cannot see.

    Block-scaled FP8 is used as stored, or is repacked in a way that `calibrate` sees. Other schemes merge or
    multiply scales depending on their values, so without probing, one matching version proves nothing about the next.
    """
    if getattr(getattr(module, "cpu_linear", None), "__closure__", None):
        return True  # vLLM's CPU kernels keep a packed copy there
    method = getattr(module, "quant_method", None)
    plain = method is None or "Unquantized" in type(method).__name__ or getattr(method, "block_quant", False)
    return not (plain or probed)


def powers_of_two(values: torch.Tensor) -> torch.Tensor:
    """Return which values are positive powers of two."""
    exact: torch.Tensor = values.float().frexp().mantissa == 0.5
    return exact


def _layout(checkpoint: Checkpoint) -> dict[str, tuple[Any, ...]]:
    return {name: tensor_format(tensor) for name, tensor in checkpoint.items()}


def _layer(tensor: str) -> str:
    """Return a tensor's name up to its first number."""
    return re.split(r"(?<=\d)\.", tensor, maxsplit=1)[0]


def _any_expert(tensor: str) -> str:
    return _EXPERT.sub("", tensor)


def _module(parameter: str) -> str:
    return parameter.rpartition(".")[0]
