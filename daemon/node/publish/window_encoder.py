"""Encode a patch on a node that has a copy of neither of its versions.

Both pass through memory a window at a time, as verified blocks from `VersionReader`. Every record is decoded again
before its chunk is kept.
"""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Final

import numpy as np

from ....protocol.codec.chunk import ChunkBuilder, EncodedChunk, Span, apply_chunk
from ....protocol.swarm.patch_state import MAX_CHUNKS
from ....protocol.wire.encryption import ChunkSealer
from ....protocol.wire.layout import BLOCK_BYTES, Layout, Placed, match_regions
from ....protocol.wire.manifest import (
    Opening,
)
from ....storage.checkpoint.mapped_files import Bytes, RegionTable
from ....storage.errors import NotRetainedError, StorageError
from ....storage.parallel import for_each
from ....storage.patch.encoder import MAX_CONTENTS, MIN_PIECE_BYTES
from ....storage.patch.replay import Extent
from ...runtime.threads import finish
from ..replica.copies import Copy, blocks_of
from ..replica.version_reader import Reading
from .context import PublishContext
from .version_encoder import FIRST_PATCH_SHARE

_THREAD_BLOCKS: Final = 8
"""A window gets one thread for each so many blocks, since every thread leaves its last chunk partly filled."""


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
        self.blocks: Mapping[int, memoryview] = {}

    async def load(self, numbers: set[int], copies: Sequence[Copy]) -> None:
        self.blocks = blocks = {n: memoryview(bytes(data)) for n, data in self.blocks.items() if n in numbers}
        if await self.reading.blocks(numbers - blocks.keys(), blocks.__setitem__, copies):
            raise NotRetainedError(
                "some blocks of a version cannot be made from any reachable copy and the retained patches"
            )

    def read(self, extent: Extent) -> Bytes:
        """Return a copy of an extent."""
        first, *others = (self.blocks[number] for number in blocks_of([extent], self.reading.layout))
        first = first[extent[1] % BLOCK_BYTES :][: extent[2]]
        parts = first, *(each[: extent[2] - len(first)] for each in others)
        return np.concatenate([np.frombuffer(part, np.uint8) for part in parts])


class WindowEncoder:
    """Encodes one patch. `keep` takes each encrypted chunk, in a thread, and returns its name."""

    def __init__(self, context: PublishContext, window_blocks: int, keep: Callable[[memoryview], bytes]) -> None:
        self._context = context
        self._window_blocks = window_blocks
        self._store = keep
        self._lock = threading.Lock()
        self.chunks: list[tuple[bytes, int]] = []
        self.changed = 0

    async def encode(
        self,
        opening: Opening,
        source: Reading | None,
        target: Reading,
        copies: Sequence[Copy] = (),
        *,
        drain: Callable[[], Awaitable[None]] | None = None,
    ) -> None:
        """Encode an incremental patch, or a snapshot without a `source`. Raises NotRetainedError and StorageError.

        `copies` are local copies of any versions. `drain` is awaited after each window.
        """
        old, new = _Side(source) if source else None, _Side(target)
        context, sealer, blocks = self._context, ChunkSealer(opening, 0), self._window_blocks
        guess = opening.stream, opening.size, FIRST_PATCH_SHARE if source else 1.0
        _, chunk_bytes = context.sizes_for(*guess, [len(site.borders) for site in opening.roster])
        options, chunk_bytes = context.codec_for(*guess), min(max(chunk_bytes, MIN_PIECE_BYTES), MAX_CONTENTS)
        threads = max(1, min(context.threads, blocks // _THREAD_BLOCKS))
        builders = [ChunkBuilder(options, chunk_bytes) for _ in range(threads)]

        def encode(pieces: Sequence[_Piece], thread: int) -> None:
            for piece in pieces[len(pieces) * thread // threads : len(pieces) * (thread + 1) // threads]:
                _add(builders[thread], piece, old, new)
                self._keep(sealer, builders[thread].take())

        windows = _windows(source.layout if source else Layout(()), target.layout, blocks)
        while window := await finish(asyncio.to_thread(next, windows, None)):
            near = list(copies)
            if old is not None:
                await old.load(window.old, copies)
                near.append(Copy.of_blocks(opening.source, old.blocks, old.reading.layout))
            await new.load(window.new, near)
            await finish(asyncio.to_thread(for_each, partial(encode, window.pieces), range(threads), threads))
            if drain is not None:
                await drain()
        for builder in builders:
            await finish(asyncio.to_thread(self._keep, sealer, builder.take(flush=True)))

    def _keep(self, sealer: ChunkSealer, chunks: Sequence[EncodedChunk]) -> None:
        for chunk in chunks:
            with self._lock:
                if len(self.chunks) >= MAX_CHUNKS:
                    raise StorageError(f"the patch needs more than {MAX_CHUNKS} chunks")
                sealed = sealer.seal(len(self.chunks), chunk.data)
                self.chunks.append((self._store(sealed), len(sealed)))
                self.changed += chunk.changed


def _add(builder: ChunkBuilder, piece: _Piece, old: _Side | None, new: _Side) -> None:
    """Encode a piece, and check that its records give its bytes."""
    before, after, first = (
        old.read(piece.old) if old and piece.old else None,
        new.read(piece.new),
        piece.new[1] - piece.placed.offset,
    )
    result = np.zeros_like(after) if before is None else before.copy()
    for trial in builder.add([Span(piece.placed.number, piece.placed.region.kind, first, before, after)]):
        apply_chunk(trial.data, lambda _region, offset, size: result[offset - first :][:size])
    if not np.array_equal(result, after):
        raise StorageError(
            f"{new.reading.layout.files[piece.placed.file].path}: "
            "a chunk does not decode to the bytes that were encoded"
        )
