"""Describe where an engine's post-processing moves a parameter's elements, and combine that with a loader's copy.

Kernels want tiles, interleaved rows and shuffled bits of an index. In all of these, an element's offset is the sum of
one term per dimension, and each term is a few nested strides. So a rearrangement takes one short table per dimension,
and a placement stays a strided copy, with more axes.
"""

from __future__ import annotations

import dataclasses
import itertools
from dataclasses import dataclass
from math import prod
from typing import Final, NamedTuple

import numpy as np

from .tracing import Axis, Field, Indices, Placement

_MAX_PIECES: Final = 64


class _Piece(NamedTuple):
    source_offset: int
    target_offset: int
    axes: tuple[Axis, ...]
    copies: tuple[Axis, ...] = ()


class IrregularError(Exception):
    """The elements' new order is not a small number of strided copies."""


@dataclass(frozen=True, eq=False)
class Rearrangement:
    """How post-processing moves one bit field of a contiguous parameter into a tensor of the same module."""

    attribute: str
    """The tensor that receives the elements."""
    field: Field | None
    first: Indices
    """The sorted targets of the first element. There are several if the kernel repeats values."""
    offsets: tuple[Indices, ...]
    """For each dimension, the target offset that each coordinate contributes."""
    counts: tuple[Indices, ...]
    """For each dimension, how many of the repeats each coordinate has: fewer in a short block, none in padding."""
    _known: dict[tuple[int, tuple[Axis, ...]], list[_Piece]] = dataclasses.field(default_factory=dict)
    _shared: dict[tuple[Axis, ...], tuple[Axis, ...]] = dataclasses.field(default_factory=dict)

    def target(self, parameter: str) -> str:
        """Return the full name of the tensor that receives a parameter's elements."""
        return parameter[: parameter.rfind(".") + 1] + self.attribute

    def after(self, placement: Placement) -> list[Placement]:
        """Compose a loader's placement with this rearrangement, and return the results. Raises IrregularError."""
        # Experts differ only in the first coordinate, so they share their pieces.
        block = prod(table.size for table in self.offsets[1:])
        index, start = divmod(placement.target_offset, block)
        reach = sum((axis.size - 1) * axis.target_stride for axis in placement.axes)
        if start + reach >= block or self.counts[0][index] != self.counts[0][0]:
            index, start = 0, placement.target_offset
        key, shift = (start, placement.axes), int(self.offsets[0][index])
        if key not in self._known:
            self._known[key] = self._pieces(*key)
        parameter = self.target(placement.parameter)
        return [
            Placement(
                placement.tensor, parameter, placement.source_offset + source, shift + target, axes, self.field, copies
            )
            for source, target, axes, copies in self._known[key]
        ]

    def _pieces(self, start: int, axes: tuple[Axis, ...]) -> list[_Piece]:
        shape = [table.size for table in self.offsets]
        corner = np.array(np.unravel_index(start, shape))[:, None]
        (base,), (repeats,) = self._look_up(corner)
        moved = np.zeros(len(shape), bool)
        choices = []
        for axis in _by_dimension(axes, shape):
            line = np.array(np.unravel_index(start + np.arange(axis.size) * axis.target_stride, shape))
            moving = (line != corner).any(1)
            targets, counts = self._look_up(line)
            if (moved & moving).any() or counts.max() > repeats:  # the axes would not be independent
                raise IrregularError
            moved |= moving
            edges = [0, *(np.flatnonzero(np.diff(counts)) + 1), axis.size]
            choices.append(
                [
                    (piece, counts[begin])
                    for begin, end in itertools.pairwise(edges)
                    if counts[begin]
                    for piece in _strided(targets[begin:end] - base, axis.source_stride, int(begin))
                ]
            )
        if prod(map(len, choices)) > _MAX_PIECES:
            raise IrregularError
        pieces = []
        for choice in itertools.product(*choices):
            count = min([repeats, *(count for _, count in choice)])
            joined = tuple(sorted((axis for piece, _ in choice for axis in piece.axes), reverse=True))
            source = sum(piece.source_offset for piece, _ in choice)
            target = int(base) + sum(piece.target_offset for piece, _ in choice)
            pieces += [
                _Piece(source, target + copy.target_offset, self._shared.setdefault(joined, joined), copy.axes)
                for copy in _strided(self.first[:count], 0, 0)
            ]
        return pieces

    def _look_up(self, coordinates: Indices) -> tuple[Indices, Indices]:
        """Return the offsets and the numbers of repeats of elements, given one row of coordinates per dimension."""
        offsets = [table[row] for table, row in zip(self.offsets, coordinates, strict=True)]
        counts = [table[row] for table, row in zip(self.counts, coordinates, strict=True)]
        return np.sum(offsets, 0), np.min(counts, 0)


def _by_dimension(axes: tuple[Axis, ...], shape: list[int]) -> list[Axis]:
    """Split axes that run through whole dimensions of the parameter, so that their tables stay short."""
    result = []
    for source_stride, size, target_stride in axes:
        rest = Axis(source_stride, size, target_stride)
        for dimension in reversed(range(1, len(shape))):
            length = shape[dimension]
            if rest.target_stride == prod(shape[dimension + 1 :]) and rest.size > length and rest.size % length == 0:
                result.append(rest._replace(size=length))
                rest = Axis(rest.source_stride * length, rest.size // length, rest.target_stride * length)
        result.append(rest)
    return result


def _strided(targets: Indices, source_stride: int, first: int) -> list[_Piece]:
    """Express the targets of consecutive coordinates, from `first` on, as copies with positive strides."""
    pieces: list[_Piece] = []
    while targets.size:
        axes, block = [], 1
        while 2 * block <= targets.size:
            rows = targets[: targets.size // block * block].reshape(-1, block)
            stride = int(rows[1, 0] - rows[0, 0])
            regular = (rows == rows[0] + stride * np.arange(len(rows))[:, None]).all(1)
            size = len(rows) if regular.all() else int(regular.argmin())
            if size == 1:
                break
            axes.append(Axis(block * source_stride, size, stride))
            block *= size
        forward = tuple(axis for axis in reversed(axes) if axis.target_stride > 0)
        backward = [axis for axis in axes if axis.target_stride <= 0]  # torch has no negative strides
        if len(pieces) + prod(axis.size for axis in backward) > _MAX_PIECES:
            raise IrregularError
        for steps in itertools.product(*(range(axis.size) for axis in backward)):
            source = sum(step * axis.source_stride for step, axis in zip(steps, backward, strict=True))
            target = sum(step * axis.target_stride for step, axis in zip(steps, backward, strict=True))
            pieces.append(_Piece(first * source_stride + source, int(targets[0]) + target, forward))
        targets, first = targets[block:], first + block
    return pieces
