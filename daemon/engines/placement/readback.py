"""Read checkpoint values back from the parameters: to move them by a relative delta's steps, and to sum them.

A value may be spread over several fields, repeated, or widened. A row of the table is the placement of a value's lowest
field in its first copy, and the row's `Form` says where the rest is. If the copies disagree, or a widened value is not
one that the cast can give, the value is spoiled on purpose, so that its sum does not match.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import cache
from math import prod
from typing import Any, Final, NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray

from ...client.delta import Delta
from ..checkpoint import Format
from .device_memory import Memory, on_host
from .parameter_patcher import Elements, Group, Patcher
from .table import Kind, offsets
from .tracing import INTEGERS, Axis, Indices, Placement, as_integers

Sums = NDArray[np.uint64]

_FLOATS: Final = frozenset({torch.float16, torch.bfloat16, torch.float32, torch.float64})
_SMALL_FLOATS: Final = frozenset({torch.float8_e4m3fn, torch.float8_e5m2})
_WHOLE_NUMBERS: Final = frozenset({torch.uint8, torch.int8, torch.int16, torch.int32, torch.int64})
_SPOILER: Final = 0x5A5A5A5A5A5A5A5A
"""It changes every nibble, and therefore every element of a packed value."""
_ROW_COST: Final = 1 << 13
"""A step of summing has at most one row for this many of its elements, because each has a fixed cost."""


class Form(NamedTuple):
    """Where the other parts of a value are, in units from its first."""

    fields: tuple[int, ...] = (0,)
    copies: tuple[Axis, ...] = ()

    @property
    def offsets(self) -> Indices:
        """The offset of each field in each copy, as (copies, fields)."""
        return np.add.outer(offsets(self.copies)[1], self.fields)


Source = tuple[Placement, Form]


class Cursor(NamedTuple):
    """How far summing has come: a position in `Readback.order`, and a coordinate on that row's longest stride."""

    place: int = 0
    coordinate: int = 0


def sources_of(placements: Sequence[Placement], dtype: torch.dtype, dtypes: Mapping[str, torch.dtype]) -> list[Source]:
    """Return where a tensor of this dtype can be read back, or [] if any of its placements loses bits."""
    found: list[Source] = []
    split: dict[tuple[Any, ...], dict[int, list[Placement]]] = {}
    for each in placements:
        field = each.field
        if not _is_exact(dtype, field.dtype if field else dtypes[each.parameter]):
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


def _stored(kind: Kind) -> torch.dtype:
    return kind.field.dtype if kind.field else kind.target


