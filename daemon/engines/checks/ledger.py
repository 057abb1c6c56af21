"""Check one rank's sums against the signed sums, and fold those of partly held tensors for `proof.combine`."""

from __future__ import annotations

import re
from collections.abc import Sequence
from math import prod
from typing import Final, NamedTuple

import numpy as np
from blake3 import blake3
from numpy.typing import NDArray

from ..placement.sums.plan import Sums
from ..placement.table import PlacementTable, merged
from ..placement.tracing import Axis, Indices, pattern
from ..plugin_protocol import Bucket, Region

_MAX_REGIONS: Final = 256
"""The most regions in a bucket. A bucket with more merges them all into one, which keeps replies small."""


class _Part(NamedTuple):
    """The elements of a checkpoint tensor that a placement holds."""

    offset: int
    axes: tuple[Axis, ...]
    elements: int


class Ledger:
    """Maps a placement table's rows to the tensors that they add up to. `sums` is by row, and `signed` by tensor."""

    def __init__(self, table: PlacementTable) -> None:
        self._names, self._tensor = list(table.tensors), table.tensor
        shapes = [merged([Axis(a.source_stride, a.size, a.source_stride) for a in each.axes]) for each in table.shapes]
        sizes = [prod(axis.size for axis in axes) for axes in shapes]
        parts: list[dict[_Part, int]] = [{} for _ in self._names]
        rows = enumerate(zip(table.tensor.tolist(), table.source_offset.tolist(), table.shape.tolist(), strict=True))
        firsts = [parts[tensor].setdefault(_Part(at, shapes[n], sizes[n]), row) for row, (tensor, at, n) in rows]
        self._first = np.array(firsts, np.int64)
        """For each row, the index of the first row that holds the same elements."""
        local: list[list[int]] = []
        shared: dict[tuple[str, int, tuple[_Part, ...]], list[int]] = {}
        for tensor, (name, held) in enumerate(zip(self._names, parts, strict=True)):
            size = prod(table.sources[name][1])
            local += [[row] for part, row in held.items() if part.elements == size]
            pieces = tuple(sorted(part for part in held if part.elements != size))
            if pieces and sum(part.elements for part in pieces) == size:
                local.append([held[part] for part in pieces])
            elif pieces:
                shared.setdefault((pattern(name), size, pieces), []).append(tensor)
        self._local_rows = np.array([row for each in local for row in each], np.int64)
        self._local_starts = np.cumsum([0, *map(len, local)])[:-1]
        self._buckets = [
            _Folding(self._names, tensors, size, pieces, [[parts[each][part] for each in tensors] for part in pieces])
            for (_, size, pieces), tensors in shared.items()
        ]

    def mismatched(self, sums: Sums, signed: Sums, known: NDArray[np.bool_] | None = None) -> list[str]:
        """Return the tensors that this rank can find wrong without other ranks.

        If `known` is given, only those rows count.
        """
        known = np.ones(sums.size, bool) if known is None else known
        wrong = self._tensor[(sums != sums[self._first]) & known & known[self._first]]
        if self._local_rows.size:
            rows, starts = self._local_rows, self._local_starts
            tensors = self._tensor[rows[starts]]
            differs = np.add.reduceat(sums[rows], starts) != signed[tensors]
            wrong = np.r_[wrong, tensors[differs & np.logical_and.reduceat(known[rows], starts)]]
        return sorted({self._names[tensor] for tensor in wrong.tolist()})

    def buckets(self, sums: Sums, signed: Sums, changed: NDArray[np.bool_] | None = None) -> tuple[Bucket, ...]:
        """Fold the tensors that this rank holds in part. With `changed`, leave out buckets that have no such tensor."""
        return tuple(
            each.fold(sums, signed) for each in self._buckets if changed is None or changed[each.tensors].any()
        )


class _Folding:
    """Folds the sums of one bucket. `rows[i][j]` is the table row that holds part i of tensor j."""

    def __init__(
        self, names: Sequence[str], tensors: list[int], size: int, parts: Sequence[_Part], rows: list[list[int]]
    ) -> None:
        own = [names[tensor] for tensor in tensors]
        self.tensors: Indices = np.array(tensors, np.int64)
        self._rows, self._size = np.array(rows, np.int64), size
        # Odd factors keep one wrong sum visible, and keep the errors of two tensors from cancelling out.
        self._factors = np.frombuffer(b"".join(blake3(name.encode()).digest(8) for name in own), "<u8") | np.uint64(1)
        self._digest = _digest(sorted(own))
        self._label = own[0] if len(own) == 1 else re.sub(r"(?<=\.)\d+(?=\.)", "*", own[0])
        self._regions = [(_digest(part), part.elements) for part in parts]
        if len(parts) > _MAX_REGIONS:
            self._regions = [(_digest(parts), sum(part.elements for part in parts))]

    def fold(self, sums: Sums, signed: Sums) -> Bucket:
        totals = (sums[self._rows] * self._factors).reshape(len(self._regions), -1).sum(1).tolist()
        regions = tuple(Region(*region, f"{total:x}") for region, total in zip(self._regions, totals, strict=True))
        expected = int((signed[self.tensors] * self._factors).sum())
        return Bucket(self._digest, self._label, self._size, f"{expected:x}", regions)


def _digest(value: object) -> str:
    return blake3(repr(value).encode()).hexdigest(8)
