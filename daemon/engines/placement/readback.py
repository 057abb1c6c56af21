"""Read checkpoint values back from the parameters, to add a relative delta's differences to them or to sum them.

A value may be spread over several fields, repeated, or widened. A row of the table is the placement of a value's lowest
field in its first copy, and the row's `Form` says where the rest is. If the copies disagree, or a widened value is not
one that the cast can give, the value is spoiled on purpose, so that its sum does not match.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import cache
from typing import Any, Final, NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray

from ....storage.parallel import in_threads
from ...client.delta import Delta
from ..checkpoint import Format
from .devices import Devices
from .parameter_patcher import Elements, Group, Patcher
from .sums.plan import ReadPlan, ReadPlans, Sums, by_target
from .sums.sweep import Cursor, Sweep
from .sums.torch_kernel import narrowed
from .table import ConversionKind, offsets
from .tracing import Axis, Indices, Placement

_FLOATS: Final = frozenset({torch.float16, torch.bfloat16, torch.float32, torch.float64})
_SMALL_FLOATS: Final = frozenset({torch.float8_e4m3fn, torch.float8_e5m2})
_WHOLE_NUMBERS: Final = frozenset({torch.uint8, torch.int8, torch.int16, torch.int32, torch.int64})
_SPOILER: Final = 0x5A5A5A5A5A5A5A5A
"""The mask that spoils a value. It changes every nibble, and therefore every element of a packed value."""


class Form(NamedTuple):
    """The positions of a value's other fields and copies, in units from its first field."""

    fields: tuple[int, ...] = (0,)
    copies: tuple[Axis, ...] = ()

    @property
    def offsets(self) -> Indices:
        """The offset of each field in each copy, as (copies, fields)."""
        return np.add.outer(offsets(self.copies)[1], self.fields)


Source = tuple[Placement, Form]


def sources_of(placements: Sequence[Placement], dtype: torch.dtype, dtypes: Mapping[str, torch.dtype]) -> list[Source]:
    """Return where a tensor of this dtype can be read back, or [] if any of its placements loses bits."""
    found: list[Source] = []
    split: dict[tuple[Any, ...], dict[int, list[Placement]]] = {}
    for each in placements:
        field = each.field
        if (field and field.recodes) or not _is_exact(dtype, field.dtype if field else dtypes[each.parameter]):
            return []
        if field and field.bits != 8 * field.dtype.itemsize:
            key = field.bits, each.parameter, each.source_offset, each.axes, each.copies
            split.setdefault(key, {}).setdefault(field.shift, []).append(each)
        elif each.copies:
            found.append((dataclasses.replace(each, copies=()), Form((0,), each.copies)))
        else:
            found.append((each, Form()))
    for (bits, *_), by_shift in split.items():
        shifts = range(0, 8 * dtype.itemsize, bits)
        if by_shift.keys() != set(shifts) or len(set(map(len, by_shift.values()))) > 1:
            return []
        for first, *others in zip(*map(by_shift.__getitem__, shifts), strict=True):
            if first.field is None or first.field.dtype.itemsize != dtype.itemsize:
                return []
            fields = (0, *(each.target_offset - first.target_offset for each in others))
            found.append((dataclasses.replace(first, copies=()), Form(fields, first.copies)))
    return found


@cache
def _is_exact(source: torch.dtype, stored: torch.dtype) -> bool:
    if source in _FLOATS | _SMALL_FLOATS and stored in _FLOATS and stored.itemsize > source.itemsize:
        return True
    return source == stored or ({source, stored} <= _WHOLE_NUMBERS and stored.itemsize >= source.itemsize)


def _stored(kind: ConversionKind) -> torch.dtype:
    return kind.field.dtype if kind.field else kind.target


def _plan(axes: Sequence[Axis], kind: ConversionKind, form: Form) -> ReadPlan:
    nibbles, width, cast = kind.bits // 4, min(kind.bits, 8 * kind.source.itemsize), (kind.source, _stored(kind))
    places = tuple((form.offsets * nibbles).ravel().tolist())
    plan = ReadPlan(by_target(axes, nibbles), kind.bits, width, offsets=places, fields=len(form.fields))
    if cast == (torch.bfloat16, torch.float32):
        return plan._replace(shift=16, zeros=0xFFFF)
    return plan._replace(widened=cast) if width < kind.bits else plan


