"""Describe the part of a checkpoint's tensor that a rank holds."""

from __future__ import annotations

import operator
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np

from ..errors import BadTensorError
from .arrays import problem_of
from .boxes import Box, check_tiling


@dataclass(frozen=True, eq=False)
class Shard:
    """A rectangular part of a tensor, as a value of the mapping that `Publisher.publish_model` takes.

    A list of shards gives several parts of one tensor. Together, the shards of all ranks must cover it once. Shards
    with equal offsets and shapes on different ranks are replicas.

    Attributes:
        local: The values: a torch tensor on any device, or a numpy array. It may be any view, and it may be empty.
        shape: The shape of the whole tensor in the checkpoint.
        offsets: The index of the first element of `local` in the whole tensor, with one entry for each dimension.
    """

    local: Any
    shape: Sequence[int]
    offsets: Sequence[int]


class Shards:
    """One rank's shards of a tensor. Like a DTensor, it has the whole tensor's shape. Raises BadTensorError."""

    def __init__(self, name: str, shards: Sequence[Shard]) -> None:
        self._name = name
        self.shape = self._integers("shape", shards[0].shape)
        self.parts: dict[Box, Any] = {}
        """The values of each shard that is not empty."""
        for shard in shards:
            box = self._box_of(shard)
            if shard.local.dtype != shards[0].local.dtype:
                raise self._error(f"has shards of both {shards[0].local.dtype} and {shard.local.dtype}")
            if box in self.parts:
                raise self._error(f"has the shard {box} twice")
            if box.elements:
                self.parts[box] = shard.local
        self._first = shards[0].local
        self.dtype = self._first.dtype

    def full_tensor(self) -> Any:
        """Return the whole tensor. Raises BadTensorError unless this process holds all of it."""
        self.check_whole()
        if len(self.parts) == 1:
            return next(iter(self.parts.values()))
        is_numpy = isinstance(self._first, np.ndarray)
        whole = np.empty(self.shape, self.dtype) if is_numpy else self._first.new_empty(self.shape)
        for box, local in self.parts.items():
            whole[box.within(Box.whole(self.shape))] = local if is_numpy else local.detach()
        return whole

    def check_whole(self) -> None:
        """Raise BadTensorError unless this process holds all of the tensor."""
        check_tiling(self._name, self.shape, dict.fromkeys(self.parts, (0,)))

    def _box_of(self, shard: Shard) -> Box:
        if hasattr(shard.local, "full_tensor"):
            raise self._error("has a shard that is a DTensor", "pass the DTensor itself, or its local tensor")
        if problem := problem_of(shard.local) or (not hasattr(shard.local, "ndim") and "is not a tensor"):
            raise self._error(f"has a shard that {problem}")
        shape, offsets = self._integers("shape", shard.shape), self._integers("offsets", shard.offsets)
        if shape != self.shape:
            raise self._error(f"has shards of both shape {list(self.shape)} and shape {list(shape)}")
        if not len(shape) == len(offsets) == shard.local.ndim:
            raise self._error(
                f"has the shape {list(shape)}, but a shard of shape {list(shard.local.shape)} at {list(offsets)}",
                "give all three the same number of dimensions",
            )
        box = Box.at(offsets, shard.local.shape)
        if box.elements and box.overlap(Box.whole(shape)) != box:
            raise self._error(f"has the shape {list(shape)}, but a shard at {box}", "slice any padding off the shard")
        return box

    def _integers(self, field: str, values: Any) -> tuple[int, ...]:
        try:
            integers = tuple(map(operator.index, values))
        except TypeError:
            integers = (-1,)
        if any(each < 0 for each in integers):
            raise self._error(f"has a shard with {field}={values!r}", "give an integer from 0 up for each dimension")
        return integers

    def _error(self, problem: str, remedy: str = "correct the shard") -> BadTensorError:
        return BadTensorError(f"tensor {self._name!r} {problem}", remedy=remedy)


def with_shards(tensors: Mapping[str, Any]) -> dict[str, Any]:
    """Return a mapping with `Shards` for each shard or list of them. An empty list means that the rank has none."""
    result = {}
    for name, value in tensors.items():
        given = [value] if isinstance(value, Shard) else value
        if not isinstance(given, list | tuple) or not all(isinstance(each, Shard) for each in given):
            result[name] = value
        elif given:
            result[name] = Shards(name, given)
    return result
