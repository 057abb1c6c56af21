"""Check that the tensors which a version copies from the served checkpoint fit the trainer's weights.

Smoothing and rotation keep a model's function, but change the basis of its activations. The trainer's weights undo that
change, so calibrated scales, draft layers and encoders that were made for the other basis would be wrong. The same
sample shows whether the trainer has loaded FP8 values without their scales.
"""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from functools import cached_property
from pathlib import Path
from typing import Any, Final, NamedTuple

import numpy as np
import torch

from ....protocol.dtypes import FLOAT_BYTES
from ....storage.checkpoint.lost_tensors import counted
from ...errors import BadInputError
from ..errors import BadTensorError
from ..layout_check import Known
from ..tensors.boxes import Box
from ..tensors.description import Export, gathered
from ..tensors.stored import Stored, read
from .blocks import as_torch
from .recognition import CALIBRATED, INPUT_SCALE
from .served import dequantized
from .transforms import FEWEST, Floats, Pair, Relation, cancel_by_channel, log_factors, relation
from .weights import Weight

ROWS: Final = 64
"""A sample comes from this many first rows of a matrix, or of the first expert of a stack."""
_COLUMNS: Final = 512
"""The sampled columns, which suffice to detect a rotation within heads.

A rotation of the hidden states needs whole rows, but shows in every layer.
"""
_MOST_ELEMENTS: Final = 1 << 26
_UNSCALED: Final = 4
"""The threshold for FP8 values that lack their scales.

Their peak exceeds this, and this multiple of the weights' peak.
"""

_NUMBER: Final = re.compile(r"\.[0-9]+\.")
_LATER_EXPERT: Final = re.compile(r"experts\.[1-9]")
_VOCABULARY: Final = re.compile(r"embed|wte|head\.weight")
_NORM: Final = re.compile(r"(norm|ln_)\w*\.weight$")
_READS_HIDDEN: Final = re.compile(r"\.((q|k|v|qkv|q_a|kv_a|gate|up|gate_up|in)_proj\w*|w[13qkv]|wq_a|wkv)(\.weight)?$")
_READS_CACHE: Final = re.compile(r"\.((o|out|kv_b)_proj|wo|dense)\.weight$")
_KEYS: Final = re.compile(r"(?<=\.)k(?=_(proj|norm)\.weight$)")


class Sample(NamedTuple):
    """A rank's parts of the sampled boxes. `supplied` names the tensors that it has, which need not be copied."""

    parts: list[tuple[str, Box, Floats]]
    supplied: frozenset[str]


