"""Run this daemon as a trainer node: it stores and seeds its own part of a stream, and downloads no other."""

from __future__ import annotations

import asyncio
import contextlib
from collections import defaultdict
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Mapping
from functools import partial
from pathlib import Path
from typing import Final

import structlog

from ....protocol.chain.bootstrap_chain import is_sharded
from ....protocol.errors import MessageError, SignatureError
from ....protocol.gossip.formats import likely_main
from ....protocol.ids import short
from ....protocol.sharding.records import Grant
from ....protocol.wire.layout import BLOCK_BYTES
from ....protocol.wire.manifest import Transition
from ....protocol.wire.messages import ObjectKind
from ....protocol.wire.signatures import peek, verify
from ....storage import lookup
from ....storage.errors import SlotGoneError, SlotsBusyError, StorageError
from ....storage.patch.sources import Parent
from ....storage.ram_folder import RamFolder
from ....storage.shares.baseline import Baseline
from ....storage.shares.batches import BatchLayout
from ....storage.shares.encoder import SlotParent
from ...config.schema import Config
from ...errors import ConflictError, RefusedError
from ...runtime.threads import finish, owned
from ..publish.baseline import NO_ROOM, NOT_CONFIGURED, ON_DISK
from ..publish.context import PublishContext
from ..publish.ram_tenants import Tenant
from ..publish.snapshots import Snapshots
from ..replica.replica import Replica
from ..replica.upkeep.maintenance import Maintenance, going_on
from ..replica.upkeep.retention import delete_chunks
from .hand_off import is_ahead_of_gossip, is_undecided
from .part import Part
from .share_room import ShareRoom

_log: Final = structlog.get_logger(__name__)

_TIDY_S: Final = 1.0
_SEEDING: Final = "seeding"
"""A file in a stream's folder that makes the role survive a restart."""
_EPOCH: Final = "epoch"
"""A file there with the share's epoch, which shows whether a deletion covers it once the name is in use again."""


