"""Decide when to join a stream by copying blocks, and commit the copy.

That is done if the host's own site has a copy, if no patch chain is available, or if one would cost more. The copy
survives restarts, and is verified against the signed digest table as a whole before it is committed. A local base that
matches in part supplies its first blocks.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from typing import Final

import structlog

from ....protocol.chain.shortest_path import plan_route
from ....protocol.chain.snapshot_policy import size_of
from ....protocol.errors import ProtocolError
from ....protocol.ids import short
from ....protocol.wire.manifest import Manifest, Transition
from ....storage.errors import (
    ChunkCorruptError,
    ChunkMissingError,
    NotRetainedError,
    SlotGoneError,
    SlotsBusyError,
    StorageError,
)
from ....storage.parallel import for_each
from ....storage.slots.manager import Slot
from ...runtime.threads import finish
from ..net.driver import SwarmDriver
from .block_copier import BlockCopier
from .building.local_base import PartialBase
from .replica import Replica

_log: Final = structlog.get_logger(__name__)

LOOK_S: Final = 0.5
PATIENCE_POLLS: Final = 5
"""Consecutive polls without a usable chain before a join starts: gossip and offers arrive in pieces."""

STRANDED_POLLS: Final = 60
"""Replaces PATIENCE_POLLS if a chain would be far cheaper than a copy.

