"""Read and decrypt a patch's metadata and chunks from the chunk store. The functions block."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from typing import TypeVar

from ...protocol.bitmap import iterate
from ...protocol.errors import SealError
from ...protocol.ids import short
from ...protocol.wire.encryption import ChunkSealer, index_entries, open_blob
from ...protocol.wire.layout import Layout, decode_layout, known_layout
from ...protocol.wire.manifest import BlobRef, Opening, Transition
from ...storage.chunk_store import ChunkStore
from ...storage.errors import ChunkCorruptError, ChunkMissingError
from ..net.view import View

T = TypeVar("T")


def read_blob(store: ChunkStore, ref: BlobRef) -> bytes:
    """The list that `ref` names. Raises ChunkMissingError, ChunkCorruptError, SealError."""
    return open_blob(ref, [store.get(name) for name, _ in ref.chunks])


def read_layout(store: ChunkStore, transition: Opening | Transition) -> Layout:
    """The layout that a transition leads to: that of all its parts, in order. Raises LayoutError too."""
    layouts = [
        known_layout(part.layout.root) or decode_layout(read_blob(store, part.layout)) for part in transition.parts
    ]
    layouts = [each for each in layouts if each.files]
    return layouts[0] if len(layouts) == 1 else Layout(tuple(file for each in layouts for file in each.files))


def read_digests(store: ChunkStore, transition: Transition) -> bytes:
    """The digest table of the version that a transition leads to: 32 bytes for each block."""
    return b"".join(read_blob(store, part.digests) for part in transition.parts)


def chunk_names(store: ChunkStore, transition: Transition) -> list[bytes]:
    """Names of every chunk of a transition, its lists' included."""
    names = [name for part in transition.parts for ref in part.blobs for name, _ in ref.chunks]
    for part in transition.parts:
        names += [name for name, _ in index_entries(read_blob(store, part.index))]
    return names


def chunk_readers(store: ChunkStore, transition: Transition, applied: int = 0) -> Iterator[Callable[[], memoryview]]:
    """For each chunk a call that gives its opened contents. Raises SealError for a chunk that belongs elsewhere.

    Chunks whose ordinal is in the bitmap `applied` are left out.
    """
    skipped = set(iterate(applied))
    for number, part in enumerate(transition.parts):
        sealer = ChunkSealer(transition, number)
        for ordinal, (name, _) in enumerate(index_entries(read_blob(store, part.index)), part.first):
            if ordinal not in skipped:
                yield _reader(store, sealer, ordinal, name)


def _reader(store: ChunkStore, sealer: ChunkSealer, ordinal: int, name: bytes) -> Callable[[], memoryview]:
    def read() -> memoryview:
        try:
            return sealer.open(ordinal, store.get(name))
        except SealError:
            if store.check(name):
                raise
            raise ChunkCorruptError(
                f"chunk {short(name)} in {store.root} was damaged; removed: fetch it again"
            ) from None

    return read


class MetadataReader:
    """Reads the digest tables and layouts of one stream's versions, off the event loop."""

    def __init__(self, stream: str, view: View, store: ChunkStore) -> None:
        self._stream = stream
        self._view = view
        self._store = store

    async def digests_of(self, manifest: bytes) -> bytes | None:
        """The digest table of a version, None when it is not in the store."""
        return await self._read(manifest, read_digests)

    async def layout_of(self, manifest: bytes) -> Layout | None:
        """The layout of a version, None when it is not in the store."""
        return await self._read(manifest, read_layout)

    async def _read(self, manifest: bytes, read: Callable[[ChunkStore, Transition], T]) -> T | None:
        transition = self._view.transition_to(self._stream, manifest)
        try:
            return None if transition is None else await asyncio.to_thread(read, self._store, transition)
        except (ChunkMissingError, ChunkCorruptError):
            return None
