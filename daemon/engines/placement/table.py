"""Hold a rank's placements as arrays, and map a whole delta through them in compiled code."""

from __future__ import annotations

import itertools
from collections.abc import Iterable, Iterator, Mapping, Sequence
from functools import cache
from typing import Any, Final, NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray

from ...client.delta import Delta
from ..checkpoint import Format, MappedCheckpoint, describe, formats_of
from .tracing import Axis, Field, Indices, Placement

BATCH: Final = 1 << 22
"""The most changes in one write, which needs about 10 bytes of device memory for each."""
_OTHER_FORMAT: Final = -2


class ConversionKind(NamedTuple):
    """The conversion from checkpoint values to units. A unit is a parameter's element, or a bit field if one is set."""

    source: torch.dtype
    target: torch.dtype
    field: Field | None

    @property
    def bits(self) -> int:
        """The width of a unit in bits."""
        return self.field.bits if self.field else 8 * self.target.itemsize


class Shape(NamedTuple):
    """A placement's axes and conversion, without its offsets. A model has few distinct shapes."""

    axes: tuple[Axis, ...]
    copies: tuple[Axis, ...]
    kind: int


class Located(NamedTuple):
    """A batch of a delta's changes, with their target offsets."""

    values: NDArray[Any]
    """The new values or a relative delta's differences, as unsigned integers."""
    indices: NDArray[Any]
    """For a relative delta, the changes' indices in the checkpoint's tensors. Otherwise empty."""
    targets: Indices
    rows: Indices
    ends: Indices
    """For each of `rows`, the end of its changes in `values` and `targets`."""