def _spoiled(values: NDArray[Any], wrong: NDArray[np.bool_]) -> NDArray[Any]:
    values[wrong] ^= np.uint64(_SPOILER).astype(values.dtype)
    return values


@dataclass(eq=False)
class Batch:
    """Some changes of a relative delta that one operation can read. `read` comes before `move`."""

    group: Group
    form: Form
    rows: Indices
    ends: Indices
    """For each of `rows`, the end of its changes."""
    kinds: Indices
    targets: Indices
    indices: NDArray[Any]
    """The changes' indices in their checkpoint tensors."""
    steps: NDArray[Any]
    held: torch.Tensor | None = None

    def read(self) -> None:
        """Download the old values. This is the only step that uses the parameters or their device."""
        places, span = self._places(), self.group.units
        places = places >> 1 if self.group.kind.bits == 4 else places
        if self.is_on_host:
            from . import kernels  # brings numba

            held = np.empty(places.size * span.element_size(), np.uint8)
            kernels.exchange(span.data_ptr(), span.element_size(), places, 0, held.ctypes.data)
            self.held = torch.from_numpy(held).view(span.dtype)
        else:
            self.held = span.index_select(0, torch.from_numpy(places).to(span.device)).cpu()

    @property
    def is_on_host(self) -> bool:
        """Whether the batch is in host memory, so that any thread may read it while the engine waits."""
        return self.group.span.device.type == "cpu"

    def _places(self) -> Indices:
        return self.targets if self.form == Form() else np.add.outer(self.targets, self.form.offsets).ravel()

    def old(self) -> NDArray[Any]:
        """Assemble the checkpoint's values from what was read, as unsigned integers."""
        assert self.held is not None
        kind = self.group.kind
        if _stored(kind).itemsize > kind.source.itemsize:
            values, wrong = narrowed(self.held, kind.source, _stored(kind))
            parts = _spoiled(values.numpy().view(f"u{kind.source.itemsize}"), wrong.numpy())
        else:
            parts = self.held.numpy().view(f"u{self.held.element_size()}")
        if self.form == Form():
            return parts
        if kind.bits == 4:
            parts = parts >> (4 * (self._places() & 1)).astype(np.uint8) & 15
        parts = parts.astype(self.steps.dtype).reshape(self.targets.size, *self.form.offsets.shape)
        shifts = (kind.bits * np.arange(len(self.form.fields))).astype(parts.dtype)
        copies = np.bitwise_or.reduce(parts << shifts, axis=2)
        return _spoiled(copies[:, 0].copy(), (copies != copies[:, :1]).any(1))

    def move(self, old: NDArray[Any]) -> tuple[NDArray[Any], Sums]:
        """Return the new values, and the change in each row's sum."""
        from ....protocol.codec.decode.stepping import take_steps  # brings numba

        new, begins = np.empty_like(old), np.r_[0, self.ends[:-1]]
        widths = [np.full_like(begins, each.itemsize) for each in (self.indices, old)]
        addresses = [each.ctypes.data + begins * each.itemsize for each in (self.indices, self.steps, old, new)]
        return new, take_steps(np.stack([self.kinds, self.ends - begins, *widths, *addresses], axis=1))

    def writes(self, new: NDArray[Any]) -> list[Elements]:
        """Return the writes of the new values to every field and copy."""
        kind, places = self.group.kind, self.form.offsets
        if self.form == Form():
            return self.group.elements(self.rows, self.ends, self.targets, _typed(new, kind.source))
        values, writes = _typed(new.repeat(len(places)), kind.source), []
        for number, own in enumerate(places.T):
            field = kind.field and kind.field._replace(shift=number * kind.bits)
            group = dataclasses.replace(self.group, kind=kind._replace(field=field))
            writes += group.elements(self.rows, self.ends * own.size, np.add.outer(self.targets, own).ravel(), values)
        return writes


def _typed(values: NDArray[Any], dtype: torch.dtype) -> torch.Tensor:
    return torch.from_numpy(values.view(np.uint8)).view(dtype)


