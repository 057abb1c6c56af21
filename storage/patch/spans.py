"""Compute with sets of byte ranges, held as (n, 2) arrays of start and end.

A *merged* array is sorted, and its ranges are not empty and do not touch each other.
"""

from __future__ import annotations

import numpy as np
from numpy.typing import NDArray

Numbers = NDArray[np.int64]
Spans = NDArray[np.int64]


def spans_of(starts: Numbers, sizes: Numbers) -> Spans:
    """Return the ranges with these starts and sizes, in the given order."""
    return np.column_stack((starts, starts + sizes))


def between(edges: Numbers) -> Spans:
    """Return the range from each edge to the next."""
    return np.stack((edges[:-1], edges[1:])).T


def size_of(spans: Spans) -> int:
    """Return the sum of the ranges' sizes."""
    return int((spans[:, 1] - spans[:, 0]).sum())


def merged(*sets: Spans) -> Spans:
    """Return the union of any ranges."""
    spans = np.concatenate((np.empty((0, 2), np.int64), *sets))
    spans = np.sort(spans[spans[:, 1] > spans[:, 0]], axis=0)
    return _joined(spans, np.flatnonzero(spans[1:, 0] > spans[:-1, 1]))


def coarse(spans: Spans, count: int) -> Spans:
    """Cover merged ranges with at most `count` ranges, by closing the smallest gaps."""
    return _joined(spans, np.sort(np.argsort(spans[:-1, 1] - spans[1:, 0])[: count - 1]))


def _joined(spans: Spans, gaps: Numbers) -> Spans:
    """Join sorted ranges, except after the rows `gaps`."""
    return np.column_stack((spans[np.append(0, gaps + 1), 0], spans[np.append(gaps, -1), 1])) if len(spans) else spans


def runs(firsts: Numbers, counts: Numbers) -> Numbers:
    """Concatenate `counts[i]` consecutive numbers from each `firsts[i]`."""
    numbers: Numbers = np.repeat(firsts - (np.cumsum(counts) - counts), counts) + np.arange(counts.sum())
    return numbers


def members(spans: Spans) -> Numbers:
    """Return every number in the ranges."""
    return runs(spans[:, 0], spans[:, 1] - spans[:, 0])


def overlaps(spans: Spans, others: Spans) -> tuple[Numbers, Numbers, Spans]:
    """Intersect any ranges with sorted, disjoint ones. Return each intersection's row in both, and its range."""
    firsts = np.searchsorted(others[:, 1], spans[:, 0], "right")
    counts = np.maximum(np.searchsorted(others[:, 0], spans[:, 1]) - firsts, 0)
    own, other = np.repeat(np.arange(len(spans)), counts), runs(firsts, counts)
    common = np.column_stack((np.maximum(spans[own, 0], others[other, 0]), np.minimum(spans[own, 1], others[other, 1])))
    kept = common[:, 1] > common[:, 0]
    return own[kept], other[kept], common[kept]


def without(spans: Spans, others: Spans) -> Spans:
    """Return the difference of two merged sets."""
    return overlaps(spans, np.concatenate(([-1], others.ravel(), [(1 << 63) - 1])).reshape(-1, 2))[2]


class SpanIndex:
    """Finds those of many `rows` that overlap some ranges. A row begins with a start, below 2**56, and a larger end.

    Rows whose sizes have the same number of bits are sorted by start, so a search looks at few that it does not return.
    """

    def __init__(self, rows: Numbers) -> None:
        bits = np.frexp(rows[:, 1] - rows[:, 0])[1].astype(np.int64)
        keys = bits << 56 | rows[:, 0]
        order = keys.argsort()
        self._rows: Numbers = rows[order]
        self._keys, self._bits = keys[order], np.unique(bits)[:, None]

    def touching(self, spans: Spans) -> Numbers:
        """Return the rows that overlap merged ranges, each once."""
        if not len(self._rows):
            return self._rows
        lows = np.maximum(spans[:, 0] - (1 << self._bits), np.append(0, spans[:, 1])[:-1])
        firsts, ends = (self._keys.searchsorted(self._bits << 56 | edges) for edges in (lows, spans[:, 1]))
        counts = (ends - firsts).ravel()
        rows = self._rows[runs(firsts.ravel(), counts)]
        found: Numbers = rows[rows[:, 1] > np.tile(spans[:, 0], len(self._bits)).repeat(counts)]
        return found


class Consecutive:
    """An array of mostly consecutive numbers, which takes memory only for each run. Indices must be within it."""

    def __init__(self, numbers: Numbers) -> None:
        shifts = numbers - np.arange(len(numbers))
        self._firsts = np.flatnonzero(np.diff(shifts, prepend=shifts[:1] - 1))
        self._shifts = shifts[self._firsts]
        self._count = len(numbers)

    def __len__(self) -> int:
        return self._count

    def __getitem__(self, indices: Numbers) -> Numbers:
        numbers: Numbers = indices + self._shifts[np.searchsorted(self._firsts, indices, "right") - 1]
        return numbers

    def runs(self) -> Numbers:
        """Return rows of each run's first index and what is added to its indices, and a last row with the length."""
        return np.column_stack((np.append(self._firsts, self._count), np.append(self._shifts, 0)))

    def whole(self) -> Numbers:
        """Return all the numbers."""
        return np.arange(self._count) + self._shifts.repeat(np.diff(self._firsts, append=self._count))
