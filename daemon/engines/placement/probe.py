"""Learn where an engine's post-processing moves a module's elements, by sending position-coded data through it.

A scratch copy of the module is filled with a constant. The elements along each axis from a parameter's first element
then get the digits of their position, one digit per pass, and the changes in the result show where they went.
Random values at random positions confirm the mapping: they must arrive as predicted, and nothing else may change.

The values are powers of two, and FP8 blocks keep a large element, so that requantization leaves them as they are.
"""

from __future__ import annotations

import contextlib
import dataclasses
import gc
import logging
import re
from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass
from math import prod
from typing import Any, Final, NamedTuple

import numpy as np
import torch

from ..slices import breathe
from .formula import MAX_BYTES, Formula, Recorder
from .gains import UNSIGNED_E5M3, field_with
from .module_state import held_tensors
from .rearrangement import IrregularError, Rearrangement
from .repacker import Repacker, copy_module, discard, like, process_copy
from .requantization import SHARED_EXPONENTS
from .tensor_search import Key, floats, helpers
from .tracing import Axis, Field, Indices, Placement, as_integers, encode, extent, storage_id, tensor_format

_log = logging.getLogger(__name__)
_BASE: Final = 14
"""The radix of position codes. Of a nibble's 16 values, one is the constant and zero is padding."""
_HELPER_DEPTH: Final = 5
_LIVE_DEPTH: Final = 3
_NIBBLE: Final = 7
_PACKED: Final = (torch.uint8, torch.int8, torch.int32)
_CONFIRMED: Final = 1 << 14
_CHUNK_WORDS: Final = 1 << 22
_MAX_CHANGED_WORDS: Final = 1 << 22
_EXPONENT: Final = Field(torch.float32, 23, 8)
_SIGNED_NIBBLES: Final = bytes(each ^ 0x88 for each in range(256))
"""The INT4 conversion for TRT-LLM's kernels, which take two's complement, while checkpoints offset values by 8."""
_BIASED: Final = {torch.bfloat16: 120, torch.float16: 8}
"""The difference of the exponent biases, by dtype.

Marlin widens FP8 without changing the exponent, and compensates in its scales.
"""
_NO_MEMORY: Final = re.compile(r"out ?of ?memory|MemoryError|alloc_failed|can(no|')t allocate memory", re.IGNORECASE)
"""Matches out-of-memory errors, which torch's allocators, the driver, cuBLAS and Triton each word differently."""


@dataclass(frozen=True)
class Repacking:
    """The rearrangements that post-processing applies to one kind of module."""

    moves: dict[str, list[Rearrangement]] = dataclasses.field(default_factory=dict)
    """The parameters whose elements are only moved. The engine computes with the others."""
    rounded: frozenset[str] = frozenset()
    """Scales that are only moved while they are powers of two. Others make the engine requantize the module."""
    formula: Formula | None = None
    """The formula that the engine applies to the remaining parameters, if all of them are per-tensor scales."""
    gains: dict[str, frozenset[str]] = dataclasses.field(default_factory=dict)
    """The moved parameters that have a `Gain`, with the outputs of the formula that it divides."""
    shared: frozenset[str] = frozenset()
    """Per-tensor scales for which `are_shared` must hold. Others make the engine requantize the module."""


class _Values(NamedTuple):
    """The elements of a parameter that differ from the constant."""

    indices: Indices
    """Empty if all elements take the one value."""
    values: torch.Tensor


