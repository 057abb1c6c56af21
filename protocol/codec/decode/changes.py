"""Decode records once into positions and values, which can then be applied, undone or listed many times."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

import numpy as np
from numpy.typing import NDArray

from ...dtypes import BITS, Kind
from ..format.pieces import Resolve, put_elements, slot_pieces
from ..format.record import SPARSE, Reader, Segment
from ..format.ulp import frozen, order_of
from .apply import decode_sparse, dense_values, write_dense
from .compose import RegionEvents, events_by_segment
from .locate import scatter, shift_places, sort_events


@dataclass(frozen=True, slots=True)
class RecordChanges:
    """What one record changes. It holds no view of the slot that it was decoded against.

    For a sparse record, `positions` (k,) uint32 are distinct element numbers over the concatenated segments, in any
    order, and `old` and `new` (k,) are the values there. For a dense record, `new` has every element, and `positions`
    and `old` are None. Values are unsigned integers of the element's width; a nibble is the upper half of a uint8.
    Arrays are contiguous and aligned, and may be read-only.
    """

    kind: Kind
    segments: tuple[Segment, ...]
    positions: NDArray[np.uint32] | None
    old: NDArray[Any] | None
    new: NDArray[Any]

    @property
    def dense(self) -> bool:
        """Whether `new` has every element of the segments."""
        return self.positions is None

    @property
    def changed(self) -> int:
        """The number of elements written."""
        return self.new.size

    @property
    def elements(self) -> int:
        """The number of elements in the segments."""
        return sum(segment.size for segment in self.segments) * 8 // BITS[self.kind]

    @property
    def nbytes(self) -> int:
        """The memory that the arrays take."""
        return sum(each.nbytes for each in (self.positions, self.old, self.new) if each is not None)

    def apply(self, resolve: Resolve) -> None:
        """Write the new values through `resolve`, without checking the old ones."""
        self._write(self.new, resolve)

    def undo(self, resolve: Resolve) -> None:
        """Write the old values back. Raises ValueError if there are none."""
        if self.old is None:
            raise ValueError("a dense record does not keep its old values")
        self._write(self.old, resolve)

    def sorted(self) -> RecordChanges:
        """Return the same changes with rising positions. Raises ValueError if one repeats or is out of range."""
        if self.positions is None or self.old is None:
            return self
        given = self.positions, self.old, self.new
        positions, old, new = (np.empty_like(each) for each in given)
        if not positions.size == old.size == new.size or not sort_events(
            *map(frozen, given), self.elements, positions, old, new
        ):
            raise ValueError("the positions do not fit the record's segments and values")
        return RecordChanges(self.kind, self.segments, positions, old, new)

    def events(self) -> list[RegionEvents]:
        """Return the changes of each segment in order of position. Raises ValueError for a dense record."""
        ordered = self.sorted()
        if ordered.positions is None or ordered.old is None:
            raise ValueError("a dense record does not list positions")
        return list(events_by_segment(self.segments, self.kind, ordered.positions, ordered.old, ordered.new))

    def _write(self, values: NDArray[Any], resolve: Resolve) -> None:
        order = order_of(self.kind)
        pieces = slot_pieces(self.segments, resolve, order)
        if self.positions is None:
            write_dense(pieces, values, order)
            return
        positions, values, start = frozen(self.positions), frozen(values), 0
        rising = len(pieces) > 1 and bool(np.all(positions[1:] > positions[:-1]))
        for piece in pieces:
            end = start + piece.target.size
            own = slice(*positions.searchsorted(np.array([start, end], np.uint32))) if rising else slice(None)
            if scatter(piece.target, start, positions[own], values[own]) and piece.gathered:
                put_elements(piece, piece.target, order)
            start = end


def decode_records(data: bytes | bytearray | memoryview, resolve: Resolve, *, write: bool) -> Iterator[RecordChanges]:
    """Decode a chunk lazily against the old values that `resolve` returns; with `write`, also apply each record.

    Raises BaseMismatchError if a record was encoded against other values, and CodecError if it is malformed. That
    record is not applied, but earlier ones are.
    """
    reader = Reader(data)
    tables = reader.tables()
    while not reader.done:
        record = reader.record(tables)
        order = order_of(record.kind)
        pieces = slot_pieces(record.segments, resolve, order)
        if record.type == SPARSE:
            found = decode_sparse(record, tables[record.table], pieces, write=write)
            start = 0
            for number in range(1, len(pieces)):
                start += pieces[number - 1].values.size
                shift_places(found.places, found.marks[number], found.marks[number + 1], start)
            yield RecordChanges(record.kind, record.segments, found.places, found.olds, found.news)
        else:
            values = dense_values(record, pieces)
            if write:
                write_dense(pieces, values, order)
            yield RecordChanges(record.kind, record.segments, None, None, values)
