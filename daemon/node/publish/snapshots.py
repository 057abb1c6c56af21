"""Encode snapshots and cumulative patches in the background, so that late joiners have a short chain.

The work pins the slot that it reads. The source version of a cumulative patch is a base, or is rebuilt from that slot
and the incremental patches. A publish that finds no free slot or no room waits for a running snapshot, which would
otherwise never finish under constant publishing. It cancels a cumulative patch once, and waits for the retry. Work that
a publish is not expected to wait for runs at the lowest priority.
"""

from __future__ import annotations

import asyncio
import contextlib
import secrets
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Final, TypeVar

import msgspec
import structlog
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from ....protocol.chain.shortest_path import plan_route
from ....protocol.chain.snapshot_policy import (
    Anchor,
    cumulative_start,
    due_anchors,
    due_renewals,
    registered_bases,
    size_of,
)
from ....protocol.errors import ProtocolError
from ....protocol.gossip.formats import main_stream
from ....protocol.ids import digest, short
from ....protocol.wire.encryption import ChunkSealer
from ....protocol.wire.manifest import Opening, OpeningPart, Route, Transition
from ....storage import staging_root
from ....storage.checkpoint.base import BaseSource
from ....storage.errors import BaseDiffersError, FolderStuckError, NoSpaceError, StorageError
from ....storage.files import Files
from ....storage.patch.encoder import DiffResult, DiffStoppedError, PatchEncoder, StoredChunk
from ....storage.patch.sources import HeldSlot, Parent
from ....storage.slots.manager import Slot
from ....storage.space import Reservation
from ...config.schema import Stream
from ...runtime.threads import entered, finish, owned, within
from ..replica.building.patch_reader import read_digests, read_layout
from ..replica.pending import PendingVersion
from ..replica.replica import Replica
from ..replica.upkeep.maintenance import Maintenance, going_on
from ..replica.upkeep.retention import STEPS_SHARE
from .announcement import Announcer
from .baseline import BaselinePlacement
from .bases import Bases
from .chunk_sizing import plan_sizes
from .context import PublishContext
from .earlier_version import MAX_THREADS, EarlierVersion
from .lost_metadata import LostMetadata

_log: Final = structlog.get_logger(__name__)

T = TypeVar("T")

BUSY_S: Final = 0.5
"""The interval between checks whether a publish has ended."""

RETRY_S: Final = 30.0
"""The retry delay for a snapshot or cumulative patch that failed for a reason other than a publish."""

LOST_CHAIN_S: Final = 60.0
"""How long peers get to send back the lost chunks of the chain to the latest version, before a snapshot replaces it."""

STAGING_IDLE_S: Final = 600.0
"""How long room is kept for staged files that do not grow. Ranks that have ended may still await a commit."""

_BASE_CHECK_S: Final = 5.0
"""How often the directories of bases are checked while rollbacks depend on them."""


@dataclass(frozen=True, slots=True)
class _Work:
    """The patch being encoded. `ended` is set once its slots are unpinned."""

    anchor: Anchor
    most_bytes: int
    stop: threading.Event = field(default_factory=threading.Event)
    ended: asyncio.Event = field(default_factory=asyncio.Event)


