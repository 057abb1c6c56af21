"""Keep one stream's index in the mirror, and choose the patches that belong there.

Invariant: an index is replaced only by one whose patches are whole, and make the same version or a later one. So a head
that knows or stores less than its mirror cannot harm it. A chunk is deleted only after it has left the index.
"""

from __future__ import annotations

import asyncio
import contextlib
import secrets
import time
from collections.abc import Iterable, Sequence
from functools import partial
from typing import Final

import structlog

from ....protocol.chain.bootstrap_chain import bootstrap_chain
from ....protocol.chain.durability import MIRROR, Holding, Recipe, find_recipe
from ....protocol.chain.snapshot_policy import registered_bases
from ....protocol.errors import ProtocolError
from ....protocol.wire.manifest import Beacon, Manifest, MirrorRecord, Transition
from ....protocol.wire.messages import ObjectKind
from ....protocol.wire.mirror_index import (
    MAX_LIST_BYTES,
    NONCE_BYTES,
    LaterKeyError,
    heartbeat_path,
    list_path,
    open_list,
    seal_list,
)
from ....protocol.wire.signatures import peek, verify
from ..publish.context import PublishContext
from .bucket import Bucket
from .contents import StreamContents, metadata_of
from .reader import listed_attempts
from .transfer import Transfer

_log: Final = structlog.get_logger(__name__)

SLICE_S: Final = 5.0
"""A long upload yields this often to new versions and to other streams."""

_LIST_EVERY_VERSION_UP_TO: Final = 5000  # chunks: five list requests
_NO_VERSION: Final = (0, 0)