The wait continues even if no peer offers a patch, because a restarted peer must read its index first.
"""

_RECORDS_POLLS: Final = 20
"""The fewest polls before a join starts while records are missing. They must take less than RETRY_S."""

RETRY_S: Final = 15.0
"""The pause after an attempt has failed, and the time that a neighbor with a copy gets to connect."""

BATCH_BLOCKS: Final = 256
"""Blocks that are taken from a local base between two reports of progress."""

_WRITERS: Final = 8
"""The most blocks of a local base that are written at a time, which bounds their memory."""


class Bootstrap:
    """Fetches one stream's checkpoint by blocks when necessary. `run` is its task."""

    def __init__(self, replica: Replica, driver: SwarmDriver) -> None:
        self._replica = replica
        self._driver = driver
        self._stream = replica.stream
        self._copy = replica.reader.partial
        self._copier = BlockCopier(replica, driver)
        driver.prefer_copy(self._stream, self._prefers_copy)
        self._has_failed = False  # the last attempt gained nothing, so a snapshot is not held back

    async def run(self) -> None:
        """Join whenever it is needed, until cancelled."""
        while True:
            try:
                await self._join(await self._until_needed())
                self._has_failed = False
            except (StorageError, ProtocolError, OSError) as error:
                _log.warning("could not copy the checkpoint from peers", stream=self._stream, reason=str(error))
                self._replica.failures.report(f"could not copy the checkpoint from peers, will resume: {error}")
                if isinstance(error, ChunkMissingError | ChunkCorruptError):
                    self._driver.rescan(self._stream)
                if (self._has_failed or self._copier.torn()) and not self._replica.slots.mark.is_above((0, 0)):
                    self._driver.settle(self._stream)
                await asyncio.sleep(RETRY_S)

    # -- deciding -------------------------------------------------------------------------------------------

    def _prefers_copy(self, chain: tuple[Transition, ...]) -> bool:
        """Whether this site has a copy that is better than the snapshot with which `chain` begins."""
        view, snapshot = self._driver.view, chain[0]
        state, own = view.patches.get(snapshot.attempt), view.own_record
        if self._has_failed or own is None or state is None or 2 * state.stored_bytes() >= size_of(snapshot):
            return False
        if self._copier.is_skipped():
            return True
        # A snapshot spreads to many hosts faster than blocks do, but later patches cost another pass.
        is_near = view.near_share(state) > 0.99
        if is_near and (len(chain) == 1 or state.have.data or self._replica.slots.slots()):
            return False
        copies = {
            head.manifest
            for node, record in view.online().items()
            if record.site == own.site and node != view.node and (record.addresses or own.addresses)
            if not (is_near and node == snapshot.parts[0].node)
            for head in record.block_heads
            if head.stream == self._stream and (head.epoch, head.version) > self._served()
        }
        patches = (each for each in view.records.routes(self._stream) if each.source)
        return bool(copies) and (
            plan_route(copies, chain[-1].target, patches, size_of) is not None or self._lacks_records()
        )

    def _lacks_records(self) -> bool:
        """Whether records have yet to arrive. They may be the patches that follow a neighbor's copy."""
        view = self._driver.view
        return view.is_receiving_history(self._stream) or view.records.lacks_records(self._stream)

    def _is_withheld(self) -> bool:
        plan = self._driver.view.plan(self._stream)
        return plan is not None and plan.is_withheld

    async def _until_needed(self) -> PartialBase | None:
        """Return when a copy should be made, with the local base to start it from."""
        is_begun = await asyncio.to_thread(self._copy.directory.exists)
        polls, served, since_s = 0, self._served(), time.monotonic()
        while True:
            await asyncio.sleep(LOOK_S)
            awaits_base = self._replica.versions.awaits_base or self._replica.base.being_hashed
            if awaits_base or self._driver.view.is_receiving_history(self._stream):
                since_s = time.monotonic()
                continue
            if (base := self._replica.base.take_partial()) is not None and await self._finds_source():
                return base
            if self._is_withheld():
                self._driver.replan(self._stream)  # neighbors may have offered the snapshot since
            has_chain = is_begun and self._driver.view.chain_bytes_left(self._stream) is not None
            if is_begun and self._can_join() and not (has_chain and self._has_failed):
                return None
            if has_chain and not self._is_withheld():
                await finish(asyncio.to_thread(self._copy.remove))  # only a chain is on offer, and it needs the space
                is_begun = False
            if not self._is_withheld():
                since_s = time.monotonic()
            elif time.monotonic() - since_s > RETRY_S:
                self._has_failed = True
            if served != self._served():
                polls, served, self._has_failed = 0, self._served(), False
            polls = polls + 1 if self._is_stuck() else 0
            if polls and polls >= self._patience() and (polls >= _RECORDS_POLLS or not self._lacks_records()):
                return None

    def _patience(self) -> int:
        """Return how many polls to wait for a chain: more if this host has a version, or no peer has a whole copy."""
        has_slots = bool(self._replica.slots.slots())
        if self._is_withheld() or self._copier.is_skipped():
            return 2 * PATIENCE_POLLS if has_slots else 1
        heads = (head for peer in self._driver.view.connected() if peer.record for head in peer.record.all_heads)
        return STRANDED_POLLS if has_slots or all(head.stream != self._stream for head in heads) else PATIENCE_POLLS

    async def _finds_source(self) -> bool:
        """Wait briefly for a peer with the blocks that the base lacks. Without one, a snapshot is downloaded."""
        for _ in range(2 * PATIENCE_POLLS):
            if self._can_join():
                return True
            await asyncio.sleep(LOOK_S)
        _log.warning("local base is not used, because no peer has the blocks that it lacks", stream=self._stream)
        self._driver.follow_partial(self._stream, b"")
        return False

    def _served(self) -> tuple[int, int]:
        """Return the newest version that this host can serve without the network."""
        pending = self._replica.pending
        base, tip = pending.base(), pending.tip()
        if base and tip and not base.withdrawn and pending.can_apply(pending.steps):
            return tip.order
        return max((slot.order for slot in self._replica.slots.slots() if not slot.withdrawn), default=(0, 0))

    def _can_join(self) -> bool:
        """Return whether some copy gives a newer version than this host has, and nothing is being built."""
        if self._driver.view.is_seeding(self._stream) or self._replica.slots.is_updating_in_place:
            return False
        names = {self._copier.target()} - {b""} if self._copier.is_skipped() else self._copier.offered()
        newest = max(map(self._copier.order, names), default=(0, 0))
        return newest > self._served() and self._replica.schedule.rebuilding is None and not self._goes_back()

    def _goes_back(self) -> bool:
        """Whether the copy would be older than a version that this node has committed and lost, and so be refused."""
        mark = self._replica.slots.mark
        if self._replica.slots.lags or not mark.is_above(self._served()):
            return False
        target = self._copier.target()
        return bool(target) and mark.is_above(self._copier.order(target))

    def _is_stuck(self) -> bool:
        latest, cost = self._driver.view.records.head(self._stream), self._driver.view.chain_bytes_left(self._stream)
        if latest is None:
            return False
        if self._is_withheld():
            patches = self._driver.view.patches.values()
            if any(
                not (p.source or p.missing_meta() or p.is_evicted) and p.named < (p.expected() or 0) for p in patches
            ):
                return False  # an index is still loading, and may show that most of the snapshot is here
            return bool(self._copier.offered(within_site=True) or self._copier.is_skipped()) and self._can_join()
        if self._replica.slots.slots():
            plan = self._driver.view.plan(self._stream)
            is_too_long = cost and cost > latest.size and plan and not plan.has_room
            return bool(cost is None or is_too_long) and self._can_join()
        return (cost is None or cost > latest.size) and not self._replica.versions.compares_base and self._can_join()

    # -- copying --------------------------------------------------------------------------------------------

    async def _join(self, base: PartialBase | None = None) -> None:
        driver, replica, copy = self._driver, self._replica, self._copy
        copier, resumed = BlockCopier(replica, driver), None  # each attempt tries the stalled sources again
        try:
            if replica.before_build:
                await replica.before_build(None)
            await self._open(base)
            resumed = copy.present
            _log.info("fetching blocks", stream=self._stream, version=copier.order(copy.manifest)[1], resumed=resumed)
            await copier.complete()
            async with replica.exclusive():
                manifest = copier.manifest(copy.manifest)
                if (manifest.epoch, manifest.version) > self._served():
                    if replica.before_build:  # for a hold that was set meanwhile
                        await replica.before_build(None)
                    replica.rebuilt(copy.manifest)
                    await replica.sync_metadata(copy.manifest)
                    slot = await finish(asyncio.to_thread(self._commit, manifest))
                    _log.info(
                        "committed",
                        stream=self._stream,
                        version=slot.version,
                        manifest=short(slot.manifest),
                        how="blocks",
                    )
                    replica.failures.last = None
                    replica.rebuilds.reason = "the files were copied from peers"
                    replica.versions.committed(slot)
                    replica.rebuilds.built()
            await finish(asyncio.to_thread(copy.remove))
        finally:
            self._has_failed = resumed is None or copy.present <= resumed
            copier.close()
            copy.close()
            driver.set_joining(self._stream, None)
            driver.view.joins.pop(self._stream, None)
            driver.follow_partial(self._stream, b"")

    async def _open(self, base: PartialBase | None) -> None:
        """Choose the version to copy, and reuse the blocks of an earlier attempt and of the local base."""
        replica, copy, copier = self._replica, self._copy, self._copier
        async with replica.exclusive():
            await finish(asyncio.to_thread(self._drop_standby))
        saved = await asyncio.to_thread(copy.saved_versions)
        saved = [name for name in saved if self._driver.view.transition_to(self._stream, name)]
        await copier.aim_at(saved[-1] if saved else base.manifest if base else copier.target())
        for name in saved[:-1]:
            with contextlib.suppress(NotRetainedError):
                await finish(asyncio.to_thread(copy.recognize, name, *await replica.reader.metadata(name)))
        if base is not None:
            await self._copy_from(base)
        if base is not None or replica.slots.mark.is_above(copier.order(copy.manifest)):
            await copier.aim_at(copier.target())

    async def _copy_from(self, base: PartialBase) -> None:
        """Take every missing block that the local base has."""
        copy = self._copy

        def take(block: int) -> None:
            if (data := base.blocks.read(copy.digests, block)) is not None:
                copy.write(block, data)

        missing = copy.missing(len(copy.digests))
        for at in range(0, len(missing), BATCH_BLOCKS):
            self._copier.show_progress()
            writers = min(self._replica.threads, _WRITERS)
            await finish(asyncio.to_thread(for_each, take, missing[at : at + BATCH_BLOCKS], writers))

    # -- in threads -----------------------------------------------------------------------------------------

    def _drop_standby(self) -> None:
        slots = self._replica.slots
        for standby in (slot for slot in slots.slots() if slot.twin):  # the copy takes its space
            with contextlib.suppress(SlotGoneError, SlotsBusyError):
                slots.inventory.drop(standby)

    def _commit(self, manifest: Manifest) -> Slot:
        self._copy.close()
        with self._replica.slots.adopt(self._copy.layout, self._copy.directory).abort_on_error() as writer:
            return writer.commit(manifest.epoch, manifest.version, self._copy.manifest, manifest.label, proven=True)
