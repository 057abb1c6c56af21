"""Read and decrypt a patch's metadata and chunks from the chunk store. The functions block."""

from __future__ import annotations

import asyncio
from bisect import bisect_right
from collections.abc import Callable, Iterable, Iterator
from functools import cache, partial
from typing import TypeVar

from .....protocol.bitmap import iterate
from .....protocol.errors import SealError
from .....protocol.ids import short
from .....protocol.wire.encryption import ChunkSealer, index_entries, open_blob, open_trailer
from .....protocol.wire.layout import Layout, Role, decode_layout, known_layout
from .....protocol.wire.manifest import BlobRef, Opening, Transition
from .....storage.chunk_store import ChunkStore
from .....storage.errors import ChunkCorruptError, ChunkMissingError, LoadInFullError
from .....storage.patch.tensor_delta import tensor_regions
from .....storage.slots.partial_copy import first_blocks
from .....storage.verify import DIGEST_BYTES
from ...net.view import View

T = TypeVar("T")

Chunk = Callable[[], memoryview]
"""Reads and decrypts one chunk."""


def read_blob(store: ChunkStore, ref: BlobRef) -> bytes:
    """Return the metadata blob that `ref` names. Raises ChunkMissingError, ChunkCorruptError or SealError."""
    return open_blob(ref, [store.get(name) for name, _ in ref.chunks])


def read_layout(store: ChunkStore, transition: Opening | Transition) -> Layout:
    """Return the layout that a patch leads to, joining its parts in order. Also raises LayoutError."""
    layouts = [
        known_layout(part.layout.root) or decode_layout(read_blob(store, part.layout)) for part in transition.parts
    ]
    layouts = [each for each in layouts if each.files]
    return layouts[0] if len(layouts) == 1 else Layout(tuple(file for each in layouts for file in each.files))


def read_digests(store: ChunkStore, transition: Transition) -> bytes:
    """Return the digest table of the version that a patch leads to: 32 bytes per block."""
    return b"".join(read_blob(store, part.digests) for part in transition.parts)


def read_sums(store: ChunkStore, transition: Transition) -> bytes:
    """Return the element sums of the version that a patch leads to, or nothing if its publisher signed none.

    Each region of the layout has 8 little-endian bytes, which are zero unless it is a tensor.
    """
    ref = transition.parts[0].digests
    return open_trailer(ref, [store.get(name) for name, _ in ref.chunks])


def chunk_names(store: ChunkStore, transition: Transition) -> list[bytes]:
    """Return the names of all metadata and data chunks of a patch."""
    names = [name for part in transition.parts for ref in part.blobs for name, _ in ref.chunks]
    for part in transition.parts:
        names += [name for name, _ in index_entries(read_blob(store, part.index))]
    return names


def chunk_readers(store: ChunkStore, transition: Transition, applied: int = 0) -> Iterator[Chunk]:
    """Yield a function per chunk that reads and decrypts it, skipping the ordinals in the bitmap `applied`.

    The function raises SealError for a chunk that belongs elsewhere.
    """
    skipped = set(iterate(applied))
    for number, part in enumerate(transition.parts):
        sealer = ChunkSealer(transition, number)
        for ordinal, (name, _) in enumerate(index_entries(read_blob(store, part.index)), part.first):
            if ordinal not in skipped:
                yield _reader(store, sealer, ordinal, name)


def chunk_openers(store: ChunkStore, of: Opening | Transition, chunks: Iterable[tuple[int, bytes]]) -> Iterator[Chunk]:
    """The same as `chunk_readers`, for some (ordinal, name) chunks of a patch whose index may be incomplete."""
    firsts, sealer = [part.first for part in of.parts], cache(partial(ChunkSealer, of))
    for ordinal, name in chunks:
        yield _reader(store, sealer(bisect_right(firsts, ordinal) - 1), ordinal, name)


def _reader(store: ChunkStore, sealer: ChunkSealer, ordinal: int, name: bytes) -> Chunk:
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


def _side_files(layout: Layout) -> dict[str, slice]:
    """Return each file that is not a safetensors file, with its part of the digest table."""
    starts = [DIGEST_BYTES * number for number in first_blocks(layout)]
    return {
        file.path: slice(*starts[number : number + 2])
        for number, file in enumerate(layout.files)
        if not any(region.role is Role.HEADER for region in file.regions)
    }


def _side_digests(first: Layout, store: ChunkStore, patch: Transition) -> dict[str, bytes] | None:
    """Return the digests of those files in a patch's version, or None if it has other tensors than `first`."""
    layout = read_layout(store, patch)
    try:
        tensor_regions(first, layout)
    except LoadInFullError:
        return None
    files = layout.derived(_side_files)
    digests = read_digests(store, patch) if files else b""
    return {path: digests[own] for path, own in files.items()}


class MetadataReader:
    """Reads the digest tables and layouts of one stream's versions, off the event loop."""

    def __init__(self, stream: str, view: View, store: ChunkStore) -> None:
        self._stream = stream
        self._view = view
        self._store = store

    async def digests_of(self, manifest: bytes) -> bytes | None:
        """Return a version's digest table, or None if it is not stored."""
        return await self._read(manifest, read_digests)

    def engine_settings(self, manifest: bytes) -> str:
        """Return a version's declared engine settings, or the latest version's if it has left the gossip window."""
        return self._view.engine_settings(self._stream, manifest)

    def format_name(self, manifest: bytes) -> str:
        """Return the name of a version's format, or ""."""
        return self._view.format_name(self._stream, manifest)

    async def layout_of(self, manifest: bytes) -> Layout | None:
        """Return a version's layout, or None if it is not stored."""
        return await self._read(manifest, read_layout)

    async def changed_side_files(self, layout: Layout, before: bytes, after: bytes) -> list[str] | None:
        """Return the files without tensors that differ between two versions, or that only one of them has.

        `layout` is that of the first. Returns None if the second has other tensors, or if metadata is not stored.
        """
        old, new = [await self._read(each, partial(_side_digests, layout)) for each in (before, after)]
        return None if old is None or new is None else sorted({path for path, _ in old.items() ^ new.items()})

    async def _read(self, manifest: bytes, read: Callable[[ChunkStore, Transition], T]) -> T | None:
        transition = self._view.transition_to(self._stream, manifest)
        try:
            return None if transition is None else await asyncio.to_thread(read, self._store, transition)
        except (ChunkMissingError, ChunkCorruptError):
            return None
