"""Copy the publisher's streams to the mirror in the background, and say why one is behind.

The writer reads the mirror before it changes anything, because the home may come from a backup. Then one task uploads,
another lists and deletes, and a third encodes the snapshots that nobody has, so that no version waits for those.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import Awaitable, Callable
from typing import Final

import structlog
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from ....protocol.backoff import doubled
from ....protocol.chain.bootstrap_chain import bootstrap_chain
from ....protocol.chain.snapshot_policy import size_of
from ....protocol.errors import ProtocolError
from ....protocol.wire.manifest import MirrorRecord, Route
from ....protocol.wire.mirror_index import chunk_path, heartbeat_path, list_path
from ....storage.errors import StorageError
from ...runtime.threads import finish
from ..publish.context import PublishContext
from ..replica.replica import Replica
from . import audit
from .bucket import Bucket, BucketError
from .record import current_record, store_signed_before, store_written, written_records
from .recovery import RecoveryObjects
from .relay import MirrorRelay
from .snapshot import upload_snapshot
from .stream import StreamMirror

_log: Final = structlog.get_logger(__name__)

TURN_S: Final = 0.5
GRACE_S: Final = 120.0
"""How long a chunk is kept after it has left the index, because a reader may still use an earlier index."""

BEACON_S: Final = 30.0
"""The maximum age of the mirror's heartbeat, by which mirror-only readers tell an idle publisher from a stale index."""

MAX_WAIT_S: Final = 60.0
UPLOADS: Final = 4
BEHIND_S: Final = 15.0
"""A version that the mirror lacks for this long is a problem."""

STUCK_S: Final = 20.0
"""After this long without a new chunk of the latest version, the fleet is assumed to lack its chunks."""

_NO_STREAM: Final = ""
"""The placeholder stream name for the recovery work that precedes all streams."""


class _Retries:
    """Runs one kind of work for each stream, and backs off while it fails."""

    def __init__(self, warning: str) -> None:
        self.errors: dict[str, str] = {}
        self._warning = warning
        self._next: dict[str, tuple[int, float]] = {}  # failures in a row, and the time of the next attempt

    def keep(self, streams: set[str]) -> None:
        """Forget all other streams."""
        self.errors = {stream: error for stream, error in self.errors.items() if stream in streams}
        self._next = {stream: entry for stream, entry in self._next.items() if stream in streams}

    async def attempt(self, stream: str, work: Callable[[str], Awaitable[None]]) -> None:
        """Run `work`, unless it failed a short time ago."""
        failures, again_s = self._next.get(stream, (0, 0.0))
        if time.monotonic() < again_s:
            return
        try:
            await work(stream)
        except (BucketError, ProtocolError, StorageError) as error:
            self._next[stream] = failures + 1, time.monotonic() + doubled(2.0, failures, MAX_WAIT_S)
            if self.errors.get(stream) != str(error):
                self.errors[stream] = str(error)
                _log.warning(self._warning, stream=stream, reason=str(error))
        else:
            self._next.pop(stream, None)
            self.errors.pop(stream, None)


