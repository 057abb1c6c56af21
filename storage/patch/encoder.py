"""Encode a patch in one pass over the new checkpoint.

Each job reads, hashes, compares and encodes a run of blocks without the GIL. Its chunk is then decoded into the head's
own slot (or into scratch memory), and the result is checked against what was read. So no chunk is stored until it is
known to produce the right bytes.

A damaged block of the parent is sent in full. A damaged block of the standby slot is restored from the parent.
"""

from __future__ import annotations

import ctypes
import itertools
import os
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import FIRST_COMPLETED, Future, ThreadPoolExecutor, wait
from contextlib import closing
from dataclasses import dataclass, field
from functools import cached_property
from typing import Final

from ...protocol.codec.chunk import ChunkBuilder, CodecOptions, EncodedChunk, Span, encode_spans
from ...protocol.codec.format.record import MAX_RECORD_BYTES
from ...protocol.codec.kernels.memory import address_of
from ...protocol.swarm.patch_state import MAX_CHUNKS
from ...protocol.wire.layout import BLOCK_BYTES
from ..checkpoint.mapped_files import Bytes
from ..chunk_store import ChunkStore
from ..errors import StorageError
from ..slots.writer import SlotWriter
from .blocks import BlockPass, BlockReader, Run
from .damage import damage_in_blocks
from .job import DAMAGED, STRADDLE
from .scratch import Scratch
from .snapshot import NotReproducedError, SnapshotChunks
from .sources import NewBytes, Parent, c_function

MAX_CONTENTS: Final = 4 * 1024 * 1024
"""The most plaintext bytes in one chunk."""

MIN_PIECE_BYTES: Final = 32 * 1024
_SPARE: Final = 8
"""1/_SPARE of a chunk is reserved for the overhead of encoding a piece."""

_MIN_BATCHES: Final = 64
_MEMCMP: Final = ctypes.CFUNCTYPE(ctypes.c_int, ctypes.c_void_p, ctypes.c_void_p, ctypes.c_size_t)(c_function("memcmp"))
_LOWEST: Final = 19

_SNAPSHOT_JOB_BLOCKS: Final = 32
_JOBS_PER_THREAD: Final = 4


