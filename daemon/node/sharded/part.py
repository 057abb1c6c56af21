"""Make this node's part of one version from the batches of its ranks."""

from __future__ import annotations

import asyncio
import contextlib
import secrets
import threading
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from functools import partial
from itertools import chain
from typing import Final, TypeVar

import structlog
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from ....protocol.errors import MessageError
from ....protocol.ids import digest
from ....protocol.sharding.records import (
    BATCH_BYTES,
    Batch,
    Grant,
    Mode,
    Numbering,
    PartReceipt,
    PartReport,
    PatchPart,
    SignedPart,
)
from ....protocol.wire.encryption import INDEX_ENTRY
from ....protocol.wire.serialization import pack
from ....protocol.wire.signatures import sign
from ....storage.checkpoint.mapped_files import Bytes
from ....storage.errors import StorageError
from ....storage.memory_map import mapping_limit
from ....storage.parallel import in_threads
from ....storage.shares.baseline import Baseline, State
from ....storage.shares.batches import BatchLayout, PlacedBatch
from ....storage.shares.encoder import ShareEncoder, chunk_bytes_for
from ...errors import ConflictError
from ...runtime.threads import finish
from ..publish.context import PublishContext
from ..replica.version_reader import VersionReader
from .recovery import ShareRecovery
from .run_queue import RunQueue
from .share_room import ShareRoom
from .streaming import ChunkStream, sealer_of

_log: Final = structlog.get_logger(__name__)

T = TypeVar("T")

_SPARE_INDEXES: Final = 256
"""Spare indexes come in multiples of this, so that chunks are spread over the relays as if there were no gaps."""

_FIRST_CHUNK: Final = 3 / 4
"""The largest fraction of a thread's bytes that one chunk covers. The rest is sent only after the last batch.

A third chunk per thread would shrink that rest, but each chunk costs work on every host.
"""

_LEAST_JOB_BYTES: Final = 64 * 1024 * 1024

THREADS_PER_RANK: Final = 4
"""The most threads for each rank. In an incremental patch, a rank has this many runs of buffers, one per thread."""


