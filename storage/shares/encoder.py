"""Encode a node's share of a version, visiting each batch once: hash, compare, encode, and verify by decoding.

Verified chunks go to an outlet. Those that it does not take wait in a spool, unencrypted, because a chunk's index is
its nonce, and their indexes are known only when all nodes have counted their chunks.
"""

from __future__ import annotations

import contextlib
import operator
import threading
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from functools import reduce
from typing import Final, Protocol

import numpy as np

from ...protocol.codec.chunk import ChunkBuilder, CodecOptions, EncodedChunk, Span, apply_chunk
from ...protocol.codec.encode.events import REGION
from ...protocol.errors import MessageError
from ...protocol.sharding.block_hashes import PartialHashes
from ...protocol.sharding.records import Mode
from ...protocol.wire.layout import Layout, match_regions
from ..checkpoint.mapped_files import Bytes
from ..errors import StorageError
from ..patch.snapshot import NotReproducedError, SnapshotChunks
from ..patch.sources import Parent, ParentVerifier
from . import intake
from .baseline import Baseline, pack_sums
from .batches import BatchLayout, BatchTable, PlacedBatch
from .in_place import NOT_REPRODUCED, Arrived, InPlaceChunk, Rank, ShareUpdate
from .spool import Spool

_MIN_CHUNK_BYTES: Final = 32 * 1024
_MAX_CHUNK_BYTES: Final = 4 * 1024 * 1024
_MAX_COVERED_BYTES: Final = 256 * 1024 * 1024

Outlet = Callable[[bytes | memoryview], bool]
"""Takes a verified chunk and returns True, or declines it. Called from several threads."""


def chunk_bytes_for(covered_bytes: int) -> int:
    """Return the largest size of a chunk that covers so many bytes of the model."""
    return min(max(covered_bytes, _MIN_CHUNK_BYTES), _MAX_CHUNK_BYTES)


