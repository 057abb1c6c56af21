"""Check the batches that a rank announces, and locate their extents in the checkpoint's files."""

from __future__ import annotations

from dataclasses import dataclass
from typing import NamedTuple

from ...protocol.codec.chunk import Span
from ...protocol.dtypes import Kind, width_bytes
from ...protocol.errors import CodecError, MessageError
from ...protocol.ids import digest
from ...protocol.sharding.block_hashes import BlockHasher
from ...protocol.sharding.records import BATCH_BYTES, Batch, padded
from ...protocol.wire.layout import Role, decode_layout
from ...protocol.wire.serialization import pack
from ..checkpoint.mapped_files import Bytes


class PlacedExtent(NamedTuple):
    """An extent with its offset in the batch (`at`) and in its file."""

    kind: Kind
    offset: int
    size: int
    at: int
    file: int
    file_offset: int


@dataclass(frozen=True, slots=True)
class PlacedBatch:
    """A batch's extents, by region number."""

    key: str
    """Equal in two versions only if receivers match all its regions between them."""
    size: int
    extents: dict[int, PlacedExtent]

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
