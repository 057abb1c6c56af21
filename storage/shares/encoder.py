"""Encode a node's share of a version, visiting each batch once: hash, compare, encode, and verify by decoding.

Verified chunks go to an outlet. Those that it does not take wait in a spool, unencrypted, because a chunk's index is
its nonce, and their indexes are known only when all nodes have counted their chunks.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Final

import numpy as np
from numpy.typing import NDArray

from ...protocol.codec.chunk import ChunkBuilder, CodecOptions, EncodedChunk, Span, apply_chunk
from ...protocol.codec.kernels.memory import address_of
from ...protocol.sharding.block_hashes import PartialHashes
from ...protocol.sharding.records import Mode
from ...protocol.wire.layout import Layout, match_regions
from ..checkpoint.mapped_files import Bytes
from ..errors import StorageError
from ..parallel import for_each
from ..patch.sources import Parent, ParentVerifier
from .baseline import Baseline, pack_sums
from .batches import BatchLayout, PlacedBatch
from .in_place import NOT_REPRODUCED, Compared, InPlaceChunk, checksums_at
from .spool import Spool

_MIN_CHUNK_BYTES: Final = 32 * 1024
_MAX_CHUNK_BYTES: Final = 4 * 1024 * 1024
_MAX_COVERED_BYTES: Final = 256 * 1024 * 1024

Outlet = Callable[[bytes], bool]
"""Takes a verified chunk and returns True, or declines it. Called from several threads."""


def chunk_bytes_for(covered_bytes: int) -> int:
    """Return the largest size of a chunk that covers so many bytes of the model."""
    return min(max(covered_bytes, _MIN_CHUNK_BYTES), _MAX_CHUNK_BYTES)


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

    def __init__(self, spool: Spool, codec: CodecOptions, covered_bytes: int, outlet: Outlet | None = None) -> None:
        self.chunks = spool
        self.count = 0
        self.changed = 0
        self._codec = codec
        self._covered_bytes = covered_bytes
        self._outlet = outlet
        self._idle: list[_OpenChunk] = []
        self._lock = threading.Lock()
        spool.clear()

    def new_builder(self) -> ChunkBuilder:
        """Return a builder for this patch's chunks."""
        return ChunkBuilder(self._codec, chunk_bytes_for(self._covered_bytes))

    def is_enough(self, covered_bytes: int, size_bytes: int) -> bool:
        """Return whether an open chunk that covers so much and has this size should be closed."""
        return covered_bytes >= self._covered_bytes and (
            size_bytes >= _MIN_CHUNK_BYTES or covered_bytes >= _MAX_COVERED_BYTES
        )

    def add(
        self, spans: Sequence[Span], size: int, verify: Callable[[list[EncodedChunk]], None] = lambda _: None
    ) -> list[EncodedChunk]:
        """Encode `size` bytes of spans and return their records, which `verify` gets before any of them is kept."""
        with self._lock:
            chunk = self._idle.pop() if self._idle else _OpenChunk(self.new_builder())
        verify(records := chunk.builder.add(spans))
        chunk.covered_bytes += size
        chunk.size_bytes += sum(len(each.data) for each in records)
        full = self.is_enough(chunk.covered_bytes, chunk.size_bytes)
        self.keep(chunk.builder.take(flush=full))
        with self._lock:
            self._idle.append(_OpenChunk(chunk.builder) if full else chunk)
        return records

    def flush(self) -> int:
        """Close the partly filled chunks and return the number of chunks."""
        with self._lock:
            idle, self._idle = self._idle, []
        for chunk in idle:
            self.keep(chunk.builder.take(flush=True))
        return self.count

    def keep(self, chunks: Sequence[EncodedChunk]) -> None:
        """Add verified chunks."""
        for chunk in chunks:
            if self._outlet is None or not self._outlet(chunk.data):
                self.chunks.append(chunk.data)
            with self._lock:
                self.count += 1
                self.changed += chunk.changed


