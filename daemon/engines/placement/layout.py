"""Decide which checkpoint tensors can be patched in one rank's model, and where their elements are.

The trace says where the loaders copy each tensor, and probing says where the post-processing moves it from there.
Both are then compared with a checkpoint that the engine has loaded.
"""

from __future__ import annotations

import contextlib
import dataclasses
import itertools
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
from ..checkpoint import Format, formats_of
from ..plugin_protocol import ReloadCause
from ..slices import breathe
from .causes import Cause, is_narrow, is_tensor_scale, of_post_processing, quantizes
from .formula import Derivation
from .gains import Gain, field_with
from .module_state import held_tensors
from .offloaded import at_rest
from .probe import Repacking, learn, storages
from .rearrangement import IrregularError, Rearrangement
from .repacker import EXPERT_INPUT_SCALES, Repacker, like
from .requantization import are_shared, powers_of_two
from .tracing import Field, Indices, Placement, as_integers, encode, model_tensors, read_units, tensor_format, trace

Checkpoint = Mapping[str, torch.Tensor]

_log = logging.getLogger(__name__)
_EXPERT: Final = re.compile(r"(?<=experts\.)\d+")
_SAMPLE: Final = 256
_BATCH: Final = 1 << 20
_ON_HOST: Final = " as loaded"
"""The suffix that marks the host's copy of a parameter in a placement's parameter name."""


