"""Find an engine's delta in the change logs of recent steps, without comparing two copies of the model."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import replace
from functools import partial
from itertools import pairwise
from typing import Any, Final, NamedTuple

import numpy as np
from numpy.typing import NDArray

from ...protocol.codec.changes import RecordChanges
from ...protocol.dtypes import BITS
from ...protocol.wire.layout import Layout
from ..checkpoint.mapped_files import MappedFiles
from ..slots.change_log import ChangeLog, Changes
from .tensor_delta import Change, Tensor, Work, common_tensors

WORK_BYTES: Final = 32 << 20
"""Bytes of tensors that one unit of work covers. This bounds its memory."""


class _Tile(NamedTuple):
    """Bytes `first` to `end` of the tensor with this `number`."""

    number: int
    tensor: Tensor
    first: int
    end: int


class _Written(NamedTuple):
    """Rising element numbers in a tensor. `values` is None unless the log has whole elements that all changed."""

    positions: NDArray[Any]
    values: NDArray[Any] | None


_Records = dict[tuple[ChangeLog, int], RecordChanges]


class _LogIndex:
    """Finds the segments of one log by tensor, numbered as in the `start` layout."""

    def __init__(self, log: ChangeLog, start: Layout) -> None:
        self._log = log
        rows = log.segments()
        self._rows = rows[np.lexsort((rows[:, 1], rows[:, 0]))]
        regions = [tensor.new for tensor in common_tensors(start, log.layout)]
        self._firsts = np.searchsorted(self._rows[:, 0], regions, "left").tolist()
        self._ends = np.searchsorted(self._rows[:, 0], regions, "right").tolist()

    def written(self, tile: _Tile, records: _Records) -> Iterator[_Written]:
        """Yield what each segment wrote within a tile. `records` caches sorted records."""
        rows = self._rows[self._firsts[tile.number] : self._ends[tile.number]]
        for _, offset, size, number, before in rows.tolist():
            first, end = max(offset, tile.first), min(offset + size, tile.end)
            if first >= end:
                continue
            if (self._log, number) not in records:
                record = self._log.record(number)
                records[self._log, number] = replace(record, old=record.new).sorted()
            found = _within(records[self._log, number], tile.tensor, first, end, offset - before)
            if found.positions.size:
                yield found


def _within(record: RecordChanges, tensor: Tensor, first: int, end: int, origin: int) -> _Written:
    """Return a record's writes to bytes `first` to `end` of a tensor, in which its position 0 is byte `origin`."""
    width, bits = tensor.width, BITS[record.kind]
    if record.positions is None:
        return _Written(np.arange(first // width, -(-end // width)), None)
    bounds = np.array([(first - origin) * 8 // bits, (end - origin) * 8 // bits], np.uint32)
    low, high = record.positions.searchsorted(bounds).tolist()
    positions = record.positions[low:high].view(np.int32)
    if bits == 8 * width:
        return _Written(np.add(positions, origin // width, dtype=f"i{tensor.index_width}"), record.new[low:high])
    return _Written((positions.astype(np.int64) * bits + 8 * origin) // (8 * width), None)  # nibbles, complex numbers


def from_logs(tensors: Sequence[Tensor], changes: Changes, old: MappedFiles | None, new: MappedFiles) -> Iterator[Work]:
    """Yield the work that lists `changes`, which lead to the version in `new`.

    Without the first version's bytes in `old`, the result also lists elements that were written but ended up
    unchanged. Raises LoadInFullError if a step changed the tensors' names, dtypes or shapes.
    """
    indexes = [_LogIndex(log, changes.source.layout) for log in changes.logs]
    tiles: list[_Tile] = []
    size = 0
    for number, tensor in enumerate(tensors):
        for first in range(0, tensor.size_bytes, WORK_BYTES):
            tiles.append(_Tile(number, tensor, first, min(first + WORK_BYTES, tensor.size_bytes)))
            size += tiles[-1].end - first
            if size >= WORK_BYTES:
                yield partial(_changes, tiles, indexes, old, new)
                tiles, size = [], 0
    yield partial(_changes, tiles, indexes, old, new)


def _changes(
    tiles: Sequence[_Tile], indexes: Sequence[_LogIndex], old: MappedFiles | None, new: MappedFiles
) -> list[Change]:
    records: _Records = {}
    found = []
    for tile in tiles:
        parts = [part for index in indexes for part in index.written(tile, records)]
        ready = [Change(tile.number, part.positions, part.values) for part in parts if part.values is not None]
        if len(ready) == len(parts) and all(a.positions[-1] < b.positions[0] for a, b in pairwise(parts)):
            found += ready
        else:
            found.append(_merged(tile, parts, old, new))
    return found


def _merged(tile: _Tile, parts: Sequence[_Written], old: MappedFiles | None, new: MappedFiles) -> Change:
    """Unite the positions of several writes, and read their final values from the slot."""
    tensor = tile.tensor
    positions = np.sort(np.concatenate([part.positions for part in parts]), kind="stable")  # merges sorted runs
    positions = positions[np.diff(positions, prepend=-1) > 0]
    values = new.region(tensor.new, 0, tensor.size_bytes).view(f"u{tensor.width}")[positions]
    if old is None:
        return Change(tile.number, positions, values)
    differs = old.region(tensor.old, 0, tensor.size_bytes).view(values.dtype)[positions] != values
    return Change(tile.number, positions[differs], values[differs])
