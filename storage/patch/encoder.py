"""Encode a patch in one pass over the new checkpoint.

Blocks are read once, up to four at a time. Each batch is hashed, compared with the parent and encoded, and its
records are decoded into the head's own slot (or into scratch memory) and checked against what was read. So no chunk is
stored until it is known to produce the right bytes.

A damaged block of the parent is sent in full. A damaged block of the standby slot is restored from the parent.
"""

from __future__ import annotations

import itertools
import os
import threading
import time
from bisect import bisect_left, bisect_right
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import FIRST_COMPLETED, Future, ThreadPoolExecutor, wait
from dataclasses import dataclass, field
from typing import Final, Protocol

import numpy as np
from blake3 import blake3

from ...protocol.codec.chunk import ChunkBuilder, CodecOptions, EncodedChunk, Span, apply_chunk
from ...protocol.codec.record import MAX_RECORD_BYTES
from ...protocol.dtypes import Kind, width_bytes
from ...protocol.errors import BaseMismatchError, CodecError
from ...protocol.swarm.patch_state import MAX_CHUNKS
from ...protocol.wire.layout import BLOCK_BYTES, Layout, match_regions
from ..checkpoint.mapped_files import Bytes, RegionTable
from ..checkpoint.reader import aligned_buffer
from ..chunk_store import ChunkStore
from ..errors import StorageError
from ..slots.writer import SlotWriter
from ..verify import DIGEST_BYTES, Block
from .sources import CHECK_BYTES, Checker, Parent, ParentVerifier

STRADDLE: Final = 8
"""An element that begins in a block may end this many bytes behind it."""

MAX_CONTENTS: Final = 4 * 1024 * 1024
"""Most bytes of contents in one chunk."""

MIN_PIECE_BYTES: Final = 32 * 1024
_SPARE: Final = 8
"""One part in so many of a chunk is left for what goes along with a piece."""

_MIN_BATCHES: Final = 64
_LOWEST: Final = 19


