"""Encode a node's share of a version, visiting each batch once: hash, compare, encode, and verify by decoding.

Chunks wait in a spool, unencrypted. A chunk's index is its nonce, and indexes are known only when all nodes have
counted their chunks.
"""

from __future__ import annotations

import threading
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

import numpy as np

from ...protocol.codec.chunk import ChunkBuilder, CodecOptions, EncodedChunk, Span, decode_records
from ...protocol.codec.record import Segment
from ...protocol.dtypes import BITS
from ...protocol.sharding.block_hashes import PartialHashes
from ...protocol.sharding.records import Mode
from ...protocol.wire.layout import Layout, match_regions
from .._undo_record import undo_of_record
from ..checkpoint.mapped_files import Bytes
from ..errors import StorageError
from ..patch.sources import Parent, ParentVerifier
from .baseline import Baseline, checksum
from .batches import BatchLayout, PlacedBatch
from .spool import Spool

_MIN_CHUNK_BYTES: Final = 32 * 1024
_MAX_CHUNK_BYTES: Final = 4 * 1024 * 1024
_MAX_COVERED_BYTES: Final = 256 * 1024 * 1024


class SlotParent:
    """Reads old bytes from a whole copy of the parent, so that a stream's first sharded version is a small patch."""

    def __init__(self, parent: Parent, layout: Layout) -> None:
        self._files = parent.files
        self._verifier = ParentVerifier(parent)
        self._match = match_regions(parent.files.layout, layout)

    def has(self, batch: PlacedBatch) -> bool:
        """Return whether the parent has all regions of a batch."""
        return all(self._match[region] >= 0 for region in batch.extents)

    def read(self, batch: PlacedBatch) -> Bytes | None:
        """Return a copy of a batch's old bytes, or None if they are missing or damaged."""
        if not self.has(batch):
            return None
        old = np.zeros(batch.size, np.uint8)
        for region, extent in batch.extents.items():
            file, offset = self._files.table.place(self._match[region], extent.offset, extent.size)
            if not self._verifier.holds(file, offset, extent.size):
                return None
            old[extent.at : extent.at + extent.size] = self._files.view(file, offset, extent.size)
        return old


@dataclass(slots=True)
class _OpenChunk:
    builder: ChunkBuilder
    covered_bytes: int = 0
    size_bytes: int = 0


class PatchSpool:
    """Collects one patch's records into chunks that each cover about `covered_bytes` of the model. Thread-safe."""

    def __init__(self, spool: Spool, codec: CodecOptions, covered_bytes: int) -> None:
        self.chunks = spool
        self.count = 0
        self.changed = 0
        self._codec = codec
        self._covered_bytes = covered_bytes
        self._max_bytes = min(max(covered_bytes, _MIN_CHUNK_BYTES), _MAX_CHUNK_BYTES)
        self._idle: list[_OpenChunk] = []
        self._lock = threading.Lock()
        spool.clear()

    def add(self, spans: Sequence[Span], size: int) -> list[EncodedChunk]:
        """Encode `size` bytes of spans, and return their records for verification."""
        with self._lock:
            chunk = self._idle.pop() if self._idle else _OpenChunk(ChunkBuilder(self._codec, self._max_bytes))
        records = chunk.builder.add(spans)
        chunk.covered_bytes += size
        chunk.size_bytes += sum(len(each.data) for each in records)
        enough = chunk.covered_bytes >= self._covered_bytes and chunk.size_bytes >= _MIN_CHUNK_BYTES
        full = enough or chunk.covered_bytes >= _MAX_COVERED_BYTES
        with self._lock:
            self._keep(chunk.builder.take(flush=full))
            self._idle.append(_OpenChunk(chunk.builder) if full else chunk)
        return records

    def flush(self) -> int:
        """Close the partly filled chunks and return the number of chunks."""
        with self._lock:
            while self._idle:
                self._keep(self._idle.pop().builder.take(flush=True))
            return self.count

    def _keep(self, chunks: Sequence[EncodedChunk]) -> None:
        for chunk in chunks:
            self.chunks.append(chunk.data)
            self.count += 1
            self.changed += chunk.changed


class ShareEncoder:
    """Encodes batches in any order and from several threads, and moves the baseline to the new version.

    `chunks` is the number of chunks that all nodes together should make.
    """

    def __init__(
        self,
        layout: BatchLayout,
        baseline: Baseline,
        slot: SlotParent | None,
        mode: Mode,
        *,
        codec: CodecOptions,
        chunks: int,
    ) -> None:
        self.mode = mode
        self.patches = [
            PatchSpool(Spool(baseline.folder / f"spool-{number}"), codec, layout.size // chunks)
            for number in range(2 if mode is Mode.BOTH else 1)
        ]
        self.checksums: dict[str, bytes] = {}
        self.hashes: list[PartialHashes] = []
        self.elements = 0
        self._hasher = layout.hasher
        self._baseline = baseline
        self._slot = slot
        self._lock = threading.Lock()

    def add(self, batch: PlacedBatch, new: Bytes) -> None:
        """Encode a batch, whose bytes are not needed afterwards. Raises StorageError."""
        extents = batch.extents.values()
        for extent in extents:
            end = extent.at + extent.size
            new[end : end + -end % 8] = 0
        hashes = self._hasher.hash(new, [(each.file, each.file_offset, each.at, each.size) for each in extents])
        incremental = self.mode is not Mode.SNAPSHOT
        if incremental and (old := self._baseline.open(batch.key, batch.size)) is not None:
            self._encode(self.patches[0], batch, old, new, undoable=True)
        else:
            self._encode(self.patches[0], batch, self._slot.read(batch) if incremental and self._slot else None, new)
            self._baseline.store(batch.key, new)
        if self.mode is Mode.BOTH:
            self._encode(self.patches[1], batch, None, new)
        check = checksum(new)
        with self._lock:
            self.hashes.append(hashes)
            self.elements += sum(each.size * 8 // BITS[each.kind] for each in extents)
            self.checksums[batch.key] = check

    def _encode(
        self, patch: PatchSpool, batch: PlacedBatch, old: Bytes | None, new: Bytes, *, undoable: bool = False
    ) -> None:
        """Encode a batch, apply the records to `old`, and require the result to equal `new`."""
        chunks = patch.add(batch.spans(old, new), batch.size)
        target = np.zeros_like(new) if old is None else old

        def resolve(region: int, offset: int, size: int) -> Bytes:
            at = batch.locate(region, offset, size)
            return target[at : at + size]

        def place(segment: Segment) -> tuple[int, int]:
            return batch.locate(*segment), segment.size

        records = [record for chunk in chunks for record in decode_records(chunk.data, resolve, write=not undoable)]
        if undoable and records:
            undos = [undo for record in records for undo in undo_of_record(record, place, resolve)]
            self._baseline.log(batch.key, batch.size, undos)
            for record in records:
                record.apply(resolve)
        if not np.array_equal(target.view(np.uint64), new.view(np.uint64)):
            raise StorageError("a chunk does not decode to the tensors that it was made from")
