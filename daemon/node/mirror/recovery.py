"""Read and write the recovery objects, through which any backup of the head finds and opens its streams."""

from __future__ import annotations

import contextlib
import re
from typing import Final

from ....protocol.errors import ProtocolError
from ....protocol.wire.manifest import Header, MirrorRecord
from ....protocol.wire.messages import ObjectKind
from ....protocol.wire.signatures import peek, verify
from ..net.driver import SwarmDriver
from .bucket import Bucket, TooLongError
from .recovery_format import (
    MAX_RECOVERY_BYTES,
    Recovery,
    open_recovery,
    recovery_folder,
    recovery_path,
    seal_recovery,
)

_PLACE: Final = re.compile("[0-9a-f]{32}")


class RecoveryObjects:
    """The recovery objects of this node's cluster. The coroutines raise BucketError."""

    def __init__(self, bucket: Bucket, driver: SwarmDriver) -> None:
        self._bucket = bucket
        self._driver = driver
        self._gossip = driver.view.records
        self._identity = driver.identity
        self._stored: dict[bytes, tuple[Recovery, int]] = {}  # with its size, by place
        self._written_for: dict[bytes, object] = {}
        self._damaged: dict[bytes, str] = {}

    async def read(self) -> None:
        """Learn the streams, revocations and mirror records of all objects that this home's keys open."""
        own, damaged = self._identity, dict[bytes, str]()
        names = await self._bucket.sizes(recovery_folder(own.ca_public_key))
        for place in sorted(bytes.fromhex(name) for name in names if _PLACE.fullmatch(name)):
            try:
                got = await self._bucket.get(self._path(place), MAX_RECOVERY_BYTES)
                if got and (found := open_recovery(got.data, place, filter(None, (own.node_key, own.ca_key)))):
                    self._stored[place] = found, len(got.data)
            except (ProtocolError, TooLongError) as error:
                damaged[place] = f"{self._bucket.url}/{self._path(place)} is damaged: {error}"
        self._damaged = damaged
        self._driver.learn(sorted({each for found, _ in self._stored.values() for each in found.objects}))
        for stream, record in self._gossip.mirrors.items():
            if (stored := self._stored.get(record.place)) and (order := self._order(stream, stored[0].latest)):
                known = self._gossip.head_header(stream)
                if known is None or (known.epoch, known.version) < order:
                    self._driver.signed_before[stream] = max(order, self._driver.signed_before.get(stream, order))

    def unreadable(self) -> list[str]:
        """Name the damaged objects that may hide a stream."""
        known = {record.place for record in self._gossip.mirrors.values()}
        return [what for place, what in self._damaged.items() if place not in known]

    def records(self, place: bytes) -> list[MirrorRecord]:
        """Return the records under which the index at `place` may be encrypted."""
        records: list[MirrorRecord] = []
        if stored := self._stored.get(place):
            records += filter(None, [stored[0].earlier])
            with contextlib.suppress(ProtocolError):
                records += [peek(data, MirrorRecord) for kind, data in stored[0].objects if kind is ObjectKind.MIRROR]
        return records

    async def write(self, record: MirrorRecord, earlier: MirrorRecord | None = None) -> None:
        """Bring a stream's object up to date. That of a deleted stream stays, so that no head uses its epoch again."""
        gossip, own, stream, place = self._gossip, self._identity, record.stream, record.place
        header = gossip.head_header(stream)
        state = record, earlier, header, gossip.deleted.get(stream)
        if self._written_for.get(place) == state:
            return
        words = gossip.words_for(stream, {header.digest} if header else set())
        objects = [each for each in words if each[0] in (ObjectKind.STREAM, ObjectKind.REVOCATION)]
        mirrors = (each for each in gossip.introductions() if each[0] is ObjectKind.MIRROR)
        objects += [each for each in mirrors if peek(each[1], MirrorRecord) == record]
        stored, size_bytes = self._stored.get(place, (None, 0))
        headers = [stored.latest if stored else b"", *(data for kind, data in words if kind is ObjectKind.HEADER)]
        latest = max(b"", *headers, key=lambda each: self._order(stream, each) or (0, 0))
        recovery = Recovery(own.node_id, tuple(objects), earlier, latest)
        if recovery != stored or not size_bytes:
            sealed = seal_recovery(recovery, place, (own.node_public_key, own.ca_public_key))
            await self._driver.fence.put(self._bucket, self._path(place), sealed)
            self._stored[place] = recovery, len(sealed)
            self._damaged.pop(place, None)
        self._written_for[place] = state

    async def audit(self, place: bytes) -> None:
        """Have the next `write` replace an object that has vanished or was truncated."""
        if (stored := self._stored.get(place)) and await self._bucket.size(self._path(place)) != stored[1]:
            self._stored[place] = self._stored[place][0], 0
            self._written_for.pop(place, None)

    def _order(self, stream: str, signed_header: bytes) -> tuple[int, int] | None:
        with contextlib.suppress(ProtocolError):
            key = self._gossip.publisher(stream, peek(signed_header, Header).epoch)
            if (header := verify(signed_header, Header, key or b"")).stream == stream:
                return header.epoch, header.version
        return None

    def _path(self, place: bytes) -> str:
        return recovery_path(self._identity.ca_public_key, place)
