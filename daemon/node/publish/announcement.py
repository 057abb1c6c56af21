"""Sign a stream's announcements, manifests and patch records, make them durable, and gossip them.

Ordinary publishes, sharded publishes, rollbacks and background snapshots all go through this module. A patch is signed
only after its chunks on this node are durable, and no record is gossiped before it is durable itself. So a head never
forgets what it has signed, and never lacks the bytes. A version is signed only after its number is claimed.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Sequence
from typing import Final, TypeVar

import structlog
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from ....protocol.ids import digest, short
from ....protocol.wire.encryption import INDEX_ENTRY, index_entries
from ....protocol.wire.manifest import (
    BlobRef,
    Header,
    Manifest,
    Opening,
    OpeningPart,
    Subject,
    Transition,
    TransitionPart,
)
from ....protocol.wire.messages import ObjectKind
from ....protocol.wire.serialization import pack
from ....storage.errors import StorageError
from ...errors import UnreachableError
from ..replica.building.patch_reader import read_blob
from .context import PublishContext, Signed, signed

_log: Final = structlog.get_logger(__name__)

_KINDS: Final = {
    Opening: (ObjectKind.OPENING, Subject.OPENING),
    Manifest: (ObjectKind.MANIFEST, Subject.MANIFEST),
    Transition: (ObjectKind.TRANSITION, Subject.TRANSITION),
}

T = TypeVar("T")
Record = Opening | Manifest | Transition


class Announcer:
    """Signs and announces records with a stream's publisher key. `keep_blob` and `part` may run in a thread."""

    def __init__(self, context: PublishContext, key: Ed25519PrivateKey) -> None:
        self._context = context
        self._key = key
        self._unsigned: list[bytes] = []
        self._failed: list[bytes] = []  # records of a failed publish that the catalog may still hold

    def keep_blob(self, data: bytes, trailer: bytes = b"") -> BlobRef:
        """Store a metadata blob for the next patch."""
        ref = self._context.keep_blob(data, sync=False, trailer=trailer)
        self._unsigned += [name for name, _ in ref.chunks]
        return ref

    def part(self, own: OpeningPart, chunks: Sequence[tuple[bytes, int]], digests: BlobRef) -> TransitionPart:
        """Store the index of these (name, size) chunks, and describe them as a part of the next patch."""
        index = self.keep_blob(b"".join(INDEX_ENTRY.pack(*each) for each in chunks))
        size_bytes = sum(size for _, size in chunks)
        return TransitionPart(own.node, own.key, own.first, len(chunks), size_bytes, own.layout, digests, index)

    def discard(self, chunks: Iterable[bytes] = ()) -> None:
        """Delete the blobs and the data `chunks` of a patch that was not signed. This blocks."""
        names, self._unsigned = [*self._unsigned, *chunks], []
        for name in names:
            try:
                self._context.store.remove(name)
            except (StorageError, OSError) as error:  # the caller reports the first error
                _log.warning("cannot remove a chunk of an aborted publish", chunk=short(name), reason=str(error))
        if self._failed:  # a full disk has room for that only now
            self._forget()

    def digest(self, manifest: Manifest) -> bytes:
        """Return the digest by which patches name a version. Nothing is signed before its number is claimed."""
        return digest(manifest.domain + pack(manifest))

    def sign(self, *records: Record) -> list[Signed]:
        """Return the records' signed headers, then the signed records. Peers drop a record whose header they lack."""
        headers, bodies = [], []
        for record in records:
            kind, subject = _KINDS[type(record)]
            bodies.append(signed(kind, record, self._key))
            header = Header.of(subject, record, bodies[-1][1])
            headers.append(signed(ObjectKind.HEADER, header, self._key))
        return headers + bodies

    async def announce(self, record: Opening | Transition) -> None:
        """Announce a record that promises no new chunks: a publish that has begun, or the renewal of a base."""
        await self._context.store_and_announce(self.sign(record))

    async def add(self, patch: Transition) -> None:
        """Add another patch to a version that exists. The caller shields this call from cancellation."""
        await self._publish([patch], self._context.catalog.put_objects)

    async def commit(
        self,
        manifest: Manifest,
        patches: list[Transition],
        persist: Callable[[list[Signed]], T],
        *,
        opening: Opening | None = None,
    ) -> T:
        """Create a version, and return what `persist` returns. The caller shields this call from cancellation.

        `persist` runs in a thread and makes the signed records durable. If it raises, the records are removed again
        and nothing is announced. `opening` is given if it has not been announced yet.
        """
        await self._context.driver.fence.claim(manifest.stream, manifest.epoch, manifest.version)
        newest = self._context.driver.view.records.head_header(manifest.stream)
        if newest and (newest.epoch, newest.version) >= (manifest.epoch, manifest.version):
            raise UnreachableError(
                f"this head has just learned that version {newest.version} of {manifest.stream} was signed already",
                remedy="publish again",
            )
        result = await self._publish([manifest, *patches], persist, opening)
        name, parts = short(patches[0].target), len(manifest.parts)
        _log.info("published", stream=manifest.stream, version=manifest.version, manifest=name, parts=parts)
        return result

    async def _publish(
        self, records: list[Record], persist: Callable[[list[Signed]], T], opening: Opening | None = None
    ) -> T:
        def sign_and_persist() -> tuple[list[Signed], T]:
            self._context.store.sync(self._own_chunks(each for each in records if isinstance(each, Transition)))
            objects = (self.sign(opening) if opening else []) + self.sign(*records)
            try:
                return objects, persist(objects)
            except BaseException:
                self._failed += [name for _, name, _ in objects]
                self._forget()
                raise

        objects, result = await asyncio.to_thread(sign_and_persist)
        self._unsigned = []
        for kind, _, data in objects:
            self._context.driver.publish(kind, data)
        return result

    def _own_chunks(self, patches: Iterable[Transition]) -> list[bytes]:
        """Return the names of all metadata of some patches, and of this node's data. Trainer nodes sync their own."""
        entries: list[tuple[bytes, int]] = []
        for part in (part for patch in patches for part in patch.parts):
            entries += [entry for blob in part.blobs for entry in blob.chunks]
            if part.node == self._context.driver.node:
                entries += index_entries(read_blob(self._context.store, part.index))
        return list(dict(entries))

    def _forget(self) -> None:
        """Keep a restart from finding a version whose publish was reported as failed."""
        try:
            self._context.catalog.forget(self._failed, durable=True)
            self._failed = []
        except (StorageError, OSError) as error:
            _log.error("cannot remove a failed version from the catalog", reason=str(error))