def job_bytes_for(chosen_bytes: int, node_bytes: int, threads: int) -> int:
    """Return the bytes of the model that a node's incremental chunk covers: at most what the head has chosen."""
    return max(1, min(chosen_bytes, max(int(_FIRST_CHUNK * node_bytes) // threads, _LEAST_JOB_BYTES)))


class Part:
    """One publish on one node, shared by the node's ranks. Call its methods on the event loop.

    Every rank calls `expect` and connects to `queue`. When all have, they may run the stages of `recovery`. Each then
    calls `start` and `serve_queue`, waits for its batches, and calls `chunk_counts`. Then one calls `seal`.
    """

    def __init__(
        self,
        context: PublishContext,
        grant: Grant,
        layout: BatchLayout,
        baseline: Baseline,
        reader: VersionReader | None = None,
    ) -> None:
        self.grant = grant
        self.key = secrets.token_bytes(32)
        """Encrypts the streamed chunks."""
        self.ranks = 0
        self.recovery = ShareRecovery(context, grant, layout, baseline, reader)
        self.resources = contextlib.ExitStack()
        """Released when the part is closed."""
        self.queue = RunQueue()
        self.room: ShareRoom | None = None
        self._context = context
        self._layout = layout
        self._baseline = baseline
        self._keys: set[str] = set()
        self._size_bytes = 0
        self._known: dict[str, int] = {}  # each rank's `known_bytes`, by its first key
        self._stream: ChunkStream | None = None
        self._stream_stands = False
        self._encoder: ShareEncoder | None = None
        self._stored: list[bytes] = []
        self._closed = threading.Event()
        self._changing = asyncio.Lock()
        self._pool = ThreadPoolExecutor(context.threads + 1, "share")  # one is free while the others serve

    async def expect(self, batches: Sequence[Batch]) -> tuple[list[PlacedBatch], int]:
        """Register a rank's batches. Return them, and how many of their bytes this node has in the parent version."""
        placed = await self._run(lambda: self._layout.place_all(batches))
        expected = len(self._keys) + len(placed)
        self._keys.update(batch.key for batch in placed)
        if len(self._keys) != expected:
            raise MessageError("a batch was announced twice")
        self.recovery.ranks.append(placed)
        self._size_bytes += sum(batch.size for batch in placed)
        return placed, self.known_bytes(placed)

    def known_bytes(self, batches: Sequence[PlacedBatch]) -> int:
        """Count again how many bytes of one rank's batches this node has in the parent version."""
        count = sum(batch.size for batch in filter(self.recovery.has, batches))
        self._known[batches[0].key if batches else ""] = count
        return count

    @property
    def needs_recovery(self) -> bool:
        """Whether a batch of the ranks so far is missing, or may have been damaged while the daemon was down."""
        trusted_bytes = self._known_bytes if self._baseline.is_checked else 0
        return bool(self.grant.parent) and trusted_bytes < self._size_bytes

    async def show(self, buffers: Iterable[tuple[PlacedBatch, Bytes]]) -> None:
        """Pass the ranks' current bytes of some batches to `recovery`."""
        await finish(asyncio.gather(*(self._run(partial(self.recovery.note_weights, *each)) for each in buffers)))

    def indexes_wanted(self) -> tuple[int, int]:
        """Return how many chunk indexes to reserve for the batches so far: in an incremental patch, and in a snapshot.

        That is about three times the expected chunks. More would lengthen the bitmaps of every host.
        """

        def with_spare(expected: int) -> int:
            return expected + -(-2 * (expected + self._context.threads) // _SPARE_INDEXES) * _SPARE_INDEXES

        chunk_bytes = chunk_bytes_for(self._layout.size // self.grant.chunks)
        step = self._known_bytes // self._job_bytes() + (self._size_bytes - self._known_bytes) // chunk_bytes
        return with_spare(step + 1), with_spare(self._size_bytes // chunk_bytes + 1)

    async def start(self, mode: Mode, numberings: Sequence[Numbering] = ()) -> None:
        """Prepare to encode. With a numbering for each node of the grant, stream the first patch."""
        grant, context = self.grant, self._context

        def prepare() -> ShareEncoder:
            self.recovery.install()
            self._baseline.keep_only(self._keys)
            return ShareEncoder(
                self._layout,
                self._baseline,
                self.recovery,
                mode,
                codec=replace(context.codec, bands=grant.bands or context.codec.bands),
                chunks=grant.chunks,
                job_bytes=self._job_bytes(),
                outlet=self._stream.take if self._stream else None,
            )

        async with self._changing:
            if self._encoder is None:
                if self.room and mode is not Mode.INCREMENTAL:
                    await self.room.clear_for_snapshot()
                if numberings:
                    own = dict(zip(grant.nodes, numberings, strict=False)).get(context.driver.node)
                    if own is None or own.key != self.key:
                        raise MessageError("the chunk numbering was not made for this trainer node's part")
                    self._stream = ChunkStream(context, grant, mode, own)
                self._encoder = await self._run(prepare)

    async def serve_queue(self) -> None:
        """Start the threads that encode what the ranks put into `queue`, unless they are running."""
        async with self._changing:
            encoder, threads = self._encoder, self._context.threads
            assert encoder is not None
            self._check_open()
            if encoder.mode is Mode.INCREMENTAL and self._known_bytes == self._size_bytes:
                encoder.limit_open_chunks(self._busy_threads())  # more would only leave more chunks partly filled
                if self._size_bytes > self._busy_threads() * self._job_bytes():  # chunks fill while the ranks copy
                    threads = min(threads, 2 * self._busy_threads())
                else:
                    threads = self._busy_threads()
            await self.queue.serve(encoder, self._run, min(threads, len(self._keys)))

    def encode(self, batch: PlacedBatch, buffer: Bytes) -> asyncio.Future[None]:
        """Encode a batch from the start of `buffer`, for a caller that does not use `queue`."""
        encoder = self._encoder
        assert encoder is not None
        return self._run(lambda: encoder.add(batch, buffer))

    async def chunk_counts(self) -> list[int] | None:
        """Return the number of chunks in each patch, or None while batches of other ranks are missing."""
        encoder = self._encoder
        if encoder is None or encoder.encoded < len(self._keys):
            return None
        async with self._changing:
            await self.queue.finish()
            return await self._run(encoder.flush)

    async def seal(self, firsts: Sequence[int], key: Ed25519PrivateKey, *, streamed: bool = False) -> SignedPart:
        """Number each patch's chunks from `firsts`, encrypt and store them durably, and sign the report with `key`.

        With `streamed`, the first patch's chunks stay as they were streamed.
        """
        counts, encoder, stream = await self.chunk_counts(), self._encoder, self._stream
        if encoder is None or counts is None or len(counts) != len(firsts):
            raise MessageError("a part cannot be sealed before all its batches have arrived")
        if streamed and (stream is None or (len(stream.names), stream.first) != (counts[0], firsts[0])):
            raise MessageError("the part's chunks were not all streamed under these indexes")
        report = await self._run(lambda: self._report(encoder, firsts, stream if streamed else None))
        if reason := self.recovery.warning():
            _log.warning("a share was not recovered", stream=self.grant.stream, reason=reason)
        return sign(PartReceipt(self.grant.attempt, key.public_key().public_bytes_raw(), digest(report)), key), report

    async def close(self) -> None:
        """Stop encoding and delete what is unfinished. A sealed part stays, because the head may commit it."""
        if not self._closed.is_set():
            self._closed.set()
            await finish(self._close())

    async def _close(self) -> None:
        self.queue.fail(self._replaced())
        await self.recovery.close()
        await asyncio.to_thread(self._pool.shutdown)
        self.queue.close()
        if self._stream is not None:
            self._stream.close()
            if not self._stream_stands:
                self._context.driver.give_up(self.grant.streamed_attempt)
                self._stored += self._stream.names
        await asyncio.to_thread(self._clean_up)

    @property
    def _known_bytes(self) -> int:
        return sum(self._known.values())

    def _job_bytes(self) -> int:
        chosen = self.grant.job_bytes or self._layout.size // self.grant.chunks
        if not self._baseline.keeps_mapped(len(self._keys)):  # each thread's chunk then holds mappings of its own
            chosen = min(chosen, mapping_limit() // 8 // self._context.threads * BATCH_BYTES)
        return job_bytes_for(chosen, self._size_bytes, self._busy_threads())

    def _busy_threads(self) -> int:
        return min(self._context.threads, THREADS_PER_RANK * max(self.ranks, 1))

    def _run(self, work: Callable[[], T]) -> asyncio.Future[T]:
        self._check_open()
        return asyncio.wrap_future(self._pool.submit(work))

    def _check_open(self) -> None:
        if self._closed.is_set():
            raise self._replaced()

    def _replaced(self) -> ConflictError:
        return ConflictError(
            f"a newer publish to stream {self.grant.stream} has replaced this one", remedy="run one trainer per stream"
        )

    def _report(self, encoder: ShareEncoder, firsts: Sequence[int], stream: ChunkStream | None) -> bytes:
        kinds, patches = self.grant.patches(encoder.mode, streamed=stream is not None), []
        for number, (patch, kind, first) in enumerate(zip(encoder.patches, kinds, firsts, strict=True)):
            if not number and stream is not None:
                patches.append(PatchPart(self.key, first, stream.index()))
                continue
            earlier = self._stream.contents() if self._stream and not number else ()
            spooled = zip(reversed(range(first, first + patch.count)), patch.chunks.drain(), strict=False)
            patches.append(self._store(chain(enumerate(earlier, first), spooled), *kind, first))
            if len(patches[-1].index) != patch.count * INDEX_ENTRY.size:
                raise StorageError(f"encoded chunks were removed from {self._baseline.folder} during the publish")
        names = self._stored + (stream.names if stream else [])
        self._context.store.sync(names)
        kept_sums, sums = encoder.element_sums()
        index = self._layout.table_of(self.recovery.ranks).index(self._layout.layout)
        nodes, order = len(self.grant.nodes), (self.grant.epoch, self.grant.version)
        state = State(kinds[0][0], self.grant.parent, encoder.checksums, names, kept_sums, nodes=nodes, order=order)
        self._baseline.prepare(state, index)
        self._stored, self._stream_stands = [], stream is not None
        hashes = self._layout.hasher.merge(encoder.hashes, partial(in_threads, threads=self._context.threads))
        counts = encoder.elements, encoder.patches[0].changed
        return pack(
            PartReport(
                encoder.mode, patches, hashes.subtrees, hashes.edges, *counts, hashes.leaf_sum, stream is not None, sums
            )
        )

    def _store(self, chunks: Iterable[tuple[int, bytes]], attempt: bytes, source: bytes, first: int) -> PatchPart:
        key, entries = secrets.token_bytes(32), {}
        sealer = sealer_of(self.grant, attempt, source, key)
        for ordinal, contents in chunks:
            self._check_open()
            sealed = sealer.seal(ordinal, contents)
            self._stored.append(self._context.store.add(sealed))
            entries[ordinal] = INDEX_ENTRY.pack(self._stored[-1], len(sealed))
        return PatchPart(key, first, b"".join(entries[ordinal] for ordinal in sorted(entries)))

    def _clean_up(self) -> None:
        self.resources.close()
        for patch in self._encoder.patches if self._encoder else ():
            patch.chunks.clear()
        for name in self._stored:
            self._context.store.remove(name)
