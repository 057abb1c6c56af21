"""Sort and join the nodes' BLAKE3 subtrees, of which a large model has tens of millions.

No subtree crosses a block. So the work is cut into windows of whole blocks, each of which fits a core's cache and is
joined without the GIL.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from itertools import pairwise
from typing import Any, Final, NamedTuple

import numpy as np
from numpy.typing import NDArray

from .blake3_tree import Values, join_siblings
from .leaf_runs import SUBTREE
from .records import View

Spread = Callable[[Callable[[Any], Any], Sequence[Any]], Iterable[Any]]
"""A function like `map`, which may use several threads."""

_WINDOW: Final = 1 << 16
"""The approximate number of subtrees in a window, which are joined at once."""
_SAMPLES: Final = 16
"""The samples per window, from which the windows' bounds are chosen."""
_MOST_PILES: Final = 16
_OPAQUE: Final = np.dtype([("first", "<i8"), ("count", "<u2"), ("value", "V32")])
"""SUBTREE in a form whose values numpy copies in one piece."""


class Subtrees(NamedTuple):
    """The columns of some SUBTREEs, in rising order."""

    firsts: NDArray[np.int64]
    counts: NDArray[np.int64]
    values: Values

    @classmethod
    def of(cls, parts: Sequence[View]) -> Subtrees:
        """Sort the records of some parts."""
        return _columns(np.concatenate([_rows(part) for part in parts]))


def joined(parts: Sequence[View], block_leaves: int, spread: Spread = map) -> View:
    """Return the parts' SUBTREEs in rising order, with siblings replaced by their parents up to half a block."""

    def join(pieces: Sequence[NDArray[np.uint8]]) -> NDArray[np.uint8]:
        firsts, counts, values = join_siblings(*_columns(np.concatenate(pieces)), block_leaves // 2)
        records = np.empty(len(firsts), _OPAQUE)
        records["first"], records["count"], records["value"] = firsts, counts, values.view("V32").ravel()
        return records.view(np.uint8)

    tables = [_rows(part) for part in parts]
    if (count := sum(map(len, tables))) <= _WINDOW:
        return join(tables).data
    if len(tables) > _MOST_PILES and count < len(tables) * _WINDOW:  # each window would take little from each
        tables = [np.concatenate(tables)]
    size = max(_WINDOW, 2 * count // _MOST_PILES)
    piles = [rows[at : at + size] for rows in tables for at in range(0, len(rows), size)]
    samples = np.sort(np.concatenate([_records(rows)["first"][:: _WINDOW // _SAMPLES] for rows in piles]))
    bounds = np.unique(samples[_SAMPLES::_SAMPLES] // block_leaves * block_leaves)

    def cut(pile: NDArray[np.uint8]) -> list[NDArray[np.uint8]]:
        firsts, rows = _sorted(pile)
        return [rows[low:high] for low, high in pairwise([0, *firsts.searchsorted(bounds).tolist(), len(rows)])]

    return np.concatenate([*spread(join, list(zip(*spread(cut, piles), strict=True)))]).data


def _rows(part: View) -> NDArray[np.uint8]:
    return np.frombuffer(part, np.uint8).reshape(-1, SUBTREE.itemsize)


def _records(rows: NDArray[np.uint8]) -> NDArray[np.void]:
    return rows.ravel().view(_OPAQUE)


def _sorted(rows: NDArray[np.uint8]) -> tuple[NDArray[np.int64], NDArray[np.uint8]]:
    firsts = _records(rows)["first"].copy()
    if (firsts[1:] >= firsts[:-1]).all():
        return firsts, rows
    order = firsts.argsort(kind="stable")
    return firsts.take(order), rows.take(order, axis=0)


def _columns(rows: NDArray[np.uint8]) -> Subtrees:
    firsts, rows = _sorted(rows)
    records = _records(rows)
    return Subtrees(firsts, records["count"].astype(np.int64), records["value"].copy().view(np.uint32).reshape(-1, 8))
