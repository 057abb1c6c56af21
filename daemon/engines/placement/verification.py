"""Compare every element that a rank holds with a checkpoint, one bounded slice at a time.

The device sums the placements in the parameters, and the host sums the same regions of the checkpoint, so only one sum
per tensor is downloaded. These sums are not the signed ones: they are over what the parameters store, and take
neighbouring elements as one word of up to 64 bits, which saves the host most of its work.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Mapping
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from math import gcd, prod
from typing import Final, NamedTuple

import numpy as np
import torch

from ....storage.cgroup import cpu_quota
from ....storage.limits import usable_threads
from .device_memory import Memory
from .devices import Devices
from .sums.plan import ADDRESS, BEGIN, BITS, END, PLAN, ReadPlan, ReadPlans, Sums, by_target
from .sums.sweep import UNIT_COST, Cursor, Sweep
from .table import ConversionKind, PlacementTable, Shape, merged, offsets
from .tracing import Axis, Field, Indices

THREADS: Final = usable_threads(min(8, int(cpu_quota() or os.cpu_count() or 1) // 8))
"""How many threads read the checkpoint. The eight ranks of a host do so at the same time."""
_STEP_ELEMENTS: Final = 1 << 24
_CAST_ELEMENTS: Final = 1 << 19
"""How many elements are cast at once: few enough to stay in the CPU's cache."""
_MIN_ELEMENTS: Final = 1 << 12
"""The fewest elements in a slice. A smaller slice would be no faster."""
_ROW_POSITIONS: Final = 1 << 40
"""The range of positions reserved for each row, so that swapping two fields of a value changes the sum."""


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