class PlacementTable:
    """The placements of the direct tensors as arrays, with one row per placement."""

    def __init__(
        self,
        direct: Mapping[str, Sequence[Placement]],
        sources: Mapping[str, Format],
        dtypes: Mapping[str, torch.dtype],
    ) -> None:
        self.placements = [each for group in direct.values() for each in group]
        self.sources = sources
        parameters: dict[str, int] = {}
        kinds: dict[ConversionKind, int] = {}
        shapes: dict[tuple[object, ...], int] = {}
        self.shapes: list[Shape] = []
        columns = []
        for each in self.placements:
            key = each.axes, each.copies, sources[each.tensor][0], dtypes[each.parameter], each.field
            if (shape := shapes.setdefault(key, len(shapes))) == len(self.shapes):
                self.shapes.append(
                    Shape(merged(each.axes), each.copies, kinds.setdefault(ConversionKind(*key[2:]), len(kinds)))
                )
            columns += [parameters.setdefault(each.parameter, len(parameters)), shape]
            columns += [each.source_offset, each.target_offset]
        self.parameters, self.kinds = list(parameters), list(kinds)
        self.parameter, self.shape, self.source_offset, self.target_offset = (
            np.array(columns, np.int64).reshape(-1, 4).T
        )
        self.kind = np.array([shape.kind for shape in self.shapes], np.int64)[self.shape]
        self.tensors = {name: number for number, name in enumerate(direct)}
        self.tensor = np.repeat(np.arange(len(direct)), [len(group) for group in direct.values()])
        self._geometry = _geometry(self.shapes)
        self._numbered: tuple[object, Indices] = None, np.empty(0, np.int64)
        self._places: tuple[object, Indices] = None, np.empty((0, 2), np.int64)

    def addresses(self, checkpoint: Mapping[str, torch.Tensor], rows: Indices) -> tuple[Indices, object]:
        """Return the address of each row's checkpoint tensor, and an owner that must be kept while they are used.

        Raises ValueError if a tensor is missing or has another dtype or shape.
        """
        if isinstance(checkpoint, MappedCheckpoint):
            known, places = self._places
            if known is not checkpoint.places:
                self._check(checkpoint.formats, self.tensors)
                pairs = itertools.chain.from_iterable(map(checkpoint.places.__getitem__, self.tensors))
                places = np.fromiter(pairs, np.int64).reshape(-1, 2)
                self._places = checkpoint.places, places
            files, starts = places[self.tensor[rows]].T
            return checkpoint.addresses[files] + starts, checkpoint
        names = [self.placements[row].tensor for row in rows.tolist()]
        tensors = {name: checkpoint[name].cpu().contiguous() for name in names if name in checkpoint}
        self._check(formats_of(tensors), names)
        return np.array([tensors[name].data_ptr() for name in names], np.int64), tensors

    def _check(self, formats: Mapping[str, Format], names: Iterable[str]) -> None:
        for name in names:
            if formats.get(name) != self.sources[name]:
                raise ValueError(f"the checkpoint has no tensor {name!r} of the dtype and shape that the model holds")

    def elements(self, rows: Indices, ordinals: Indices) -> tuple[Indices, Indices]:
        """Return the source and target indices of elements. `ordinals[i]` numbers them within `rows[i]`."""
        sources, targets = np.empty_like(ordinals), np.empty_like(ordinals)
        for number in np.unique(self.shape[rows]).tolist():
            alike, shape = self.shape[rows] == number, self.shapes[number]
            sources[alike], targets[alike] = Placement("", "", 0, 0, shape.axes + shape.copies).elements(
                ordinals[alike]
            )
        return sources + self.source_offset[rows, None], targets + self.target_offset[rows, None]

    def changed_rows(self, delta: Delta) -> tuple[Indices, Indices]:
        """Return the rows whose tensors are in a delta, and the number of each row's tensor in the delta.

        Raises ValueError if the delta has other dtypes or shapes than the table.
        """
        if delta.numbering is None:
            numbers = self._numbers(delta.formats.items())
        else:
            (tensors, changed), known = delta.numbering, self._numbered
            if known[0] is not tensors:
                known = self._numbered = tensors, self._numbers(tensors.listed)
            numbers = known[1][changed]
        if (numbers == _OTHER_FORMAT).any():
            name = list(delta)[int(numbers.argmin())]
            dtype, shape = delta.formats[name]
            raise ValueError(
                f"the delta has a tensor of {dtype} {list(shape)} where the model has {self.sources[name]}"
            )
        entries = np.full(len(self.tensors) + 1, -1)
        entries[numbers] = np.arange(numbers.size)
        rows = np.flatnonzero(entries[self.tensor] >= 0)
        return rows, entries[self.tensor[rows]]

    def _numbers(self, tensors: Iterable[tuple[str, tuple[str, tuple[int, ...]]]]) -> Indices:
        """Return the index of each (name, (dtype, shape)): -1 if it is unknown, _OTHER_FORMAT if it differs."""
        own, traced, described = self.tensors, self.sources, cache(lambda stored: describe(*stored)[0])
        numbers = (
            -1 if name not in own else own[name] if described(stored) == traced[name] else _OTHER_FORMAT
            for name, stored in tensors
        )
        return np.fromiter(numbers, np.int64)

    def locate(
        self,
        delta: Delta,
        rows: Indices,
        entries: Indices,
        starts: Indices,
        reads: int = 1,
        body: NDArray[np.uint8] | None = None,
    ) -> Iterator[Located]:
        """Map a delta's changes to targets, in batches. `starts` is the offset of each row's parameter, in units.

        Batches are smaller if the caller `reads` several units for each change. New values come from `body`. Without
        it, the batches have a relative delta's differences and indices. The values and indices must each have one width
        in all rows.
        """
        from . import kernels  # brings numba

        columns, source = delta.columns, delta.body if body is None else body
        (width,) = np.flatnonzero(np.bincount(columns.value_widths[entries])).tolist()
        index_width = int(columns.index_widths[entries].max())
        if (columns.values_at[entries] + columns.counts[entries] * width > source.size).any():
            raise ValueError("the delta's values lie outside its body")
        work = np.stack(
            [
                delta.body.ctypes.data + columns.indices_at[entries],
                columns.index_widths[entries],
                columns.counts[entries],
                source.ctypes.data + columns.values_at[entries],
                self.source_offset[rows],
                starts + self.target_offset[rows],
                self.shape[rows],
            ],
            axis=1,
        )
        shapes = self._geometry[0]
        copies = (shapes[:, 3] - shapes[:, 2])[self.shape[rows]]
        room = max(min(BATCH // reads, int(work[:, 2] @ copies)), kernels.BLOCK * int(copies.max()))
        cursor, ends = np.zeros(2, np.int64), np.empty(rows.size, np.int64)
        while (first := int(cursor[0])) < rows.size:
            targets, values = np.empty(room, np.int64), np.empty(room, f"u{width}")
            indices = np.empty(room if body is None else 0, f"i{index_width}")
            out = np.array([width, values.ctypes.data, indices.size and indices.ctypes.data], np.int64)
            if size := kernels.locate(work, *self._geometry, cursor, out, targets, ends):
                done = slice(first, int(cursor[0]) + 1)
                yield Located(values[:size], indices[:size], targets[:size], rows[done], ends[done].copy())


def merged(axes: Sequence[Axis]) -> tuple[Axis, ...]:
    """Merge adjacent axes that are contiguous in both the source and the target."""
    result: list[Axis] = []
    for axis in axes:
        if result and (result[-1].source_stride, result[-1].target_stride) == _extents(axis):
            result[-1] = axis._replace(size=axis.size * result[-1].size)
        elif axis.size > 1:
            result.append(axis)
    return tuple(result)


def _extents(axis: Axis) -> tuple[int, int]:
    return axis.source_stride * axis.size, axis.target_stride * axis.size


def offsets(axes: Sequence[Axis]) -> tuple[Indices, Indices]:
    """Return the source and target offsets of all positions along some axes."""
    sources = targets = np.zeros(1, np.int64)
    for axis in axes:
        sources = np.add.outer(sources, np.arange(axis.size) * axis.source_stride).ravel()
        targets = np.add.outer(targets, np.arange(axis.size) * axis.target_stride).ravel()
    return sources, targets


def _geometry(shapes: Sequence[Shape]) -> tuple[Indices, Indices, Indices]:
    """Return the tables `shapes`, `axes` and `copies` that `kernels.locate` takes."""
    rows: list[tuple[int, ...]] = []
    axes: list[Axis] = []
    copies: list[int] = []
    for shape in shapes:
        first_axis, first_copy = len(axes), len(copies)
        axes += shape.axes
        copies += offsets(shape.copies)[1].tolist()
        extent = 1 + sum((axis.size - 1) * axis.source_stride for axis in shape.axes)
        rows.append((first_axis, len(axes), first_copy, len(copies), extent))
    return np.array(rows, np.int64).reshape(-1, 5), np.array(axes, np.int64).reshape(-1, 3), np.array(copies, np.int64)