class TrainerNode:
    """Keeps this node's shares of all streams. Call its methods on the event loop.

    `folder` takes the bookkeeping. `replica` returns a stream's replica, and `make_way` releases a slot that
    background work holds.
    """

    def __init__(
        self,
        context: PublishContext,
        config: Config,
        folder: Path,
        replica: Callable[[str], Awaitable[Replica]],
        make_way: Callable[[str], Awaitable[bool]],
    ) -> None:
        self._context = context
        self._driver = context.driver
        self._gossip = context.driver.view.records
        self._config = config
        self.may_use_ram = False
        self.upkeep: Maintenance | None = None
        self.follow_format: Callable[[str], None] = lambda _stream: None
        self.snapshots: Mapping[str, Snapshots] = {}
        """On a head, what keeps each stream within its disk."""
        self._folder = folder
        self._replica = replica
        self._make_way = make_way
        self._baselines: dict[str, Baseline] = {}
        self._epochs: dict[str, int] = {}  # of the shares, whose files a deletion may remove first
        self._on_disk: set[str] = set()
        self._layouts: dict[str, BatchLayout] = {}
        self._parts: dict[str, Part] = {}
        self._unnamed: dict[tuple[str, int], set[bytes]] = {}  # by stream and epoch
        self._locks: defaultdict[str, asyncio.Lock] = defaultdict(asyncio.Lock)
        for path in lookup.glob(folder, "*/"):
            self._baseline(path.name)
            if lookup.exists(path / _SEEDING):
                self.seed_only(path.name)

    def seed_only(self, stream: str) -> None:
        """Download no copy of a stream, unless the configuration asks for one. Call it before the swarm runs."""
        if not self._config.keeps_replica(stream):
            self._driver.seed_from_start(stream)

    def follow_shares(self) -> None:
        """Follow the formats of which this node has a share, which would otherwise be deleted. Call it at start."""
        for stream in list(self._baselines):
            if self._keeps_replica(stream):  # `seed_only` did not know the formats yet
                self._driver.set_seeding(stream, seeding=False)
            self.follow_format(stream)

    def _keeps_replica(self, stream: str) -> bool:
        return self._config.keeps_replica(stream, likely_main(self._gossip, stream))

    def resume_role(self, replica: Replica, *, is_restored: bool) -> None:
        """Keep the head of a sharded stream from downloading a copy, although no share records its role.

        A head that `is_restored` learns of later versions from its peers, so its role may change both ways.
        """
        stream = replica.stream
        is_open = is_restored or not (stream in self._baselines or replica.slots.slots())
        if is_open and self._gossip.head(stream) is not None and not self._keeps_replica(stream):
            if seeding := is_sharded(self._gossip, stream):
                self._baseline(stream)  # so that the role ends as on any trainer node
            self._driver.set_seeding(stream, seeding=seeding)

    async def run(self) -> None:
        """Free the storage that new versions and deleted streams leave unused, until cancelled."""
        while True:
            await asyncio.sleep(_TIDY_S)
            for stream in list(self._baselines):
                async with self._locks[stream]:
                    await self._tidy(stream)
            await self._free_unnamed()

    async def layout(self, stream: str, encoded: bytes) -> BatchLayout:
        """Decode a layout, unless it is the one that was used last. Raises LayoutError."""
        known = self._layouts.get(stream)
        if known is None or known.encoded != encoded:
            self._layouts = {name: each for name, each in self._layouts.items() if name in self._gossip.streams}
            known = self._layouts[stream] = await asyncio.to_thread(BatchLayout, encoded)
        return known

    @contextlib.asynccontextmanager
    async def join(self, signed_grant: bytes, records: list[bytes], layout: bytes) -> AsyncIterator[Part]:
        """Add a rank to this node's part of a publish, replacing an earlier publish that is stuck.

        `records` are the stream's signed records, which gossip may not have delivered yet. Raises RefusedError unless
        the stream's publisher authorised this node.
        """
        self._driver.learn((ObjectKind.STREAM, record) for record in records)
        grant = self._verified(signed_grant)
        stream = grant.stream
        async with self._locks[stream]:
            part = self._parts.get(stream)
            if part is None or part.grant != grant:
                if part is not None:
                    await self._close(stream)
                part = self._parts[stream] = await self._open(grant, layout)
            part.ranks += 1
        try:
            with (await self._replica(stream)).failures.publishing():
                yield part
        finally:
            await finish(self._leave(part))

    def share_pieces(self, manifest: bytes, number: int) -> list[tuple[int, memoryview]]:
        """Return the verified pieces of a version's block that are here, as (offset in the block, bytes) in order.

        This blocks, and may be called in any thread. Batches that a publish has overwritten are left out.
        """
        version = self._gossip.manifests.get(manifest)
        baseline = self._baselines.get(version.stream) if version else None
        reader = baseline.reader(version.attempt) if version and baseline else None
        return reader.pieces(number * BLOCK_BYTES, BLOCK_BYTES) if reader else []

    def share_folder(self, stream: str) -> RamFolder | None:
        """Return the folder of this node's share, if it has one."""
        share = self._baselines.get(stream)
        return share.place if share and (share.committed.checksums or share.pending.checksums) else None

    def pending_chunks(self) -> list[bytes] | None:
        """Return this node's chunks of publishes whose outcome is unknown, or None if those chunks cannot be listed."""
        if any(is_ahead_of_gossip(self._gossip, stream, share) for stream, share in self._baselines.items()):
            return None
        return [name for baseline in self._baselines.values() for name in baseline.pending.chunks]

    def lacks_outcome(self, stream: str) -> bool:
        """Return whether this node may have a part of a version whose records have not all arrived."""
        if (share := self._baselines.get(stream)) is None:
            return False
        made = self._made_by(share.pending.attempt or share.committed.attempt)
        if made and made == self._gossip.head_digest(stream) and not self._gossip.patches_to(stream, made):
            return True
        return is_undecided(self._gossip, stream, share)

    def _made_by(self, attempt: bytes) -> bytes | None:
        """Return the manifest digest of the version that a publish made."""
        manifests = self._gossip.manifests
        return next((name for name in reversed([*manifests]) if manifests[name].attempt == attempt), None)

    def lost_chunks(self, stream: str, parent: bytes = b"") -> bool:
        """Return whether this node has lost chunks that it made and that a new host would need.

        The next patch leads from the manifest `parent`, so no host will need the patches after that one.
        """
        chain = self._driver.view.needed_chain(stream)
        if start := self._gossip.manifests.get(parent):
            chain = tuple(each for each in chain if each.order <= (start.epoch, start.version) or not each.source)
        if all(self._context.store.has(name) for patch in chain for name in self._own_chunks(patch)):
            return False
        self._driver.rescan(stream)  # stop advertising them
        return True

    def _own_chunks(self, patch: Transition) -> Iterator[bytes]:
        """Yield the known names of this node's chunks of a patch. The head also makes all metadata."""
        state = self._driver.view.patches.get(patch.attempt)
        for part in patch.parts:
            if patch.parts[0].node == self._driver.node:
                yield from (name for blob in part.blobs for name, _ in blob.chunks)
            if part.node == self._driver.node and state is not None and state.named == state.expected():
                yield from (state.entry(part.first + number)[0] for number in range(part.count))

    def _verified(self, signed_grant: bytes) -> Grant:
        grant, node = peek(signed_grant, Grant), short(self._driver.node)
        record, latest = self._gossip.streams.get(grant.stream), self._gossip.head_header(grant.stream)
        try:
            verify(signed_grant, Grant, record.publisher if record and record.epoch == grant.epoch else b"")
        except SignatureError:
            raise RefusedError(
                f"this publish is not signed by the publisher that node {node} knows for stream {grant.stream}: "
                "all trainer nodes must be in the head's cluster",
                remedy="check with 'patchswarm peers'",
            ) from None
        if self._driver.node not in grant.nodes:
            raise RefusedError(
                f"the head has not authorised node {node} for this publish",
                remedy="check that each rank uses its own node's daemon",
            )
        if latest is not None and (latest.epoch, latest.version) >= (grant.epoch, grant.version):
            raise RefusedError(
                f"stream {grant.stream} already has version {latest.version}", remedy="run one trainer per stream"
            )
        self.follow_format(grant.stream)
        if not self._driver.view.follows(grant.stream):
            raise RefusedError(f"node {node} does not follow stream {grant.stream}: add it to streams.follow")
        return grant

    async def _open(self, grant: Grant, encoded: bytes) -> Part:
        stream, layout = grant.stream, await self.layout(grant.stream, encoded)
        if layout.root != grant.layout:
            raise MessageError("the layout is not the one that the head authorised")
        if stream in self._baselines and self._is_deleted(stream):
            await self._destroy_share(stream)
        baseline, self._epochs[stream] = self._baseline(stream), grant.epoch
        pending = baseline.pending
        # A part that neither this grant nor a manifest rules out may belong to a version that gossip has yet to bring.
        failed = pending.attempt != grant.parent_attempt and (pending.parent == grant.parent or self._lost_race(stream))
        is_signed = self._made_by(pending.attempt) is not None
        # The head may step past a version whose other nodes are away. That stays the latest if this publish fails.
        may_be_skipped = (0, 0) < pending.order <= grant.skips_through
        is_version, is_void = is_signed and not failed, failed and not (is_signed or may_be_skipped)

        def rewind() -> None:
            for name in pending.chunks if is_void else ():
                self._context.store.remove(name)
            # Even if a rollback has followed, since other nodes ask for the share at that version.
            baseline.confirm(pending.attempt if is_version else grant.parent_attempt)
            if not is_void and pending.order < (grant.epoch, grant.version):  # no number is signed twice
                baseline.remember_pending()
            baseline.rewind(grant.parent_attempt)

        def prepare() -> None:
            with going_on("the share was not moved"):
                baseline.settle(layout.layout.size, len(grant.nodes), may_use_ram=self.may_use_ram)
            if not baseline.is_costly():
                self._on_disk.discard(stream)
            elif stream not in self._on_disk:
                self._on_disk.add(stream)
                _log.warning(ON_DISK, stream=stream, reason=NO_ROOM if self.may_use_ram else NOT_CONFIGURED)
            (baseline.folder / _EPOCH).write_bytes(b"%d" % grant.epoch)
            if len(grant.nodes) > 1:
                (baseline.folder / _SEEDING).touch()
            else:
                (baseline.folder / _SEEDING).unlink(missing_ok=True)

        if is_void:
            self._driver.give_up(pending.attempt)
        await finish(asyncio.to_thread(rewind))
        may_have_no_rank = baseline.is_empty and len(grant.nodes) > 1 and grant.nodes[0] == self._driver.node
        if self.may_use_ram and not may_have_no_rank:
            with going_on("could not free RAM for the share"):
                await self._context.ram.claim(baseline.place, *baseline.sizes(layout.layout.size, len(grant.nodes)))
        await finish(asyncio.to_thread(prepare))
        self._driver.set_seeding(stream, seeding=len(grant.nodes) > 1 and not self._keeps_replica(stream))
        replica = await self._replica(stream)
        if len(grant.nodes) == 1 and self._may_defer(stream):
            replica.rebuilds.defer()
        else:
            replica.rebuilds.want_files("the trainer runs on several nodes, or the configuration needs current files")
        part = Part(self._context, grant, layout, baseline, replica.reader)
        if self.upkeep:
            part.room = ShareRoom(self._driver, self.upkeep, grant, layout.layout.size, self.snapshots.get(stream))
        slot = replica.slots.find(grant.parent) if grant.parent and baseline.is_empty else None
        if slot is not None and (digests := await replica.metadata.digests_of(grant.parent)):

            def hold() -> None:
                with contextlib.suppress(StorageError), contextlib.ExitStack() as held:  # the slot has moved on
                    parent = Parent(held.enter_context(replica.slots.hold(slot)), digests)
                    part.recovery.slot = SlotParent(parent, layout.layout)
                    part.resources = held.pop_all()

            await owned(hold, lambda _: part.resources.close())
        return part

    def _may_defer(self, stream: str) -> bool:
        """Return whether the configuration lets a head that runs all ranks leave its files behind."""
        options = self._context.options(stream)
        needs_files = self._keeps_replica(stream) or (options.always_anchors and options.anchor_every)
        return self._config.storage.rebuild == "on_demand" and not needs_files

    def _lost_race(self, stream: str) -> bool:
        """Return whether another publish became the child of the pending part's parent."""
        pending = self._baselines[stream].pending
        children = (each for each in self._gossip.manifests.values() if each.parent == pending.parent)
        return bool(pending.parent) and any(each.attempt != pending.attempt for each in children)

    async def _leave(self, part: Part) -> None:
        stream = part.grant.stream
        async with self._locks[stream]:
            part.ranks -= 1
            if not part.ranks and self._parts.get(stream) is part:
                await self._close(stream)
                await self._tidy(stream)

    async def _close(self, stream: str) -> None:
        part = self._parts.pop(stream)
        await part.close()
        self._unnamed.setdefault((stream, part.grant.epoch), set()).update(self._baseline(stream).pending.chunks)

    async def _free_unnamed(self) -> None:
        """Delete this node's chunks of a deleted stream. The swarm knows them only once it has their patch's index."""
        store, view = self._context.store, self._driver.view
        for (stream, epoch), names in list(self._unnamed.items()):
            names.difference_update([name for name in names if view.is_named(name) or not store.has(name)])
            if names and epoch <= self._gossip.deleted.get(stream, 0):
                with going_on("chunks not deleted"):
                    await finish(asyncio.to_thread(delete_chunks, store, (), (), list(names)))
            elif not names:
                del self._unnamed[stream, epoch]

    async def _tidy(self, stream: str) -> None:
        # A conflict means that the replica of a deleted stream is still being removed.
        with going_on("could not free the storage of a sharded stream"), contextlib.suppress(ConflictError):
            if stream in self._baselines and stream not in self._parts:
                await self._free_unused(stream)

    async def _free_unused(self, stream: str) -> None:
        baseline, latest = self._baselines[stream], self._gossip.head(stream)
        baseline.drop_cache()
        if self._is_deleted(stream) or not self._driver.view.follows(stream) or await self._is_whole_again(stream):
            self._driver.set_seeding(stream, seeding=False)
            self._layouts.pop(stream, None)
            await self._destroy_share(stream)
        elif latest is not None:
            if baseline.pending.attempt and self._made_by(baseline.pending.attempt):
                await finish(asyncio.to_thread(baseline.confirm, baseline.pending.attempt))
            elif baseline.is_abandoned:  # the next job may run elsewhere, and read this share
                await finish(asyncio.to_thread(baseline.rewind, baseline.committed.attempt))
            if self._driver.view.is_seeding(stream):
                await self._drop_old_slots(await self._replica(stream))

    async def _destroy_share(self, stream: str) -> None:
        baseline = self._baselines.pop(stream)
        self._epochs.pop(stream, None)
        self._context.ram.remove(baseline.place)
        await finish(asyncio.to_thread(baseline.destroy))

    def _is_deleted(self, stream: str) -> bool:
        """Return whether the share belongs to a deleted stream, of whose name there may be a new one."""
        if stream in self._gossip.deleted and stream in self._epochs:
            return self._epochs[stream] <= self._gossip.deleted[stream]
        return self._gossip.is_deleted(stream)

    async def _is_whole_again(self, stream: str) -> bool:
        """Return whether a seeding node holds the whole latest version, as the head does after an ordinary publish."""
        if not self._driver.view.is_seeding(stream):
            return False
        current, latest = (await self._replica(stream)).current(), self._gossip.head(stream)
        if latest is None or current is None or current.manifest != self._gossip.head_digest(stream):
            return False
        return len(latest.parts) == 1 and self._baselines[stream].pending.parent != current.manifest

    async def _drop_old_slots(self, replica: Replica) -> None:
        """Free outdated whole copies. A leased one stays, and so does the head's while a version depends on it."""
        slots = replica.slots.slots()
        if not slots or replica.building_lock.locked():
            return
        manifests = [slot.manifest for slot in slots]
        if self._gossip.head_digest(replica.stream) in manifests:
            return
        is_head = self._driver.identity.publisher_key is not None
        if is_head and self._driver.view.holdings(replica.stream).needs_copies(self._driver.node, manifests):
            return
        async with replica.exclusive():
            while await self._make_way(replica.stream):
                pass
            for slot in sorted(replica.slots.slots(), key=lambda slot: not slot.twin):
                with contextlib.suppress(SlotsBusyError, SlotGoneError):
                    await finish(asyncio.to_thread(replica.slots.inventory.drop, slot))
        replica.versions.checked()

    def _baseline(self, stream: str) -> Baseline:
        if stream not in self._baselines:
            share = self._baselines[stream] = Baseline(
                self._folder / stream, self._config.storage.slot_dir / ".shares" / stream
            )
            if epoch := max(share.pending.order, share.committed.order)[0]:  # a power cut may empty the file
                self._epochs[stream] = epoch
            with contextlib.suppress(OSError, ValueError):
                self._epochs[stream] = int((self._folder / stream / _EPOCH).read_bytes())
            leave = partial(self._leave_ram, stream)
            self._context.ram.add(Tenant(stream, self._baselines[stream].place, self._locks[stream], leave))
        return self._baselines[stream]

    async def _leave_ram(self, stream: str) -> None:
        if stream in self._baselines and stream not in self._parts:
            await finish(asyncio.to_thread(self._baselines[stream].move, to_ram=False))
