"""Detect that an adapter's base weights differ from the base checkpoint, on which engines serve the adapter.

Each rank compares its own shards with the files: first one row of each tensor, which shows any dense change, then the
rest. That has a time limit, and continues at the next publish. A checksum on each tensor's device shows later changes.
"""

from __future__ import annotations

import contextlib
import logging
import time
from collections import defaultdict, deque
from collections.abc import Iterator, Mapping
from dataclasses import replace
from itertools import islice
from math import prod
from typing import Any, Final

import torch

from ....storage.checkpoint.lost_tensors import counted
from ...errors import BadInputError
from .. import collective
from ..sharded.parts import Parts
from ..tensors.arrays import Cast, Spec
from ..tensors.boxes import Box
from ..tensors.description import Export, Group, View, untied
from ..tensors.stored import Stored, read, stored_in
from . import adapters
from .base import Base
from .conversion import checkpoint_groups, named, oriented

_FIRST_S: Final = 5.0
"""The time for reading the files at the first publish, and after a tensor has changed."""
_LATER_S: Final = 0.1
_PIECE_ELEMENTS: Final = 2**21
_FLOATS: Final = {"F16": torch.float16, "BF16": torch.bfloat16, "F32": torch.float32, "F64": torch.float64}
_NOISE: Final = 1e-5
"""Merging and unmerging in FP32 leaves smaller errors than this share of the largest weight."""

_Piece = tuple[Stored, Box, Any]


