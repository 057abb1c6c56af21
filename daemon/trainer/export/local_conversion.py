"""Apply a framework's checkpoint conversion to a rank's own weights, and gather only those that it computes with."""

from __future__ import annotations

import hashlib
import logging
from collections.abc import Hashable, Mapping
from dataclasses import dataclass
from math import prod
from typing import Any, Final

import torch

from ....storage.checkpoint.lost_tensors import counted
from .. import collective
from ..errors import BadTensorError
from ..tensors.shard import Shard
from .tracing import Box, Convert, Output, Trace, trace

_log: Final = logging.getLogger("patchswarm")


@dataclass(frozen=True)
class _Plan:
    inputs: Mapping[Hashable, tuple[Any, ...]]
    """Each parameter's shape and class."""
    local: Mapping[str, Output]
    computed: frozenset[Hashable] | None
    """The parameters that the conversion runs on. None if it need not run on any rank."""
    kept: frozenset[str]
    """The outputs of the conversion that this rank supplies."""


class LocalConversion:
    """Turns a rank's parameters into shards of the checkpoint. All ranks must make the same calls.

    `convert` may use collectives. Ranks that gather a parameter together must have the same key for it.
    """

    def __init__(self, convert: Convert) -> None:
        self._convert = convert
        self._plan: _Plan | None = None

    def shards(self, parameters: Mapping[Any, Any]) -> dict[str, Any]:
        """Return views of the parameters, and this rank's part of the computed tensors in CPU memory.

        Raises BadTensorError, or what the conversion raises.
        """
        inputs = {key: (tuple(tensor.shape), type(tensor)) for key, tensor in parameters.items()}
        for tensor in parameters.values():
            _check_resident(tensor)
        with torch.no_grad():
            plan = self._plan = self._plan or self._new_plan(parameters, inputs)
            if inputs != plan.inputs:
                raise BadTensorError(
                    "the model's parameters have changed in number or shape since its first publish",
                    remedy="use a new Publisher on every rank",
                )
            dense = {
                key: each.detach().contiguous() for key, each in parameters.items() if key not in (plan.computed or ())
            }
            shards: dict[str, Any] = {
                name: [Shard(_view(box, dense[box.source]), output.shape, box.offsets) for box in output.boxes]
                for name, output in plan.local.items()
            }
            if plan.computed is not None:
                for name, tensor in self._convert(_only(parameters, plan.computed)):
                    if name in plan.kept:
                        shards[name] = tensor.detach().to("cpu", copy=True)
        return shards

    def _new_plan(self, parameters: Mapping[Any, Any], inputs: Mapping[Hashable, tuple[Any, ...]]) -> _Plan:
        reason = ""
        try:
            traced = trace(self._convert, parameters)
        except Exception as error:  # if the fault is not in the stand-ins, the real run below raises it again
            traced, reason = Trace(computed=set(parameters)), f" ({type(error).__name__}: {error})"
        needs_run = bool(traced.computed) or not all(output.sources for output in traced.outputs.values())
        ranks = collective.from_all_ranks((needs_run, traced.computed))
        computed = frozenset().union(*(keys for _, keys in ranks))
        local = {name: each for name, each in traced.outputs.items() if each.sources and not each.sources & computed}
        held = {name: each for name, each in local.items() if each.boxes}
        if not any(needs_run for needs_run, _ in ranks):
            return _Plan(inputs, held, None, frozenset())
        sizes = self._sizes(_only(parameters, computed))
        if any(collective.from_all_ranks(bool(traced.outputs.keys() - local.keys() - sizes.keys()))):
            computed, local, held = frozenset(parameters), {}, {}  # it does not convert them one by one
            sizes = self._sizes(parameters)
        sizes = {name: size for name, size in sizes.items() if name not in local}
        if sizes:
            _log.info("each publish gathers and converts %s%s", counted(list(sizes)), reason)
        return _Plan(inputs, held, computed, _own_part(sizes))

    def _sizes(self, parameters: Mapping[Any, Any]) -> dict[str, int]:
        return {name: prod(tensor.shape) for name, tensor in self._convert(parameters)}


def _only(parameters: Mapping[Any, Any], keys: frozenset[Hashable]) -> dict[Any, Any]:
    return {key: tensor for key, tensor in parameters.items() if key in keys}


def _own_part(sizes: Mapping[str, int]) -> frozenset[str]:
    """Divide tensors evenly among the ranks that compute the same ones, and return this rank's share."""
    digest = hashlib.sha256(repr(list(sizes.items())).encode()).digest()
    digests = collective.from_all_ranks(digest)
    rank = collective.distributed().get_rank() if len(digests) > 1 else 0
    loads, own, kept = [0] * digests.count(digest), digests[:rank].count(digest), set()
    for name in sorted(sizes, key=sizes.__getitem__, reverse=True):
        owner = loads.index(min(loads))
        loads[owner] += sizes[name]
        if owner == own:
            kept.add(name)
    return frozenset(kept)


def _view(box: Box, parameter: Any) -> Any:
    return parameter.as_strided(box.view.shape, box.view.stride, parameter.storage_offset() + box.view.offset)


def _check_resident(tensor: Any) -> None:
    plain = type(tensor) in (torch.Tensor, torch.nn.Parameter)
    if plain and tensor.numel() and (tensor.is_meta or not tensor.untyped_storage().nbytes()):
        raise BadTensorError(
            "a parameter of the model has no data, as after offloading", remedy="load the model before publishing it"
        )
