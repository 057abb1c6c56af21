"""Sign a stream's openings, manifests and patch records, make them durable, and gossip them.

Ordinary publishes, sharded publishes and background snapshots all go through this module. No record is gossiped before
it is durable, so a head never forgets what it has signed.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Final, TypeVar

import structlog
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from ...protocol.ids import short
from ...protocol.wire.manifest import Header, Manifest, Opening, Subject, Transition
from ...protocol.wire.messages import ObjectKind
from ...storage.errors import StorageError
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
    """Signs and announces records with a stream's publisher key."""

    def __init__(self, context: PublishContext, key: Ed25519PrivateKey) -> None:
        self._context = context
        self._key = key

    def digest(self, manifest: Manifest) -> bytes:
        """Return the digest by which patches name a version."""
        return signed(ObjectKind.MANIFEST, manifest, self._key)[1]

    def sign(self, *records: Record) -> list[Signed]:
        """Return the records' signed headers, then the signed records. Peers drop a record whose header they lack."""
        headers, bodies = [], []
        for record in records:
            kind, subject = _KINDS[type(record)]
            bodies.append(signed(kind, record, self._key))
            header = Header(subject, record.stream, record.epoch, record.version, bodies[-1][1])
            headers.append(signed(ObjectKind.HEADER, header, self._key))
        return headers + bodies

    def announce(self, record: Opening | Transition) -> None:
        """Announce a publish that has begun, or another patch to a version that exists."""
        self._context.announce(self.sign(record))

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

        def sign_and_persist() -> tuple[list[Signed], T]:
            objects = (self.sign(opening) if opening else []) + self.sign(manifest, *patches)
            try:
                return objects, persist(objects)
            except BaseException:
                self._forget(objects, manifest)
                raise

        objects, result = await asyncio.to_thread(sign_and_persist)
        for kind, _, data in objects:
            self._context.driver.publish(kind, data)
        name, parts = short(patches[0].target), len(manifest.parts)
        _log.info("published", stream=manifest.stream, version=manifest.version, manifest=name, parts=parts)
        return result

    def _forget(self, objects: list[Signed], manifest: Manifest) -> None:
        """Keep a restart from finding a version whose publish was reported as failed."""
        try:
            self._context.catalog.forget([name for _, name, _ in objects], durable=True)
        except (StorageError, OSError) as error:
            _log.error("cannot remove a failed version from the catalog", version=manifest.version, reason=str(error))