def _narrowed(held: torch.Tensor, kind: Kind) -> NDArray[Any]:
    """Undo a widening cast on the host. `held` are the stored bits, and the result is unsigned."""
    stored, unsigned = _stored(kind), f"u{kind.source.itemsize}"
    if (kind.source, stored) == (torch.bfloat16, torch.float32):  # a cast would drop NaN payloads
        values, wrong = (held >> 16).to(torch.int16), held & 0xFFFF != 0
    else:
        values = held.view(stored).to(kind.source)
        wrong = as_integers(values.to(stored)) != held
    return _spoiled(as_integers(values).numpy().view(unsigned), wrong.numpy())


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
        self.held = span.index_select(0, torch.from_numpy(places).to(span.device)).cpu()

    def _places(self) -> Indices:
        return self.targets if self.form == Form() else np.add.outer(self.targets, self.form.offsets).ravel()

    def old(self) -> NDArray[Any]:
        """Assemble the checkpoint's values from what was read, as unsigned integers."""
        assert self.held is not None
        kind = self.group.kind
        if _stored(kind).itemsize > kind.source.itemsize:
            parts = _narrowed(self.held, kind)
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
        """Return the new values, and how much they move each row's sum."""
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
    ) -> None:
        firsts = {name: [placement for placement, _ in each] for name, each in sources.items()}
        self._patcher = Patcher(firsts, formats, dtypes, parameters)
        self._parameters = parameters
        self.table = table = self._patcher.table
        forms: dict[Form, int] = {}
        numbers = [forms.setdefault(form, len(forms)) for each in sources.values() for _, form in each]
        self._forms, self._form = list(forms), np.array(numbers, np.int64)
        self.order = np.lexsort((table.target_offset, table.parameter))
        """The rows in the order in which they are summed."""
        pairs, self._plan = np.unique(table.shape * len(forms) + self._form, return_inverse=True)
        plans, columns = [], []
        axes: list[Axis] = []
        places: list[int] = []
        for pair in pairs.tolist():
            shape, form = table.shapes[pair // len(forms)], self._forms[pair % len(forms)]
            kind, own = table.kinds[shape.kind], form.offsets.ravel()
            outer, *rest = _by_target(shape.axes)
            ranges = len(axes), len(axes) + 1 + len(rest), len(places), len(places) + own.size
            plans.append((*ranges, len(form.fields), min(kind.bits, 8 * kind.source.itemsize)))
            axes += [outer, *rest]
            places += own.tolist()
            reach = own.max() + 1 + sum((axis.size - 1) * axis.target_stride for axis in rest)
            layer = own.size * prod(axis.size for axis in rest)
            columns.append((outer.size, outer.target_stride, own.min(), reach, layer, kind.bits // 4))
        self._tables = np.array(plans, np.int64), np.array(axes, np.int64), np.array(places, np.int64)
        self._length, self._stride, self._low, self._high, self._layer, self._nibbles = np.array(columns, np.int64).T
        self._first_unit = np.r_[0, np.cumsum((self._length * self._layer)[self._plan[self.order]])]

    def batches(self, delta: Delta) -> Iterator[Batch]:
        """Map a relative delta's changes to this rank's memory. This does not touch the parameters' values."""
        rows, entries = self._patcher.changed_rows(delta)
        columns = delta.columns
        entry = np.zeros(len(self.table.placements), np.int64)
        entry[rows] = entries
        for group in self._patcher.groups(rows):
            own, width = rows[group.members], group.kind.source.itemsize
            keys = self._form[own] * 16 + columns.index_widths[entry[own]]
            for key in np.unique(keys).tolist():
                chosen, form, index_width = keys == key, self._forms[key // 16], key % 16
                steps, indices = _words(delta.body, f"u{width}"), _words(delta.body, f"i{index_width}")
                reads = form.offsets.size
                for each in self.table.locate(delta, own[chosen], entry[own[chosen]], group.starts[chosen], reads):
                    listed = entry[each.rows]
                    shifts = columns.indices_at[listed] // index_width - columns.values_at[listed] // width
                    places = shifts.repeat(np.diff(each.ends, prepend=0))
                    places += each.values
                    taken = indices.take(places), steps.take(each.values)
                    yield Batch(group, form, each.rows, each.ends, columns.kinds[listed], each.targets, *taken)

    def is_summed(self, cursor: Cursor, indices: NDArray[Any]) -> NDArray[np.bool_]:
        """Return which of some checkpoint indices in the cursor's row lie before the cursor."""
        row = self.order[cursor.place]
        axes = self.table.shapes[self.table.shape[row]].axes
        rest, coordinates = indices - self.table.source_offset[row], {}
        for axis in axes:
            coordinates[axis], rest = np.divmod(rest, axis.source_stride)
        before: NDArray[np.bool_] = coordinates[_by_target(axes)[0]] < cursor.coordinate
        return before

    def units_before(self, cursor: Cursor) -> int:
        """Return how many units lie before a cursor. The last cursor is `Cursor(len(order))`."""
        layer = self._layer[self._plan[self.order[cursor.place]]] if cursor.coordinate else 0
        return int(self._first_unit[cursor.place] + cursor.coordinate * layer)

    def add_sums(self, sums: Sums, bits: Indices, cursor: Cursor, max_units: int) -> Cursor:
        """Add the terms of about `max_units` from the cursor on to each row's sum, and return the next cursor.

        `bits` is the width of each row's elements in the sums, which is 4 for packed values.
        """
        from . import sum_kernels  # brings numba

        goal = self.units_before(cursor) + max(max_units, 1)
        stop = min(int(self._first_unit.searchsorted(goal)), cursor.place + 1 + max_units // _ROW_COST, len(self.order))
        places = np.arange(cursor.place, stop)
        rows = self.order[places]
        plans = self._plan[rows]
        begin = np.where(places == cursor.place, cursor.coordinate, 0)
        end = np.minimum(-((self._first_unit[places] - goal) // self._layer[plans]), self._length[plans])
        addresses, _owners = self._download(rows, begin, end)
        work = np.stack([addresses, self.table.source_offset[rows], plans, begin, end, bits[rows]], axis=1)
        found = np.empty(rows.size, np.uint64)
        sum_kernels.sum_placements(work, *self._tables, found)
        sums[rows] += found
        return Cursor(stop) if end[-1] == self._length[plans[-1]] else Cursor(stop - 1, int(end[-1]))

    def _download(self, rows: Indices, begin: Indices, end: Indices) -> tuple[Indices, object]:
        """Make ranges of the rows readable by the CPU. Return their addresses in nibbles, and the memory's owner."""
        table, plans = self.table, self._plan[rows]
        numbers, owners = np.unique(table.parameter[rows], return_inverse=True)
        memory = Memory(self._parameters([table.parameters[number] for number in numbers.tolist()]))
        size, stride = self._nibbles[plans], self._stride[plans]
        nibbles = 2 * memory.offsets[owners] + table.target_offset[rows] * size
        low = begin * stride + self._low[plans]
        starts, ends = (nibbles + low * size) // 2, (nibbles + ((end - 1) * stride + self._high[plans]) * size + 1) // 2
        widened = 4 * size > self._tables[0][plans, 5]
        copies: list[object] = [memory]
        for number, span in enumerate(memory.spans):
            here = memory.span_of[owners] == number
            addresses, copy = on_host(span, starts[here], ends[here])
            nibbles[here] += 2 * (addresses - starts[here])
            copies.append(copy)
            for at in np.flatnonzero(here & widened).tolist():
                kind, first = (
                    table.kinds[table.kind[rows[at]]],
                    (nibbles[at] + low[at] * size[at]) // 2 - copy.data_ptr(),
                )
                held = copy[first : first + ends[at] - starts[at]].clone().view(INTEGERS[kind.bits // 8])
                copies.append(values := _narrowed(held, kind))
                nibbles[at] = 2 * (values.ctypes.data - low[at] * values.itemsize)
        return nibbles, copies


def _by_target(axes: Sequence[Axis]) -> list[Axis]:
    return sorted(axes, key=lambda axis: -axis.target_stride) or [Axis(1, 1, 1)]


def _words(body: NDArray[np.uint8], dtype: str) -> NDArray[Any]:
    width = np.dtype(dtype).itemsize
    return body[: body.size // width * width].view(dtype)