class BasisCheck:
    """Compares a sample of the trainer's weights with the served checkpoint's, until that has passed once.

    Args:
        directory: The served checkpoint.
        stored: Its tensors.
        weights: Its quantized weights.
        served: Its tensors before quantization.
        optional: Those that are copied if no rank has them.

    Attributes:
        warnings: The result, or None while the comparison is due.
    """

    def __init__(
        self,
        directory: Path,
        stored: Mapping[str, Stored],
        weights: Mapping[str, Weight],
        served: Known,
        optional: Collection[str],
    ) -> None:
        self._directory, self._stored, self._weights, self._served = directory, stored, weights, served
        self._optional = frozenset(name for name in optional if not name.endswith("inv_freq"))
        self._scales = [name for name in stored if CALIBRATED.search(name)]
        self._may_copy = bool(self._optional or self._scales)
        self._fp8 = {name for name, each in weights.items() if each.format.packing == 1}
        self.warnings: list[str] | None = None if self._may_copy or self._fp8 else []
        self._was_accepted = False

    def check_whole(self, source: Export) -> list[str]:
        """Run the comparison, if it is due, on an unquantized model that this process holds whole.

        Return the warnings.
        """
        if self.warnings is None:
            groups = (each for each in source.groups if any(name in self._boxes for name in each.outputs))
            outputs = (each.convert({key: gathered(live) for key, live in each.inputs.items()}) for each in groups)
            parts = ((name, tensor, None) for each in outputs for name, tensor in each)
            self.warnings = self.judge([self.sample(source, parts)])
        return self.warnings or []

    def skipped(self, cause: str) -> list[str]:
        """Return the warning about a comparison that is due, but cannot be made."""
        warning = f"{self._directory} was not checked for smoothing or rotation, because {cause}"
        return [warning] if self._may_copy else []

    def sample(self, source: Export, parts: Iterable[tuple[str, Any, Box | None]]) -> Sample:
        """Copy the values that `judge` needs from a rank's tensors.

        A part has its box, in which a stack counts as one matrix.
        """
        found = []
        for name, part, box in parts:
            if name not in self._boxes:
                continue
            values = as_torch(part)
            if values.ndim == 3:
                values = values[0].mT if self._weights[name].transposed else values[0]
            held = box or Box.whole(values.shape)
            if common := held.overlap(self._boxes[name]):
                found.append((name, common, values[common.within(held)].float().cpu().numpy().copy()))
        return Sample(found, self._optional.intersection(source.specs))

    def judge(self, samples: Sequence[Sample]) -> list[str] | None:
        """Return warnings about all ranks' samples. Raises BadTensorError if the version would be wrong.

        Weights that are all zero or not finite prove nothing. They give None, so that the comparison remains due.
        """
        try:
            self._check_scaled(samples)
            warnings = self._compare(samples)
        except BadInputError as error:
            self._was_accepted &= not isinstance(error, BadTensorError)
            if not self._was_accepted:
                raise
            return self.skipped("it can no longer be read")  # it may be deleted after the first publish
        self._was_accepted = True
        peaks = [abs(values).max() for each in samples for name, _, values in each.parts if name in self._weights]
        return warnings if not peaks or 0 < np.max(peaks) < np.inf else None

    def _check_scaled(self, samples: Sequence[Sample]) -> None:
        for name, box, values in (part for each in samples for part in each.parts):
            if name not in self._fp8 or not _UNSCALED < (peak := abs(values).max()) < np.inf:
                continue
            both = self._weights[name], replace(self._weights[name], scales=None, global_scale=None)
            served, bare = (dequantized(each, self._stored, self._served[name][1], box).numpy() for each in both)
            if peak > _UNSCALED * abs(served).max() and abs(values - bare).max() < peak / 10:
                raise BadTensorError(
                    f"the trainer's {name!r} holds the FP8 values of {self._directory} without their scales, "
                    "as when from_pretrained loads a ModelOpt checkpoint",
                    remedy="train from the unquantized model, or multiply each weight by its scales when you load it",
                )

    def _compare(self, samples: Sequence[Sample]) -> list[str]:
        supplied = {name for each in samples for name in each.supplied}
        scales: defaultdict[str, list[str]] = defaultdict(list)
        for name in self._scales:
            if name not in supplied:
                scales[_layer(name)].append(name)
        copied = sorted(name for name in self._optional - supplied if not CALIBRATED.search(name))
        found: dict[str, Relation] = {}
        faults: list[tuple[str, Relation, list[str]]] = []
        with np.errstate(all="ignore"):
            for pairs in self._layers(samples) if scales or copied else ():
                found.update(_relations(pairs))
                faults += [(name, "smoothed", _cache_scales(scales[_layer(name)])) for name in _smoothed_keys(pairs)]
        rotated = {name for name, kind in found.items() if kind == "rotated" and _READS_HIDDEN.search(name)}
        rotated -= self._optional
        doubtful = []
        for name, kind in found.items():
            stale = _scales_for(name, scales[_layer(name)]) or (copied if name in rotated else [])
            if stale and kind in ("smoothed", "rotated"):
                faults.append((name, kind, stale))
            doubtful += [name] if stale else []
        faults += [  # values that lose their angles where the keys keep them are rotated on both sides
            (name, "rotated", _cache_scales(scales[_layer(name)]))
            for name in sorted(each.replace(".k_proj.", ".v_proj.") for each in rotated)
            if found.get(name) == "unrelated"
        ]
        if faults := [each for each in faults if each[2]]:
            raise self._refusal(*faults[0][:2], list(dict.fromkeys(key for each in faults for key in each[2])))
        warning = (
            f"the trainer's values in {counted(doubtful)} are unrelated to those in {self._directory}, or scaled by "
            "channel, so its calibrated scales may not fit: name a checkpoint that was quantized from this model"
        )
        return [warning] if doubtful else []

    def _refusal(self, name: str, kind: Relation, stale: list[str]) -> BadTensorError:
        tools = "SmoothQuant or AWQ" if kind == "smoothed" else "SpinQuant or QuaRot"
        return BadTensorError(
            f"{self._directory} was {kind} relative to the trainer's weights, probably by {tools}, as the values of "
            f"{name!r} show. So the version cannot copy {counted(stale)} from that checkpoint",
            remedy="name a checkpoint that was quantized from the trainer's weights without smoothing or rotation, "
            "or start the training from this one's dequantized weights",
        )

    @cached_property
    def _boxes(self) -> dict[str, Box]:
        """The box to sample in each tensor: each layer's norms, and a corner of each matrix.

        The first matrix of each kind has whole rows. If nothing can be copied, the first FP8 matrix of each kind is
        enough.
        """
        boxes, kinds, left = {}, set(), _MOST_ELEMENTS
        names = (name for name in (self._served if self._may_copy else self._fp8) if not _LATER_EXPERT.search(name))
        for name in sorted(names, key=lambda each: (each in self._optional, each)):
            (dtype, shape), weight = self._served[name], self._weights.get(name)
            if weight and weight.stacked:
                shape = shape[:0:-1] if weight.transposed else shape[1:]
            if dtype not in FLOAT_BYTES or min(shape, default=0) < FEWEST:
                continue
            if len(shape) == 2 and (weight or not _VOCABULARY.search(name)):
                kind = _NUMBER.sub(".", name), weight is None
                if kind in kinds and not self._may_copy:
                    continue
                shape = min(shape[0], ROWS), min(shape[1], _COLUMNS) if kind in kinds else shape[1]
                kinds.add(kind)
            elif len(shape) != 1 or not _NORM.search(name):
                continue
            if (left := left - Box.whole(shape).elements) >= 0:
                boxes[name] = Box.whole(shape)
        return boxes

    def _layers(self, samples: Sequence[Sample]) -> Iterator[dict[str, Pair]]:
        """Yield the trainer's and the served checkpoint's samples, one layer at a time."""
        layers: defaultdict[str, list[tuple[str, Box, Floats]]] = defaultdict(list)
        for part in sorted((part for each in samples for part in each.parts), key=lambda each: each[:2]):
            layers[_layer(part[0])].append(part)
        for parts in layers.values():
            pairs: dict[str, Pair] = {}
            for name, box, values in parts:
                if name not in pairs:
                    pairs[name] = Pair(np.zeros(self._boxes[name].shape, np.float32), self._read(name).numpy())
                pairs[name].trained[box.within(self._boxes[name])] = values
            yield pairs

    def _read(self, name: str) -> torch.Tensor:
        box, shape = self._boxes[name], self._served[name][1]
        if name in self._weights:
            return dequantized(self._weights[name], self._stored, shape, box)
        stored = self._stored[name]
        rows = as_torch(read({name: stored}, stored.spec.size_bytes // shape[0] * box.shape[0])[name])
        return rows.reshape(-1, *shape[1:])[box.within(box)].float()


def _relations(pairs: Mapping[str, Pair]) -> Iterator[tuple[str, Relation]]:
    """Yield the matrices of one layer that differ from the served ones in a way that training does not explain."""
    matrices = {name: each for name, each in pairs.items() if each.trained.ndim == 2}
    norms = [each for each in pairs.values() if each.trained.ndim == 1]
    norms += [Pair(1 + each.trained, 1 + each.served) for each in norms]  # as Gemma and Qwen3.5 apply them
    producers = [log_factors(each.transposed()) for each in (*norms, *matrices.values())]
    for name, pair in matrices.items():
        if kind := relation(pair, norms, producers):
            yield name, kind


def _smoothed_keys(pairs: Mapping[str, Pair]) -> Iterator[str]:
    """Yield a layer's key tensors whose first head was smoothed: scaled per channel, inversely to its queries."""
    for name in filter(_KEYS.search, pairs):
        if queries := pairs.get(_KEYS.sub("q", name)):
            factors = (log_factors(each.transposed()) for each in (pairs[name], queries))
            if cancel_by_channel(*factors):
                yield name


def _layer(name: str) -> str:
    return name[: number.end()] if (number := _NUMBER.search(name)) else ""


def _scales_for(name: str, scales: Sequence[str]) -> list[str]:
    """Return the layer's calibrated scales that a change in the basis of this matrix's inputs would invalidate."""
    module = name.removesuffix(".weight")
    own = [each for each in scales if each.startswith((f"{module}.", f"{module}_")) and INPUT_SCALE.search(each)]
    return own + (_cache_scales(scales) if _READS_CACHE.search(name) else [])


def _cache_scales(scales: Sequence[str]) -> list[str]:
    return [each for each in scales if each.endswith((".k_scale", ".v_scale", ".kv_scale", "v_proj.output_scale"))]