class _Reading(NamedTuple):
    """Three plans that give the same sum for a shape."""

    target: ReadPlan
    unaligned: ReadPlan
    """Like `target`, but it assembles each word from its elements."""
    source: ReadPlan
    cast: Field | None
    """The loader's cast of the values, if any. `source` then reads a contiguous copy that has been cast."""

    @classmethod
    def of(cls, shape: Shape, kind: ConversionKind) -> _Reading:
        field = kind.field or Field(kind.target, 0, kind.bits)
        cast = field if field.dtype != kind.source or field.recodes else None
        nibbles, stored = kind.bits // 4, 2 * field.dtype.itemsize
        *outer, run = by_target(shape.axes)
        count = 1
        if nibbles == stored and run.source_stride == run.target_stride == 1:
            count = gcd(64 // kind.bits, run.size, *(axis.target_stride for axis in (*outer, *shape.copies)))
        words = Axis(run.source_stride * count, run.size // count, run.target_stride * count)
        axes, bits = by_target(merged([*outer, words]), nibbles), kind.bits * count
        places = np.add.outer(offsets(shape.copies)[1], np.arange(count)) * nibbles
        if cast:
            sizes, cut = [*(axis.size for axis in axes), count], 0
            sources = [axis._replace(target_stride=stored * prod(sizes[n + 1 :])) for n, axis in enumerate(axes)]
        else:  # in the order of the file
            first, *rest = (axis._replace(target_stride=stored * axis.source_stride) for axis in axes)
            sources = sorted([first, *merged(sorted(rest, reverse=True))], reverse=True)
            cut = sources.index(first)
        return cls(
            ReadPlan(axes, bits, bits, offsets=tuple(places[:, 0].tolist())),
            ReadPlan(axes, kind.bits, kind.bits, offsets=tuple(places.ravel().tolist()), fields=count),
            ReadPlan(tuple(sources), 4 * stored * count, bits, field.shift, cut=cut),
            cast,
        )


class PlacementVerifier:
    """Compares the placements of one table with a checkpoint, in the order of the parameters."""

    def __init__(
        self, table: PlacementTable, memory: Callable[[Indices], tuple[Memory, Indices]], devices: Devices
    ) -> None:
        """`memory` returns the memory of some rows' parameters, and the number of each row's parameter in it."""
        self._table, self._memory, self._devices = table, memory, devices
        self._names = list(table.tensors)
        self._readings = readings = [_Reading.of(shape, table.kinds[shape.kind]) for shape in table.shapes]
        self._targets = ReadPlans(plan for each in readings for plan in (each.target, each.unaligned))
        self._sources = ReadPlans(each.source for each in readings)
        self._casts = np.array([each.cast is not None for each in readings], bool)
        self._word_bits = np.array([each.target.unit for each in readings], np.int64)
        self._unit_bits = np.array([kind.bits for kind in table.kinds], np.int64)
        self._source_bytes = np.array([kind.source.itemsize for kind in table.kinds], np.int64)
        lengths = np.array([each.target.axes[0].size for each in readings], np.int64)[table.shape]
        layers = np.array([each.target.layer * len(each.unaligned.offsets) for each in readings], np.int64)[table.shape]
        costs = devices.costs(table)
        self._sweep = Sweep(table, lengths, layers, np.maximum(costs, UNIT_COST))
        self._device_sweep = Sweep(table, lengths, layers, costs)

    def verify(self, checkpoint: Mapping[str, torch.Tensor], cursor: int, max_elements: int) -> Verified:
        """Compare about `max_elements` from `cursor` on. Raises ValueError for another checkpoint layout."""
        sweep = self._sweep
        total = sweep.units_before(sweep.end)
        if not 0 <= cursor < total:
            return Verified((), 0, 0, total)
        start = sweep.cursor_at(cursor)
        stop = sweep.after(start, max(max_elements, _MIN_ELEMENTS))
        after = sweep.units_before(stop)
        return Verified(self._begin(checkpoint, start, stop)(), after % total, after - cursor, total)

    def snapshot(self, checkpoint: Mapping[str, torch.Tensor]) -> Callable[[], tuple[str, ...]]:
        """Sum all parameters now. The returned function reads the checkpoint, and returns the tensors that differed."""
        return self._begin(checkpoint, Cursor(), self._sweep.end)

    def _begin(
        self, checkpoint: Mapping[str, torch.Tensor], start: Cursor, stop: Cursor
    ) -> Callable[[], tuple[str, ...]]:
        held = [self._held(*step) for step in self._device_sweep.steps(start, stop, _STEP_ELEMENTS)]

        def finish() -> tuple[str, ...]:
            steps = self._sweep.steps(start, stop, _STEP_ELEMENTS)
            differences = np.zeros(len(self._names), np.uint64)
            for tensors, sums in held:
                differences[tensors] += sums
            with ThreadPoolExecutor(THREADS, "patchswarm") as pool:
                run = pool.map if min(THREADS, len(steps)) > 1 else map
                for tensors, sums in run(lambda step: self._expected(checkpoint, *step), steps):
                    differences[tensors] -= sums
            return tuple(sorted(self._names[tensor] for tensor in np.flatnonzero(differences != 0).tolist()))

        return finish

    def _work(self, start: Cursor, stop: Cursor) -> tuple[Indices, Indices, Indices]:
        """Return a step's rows of the table, the tensor of each slot, and its work without the addresses."""
        rows, begin, end = self._sweep.ranges(start, stop)
        (tensors, slots), shapes = np.unique(self._table.tensor[rows], return_inverse=True), self._table.shape[rows]
        columns = np.zeros_like(rows), rows * _ROW_POSITIONS, shapes, begin, end, self._word_bits[shapes], slots
        return rows, tensors, np.stack(columns, axis=1)

    def _held(self, start: Cursor, stop: Cursor) -> tuple[Indices, Sums]:
        table, (rows, tensors, work) = self._table, self._work(start, stop)
        memory, owners = self._memory(rows)
        work[:, ADDRESS] = table.target_offset[rows] * self._unit_bits[table.kind[rows]] // 4
        span, offset = 2 * memory.addresses[memory.span_of[owners]], 2 * memory.offsets[owners] + work[:, ADDRESS]
        unaligned = (span | offset) % (work[:, BITS] // 4) != 0
        work[:, PLAN] = 2 * work[:, PLAN] + unaligned
        return tensors, self._devices.sums(memory, owners, work, self._targets, tensors.size)

    def _expected(self, checkpoint: Mapping[str, torch.Tensor], start: Cursor, stop: Cursor) -> tuple[Indices, Sums]:
        from .sums import numba_kernel  # brings numba

        table, (rows, tensors, work) = self._table, self._work(start, stop)
        addresses, _owner = table.addresses(checkpoint, rows)
        work[:, ADDRESS] = 2 * (addresses + table.source_offset[rows] * self._source_bytes[table.kind[rows]])
        sums, casts = np.zeros(tensors.size, np.uint64), self._casts[work[:, PLAN]]
        numba_kernel.add_sums(work[~casts], self._sources.code, sums)
        for row, own in zip(rows[casts].tolist(), work[casts], strict=True):
            placement, reading = table.placements[row], self._readings[own[PLAN]]
            assert reading.cast is not None
            strides, sizes, steps = zip(*reading.source.axes, strict=True)
            flat = checkpoint[placement.tensor].cpu().contiguous().view(-1)[placement.source_offset :]
            words = flat.as_strided((*sizes, reading.unaligned.fields), (*strides, 1))
            end, count = int(own[END]), max(1, _CAST_ELEMENTS // prod(words.shape[1:]))
            for first in range(own[BEGIN], end, count):
                copy = reading.cast.cast(words[first : min(first + count, end)].contiguous())
                own[[ADDRESS, BEGIN, END]] = 2 * copy.data_ptr() - first * steps[0], first, first + len(copy)
                numba_kernel.add_sums(own[None], self._sources.code, sums)
        return tensors, sums
