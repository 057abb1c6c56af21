"""Check the batches that a rank announces, and locate their extents in the checkpoint's files."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Final, NamedTuple

import numpy as np
from numpy.typing import NDArray

from ...protocol.codec.chunk import Span
from ...protocol.codec.hashing.element_sum import range_sums
from ...protocol.dtypes import BITS, Kind, width_bytes
from ...protocol.errors import CodecError, MessageError
from ...protocol.ids import digest
from ...protocol.sharding.block_hashes import BlockHasher, HashPlan
from ...protocol.sharding.records import BATCH_BYTES, Batch, padded
from ...protocol.wire.layout import Role, decode_layout
from ...protocol.wire.serialization import pack
from ..checkpoint.mapped_files import Bytes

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
    """Equal in two versions only if receivers match all its regions between them."""
    size: int
    extents: dict[int, PlacedExtent]

    @cached_property
    def ranges(self) -> NDArray[np.int64]:
        """The extents as rows for `ChunkBuilder.add_ranges`, with offsets in the batch in place of both addresses."""
        rows = [(region, kind, offset, size, at, at) for region, (kind, offset, size, at, _, _) in self.extents.items()]
        return np.array(rows, np.int64)

    @cached_property
    def elements(self) -> int:
        """The number of elements."""
        return sum(each.size * 8 // BITS[each.kind] for each in self.extents.values())

    @cached_property
    def padding(self) -> list[slice]:
        """The bytes between extents, which must be zero."""
        return [slice(at + size, at + padded(size)) for _, _, size, at, _, _ in self.extents.values() if size % 8]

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
        self._hash_plans: dict[str, HashPlan] = {}

    def place_all(self, batches: Sequence[Batch]) -> list[PlacedBatch]:
        """Locate a rank's batches, as `place` does. The result is reused while the rank announces the same ones."""
        first = batches[0][0] if batches and batches[0] else (0, 0, 0)
        known = self._placed.get(first)
        if known is None or known[0] != batches:
            if known is not None or len(self._placed) >= _KEPT_RANKS:
                self._placed, self._hash_plans = {}, {}
            known = self._placed[first] = batches, [self.place(batch) for batch in batches]
        return known[1]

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
        regions, sums = np.frombuffer(b"".join(known), "<u8").reshape(-1, 2).T
        if (regions >= len(self._regions)).any():
            raise MessageError("a part has the element sum of a region that the layout lacks")
        return self._added(regions.astype(np.int64), sums).astype("<u8").tobytes()

    def _added(self, regions: NDArray[np.int64], sums: NDArray[np.uint64]) -> NDArray[np.uint64]:
        table = np.zeros(len(self._regions), np.uint64)
        np.add.at(table, regions, sums)
        table[~self._is_tensor] = 0
        return table

    def hash_plan(self, batch: PlacedBatch) -> HashPlan:
        """Return how `hasher` hashes a batch."""
        plan = self._hash_plans.get(batch.key)
        if plan is None:
            ranges = ((each.file, each.file_offset, each.at, each.size) for each in batch.extents.values())
            plan = self._hash_plans[batch.key] = self.hasher.plan(ranges)
        return plan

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
