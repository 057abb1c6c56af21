"""Join a stream by copying blocks from peers' slots, when no patch chain is available or one would cost more.

The copy follows the stream while it grows and survives restarts (see `storage.slots.partial_copy`). It is verified
against the signed digest table as a whole before it is committed. A local base that matches in part supplies its first
blocks.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections import deque
from collections.abc import Iterable
from typing import Final

import structlog

from ...protocol.errors import ProtocolError
from ...protocol.ids import short
from ...protocol.wire.manifest import Manifest, NodeRecord, Transition
from ...storage.errors import ChunkCorruptError, ChunkMissingError, SlotGoneError, SlotsBusyError, StorageError
from ...storage.parallel import for_each
from ...storage.slots.manager import Slot
from ...storage.slots.partial_copy import DIRECTORY_NAME, PartialCopy
from ..net.block_transfer import Body
from ..net.driver import SwarmDriver
from ..runtime.threads import finish
from .building.local_base import PartialBase
from .building.patch_reader import chunk_readers, read_digests, read_layout
from .replica import Replica

_log: Final = structlog.get_logger(__name__)

LOOK_S: Final = 0.5
PATIENCE_POLLS: Final = 5
"""Consecutive polls without a usable chain before a join starts: gossip and offers arrive in pieces."""

STRANDED_POLLS: Final = 60
"""The same if a chain would be far cheaper."""

RETRY_S: Final = 15.0
"""Time without progress after which an attempt ends, and the pause before the next. The blocks are kept."""

REFUSED_S: Final = 0.1
"""Pause after every peer has refused a version: they are about to commit it, or the next one."""

BATCH_BLOCKS: Final = 256
"""Blocks per round of requests. Each round asks again the peers that refused during the last."""

_WRITERS: Final = 8
"""The most blocks that are written at a time, which bounds their memory."""

MAX_SETBACKS: Final = 3
"""After this many patches in a row that cost every block gained, peers are asked to pin their version."""


class Bootstrap:
    """Fetches one stream's checkpoint by blocks when necessary. `run` is its task."""

    def __init__(self, replica: Replica, driver: SwarmDriver) -> None:
        self._replica = replica
        self._driver = driver
        self._stream = replica.stream
        self._copy = PartialCopy(replica.slots.directory / DIRECTORY_NAME, replica.threads)

    async def run(self) -> None:
        """Join whenever it is needed, until cancelled."""
        while True:
            try:
                await self._join(await self._until_needed())
            except (StorageError, ProtocolError, OSError) as error:
                _log.warning("could not join by blocks", stream=self._stream, reason=str(error))
                self._replica.failures.report(f"could not copy the checkpoint from peers, will resume: {error}")
                if isinstance(error, ChunkMissingError | ChunkCorruptError):
                    self._driver.rescan(self._stream)
                await asyncio.sleep(RETRY_S)

    # -- deciding -------------------------------------------------------------------------------------------

    async def _until_needed(self) -> PartialBase | None:
        """Return when a copy should be made, with the local base to start it from."""
        is_begun = await asyncio.to_thread(self._copy.directory.exists)
        polls, served = 0, self._served()
        while True:
            await asyncio.sleep(LOOK_S)
            if self._replica.versions.awaits_base:
                continue
            if (base := self._replica.base.take_partial()) is not None and await self._finds_source():
                return base
            if is_begun and self._can_join():
                return None
            if (
                is_begun
                and self._driver.view.chain_bytes_left(self._stream) is not None
                and self._driver.swarm.gossip.head(self._stream)
            ):
                await finish(asyncio.to_thread(self._copy.remove))  # only a chain is on offer, and it needs the space
                is_begun = False
            polls = polls + 1 if served == self._served() and self._is_stuck() else 0
            served = self._served()
            if polls >= STRANDED_POLLS or (polls >= PATIENCE_POLLS and not self._is_last_resort()):
                return None

    def _is_last_resort(self) -> bool:
        """Whether a chain is worth a long wait: this host has a version, or the head would have to relay the blocks."""
        return bool(self._replica.slots.slots()) or not self._newest_of(self._neighbors())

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
        """Return whether a connected peer advertises a newer version than this host has, and nothing is being built."""
        if self._stream in self._driver.swarm.downloader.planner.seeding or self._replica.slots.is_updating_in_place:
            return False
        offered = self._driver.view.manifest(self._newest_offered())
        return (
            offered is not None
            and (offered.epoch, offered.version) > self._served()
            and self._replica.schedule.rebuilding is None
        )

    def _is_stuck(self) -> bool:
        latest, cost = self._driver.swarm.gossip.head(self._stream), self._driver.view.chain_bytes_left(self._stream)
        if latest is None:
            return False
        if self._replica.slots.slots():
            return cost is None and self._can_join()
        return (cost is None or cost > latest.size) and not self._replica.versions.compares_base and self._can_join()

    # -- copying --------------------------------------------------------------------------------------------

    async def _join(self, base: PartialBase | None = None) -> None:
        driver, replica, copy = self._driver, self._replica, self._copy
        saved = await asyncio.to_thread(copy.saved_manifest)
        try:
            await self._open(saved if self._has_metadata(saved) else base.manifest if base else self._newest_offered())
            if base is not None:
                await self._copy_from(base)
            _log.info("fetching blocks", stream=self._stream, version=self._manifest().version, resumed=copy.present)
            await self._download()
            async with replica.exclusive():
                manifest = self._manifest()
                if (manifest.epoch, manifest.version) > self._served():
                    replica.rebuilt(copy.manifest)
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
            copy.close()
            driver.view.joins.pop(self._stream, None)
            driver.follow_partial(self._stream, b"")

    async def _open(self, name: bytes) -> None:
        """Start from version `name`, with whatever blocks of it are on disk."""
        self._driver.follow_partial(self._stream, name)
        deadline_s = time.monotonic() + RETRY_S
        while (patch := self._driver.view.transition_to(self._stream, name)) is None:
            if any(peer.requests for peer in self._driver.swarm.connected()):
                deadline_s += REFUSED_S * 0.9  # a large digest table on a slow link gets up to ten times as long
            if time.monotonic() > deadline_s:
                raise StorageError(f"timed out fetching metadata for version {self._manifest(name).version}")
            await asyncio.sleep(REFUSED_S)
        async with self._replica.exclusive():
            await finish(asyncio.to_thread(self._allocate, patch))

    async def _copy_from(self, base: PartialBase) -> None:
        """Take every missing block that the local base has."""
        copy = self._copy

        def take(block: int) -> None:
            if (data := base.blocks.read(copy.digests, block)) is not None:
                copy.write(block, data)

        missing = copy.missing(len(copy.digests))
        for at in range(0, len(missing), BATCH_BLOCKS):
            self._show_progress()
            writers = min(self._replica.threads, _WRITERS)
            await finish(asyncio.to_thread(for_each, take, missing[at : at + BATCH_BLOCKS], writers))

    async def _download(self) -> None:
        """Alternate between fetching blocks and applying new patches until the copy is complete and verified."""
        copy, driver = self._copy, self._driver
        progress_s, before, setbacks = time.monotonic(), copy.present, 0
        while True:
            self._show_progress()
            missing, pin = copy.missing(BATCH_BLOCKS), setbacks >= MAX_SETBACKS
            stays = bool(missing) and self._is_at_rest() and time.monotonic() - progress_s < RETRY_S
            if not missing and self._may_commit():
                if await finish(asyncio.to_thread(copy.verify)):
                    return
            elif missing and (pin or stays or not self._next_patch()) and await self._fetch(missing, pin=pin):
                progress_s = time.monotonic()
            elif not stays and (patch := self._next_patch()):
                has_gained = copy.present > before
                await finish(asyncio.to_thread(self._advance, patch))
                driver.follow_partial(self._stream, copy.manifest)
                if has_gained:
                    setbacks = setbacks + 1 if copy.present <= before else 0
                before, progress_s = copy.present, time.monotonic()
            elif time.monotonic() - progress_s < RETRY_S or driver.view.chain_bytes_left(self._stream):
                await asyncio.sleep(REFUSED_S)
            elif self._newest_offered() != copy.manifest and self._can_join():  # no patch leads on from this version
                await self._open(self._newest_offered())
                before, progress_s = copy.present, time.monotonic()
            else:
                raise StorageError(f"no connected peer serves blocks of version {self._manifest().version}")

    def _is_at_rest(self) -> bool:
        """Whether a peer that rebuilds on demand has the copy's version, and so has no blocks of the next one."""
        swarm = self._driver.swarm
        return any(swarm.gossip.nodes[peer.node].on_demand for peer in swarm.blocks.holders(self._copy.manifest))

    def _may_commit(self) -> bool:
        """Whether the copy's version can take a slot. If this host has served a later one, patches come first."""
        manifest, slots = self._manifest(), self._replica.slots
        return slots.on_demand or not slots.mark.is_above((manifest.epoch, manifest.version))

    async def _fetch(self, missing: list[int], *, pin: bool) -> int:
        """Download one round of blocks, writing several at a time. Returns how many came."""
        copy = self._copy
        writes: deque[asyncio.Future[None]] = deque()

        async def write(block: int, data: Body) -> None:
            writes.append(asyncio.ensure_future(asyncio.to_thread(copy.write, block, data)))
            while writes and (writes[0].done() or len(writes) > min(self._replica.threads, _WRITERS)):
                await finish(writes.popleft())
                self._show_progress()

        try:
            count = await self._driver.peers.blocks.download(copy.manifest, missing, copy.digests, write, pin=pin)
            while writes:
                await finish(writes.popleft())
        finally:
            await finish(asyncio.gather(*writes, return_exceptions=True))  # the copy must be left alone afterwards
        return count

    def _show_progress(self) -> None:
        self._driver.view.joins[self._stream] = (
            self._manifest().version,
            self._copy.present_bytes,
            self._copy.layout.size,
        )

    def _newest_offered(self) -> bytes:
        """Return the newest version that a connected peer advertises. The latest one may have died with its origin.

        If no peer is ahead of this host, any online node counts whose blocks a seeding head could relay.
        """
        swarm, direct = self._driver.swarm, self._newest_of(self._neighbors())
        if direct and (self._manifest(direct).epoch, self._manifest(direct).version) > self._served():
            return direct
        heads = {patch.parts[0].node for patch in swarm.gossip.routes(self._stream)}
        relays = (peer.record for peer in swarm.connected() if peer.node in heads and peer.speaks(2))
        if any(record and self._stream in record.seeding for record in relays):
            return self._newest_of(swarm.presence.online().values())
        return direct

    def _neighbors(self) -> list[NodeRecord]:
        return [peer.record for peer in self._driver.swarm.connected() if peer.record]

    def _newest_of(self, records: Iterable[NodeRecord]) -> bytes:
        manifests = self._driver.swarm.gossip.manifests
        names = {head.manifest for record in records for head in record.block_heads}
        known = [name for name in names if name in manifests and manifests[name].stream == self._stream]
        return max(known, key=lambda name: (manifests[name].epoch, manifests[name].version), default=b"")

    def _has_metadata(self, name: bytes) -> bool:
        return (
            self._driver.view.manifest(name) is not None
            and self._driver.view.transition_to(self._stream, name) is not None
        )

    def _next_patch(self) -> Transition | None:
        return self._driver.swarm.downloader.planner.next_for_partial(self._stream)

    def _manifest(self, name: bytes | None = None) -> Manifest:
        manifest = self._driver.view.manifest(self._copy.manifest if name is None else name)
        if manifest is None:
            raise StorageError("the version being copied is no longer announced")
        return manifest

    # -- in threads -----------------------------------------------------------------------------------------

    def _allocate(self, patch: Transition) -> None:
        slots, store = self._replica.slots, self._replica.store
        for standby in (slot for slot in slots.slots() if slot.twin):  # the copy takes its space
            with contextlib.suppress(SlotGoneError, SlotsBusyError):
                slots.inventory.drop(standby)
        self._copy.open(patch.target, read_layout(store, patch), read_digests(store, patch))

    def _advance(self, patch: Transition) -> None:
        store = self._replica.store
        self._copy.advance(
            patch.target, read_layout(store, patch), read_digests(store, patch), chunk_readers(store, patch)
        )

    def _commit(self, manifest: Manifest) -> Slot:
        self._copy.close()
        writer = self._replica.slots.adopt(self._copy.layout, self._copy.directory)
        try:
            return writer.commit(manifest.epoch, manifest.version, self._copy.manifest, manifest.label, proven=True)
        except BaseException:
            writer.abort()
            raise
