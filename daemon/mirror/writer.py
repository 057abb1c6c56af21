"""Copy the publisher's streams to the mirror in the background.

Chunks are uploaded before the index that lists them. Chunks that retention removed leave the index first and are
deleted later, by a second task, so that no version waits for deletes. That task also lists the mirror regularly, and
whatever has gone missing is uploaded again. The catalog only keeps each stream's prefix, so that a deleted stream can
be removed from the mirror.
"""

from __future__ import annotations

import asyncio
import secrets
import time
from collections.abc import Awaitable, Callable, Iterable
from dataclasses import dataclass, field
from typing import Final

import msgspec
import structlog
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from ...protocol.backoff import doubled
from ...protocol.chain.shortest_path import plan_route
from ...protocol.errors import ProtocolError, SealError
from ...protocol.wire.manifest import MirrorRecord, Route, Transition
from ...protocol.wire.messages import ObjectKind
from ...protocol.wire.mirror_index import NONCE_BYTES, LaterKeyError, chunk_path, list_path, seal_list
from ...storage.errors import StorageError
from ..publish.context import PublishContext, signed
from ..runtime.threads import finish
from . import audit
from .bucket import Bucket, BucketError
from .parts import RemoteParts

_log: Final = structlog.get_logger(__name__)

TURN_S: Final = 0.5
GRACE_S: Final = 120.0
"""For so long a chunk stays after the list has ceased to name it: somebody may be reading by an earlier list."""

BEACON_S: Final = 30.0
"""How old the list's beacon may be: it tells those who read nothing else a quiet publisher from an old list."""

MAX_WAIT_S: Final = 60.0
UPLOADS: Final = 4
_LIST_EVERY_VERSION_UP_TO: Final = 5000  # chunks: five list requests
_WRITTEN_KEY: Final = "mirrored streams"