class BaseChanges:
    """What one rank knows of a model's base weights. It holds no tensor, and makes no collective call."""

    def __init__(self, base: Base) -> None:
        self._base = base
        self._stored: dict[str, Stored] = {}
        with contextlib.suppress(BadInputError):  # a trainer may delete its base
            self._stored = stored_in(set(base.paths.values()))
        self._shapes: dict[str, Any] = {}
        self._views: dict[str, dict[str, View]] = {}
        """For each tensor that can be compared, its parts by their names in the checkpoint."""
        self._first_sums: dict[tuple[str, object], int] = {}
        self._sums: dict[str, tuple[object, int]] = {}
        self._progress: dict[str, int] = {}
        """The number of pieces compared so far, for each tensor that has pieces left."""
        self._compared: set[str] = set()
        self._changed: set[str] = set()

    def warnings(self, model: Any, adapter: str, state: Mapping[str, Any]) -> list[str]:
        """Return a warning if the base weights have changed, or may have. `state` is the model's state dict."""
        weights = adapters.base_weights(model, adapter, state)
        readable = {name: each for name, each in weights.tensors.items() if _is_readable(each)}
        had_changed = bool(self._changed)
        with torch.no_grad():
            self._locate(weights, readable)
            self._check(untied({name: each for name, each in readable.items() if name not in weights.replaced})[0])
        settings = vars(model.peft_config[adapter])
        if not (changed := sorted(self._changed & readable.keys())):
            return [] if self._compared & weights.adapted else adapters.initialization_warnings(settings)
        cause = f", probably through {option}" if (option := adapters.suspect_option(settings)) else ""
        warning = (
            f"the base weights have changed in {counted(changed)}{cause}, "
            f"but engines add the adapter to the original ones: {adapters.ADVICE}"
        )
        group = collective.distributed()
        if group and group.get_rank() and not had_changed and hasattr(readable[changed[0]], "to_local"):
            # A version has only the leader's warnings, and its shards may be unchanged.
            logging.getLogger("patchswarm").warning("rank %d: %s", group.get_rank(), warning)
        return [warning]

    def _locate(self, weights: adapters.BaseWeights, tensors: Mapping[str, Any]) -> None:
        shapes = {name: each.shape for name, each in tensors.items()}
        if shapes == self._shapes:
            return
        self._changed.update(name for name, shape in shapes.items() if self._shapes.get(name, shape) != shape)
        self._shapes, self._views = shapes, {}
        floats = {
            name: each
            for name, each in tensors.items()
            if each.dtype in _FLOATS.values() and name not in weights.quantized
        }
        groups = [Group.unchanged(name, each) for name, each in floats.items()]
        prefix, known = getattr(weights.model, "base_model_prefix", None), self._base.tensors
        if prefix is not None and self._stored:
            try:
                groups, _ = oriented(*named(*checkpoint_groups(weights.model, floats), known), known)
            except Exception:  # a model's own conversion may raise anything, and the adapter does not need it
                return

        def stored_name(name: str) -> str:
            return next(filter(self._stored.get, (name, name.removeprefix(f"{prefix}."), f"{prefix}.{name}")), "")

        for group in groups:
            views = {stored_name(name): view for name, view in (group.views or {}).items()}
            if views and all(name and self._stored[name].spec.dtype in _FLOATS for name in views):
                self._views[next(iter(group.inputs))] = views

    def _check(self, tensors: Mapping[str, Any]) -> None:
        sums = _checksums(tensors)
        touched = [name for name, each in sums.items() if self._sums.get(name) != each]
        limit_s = _LATER_S if self._changed.issuperset(touched) else _FIRST_S
        self._sums |= sums
        self._progress |= dict.fromkeys(touched, 0)
        if touched or self._changed <= self._progress.keys():  # one settled finding is enough
            self._compare(tensors, time.monotonic() + limit_s)
        for name, (form, checksum) in sums.items():
            if self._first_sums.setdefault((name, form), checksum) != checksum and name not in self._views:
                self._changed.add(name)

    def _compare(self, tensors: Mapping[str, Any], deadline_s: float) -> None:
        """Compare one piece of each tensor in turn, starting with the tensors that have been compared least."""
        queue = deque(
            (name, islice(self._pieces(name, tensors[name]), done, None))
            for name, done in sorted(self._progress.items(), key=lambda each: each[1])
            if name in tensors and name in self._views
        )
        while queue and time.monotonic() < deadline_s:
            name, pieces = queue.popleft()
            done, views = self._progress.pop(name), self._views[name]
            try:
                if not done and any(view.shape != self._stored[key].spec.shape for key, view in views.items()):
                    self._changed.add(name)
                elif (piece := next(pieces, None)) is None:
                    self._changed.discard(name)
                elif _differs(*piece):
                    self._changed.add(name)
                else:
                    self._compared.add(name)
                    self._progress[name] = done + 1
                    queue.append((name, pieces))
            except BadInputError:  # the file is gone or has been replaced
                del self._views[name]

    def _pieces(self, name: str, tensor: Any) -> Iterator[_Piece]:
        views = self._views[name]
        specs = {key: self._stored[key].spec for key in views}
        boxes = Parts(Export([Group.of_views(name, tensor, views)], specs, Cast(), {})).boxes
        if boxes.keys() - views.keys():
            raise BadInputError(f"{name} cannot be compared without a gather")
        elements = 1
        for key, held in boxes.items():
            for box, local in held.items():
                first = box.start[0]
                while first < box.stop[0]:
                    end = min(box.stop[0], first + max(1, elements // prod(specs[key].shape[1:])))
                    yield self._stored[key], box.rows(first, end), local[box.rows(first, end).within(box)]
                    first, elements = end, _PIECE_ELEMENTS


def _differs(stored: Stored, box: Box, live: Any) -> bool:
    """Return whether the live values differ from the stored ones, allowing for a cast. Raises BadInputError."""
    spec, shape = stored.spec, (box.shape[0], *stored.spec.shape[1:])
    row_bytes = prod(shape[1:]) * spec.width_bytes
    rows = Spec(spec.dtype, shape, shape[0] * row_bytes, spec.width_bytes)
    data = read({"": replace(stored, offset=stored.offset + box.start[0] * row_bytes, spec=rows)})[""].data
    original = torch.frombuffer(data, dtype=_FLOATS[spec.dtype]).view(shape)
    original, live = original[box.rows(0, shape[0]).within(Box.whole(shape))], live.cpu()
    if torch.equal(original.to(live.dtype), live):
        return False
    noise = _NOISE * float(original.nan_to_num(0, 0, 0).abs().max())
    return not any(
        torch.allclose(original.to(dtype).to(live.dtype).float(), live.float(), 0, noise, equal_nan=True)
        for dtype in (live.dtype, torch.bfloat16, torch.float16)  # a model may be loaded in 16 bits, and then widened
    )


def _local(tensor: Any) -> Any:
    return (tensor.to_local() if hasattr(tensor, "to_local") else tensor).detach()


def _is_readable(tensor: Any) -> bool:
    """Return whether a tensor has plain local values, unlike an offloaded tensor or a quantizer's subclass."""
    if not isinstance(tensor, torch.Tensor) or type(local := _local(tensor)) is not torch.Tensor:
        return False
    if any(each.is_partial() for each in getattr(tensor, "placements", ())):  # summing it is a collective call
        return False
    is_dense = local.layout == torch.strided and not (local.is_meta or local.is_quantized)
    return is_dense and (not local.numel() or bool(local.untyped_storage().nbytes()))


def _checksums(tensors: Mapping[str, Any]) -> dict[str, tuple[object, int]]:
    """Return each tensor's local dtype and shape, and a checksum. Checksums are comparable only if those are equal."""
    forms = {}
    sums: defaultdict[Any, dict[str, Any]] = defaultdict(dict)
    for name, tensor in tensors.items():
        if (local := _local(tensor)).numel():
            data = local.contiguous().view(-1).view(torch.uint8)
            if data.numel() % 8 or data.storage_offset() % 8:
                data = torch.cat([data, data.new_zeros(-data.numel() % 8)])
            forms[name], sums[local.device][name] = (local.dtype, local.shape), data.view(torch.int64).sum()
    return {  # one wait for each device
        name: (forms[name], checksum)
        for each in sums.values()
        for name, checksum in zip(each, torch.stack(list(each.values())).tolist(), strict=True)
    }