class StreamMirror:
    """One stream in the mirror. Call `open` first. The coroutines raise BucketError and ProtocolError."""

    def __init__(self, bucket: Bucket, context: PublishContext, record: MirrorRecord, uploads: int) -> None:
        self._bucket = bucket
        self._driver = context.driver
        self._gossip = context.driver.view.records
        self._stream = record.stream
        self.record = record
        """The record under whose key the stored index is encrypted."""
        self.contents = StreamContents(bucket, context, record, uploads)
        self._transfer = Transfer(context, self.contents)
        self._objects: list[tuple[ObjectKind, bytes]] = []  # of the stored index
        self._index_bytes: int | None = None  # its size, or None if it must be written again
        self._index_lock = asyncio.Lock()
        self._listed: frozenset[bytes] = frozenset()
        self._promised = self._found = _NO_VERSION  # its newest version, now and at `open`
        self._beacon_at = 0
        self._edition: frozenset[bytes] | None = None  # the records that were sealed last, without the heartbeat
        self._nonce = 0
        self._chosen_for: object = None
        self._is_listable = True
        self.recipe: Recipe | None = None
        """The patch chain to the newest version that a reader can make from the mirror."""
        self.missing: list[Transition] = []
        """The patches that would lead on to the latest version."""
        self.stuck_s = 0.0
        """How long the first patch in `missing` has gained no chunk, although the store works."""
        self._blocker: tuple[object, float] | None = None  # what that patch lacks, and since when
        self.may_delete = False
        self.lost = 0
        """How many objects have vanished since the mirror last had the latest version."""

    @property
    def newest(self) -> tuple[int, int]:
        """The epoch and number of the newest version that a reader can make."""
        return self._order(self.recipe.target if self.recipe else b"")

    async def open(self, earlier: Iterable[MirrorRecord]) -> None:
        """Learn what the mirror holds. Its index may still be encrypted under one of the `earlier` records."""
        _, index_bytes = await self.contents.compare()
        if index_bytes is not None and (got := await self._bucket.get(list_path(self.record), MAX_LIST_BYTES)):
            await self._read_index(got.data, [self.record, *earlier])
        await self.contents.requests.run(
            (sum(part.index.size for part in patch.parts), partial(self.contents.track, patch))
            for patch in list(self._gossip.routes(self._stream))
            if patch.attempt in self._listed or all(map(self.contents.has, metadata_of(patch)))
        )
        self._report()

    async def _read_index(self, sealed: bytes, records: list[MirrorRecord]) -> None:
        errors = []
        for record in (each for each in records if each.place == self.record.place):
            try:
                self._objects = await asyncio.to_thread(open_list, sealed, record)
                break
            except ProtocolError as error:
                errors.append(error)
        else:
            if isinstance(errors[0], LaterKeyError):
                raise errors[0]
            _log.warning("replacing the mirror's unreadable index", stream=self._stream, reason=str(errors[0]))
            self._promised = self._order(self._latest())
            return
        self._driver.learn(self._objects)
        self.record, self._index_bytes = record, len(sealed)
        self._listed = listed_attempts(self._gossip, self._objects)
        for kind, data in self._objects:  # gossip refuses what has left its window
            with contextlib.suppress(ProtocolError):
                if kind is ObjectKind.BEACON:
                    self._beacon_at = min(peek(data, Beacon).at, int(time.time()))
                elif kind is ObjectKind.MANIFEST and (each := peek(data, Manifest)).stream == self._stream:
                    verify(data, Manifest, self._gossip.publisher(each.stream, each.epoch) or b"")
                    self._promised = self._found = max(self._found, (each.epoch, each.version))

    async def update(self, record: MirrorRecord, beacon_s: float) -> bool:
        """Upload for a while, and bring the index up to date under `record`. Returns whether time ran out."""
        began_s, blocker, self._blocker = time.monotonic(), self._blocker, None
        self.missing = self._way_to_latest()
        await self._transfer.copy(self.missing, began_s + SLICE_S)
        is_busy = time.monotonic() >= began_s + SLICE_S
        retained = self._retained()
        for patch in retained:
            await self.contents.track(patch)
        await self._update_index(record, {each.attempt for each in retained}, beacon_s)
        self.missing = [each for each in self.missing if each.attempt not in self.contents.whole]
        began_s = time.monotonic()
        if self._is_listable and self.newest < self._order(self._latest()):
            table = self.contents.tables.get(self.missing[0].attempt) if self.missing else None
            lack = self.newest, self.missing[:1], table and table.absent
            self._blocker = blocker if blocker and blocker[0] == lack else (lack, began_s)
        self.stuck_s = began_s - self._blocker[1] if self._blocker else 0.0
        if not is_busy:
            await self._transfer.copy(filter(self._transfer.can_copy, retained), began_s + SLICE_S)
        return is_busy or time.monotonic() >= began_s + SLICE_S

    async def compare(self) -> None:
        """List the mirror, and mark the objects that have vanished as missing."""
        objects, index_bytes = self._objects, None if self._index_lock.locked() else self._index_bytes
        try:
            lost, found_bytes = await self.contents.compare()
        except Exception:
            self._is_listable = False
            self._report()
            raise
        self._is_listable = True
        if objects is self._objects and not self._index_lock.locked() and index_bytes not in (None, found_bytes):
            self._index_bytes, lost = None, lost + 1
        self._report()
        if lost:
            self.lost, self.may_delete = self.lost + lost, False
            _log.warning(
                "objects vanished from the mirror; uploading them again",
                stream=self._stream,
                objects=lost,
                remedy="exempt mirror.url from the bucket's lifecycle rules",
            )

    # -- choosing patches -----------------------------------------------------------------------------------

    def _retained(self) -> list[Transition]:
        """Return the patches that the head retains, oldest first. Of a sharded one, it may have only the metadata."""
        states, known = self._driver.view.patches, self._driver.view.with_metadata(self._stream)
        here = (each for each in known if each.parts[1:] or states[each.attempt].complete())
        return sorted(here, key=lambda each: (each.order, each.kind))

    def _way_to_latest(self) -> list[Transition]:
        """Return the patches that the mirror lacks for the latest version, preferring those that are available."""
        latest, recipe = self._latest(), self.recipe
        if recipe is not None and recipe.target == latest:
            return []
        known = self._gossip.routes(self._stream)
        made = {recipe.start, *(each.target for each in recipe.chain)} if recipe else set()
        for patches in list(filter(self._transfer.can_copy, known)), known:
            bases = registered_bases(patches)
            if way := _recipe([latest], patches, {*made, *bases}):
                needed = filter(None, (bases.get(way.start), *way.chain))
                return [each for each in needed if each.attempt not in self.contents.whole]
        return []

    def _choose(self, retained: set[bytes]) -> tuple[frozenset[bytes], tuple[int, int]] | None:
        """Return the patches for the next index and their newest version, or None if the stored index must stay."""
        whole = [each for each in self._gossip.routes(self._stream) if each.attempt in self.contents.whole]
        wanted, bases = self._newest_first(whole), registered_bases(whole)
        recipes = [found for start in (b"", *bases) if (found := _recipe(wanted, whole, {start}))]
        target = max((each.target for each in recipes), key=self._order, default=b"")
        if not target or (newest := self._order(target)) < self._promised:
            return None
        needed = [*bases.values(), *bootstrap_chain(whole, target), *(p for each in recipes for p in each.chain)]
        kept = retained | self._listed if newest == self._found else retained  # a restored head retains nothing yet
        others = (each for each in whole if each.attempt in kept and each.order <= newest)
        return frozenset(each.attempt for each in (*needed, *others)), newest

    def _newest_first(self, patches: Iterable[Transition]) -> list[bytes]:
        targets = {each.target for each in patches if each.target in self._gossip.manifests}
        return sorted(targets, key=lambda name: (self._order(name), name), reverse=True)

    def _latest(self) -> bytes:
        return self._gossip.head_digest(self._stream) or b""

    def _order(self, manifest: bytes) -> tuple[int, int]:
        known = self._gossip.manifests.get(manifest)
        return (known.epoch, known.version) if known else _NO_VERSION

    # -- the index ------------------------------------------------------------------------------------------

    async def _update_index(self, record: MirrorRecord, retained: set[bytes], beacon_s: float) -> None:
        contents, gossip, latest = self.contents, self._gossip, self._order(self._latest())
        beacon = gossip.beacons.get(self._stream)
        is_old = beacon is not None and self.newest == latest and beacon[0].at - self._beacon_at >= beacon_s
        is_due = bool(self._objects) and (is_old or record.key != self.record.key or self._index_bytes is None)
        state = frozenset(contents.whole), retained, self._latest(), self.lost
        if state == self._chosen_for and not is_due:
            return
        chosen = self._choose(retained)
        if chosen is not None and chosen[0] != self._listed:
            await self._confirm()
            chosen = self._choose(retained)
        if chosen is not None and (is_due or chosen[0] != self._listed):
            patches = {name: each for name, each in gossip.transitions.items() if each.attempt in chosen[0]}
            objects = gossip.words_for(self._stream, {*patches, *(each.target for each in patches.values())})
            await self._write_index(record, objects + ([(ObjectKind.BEACON, beacon[1])] if beacon else []))
            is_news, (self._listed, self._promised) = chosen[0] != self._listed, chosen
            if is_news:
                counts = {"transitions": len(patches), "chunks": len(contents.sizes)}
                _log.info("mirrored", stream=self._stream, version=self._promised[1], **counts)
        elif is_due:
            await self._write_index(record, sorted({*self._objects, *gossip.words_for(self._stream, set())}))
        self._report()
        known = gossip.routes(self._stream)
        ahead = (each.attempt for each in known if chosen is None or each.order > self.newest)
        contents.keep_only({*self._listed, *retained, *ahead, *(each.attempt for each in self.missing)})
        self.may_delete = chosen is not None and latest >= self._driver.signed_before.get(self._stream, latest)
        self._chosen_for = state
        if self.newest == latest:
            self.lost = 0

    async def _write_index(self, record: MirrorRecord, objects: list[tuple[ObjectKind, bytes]]) -> None:
        """Write the index. If only its heartbeat is new, readers see that in its nonce, and fetch that alone.

        Readers up to 0.5.0 look for the heartbeat only in the index, and the head cannot know that none is left.
        """
        beacon = self._gossip.beacons.get(self._stream)
        edition = frozenset(data for kind, data in objects if kind is not ObjectKind.BEACON)
        is_same = edition == self._edition
        self._edition, self._nonce = edition, self._nonce + 1 if is_same else secrets.randbits(64) << 32
        sealed = await asyncio.to_thread(seal_list, objects, record, self._nonce.to_bytes(NONCE_BYTES))
        if is_same and beacon:
            alone = seal_list([(ObjectKind.BEACON, beacon[1])], record, secrets.token_bytes(NONCE_BYTES))
            await self._driver.fence.put(self._bucket, heartbeat_path(record), alone)
        async with self._index_lock:
            await self._driver.fence.put(self._bucket, list_path(record), sealed)
        self.record, self._objects, self._index_bytes = record, objects, len(sealed)
        self._beacon_at = beacon[0].at if beacon else 0

    async def _confirm(self) -> None:
        """Look for lost chunks before a new index promises them.

        Listing a large mirror would delay the version, so only its oldest chunk is checked, because a lifecycle rule
        deletes that one first.
        """
        if len(self.contents.sizes) > _LIST_EVERY_VERSION_UP_TO:
            oldest = min((self.contents.tables[each].patch for each in self.contents.whole), key=lambda p: p.order)
            if await self.contents.probe(metadata_of(oldest)[0]):
                return
        await self.compare()

    def _report(self) -> None:
        """Tell the rest of the daemon which patches the stored index lists and the mirror holds whole."""
        held = self._listed & self.contents.whole if self._index_bytes and self._is_listable else frozenset()
        patches = [self.contents.tables[attempt].patch for attempt in held]
        self.recipe = _recipe(self._newest_first(patches), patches, set(registered_bases(patches)))
        self._driver.mirror_holds(self._stream, held)


def _recipe(wanted: Iterable[bytes], patches: Sequence[Transition], starts: set[bytes]) -> Recipe | None:
    """Return a chain of `patches` from one of the versions `starts` to the first reachable version in `wanted`."""
    return find_recipe(wanted, patches, {MIRROR: Holding(starts, {each.attempt for each in patches})})