class ShareEncoder:
    """Encodes batches in any order and from several threads, and moves the baseline to the new version.

    `chunks` is the number of chunks that all nodes together should make of a snapshot, and `job_bytes` is what
    a chunk of an incremental patch covers, by default as much. `outlet` is offered the chunks of the first patch.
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
        job_bytes: int = 0,
        outlet: Outlet | None = None,
    ) -> None:
        self.mode = mode
        whole_bytes = layout.size // chunks
        first_bytes = whole_bytes if mode is Mode.SNAPSHOT else job_bytes or whole_bytes
        self.patches = [PatchSpool(Spool(baseline.folder / "spool-0"), codec, first_bytes, outlet)]
        if mode is Mode.BOTH:
            self.patches.append(PatchSpool(Spool(baseline.folder / "spool-1"), codec, whole_bytes))
        self.checksums: dict[str, bytes] = {}
        self.hashes: list[PartialHashes] = []
        self.elements = 0
        self._sums: list[tuple[PlacedBatch, NDArray[np.uint64]]] = []
        self._layout = layout
        self._baseline = baseline
        self._slot = slot
        self._idle: list[InPlaceChunk] = []
        self._lock = threading.Lock()

    def add(self, batch: PlacedBatch, new: Bytes) -> None:
        """Encode a batch, which is not needed afterwards, and update the baseline at once. Raises StorageError."""
        self.add_run([batch], [new], close=True)

    def add_run(self, batches: Sequence[PlacedBatch], buffers: Sequence[Bytes], *, close: bool = False) -> None:
        """Encode batches from the starts of contiguous buffers, which are not needed afterwards. Raises StorageError.

        Unless `close` is set, their chunk may stay open for more batches, until `flush`.
        """
        news = [buffer[: batch.size] for batch, buffer in zip(batches, buffers, strict=True)]
        for batch, new in zip(batches, news, strict=True):
            for padding in batch.padding:
                new[padding] = 0
        hashes = self._layout.hasher.hash_planned([*zip(map(self._layout.hash_plan, batches), news, strict=True)])
        addresses = [*map(address_of, news)]
        checksums, olds = checksums_at(addresses, batches), self._intact(batches)
        sums = [
            self._old_sums(batch, olds[n][1]) if n in olds else batch.sums_at(addresses[n])
            for n, batch in enumerate(batches)
        ]
        if olds:
            run = [
                Compared(batches[n], old, news[n], at, addresses[n], checksums[n], sums[n])
                for n, (old, at) in olds.items()
            ]
            self._encode_in_place(run, close=close)
        for number, (batch, new) in enumerate(zip(batches, news, strict=True)):
            if number not in olds:
                old = self._slot.read(batch) if self._slot and self.mode is not Mode.SNAPSHOT else None
                _encode_apart(self.patches[0], batch, old, new)
                self._baseline.store(batch.key, new)
            if self.mode is Mode.BOTH:
                _encode_apart(self.patches[1], batch, None, new)
        with self._lock:
            self.hashes.append(hashes)
            self._sums += zip(batches, sums, strict=True)
            self.elements += sum(batch.elements for batch in batches)
            self.checksums.update(zip((batch.key for batch in batches), checksums, strict=True))

    def flush(self, threads: int = 1) -> list[int]:
        """Close all chunks after the last batch, and return the number of chunks in each patch. Raises StorageError."""
        idle, self._idle = self._idle, []
        for_each(lambda chunk: self.patches[0].keep(chunk.close()), idle, threads)
        return [patch.flush() for patch in self.patches]

    def element_sums(self) -> tuple[bytes, bytes]:
        """Return the sums after `flush`, for the share's `State` and for the `PartReport`."""
        regions = np.array([region for batch, _ in self._sums for region in batch.extents], np.int64)
        sums = np.concatenate([np.empty(0, np.uint64), *(each for _, each in self._sums)])
        kept = pack_sums({batch.key: each.tobytes() for batch, each in self._sums})
        return kept, self._layout.part_sums(regions, sums)

    def _old_sums(self, batch: PlacedBatch, address: int) -> NDArray[np.uint64]:
        kept = self._baseline.sums_of(batch.key)
        return np.frombuffer(kept, np.uint64).copy() if kept else batch.sums_at(address)

    def _intact(self, batches: Sequence[PlacedBatch]) -> dict[int, tuple[Bytes, int]]:
        """Return the parent's bytes and their address for each batch that the baseline has undamaged, by its number."""
        stored, expected = {}, []
        for number, batch in enumerate(() if self.mode is Mode.SNAPSHOT else batches):
            old, checksum = self._baseline.open_unchecked(batch.key, batch.size)
            if old is not None:
                stored[number] = old, address_of(old)
                expected.append(checksum)
        found = checksums_at([address for _, address in stored.values()], [batches[number] for number in stored])
        return {
            number: stored[number] for number, one, other in zip(stored, found, expected, strict=True) if one == other
        }

    def _encode_in_place(self, run: list[Compared], *, close: bool) -> None:
        patch = self.patches[0]
        with self._lock:
            chunk = self._idle.pop() if self._idle else None
        chunk = chunk or InPlaceChunk(patch.new_builder(), self._baseline, self._layout.region_starts)
        chunk.add(run)
        if close or chunk.builder.has_full_chunk or patch.is_enough(chunk.covered_bytes, chunk.size_bytes):
            patch.keep(chunk.close())
        with self._lock:
            self._idle.append(chunk)


def _encode_apart(patch: PatchSpool, batch: PlacedBatch, old: Bytes | None, new: Bytes) -> None:
    """Encode a batch against a copy of its old bytes or against nothing, and require the records to reproduce it."""
    target = np.zeros_like(new) if old is None else old

    def resolve(region: int, offset: int, size: int) -> Bytes:
        at = batch.locate(region, offset, size)
        return target[at : at + size]

    def verify(chunks: list[EncodedChunk]) -> None:
        for chunk in chunks:
            apply_chunk(chunk.data, resolve)
        if not np.array_equal(target.view(np.uint64), new.view(np.uint64)):
            raise StorageError(NOT_REPRODUCED)

    patch.add(batch.spans(old, new), batch.size, verify)