class _Change(NamedTuple):
    """The 32-bit words in which a tensor differs from an earlier result."""

    positions: Indices
    old: Indices
    new: Indices

    def units(self, bits: int) -> tuple[Indices, Indices]:
        """Return the positions and new values of the units that changed."""
        old, new = _split(self.old, 32, bits), _split(self.new, 32, bits)
        rows, columns = np.nonzero(old != new)
        return self.positions[rows] * (32 // bits) + columns, new[rows, columns]


_Snapshot = dict[Key, list[torch.Tensor]]


def storages(model: torch.nn.Module, depth: int = _LIVE_DEPTH) -> dict[int, torch.UntypedStorage]:
    """Return the storages that a model holds, which probing must leave alone. Holding one keeps its ID unique."""
    return {storage_id(each): each.untyped_storage() for each in held_tensors(model, depth).values()}


def learn(repacker: Repacker, module: torch.nn.Module, live: Collection[int]) -> Repacking | None:
    """Probe a module, or return None if the engine cannot process a copy of it. `live` are the model's storages.

    If the copy does not fit in memory, this also sets `repacker.starved`.
    """
    try:
        with contextlib.closing(_Probe(repacker, module, live)) as probe:
            return probe.run()
    except Exception as error:  # whatever the engine raises, the module can still be reloaded
        cause = f"{type(error).__name__}: {error}"
        if not _NO_MEMORY.search(f"{cause} {error.__cause__!r}"):
            _log.info("patchswarm: cannot probe %s: %s", type(module).__name__, cause)
            return None
    finally:
        torch.cuda.empty_cache()  # NCCL and the KV cache cannot use memory that torch has cached
    gc.collect()
    _log.warning(
        "patchswarm: too little free memory to probe %s, which needs about three times its %.0f MB (%s). "
        "If the engine repacks such modules, they are reloaded until the probe works. It is repeated in the pause of "
        "the next reload. To leave room for it, lower %s.",
        type(module).__name__,
        sum(each.nbytes for each in repacker.as_loaded(module).values()) / 1e6,
        cause[:200],
        repacker.memory_flag,
    )
    repacker.starved = True
    return None


class _Probe:
    def __init__(self, repacker: Repacker, module: torch.nn.Module, live: Collection[int]) -> None:
        self._repacker, self._module, self._live = repacker, module, live
        self._loaded = repacker.as_loaded(module)
        self._held = {key.attribute: tensor for key, tensor in held_tensors(module).items() if not key.module}
        self._device = max(self._held.values(), key=torch.numel).device
        self._random = np.random.default_rng(0)
        self._ignored: set[Key] = set()
        self._targets: set[Key] = set()
        """The output tensors that the live module holds in the same format, so that they can be patched."""
        self._shared = storages(module, _HELPER_DEPTH)
        self._template = copy_module(module, self._loaded)
        """The module copy from which every pass starts, because requests change the live module's scratch state."""
        self._uncopied = helpers(self._template, _HELPER_DEPTH)
        """The objects that were not copied. A pass that reaches one would share it with the running model."""

    def close(self) -> None:
        discard(self._template, {})

    def run(self) -> Repacking:
        constant = self._snapshot({})
        self._ignored = self._changes({}, constant).keys() - self._targets  # uninitialized workspaces
        moves: dict[str, list[Rearrangement]] = {}
        rounded = set()
        for name, parameter in self._loaded.items():
            if not (parameter.numel() and parameter.is_contiguous() and _is_probed(parameter.dtype)):
                continue
            try:
                found = {name: self._follow(name, constant)}
            except IrregularError:
                continue
            if self._confirm(found, (), {}, constant):
                moves[name] = self._with_floor(name, found[name], constant)
            elif _is_wide(parameter.dtype) and self._confirm(found, {name}, {}, constant):
                moves |= found
                rounded.add(name)
            elif [move.field for move in found[name]] == [UNSIGNED_E5M3]:
                found = {name: [dataclasses.replace(found[name][0], field=field_with(1), _known={})]}
                moves |= found if self._confirm(found, (), {}, constant) else {}
        shared = frozenset(name for name in self._loaded if self._requantizes(name, moves, constant))
        moves = {name: each for name, each in moves.items() if name not in shared}
        while moves and (dependent := self._dependent(moves, rounded, shared, constant)):
            moves = {name: each for name, each in moves.items() if name not in dependent}
        formula, gains = self._formula(moves, shared, constant), self._gains(moves, constant)
        if not all(formula and each and each <= formula.outputs.keys() for each in gains.values()):
            moves, formula, gains = {name: each for name, each in moves.items() if name not in gains}, None, {}
        return Repacking(moves, frozenset(rounded & moves.keys()), formula, gains, shared)

    def _with_floor(self, name: str, moves: list[Rearrangement], constant: _Snapshot) -> list[Rearrangement]:
        """Record in `moves` the minimum with which the engine replaces a zero FP32 scale, if it does."""
        scales = self._loaded[name]
        is_plain = all(not each.field and self._held[each.attribute].dtype == torch.float32 for each in moves)
        if not (is_plain and "scale" in name and scales.dim() > 1):
            return moves
        zero = _Values(np.zeros(1, np.int64), torch.zeros(1, dtype=scales.dtype, device="cpu"))
        try:
            changes = self._changes({name: zero}, constant)
        except IrregularError:  # the engine rejects it
            return moves
        floors = {key.attribute: float(each.new.astype(np.int32).view(np.float32)[0]) for key, each in changes.items()}
        return [
            dataclasses.replace(each, field=Field(torch.float32, 0, 32, floor=floors[each.attribute]), _known={})
            if floors.get(each.attribute, 0) > 0
            else each
            for each in moves
        ]

    def _requantizes(self, name: str, moves: Mapping[str, list[Rearrangement]], constant: _Snapshot) -> bool:
        """Return whether a parameter has a scale for each part of an FP8 weight, and affects that weight."""
        scales, weight = self._loaded[name], name.removesuffix("_scale")
        if weight not in moves or not _is_scalars(name, scales):
            return False
        if self._loaded[weight].dtype != torch.float8_e4m3fn or scales.dim() != self._loaded[weight].dim() - 1:
            return False
        indices = np.arange(scales.numel())
        tiny = torch.from_numpy((indices + 1) * 2.0**-60).to(scales.dtype)
        try:
            return Key("", moves[weight][0].attribute) in self._changes({name: _Values(indices, tiny)}, constant)
        except IrregularError:  # too many words change
            return True

    def _gains(self, moves: Mapping[str, list[Rearrangement]], constant: _Snapshot) -> dict[str, frozenset[str]]:
        """Return the block scales that stay the same when all are halved, each with the tensors that change instead."""
        gains = {}
        for name in (name for name, each in moves.items() if each[0].field == field_with(1)):
            halved = _uniform(self._loaded[name], float(_constant(UNSIGNED_E5M3.dtype)) / 2)
            with contextlib.suppress(IrregularError):  # without a gain, too many words change
                changed = frozenset(key.attribute for key in self._changes({name: halved}, constant))
                if moves[name][0].attribute not in changed:
                    gains[name] = changed
        return gains

    def _formula(
        self, moves: Mapping[str, list[Rearrangement]], shared: frozenset[str], constant: _Snapshot
    ) -> Formula | None:
        """Record the operations on the parameters that are not moved. Return None unless they explain all changes."""
        rest = {name: each for name, each in self._loaded.items() if name not in moves and each.numel()}
        if not (moves and rest and all(_is_scalars(name, each) for name, each in rest.items())):
            return None
        inputs = {name: _uniform(each, self._random.uniform(0.1, 0.9)) for name, each in rest.items()}
        recorder = Recorder(shared)
        try:
            for key, tensor in self._pass(inputs, recorder):
                recorder.note(key.attribute, tensor)
            changed = self._changes(inputs, constant)
        except IrregularError:
            return None
        outputs = {Key("", name) for name in recorder.formula.outputs}
        moved = {Key("", move.attribute) for each in moves.values() for move in each}
        return recorder.formula if changed.keys() <= outputs <= self._targets - moved else None

    def _dependent(
        self, moves: dict[str, list[Rearrangement]], rounded: set[str], shared: frozenset[str], constant: _Snapshot
    ) -> list[str]:
        """Return the parameters whose result depends on other parameters, such as scales that are multiplied."""
        others = {
            name: self._draw_shared(name) if name in shared else self._draw(name, rounded=False)
            for name, parameter in self._loaded.items()
            if name not in moves and parameter.numel() and parameter.dtype.is_floating_point
        }
        try:
            before = self._snapshot(others) if others else constant
        except IrregularError:  # the engine insists on equal scales
            others = {name: _uniform(self._loaded[name], 0.75) for name in others}
            before = self._snapshot(others)
        if self._confirm(moves, rounded, others, before):
            return []
        failing = [name for name in moves if not self._confirm({name: moves[name]}, rounded, others, before)]
        return failing or [min(moves, key=lambda name: self._loaded[name].numel())]

    def _follow(self, name: str, constant: _Snapshot) -> list[Rearrangement]:
        """Find where a parameter's elements go. Raises IrregularError if they are not simply moved."""
        markers = _Markers(self._loaded[name])
        passes = [self._changes({name: markers.values(place)}, constant) for place in range(markers.places)]
        if not passes[0] or not passes[0].keys() <= self._targets or any(p.keys() != passes[0].keys() for p in passes):
            raise IrregularError
        return [
            move
            for key in passes[0]
            for move in markers.decode(key.attribute, self._held[key.attribute].dtype, [each[key] for each in passes])
        ]

    def _confirm(
        self,
        moves: Mapping[str, list[Rearrangement]],
        rounded: Collection[str],
        others: dict[str, _Values],
        before: _Snapshot,
    ) -> bool:
        """Return whether random values change exactly the nibbles that the moves predict."""
        inputs = {
            name: self._draw(name, rounded=name in rounded, repeats=sum(move.first.size for move in moves[name]))
            for name in moves
        }
        expected: dict[Key, list[Indices]] = {}
        try:
            for name, (indices, values) in inputs.items():
                for placement in (each for move in moves[name] for each in move.after(_whole(self._loaded[name]))):
                    nibbles = _predict(placement, self._held[placement.parameter].dtype, indices, values)
                    expected.setdefault(Key("", placement.parameter), []).append(nibbles)
            changes = self._changes(inputs | others, before)
        except IrregularError:
            return False
        found = {key: _numbered(*change.units(4)) for key, change in changes.items()}
        return found.keys() <= expected.keys() and all(
            np.array_equal(found.get(key, []), np.sort(np.concatenate(parts))) for key, parts in expected.items()
        )

    def _draw(self, name: str, *, rounded: bool, repeats: int = 1) -> _Values:
        """Return random values for random elements. Scales are positive."""
        parameter, signed = self._loaded[name], "scale" not in name
        dtype, size = parameter.dtype, parameter.numel()
        count = min(size, _CONFIRMED, 8 * _CONFIRMED // repeats)
        indices = np.unique(np.append(self._random.integers(size, size=count), size - 1))
        if not _is_wide(dtype):
            noise = self._random.integers(256 if signed else 127, size=indices.size * dtype.itemsize, dtype=np.uint8)
            values = torch.from_numpy(noise).view(dtype)
            if dtype.is_floating_point:
                as_integers(values)[values.float().isnan()] = 1
                if signed:
                    as_integers(values)[0] = 0x80  # a conversion may treat only -0 differently
            return _Values(indices, values)
        exponents = self._random.uniform(-12, 3, indices.size)
        exponents[-1] = 3.7  # among the markers the first is the largest, so a maximum would look like its copy
        signs = self._random.choice([-1, 1], indices.size) if signed else 1
        return _Values(indices, torch.from_numpy(signs * 2 ** (exponents.round() if rounded else exponents)).to(dtype))

    def _draw_shared(self, name: str) -> _Values:
        """Return a random scale for each fused matrix. The first is near the smallest that may be shared."""
        parameter = self._loaded[name]
        exponents = self._random.uniform(*SHARED_EXPONENTS, prod(parameter.shape[:-1]))
        exponents[0] = SHARED_EXPONENTS[0] + 0.1
        values = torch.from_numpy(2 ** exponents.repeat(parameter.shape[-1]))
        return _Values(np.arange(parameter.numel()), values.to(parameter.dtype))

    def _snapshot(self, inputs: Mapping[str, _Values]) -> _Snapshot:
        """Post-process these inputs, and copy the outputs to host memory. A constant chunk is stored as one word."""
        return {
            key: [(part[:1] if (part == part[0]).all() else part).to("cpu", copy=True) for part in _chunks(tensor)]
            for key, tensor in self._pass(inputs)
        }

    def _changes(self, inputs: Mapping[str, _Values], before: _Snapshot) -> dict[Key, _Change]:
        changes = {}
        for key, tensor in self._pass(inputs):
            chunks, parts, count = _chunks(tensor), [], 0
            if len(chunks) != len(before.get(key, ())):
                raise IrregularError
            for index, (new, saved) in enumerate(zip(chunks, before[key], strict=True)):
                if self._device.type == "cpu":  # a GPU is fast, and needs the scratch memory back to generate
                    breathe()
                old = saved.to(new.device).expand_as(new)
                at = (old != new).nonzero().flatten()
                if (count := count + at.numel()) > _MAX_CHANGED_WORDS:
                    raise IrregularError
                parts.append(torch.stack([at + index * _CHUNK_WORDS, old[at].long(), new[at].long()]).cpu())
            if count:
                changes[key] = _Change(*torch.cat(parts, 1).numpy())
        return changes

    def _pass(
        self, inputs: Mapping[str, _Values], recorder: Recorder | None = None
    ) -> Iterator[tuple[Key, torch.Tensor]]:
        """Post-process a scratch module, and yield the tensors that it holds, without aliases.

        A recorder follows the parameters that have inputs.
        """
        breathe()  # no scratch memory is held here
        live = {*self._live, *self._shared, *storages(self._module, _HELPER_DEPTH)}
        loaded = self._parameters(inputs)
        if recorder:
            for name in inputs:
                recorder.follow(name, loaded[name])
        try:
            with recorder or contextlib.nullcontext():
                scratch = process_copy(self._repacker, self._template, loaded, live)
        except (AssertionError, ValueError) as error:  # engines check some scales, and so compute with them
            raise IrregularError(error) from error
        try:
            held = {key: each for key, each in held_tensors(scratch).items() if not key.module}
            self._targets = {
                key
                for key, tensor in held.items()
                if key.attribute in self._held and tensor_format(tensor) == tensor_format(self._held[key.attribute])
            }
            spans: list[range] = []
            parameters = {Key("", name) for name, _ in scratch.named_parameters(recurse=False)}
            results = held_tensors(scratch, _HELPER_DEPTH)
            for key in sorted(results, key=lambda key: (key not in self._targets, key not in parameters)):
                tensor = results.pop(key)
                span = range(tensor.data_ptr(), tensor.data_ptr() + extent(tensor) * tensor.element_size())
                alias = any(span[0] in each and span[-1] in each for each in spans)
                if not (alias or key in self._ignored or storage_id(tensor) in live):
                    spans.append(span)
                    yield key, tensor
            yield Key("", "numbers"), torch.tensor([0, *_numbers(scratch)], dtype=torch.float64, device="cpu")
            # The integers in helpers include addresses, which differ in each pass.
            deeper = floats(helpers(scratch, _HELPER_DEPTH, self._uncopied).values())
            yield Key("", "floats in helpers"), torch.tensor([0, *deeper], dtype=torch.float64, device="cpu")
        finally:
            discard(scratch, loaded)

    def _parameters(self, inputs: Mapping[str, _Values]) -> dict[str, torch.Tensor]:
        parameters = {}
        for name, meta in self._loaded.items():
            data = torch.empty_strided(meta.shape, meta.stride(), dtype=meta.dtype, device=self._device)
            flat = as_integers(data.as_strided((extent(data),), (1,)))
            flat.fill_(as_integers(_constant(meta.dtype)).item())
            if name in inputs:
                indices, values = inputs[name]
                places = torch.from_numpy(indices).to(self._device) if indices.size else slice(None)
                flat[places] = as_integers(values).to(self._device)
            elif not _is_probed(meta.dtype) and name in self._held and self._held[name].shape == meta.shape:
                data.copy_(self._held[name])  # shapes and indices must stay valid
            parameters[name] = like(meta, data)
        return parameters


class _Markers:
    """Position codes for each nibble of a parameter's first element, and for the elements along each axis from it.

    A floating-point element carries one digit. Along the axes, an integer element carries it in its lowest nibble.
    """

    def __init__(self, parameter: torch.Tensor) -> None:
        self._dtype = dtype = parameter.dtype
        self._shape = list(parameter.shape) or [1]
        self._lanes = 1 if dtype.is_floating_point else 2 * dtype.itemsize
        lines = [np.arange(1, size) * prod(self._shape[at + 1 :]) for at, size in enumerate(self._shape)]
        self._indices = np.concatenate([np.zeros(1, np.int64), *lines])
        self._count = self._lanes + self._indices.size - 1
        self.places = next(places for places in range(1, 64) if _BASE**places >= self._count)
        if dtype.is_floating_point:
            self._digits = (_constant(dtype).float() / 2 ** torch.arange(1, _BASE + 1, device="cpu")).to(dtype)
        else:
            self._digits = torch.tensor([each for each in range(1, 16) if each != _NIBBLE], device="cpu").to(dtype)

    def values(self, place: int) -> _Values:
        """Return the parameter's values for one pass: the digit at `place` of each position code."""
        digits = as_integers(self._digits)[np.arange(self._count) // _BASE**place % _BASE]
        if self._lanes > 1:
            first = sum(int(digit) << 4 * lane for lane, digit in enumerate(digits[: self._lanes]))
            rest = digits[self._lanes :].long() + int(_constant(self._dtype)) - _NIBBLE
            digits = torch.cat([rest.new_tensor([first]), rest]).to(self._dtype)
        return _Values(self._indices, digits.view(self._dtype))

    def decode(self, attribute: str, dtype: torch.dtype, passes: list[_Change]) -> list[Rearrangement]:
        """Decode the position codes from the changes of one output tensor of this dtype. Raises IrregularError."""
        for field in self._fields(dtype):
            codes = _codes(self._digits, field)
            order = codes.argsort()
            units = [change.units(field.bits) for change in passes]
            targets = units[0][0]
            if all(np.array_equal(at, targets) and np.isin(values, codes).all() for at, values in units):
                digits = [order[codes[order].searchsorted(values)] for _, values in units]
                numbers = np.sum([digit * _BASE**place for place, digit in enumerate(digits)], 0)
                return self._moves(attribute, dtype, field, targets, numbers)
        raise IrregularError

    def _fields(self, target: torch.dtype) -> list[Field]:
        if self._lanes > 1:
            return [Field(self._dtype, 0, 4), Field(self._dtype, 0, 4, table=_SIGNED_NIBBLES)]
        fnuz = Field(self._dtype, 0, 8 * self._dtype.itemsize, fnuz=True)
        if (self._dtype, target) == (torch.float8_e4m3fn, torch.float8_e4m3fnuz):
            return [fnuz]
        kept = [target, self._dtype] if _is_wide(target) else [self._dtype]
        recoded = [UNSIGNED_E5M3] if self._dtype == UNSIGNED_E5M3.dtype else []
        recoded += [Field(target, 0, 16, exponent=_BIASED[target])] if target in _BIASED else []
        return [*(Field(dtype, 0, 8 * dtype.itemsize) for dtype in kept), _EXPONENT, fnuz, *recoded]

    def _moves(
        self, attribute: str, dtype: torch.dtype, field: Field, targets: Indices, numbers: Indices
    ) -> list[Rearrangement]:
        counts = np.bincount(numbers, minlength=self._count)
        lanes = self._lanes
        if counts.size > self._count or not counts[:lanes].all():  # other elements may be padding, which is cleared
            raise IrregularError
        lowest = np.full(self._count, targets[numbers == 0][0])
        present, at = np.unique(numbers, return_index=True)
        lowest[present] = targets[at]
        ends = np.cumsum([lanes, *(size - 1 for size in self._shape)])
        lines = [np.append(0, np.arange(end - size + 1, end)) for end, size in zip(ends[1:], self._shape, strict=True)]
        offsets, repeats = [lowest[line] - lowest[0] for line in lines], tuple(counts[line] for line in lines)
        firsts = [targets[numbers == lane] for lane in range(lanes)]
        together = all(np.array_equal(first, firsts[0] + lane) for lane, first in enumerate(firsts))
        if together and not any((table % lanes).any() for table in (firsts[0], *offsets)):
            field = field._replace(bits=field.bits * lanes)
            firsts, offsets = [firsts[0] // lanes], [table // lanes for table in offsets]
        if field == Field(dtype, 0, 8 * dtype.itemsize):
            return [Rearrangement(attribute, None, firsts[0], tuple(offsets), repeats)]
        return [
            Rearrangement(attribute, field._replace(shift=field.shift + 4 * lane), first, tuple(offsets), repeats)
            for lane, first in enumerate(firsts)
        ]


def _uniform(parameter: torch.Tensor, value: float) -> _Values:
    return _Values(np.empty(0, np.int64), torch.tensor([value], device="cpu").to(parameter.dtype))


def _numbers(module: torch.nn.Module) -> list[float]:
    """Return the int and float attributes of a module, its quantization method and its parameters.

    Engines keep some scales in such attributes.
    """
    owners = [module, getattr(module, "quant_method", module), *module.parameters(recurse=False)]
    return [value for owner in owners for value in vars(owner).values() if isinstance(value, int | float)]


def _predict(placement: Placement, dtype: torch.dtype, indices: Indices, values: torch.Tensor) -> Indices:
    """Predict which nibbles of a tensor of this dtype the values change. Return `position << 4 | nibble` for each."""
    field = placement.field or Field(dtype, 0, 8 * dtype.itemsize)
    chosen, targets = placement.locate(indices)
    new = _split(_codes(values, field)[chosen], field.bits, 4)
    rows, columns = np.nonzero(new != _split(_codes(_constant(values.dtype), field), field.bits, 4))
    return _numbered(targets[rows] * (field.bits // 4) + columns, new[rows, columns])


def _numbered(positions: Indices, nibbles: Indices) -> Indices:
    return positions << 4 | nibbles


def _codes(values: torch.Tensor, field: Field) -> Indices:
    codes: Indices = encode(values, field.dtype, field).long().numpy() & (1 << field.bits) - 1
    return codes


def _split(values: Indices, width: int, bits: int) -> Any:
    """Return a row of `bits`-wide parts for each value, lowest first."""
    return values[:, None] >> np.arange(0, width, bits) & (1 << bits) - 1


def _chunks(tensor: torch.Tensor) -> tuple[torch.Tensor, ...]:
    data = tensor.data.as_strided((extent(tensor),), (1,)).view(torch.uint8)
    if data.numel() % 4 or data.storage_offset() % 4:
        data = torch.cat([data, data.new_zeros(-data.numel() % 4)])
    return torch.split(data.view(torch.int32), _CHUNK_WORDS)


def _whole(parameter: torch.Tensor) -> Placement:
    axes = (Axis(stride, size, stride) for size, stride in zip(parameter.shape, parameter.stride(), strict=True))
    return Placement("", "", 0, 0, tuple(axis for axis in axes if axis.size > 1))


def _constant(dtype: torch.dtype) -> torch.Tensor:
    """Return the constant that fills a probed parameter. In FP8 it is large enough to determine its block's scale."""
    value: float = 0
    if dtype in _PACKED:
        value = int(f"{_NIBBLE}" * 2 * dtype.itemsize, 16)
    elif dtype.is_floating_point:
        value = 1 if dtype.itemsize > 1 else 256 if torch.finfo(dtype).max >= 256 else 128
    return torch.tensor([value], device="cpu").to(dtype)


def _is_wide(dtype: torch.dtype) -> bool:
    return dtype.is_floating_point and dtype.itemsize in {2, 4}


def _is_scalars(name: str, parameter: torch.Tensor) -> bool:
    """Return whether a parameter may hold one scale for each matrix of its module."""
    return "scale" in name and _is_wide(parameter.dtype) and parameter.dim() < 3 and parameter.nbytes <= MAX_BYTES


def _is_probed(dtype: torch.dtype) -> bool:
    return dtype in _PACKED or (dtype.is_floating_point and dtype.itemsize <= 4)