class OldBytes(Protocol):
    """Supplies the parent's bytes of batches that the share lacks."""

    def read(self, batch: PlacedBatch) -> Bytes | None:
        """Return a copy of a batch's old bytes, or None. Called from several threads."""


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
        self._limit_bytes = chunk_bytes_for(covered_bytes)
        self._outlet = outlet
        self._idle: list[_OpenChunk] = []
        self._makers: list[SnapshotChunks] = []  # those that no thread is using
        self._lock = threading.Lock()
        spool.clear()

    def new_builder(self) -> ChunkBuilder:
        """Return a builder for this patch's chunks."""
        return ChunkBuilder(self._codec, self._limit_bytes)

    def add(
        self, spans: Sequence[Span], size: int, verify: Callable[[list[EncodedChunk]], None] = lambda _: None
    ) -> list[EncodedChunk]:
        """Encode `size` bytes of spans and return their records, which `verify` gets before any of them is kept."""
        with self._lock:
            chunk = self._idle.pop() if self._idle else _OpenChunk(self.new_builder())
        verify(records := chunk.builder.add(spans))
        chunk.covered_bytes += size
        chunk.size_bytes += sum(len(each.data) for each in records)
        is_large = chunk.size_bytes >= _MIN_CHUNK_BYTES or chunk.covered_bytes >= _MAX_COVERED_BYTES
        full = is_large and chunk.covered_bytes >= self._covered_bytes
        self.keep(chunk.builder.take(flush=full))
        with self._lock:
            self._idle.append(_OpenChunk(chunk.builder) if full else chunk)
        return records

    def add_whole(self, table: BatchTable, number: int, new: Arrived) -> None:
        """Encode a batch that has no old bytes, and verify it. A large one gets chunks of its own."""
        limit_bytes, size, (first, end) = self._limit_bytes, table.sizes[number], table.bounds[number]
        if 2 * size < limit_bytes:
            _encode_apart(self, table.placed[number], None, new.data)
            return
        with self._lock:
            maker = self._makers.pop() if self._makers else None
        if maker is None or len(maker.ranges) < end - first:
            maker = SnapshotChunks(self._codec, limit_bytes - limit_bytes // 8, limit_bytes, table.most_extents)
        try:
            for contents, elements in maker.encode(end - first, size, 0, table.extents[first:end], new.address):
                self._keep(contents, elements)
                del contents  # frees its memory for the next
        except NotReproducedError:
            raise StorageError(NOT_REPRODUCED) from None
        self._makers.append(maker)

    def flush(self) -> int:
        """Close the partly filled chunks and return the number of chunks."""
        with self._lock:
            idle, self._idle, self._makers = self._idle, [], []
        for chunk in idle:
            self.keep(chunk.builder.take(flush=True))
        return self.count

    def keep(self, chunks: Sequence[EncodedChunk]) -> None:
        """Add verified chunks."""
        for chunk in chunks:
            self._keep(chunk.data, chunk.changed)

    def _keep(self, contents: bytes | memoryview, changed: int) -> None:
        if self._outlet is None or not self._outlet(contents):
            self.chunks.append(contents)
        with self._lock:
            self.count += 1
            self.changed += changed


class ShareEncoder:
    """Encodes batches in any order and from several threads, and moves the baseline to the new version.

    `chunks` is the number of chunks that all nodes together should make of a snapshot, and `job_bytes` is what
    a chunk of an incremental patch covers, by default as much. `outlet` is offered the chunks of the first patch.
    """

    def __init__(
        self,
        layout: BatchLayout,
        baseline: Baseline,
        slot: OldBytes | None,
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
        self._layout = layout
        self._baseline = baseline
        self._slot = slot
        self._counts = 0, first_bytes, _MIN_CHUNK_BYTES, _MAX_COVERED_BYTES, mode is Mode.BOTH, 0
        self._updates: list[ShareUpdate] = []
        self._turns: threading.Semaphore | None = None

    def limit_open_chunks(self, count: int) -> None:
        """Let only `count` threads fill chunks at a time.

        While a thread verifies its chunk, another one takes over the ranks' buffers.
        """
        self._turns = self._turns or threading.Semaphore(count)

    def add(self, batch: PlacedBatch, new: Bytes) -> None:
        """Encode a batch from the start of `new`, and update the baseline at once. Raises StorageError."""
        if len(new) < batch.size or not new.flags.carray:
            raise ValueError("the buffer must be contiguous, writable and as large as the batch")
        update = self.begin([Rank([batch], new[: batch.size])])
        chunk = InPlaceChunk(self.patches[0].new_builder(), self._baseline, update)
        chunk.put(0, 0, 1, 0)
        self._serve(update, chunk, -1, lambda _: None)

    def begin(self, ranks: Sequence[Rank], replies: Sequence[bytes] = ()) -> ShareUpdate:
        """Prepare to `serve` these ranks. `replies` has for each buffer the message that frees it."""
        table = self._layout.table_of([rank.batches for rank in ranks])
        baseline = None if self.mode is Mode.SNAPSHOT else self._baseline
        self._updates.append(update := ShareUpdate(table, ranks, baseline, self._counts, replies))
        return update

    def serve(self, update: ShareUpdate, queue: int, done: Callable[[int], None]) -> None:
        """Encode the runs that this thread gets from the socket `queue`, until that is shut down.

        `done` is called with a rank's number after its last run. Raises MessageError and StorageError.
        """
        self._serve(update, InPlaceChunk(self.patches[0].new_builder(), self._baseline, update), queue, done)

    def flush(self) -> list[int]:
        """Close all chunks once no thread serves, and return the number of chunks in each patch."""
        return [patch.flush() for patch in self.patches]

    @property
    def encoded(self) -> int:
        """The number of batches that are encoded."""
        return sum(len(rank.batches) - each.waiting(n) for each in self._updates for n, rank in enumerate(each.ranks))

    @property
    def elements(self) -> int:
        """The number of elements. Like the members below, it is valid only after the last batch."""
        return sum(update.table.elements for update in self._updates)

    @property
    def hashes(self) -> list[PartialHashes]:
        """The hashes of all batches."""
        return [update.hashes() for update in self._updates]

    @property
    def checksums(self) -> dict[str, bytes]:
        """The checksum of each batch, by its key."""
        return _united(update.checksums() for update in self._updates)

    def element_sums(self) -> tuple[bytes, bytes]:
        """Return the element sums for the share's `State`, and for the `PartReport`."""
        regions = np.concatenate([np.empty(0, np.int64), *(each.table.extents[:, REGION] for each in self._updates)])
        sums = np.concatenate([np.empty(0, np.uint64), *(each.sums for each in self._updates)])
        return pack_sums(_united(each.sums_by_batch() for each in self._updates)), self._layout.part_sums(regions, sums)

    def _serve(self, update: ShareUpdate, chunk: InPlaceChunk, queue: int, done: Callable[[int], None]) -> None:
        is_full = True
        while is_full:
            with self._turns or contextlib.nullcontext():
                is_full = self._fill(update, chunk, queue, done)
            if not update.is_abandoned:
                self.patches[0].keep(chunk.close())

    def _fill(self, update: ShareUpdate, chunk: InPlaceChunk, queue: int, done: Callable[[int], None]) -> bool:
        """Encode runs into a chunk. Return True when it is full, and False at the end of the queue."""
        while (outcome := chunk.advance(queue)) not in (intake.ENDED, intake.FULL):
            if outcome == intake.LEFT_OVER:
                self._finish_run(update, chunk)
            elif outcome == intake.RANK_DONE:
                done(chunk.request[intake.RANK])
            elif outcome == intake.REFUSED:
                raise MessageError(
                    "a rank sent a batch twice, one that it had not announced, or one outside its free buffers"
                )
        return outcome == intake.FULL

    def _finish_run(self, update: ShareUpdate, chunk: InPlaceChunk) -> None:
        """Encode the rest of a run in Python: dense ranges, batches that the share lacks, and the snapshot."""
        run, placed = chunk.run(), update.table.placed
        chunk.encode_left(run)
        for number in chunk.apart():
            batch, new = placed[number], run[number]
            old = self._slot.read(batch) if self._slot and self.mode is not Mode.SNAPSHOT else None
            if old is None:
                self.patches[0].add_whole(update.table, number, new)
            else:
                _encode_apart(self.patches[0], batch, old, new.data)
            self._baseline.store(batch.key, new.data)
        for number, new in run.items() if self.mode is Mode.BOTH else ():
            self.patches[1].add_whole(update.table, number, new)


def _united(tables: Iterable[dict[str, bytes]]) -> dict[str, bytes]:
    return reduce(operator.ior, tables, {})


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
