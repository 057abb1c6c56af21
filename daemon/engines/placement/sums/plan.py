"""Describe what a kernel sums. A plan says how values lie in memory, and a row of work applies it at one address.

Addresses, memory strides and offsets count nibbles, so that packed 4-bit layouts need no second code path.
`protocol.codec.hashing.element_sum` defines the term that an element adds to a sum.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from math import prod
from typing import TYPE_CHECKING, Final, NamedTuple

import numpy as np
from numpy.typing import NDArray

if TYPE_CHECKING:  # `patchswarm compile` imports this module, and needs no torch
    import torch

    from ..tracing import Axis, Indices

Sums = NDArray[np.uint64]

# The columns of a row of work. ADDRESS and POSITION are those of the value at coordinate 0. BEGIN and END are a range
# of the plan's cut axis. A value counts as one or more elements of BITS each. SLOT is the sum that gets their terms.
ADDRESS, POSITION, PLAN, BEGIN, END, BITS, SLOT = range(7)
HEADER: Final = 8
"""The numbers of an encoded plan that precede its axes and offsets."""


class ReadPlan(NamedTuple):
    """How a kernel reads values. Each mismatched copy and each invalid unit adds 1, so that the sum fails to match."""

    axes: tuple[Axis, ...]
    """At least one, the outermost first. The source stride moves the position, and the target stride the address."""
    unit: int
    """The bits of one read: 4, 8, 16, 32 or 64. On a device, its address must be a multiple of that."""
    width: int
    """How many bits of a unit, from `shift` up, are a field of the value."""
    shift: int = 0
    zeros: int = 0
    """A mask of the bits that must be 0 in each unit."""
    offsets: tuple[int, ...] = (0,)
    """Where each field is, lowest first, in each copy."""
    fields: int = 1
    cut: int = 0
    """The axis along which a row of work selects a range. On a device it is the first axis."""
    widened: tuple[torch.dtype, torch.dtype] | None = None
    """A value's dtype and a unit's, if it takes a cast to get the value back. Only the torch kernel does that."""

    @property
    def layer(self) -> int:
        """The number of values at one coordinate of the cut axis."""
        return prod(axis.size for number, axis in enumerate(self.axes) if number != self.cut)

    def encode(self) -> list[int]:
        """Return the plan as the compiled kernels read it."""
        header = len(self.axes), len(self.offsets), self.fields, self.unit, self.shift, self.width, self.zeros, self.cut
        return [*header, *(number for axis in self.axes for number in axis), *self.offsets]


class ReadPlans:
    """Numbered plans, also as arrays."""

    def __init__(self, plans: Iterable[ReadPlan]) -> None:
        self.each = list(plans)
        encoded = [each.encode() for each in self.each]
        starts = np.cumsum([len(encoded), *map(len, encoded)])[:-1]
        self.code: Indices = np.concatenate([starts, *encoded], dtype=np.int64)
        """The start offset of each encoded plan in this array, followed by the encoded plans."""
        self.layers = np.array([each.layer for each in self.each], np.int64)
        self.widened = np.array([each.widened is not None for each in self.each], bool)


def by_target(axes: Sequence[Axis], scale: int = 1) -> tuple[Axis, ...]:
    """Return at least one axis, in the order of the target's memory, with the target strides multiplied by `scale`."""
    from ..tracing import Axis

    ordered = sorted(axes, key=lambda axis: -axis.target_stride) or [Axis(1, 1, 1)]
    return tuple(axis._replace(target_stride=axis.target_stride * scale) for axis in ordered)