class Writer:
    """Mirrors the streams that `owns` selects. `look` reads a stream's index as a host does."""

    def __init__(
        self,
        bucket: Bucket,
        context: PublishContext,
        key: Ed25519PrivateKey,
        owns: Callable[[str], bool],
        look: Callable[[str, MirrorRecord], Awaitable[None]],
        replica: Callable[[str], Replica | None] = lambda _stream: None,
    ) -> None:
        self._bucket = bucket
        self._replica = replica
        self._context = context
        self._driver = context.driver
        self._gossip = context.driver.view.records
        self._key = key
        self._owns = owns
        self._look = look
        self._recovery = RecoveryObjects(bucket, context.driver)
        self.has_recovered = False
        self._recovered_s = 0.0
        self._relay = MirrorRelay(context.driver)
        self._places: dict[str, StreamMirror] = {}
        self._writes = _Retries("could not write to the mirror; will retry")
        self._upkeep = _Retries("could not list or clean up the mirror; will retry")
        self._snapshots = _Retries("could not make a snapshot for the mirror; will retry")
        self._writing: str | None = None  # the stream
        self._encoding: str | None = None
        self._is_busy = False
        self._awaited: dict[str, tuple[tuple[int, int], float]] = {}  # a version that is not mirrored, and since when
        self._remembering = asyncio.Lock()
        self._written = written_records(context.catalog)

    async def run(self) -> None:
        """Mirror until cancelled."""
        try:
            async with asyncio.TaskGroup() as tasks:
                tasks.create_task(self._repeat(self._writes, self._write))
                tasks.create_task(self._repeat(self._upkeep, self._maintain))
                tasks.create_task(self._repeat(self._snapshots, self._replace_snapshot))
                while True:  # apart from the others, because the store may never answer
                    self._watch()
                    await asyncio.sleep(TURN_S)
        finally:
            self._driver.wants_snapshot.clear()

    def unread(self) -> str:
        """Say why the mirror may hold versions that this node does not know, or return ""."""
        damage, records = min(self._recovery.unreadable(), default=""), self._gossip.mirrors.values()
        unopened = [each.stream for each in records if self._owns(each.stream) and not self._is_open(each)]
        for stream in unopened if self.has_recovered else [_NO_STREAM]:
            return self._writes.errors.get(stream, damage or f"{self._bucket.url} has not been read yet")
        return damage

    def problems(self) -> list[str]:
        """Streams that are not mirrored, and why."""
        causes = {stream: cause for stream in self._awaited if (cause := self._why_behind(stream))}
        causes |= self._writes.errors
        general = causes.pop(_NO_STREAM, "")
        return [
            *([f"the mirror is unusable: {general}"] if general and not causes else []),
            *(f"stream {stream} is not mirrored: {what}" for stream, what in causes.items()),
            *(
                f"the mirror of stream {stream} cannot be listed or cleaned up: {what}"
                for stream, what in self._upkeep.errors.items()
                if stream not in self._writes.errors
            ),
            *self._recovery.unreadable(),
        ]

    def _watch(self) -> None:
        before, self._awaited = self._awaited, {}
        for stream in filter(self._owns, self._gossip.streams):
            place, latest = self._places.get(stream), self._gossip.head(stream)
            newest = place.newest if place else (0, 0)
            if stream in before and latest is not None and newest < before[stream][0]:
                self._awaited[stream] = before[stream]
            elif latest is not None and newest < (latest.epoch, latest.version):
                self._awaited[stream] = (latest.epoch, latest.version), time.monotonic()
            if place and place.recipe:
                self._relay.check(stream, place.recipe.target)
            if place and stream in self._driver.wants_snapshot and not self._needs_snapshot(stream, place):
                self._driver.wants_snapshot.discard(stream)  # or every step would add one while the store is down

    def _why_behind(self, stream: str) -> str:
        place, (order, since_s) = self._places.get(stream), self._awaited[stream]
        if place and place.lost:
            return f"{place.lost} of the stream's objects vanished from the mirror and have not been uploaded again yet"
        if time.monotonic() - since_s < BEHIND_S or (place and place.newest >= order):
            return ""
        if self._driver.renewal.is_copied:
            cause = "another daemon runs with the keys of this node"
        elif stream in self._upkeep.errors:
            cause = "it cannot be listed"
        elif place and place.stuck_s >= STUCK_S / 2:
            version = place.missing[0].version if place.missing else order[1]
            cause = f"no connected node supplies the chunks of version {version}"
            if stream == self._encoding:
                cause += "; a new snapshot is being made"
            elif stream in self._snapshots.errors:
                cause += f"; a new snapshot failed: {self._snapshots.errors[stream]}"
        elif place and place.missing:
            cause = f"the upload of {sum(map(size_of, place.missing)) / 1e6:,.1f} MB has not finished"
        else:
            cause = f"{self._bucket.url} is slow to answer"
        has = f"ends at version {place.newest[1]}" if place and place.recipe else "has no confirmed version"
        return f"the mirror {has}, because {cause}"

    async def _repeat(self, retries: _Retries, work: Callable[[str], Awaitable[None]]) -> None:
        while True:
            streams = {_NO_STREAM, *filter(self._owns, self._gossip.streams), *filter(self._is_deleted, self._written)}
            retries.keep(streams)
            for stream in sorted(streams):
                if not self._driver.renewal.is_copied:  # two daemons with one home would write over each other
                    await retries.attempt(stream, work)
            if retries is self._writes and self._is_busy:
                self._is_busy = False
            else:
                await asyncio.sleep(TURN_S)

    async def _write(self, stream: str) -> None:
        self._writing = stream
        try:
            may_be_mended = self._recovery.unreadable() and time.monotonic() >= self._recovered_s + MAX_WAIT_S
            if may_be_mended or not self.has_recovered:
                await self._recover()
            if self._owns(stream) and not self._is_deleted(stream) and (place := await self._place(stream)):
                await self._bring(stream, place)
        except BucketError:
            if stream not in self._places and (record := self._gossip.mirrors.get(stream)):
                with contextlib.suppress(BucketError, ProtocolError):  # it may still get its weights back
                    await self._look(stream, record)
            raise
        finally:
            self._writing = None

    async def _recover(self) -> None:
        """Read the recovery objects, and store their numbers: only the first publish after a restore waits for them."""
        await self._driver.fence.check()
        await self._recovery.read()
        self.has_recovered = False
        await finish(asyncio.to_thread(store_signed_before, self._context.catalog, dict(self._driver.signed_before)))
        self.has_recovered, self._recovered_s = True, time.monotonic()

    def _is_open(self, record: MirrorRecord) -> bool:
        """Whether the record's mirror location has been read. A stream that was deleted and recreated has a new one."""
        return record.stream in self._places and self._places[record.stream].record.place == record.place

    async def _place(self, stream: str) -> StreamMirror | None:
        """Return the stream's `StreamMirror`, opening it once, or None if this node no longer publishes the stream."""
        record = self._gossip.mirrors.get(stream)
        record = record or await current_record(self._context, self._key, stream, self._bucket.url)
        if not self._is_open(record):
            if stream not in self._written:
                await self._remember(stream, record)
            place = StreamMirror(self._bucket, self._context, record, UPLOADS)
            await place.open([*self._recovery.records(record.place), self._written[stream]])
            self._places[stream] = place
        return self._places[stream] if self._owns(stream) and not self._is_deleted(stream) else None

    async def _bring(self, stream: str, place: StreamMirror) -> None:
        record = await current_record(self._context, self._key, stream, self._bucket.url)
        await self._recovery.write(record, None if place.record.key == record.key else place.record)
        await self._remember(stream, record)
        if record.serial < self._gossip.members.revoked:
            return  # a node that was revoked meanwhile has this key
        self._is_busy |= await place.update(record, BEACON_S)
        self._driver.wants_snapshot.discard(stream)
        if self._needs_snapshot(stream, place):
            self._driver.wants_snapshot.add(stream)

    def _needs_snapshot(self, stream: str, place: StreamMirror) -> bool:
        return bool(self._out_of_reach(stream, place)) and not self._has_fresh_snapshot(stream, place)

    def _out_of_reach(self, stream: str, place: StreamMirror) -> bytes:
        """For a stuck mirror, return the manifest of the fleet's newer version, which needs a snapshot, or else b""."""
        is_stuck = place.stuck_s >= STUCK_S and stream not in self._writes.errors
        recipe = self._driver.view.holdings(stream).newest() if is_stuck else None
        version = self._gossip.manifests.get(recipe.target) if recipe else None
        return recipe.target if recipe and version and (version.epoch, version.version) > place.newest else b""

    def _has_fresh_snapshot(self, stream: str, place: StreamMirror) -> bool:
        """Whether the nodes that made the missing chunks are still connected, so that a new snapshot would not help."""
        chain = bootstrap_chain(self._gossip.routes(stream), self._gossip.head_digest(stream) or b"")
        missing = [each for each in chain if each.attempt not in place.contents.whole]
        makers = {part.node for each in missing for part in each.parts if part.count}
        return bool(makers) and makers <= {peer.node for peer in self._driver.view.connected()}

    async def _replace_snapshot(self, stream: str) -> None:
        """Make a snapshot for a mirror that is stuck, unless a trainer or the head's own upkeep is faster."""
        place, replica = self._places.get(stream), self._replica(stream)
        if not (place and replica and self._owns(stream) and (target := self._out_of_reach(stream, place))):
            return
        order = self._gossip.manifests[target].epoch, self._gossip.manifests[target].version
        if order[0] != self._gossip.streams[stream].epoch:
            return  # this key cannot sign for it

        def snapshots_from(first: tuple[int, int]) -> set[bytes]:
            return {p.attempt for p in self._gossip.routes(stream) if p.kind is Route.FULL and p.order >= first}

        def is_overtaken() -> bool:
            return place.newest >= order or not known.issuperset(snapshots_from((order[0], order[1] + 1)))

        if (known := snapshots_from(order)) & place.contents.whole:
            return
        self._encoding = stream
        work = asyncio.create_task(upload_snapshot(self._context, self._key, replica.reader, target, place.contents))
        try:
            while not work.done() and self._owns(stream) and not is_overtaken():
                await asyncio.wait([work], timeout=TURN_S)
        finally:
            work.cancel()
            await finish(asyncio.wait([work]))
            self._encoding = None
        if not work.cancelled():
            work.result()

    async def _maintain(self, stream: str) -> None:
        if self._is_deleted(stream):
            if stream not in (self._writing, self._encoding):  # an upload in progress would outlive the deletion
                await self._delete(stream)
        elif place := self._places.get(stream):
            if time.monotonic() - place.contents.listed_s >= audit.interval_s(len(place.contents.sizes)):
                await place.compare()
                await self._recovery.audit(place.record.place)
            if place.may_delete and stream != self._encoding:
                await place.contents.delete_unnamed(GRACE_S)

    def _is_deleted(self, stream: str) -> bool:
        """Return whether the mirror still holds a deleted stream of this name."""
        written = self._written.get(stream)
        return written is not None and written.epoch <= self._gossip.deleted.get(stream, -1)

    async def _delete(self, stream: str) -> None:
        record = self._written[stream]
        self._places.pop(stream, None)
        self._driver.mirror_holds(stream, frozenset())
        self._driver.wants_snapshot.discard(stream)
        with contextlib.suppress(BucketError):  # a full store takes it only after the deletes
            await self._recovery.write(record)
        await self._driver.fence.check()
        await self._bucket.delete([list_path(record), heartbeat_path(record)])
        names = (await audit.list_contents(self._bucket, record)).chunks
        await self._bucket.delete(chunk_path(record, name) for name in names)
        await self._recovery.write(record)
        await self._remember(stream, None)
        _log.info("deleted stream removed from the mirror", stream=stream, chunks=len(names))

    async def _remember(self, stream: str, record: MirrorRecord | None) -> None:
        async with self._remembering:
            written = {name: each for name, each in (self._written | {stream: record}).items() if each is not None}
            if written != self._written:
                await finish(asyncio.to_thread(store_written, self._context.catalog, written))
                self._written = written