class Readback:
    """Reads the tensors of one rank."""

    def __init__(
        self,
        sources: Mapping[str, Sequence[Source]],
        formats: Mapping[str, Format],
        dtypes: Mapping[str, torch.dtype],
        parameters: Callable[[list[str]], list[torch.Tensor]],
        devices: Devices,
    ) -> None:
        firsts = {name: [placement for placement, _ in each] for name, each in sources.items()}
        self._patcher = Patcher(firsts, formats, dtypes, parameters, devices)
        self._devices = devices
        self.table = table = self._patcher.table
        forms: dict[Form, int] = {}
        numbers = [forms.setdefault(form, len(forms)) for each in sources.values() for _, form in each]
        self._forms, self._form = list(forms), np.array(numbers, np.int64)
        pairs, self._plan = np.unique(table.shape * len(forms) + self._form, return_inverse=True)
        alike = [(table.shapes[pair // len(forms)], self._forms[pair % len(forms)]) for pair in pairs.tolist()]
        self._plans = plans = ReadPlans(_plan(shape.axes, table.kinds[shape.kind], form) for shape, form in alike)
        columns = [(each.axes[0].size, each.layer * len(each.offsets), each.unit // 4) for each in plans.each]
        lengths, layers, nibbles = np.array(columns, np.int64)[self._plan].T
        self._addresses = table.target_offset * nibbles
        self.sweep = Sweep(table, lengths, layers, devices.costs(table, plans.widened[self._plan]))

    def batches(self, delta: Delta, threads: int = 1) -> list[Batch]:
        """Map a relative delta's changes to this rank's memory. This does not touch the parameters' values."""
        rows, entries = self.table.changed_rows(delta)
        columns, entry, parts = delta.columns, np.zeros(len(self.table.placements), np.int64), []
        entry[rows] = entries
        per_thread = int(columns.counts[entries].sum()) // threads + 1
        for group in self._patcher.groups(rows):
            own = rows[group.members]
            keys = self._form[own] * 16 + columns.index_widths[entry[own]]
            keys = keys * threads + columns.counts[entry[own]].cumsum() // per_thread
            parts += [(group, own[keys == key], group.starts[keys == key]) for key in np.unique(keys).tolist()]
        found = in_threads(lambda part: list(self._batches(delta, entry, *part)), parts, threads)
        return [batch for batches in found for batch in batches]

    def _batches(self, delta: Delta, entry: Indices, group: Group, rows: Indices, starts: Indices) -> Iterator[Batch]:
        """Map the changes of rows that have one form and one width of indices. `entry` has each row's tensor."""
        form = self._forms[self._form[rows[0]]]
        for each in self.table.locate(delta, rows, entry[rows], starts, form.offsets.size):
            kinds = delta.columns.kinds[entry[each.rows]]
            yield Batch(group, form, each.rows, each.ends, kinds, each.targets, each.indices, each.values)

    def is_summed(self, cursor: Cursor, indices: NDArray[Any]) -> NDArray[np.bool_]:
        """Return which of some checkpoint indices in the cursor's row lie before the cursor."""
        row = self.sweep.order[cursor.place]
        axes = self.table.shapes[self.table.shape[row]].axes
        rest, coordinates = indices - self.table.source_offset[row], {}
        for axis in axes:
            coordinates[axis], rest = np.divmod(rest, axis.source_stride)
        before: NDArray[np.bool_] = coordinates[by_target(axes)[0]] < cursor.coordinate
        return before

    def add_sums(self, sums: Sums, bits: Indices, cursor: Cursor, max_units: int) -> Cursor:
        """Add the terms of about `max_units` from the cursor on to each row's sum, and return the next cursor.

        `bits` is the width of each row's elements in the sums, which is 4 for packed values.
        """
        stop = self.sweep.after(cursor, max_units)
        rows, begin, end = self.sweep.ranges(cursor, stop)
        where = self._addresses[rows], self.table.source_offset[rows], self._plan[rows]
        work = np.stack([*where, begin, end, bits[rows], np.arange(rows.size)], axis=1)
        sums[rows] += self._devices.sums(*self._patcher.memory(rows), work, self._plans, rows.size)
        return stop