def batch_bytes(model_bytes: int) -> int:
    """Return how much of a model a thread encodes at once in an incremental patch: one to four blocks.

    Each record has a fixed cost in bytes and time, which favours large ones. But a joining host loses the
    blocks of a record that it holds only in part, so a record stays a small share of the model.
    """
    return min(max(model_bytes // (_MIN_BATCHES * BLOCK_BYTES), 1) * BLOCK_BYTES, MAX_RECORD_BYTES)


class DiffStoppedError(StorageError):
    """Encoding was cancelled."""


@dataclass(frozen=True, slots=True)
class StoredChunk:
    """One encrypted chunk in the store."""

    ordinal: int
    name: bytes
    size: int


@dataclass(slots=True)
class DiffResult:
    """The result of a pass. `seconds` are per stage, summed over threads."""

    digests: bytearray
    checks: bytearray = field(default_factory=bytearray)
    """XXH3-128 of every block."""
    elements: int = 0
    changed: int = 0
    chunks: list[StoredChunk] = field(default_factory=list)
    distrusted_blocks: int = 0
    """Blocks of the parent that did not match their own digest, and were sent whole."""
    mended_jobs: int = 0
    """Runs of blocks in which the standby slot was damaged, and restored from the parent."""
    seconds: dict[str, float] = field(default_factory=dict)
    file_bytes: Counter[int] = field(default_factory=Counter)
    """Approximate patch bytes by file number."""
    sums: bytes = b""
    """The element sums of the new version, unless it was published before."""
    distrusted: list[int] = field(default_factory=list)
    """The numbers of the `distrusted_blocks`."""


class PatchEncoder:
    """Encodes `source` against `parent` (None for a snapshot) into encrypted chunks, and writes it to `building`.

    Without `building`, chunks are verified in memory. A job covers `job_bytes` of input and yields a chunk, or more if
    that would exceed `chunk_bytes`. Each thread holds one batch and one chunk, whatever the size of a job. With `nice`,
    threads run at the lowest priority. A snapshot has no chunk of more than a block, and takes larger jobs as long as
    that leaves several for each thread.

    `seal(ordinal, contents)` encrypts a chunk. Worker threads call `made` with each new chunk and `advanced` with the
    bytes of each finished job. Set `stop` to end the pass early.
    """

    def __init__(
        self,
        source: NewBytes,
        parent: Parent | None,
        building: SlotWriter | None,
        store: ChunkStore,
        seal: Callable[[int, bytes | memoryview], bytes | memoryview],
        made: Callable[[StoredChunk], None],
        advanced: Callable[[int], None],
        *,
        codec: CodecOptions,
        job_bytes: int,
        chunk_bytes: int,
        threads: int,
        nice: bool = False,
    ) -> None:
        self.stop = threading.Event()
        self._source = source
        self._parent = parent
        self._building = building
        self._store = store
        self._seal = seal
        self._made = made
        self._advanced = advanced
        self._codec = codec
        # Contents of a whole region hardly shrink, so there the input is cut as the chunks are to be. A chunk may be a
        # little larger: for its framing, and for the end of a region that reaches just into the next block.
        self._piece_bytes = min(max(chunk_bytes, MIN_PIECE_BYTES), MAX_CONTENTS - MAX_CONTENTS // _SPARE)
        self._chunk_bytes = self._piece_bytes * _SPARE // (_SPARE - 1)
        self._job_blocks = max(1, job_bytes // BLOCK_BYTES)
        self._threads = threads
        self._nice = nice
        self._local = threading.local()
        self._lock = threading.Lock()
        self._ordinals = itertools.count()
        self._result = DiffResult(bytearray())

    @cached_property
    def _pass(self) -> BlockPass:
        size = batch_bytes(self._source.layout.size) if self._parent else BLOCK_BYTES
        return BlockPass(self._source, self._parent, self._building, size)

    def run(self) -> DiffResult:
        """Do the whole pass. Raises SourceChangedError, NoSpaceError, DiffStoppedError and what the store raises."""
        even_blocks = min(len(self._pass.tables.blocks) // (_JOBS_PER_THREAD * self._threads), _SNAPSHOT_JOB_BLOCKS)
        jobs = self._pass.jobs(self._job_blocks if self._parent else max(self._job_blocks, even_blocks))
        with ThreadPoolExecutor(self._threads, "diff", _be_nice if self._nice else None) as pool:
            running: set[Future[None]] = set()
            try:
                for job in jobs:
                    running.add(pool.submit(self._job, job))
                    if len(running) > self._threads:
                        running = _reap(running)
                while running:
                    running = _reap(running)
            except BaseException:
                self.stop.set()
                for future in running:
                    future.cancel()
                raise
        self._source.check_unchanged()
        result, shared = self._result, self._pass.shared
        result.digests, result.checks = bytearray(shared.digests.tobytes()), bytearray(shared.checks.tobytes())
        if self._pass.sums is not None:
            files = self._building.mapped if self._building else None
            result.sums = self._pass.sums.finish(files, shared.digests, self._threads)
        result.elements = self._pass.elements
        result.distrusted_blocks = self._pass.broken_blocks
        result.distrusted = (shared.states == DAMAGED).nonzero()[0].tolist()
        result.chunks.sort(key=lambda made: made.ordinal)
        return result

    @property
    def names(self) -> list[bytes]:
        """The names of the chunks stored so far, which an abandoned publish has to delete."""
        with self._lock:
            return [made.name for made in self._result.chunks]

    def _job(self, blocks: range) -> None:
        """Encode blocks, and store their chunks whenever those fill up and the blocks so far are verified."""
        if not hasattr(self._local, "reader"):
            self._local.reader = BlockReader(self._pass)
        clock = _Clock()
        builder = ChunkBuilder(self._codec, self._chunk_bytes)
        first = at = blocks.start
        is_direct = self._parent is None and (self._building is None or self._building.writes_directly)
        while at < blocks.stop:
            self._check_stop()
            if is_direct and (large := self._pass.large_blocks(range(at, blocks.stop), self._piece_bytes // 2)):
                if self._building is not None and first < at:
                    self._verify(chunks := builder.take(flush=True), range(first, at), self._building, clock)
                    self._keep(chunks, clock)
                self._snapshot(large, clock)
                first = at = large.stop
                continue
            run = self._local.reader.encode(range(at, blocks.stop), builder)
            clock.lap("encode")
            into = self._building or run.scratch
            verified_bytes = self._encode_left(run, builder, into, clock)
            if first == at and verified_bytes == self._pass.owned_bytes(run.blocks):
                first = run.blocks.stop
            at = run.blocks.stop
            flush = at == blocks.stop or run.fills_chunk
            if self._building is None or flush:
                trials = builder.take_trials() if self._building is None else None
                chunks = builder.take(flush=flush)
                self._verify(chunks if trials is None else trials, range(first, at), into, clock)
                self._keep(chunks, clock)
                first = at
            with self._lock:
                self._result.file_bytes.update(run.file_bytes)
        self._keep(builder.take(flush=True), clock)  # without a slot, small blocks are verified but may still wait
        with self._lock:
            for stage, seconds in clock.laps.items():
                self._result.seconds[stage] = self._result.seconds.get(stage, 0.0) + seconds
        self._advanced(self._pass.size_of(blocks))

    def _check_stop(self) -> None:
        if self.stop.is_set():
            raise DiffStoppedError("the publish was stopped")

    def _snapshot(self, blocks: range, clock: _Clock) -> None:
        """Encode, verify and store blocks of one file that are large enough for chunks of their own."""
        if not hasattr(self._local, "maker"):
            self._local.maker = SnapshotChunks(
                self._codec, self._piece_bytes, self._chunk_bytes, self._pass.tables.most_regions
            )
        patch_bytes = 0
        try:
            with closing(self._local.reader.snapshot_chunks(blocks, self._local.maker)) as chunks:
                for contents, elements in chunks:
                    clock.lap("encode")
                    self._keep_one(contents, elements, clock)
                    patch_bytes += len(contents)
                    del contents  # frees its memory for the next
                    self._check_stop()
        except NotReproducedError:
            raise self._does_not_decode(blocks.start) from None
        with self._lock:
            self._result.file_bytes[self._pass.file_of(blocks.start)] += patch_bytes

    def _encode_left(self, run: Run, builder: ChunkBuilder, into: SlotWriter | Scratch, clock: _Clock) -> int:
        """Encode the spans that got no sparse record. Returns how many of their bytes were verified and stored.

        Those are the unmatched spans that fill chunks of their own, which peers can fetch while the next is encoded.
        """
        if not run.left:
            return 0
        unmatched = [piece for span in run.left if span.old is None for piece in _pieces(span, self._piece_bytes)]
        others = [span for span in run.left if span.old is not None]
        patch_bytes = verified_bytes = 0
        for group, size in _groups(unmatched, self._chunk_bytes):
            if 2 * size < self._piece_bytes:
                others += group
                continue
            chunks = encode_spans(group, self._codec, self._chunk_bytes)
            clock.lap("encode")
            applied = all(into.try_apply(chunk.data) for chunk in chunks)
            clock.lap("apply")
            if not (applied and all(_equal(into.region(s.region, s.offset, len(s.new)), s.new) for s in group)):
                raise self._does_not_decode(run.blocks.stop - 1)
            clock.lap("compare")
            self._keep(chunks, clock)
            patch_bytes += sum(len(chunk.data) for chunk in chunks)
            verified_bytes += size
        patch_bytes += builder.add_left(others)
        clock.lap("encode")
        run.file_bytes[self._pass.file_of(run.blocks.stop - 1)] += patch_bytes
        run.fills_chunk |= builder.has_full_chunk
        return verified_bytes

    def _verify(self, chunks: Sequence[EncodedChunk], blocks: range, into: SlotWriter | Scratch, clock: _Clock) -> None:
        """Apply the chunks and check that they produce the bytes that were read from `blocks`."""
        for repaired in (False, True):
            applied = all(into.try_apply(chunk.data) for chunk in chunks)
            clock.lap("apply")
            wrong = self._pass.first_wrong(blocks, into) if applied else blocks.start
            clock.lap("compare")
            if wrong is None:
                return
            if repaired or self._building is None or self._building.keep_old:
                break
            if applied:
                bad = [each for each in blocks if self._pass.first_wrong(range(each, each + 1), into) is not None]
                self._building.note_mismatch(damage_in_blocks(self._source.layout, bad))
            for region, offset, old in self._pass.old_pieces(blocks):
                into.fill(region, offset, old)
            with self._lock:
                self._result.mended_jobs += 1
        raise self._does_not_decode(wrong or blocks.start)

    def _does_not_decode(self, block: int) -> StorageError:
        path = self._source.layout.files[self._pass.file_of(block)].path
        return StorageError(f"{path}: a chunk does not decode to the bytes that were read")

    def _keep(self, chunks: Sequence[EncodedChunk], clock: _Clock) -> None:
        for chunk in chunks:
            self._keep_one(chunk.data, chunk.changed, clock)

    def _keep_one(self, contents: bytes | memoryview, changed: int, clock: _Clock) -> None:
        with self._lock:
            ordinal = next(self._ordinals)
        if ordinal >= MAX_CHUNKS:
            raise StorageError(f"the patch needs more than {MAX_CHUNKS} chunks: split the model over several streams")
        sealed = self._seal(ordinal, contents)
        clock.lap("seal")
        made = StoredChunk(ordinal, self._store.add(sealed), len(sealed))
        with self._lock:
            self._result.changed += changed
            self._result.chunks.append(made)
        clock.lap("store")
        self._made(made)


def _pieces(span: Span, most: int) -> Iterator[Span]:
    """Cut an unmatched span into pieces of about the same size, and of at most `most` bytes."""
    count = -(-len(span.new) // most)
    each = -(-len(span.new) // count // STRADDLE) * STRADDLE
    for at in range(0, len(span.new), each):
        yield span.part(at, at + each)


def _groups(spans: Sequence[Span], most: int) -> Iterator[tuple[list[Span], int]]:
    """Yield groups of spans with at most `most` bytes, and that byte count."""
    group: list[Span] = []
    filled = 0
    for span in spans:
        size = len(span.new)
        if filled and filled + size > most:
            yield group, filled
            group, filled = [], 0
        group.append(span)
        filled += size
    if group:
        yield group, filled


def _equal(one: Bytes, other: Bytes) -> bool:
    """Whether two contiguous arrays hold the same bytes."""
    return len(one) == len(other) and not _MEMCMP(address_of(one), address_of(other), len(one))


def _be_nice() -> None:
    """Give the calling thread the lowest priority. Priorities are per thread on Linux."""
    os.setpriority(os.PRIO_PROCESS, threading.get_native_id(), _LOWEST)


class _Clock:
    """Splits a job's time among its stages."""

    def __init__(self) -> None:
        self.laps: dict[str, float] = {}
        self._last = time.perf_counter()

    def lap(self, stage: str) -> None:
        now = time.perf_counter()
        self.laps[stage] = self.laps.get(stage, 0.0) + now - self._last
        self._last = now


def _reap(running: set[Future[None]]) -> set[Future[None]]:
    """Wait for at least one job, and return the jobs that still run. Raises the error of a failed job."""
    done, pending = wait(running, return_when=FIRST_COMPLETED)
    for future in done:
        future.result()
    return pending
