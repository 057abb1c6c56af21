"""Check the batches that a rank announces, and locate their extents in the checkpoint's files."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from itertools import accumulate, pairwise
from typing import Final, NamedTuple

import numpy as np
from numpy.typing import NDArray

from ...protocol.codec.chunk import Span
from ...protocol.codec.encode.events import OFFSET, REGION, SIZE
from ...protocol.codec.hashing.element_sum import range_sums
from ...protocol.dtypes import BITS, Kind, width_bytes
from ...protocol.errors import CodecError, MessageError
from ...protocol.ids import digest
from ...protocol.sharding.block_hashes import BlockHasher
from ...protocol.sharding.records import BATCH_BYTES, Batch, padded
from ...protocol.wire.layout import Layout, Role, decode_layout, match_regions
from ...protocol.wire.serialization import pack
from ..checkpoint.mapped_files import Bytes
from .intake import AT, BATCH, EDGES_AT
from .pieces import ExtentIndex, region_positions

_KEPT_RANKS: Final = 64


class PlacedExtent(NamedTuple):
    """An extent with its offset in the batch (`at`) and in its file."""

    kind: Kind
    offset: int
    size: int
    at: int
    file: int
    file_offset: int


@dataclass(frozen=True)
class PlacedBatch:
    """A batch's extents, by region number."""

    key: str
    """Identifies the batch across versions. It stays equal only if receivers match all of the batch's regions."""
    size: int
    extents: dict[int, PlacedExtent]

    def sums_at(self, address: int) -> NDArray[np.uint64]:
        """Return the element sum of each extent, given the address of the batch's bytes."""
        rows = [(address + each.at, each.offset, each.size, BITS[each.kind]) for each in self.extents.values()]
        return range_sums(np.array(rows, np.int64))

    def locate(self, region: int, offset: int, size: int) -> int:
        """Return where a range of a region lies in the batch. Raises CodecError if it does not."""
        extent = self.extents.get(region)
        if extent is None or not extent.offset <= offset <= extent.offset + extent.size - size:
            raise CodecError(f"a record writes outside its batch, in region {region}")
        return extent.at + offset - extent.offset

    def spans(self, old: Bytes | None, new: Bytes) -> list[Span]:
        """Cut the batch's old and new bytes into the encoder's input."""
        return [
            Span(region, kind, offset, None if old is None else old[at : at + size], new[at : at + size])
            for region, (kind, offset, size, at, _, _) in self.extents.items()
        ]


class BatchTable:
    """The batches of a node's ranks as arrays, with the columns that `intake` names."""

    def __init__(self, ranks: Sequence[Sequence[PlacedBatch]], hasher: BlockHasher, starts: NDArray[np.int64]) -> None:
        self.placed = [batch for batches in ranks for batch in batches]
        self.keys = [batch.key for batch in self.placed]
        self.sizes = [batch.size for batch in self.placed]
        self.elements = self.edge_bytes = 0
        self.edges: list[tuple[int, int, int]] = []
        """The position of each edge, and its start and end among the bytes of all edges."""
        rows = []
        for number, batch in enumerate(self.placed):
            for region, (kind, offset, size, at, file, file_offset) in batch.extents.items():
                plan = hasher.plan([(file, file_offset, at, size)])
                rows.append((region, kind, offset, size, at, number, *plan.runs[0].tolist(), self.edge_bytes))
                self.elements += size * 8 // BITS[kind]
                for position, start, end in plan.edges:
                    self.edges.append((position, self.edge_bytes, self.edge_bytes + end - start))
                    self.edge_bytes += end - start
        counts = [len(batch.extents) for batch in self.placed]
        bounds = [*pairwise(accumulate(counts, initial=0))]
        self.batches = np.column_stack((np.array(self.sizes, np.int64), np.array(bounds, np.int64).reshape(-1, 2)))
        self.extents = np.array(rows, np.int64).reshape(-1, EDGES_AT + 1)
        self.most_extents = max(counts, default=0)
        self.bounds = bounds
        """Each batch's first row in `extents`, and the end of its rows."""
        self.sum_slices = [slice(8 * first, 8 * end) for first, end in bounds]
        self.no_sums = [bytes(8 * count) for count in counts]
        self.starts = starts
        positions = starts[self.extents[:, REGION]] + self.extents[:, OFFSET]
        self.order = positions.argsort()
        self.positions = positions[self.order]
        self._numbers = {key: number for number, key in enumerate(self.keys)}
        self._index: ExtentIndex | None = None

    def index(self, layout: Layout, other: Layout | None = None) -> ExtentIndex:
        """Return where the batches of `layout` lie in it, or in another layout as far as that has their regions."""
        if other is None:
            self._index = self._index or self.index(layout, layout)
            return self._index
        regions = np.array(match_regions(other, layout), np.int64)[self.extents[:, REGION]]
        rows = self.extents[:, [OFFSET, SIZE, BATCH, AT]][regions >= 0]
        rows[:, 0] += other.derived(region_positions)[regions[regions >= 0]]
        return ExtentIndex(self.keys, rows)

    def first_of(self, batches: Sequence[PlacedBatch]) -> int:
        """Return the number of a rank's first batch."""
        return self._numbers[batches[0].key] if batches else 0