class Snapshots:
    """Creates the snapshots and cumulative patches of one stream on its head node. `run` is its task.

    `reserve` reserves disk space for their chunks, so that background work never fills the disk. `upkeep` frees some.
    """

    def __init__(
        self,
        replica: Replica,
        context: PublishContext,
        key: Ed25519PrivateKey,
        options: Stream,
        is_busy: Callable[[], bool],
        reserve: Callable[[int], Reservation],
        upkeep: Maintenance | None = None,
    ) -> None:
        self._replica = replica
        self._stream = replica.stream
        self._context = context
        self._key = key
        self._given = options
        self._is_busy = is_busy
        self._reserve = reserve
        self._saved: Slot | None = None  # pinned until it has a snapshot
        self._tried = 0, 0  # the last version to which a cumulative patch was made from patches, or failed
        self._lost: set[bytes] = set()  # bases whose files are not where they were
        self._metadata = LostMetadata(context, replica.slots)
        self._bases = Bases(context, replica, options)
        replica.base.mount = context.mount(options.base) if options.base else None
        self.baseline = BaselinePlacement(context, replica, self._bases, upkeep)
        self._shortage = ""
        self._staging: Path | None = None
        self._staged = -1, 0.0  # the size of its files, and since when
        self._lost_bases: dict[bytes, str] = {}
        self._making = asyncio.Lock()
        self._working: _Work | None = None
        self._has_reserved = False  # whether the free space allows for the running work
        self._was_cancelled = False
        self._chain_lost_s: float | None = None
        self._checks: dict[bytes, bytes] = {}
        """The block checksums of the bases and of the last target, by manifest. They verify faster than digests."""

    async def run(self) -> None:
        """Encode the patches that are due after each commit, until cancelled."""
        await finish(asyncio.to_thread(self._drop_frozen))
        while True:
            changed = self._replica.versions.changes()
            wait_s = None
            try:
                if not await self._look():
                    wait_s = BUSY_S
                while wait_s is None and self._bases.any() and not await within(_BASE_CHECK_S, changed.wait()):
                    if not self._is_busy():
                        await self._replace_lost_base()
            except DiffStoppedError:
                self._was_cancelled, self._tried, wait_s = True, (0, 0), BUSY_S
                _log.info("cumulative patch postponed for a publish", stream=self._replica.stream)
            except (StorageError, ProtocolError, OSError) as error:
                self._warn(error)
                wait_s = RETRY_S
            await within(wait_s, changed.wait())

    def _warn(self, error: Exception) -> None:
        _log.warning("could not create a snapshot", stream=self._replica.stream, reason=str(error))

    def _drop_frozen(self) -> None:
        """Free the third slot in which releases up to 0.3.0 kept the start of the next cumulative patch."""
        slots = self._replica.slots
        with contextlib.suppress(StorageError, OSError):  # the next start tries again
            frozen = slots.find(self._context.catalog.get(f"anchor/{slots.stream}") or b"")
            if frozen and (current := slots.current()) and frozen.order < current.order and len(slots.slots()) > 2:
                slots.inventory.drop(frozen)

    async def recover_from_base(self) -> bool:
        """Call `Bases.lend`, and return whether the head has no slot but an intact base."""
        await self._bases.lend()
        return not self._replica.slots.slots() and bool((await self._bases.check())[0])

    async def give_way(self) -> bool:
        """Release one pin for a publish that found no free slot. Returns False if nothing is pinned here."""
        work = self._working
        if work is None:
            return await self._release_saved()
        if not self._may_cancel(work):
            _log.info("publish waits for a snapshot", stream=self._replica.stream, kind=work.anchor.kind.name.lower())
        else:
            work.stop.set()
        await work.ended.wait()
        return True

    def _may_cancel(self, work: _Work) -> bool:
        return work.anchor.kind is Route.SKIP and not (self._was_cancelled or self.baseline.gave_up_chain)

    async def before_staging(self, folder: Path, staged_bytes: int) -> None:
        """Make room for the rest of a version like the latest in `folder`, and keep it free until `folder` is gone."""
        with going_on("could not free disk space for a staged checkpoint"):
            if (latest := self._context.driver.view.records.head(self._stream)) is None:
                return
            await self._clear_for_staging(folder, staged_bytes)
            if await self._in(folder.parent, Files().free_bytes, folder) < latest.size - staged_bytes:
                await self._in(folder.parent, staging_root.remove_ended_jobs, folder, self._stream)
                await self._clear_for_staging(folder, staged_bytes)

    async def _in(self, root: Path, work: Callable[..., T], *arguments: object) -> T:
        """Run `work` on a staging root, which the trainer may have put on any mount. Raises FolderStuckError."""
        if root.is_relative_to(self._context.config().storage.slot_dir):  # `DiskProbe` watches that
            return await asyncio.to_thread(work, *arguments)
        return await asyncio.to_thread(self._context.mount(root).call, work, *arguments)

    async def _clear_for_staging(self, folder: Path, staged_bytes: int) -> None:
        here, there = await self._in(folder.parent, lambda: (self._context.store.root.stat(), folder.stat()))
        if (current := self._replica.current()) is None or here.st_dev != there.st_dev:
            return
        size_bytes = max(current.layout.size - staged_bytes, 0)
        if await self.baseline.lacks(current, size_bytes + current.layout.size):
            self._staging, self._staged = folder, (-1, 0.0)
        if await self.baseline.lacks(current, size_bytes + self._unreserved_bytes(current)):
            async with self._making:
                try:
                    await self.baseline.clear_for_staging(current, size_bytes)
                finally:
                    self._staged = -1, 0.0
                    self._replica.versions.notify()  # `run` replaces the chain even if no publish follows

    def _unreserved_bytes(self, current: Slot) -> int:
        """Return the room that a patch which is about to begin will take."""
        if self._has_reserved or not self._making.locked():
            return 0
        return self._working.most_bytes if self._working else current.layout.size

    async def _is_staging(self) -> bool:
        """Delete the files of dead trainers, and return whether one still needs the room that was made for it."""
        default, folder = self._context.config().storage.slot_dir / staging_root.DEFAULT_NAME, self._staging
        root, size_bytes = folder.parent if folder else default, None
        with contextlib.suppress(FolderStuckError):
            await self._in(root, staging_root.remove_dead, root)
            if folder:
                size_bytes = await self._in(root, lambda: staging_root.size_of(folder) if folder.exists() else None)
        if folder:
            if size_bytes is not None and size_bytes != self._staged[0]:
                self._staged = size_bytes, time.monotonic()
            elif self._staging is folder and (
                size_bytes is None or time.monotonic() > self._staged[1] + STAGING_IDLE_S
            ):
                self._staging = None
        return self._staging is not None

    async def before_publish(self) -> None:
        """Make room, and save a version from being overwritten if its base is gone, so that it can be rolled back to.

        A cumulative patch that would make the publish copy the model is cancelled, once.
        """
        work, staged = self._working, self._staging
        if work and self._replica.slots.keeps_one and self._may_cancel(work):
            await self.give_way()
        try:
            await self._make_room(staged)
            if self._replica.slots.lacks_second:
                await self._replace_lost_base()
            elif self._saved is None and self._bases.any():
                _, self._lost_bases = await self._bases.check()
                if (slot := self._oldest_stranded()) is not None:
                    await self._pin(slot)
                    self._saved = slot
        except (StorageError, ProtocolError, OSError) as error:  # the new version matters more
            self._warn(error)

    async def _make_room(self, staged: Path | None) -> None:
        """Wait for work that leaves a publish no room, and replace a chain that has filled the disk."""
        slots = self._replica.slots
        if (current := slots.current()) is None:
            return
        size_bytes = 0 if slots.folder.is_in_ram else current.layout.size  # the publish's copy
        if self._making.locked() and await self.baseline.lacks(current, size_bytes + self._unreserved_bytes(current)):
            _log.info("publish waits for a snapshot, because the disk lacks room for both", stream=slots.stream)
            await self.wait()
        if await self.baseline.is_short(current):
            await self._make(await self._chain_start(current), current, staged=staged)

    async def wait(self) -> bool:
        """Wait until the running work has ended and its patch counts. Returns whether there was any."""
        was_making = self._making.locked()
        async with self._making:
            return await self._release_saved() or was_making

    async def _release_saved(self) -> bool:
        saved, self._saved = self._saved, None
        if saved is not None:
            await self._unpin(saved)
        return saved is not None

    async def _pin(self, slot: Slot) -> None:
        inventory = self._replica.slots.inventory
        await owned(partial(inventory.pin, slot), lambda _: inventory.unpin(slot))

    async def _unpin(self, slot: Slot) -> None:
        try:
            await finish(asyncio.to_thread(self._replica.slots.inventory.unpin, slot))
        finally:
            self._replica.schedule.slot_freed()

    def problem(self, retained_versions: int) -> str | None:
        """Say if the disk is too small, or a lost base puts one of the last `retained_versions` beyond a rollback."""
        if self._shortage or not self._lost_bases:
            return self._shortage or None
        manifests = self._context.driver.view.records.manifests
        own = [(each.epoch, each.version, name) for name, each in manifests.items() if each.stream == self._stream]
        retained = (name for *_, name in sorted(own, reverse=True)[:retained_versions])
        if (name := self._bases.stranded(self._lost_bases, retained)) is None:
            return None
        newest = manifests[name].version
        return f"a rollback may not reach versions up to {newest}, because {min(self._lost_bases.values())}"

    # -- what is due ----------------------------------------------------------------------------------------

    async def _look(self) -> bool:
        """Encode the snapshots and cumulative patches that are due. Return False to wait for a publish or peers."""
        replica = self._replica
        await self._bases.lend()
        if (tip := replica.pending.tip()) and (old := replica.pending.base()) and not self._is_busy():
            if reason := await self._why_files(tip, old):
                replica.rebuilds.want_files(reason)
            else:
                self._shortage, self._chain_lost_s = "", None
            return True
        async with replica.building_lock:  # continues as soon as a publish ends, even if the next follows at once
            current = replica.current()
            if current is None or self._is_busy():
                return False
            recipe = None
            with going_on("the baseline is not safe from a power cut"):
                recipe = await self.baseline.protect()
        if self._metadata.is_missing(current):
            if not await self._is_staging() and (into := await self._metadata.recreate(current)):
                await self._make(Anchor(Route.FULL, b""), current, into)
            return False
        view = self._context.driver.view
        by_number = view.has_old_followers(replica.stream)
        for base in due_renewals(current.order, view.records.routes(replica.stream), by_number=by_number):
            await self._renew(base, current)
        await self._replace_lost_base()
        due = self._due(current, current.layout.size)
        is_lost = self._is_chain_lost(has_chain=bool(recipe or await self.baseline.chain(current)))
        if is_lost or await self.baseline.is_short(current):
            due.insert(0, await self._chain_start(current))
        elif not due:
            self._shortage = ""
        for anchor in dict.fromkeys(due):
            latest = replica.current()
            if latest is None or latest.manifest != current.manifest or self._is_busy():
                return False  # the rest is decided again for the next version
            await self._make(anchor, current)
        return self._chain_lost_s is None and not (due and self._staging)

    @property
    def _options(self) -> Stream:
        """The stream's settings. It may have become a format, which inherits some, since this was made."""
        is_further = main_stream(self._context.driver.view.records, self._stream) != self._stream
        return self._context.options(self._stream) if is_further else self._given

    def _due(self, latest: Slot | PendingVersion, size_bytes: int) -> list[Anchor]:
        driver, held = self._context.driver, self._held_by_users()
        routes = driver.view.entry_patches(latest.stream)
        has_users = held is None or not held.isdisjoint((b"", *registered_bases(routes)))
        return due_anchors(
            latest.manifest,
            latest.version,
            routes,
            frozen=self._next_start(latest, held) if isinstance(latest, Slot) else None,
            spare_bytes=0 if has_users else int(STEPS_SHARE * size_bytes),
            anchor_every=self._options.anchor_every,
            full_every=self._options.full_every,
            by_number=driver.view.has_old_followers(latest.stream),
        )

    async def _why_files(self, tip: PendingVersion, old: Slot) -> str:
        """Return why a pending version's files must be built, or "".

        Ordinary snapshots come from the trainer's ranks.
        """
        if await self.baseline.chain(tip) is None:
            return "no snapshot could restore the files"
        if await self.baseline.is_short(old):
            return "disk space is low"
        view, due = self._context.driver.view, self._due(tip, tip.size_bytes)
        by_number = view.has_old_followers(tip.stream)
        renewals = due_renewals(tip.order, view.records.routes(tip.stream), by_number=by_number)
        if renewals or any(each.source for each in due):
            return "hosts with the base need a shorter chain"
        return "the disk lacks room for a snapshot" if due and await self.baseline.lacks(old, tip.size_bytes) else ""

    async def _replace_lost_base(self) -> None:
        """Make a snapshot of the oldest version in a slot that could only be rebuilt from a base that is gone."""
        _, self._lost_bases = await self._bases.check()
        try:
            if self._oldest_stranded() is not None:
                async with self._making:
                    if (slot := self._oldest_stranded()) is not None:
                        await self._start_chain(Anchor(Route.FULL, b""), slot, None)
        finally:
            await self._release_saved()

    def _oldest_stranded(self) -> Slot | None:
        slots = {each.manifest: each for each in self._replica.slots.slots() if not (each.twin or each.withdrawn)}
        return slots.get(self._bases.stranded(self._lost_bases, slots) or b"")

    def _is_chain_lost(self, *, has_chain: bool) -> bool:
        """Return whether the chain was deleted for room, or has been missing for LOST_CHAIN_S.

        That happens when the head loses its chunks, or a host takes over.
        """
        if has_chain:
            self._chain_lost_s = None
            return False
        if self._chain_lost_s is None:
            self._chain_lost_s = time.monotonic()
        return self.baseline.gave_up_chain or time.monotonic() >= self._chain_lost_s + LOST_CHAIN_S

    async def _chain_start(self, current: Slot) -> Anchor:
        """Choose the first patch of a new chain: a snapshot, or a patch from a base if the stream has no snapshots."""
        routes = self._context.driver.view.records.routes(current.stream)
        if any(each.kind is Route.FULL for each in routes) or not (intact := (await self._bases.check())[0]):
            return Anchor(Route.FULL, b"")
        bases = registered_bases(routes)
        return Anchor(Route.SKIP, max(intact, key=lambda name: bases[name].order if name in bases else (0, 0)))

    def _held_by_users(self) -> set[bytes] | None:
        """Return the versions of the hosts that could use a cumulative patch, or None if any host may.

        b"" stands for a new host. One that rebuilds on demand takes incremental patches, since any other patch would
        cost a rebuild.
        """
        if self._options.always_anchors:
            return None
        view, stream, held = self._context.driver.view, self._replica.stream, set()
        for node, record in view.records.nodes.items():
            if node != self._context.driver.node and not (record.on_demand or record.unlisted):
                held |= {head.manifest for head in record.all_heads if head.stream == stream}
        others = (each for node, each in view.assignable(stream).items() if node != self._context.driver.node)
        is_joining = any(all(head.stream != stream for head in each.all_heads) for each in others)
        return held | {b""} if is_joining else held

    def _next_start(self, current: Slot, held: set[bytes] | None) -> tuple[bytes, int] | None:
        """Return the manifest and the version from which the next cumulative patch starts, apart from the bases."""
        view, every = self._context.driver.view, self._options.anchor_every
        since = partial(self._context.driver.view.records.versions_since, current.stream)
        if self._replica.slots.count == 1 or since(self._tried) < every:
            return None
        if held is not None:  # at most steps, this spares a look at all patches
            held = {name for name in held if (at := view.manifest(name)) and since((at.epoch, at.version)) >= every}
        start = b"" if held == set() else cumulative_start(current.manifest, view.complete(current.stream), held)
        return (start, found.version) if (found := view.manifest(start)) else None

    # -- making ---------------------------------------------------------------------------------------------

    async def _renew(self, base: Transition, current: Slot) -> None:
        """Sign and announce a base's record again under the current version, with the same metadata blobs."""
        record = msgspec.structs.replace(
            base, epoch=current.epoch, version=current.version, attempt=secrets.token_bytes(16)
        )
        await Announcer(self._context, self._key).announce(record)
        _log.info("base renewed", stream=base.stream, base=short(base.target), version=current.version)

    async def _make(
        self, anchor: Anchor, target: Slot, into: Transition | None = None, staged: Path | None = None
    ) -> None:
        """Make a patch, unless a trainer's files need the room. `staged` holds those of a publish that asks for it."""
        async with self._making:
            if anchor.source == target.manifest:
                return  # the base is the latest version
            if await self._is_staging() and self._staging != staged:
                return
            if anchor.kind is Route.FULL or anchor == await self._chain_start(target):
                await self._start_chain(anchor, target, into)
            elif not await self.baseline.lacks(target, most_bytes := self._most_bytes(anchor, target)):
                await self._encode_anchor(anchor, target, into, most_bytes)

    async def _start_chain(self, anchor: Anchor, target: Slot, into: Transition | None) -> None:
        """Make a patch that replaces the old chain, and delete that chain first if the disk needs the room."""
        most_bytes = 0
        try:
            most_bytes = await self.baseline.clear_for(target, self._most_bytes(anchor, target))
            await self._encode_anchor(anchor, target, into, most_bytes)
        except NoSpaceError as error:
            self._shortage = str(error)
            self.baseline.underestimated |= most_bytes > 0
            raise
        self._shortage, self.baseline.underestimated = "", False
        await self.baseline.chain(target)  # the patch counts once the swarm has read its index

    async def _encode_anchor(self, anchor: Anchor, target: Slot, into: Transition | None, most_bytes: int) -> None:
        view, stream = self._context.driver.view, self._replica.stream
        into = into or view.transition_to(stream, target.manifest)
        source = view.transition_to(stream, anchor.source) if anchor.source else None
        if into is None or (anchor.source and source is None):
            return  # their metadata is not here
        attempt, key = secrets.token_bytes(16), secrets.token_bytes(32)
        layout = into.parts[0].layout
        # Never announced: it only lends the chunks their names' context.
        opening = Opening(
            stream,
            target.epoch,
            target.version,
            anchor.source,
            attempt,
            target.layout.size,
            (OpeningPart(self._context.driver.node, key, 0, layout),),
            (),
        )
        slots, announcer = self._replica.slots, Announcer(self._context, self._key)
        work = self._working = _Work(anchor, most_bytes)
        try:
            async with contextlib.AsyncExitStack() as stack:
                await self._pin(target)
                stack.push_async_callback(self._unpin, target)
                digests, parent = await asyncio.to_thread(read_digests, self._context.store, into), None
                if source is not None and (parent := await self._parent(stack, anchor, source, target)) is None:
                    return
                room = stack.enter_context(self._reserve(work.most_bytes))
                self._has_reserved = True
                held = await stack.enter_async_context(entered(slots.hold(target)))
                files = HeldSlot(held, needs_digests=not into.checksums)
                found = await self._encode(files, parent, opening, room, work, announcer)
            if anchor.kind is Route.SKIP:
                self._was_cancelled = False
        finally:
            self._working, self._has_reserved = None, False
            work.ended.set()
        if digest(found.checks) != into.checksums if into.checksums else bytes(found.digests) != digests:
            await asyncio.to_thread(announcer.discard, [made.name for made in found.chunks])
            why = "some of its blocks were wrong when a snapshot was encoded"
            await finish(asyncio.to_thread(slots.auditor.suspect, target, why))
            raise StorageError(f"{target.path} has a corrupt block and must be repaired first")
        self._remember_checks(anchor, target, parent, found)
        await finish(self._sign(announcer, anchor, into, opening, found))
        _log.info(
            "snapshot created",
            stream=target.stream,
            kind=anchor.kind.name.lower(),
            source=short(anchor.source) if anchor.source else "",
            version=target.version,
            size_bytes=sum(made.size for made in found.chunks),
        )

    def _remember_checks(self, anchor: Anchor, target: Slot, parent: Parent | None, found: DiffResult) -> None:
        known = self._checks | {target.manifest: bytes(found.checks)}
        if parent is not None and parent.new_checks and not found.distrusted_blocks:
            known[anchor.source] = bytes(parent.new_checks)
        bases = registered_bases(self._context.driver.view.records.routes(self._replica.stream))
        sources = {*bases, target.manifest}
        self._checks = {manifest: checks for manifest, checks in known.items() if manifest in sources}

    def _most_bytes(self, anchor: Anchor, target: Slot) -> int:
        """Return a bound on a patch's size: the model's size, or that of the patches that it replaces if smaller."""
        routes = self._context.driver.view.records.routes(self._replica.stream)
        steps = [each for each in routes if each.kind is Route.STEP]
        way = plan_route(frozenset((anchor.source,)), target.manifest, steps, size_of) if anchor.source else None
        return target.layout.size if way is None else min(sum(map(size_of, way)), target.layout.size)

    async def _parent(
        self, stack: contextlib.AsyncExitStack, anchor: Anchor, source: Transition, target: Slot
    ) -> Parent | None:
        """Open a cumulative patch's source version until `stack` closes. Return None if its base is unavailable."""
        digests = await asyncio.to_thread(read_digests, self._context.store, source)
        checks = self._checks.get(anchor.source, b"")
        if anchor.source in registered_bases(self._context.driver.view.records.routes(target.stream)):
            base = await asyncio.to_thread(self._open_base, anchor, source)
            if base is None:
                return None
            return Parent(stack.enter_context(base), digests, checks, new_checks=None if checks else bytearray())
        self._tried = target.order
        reading = await stack.enter_async_context(self._replica.reader.reading(anchor.source))
        return Parent(EarlierVersion(reading), digests, checks)

    def _open_base(self, anchor: Anchor, source: Transition) -> BaseSource | None:
        directory = self._bases.directory(anchor.source)
        if directory is None:
            self._miss(anchor, "its directory is not recorded")
            return None
        layout = read_layout(self._context.store, source)
        try:
            return BaseSource(directory, layout, anchor.source, self._context.mount(directory))
        except (BaseDiffersError, FolderStuckError) as error:
            self._miss(anchor, str(error))
            return None

    def _miss(self, anchor: Anchor, reason: str) -> None:
        """Mark a base as unavailable. Log that only once, because its patch is due again at every later version."""
        if anchor.source not in self._lost:
            _log.error("cannot create a cumulative patch from a base", stream=self._replica.stream, reason=reason)
            self._lost.add(anchor.source)

    async def _encode(
        self,
        files: HeldSlot,
        parent: Parent | None,
        opening: Opening,
        room: Reservation,
        work: _Work,
        announcer: Announcer,
    ) -> DiffResult:
        context, slots, threads = self._context, self._replica.slots, max(1, self._context.threads // 2)
        made: list[bytes] = []

        def keep(chunk: StoredChunk) -> None:
            made.append(chunk.name)
            room.spend(chunk.size)

        share = min(max(work.most_bytes, 1) / max(files.layout.size, 1), 1.0)
        job_bytes, chunk_bytes = plan_sizes(
            files.layout.size, share, 64 * context.driver.view.sites(), incremental=parent is not None
        )
        diff = PatchEncoder(
            files,
            parent,
            None,
            context.store,
            ChunkSealer(opening, 0).seal,
            made=keep,
            advanced=lambda _: None,
            codec=context.codec_for(self._replica.stream, files.layout.size, share),
            job_bytes=job_bytes,
            chunk_bytes=chunk_bytes,
            threads=min(threads, MAX_THREADS) if parent and isinstance(parent.files, EarlierVersion) else threads,
            nice=not slots.lacks_second and (slots.count > 2 if parent is None else not self._was_cancelled),
        )
        diff.stop = work.stop
        try:
            return await finish(asyncio.to_thread(diff.run), diff.stop.set)
        except BaseException:
            await finish(asyncio.to_thread(announcer.discard, made))
            raise

    async def _sign(
        self, announcer: Announcer, anchor: Anchor, into: Transition, opening: Opening, found: DiffResult
    ) -> None:
        chunks = [(made.name, made.size) for made in found.chunks]
        try:
            part = await asyncio.to_thread(announcer.part, opening.parts[0], chunks, into.parts[0].digests)
            version, ends = (opening.stream, opening.epoch, opening.version), (anchor.source, into.target)
            sums = into.checksums, into.leaf_sum
            await announcer.add(Transition(*version, anchor.kind, *ends, opening.attempt, (part,), *sums))
        except (StorageError, OSError):
            await asyncio.to_thread(announcer.discard, [name for name, _ in chunks])
            raise
