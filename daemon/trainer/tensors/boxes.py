"""Compute with boxes, which are rectangular parts of tensors."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from itertools import pairwise
from math import prod
from operator import floordiv, ge, sub
from typing import NamedTuple

from ..errors import BadTensorError


class Box(NamedTuple):
    """The elements from `start` up to `stop` in each dimension."""

    start: tuple[int, ...]
    stop: tuple[int, ...]

    @classmethod
    def at(cls, start: Sequence[int], shape: Sequence[int]) -> Box:
        """Return the box of this shape that begins at `start`."""
        return cls(tuple(start), tuple(first + size for first, size in zip(start, shape, strict=True)))

    @classmethod
    def whole(cls, shape: Sequence[int]) -> Box:
        """Return the box that covers a tensor."""
        return cls((0,) * len(shape), tuple(shape))

    @property
    def shape(self) -> tuple[int, ...]:
        """The size in each dimension."""
        return tuple(map(sub, self.stop, self.start))

    @property
    def elements(self) -> int:
        """The number of elements."""
        return prod(self.shape)

    def overlap(self, other: Box) -> Box | None:
        """Return the elements that are in both boxes, or None if there are none."""
        start, stop = tuple(map(max, self.start, other.start)), tuple(map(min, self.stop, other.stop))
        return None if any(map(ge, start, stop)) else Box(start, stop)

    def rows(self, first: int, end: int) -> Box:
        """Return this box with another range in its first dimension."""
        return Box((first, *self.start[1:]), (end, *self.stop[1:]))

    def within(self, outer: Box) -> tuple[slice, ...]:
        """Return the index of this box in a tensor that holds `outer`."""
        return tuple(map(slice, map(sub, self.start, outer.start), map(sub, self.stop, outer.start)))

    def blocks(self, sides: Sequence[int]) -> Box:
        """Return the blocks with these sides that the box touches, as a box of their grid."""
        return Box(tuple(map(floordiv, self.start, sides)), _divided_up(self.stop, sides))

    def corners(self, sides: Sequence[int]) -> Box:
        """Return the blocks whose first element is in the box. Among boxes that tile a tensor, each block is in one."""
        return Box(_divided_up(self.start, sides), _divided_up(self.stop, sides))

    def __str__(self) -> str:
        return f"[{', '.join(f'{first}:{end}' for first, end in zip(self.start, self.stop, strict=True))}]"


def _divided_up(index: Sequence[int], sides: Sequence[int]) -> tuple[int, ...]:
    return tuple(-(-each // side) for each, side in zip(index, sides, strict=True))


def flat_index(index: Sequence[int], shape: Sequence[int]) -> int:
    """Return an element's position in row-major order."""
    position = 0
    for each, size in zip(index, shape, strict=True):
        position = position * size + each
    return position


def boxes_of_run(shape: Sequence[int], first: int, end: int) -> Iterator[Box]:
    """Yield, in order, the boxes that make up a run of a tensor's elements in row-major order."""
    width = prod(shape[1:])
    while first < end:
        row, skipped = divmod(first, width)
        if rows := 0 if skipped else (end - first) // width:
            yield Box.whole(shape).rows(row, row + rows)
            first += rows * width
        else:
            count = min(end - first, width - skipped)
            for inner in boxes_of_run(shape[1:], skipped, skipped + count):
                yield Box((row, *inner.start), (row + 1, *inner.stop))
            first += count


def bands(boxes: Sequence[Box], size: int, axis: int = 0) -> list[tuple[int, int, list[Box]]]:
    """Cut a dimension of this size at every box boundary. Return each range with the boxes that cover it."""
    borders = sorted({0, size, *(box.start[axis] for box in boxes), *(box.stop[axis] for box in boxes)})
    number = {border: at for at, border in enumerate(borders)}
    found: list[tuple[int, int, list[Box]]] = [(first, end, []) for first, end in pairwise(borders)]
    for box in boxes:
        for _, _, covering in found[number[box.start[axis]] : number[box.stop[axis]]]:
            covering.append(box)
    return found


def check_tiling(name: str, shape: Sequence[int], holders: Mapping[Box, Sequence[int]]) -> None:
    """Raise BadTensorError unless the boxes, each with the ranks that hold it, cover every element once."""

    def check(boxes: list[Box], part: Box) -> None:
        axis = len(part.start)
        if not boxes:
            gap = Box((*part.start, *[0] * len(shape[axis:])), (*part.stop, *shape[axis:]))
            ranks = sorted({rank for each in holders.values() for rank in each})
            raise BadTensorError(
                f"the shards of tensor {name!r} leave a gap: no rank holds {gap} of {list(shape)}"
                + (f", and the rest is on {named_ranks(ranks)}" if ranks else ""),
                remedy="check the offsets, and pass every rank's shards",
            )
        if axis < len(shape):
            for first, end, covering in bands(boxes, shape[axis], axis):
                check(covering, Box((*part.start, first), (*part.stop, end)))
        elif len(boxes) > 1:
            first_box, second_box = (f"{box} on {named_ranks(holders[box])}" for box in boxes[:2])
            raise BadTensorError(
                f"the shards of tensor {name!r} overlap: {first_box} and {second_box}",
                remedy="check the offsets; replicas must have equal offsets and shapes",
            )

    if prod(shape):
        check(list(holders), Box((), ()))


def named_ranks(ranks: Sequence[int]) -> str:
    """Format a list of ranks for an error message."""
    return f"rank{'s' * (len(ranks) > 1)} {', '.join(map(str, ranks[:8]))}{', …' * (len(ranks) > 8)}"
