"""Divide a pass over a table's placements into steps of bounded cost."""

from __future__ import annotations

from typing import Final, NamedTuple

import numpy as np

from ..table import PlacementTable
from ..tracing import Indices

_ROW_COST: Final = 1 << 13
"""The fixed cost of a row, in units. It limits a step to about `max_units // _ROW_COST` rows."""
UNIT_COST: Final = 64
"""The cost of a unit that the CPU sums. A step covers more than `max_units` of cheaper units."""


class Cursor(NamedTuple):
    """How far a pass has come: a position in `Sweep.order`, and a coordinate on that row's longest stride."""

    place: int = 0
    coordinate: int = 0


class Sweep:
    """The rows of a table in the order of the parameters."""

    def __init__(self, table: PlacementTable, lengths: Indices, layers: Indices, costs: Indices) -> None:
        """Each row has `lengths` coordinates of `layers` units, and `costs` has the cost of one unit."""
        self.order = np.lexsort((table.target_offset, table.parameter))
        self.end = Cursor(self.order.size)
        self._lengths, self._layers = lengths[self.order], np.r_[layers[self.order], 1]
        self._costs = (layers * costs)[self.order]
        self._first_unit = np.r_[0, np.cumsum(self._lengths * self._layers[:-1])]
        self._first_cost = np.r_[0, np.cumsum(self._lengths * self._costs)]

    def units_before(self, cursor: Cursor) -> int:
        """Return how many units lie before a cursor."""
        return int(self._first_unit[cursor.place] + cursor.coordinate * self._layers[cursor.place])

    def cursor_at(self, units: int) -> Cursor:
        """Return the cursor that lies `units` units into the pass."""
        place = int(self._first_unit.searchsorted(units, "right")) - 1
        return Cursor(place, int((units - self._first_unit[place]) // self._layers[place]))

    def after(self, cursor: Cursor, max_units: int) -> Cursor:
        """Return the end of a step of about `max_units`. It covers at least one coordinate."""
        place = cursor.place
        goal = self._first_cost[place] + cursor.coordinate * self._costs[place] + max(max_units, 1) * UNIT_COST
        last = min(int(self._first_cost.searchsorted(goal)) - 1, place + max_units // _ROW_COST, self.order.size - 1)
        coordinate = int(-((self._first_cost[last] - goal) // self._costs[last]))
        return Cursor(last, coordinate) if coordinate < self._lengths[last] else Cursor(last + 1)

    def steps(self, start: Cursor, stop: Cursor, max_units: int) -> list[tuple[Cursor, Cursor]]:
        """Divide what lies between two cursors into steps."""
        steps = []
        while start < stop:
            steps.append((start, start := min(self.after(start, max_units), stop)))
        return steps

    def ranges(self, start: Cursor, stop: Cursor) -> tuple[Indices, Indices, Indices]:
        """Return the rows between two cursors, and where the range of each begins and ends."""
        places = np.arange(start.place, stop.place + bool(stop.coordinate))
        begin = np.where(places == start.place, start.coordinate, 0)
        return self.order[places], begin, np.where(places == stop.place, stop.coordinate, self._lengths[places])
