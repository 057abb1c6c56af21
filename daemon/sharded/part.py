"""Make this node's part of one version from the batches of its ranks."""

from __future__ import annotations

import asyncio
import contextlib
import secrets
import threading
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import TypeVar

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from ...protocol.errors import MessageError
from ...protocol.ids import digest
from ...protocol.sharding.records import Batch, Grant, Mode, PartReceipt, PartReport, PatchPart, SignedPart
from ...protocol.wire.encryption import INDEX_ENTRY, ChunkSealer
from ...protocol.wire.manifest import BlobRef, Opening, OpeningPart
from ...protocol.wire.serialization import pack
from ...protocol.wire.signatures import sign
from ...storage.checkpoint.mapped_files import Bytes
from ...storage.errors import StorageError
from ...storage.shares.baseline import Baseline, State
from ...storage.shares.batches import BatchLayout, PlacedBatch
from ...storage.shares.encoder import PatchSpool, ShareEncoder, SlotParent
from ..errors import ConflictError
from ..publish.context import PublishContext
from ..runtime.threads import finish

T = TypeVar("T")


class Part:
    """One publish on one node, shared by the node's ranks. Call its methods on the event loop.

    Every rank calls `expect`. When all have, each calls `start`, `encode` for its batches, and `chunk_counts`. Then
    one calls `seal`.
    """

    def __init__(self, context: PublishContext, grant: Grant, layout: BatchLayout, baseline: Baseline) -> None:
        self.grant = grant
        self.ranks = 0
        self.slot: SlotParent | None = None
        self.resources = contextlib.ExitStack()
        """Released when the part is closed."""
        self._context = context
        self._layout = layout
        self._baseline = baseline
        self._keys: set[str] = set()
        self._encoder: ShareEncoder | None = None
        self._stored: list[bytes] = []
        self._closed = threading.Event()
        self._starting = asyncio.Lock()
        self._pool = ThreadPoolExecutor(context.threads, "share")

    async def expect(self, batches: Sequence[Batch]) -> tuple[list[PlacedBatch], int]:
        """Register a rank's batches. Return them, and how many of their bytes this node has in the parent version."""
        placed = await self._run(lambda: [self._layout.place(batch) for batch in batches])
        expected = len(self._keys) + len(placed)
        self._keys.update(batch.key for batch in placed)
        if len(self._keys) != expected:
            raise MessageError("a batch was announced twice")
        known = (each for each in placed if self._baseline.has(each.key) or (self.slot and self.slot.has(each)))
        return placed, sum(batch.size for batch in known)

    async def start(self, mode: Mode) -> None:
        """Prepare to encode."""

        def prepare() -> ShareEncoder:
            self._baseline.keep_only(self._keys)
            codec, chunks = self._context.codec, self.grant.chunks
            return ShareEncoder(self._layout, self._baseline, self.slot, mode, codec=codec, chunks=chunks)

        async with self._starting:
            self._encoder = self._encoder or await self._run(prepare)

    def encode(self, batch: PlacedBatch, buffer: Bytes) -> asyncio.Future[None]:
        """Encode a batch from the start of `buffer`."""
        encoder = self._encoder
        assert encoder is not None
        return self._run(lambda: encoder.add(batch, buffer[: batch.size]))

    async def chunk_counts(self) -> list[int] | None:
        """Return the number of chunks in each patch, or None while batches of other ranks are missing."""
        encoder = self._encoder
        if encoder is None or len(encoder.checksums) < len(self._keys):
            return None
        return await self._run(lambda: [patch.flush() for patch in encoder.patches])

    async def seal(self, firsts: Sequence[int], key: Ed25519PrivateKey) -> SignedPart:
        """Number each patch's chunks from `firsts`, encrypt and store them durably, and sign the report with `key`."""
        counts, encoder = await self.chunk_counts(), self._encoder
        if encoder is None or counts is None or len(counts) != len(firsts):
            raise MessageError("a part cannot be sealed before all its batches have arrived")
        report = await self._run(lambda: self._report(encoder, firsts))
        return sign(PartReceipt(self.grant.attempt, key.public_key().public_bytes_raw(), digest(report)), key), report

    async def close(self) -> None:
        """Stop encoding and delete what is unfinished. A sealed part stays, because the head may commit it."""
        if not self._closed.is_set():
            self._closed.set()
            await finish(asyncio.to_thread(self._clean_up))

    def _run(self, work: Callable[[], T]) -> asyncio.Future[T]:
        self._check_open()
        return asyncio.wrap_future(self._pool.submit(work))

    def _check_open(self) -> None:
        if self._closed.is_set():
            raise ConflictError(
                f"a newer publish to stream {self.grant.stream} has replaced this one",
                remedy="run one trainer per stream",
            )

    def _report(self, encoder: ShareEncoder, firsts: Sequence[int]) -> bytes:
        patches = [
            self._store(patch, attempt, source, first)
            for patch, (attempt, source), first in zip(
                encoder.patches, self.grant.patches(encoder.mode), firsts, strict=True
            )
        ]
        self._context.store.sync(self._stored)
        self._baseline.prepare(State(self.grant.attempt, self.grant.parent, encoder.checksums, self._stored))
        self._stored = []
        hashes, changed = self._layout.hasher.merge(encoder.hashes), encoder.patches[0].changed
        return pack(PartReport(encoder.mode, patches, hashes.subtrees, hashes.edges, encoder.elements, changed))

    def _store(self, patch: PatchSpool, attempt: bytes, source: bytes, first: int) -> PatchPart:
        grant, key = self.grant, secrets.token_bytes(32)
        part = OpeningPart(self._context.driver.node, key, first, BlobRef(grant.layout, 0, key, ()))
        sealer = ChunkSealer(Opening(grant.stream, grant.epoch, grant.version, source, attempt, 0, (part,), ()), 0)
        entries = []
        for ordinal, contents in enumerate(patch.chunks, first):
            self._check_open()
            sealed = sealer.seal(ordinal, contents)
            self._stored.append(self._context.store.add(sealed))
            entries.append(INDEX_ENTRY.pack(self._stored[-1], len(sealed)))
        if len(entries) != patch.count:
            raise StorageError(f"encoded chunks were removed from {self._baseline.folder} during the publish")
        return PatchPart(key, first, b"".join(entries))

    def _clean_up(self) -> None:
        with self.resources:
            self._pool.shutdown()
        for patch in self._encoder.patches if self._encoder else ():
            patch.chunks.clear()
        for name in self._stored:
            self._context.store.remove(name)