@dataclass(slots=True)
class _Place:
    """What is known of one stream's place in the mirror."""

    record: MirrorRecord
    sizes: dict[bytes, int]  # chunks there
    said: frozenset[bytes] | None = None  # attempts in the list, as this daemon wrote it
    beacon_at: int = 0  # Unix second of the beacon in it
    unnamed: dict[bytes, float] = field(default_factory=dict)  # chunks there that the list does not name, since when
    deleting: frozenset[bytes] = frozenset()
    index_bytes: int | None = None  # size of the index that this daemon wrote
    listed_s: float = field(default_factory=time.monotonic)
    surprises: int = 0  # listings that differed from `sizes`
    handled: int = 0  # of the surprises
    lost: int = 0  # objects that went missing and have not been replaced yet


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
    """Mirrors the streams that `owns` selects. `look` reads a stream's index and learns its records."""

    def __init__(
        self,
        bucket: Bucket,
        context: PublishContext,
        key: Ed25519PrivateKey,
        owns: Callable[[str], bool],
        look: Callable[[str, MirrorRecord], Awaitable[None]],
    ) -> None:
        self._bucket = bucket
        self._context = context
        self._key = key
        self._owns = owns
        self._look = look
        self._parts = RemoteParts(bucket, context.driver)
        self._places: dict[str, _Place] = {}
        self._writes = _Retries("could not write to the mirror; will retry")
        self._upkeep = _Retries("could not list or clean up the mirror; will retry")
        self._writing: str | None = None  # the stream
        self._remembering = asyncio.Lock()
        stored = context.catalog.get(_WRITTEN_KEY)
        self._written = msgspec.msgpack.decode(stored, type=dict[str, MirrorRecord]) if stored else {}

    async def run(self) -> None:
        """Mirror until cancelled."""
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._repeat(self._writes, self._write))
            tasks.create_task(self._repeat(self._upkeep, self._maintain))

    def problems(self) -> list[str]:
        """Streams that are not mirrored, and why."""
        lost = {
            stream: f"{place.lost} of its objects vanished from the mirror and have not been uploaded again yet"
            for stream, place in self._places.items()
            if place.lost
        }
        unmirrored = lost | self._writes.errors
        return [
            *(f"stream {stream} is not mirrored: {what}" for stream, what in unmirrored.items()),
            *(
                f"the mirror of stream {stream} cannot be listed or cleaned up: {what}"
                for stream, what in self._upkeep.errors.items()
                if stream not in self._writes.errors
            ),
            *self._parts.problems(),
        ]

    async def _repeat(self, retries: _Retries, work: Callable[[str], Awaitable[None]]) -> None:
        driver = self._context.driver
        while True:
            streams = {*filter(self._owns, driver.swarm.gossip.streams), *filter(self._is_deleted, self._written)}
            retries.keep(streams)
            for stream in sorted(streams):
                if not driver.renewal.is_copied:  # two daemons with one home would write over each other
                    await retries.attempt(stream, work)
            await asyncio.sleep(TURN_S)

    async def _write(self, stream: str) -> None:
        if self._owns(stream) and not self._is_deleted(stream):
            self._writing = stream
            try:
                await self._bring(stream)
            finally:
                self._writing = None

    async def _maintain(self, stream: str) -> None:
        if self._is_deleted(stream):
            if self._writing != stream:  # an upload in progress would outlive the deletion
                await self._delete(stream)
        elif place := self._places.get(stream):
            if time.monotonic() - place.listed_s >= audit.interval_s(len(place.sizes)):
                await self._compare(place)
            await self._delete_stale(place)

    def _is_deleted(self, stream: str) -> bool:
        """Return whether the mirror still holds a deleted stream of this name."""
        written = self._written.get(stream)
        return written is not None and written.epoch <= self._context.driver.swarm.gossip.deleted.get(stream, -1)

    async def _delete(self, stream: str) -> None:
        record = self._written[stream]
        self._places.pop(stream, None)
        await self._bucket.delete([list_path(record)])
        names = (await audit.list_contents(self._bucket, record)).chunks
        await self._bucket.delete(chunk_path(record, name) for name in names)
        await self._remember(stream, None)
        _log.info("deleted stream removed from the mirror", stream=stream, chunks=len(names))

    async def _remember(self, stream: str, record: MirrorRecord | None) -> None:
        async with self._remembering:
            written = {name: each for name, each in (self._written | {stream: record}).items() if each is not None}
            if written != self._written:
                await finish(
                    asyncio.to_thread(self._context.catalog.put, _WRITTEN_KEY, msgspec.msgpack.encode(written))
                )
                self._written = written

    async def _bring(self, stream: str) -> None:
        """Have the mirror hold what is complete here. Raises BucketError, ProtocolError and StorageError."""
        if self._parts.patches(stream, arrived=False):
            place = await self._place(stream)
            await self._parts.check(place.record, place.sizes)
        transitions = self._complete(stream)
        if not transitions:
            return
        place = await self._place(stream)
        transitions = self._complete(stream)  # the list may have told of more
        if not transitions or self._is_done(stream, place, transitions):
            return
        surprises, sizes = place.surprises, self._sizes(transitions)
        if not place.deleting.isdisjoint(sizes):
            return  # the delete could overtake an upload
        place.unnamed = {name: since_s for name, since_s in place.unnamed.items() if name not in sizes}
        await self._upload(place, [name for name, size in sizes.items() if place.sizes.get(name) != size])
        if place.said != frozenset(each.attempt for each in transitions):
            await self._confirm(place, sizes)
        if self._is_deleted(stream) or any(place.sizes.get(name) != size for name, size in sizes.items()):
            return  # some were deleted meanwhile, here or there: another look
        await self._say(stream, place, transitions)
        named, now_s = sizes | self._sizes(self._parts.patches(stream, arrived=False)), time.monotonic()
        stale = (name for name in (*place.sizes, *place.unnamed) if name not in named)
        place.unnamed = {name: place.unnamed.get(name, now_s) for name in stale}
        place.handled = surprises
        if place.surprises == surprises:
            place.lost = 0

    def _is_done(self, stream: str, place: _Place, transitions: list[Transition]) -> bool:
        """Whether everything is as it should be: looked at twice a second, so without counting chunks."""
        named = frozenset(each.attempt for each in transitions)
        return named == place.said and place.handled == place.surprises and not self._is_old(stream, place)

    def _is_old(self, stream: str, place: _Place) -> bool:
        """Whether the list's beacon is to be replaced by a newer one."""
        beacon = self._context.driver.swarm.gossip.beacons.get(stream)
        return beacon is not None and beacon[0].at - place.beacon_at >= BEACON_S

    def _complete(self, stream: str) -> list[Transition]:
        """Transitions of which every chunk is here, if they lead to the newest version: else nothing is touched."""
        driver = self._context.driver
        head = driver.swarm.gossip.head_digest(stream)
        here = driver.view.complete(stream) + self._parts.patches(stream, arrived=True)
        bases = frozenset(each.target for each in here if each.kind is Route.BASE)
        if head is None or plan_route(bases, head, here, lambda each: sum(part.size for part in each.parts)) is None:
            return []
        return here

    async def _place(self, stream: str) -> _Place:
        """The stream's place, seen at first for what is in it already."""
        record = self._record(stream)
        await self._remember(stream, record)
        place = self._places.get(stream)
        if place is None:
            found = await audit.list_contents(self._bucket, record)
            try:
                if found.index_bytes is not None:
                    # A head that was restored from a backup learns here what it had published since.
                    await self._look(stream, record)
            except LaterKeyError:
                raise  # somebody else is the publisher now
            except SealError as error:
                _log.warning("replacing the mirror's unreadable index", stream=stream, reason=str(error))
            place = self._places[stream] = _Place(record, found.chunks)
        elif place.record != record:
            place.record, place.said = record, None
        return place

    def _record(self, stream: str) -> MirrorRecord:
        """Place and key of the mirror; another key when the epoch is new or a member was shut out since."""
        gossip = self._context.driver.swarm.gossip
        known, epoch, revoked = gossip.mirrors.get(stream), gossip.streams[stream].epoch, gossip.members.revoked
        if known is None or known.epoch != epoch or known.serial < revoked:
            place = secrets.token_bytes(16) if known is None else known.place
            record = MirrorRecord(stream, epoch, revoked, place, secrets.token_bytes(32))
            self._context.announce([signed(ObjectKind.MIRROR, record, self._key)])
        return gossip.mirrors[stream]

    def _sizes(self, transitions: Iterable[Transition]) -> dict[bytes, int]:
        """Every chunk of these transitions, lists included, with its size; those of the oldest version first."""
        series = self._context.driver.swarm.downloader.inventory.patches
        ordered = sorted(transitions, key=lambda each: (each.epoch, each.version, each.kind))
        mine = [series[each.attempt] for each in ordered]
        return {name: size for each in mine for name, size in (*each.meta, *each.chunks.values())}

    async def _upload(self, place: _Place, names: list[bytes]) -> None:
        """Copy chunks, a few at a time, within the upload limit. Raises the first BucketError."""
        if not names:
            return
        waiting = iter(names)
        errors: list[BucketError] = []

        async def work() -> None:
            for name in waiting:
                data = await self._context.driver.peers.load(name)
                if data is None or errors:
                    return
                try:
                    await self._bucket.put(chunk_path(place.record, name), data, immutable=True)
                except BucketError as error:
                    errors.append(error)
                    return
                place.sizes[name] = len(data)

        async with asyncio.TaskGroup() as tasks:
            for _ in range(min(UPLOADS, len(names))):
                tasks.create_task(work())
        if errors:
            raise errors[0]

    async def _say(self, stream: str, place: _Place, transitions: list[Transition]) -> None:
        """Write the list, if it says something else than it did."""
        gossip = self._context.driver.swarm.gossip
        attempts = frozenset(each.attempt for each in transitions)
        if attempts == place.said and not self._is_old(stream, place):
            return
        bodies = {name for name, each in gossip.transitions.items() if each.attempt in attempts}
        objects = gossip.words_for(stream, bodies | {each.target for each in transitions})
        beacon = gossip.beacons.get(stream)
        if beacon is not None:
            objects.append((ObjectKind.BEACON, beacon[1]))
        sealed = await asyncio.to_thread(seal_list, objects, place.record, secrets.token_bytes(NONCE_BYTES))
        place.index_bytes = None
        await self._bucket.put(list_path(place.record), sealed)
        place.index_bytes = len(sealed)
        is_news, place.said = attempts != place.said, attempts
        place.beacon_at = beacon[0].at if beacon is not None else 0
        if is_news:
            newest = max(each.version for each in transitions)
            _log.info("mirrored", stream=stream, version=newest, transitions=len(transitions), chunks=len(place.sizes))

    async def _confirm(self, place: _Place, sizes: dict[bytes, int]) -> None:
        """Look for lost chunks before a new index promises them.

        Listing a large mirror would delay the version, so there the oldest chunk stands for all: a lifecycle rule
        deletes it first.
        """
        if len(place.sizes) > _LIST_EVERY_VERSION_UP_TO:
            oldest, size = next(iter(sizes.items()))
            if await self._bucket.size(chunk_path(place.record, oldest)) == size:
                return
        await self._compare(place)

    async def _compare(self, place: _Place) -> None:
        """List the mirror and correct what `place` says of it. Uploads and deletes may run meanwhile."""
        expected, stale, index = dict(place.sizes), set(place.unnamed), place.index_bytes
        found = await audit.list_contents(self._bucket, place.record)
        place.listed_s = time.monotonic()
        changed = [name for name, size in expected.items() if found.chunks.get(name) != size and name in place.sizes]
        lost = sum(name not in place.unnamed for name in changed)
        for name in changed:
            del place.sizes[name]
        unknown = found.chunks.keys() - expected.keys() - stale - place.sizes.keys()
        place.sizes |= {name: found.chunks[name] for name in unknown}
        if index == place.index_bytes and index not in (None, found.index_bytes):
            place.index_bytes, lost = None, lost + 1
        if lost or unknown:
            place.surprises += 1
        if lost:
            place.said, place.lost = None, place.lost + lost
            self._parts.recheck(place.record.stream)
            _log.warning(
                "objects vanished from the mirror; uploading them again",
                stream=place.record.stream,
                objects=lost,
                remedy="exempt mirror.url from the bucket's lifecycle rules",
            )

    async def _delete_stale(self, place: _Place) -> None:
        """Delete the chunks that the index has not named for a while."""
        now_s = time.monotonic()
        place.deleting = frozenset(name for name, since_s in place.unnamed.items() if now_s - since_s >= GRACE_S)
        try:
            for name in place.deleting:
                place.sizes.pop(name, None)
            await self._bucket.delete(chunk_path(place.record, name) for name in place.deleting)
            for name in place.deleting:
                place.unnamed.pop(name, None)
        finally:
            place.deleting = frozenset()
