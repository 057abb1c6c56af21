"""Track which chunks and whole patches the mirror holds of one stream, and delete the chunks that no patch names.

This is independent of what the head stores, since its retention may delete a patch that the mirror still needs.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass

from ....protocol.bitmap import bits_of
from ....protocol.ids import digest
from ....protocol.swarm.patch_state import meta_blobs
from ....protocol.wire.encryption import index_entries, open_blob
from ....protocol.wire.manifest import MirrorRecord, Transition
from ....protocol.wire.mirror_index import chunk_path
from ....storage.errors import StorageError
from ...runtime.request_limit import RequestLimit
from ..publish.context import PublishContext
from . import audit
from .bucket import Bucket, NotThereError, TooLongError

Entry = tuple[bytes, int]
"""A chunk's name and size."""


def metadata_of(patch: Transition) -> list[Entry]:
    """Return a patch's metadata chunks in the order of their numbers."""
    return [entry for blob in meta_blobs(patch) for entry in blob.chunks]


@dataclass(slots=True)
class Table:
    """A patch's data chunks by ordinal, and the bitmap of those that the mirror is not known to hold."""

    patch: Transition
    chunks: Mapping[int, Entry]
    absent: int = 0

    def names(self) -> Iterator[bytes]:
        """Yield the names of all its chunks."""
        return (name for name, _ in (*metadata_of(self.patch), *self.chunks.values()))


class StreamContents:
    """The chunks under one record's prefix. The coroutines raise BucketError, and may run beside each other."""

    def __init__(self, bucket: Bucket, context: PublishContext, record: MirrorRecord, least_requests: int) -> None:
        self.requests = RequestLimit(least_requests, context.memory_limit // 8, failures=lambda: bucket.repeats)
        """Limits concurrent requests. This class measures each request, and its callers wait for their turn."""
        self._bucket = bucket
        self._context = context
        self._record = record
        self._deleting: frozenset[bytes] = frozenset()
        self.sizes: dict[bytes, int] = {}
        self.tables: dict[bytes, Table] = {}
        """The patches whose chunks stay, by publish ID."""
        self.whole: set[bytes] = set()
        self.unnamed: dict[bytes, float] = {}
        """For each chunk that no table lists, the monotonic time since which it has been unlisted."""
        self.listed_s = 0.0

    def has(self, entry: Entry) -> bool:
        """Whether the mirror is known to hold a chunk."""
        return self.sizes.get(entry[0]) == entry[1]

    async def probe(self, entry: Entry) -> bool:
        """Ask the store whether it holds a chunk."""
        name, size = entry
        if name in self._deleting:
            return False
        with self.requests.measuring(0):
            if await self._bucket.size(chunk_path(self._record, name)) != size:
                return False
        self.sizes[name] = size
        return True

    async def put(self, name: bytes, data: bytes) -> bool:
        """Upload a chunk. Returns False, without uploading, while that chunk is being deleted."""
        if name in self._deleting:
            return False
        self.unnamed.pop(name, None)
        with self.requests.measuring(len(data)):
            await self._bucket.put(chunk_path(self._record, name), data, immutable=True)
        self.sizes[name] = len(data)
        return True

    async def track(self, patch: Transition) -> Table | None:
        """Return a patch's table, or None if neither this node nor the mirror has its chunk index."""
        if patch.attempt not in self.tables and (chunks := await self._chunks(patch)) is not None:
            self.add(Table(patch, chunks))
        return self.tables.get(patch.attempt)

    def add(self, table: Table) -> None:
        """Keep a patch's chunks from now on."""
        self.tables[table.patch.attempt] = table
        for name in table.names():
            self.unnamed.pop(name, None)
        self.count(table)

    def count(self, table: Table) -> None:
        """Work out which of a patch's chunks the mirror lacks."""
        table.absent = bits_of(ordinal for ordinal, entry in table.chunks.items() if not self.has(entry))
        if table.absent or not all(map(self.has, metadata_of(table.patch))):
            self.whole.discard(table.patch.attempt)
        else:
            self.whole.add(table.patch.attempt)

    def keep_only(self, attempts: Iterable[bytes]) -> None:
        """Stop tracking all other patches."""
        if gone := self.tables.keys() - attempts:
            self.whole -= gone
            names = {name for attempt in gone for name in self.tables.pop(attempt).names() if name in self.sizes}
            names.difference_update(name for each in self.tables.values() for name, _ in metadata_of(each.patch))
            self.unnamed |= dict.fromkeys(sorted(names), time.monotonic())

    async def compare(self) -> tuple[int, int | None]:
        """List the mirror and update the records. Returns how many needed chunks vanished, and the index's size."""
        expected, stale = dict(self.sizes), {*self.unnamed, *self._deleting}
        found = await audit.list_contents(self._bucket, self._record, is_urgent=not self.listed_s)
        self.listed_s = time.monotonic()
        changed = [name for name, size in expected.items() if found.chunks.get(name) != size and name in self.sizes]
        for name in changed:
            del self.sizes[name]
        unknown = found.chunks.keys() - expected.keys() - stale - self.sizes.keys()
        self.sizes |= {name: found.chunks[name] for name in unknown}
        others = self.sizes.keys() - self.unnamed.keys()
        for attempt, table in self.tables.items():
            others.difference_update(table.names())
            if changed or attempt not in self.whole:
                self.count(table)
        self.unnamed |= dict.fromkeys(sorted(others), self.listed_s)
        return sum(name not in self.unnamed for name in changed), found.index_bytes

    async def delete_unnamed(self, grace_s: float) -> None:
        """Delete the chunks that no table has named for `grace_s`."""
        now_s = time.monotonic()
        if names := [name for name, since_s in self.unnamed.items() if now_s - since_s >= grace_s]:
            await self.delete(names)

    async def delete(self, names: list[bytes]) -> None:
        """Delete chunks that no table names."""
        self._deleting |= frozenset(names)
        try:
            for name in names:
                self.sizes.pop(name, None)
            await self._context.driver.fence.check()  # they may be the chunks of a new head
            await self._bucket.delete(chunk_path(self._record, name) for name in names)
            for name in names:
                self.unnamed.pop(name, None)
        finally:
            self._deleting -= frozenset(names)

    async def _chunks(self, patch: Transition) -> Mapping[int, Entry] | None:
        state = self._context.driver.view.patches.get(patch.attempt)
        if state is not None and state.named == state.expected():
            return state.chunks
        chunks: dict[int, Entry] = {}
        for part in (part for part in patch.parts if part.count):
            pieces = [await self._read(entry) for entry in part.index.chunks]
            if not all(pieces):
                return None
            data = await asyncio.to_thread(open_blob, part.index, pieces)
            chunks.update(enumerate(index_entries(data), part.first))
        return chunks

    async def _read(self, entry: Entry) -> bytes:
        """Return a chunk from the local store or the mirror, or b"" if neither has it intact."""
        (name, size), store = entry, self._context.store
        if store.has(name):
            with contextlib.suppress(StorageError, OSError):
                return await asyncio.to_thread(store.get, name)
        if self.has(entry):
            with contextlib.suppress(NotThereError, TooLongError), self.requests.measuring(size):
                got = await self._bucket.get(chunk_path(self._record, name), size)
                if got is not None and digest(got.data) == name:
                    return got.data
            self.sizes.pop(name, None)
        return b""
