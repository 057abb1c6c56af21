"""Apply a delta to a worker's model in one call, for callers that update an engine without the gateway."""

from __future__ import annotations

import functools
from typing import Any

import msgspec
import torch

from ..client.applying import apply_delta
from ..client.client import Client
from ..client.delta import Delta
from ..errors import BadInputError
from .checkpoint_views import checkpoint_views
from .placement.layout import Checkpoint
from .placement.parameter_patcher import WeightMap


class Move(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """An update: the stream, the old and new version, and the daemon's address."""

    stream: str
    start: int
    end: int
    socket: str | None = None
    """A unix socket's path or "http://HOST:PORT"; None for the daemon's usual place."""
    token: str = ""


def move_in_place(model: torch.nn.Module, move: Move, *, rank: int, world: int, partial: bool = False) -> int:
    """Fetch a delta from the daemon, apply it to a model, and return the number of elements written.

    The daemon must still hold `move.start`, which the old values are checked against. A model with `load_weights` is
    traced. For other models, `rank` and `world` select the shard, and `partial` skips other pipeline stages' layers.

    Raises LocalError if there is no such delta, and BadInputError if it does not fit. The model is then unchanged.
    """
    client = Client(move.socket, token=move.token)
    with client.tensors(move.stream, move.start) as base:
        delta = client.delta(move.stream, move.start, move.end)
        if hasattr(model, "load_weights"):
            return _apply_traced(model, {name: base.torch(name) for name in base}, delta)
        parameters: dict[str, Any] = dict(model.named_parameters(remove_duplicate=False))
        parameters |= dict(model.named_buffers(remove_duplicate=False))
        shapes = {name: tuple(base[name].shape) for name in base}
        names = [name for name in delta if not partial or _is_here(name, parameters)]
        views = checkpoint_views(parameters, shapes, names, world)
        return apply_delta(
            views.tensors,
            delta,
            rank=rank,
            world=world,
            shard_dims=views.shard_dims,
            ignore_missing=partial,
            base=base,
        )


def _apply_traced(model: torch.nn.Module, base: Checkpoint, delta: Delta) -> int:
    """Apply a delta at the placements found by tracing the model's weight loaders."""
    known = _traced(model)
    weights = known.pop() if known else None  # a refusal drops it, with whatever it concluded from a wrong version
    if weights is None or not weights.fits(base):
        weights = WeightMap(model, base)
    if unusable := set(weights.calibrate(base)) or weights.repacked.intersection(delta):
        raise BadInputError(
            f"tensor {min(unusable)!r} is repacked or does not hold version {delta.start}: load in full"
        )
    for elements in weights.translate(delta, base):
        if wrong := elements.mismatch():
            raise BadInputError(f"tensor {wrong!r} does not hold version {delta.start}: load in full")
    writes = weights.translate(delta)
    with torch.inference_mode():
        for elements in writes:
            elements.write()
    known.append(weights)
    return sum(elements.indices.numel() for elements in writes)


@functools.lru_cache(1)
def _traced(_model: torch.nn.Module) -> list[WeightMap]:
    """Return a list that caches the last model's `WeightMap` between calls, because tracing is slow."""
    return []


def _is_here(name: str, parameters: dict[str, Any]) -> bool:
    """Return whether a tensor's layer is on this pipeline stage, judged by the parent of the tensor's module."""
    prefix = name.rpartition(".")[0].rpartition(".")[0]
    return any(each.startswith(f"{prefix}.") for each in parameters)