class BatchLayout:
    """A decoded layout, which is kept from step to step. Raises LayoutError."""

    def __init__(self, encoded: bytes) -> None:
        self.encoded = encoded
        self.root = digest(encoded)
        self.layout = decode_layout(encoded)
        sizes = [file.size for file in self.layout.files]
        self.size = sum(sizes)
        self.hasher = BlockHasher(sizes)
        self._regions = list(self.layout.placed())
        self.region_starts = np.cumsum([0, *(each.region.size for each in self._regions)], dtype=np.int64)
        self._is_tensor = np.array([each.region.role is Role.TENSOR for each in self._regions], np.bool_)
        self._placed: dict[tuple[int, int, int], tuple[Sequence[Batch], list[PlacedBatch]]] = {}
        self._table: tuple[list[Sequence[PlacedBatch]], BatchTable] | None = None

    def place_all(self, batches: Sequence[Batch]) -> list[PlacedBatch]:
        """Locate a rank's batches, as `place` does. The result is reused while the rank announces the same ones."""
        first = batches[0][0] if batches and batches[0] else (0, 0, 0)
        known = self._placed.get(first)
        if known is None or known[0] != batches:
            if known is not None or len(self._placed) >= _KEPT_RANKS:
                self._placed = {}
            known = self._placed[first] = batches, [self.place(batch) for batch in batches]
        return known[1]

    def table_of(self, ranks: Sequence[Sequence[PlacedBatch]]) -> BatchTable:
        """Return the table of the ranks' batches, which is reused while they are the same, in any order of ranks."""
        ordered = sorted(filter(None, ranks), key=lambda batches: batches[0].key)
        if self._table is None or self._table[0] != ordered:
            self._table = ordered, BatchTable(ordered, self.hasher, self.region_starts)
        return self._table[1]

    def part_sums(self, regions: NDArray[np.int64], sums: NDArray[np.uint64]) -> bytes:
        """Add up the element sums of extents of these regions, for `PartReport.element_sums`."""
        table = self._added(regions, sums)
        (used,) = table.nonzero()
        return np.column_stack((used.astype(np.uint64), table[used])).astype("<u8").tobytes()

    def version_sums(self, parts: Sequence[bytes | None]) -> bytes:
        """Return the table of all regions' element sums, or nothing if a part has none. Raises MessageError."""
        known = [part for part in parts if part is not None]
        if len(known) < len(parts):
            return b""
        if any(len(part) % 16 for part in known):
            raise MessageError("a part's element sums are truncated")
        table = np.zeros(len(self._regions), "<u8")
        for part in known:
            regions, sums = np.frombuffer(part, "<u8").reshape(-1, 2).T
            if (regions >= len(self._regions)).any():
                raise MessageError("a part has the element sum of a region that the layout lacks")
            table += self._added(regions.astype(np.int64), sums)
        return table.tobytes()

    def _added(self, regions: NDArray[np.int64], sums: NDArray[np.uint64]) -> NDArray[np.uint64]:
        table = np.zeros(len(self._regions), np.uint64)
        np.add.at(table, regions, sums)
        table[~self._is_tensor] = 0
        return table

    def place(self, batch: Batch) -> PlacedBatch:
        """Locate a batch. Raises MessageError unless it has whole elements of distinct regions and fits a buffer."""
        extents: dict[int, PlacedExtent] = {}
        identity, at = [], 0
        for number, offset, size in batch:
            if number >= len(self._regions) or number in extents:
                raise MessageError(f"a batch names region {number} twice, or the layout lacks it")
            placed = self._regions[number]
            region = placed.region
            if not 0 < size <= region.size - offset or (offset | size) % width_bytes(region.kind):
                raise MessageError(f"bytes {offset} to {offset + size} are not whole elements of region {number}")
            extents[number] = PlacedExtent(region.kind, offset, size, at, placed.file, placed.offset + offset)
            path = "" if region.role is Role.TENSOR else self.layout.files[placed.file].path
            identity.append((path, region, offset, size))
            at += padded(size)
        if not 0 < at <= BATCH_BYTES:
            raise MessageError(f"a batch has {at} bytes, but a buffer holds 1 to {BATCH_BYTES}")
        return PlacedBatch(digest(pack(identity))[:16].hex(), at, extents)