@dataclasses.dataclass
class _Findings:
    """The result of comparing the modules with a loaded checkpoint."""

    differing: set[str] = dataclasses.field(default_factory=set)
    """Modules whose values or formats differ from what their placements predict."""
    ambiguous: set[str] = dataclasses.field(default_factory=set)
    """Modules with a constant matrix, which matches in any element order."""
    unequal: list[str] = dataclasses.field(default_factory=list)
    """Matrices of unquantized modules that differ."""
    rounded: set[str] = dataclasses.field(default_factory=set)
    requantized: dict[str, Cause] = dataclasses.field(default_factory=dict)
    """Probed modules that the engine requantizes because of their scales."""
    underived: set[str] = dataclasses.field(default_factory=set)
    """Modules whose tensors differ from the result of their formula."""
    refreshable: set[torch.nn.Module] = dataclasses.field(default_factory=set)
    """Modules from which the loader derives only tensors that the worker can rebuild."""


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
        """The unprobed modules whose probe may succeed later, because some probe has run out of memory."""
        self.refreshed: set[torch.nn.Module] = set()
        """The modules with direct tensors from which the loader derives others. The worker must rebuild those."""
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
        stand_ins = {self._modules[name]: _before_loading(self._as_loaded[name]) for name in self._reshaped}
        self.trace = trace(model, checkpoint, stand_ins)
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
        self._shared: dict[str, list[Placement]] = {}
        """The loader's copies into each parameter of scales that must be shared, if all are known."""
        self._derivations: dict[str, Derivation] = {}
        self._deriving: list[Derivation] = []
        """The derivations whose tensors are direct."""
        self._contradicting: list[Derivation] = []
        """The derivations in `_deriving` whose formula disagreed with the result of the last load."""
        self._on_host: dict[str, torch.Tensor] = {}
        """The inputs of all derivations, by the names that their placements use."""
        self._found = _Findings()
        self._requantized: set[str] = set()
        """Quantized modules that could not be probed and once differed. A later match may be a coincidence."""
        self._curable: set[str] = set()
        """Modules whose stored values the last load altered, but a later reload may leave unchanged."""
        self._reloaded: tuple[str, ...] = ()
        self._reloads: dict[str, set[str]] = {}
        """For each tensor that is repacked or in a derivation, all tensors that must be reloaded with it."""
        self._causes: dict[Cause, set[str]] = {}
        self._warned = {Cause.STARVED, Cause.STALE}  # the probe and the delta check have their own warnings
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
        owner = self._modules[module]
        tensor = self._on_host.get(name, at_rest(owner, attribute, getattr(owner, attribute, None)))
        tensor = model_tensors(self._model).get(name) if tensor is None else tensor
        if not isinstance(tensor, torch.Tensor) or tensor_format(tensor) != self.formats[name]:
            raise ValueError(f"the engine changed the layout of {name}")
        return tensor

    def calibrate(self, checkpoint: Checkpoint, *, after_delta: bool = False) -> list[str]:
        """Classify the tensors by comparing the model with the checkpoint that it has just loaded.

        Returns the matrices and per-tensor scales that were direct before and differ now, which means that the load
        failed. Quantized matrices are exempt, because whether an engine requantizes them can depend on their values.
        With `after_delta`, the direct tensors' gains are not read again, because the delta has kept them valid.
        """
        fitted = set(self._deriving if after_delta else ())
        self._fit_gains(set(self._derivations.values()) - fitted, checkpoint)
        fitted.update(self._derivations.values())
        if failed := self._unloaded_scales(checkpoint):
            return failed
        found = self._compare(checkpoint)
        if failed := [name for name in found.unequal if name in self.direct]:
            return failed
        if self._learn(found.differing | found.ambiguous):
            self._fit_gains(set(self._derivations.values()) - fitted, checkpoint)
            found = self._compare(checkpoint)
        found.refreshable.update(self._repacker.refreshable(self._model) if self._repacker else ())
        self.unequal = found.unequal
        # A load before the plugin's may have rescaled blocks whose scales were powers of two.
        self._curable = set(found.requantized if after_delta else found.differing)
        self._requantized |= set(filter(self._is_quantized, found.differing - self._repackings.keys()))
        self._found, self.rounded_scales = found, found.rounded
        self._classify()
        breathe()
        self._warn()
        return []

    def derivations(self, changed: Collection[str]) -> list[Derivation]:
        """Return the derivations that must be written after a delta has changed these tensors."""
        return [each for each in self._deriving if any(map(changed.__contains__, each.tensors))]

    def follow_gains(self, reloaded: Iterable[Derivation], checkpoint: Checkpoint) -> None:
        """Adapt the placements to the gains of some modules that were just reloaded. `calibrate` must follow."""
        if self._fit_gains(reloaded, checkpoint):
            self._classify()

    def newly_requantized(self, reloaded: set[str], checkpoint: Checkpoint) -> str:
        """Return a module with direct tensors that the engine has requantized in a reload of some tensors, or ""."""
        for module in self._requantizable(self._repackings, reloaded):
            if any(not self.direct.keys().isdisjoint(self.trace.sources[name]) for name in self._fed(module)):
                scales = {f"{module}.{name}" for name in self._repackings[module].rounded} - self.trace.derived
                if self._requantizes(module, checkpoint) or not self.holds(
                    checkpoint, scales & self._placements.keys()
                ):
                    return module
        return ""

    def may_patch_more(self, reloaded: set[str], checkpoint: Checkpoint) -> bool:
        """Return whether a reload has ended a module's requantization, making it patchable.

        `calibrate` should follow.
        """
        return not all(self._requantizes(each, checkpoint) for each in self._requantizable(self._curable, reloaded))

    def underived(self, begin: int, end: int, total: int) -> set[str]:
        """Check the derivations that belong to one slice of a pass. Return one tensor of each that fails."""
        first, last = (len(self._deriving) * each // max(total, 1) for each in (begin, end))
        return {min(each.tensors) for each in self._deriving[first:last] if not each.holds()}

    def repacked_by_cause(self) -> dict[tuple[str, str], set[str]]:
        """Divide the repacked tensors by their cause and its remedy. The result is empty before `calibrate`."""
        return {cause.texts(self._repacker): names for cause, names in self._causes.items()}

    def reload_causes(self) -> list[ReloadCause]:
        """Return why this rank reloads its repacked tensors, the costliest cause first."""
        return self._summarize(self._causes)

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

    def to_reload(self, changed: Iterable[str], branching: Iterable[Derivation] = ()) -> set[str]:
        """Return the tensors to reload when these change: every tensor of each module with a changed repacked tensor.

        After `always_reload`, it is not known what depends on what, so all modules with a repacked tensor count.
        So do the modules of the `branching` derivations, whose formulas do not cover the new values.
        """
        names = self.repacked if self._reloaded else self.repacked.intersection(changed)
        names = names.union(*(each.tensors for each in branching))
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
        moved = {name for name, each in self._repackings.items() if each.moves}
        moved |= self.starved  # a probe is repeated only after a reload, so that must work without it
        known = {
            self._modules[name]
            for name in moved | {name for name in self._reshaped if _has_fnuz(self._modules[name])}
            if self._is_refilled(name)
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
        unknown |= {f"{module}.{name}" for module, each in self._derivations.items() for name in each.loaded}
        return (self._placements.keys() - unknown).issuperset(parameters) and not any(
            self._differing(checkpoint, [each], *_offsets(each, np.arange(at, min(at + _BATCH, each.size))))[0]
            for name in parameters
            for each in self._placements[name]
            for at in range(0, each.size, _BATCH)
        )

    def _fed(self, module: str) -> list[str]:
        return self._parameters.get(module, [])

    def _requantizable(self, modules: Iterable[str], reloaded: set[str]) -> list[str]:
        """Return the `modules` that were fully reloaded and whose requantization depends on their scales."""
        return [
            module
            for module in modules
            if (repacking := self._repackings.get(module))
            and (repacking.rounded or repacking.shared)
            and all(self.trace.sources[name] <= reloaded for name in self._fed(module))
        ]

    def _requantizes(self, module: str, checkpoint: Checkpoint) -> Cause | None:
        """Return why a checkpoint's scales make the engine requantize a probed module, or None if they do not."""
        repacking = self._repackings[module]
        for name in repacking.rounded:
            if not all(
                powers_of_two(checkpoint[each]).all() for each in self.trace.sources.get(f"{module}.{name}", ())
            ):
                return Cause.ROUNDED
        for name in repacking.shared:
            scales = torch.zeros_like(self._as_loaded[module][name].data, device="cpu")
            for each in self._shared.get(f"{module}.{name}", ()):
                _copy(each, checkpoint, scales)
            if not are_shared(scales):
                return Cause.FUSED_SCALES
        return None

    def _is_refilled(self, module: str) -> bool:
        """Return whether a load refills every needed parameter that the module's post-processing has converted."""
        own, fed = _own(self._modules[module]), self._fed(module)
        return self.trace.unfilled.isdisjoint(fed) and all(
            f"{module}.{name}" in fed
            or (name == "input_scale" and name not in own)  # a weight-only kernel drops this placeholder
            or (name in own and (not own[name].numel() or tensor_format(own[name]) == tensor_format(first)))
            for name, first in self._as_loaded[module].items()
        )

    def _is_quantized(self, module: str) -> bool:
        loaded = self._as_loaded.get(module) or _own(self._modules[module])
        return any(is_narrow(each.dtype) for each in loaded.values())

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
            copies = {parameter: self._placements.pop(parameter, []) for parameter in self._parameters[name]}
            if learned[kind].formula:
                self._derive(name, learned[kind], copies)
            for parameter, copied in copies.items():
                attribute = parameter.rpartition(".")[2]
                if attribute in learned[kind].shared and parameter not in self.trace.derived:
                    self._shared[parameter] = copied
                moves = learned[kind].moves.get(attribute, [])
                if copied and moves and (name in self._derivations or attribute not in learned[kind].gains):
                    with contextlib.suppress(IrregularError):
                        self._placements[parameter] = self._move(copied, moves, self._as_loaded[name][attribute], held)
        return not wanted.isdisjoint(self._repackings)

    def _derive(self, module: str, repacking: Repacking, copies: Mapping[str, list[Placement]]) -> None:
        """Keep a module's per-tensor scales in host memory, as the inputs of its formula."""
        formula, loaded, placements, gains = repacking.formula, {}, [], []
        assert formula is not None
        for name, divided in repacking.gains.items():
            parameter, (move,) = f"{module}.{name}", repacking.moves[name]
            copied = copies.get(parameter)
            if not copied or any(self._layout[each.tensor][0] != torch.float8_e4m3fn for each in copied):
                return
            gains.append(Gain(self._modules[module], move.attribute, parameter, copied, divided))
        for name in formula.inputs:
            parameter, meta = f"{module}.{name}", self._as_loaded[module][name]
            copied = copies.get(parameter, [])
            if (
                sum(each.size for each in copied) == meta.numel()
                and parameter not in self.trace.derived
                # Engines keep the largest of FP8 experts' input scales, and branch only to warn that they differ.
                and not (repacking.shared and name in EXPERT_INPUT_SCALES)
                and all(is_tensor_scale(each.tensor, self._layout[each.tensor]) for each in copied)
            ):
                on_host = parameter + _ON_HOST
                loaded[name] = self._on_host[on_host] = torch.ones(meta.shape, dtype=meta.dtype, device="cpu")
                self.formats[on_host] = tensor_format(loaded[name])
                self._placements[parameter] = [dataclasses.replace(each, parameter=on_host) for each in copied]
                placements += self._placements[parameter]
        if loaded:
            self._derivations[module] = Derivation(self._modules[module], formula, loaded, placements, gains)

    def _fit_gains(self, derivations: Iterable[Derivation], checkpoint: Checkpoint) -> bool:
        """Give block scales the form that they have after a load of this checkpoint. Return whether one changed."""
        is_changed = False
        for gain in (gain for each in derivations for gain in each.gains):
            gain.fit(checkpoint)
            field, placements = field_with(gain.value), self._placements.get(gain.parameter)
            if placements and placements[0].field != field:
                self._placements[gain.parameter] = [dataclasses.replace(each, field=field) for each in placements]
                is_changed = True
        return is_changed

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

    def _scales(self, derivation: Derivation, checkpoint: Checkpoint) -> dict[str, torch.Tensor]:
        """Return a copy of `derivation.loaded`, filled with the checkpoint's scales as the loader would fill it."""
        scales = {name: each.clone() for name, each in derivation.loaded.items()}
        for each in derivation.placements:
            _copy(each, checkpoint, scales[each.parameter.removesuffix(_ON_HOST).rpartition(".")[2]])
        return scales

    def _unloaded_scales(self, checkpoint: Checkpoint) -> list[str]:
        """Return one direct scale of each module whose scales still differ from the checkpoint's after a load.

        If two loads in a row give neither the old scales nor the new ones, the formula is taken to be at fault.
        """
        before, self._contradicting = self._contradicting, []
        for each in self._deriving:
            breathe()
            if each.contradicts(self._scales(each, checkpoint)):
                self._contradicting.append(each)
        return [
            min(each.tensors)
            for each in self._contradicting
            if each not in before or each.keeps_old(self._scales(each, checkpoint))
        ]

    def contradicts_scales(self, checkpoint: Checkpoint) -> bool:
        """Return whether a module with patched scales holds values that cannot have come from the checkpoint's."""
        return any(each.contradicts(self._scales(each, checkpoint)) for each in self._deriving)

    def _compare(self, checkpoint: Checkpoint) -> _Findings:
        """Compare a sample of each placement, and all scales, which show whether the engine requantized."""
        found = _Findings(differing=self._reshaped - self._repackings.keys())
        for module, derivation in self._derivations.items():
            breathe()
            with torch.inference_mode():
                for name, values in self._scales(derivation, checkpoint).items():
                    derivation.loaded[name].copy_(values)
            for gain in derivation.gains:
                gain.previous = gain.value
                gain.choose_witness()
            if not derivation.holds() or any(each.witness is None for each in derivation.gains):
                found.underived.add(module)
        for module in self._repackings:
            breathe()
            if cause := self._requantizes(module, checkpoint):
                found.differing.add(module)
                found.requantized[module] = cause
        samples: dict[Hashable, tuple[Indices, Indices]] = {}
        for parameter, placements in self._placements.items():
            breathe()
            module, _, attribute = parameter.rpartition(".")
            repacking, quantized = self._repackings.get(module), self._is_quantized(module)
            if (module in self._reshaped and not repacking) or placements[0].parameter in self._on_host:
                continue
            rounded = repacking is not None and attribute in repacking.rounded
            scales = rounded or (
                quantized and "scale" in attribute and self._layout[placements[0].tensor][0].itemsize > 1
            )
            if rounded and module not in found.requantized:
                found.rounded |= self.trace.sources[parameter]
            elif scales and not repacking:
                found.rounded |= {
                    name for name in self.trace.sources[parameter] if powers_of_two(checkpoint[name]).all()
                }
            for group in _alike(placements, everything=scales):
                key = group[0].axes, group[0].copies, scales
                if key not in samples:
                    samples[key] = self._sample(group[0], everything=scales)
                try:
                    wrong, expected = self._differing(checkpoint, group, *samples[key])
                except ValueError:
                    found.differing.add(module)
                    continue
                matrix = len(group[0].axes) > 1
                for tensor in wrong:
                    found.differing.add(module)
                    if matrix and not quantized:
                        found.unequal.append(tensor)
                constant = (expected == expected.median(1, keepdim=True).values).float().mean(1) > 0.9
                if matrix and not repacking and constant.any():
                    found.ambiguous.add(module)
        return found

    def _sample(self, placement: Placement, *, everything: bool) -> tuple[Indices, Indices]:
        """Return the source and target offsets of sampled elements, relative to the placement's first element."""
        if everything or placement.size <= _SAMPLE:
            return _offsets(placement, np.arange(0, placement.size, prod(axis.size for axis in placement.copies)))
        return _offsets(placement, self._random.integers(placement.size, size=_SAMPLE))

    def _differing(
        self, checkpoint: Checkpoint, group: list[Placement], sources: Indices, targets: Indices
    ) -> tuple[list[str], torch.Tensor]:
        """Compare placements with equal axes at some offsets. Only one byte for each placement leaves the device.

        Returns the tensors that differ, and the expected values with one row per placement.
        """
        parameter, field = self.parameter(group[0].parameter), group[0].field
        rows = []
        for each in group:
            source = checkpoint[each.tensor].reshape(-1)
            values = as_integers(source).index_select(0, torch.from_numpy(sources + each.source_offset))
            rows.append(encode(values.view(source.dtype), parameter.dtype, field))
        expected, places = torch.stack(rows), np.add.outer([each.target_offset for each in group], targets)
        held = read_units(parameter, field, torch.from_numpy(places.ravel())).view(places.shape)
        wrong = (held != expected.to(held.device)).any(1).cpu().tolist()
        return [each.tensor for each in itertools.compress(group, wrong)], expected

    def _classify(self) -> None:
        """Divide the tensors into `direct` and `repacked`."""
        repacked = self._find_causes()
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
        self._deriving = [each for each in self._derivations.values() if each.tensors <= direct.keys()]
        self.refreshed = {
            self._modules[_module(name)]
            for name in self.trace.derived
            if self._modules[_module(name)] in self._found.refreshable and self.trace.sources[name] <= direct.keys()
        }
        repacked = dict.fromkeys(self._untraced(self._repackings.keys()), Cause.UNTRACED) | repacked
        self.repacked = set(repacked)
        self._reloads = self._group()
        self._causes = {}
        for name, cause in repacked.items():
            if not name.endswith(".weight_shape"):  # it cannot change, so it never causes a reload
                self._causes.setdefault(cause, set()).add(name)

    def _find_causes(self) -> dict[str, Cause]:
        """Return the tensors that cannot be patched. Each gets the cause that occurs first during a load.

        Only probing shows that a module's tensors are independent. In any other module, all are repacked if one is.
        So are the scales of one formula with the block scales of its gains, and the tensors of a refreshable module.
        """
        sources = self.trace.sources
        refreshable = {name for name in self._parameters if self._modules[name] in self._found.refreshable}
        explained = refreshable | self._found.requantized.keys()  # the latter are reloaded whole, and have a remedy
        derived = (name for name in self.trace.derived if _module(name) not in explained)
        computed = self.trace.opaque.union(*map(sources.__getitem__, derived))
        scales = {name for name in computed if is_tensor_scale(name, self._layout[name])}
        causes = dict.fromkeys(computed - scales, Cause.LOADER)
        tensors = {name: set().union(*map(sources.__getitem__, fed)) for name, fed in self._parameters.items()}
        unfilled = set(map(_module, self.trace.unfilled))
        joint: list[set[str] | frozenset[str]] = [
            names for module, names in tensors.items() if module not in self._repackings or module in refreshable
        ]
        joint += [each.tensors.union(*(gain.tensors for gain in each.gains)) for each in self._derivations.values()]

        def add(names: Iterable[str], cause: Cause) -> None:
            causes.update({name: cause for name in names if name not in causes})

        def spread() -> None:
            count = 0
            while len(causes) != count:
                count = len(causes)
                for names in joint:
                    if known := causes.keys() & names:
                        add(names, causes[min(known)])

        spread()
        for module, names in tensors.items():
            breathe()
            loaded = {name: self._layout[name] for name in names}
            add(*self._unplaced(module, loaded, unfilled=module in unfilled))
            if quantizes(loaded.values(), _own(self._modules[module]).values()):
                causes.update(dict.fromkeys(causes.keys() & names, Cause.ONLINE))
        unfed = (each for module in unfilled - tensors.keys() for each in _own(self._modules[module]).values())
        if quantizes(self._layout.values(), unfed):  # a loader that quantizes cannot be traced to its module
            lost = self.trace.opaque.difference(*tensors.values())
            causes.update({name: Cause.ONLINE for name in lost if len(self._layout[name][1]) > 1})
        add(scales, Cause.LOADER)
        spread()
        causes.update({name: Cause.MERGED_SCALES for name in scales if causes[name] is Cause.LOADER})
        add((tensor for name in sources if name.startswith(self._reloaded) for tensor in sources[name]), Cause.STALE)
        spread()
        return causes

    def _unplaced(self, module: str, loaded: Mapping[str, Format], *, unfilled: bool) -> tuple[Collection[str], Cause]:
        """Return those of a module's checkpoint tensors whose places after post-processing are unknown, and why."""
        found, probed = self._found, module in self._repackings
        if getattr(getattr(self._modules[module], "cpu_linear", None), "__closure__", None):
            return loaded, Cause.CONVERTED  # vLLM's CPU kernels keep a packed copy there
        if module in found.requantized:
            return loaded, found.requantized[module]
        default = Cause.KERNEL if probed else Cause.UNPROBED
        parameters = self._as_loaded.get(module) or _own(self._modules[module])
        if not (self._is_quantized(module) or any(each.dim() > 2 for each in parameters.values())):
            default = Cause.CONVERTED  # the engines' options choose kernels only for experts and quantized layers
        differs = module in found.differing or module in self._requantized
        if probed and differs:
            return loaded, of_post_processing(loaded, loaded, default)
        if probed:
            lost = set().union(*(self.trace.sources[n] for n in self._fed(module) if n not in self._placements))
            lost |= self._derivations[module].tensors if module in found.underived else set()
            return lost, of_post_processing(loaded, lost, default) if lost else default
        if differs or _has_hidden_state(self._modules[module]):
            cause = of_post_processing(loaded, loaded, default)
        elif unfilled or module in found.ambiguous:
            cause = Cause.UNTRACED if unfilled else Cause.CONSTANT
        else:
            loaded, cause = {}, default
        return loaded, Cause.STARVED if module in self.starved else cause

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
        if not (self.repacked or self._deriving):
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
        return {name: groups[name] for name in self.repacked.union(*(each.tensors for each in self._deriving))}

    def _has_gaps(self, module: str) -> bool:
        prefix, held = module and f"{module}.", _own(self._modules[module])
        shared = {prefix + name for name in held} - self.formats.keys()  # the trace has them under another module
        own = {prefix + name for name in self._as_loaded.get(module) or held} - shared
        return not (own <= self.trace.sources.keys() and own.isdisjoint(self.trace.unfilled))

    def _size_bytes(self, tensor: str) -> int:
        dtype, shape = self._layout[tensor]
        return prod(shape) * dtype.itemsize

    def _summarize(self, causes: Iterable[Cause]) -> list[ReloadCause]:
        found = [
            ReloadCause(
                *cause.texts(self._repacker),
                example=max(sorted(names := self._causes[cause]), key=self._size_bytes),
                tensors=len(names),
                size_bytes=sum(map(self._size_bytes, names)),
                reloaded_bytes=sum(map(self._size_bytes, self.to_reload(names))),
            )
            for cause in causes
        ]
        return sorted(found, key=lambda each: (-each.reloaded_bytes, each.cause))

    def _warn(self) -> None:
        """Log each cause once."""
        new = self._causes.keys() - self._warned
        if self._repacker is None or not new:
            return
        self._warned |= new
        total = sum(map(self._size_bytes, (*self.direct, *self.repacked))) or 1
        for each in self._summarize(new):
            _log.warning(
                "patchswarm: %.3g%% of the weights' bytes cannot be patched, such as %s. "
                "When they change, their modules are reloaded, which hold %.0f%% of the bytes. %s",
                float(f"{100 * each.size_bytes / total:.2g}"),
                each.example,
                100 * each.reloaded_bytes / total,
                f"{each.cause} {each.remedy}".strip(),
            )


def _kind(module: torch.nn.Module, loaded: Checkpoint, held: Checkpoint) -> tuple[object, ...]:
    """Return a key that is equal for modules with the same post-processing. `calibrate` detects any outlier."""
    method = getattr(module, "quant_method", None)
    return type(module), type(method), tuple(_layout(loaded).items()), tuple(_layout(held).items())


def _before_loading(parameters: Checkpoint) -> Checkpoint:
    """Replace the meta parameters that loaders read with real tensors of ones."""
    return {
        name: like(each, torch.ones_like(each.data, device="cpu")) if name in EXPERT_INPUT_SCALES else each
        for name, each in parameters.items()
    }


def _copy(placement: Placement, checkpoint: Checkpoint, parameter: torch.Tensor) -> None:
    """Repeat a loader's copy into a small parameter on the host."""
    sources, targets = map(torch.from_numpy, placement.elements(np.arange(placement.size)))
    parameter.view(-1)[targets] = checkpoint[placement.tensor].reshape(-1)[sources].to(parameter.dtype)


def _offsets(placement: Placement, ordinals: Indices) -> tuple[Indices, Indices]:
    return dataclasses.replace(placement, source_offset=0, target_offset=0).elements(ordinals)


def _alike(placements: list[Placement], *, everything: bool) -> Iterable[list[Placement]]:
    """Yield groups of placements with equal axes, whose samples or whole contents fit in a batch."""
    groups: dict[tuple[str, Field | None, Hashable], list[Placement]] = {}
    for each in placements:
        groups.setdefault((each.parameter, each.field, (each.axes, each.copies)), []).append(each)
    for group in groups.values():
        count = max(1, _BATCH // (prod(axis.size for axis in group[0].axes) if everything else _SAMPLE))
        yield from (group[at : at + count] for at in range(0, len(group), count))


def _own(module: torch.nn.Module) -> Checkpoint:
    return dict(module.named_parameters(recurse=False))


def _has_fnuz(module: torch.nn.Module) -> bool:
    return any(each.dtype == torch.float8_e4m3fnuz for each in _own(module).values())


def _has_hidden_state(module: torch.nn.Module) -> bool:
    """Return whether the engine may derive values from a module's parameters that calibration cannot see.

    Block-scaled FP8 is used as stored, or is repacked in a way that `calibrate` sees. Other schemes merge or
    multiply scales depending on their values, so without probing, one matching version proves nothing about the next.
    """
    method = getattr(module, "quant_method", None)
    return not (method is None or "Unquantized" in type(method).__name__ or getattr(method, "block_quant", False))


def _layout(checkpoint: Checkpoint) -> dict[str, tuple[Any, ...]]:
    return {name: tensor_format(tensor) for name, tensor in checkpoint.items()}


def _layer(tensor: str) -> str:
    """Return a tensor's name up to its first number."""
    return re.split(r"(?<=\d)\.", tensor, maxsplit=1)[0]


def _any_expert(tensor: str) -> str:
    return _EXPERT.sub("", tensor)


def _module(parameter: str) -> str:
    return parameter.rpartition(".")[0]
