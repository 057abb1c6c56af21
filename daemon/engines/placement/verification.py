"""Compare every element that a rank holds with a checkpoint, one bounded slice at a time.

Each placement is cut into equal tiles that fit the CPU's cache on both sides. A cursor is the number of a tile.
Source offsets count bytes. Target offsets count nibbles, so that packed 4-bit layouts need no second code path.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from math import prod
from typing import Final

import numpy as np
import torch
from numpy.typing import NDArray

from .device_memory import Memory, on_host
from .table import Kind, PlacementTable, Shape, offsets
from .tracing import Axis, Indices

_RUN_ELEMENTS: Final = 1 << 14
_TILE_ELEMENTS: Final = 1 << 15
_TILE_RUNS: Final = 1 << 12
_ROW_COST: Final = 1 << 10
"""A slice has at most one placement for this many of its elements, because each has a fixed cost."""
_CAST_ELEMENTS: Final = 1 << 20


@dataclass(frozen=True, slots=True)
class Verified:
    """The result of one slice."""

    mismatched: tuple[str, ...]
    cursor: int
    """Where the next slice starts, or 0 if this one completed the pass."""
    elements: int
    """Elements compared in this slice."""
    total: int
    """Elements in a whole pass."""


@dataclass(frozen=True, slots=True)
class _Tiling:
    """The division of one shape into tiles. A tile consists of runs that are contiguous in source and target."""

    outer: list[Axis]
    sources: Indices
    targets: Indices
    run: int
    """The number of elements in a run."""
    dtype: torch.dtype
    """The dtype to which the source is cast before it is compared."""
    shift: int
    bits: int

    @classmethod
    def of(cls, shape: Shape, kind: Kind) -> _Tiling:
        dtype, shift = (kind.field.dtype, kind.field.shift) if kind.field else (kind.target, 0)
        axes, run = list(shape.axes + shape.copies), 1
        inner: list[Axis] = []
        for axis in axes:
            if axis.source_stride == axis.target_stride == 1 and kind.bits == 8 * dtype.itemsize:
                run = next(size for size in range(min(axis.size, _RUN_ELEMENTS), 0, -1) if axis.size % size == 0)
                axes[axes.index(axis)] = Axis(run, axis.size // run, run)
                break
        # Taking the nearest neighbours on either side in turn makes the tiles of a transposed matrix square.
        while True:
            room = min(_TILE_RUNS, _TILE_ELEMENTS // run) // prod(axis.size for axis in inner)
            factors = {axis: next((f for f in range(2, room + 1) if axis.size % f == 0), 0) for axis in axes}
            if not (choices := [axis for axis in axes if factors[axis]]):
                break
            axis = min(choices, key=lambda axis: min(axis.source_stride or axis.target_stride, axis.target_stride))
            factor = factors[axis]
            inner.append(axis._replace(size=factor))
            axes[axes.index(axis)] = Axis(axis.source_stride * factor, axis.size // factor, axis.target_stride * factor)
        sources, targets = offsets(sorted(inner, reverse=True))
        width, nibbles = dtype.itemsize, kind.bits // 4
        outer = [Axis(a.source_stride * width, a.size, a.target_stride * nibbles) for a in axes if a.size > 1]
        outer.sort(key=lambda axis: -axis.target_stride)  # consecutive tiles are then one download from a device
        return cls(outer, sources * width, targets * nibbles, run, dtype, shift, kind.bits)

    @property
    def run_bytes(self) -> int:
        """The length of a run, or 0 if the target holds only a part of each element."""
        return self.run * self.dtype.itemsize if self.bits == 8 * self.dtype.itemsize else 0


class Verifier:
    """Compares the placements of one table with a checkpoint, in the order of the parameters."""

    def __init__(self, table: PlacementTable, parameters: Callable[[list[str]], list[torch.Tensor]]) -> None:
        self._table, self._parameters = table, parameters
        self._tilings = tilings = [_Tiling.of(shape, table.kinds[shape.kind]) for shape in table.shapes]
        self._rows = np.lexsort((table.target_offset, table.parameter))
        tiles = _column(prod(axis.size for axis in each.outer) for each in tilings)[table.shape[self._rows]]
        self._tile_elements = _column(each.run * each.sources.size for each in tilings)[table.shape[self._rows]]
        self._first_tile = np.r_[0, np.cumsum(tiles)]
        self._first_element = np.r_[0, np.cumsum(tiles * self._tile_elements)]
        self._nibbles = _column(each.bits // 4 for each in tilings)
        self._tile_nibbles = _column(each.targets.max() + each.run * each.bits // 4 for each in tilings)
        self._widths = _column(each.dtype.itemsize for each in tilings)
        self._casts = np.array(
            [each.dtype != table.kinds[s.kind].source for each, s in zip(tilings, table.shapes, strict=True)], bool
        )
        plans, axis, entry = [], 0, 0
        for each in tilings:
            ranges = axis, (axis := axis + len(each.outer)), entry, (entry := entry + each.sources.size)
            plans.append((*ranges, each.run_bytes, each.dtype.itemsize, each.shift, each.bits))
        self._plans = np.array(plans, np.int64).reshape(-1, 8)
        self._axes = np.array([axis for each in tilings for axis in each.outer], np.int64).reshape(-1, 3)
        self._sources = np.concatenate([_column(()), *(each.sources for each in tilings)])
        self._targets = np.concatenate(
            [_column(()), *(each.targets // (2 if each.run_bytes else 1) for each in tilings)]
        )

    def verify(self, checkpoint: Mapping[str, torch.Tensor], cursor: int, max_elements: int) -> Verified:
        """Compare about `max_elements` from the tile `cursor` on. Raises ValueError for another checkpoint layout."""
        total = int(self._first_element[-1])
        if not 0 <= cursor < self._first_tile[-1]:
            return Verified((), 0, 0, total)
        places, first, end = self._slice(cursor, max_elements)
        differs = self._compare(checkpoint, self._rows[places], first, end)
        names = {self._table.placements[row].tensor for row in self._rows[places][differs].tolist()}
        after = int(self._first_tile[places[-1]] + end[-1]) % int(self._first_tile[-1])
        return Verified(tuple(sorted(names)), after, int((end - first) @ self._tile_elements[places]), total)

    def _slice(self, cursor: int, max_elements: int) -> tuple[Indices, Indices, Indices]:
        """Return the slice's positions in `_rows`, and the first and the end tile of each."""
        place = int(self._first_tile.searchsorted(cursor, "right")) - 1
        tile = cursor - int(self._first_tile[place])
        size = int(self._tile_elements[place])
        goal = min(int(self._first_element[place]) + tile * size + max(max_elements, 1), int(self._first_element[-1]))
        stop = min(int(self._first_element.searchsorted(goal)), place + 1 + max_elements // _ROW_COST)
        places = np.arange(place, max(stop, place + 1))
        first = np.where(places == place, tile, 0)
        wanted = -((self._first_element[places] - goal) // self._tile_elements[places])
        return places, first, np.minimum(wanted, self._first_tile[places + 1] - self._first_tile[places])

    def _compare(
        self, checkpoint: Mapping[str, torch.Tensor], rows: Indices, first: Indices, end: Indices
    ) -> NDArray[np.bool_]:
        table, shapes = self._table, self._table.shape[rows]
        sources, _tensors = table.addresses(checkpoint, rows)
        work = np.stack([sources + table.source_offset[rows] * self._widths[shapes], rows, shapes, first, end], axis=1)
        work[:, 1], _copies = self._download(rows, self._reach(work))
        differs, casts = np.zeros(rows.size, bool), self._casts[shapes]
        differs[~casts] = self._run(work[~casts])
        for at in np.flatnonzero(casts).tolist():
            tensor = checkpoint[table.placements[rows[at]].tensor]
            differs[at] = self._differs_after_cast(tensor, int(rows[at]), work[at : at + 1])
        return differs

    def _download(self, rows: Indices, reach: Indices) -> tuple[Indices, object]:
        """Make the rows' targets readable by the CPU. Return their addresses in nibbles, and the memory's owner."""
        table, shapes = self._table, self._table.shape[rows]
        numbers, owners = np.unique(table.parameter[rows], return_inverse=True)
        memory = Memory(self._parameters([table.parameters[number] for number in numbers.tolist()]))
        nibbles = 2 * memory.offsets[owners] + table.target_offset[rows] * self._nibbles[shapes]
        starts, ends = (nibbles + reach[:, 2]) // 2, (nibbles + reach[:, 3] + self._tile_nibbles[shapes] + 1) // 2
        copies = []
        for number, span in enumerate(memory.spans):
            here = memory.span_of[owners] == number
            addresses, copy = on_host(span, starts[here], ends[here])
            nibbles[here] += 2 * (addresses - starts[here])
            copies.append(copy)
        return nibbles, (memory, copies)

    def _differs_after_cast(self, tensor: torch.Tensor, row: int, work: Indices) -> bool:
        """Compare one row whose loader casts the values. They are cast again here, a few tiles at a time."""
        tiling, flat = self._tilings[work[0, 2]], tensor.cpu().reshape(-1)[self._table.source_offset[row] :]
        width, step = tiling.dtype.itemsize, max(1, _CAST_ELEMENTS // (tiling.run * tiling.sources.size))
        part = work.copy()
        for first in range(work[0, 3], work[0, 4], step):
            part[0, 3:] = first, min(first + step, work[0, 4])
            low, high = self._reach(part)[0, :2].tolist()
            cast = flat[low // width : (high + int(tiling.sources.max())) // width + tiling.run].to(tiling.dtype)
            part[0, 0] = cast.data_ptr() - low
            if self._run(part)[0]:
                return True
        return False

    def _reach(self, work: Indices) -> Indices:
        from . import kernels  # brings numba

        reach = np.empty((len(work), 4), np.int64)
        kernels.reach(work, self._plans, self._axes, reach)
        return reach

    def _run(self, work: Indices) -> NDArray[np.bool_]:
        """Return which rows of `work` differ. `kernels.compare` describes the columns."""
        from . import kernels

        differs = np.zeros(len(work), bool)
        kernels.compare(work, self._plans, self._axes, self._sources, self._targets, differs)
        return differs


def _column(values: Iterable[int]) -> Indices:
    return np.fromiter(values, np.int64)