def batch_bytes(model_bytes: int) -> int:
    """Return how much of a model a thread encodes at once in an incremental patch: one to four blocks.

    Each record costs both ends a fixed time under the GIL, which favours large ones. But a joining host loses the
    blocks of a record that it holds only in part, so a record stays a small share of the model.
    """
    return min(max(model_bytes // (_MIN_BATCHES * BLOCK_BYTES), 1) * BLOCK_BYTES, MAX_RECORD_BYTES)


class Scratch:
    """The bytes of some consecutive blocks of a new version. Put the parent's in with `fill` where it has any."""

    def __init__(self, blocks: Sequence[Block], table: RegionTable) -> None:
        self._table = table
        self._starts: list[tuple[int, int]] = []  # (file, first byte) of each run of blocks in one file
        self._runs: list[Bytes] = []
        ends: dict[int, int] = {}
        for file, offset, size in blocks:
            ends[file] = offset + size
            if not self._starts or self._starts[-1][0] != file:
                self._starts.append((file, offset))
        self._runs = [np.zeros(ends[file] - offset + STRADDLE, np.uint8) for file, offset in self._starts]

    def begin(self, file: int, offset: int, data: Bytes) -> None:
        """Say what a block holds before its first whole element, which the block before brings."""
        self._find(file, offset, min(STRADDLE, len(data)))[:] = data[:STRADDLE]

    def fill(self, region: int, offset: int, data: Bytes) -> None:
        """Put in the parent's bytes of a region."""
        self._resolve(region, offset, len(data))[:] = data

    def try_apply(self, contents: bytes) -> bool:
        """Apply a chunk's contents; False when they were made against other bytes. Raises CodecError."""
        try:
            apply_chunk(contents, self._resolve)
        except BaseMismatchError:
            return False
        return True

    def region(self, number: int, offset: int, size: int) -> Bytes:
        """Bytes of a region as they are now."""
        return self._resolve(number, offset, size)

    def _resolve(self, region: int, offset: int, size: int) -> Bytes:
        return self._find(*self._table.place(region, offset, size), size)

    def _find(self, file: int, offset: int, size: int) -> Bytes:
        at = bisect_right(self._starts, (file, offset)) - 1
        if at >= 0 and self._starts[at][0] == file:
            begin = offset - self._starts[at][1]
            if begin + size <= len(self._runs[at]):
                return self._runs[at][begin : begin + size]
        raise CodecError(f"a chunk writes bytes {offset} to {offset + size} of file {file}, outside its job")


class DiffStoppedError(StorageError):
    """Encoding was cancelled."""


class NewBytes(Protocol):
    """The version to encode: a checkpoint of the trainer, or a slot that is held."""

    @property
    def layout(self) -> Layout:
        """Its layout."""

    def read_into(self, file: int, offset: int, out: Bytes) -> None:
        """Fill `out`, contiguous uint8, with bytes of a file."""

    def check_unchanged(self) -> None:
        """Raise SourceChangedError unless the files are still what they were."""


@dataclass(frozen=True, slots=True)
class StoredChunk:
    """One sealed chunk, in the store."""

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
    """Blocks of the standby slot that were damaged and restored from the parent."""
    seconds: dict[str, float] = field(default_factory=dict)
    file_bytes: Counter[int] = field(default_factory=Counter)
    """Approximate patch bytes by file number."""


@dataclass(frozen=True, slots=True)
class _Batch:
    """Consecutive blocks of one file that are encoded together. `number` is that of the first."""

    number: int
    file: int
    offset: int
    size: int


class PatchEncoder:
    """Encodes `source` against `parent` (None for a snapshot) into sealed chunks, and writes it to `building`.

    Without `building`, chunks are verified in memory. A job covers `job_bytes` of input and yields a chunk, or more if
    that would exceed `chunk_bytes`. Each thread holds one batch and one chunk, whatever the size of a job. With `nice`,
    threads run at the lowest priority.

    `seal(ordinal, contents)` encrypts a chunk. Worker threads call `made` with each new chunk and `advanced` with the
    bytes of each finished job. Set `stop` to end the pass early.
    """

    def __init__(
        self,
        source: NewBytes,
        parent: Parent | None,
        building: SlotWriter | None,
        store: ChunkStore,
        seal: Callable[[int, bytes], bytes | memoryview],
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
        self._batch_bytes = batch_bytes(source.layout.size) if parent else BLOCK_BYTES
        self._threads = threads
        self._nice = nice
        self._layout: Layout = source.layout
        self._table = source.layout.derived(RegionTable)
        self._all_regions = [region for file in source.layout.files for region in file.regions]
        self._starts: list[int] = self._table.offset.tolist()
        self._first_regions = [0, *itertools.accumulate(len(file.regions) for file in source.layout.files)]
        self._in_place = building if building is not None and building.keep_old else None
        self._match = match_regions(parent.files.layout, source.layout) if parent else None
        self._trust = ParentVerifier(parent) if parent else None
        self._local = threading.local()
        self._lock = threading.Lock()
        self._ordinals = itertools.count()
        blocks = sum(1 for _ in source.layout.blocks())
        self._result = DiffResult(bytearray(DIGEST_BYTES * blocks), bytearray(CHECK_BYTES * blocks))

    def run(self) -> DiffResult:
        """Do the whole pass. Raises SourceChangedError, NoSpaceError, DiffStoppedError and what the store raises."""
        with ThreadPoolExecutor(self._threads, "diff", _be_nice if self._nice else None) as pool:
            running: set[Future[None]] = set()
            try:
                for job in self._jobs():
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
        self._result.distrusted_blocks = self._trust.broken_blocks if self._trust else 0
        self._result.chunks.sort(key=lambda made: made.ordinal)
        return self._result

    def _jobs(self) -> Iterator[list[_Batch]]:
        job: list[_Batch] = []
        size = first_block = 0
        for number, file in enumerate(self._layout.files):
            offset = 0
            while offset < file.size:
                left = (self._job_blocks - size // BLOCK_BYTES) * BLOCK_BYTES
                length = min(self._batch_bytes, left, file.size - offset)
                job.append(_Batch(first_block, number, offset, length))
                offset += length
                size += length
                first_block += -(-length // BLOCK_BYTES)
                if size > (self._job_blocks - 1) * BLOCK_BYTES:
                    yield job
                    job, size = [], 0
        if job:
            yield job

    def _job(self, batches: Sequence[_Batch]) -> None:
        clock = _Clock()
        builder = ChunkBuilder(self._codec, self._chunk_bytes)
        for batch in batches:
            if self.stop.is_set():
                raise DiffStoppedError("the publish was stopped")
            self._encode_batch(batch, builder, clock)
        for chunk in builder.take(flush=True):
            self._keep(chunk, clock)
        with self._lock:
            for stage, seconds in clock.laps.items():
                self._result.seconds[stage] = self._result.seconds.get(stage, 0.0) + seconds
        self._advanced(sum(batch.size for batch in batches))

    def _encode_batch(self, batch: _Batch, builder: ChunkBuilder, clock: _Clock) -> None:
        data = self._read(batch, clock)
        spans = list(self._spans(batch, data))
        into = self._building or self._scratch(batch, spans)
        clock.lap("check parent")
        for group, unmatched_bytes in _groups(spans, self._chunk_bytes):
            trials = builder.add(group)
            clock.lap("encode")
            self._verify(trials, group, batch if len(group) == len(spans) else None, into, clock)
            with self._lock:
                self._result.file_bytes[batch.file] += sum(len(each.data) for each in trials)
                self._result.elements += sum(map(_elements, group))
            for chunk in builder.take(flush=2 * unmatched_bytes >= self._piece_bytes):
                self._keep(chunk, clock)

    def _verify(
        self,
        chunks: Sequence[EncodedChunk],
        spans: Sequence[Span],
        whole: _Batch | None,
        into: SlotWriter | Scratch,
        clock: _Clock,
    ) -> None:
        """Apply the chunks and check that they produce `spans`, which are all those of `whole` if that is given."""
        for repaired in (False, True):
            applied = all(into.try_apply(chunk.data) for chunk in chunks)
            clock.lap("apply")
            exact = applied and (
                (whole is not None and self._has_checksum(whole, spans[-1]))
                or all(_equal(into.region(span.region, span.offset, len(span.new)), span.new) for span in spans)
            )
            clock.lap("compare")
            if exact:
                return
            if repaired or self._in_place:
                break
            for span in spans:
                if span.old is not None:
                    into.fill(span.region, span.offset, span.old)
            with self._lock:
                self._result.mended_jobs += 1
        path = self._layout.files[int(self._table.file[spans[0].region])].path
        raise StorageError(f"{path}: a chunk does not decode to the bytes that were read")

    def _has_checksum(self, batch: _Batch, last: Span) -> bool:
        """Whether the batch's checksums prove it right in the slot. They cannot if an element straddles the end."""
        end = self._starts[last.region] + last.offset + len(last.new)
        if self._building is None or end != batch.offset + batch.size:
            return False
        data = self._building.view(batch.file, batch.offset, batch.size).data
        found = b"".join(Checker(data[at : at + BLOCK_BYTES]).digest() for at in range(0, batch.size, BLOCK_BYTES))
        return self._result.checks.startswith(found, batch.number * CHECK_BYTES)

    def _scratch(self, batch: _Batch, spans: Sequence[Span]) -> Scratch:
        scratch = Scratch([(batch.file, batch.offset, batch.size)], self._table)
        for span in spans:
            if span.old is not None:
                scratch.fill(span.region, span.offset, span.old)
        return scratch

    def _keep(self, chunk: EncodedChunk, clock: _Clock) -> None:
        with self._lock:
            ordinal = next(self._ordinals)
        if ordinal >= MAX_CHUNKS:
            raise StorageError(f"the patch needs more than {MAX_CHUNKS} chunks: split the model over several streams")
        sealed = self._seal(ordinal, chunk.data)
        clock.lap("seal")
        name = self._store.add(sealed)
        made = StoredChunk(ordinal, name, len(sealed))
        with self._lock:
            self._result.changed += chunk.changed
            self._result.chunks.append(made)
        clock.lap("store")
        self._made(made)

    @property
    def names(self) -> list[bytes]:
        """Chunks stored so far: what a publish that is given up leaves behind."""
        with self._lock:
            return [made.name for made in self._result.chunks]

    def _read(self, batch: _Batch, clock: _Clock) -> Bytes:
        """Read and hash a batch. The result has up to 8 more bytes, to complete an element that straddles its end."""
        if not hasattr(self._local, "buffer"):
            self._local.buffer = aligned_buffer(self._batch_bytes + STRADDLE)
        size = min(batch.size + STRADDLE, self._layout.files[batch.file].size - batch.offset)
        data: Bytes = self._local.buffer[:size]
        for number, at in enumerate(range(0, batch.size, BLOCK_BYTES), batch.number):
            end = at + BLOCK_BYTES
            self._source.read_into(batch.file, batch.offset + at, data[at : end if end < batch.size else size])
            clock.lap("read")
            own = data[at:end].data
            self._result.digests[number * DIGEST_BYTES : (number + 1) * DIGEST_BYTES] = blake3(own).digest()
            self._result.checks[number * CHECK_BYTES : (number + 1) * CHECK_BYTES] = Checker(own).digest()
            clock.lap("hash")
        return data

    def _spans(self, batch: _Batch, data: Bytes) -> Iterator[Span]:
        """The regions' elements that begin in `batch`, beside the parent's bytes unless those are not to be trusted."""
        for region in self._regions(batch):
            kind = self._all_regions[region].kind
            width = width_bytes(kind)
            start, whole_size = self._starts[region], self._all_regions[region].size
            first = -(-max(batch.offset - start, 0) // width) * width
            last = min(-(-(batch.offset + batch.size - start) // width) * width, whole_size)
            if first >= last:
                continue
            at = start + first - batch.offset
            old = self._old(region, first, last - first)
            if old is not None:
                yield Span(region, kind, first, old, data[at : at + last - first])
                continue
            for piece, size in self._pieces(first, last):
                begin = start + piece - batch.offset
                yield Span(region, kind, piece, None, data[begin : begin + size])

    def _pieces(self, first: int, last: int) -> Iterator[tuple[int, int]]:
        """Offset and size of pieces of about the same size, and no larger than they are to be."""
        count = -(-(last - first) // self._piece_bytes)
        each = -(-(last - first) // count // STRADDLE) * STRADDLE
        for piece in range(first, last, each):
            yield piece, min(each, last - piece)

    def _regions(self, batch: _Batch) -> range:
        """Numbers of the regions that share bytes with the batch."""
        low, high = self._first_regions[batch.file : batch.file + 2]
        first = bisect_right(self._starts, batch.offset, low, high) - 1
        return range(first, bisect_left(self._starts, batch.offset + batch.size, first, high))

    def _old(self, region: int, offset: int, size: int) -> Bytes | None:
        if self._trust is None or self._match is None or self._match[region] < 0:
            return None
        files = self._trust.parent.files
        file, at = files.table.place(self._match[region], offset, size)
        if not self._trust.holds(file, at, size):
            return None
        return self._in_place.region(region, offset, size) if self._in_place else files.view(file, at, size)


def _groups(spans: Sequence[Span], most: int) -> Iterator[tuple[list[Span], int]]:
    """Yield groups of spans with at most `most` unmatched bytes, and that byte count.

    Unmatched bytes hardly shrink, so each group fills a chunk, which peers can fetch while the next is encoded.
    """
    group: list[Span] = []
    filled = 0
    for span in spans:
        size = len(span.new) if span.old is None else 0
        if filled and filled + size > most:
            yield group, filled
            group, filled = [], 0
        group.append(span)
        filled += size
    if group:
        yield group, filled


def _equal(one: Bytes, other: Bytes) -> bool:
    """Whether two arrays of the same length hold the same bytes; eight at a time, which leaves less to write down."""
    whole = len(one) // 8 * 8
    return np.array_equal(one[:whole].view(np.uint64), other[:whole].view(np.uint64)) and np.array_equal(
        one[whole:], other[whole:]
    )


def _be_nice() -> None:
    """Let the calling thread run only when nothing else wants to: priorities are per thread on Linux."""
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


def _elements(span: Span) -> int:
    packed = 2 if span.kind in (Kind.F4, Kind.I4) else 1
    return len(span.new) // width_bytes(span.kind) * packed


def _reap(running: set[Future[None]]) -> set[Future[None]]:
    """Wait for at least one job; raises what it raised. Returns those that still run."""
    done, pending = wait(running, return_when=FIRST_COMPLETED)
    for future in done:
        future.result()
    return pending
