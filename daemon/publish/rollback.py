"""Publish an older version again as a step, on a head that has no copy of the model.

Both versions pass through memory a window at a time, as verified blocks from `VersionReader`. Every record is decoded
again before its chunk is stored. The new version has the older one's layout, digest table and element sums.
"""

from __future__ import annotations

import asyncio
import secrets
import threading
import time
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Final

import numpy as np

from ...protocol.chain.snapshot_policy import size_of
from ...protocol.codec.chunk import ChunkBuilder, EncodedChunk, Span, apply_chunk
from ...protocol.dtypes import BITS
from ...protocol.scheduler.relay_assignment import assign_relays, newcomers
from ...protocol.sharding.bootstrap_chain import hosted_versions
from ...protocol.swarm.holdings import Holdings
from ...protocol.swarm.patch_state import MAX_CHUNKS
from ...protocol.wire.encryption import ChunkSealer
from ...protocol.wire.layout import BLOCK_BYTES, Layout, Placed, match_regions
from ...protocol.wire.manifest import (
    Manifest,
    ManifestPart,
    Opening,
    OpeningPart,
    Route,
    Transition,
)
from ...storage.catalog.database import Mark
from ...storage.checkpoint.mapped_files import Bytes, RegionTable
from ...storage.errors import NotRetainedError, StorageError
from ...storage.parallel import for_each
from ...storage.patch.encoder import MAX_CONTENTS, MIN_PIECE_BYTES
from ...storage.patch.replay import Extent
from ..client.schemas import PublishResult
from ..replica.building.patch_reader import read_sums
from ..replica.copies import Copy, blocks_of
from ..replica.version_reader import Reading, VersionReader
from ..runtime.threads import finish
from .announcement import Announcer
from .context import PublishContext
from .publisher import Reservation
from .version_encoder import FIRST_PATCH_SHARE

_THREAD_BLOCKS: Final = 8
"""The blocks of a window that are worth one more thread, whose last chunk is only partly filled."""


@dataclass(frozen=True, slots=True)
class _Piece:
    """A range of a region, with its extents in the version that is published and in the parent."""

    placed: Placed
    new: Extent
    old: Extent | None


@dataclass(slots=True)
class _Window:
    """Some pieces, and the numbers of their blocks in both versions."""

    pieces: list[_Piece] = field(default_factory=list)
    new: set[int] = field(default_factory=set)
    old: set[int] = field(default_factory=set)


def _windows(old: Layout, new: Layout, blocks: int) -> Iterator[_Window]:
    window, table = _Window(), old.derived(RegionTable)
    for placed, partner in zip(new.placed(), match_regions(old, new), strict=True):
        for offset in range(0, placed.region.size, BLOCK_BYTES):
            size = min(BLOCK_BYTES, placed.region.size - offset)
            before = (*table.place(partner, offset, size), size) if partner >= 0 else None
            window.pieces.append(_Piece(placed, (placed.file, placed.offset + offset, size), before))
            window.new.update(blocks_of([window.pieces[-1].new], new))
            window.old.update(blocks_of([before] if before else [], old))
            if max(len(window.new), len(window.old)) >= blocks - 1:
                yield window
                window = _Window()
    yield window


class _Side:
    """The blocks of one version that the current window needs."""

    def __init__(self, reading: Reading) -> None:
        self.reading = reading
        reading.later_bytes = reading.layout.size
        self.blocks: Mapping[int, memoryview] = {}

    async def load(self, numbers: set[int], copies: Sequence[Copy]) -> None:
        self.blocks = blocks = {n: memoryview(bytes(data)) for n, data in self.blocks.items() if n in numbers}
        if await self.reading.blocks(numbers - blocks.keys(), blocks.__setitem__, copies):
            raise NotRetainedError("no copy and no retained steps give all blocks of both versions")

    def read(self, extent: Extent) -> Bytes:
        """Return a copy of an extent."""
        first, *others = (self.blocks[number] for number in blocks_of([extent], self.reading.layout))
        first = first[extent[1] % BLOCK_BYTES :][: extent[2]]
        parts = first, *(each[: extent[2] - len(first)] for each in others)
        return np.concatenate([np.frombuffer(part, np.uint8) for part in parts])


class RollbackStep:
    """One attempt to publish the version `target` as a step from the latest one. `copies` are local copies of any."""

    def __init__(
        self,
        context: PublishContext,
        reserved: Reservation,
        reader: VersionReader,
        target: bytes,
        copies: Sequence[Copy],
    ) -> None:
        self._context = context
        self._reserved = reserved
        self._reader = reader
        self._target = target
        self._latest = context.driver.swarm.gossip.head_digest(reserved.stream) or b""
        self._copies = copies
        self._lock = threading.Lock()
        self._chunks: list[tuple[bytes, int]] = []
        self._announcer = Announcer(context, reserved.key)
        self._changed = 0
        self._is_committed = False

    async def publish(self, label: str) -> PublishResult:
        """Make the version, as a step from the newest one that hosts can get. They cannot read this node's pins.

        Raises NotRetainedError if there is none or either version cannot be read, and StorageError.
        """
        began_s, reader, stream = time.monotonic(), self._reader, self._reserved.stream
        if (source := Holdings.of(self._context.driver.swarm, stream).newest()) is None:
            raise NotRetainedError("no connected node has a version from which a step could lead")
        parent = await reader.patches.patch_to(source.target)
        epoch, hosted = self._reserved.open_stream(), hosted_versions(self._context.driver.swarm.presence, stream)
        if parent.epoch != epoch and parent.target not in hosted:
            raise NotRetainedError("the latest version is of an earlier epoch, and no host has it")
        try:
            async with reader.reading(parent.target) as old, reader.reading(self._target) as new:
                original = await reader.patches.patch_to(self._target)
                opening = await self._opening(parent, epoch, new.layout)
                sums = await asyncio.to_thread(read_sums, self._context.store, original)
                await self._encode(opening, _Side(old), _Side(new))
            patch = await finish(self._commit(opening, original, new.digests, sums, label))
        finally:
            if not self._is_committed:
                await finish(asyncio.to_thread(self._announcer.discard, dict(self._chunks)))
        elements = sum(8 * each.size // BITS[each.kind] for file in new.layout.files for each in file.regions)
        return PublishResult(
            stream=stream,
            epoch=patch.epoch,
            version=patch.version,
            label=label,
            manifest=patch.target.hex(),
            changed_fraction=self._changed / max(elements, 1),
            changed_elements=self._changed,
            full_bytes=opening.size,
            patch_bytes=size_of(patch),
            ratio=opening.size / size_of(patch) if self._chunks else 0.0,
            chunks=len(self._chunks),
            seconds={"total": time.monotonic() - began_s},
        )

    async def _opening(self, parent: Transition, epoch: int, layout: Layout) -> Opening:
        driver, stream, blob = self._context.driver, parent.stream, parent.parts[0].layout
        if blob.root != layout.root():
            blob = await finish(asyncio.to_thread(self._announcer.keep_blob, layout.encode()))
        nodes = driver.swarm.presence.assignable(stream)
        roster = assign_relays(nodes, driver.node, None, newcomers(nodes, stream, driver.node))
        part, version = OpeningPart(driver.node, secrets.token_bytes(32), 0, blob), self._reserved.version
        return Opening(stream, epoch, version, parent.target, secrets.token_bytes(16), layout.size, (part,), roster)

    async def _encode(self, opening: Opening, old: _Side, new: _Side) -> None:
        context, sealer, blocks = self._context, ChunkSealer(opening, 0), self._reader.window_blocks
        guess = opening.stream, opening.size, FIRST_PATCH_SHARE
        _, chunk_bytes = context.sizes_for(*guess, [len(site.borders) for site in opening.roster])
        options, chunk_bytes = context.codec_for(*guess), min(max(chunk_bytes, MIN_PIECE_BYTES), MAX_CONTENTS)
        threads = max(1, min(context.threads, blocks // _THREAD_BLOCKS))
        builders = [ChunkBuilder(options, chunk_bytes) for _ in range(threads)]

        def encode(pieces: Sequence[_Piece], thread: int) -> None:
            for piece in pieces[len(pieces) * thread // threads : len(pieces) * (thread + 1) // threads]:
                _add(builders[thread], piece, old, new)
                self._keep(sealer, builders[thread].take())

        windows = _windows(old.reading.layout, new.reading.layout, blocks)
        while window := await finish(asyncio.to_thread(next, windows, None)):
            await old.load(window.old, self._copies)
            await new.load(window.new, [*self._copies, Copy.of_blocks(opening.source, old.blocks, old.reading.layout)])
            await finish(asyncio.to_thread(for_each, partial(encode, window.pieces), range(threads), threads))
        for builder in builders:
            await finish(asyncio.to_thread(self._keep, sealer, builder.take(flush=True)))

    def _keep(self, sealer: ChunkSealer, chunks: Sequence[EncodedChunk]) -> None:
        for chunk in chunks:
            with self._lock:
                if len(self._chunks) >= MAX_CHUNKS:
                    raise StorageError(f"the rollback needs more than {MAX_CHUNKS} chunks")
                sealed = sealer.seal(len(self._chunks), chunk.data)
                self._chunks.append((self._context.store.add(sealed), len(sealed)))
                self._changed += chunk.changed

    async def _commit(
        self, opening: Opening, original: Transition, digests: bytes, sums: bytes, label: str
    ) -> Transition:
        context, (own,), announcer = self._context, opening.parts, self._announcer
        table = await asyncio.to_thread(announcer.keep_blob, digests, sums)
        parts = (await asyncio.to_thread(announcer.part, own, self._chunks, table),)
        version, roots = (opening.stream, opening.epoch, opening.version), (ManifestPart(own.layout.root, table.root),)
        manifest = Manifest(*version, self._latest, opening.attempt, label, opening.size, roots)
        ends = opening.source, announcer.digest(manifest)
        patch = Transition(*version, Route.STEP, *ends, opening.attempt, parts, leaf_sum=original.leaf_sum)
        persist = partial(context.commit_without_slot, patch.stream, Mark(patch.epoch, patch.version, patch.target))
        await announcer.commit(manifest, [patch], persist, opening=opening)
        self._is_committed = True
        return patch


def _add(builder: ChunkBuilder, piece: _Piece, old: _Side, new: _Side) -> None:
    """Encode a piece, and check that its records give its bytes."""
    before, after, first = (
        old.read(piece.old) if piece.old else None,
        new.read(piece.new),
        piece.new[1] - piece.placed.offset,
    )
    result = np.zeros_like(after) if before is None else before.copy()
    for trial in builder.add([Span(piece.placed.number, piece.placed.region.kind, first, before, after)]):
        apply_chunk(trial.data, lambda _region, offset, size: result[offset - first :][:size])
    if not np.array_equal(result, after):
        raise StorageError(f"{new.reading.layout.files[piece.placed.file].path}: a chunk does not decode to its bytes")
