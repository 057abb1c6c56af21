"""Keep the latest version of a head's stream safe from a power cut, within the room on its disk.

Invariant: a synced patch chain rebuilds the latest version from nothing or from a base, or else the slot is on disk and
every update of it is synced. Only with a chain may the slot, the *baseline*, lie in RAM, and the disk then keeps room
for it. A disk that has no room for a new snapshot beside the old chain relies on the slot in between.

Locking: whatever moves the baseline or gives up the chain holds the build lock.
"""

from __future__ import annotations

import asyncio
import sys
import time
from functools import partial
from typing import Final

import structlog

from ....protocol.chain.bootstrap_chain import is_sharded
from ....protocol.chain.durability import Recipe
from ....protocol.chain.snapshot_policy import size_of
from ....protocol.wire.manifest import Route
from ....storage import ram_folder
from ....storage.errors import FolderStuckError, NoSpaceError, SlotDamagedError, SlotsBusyError, StorageError
from ....storage.files import Files
from ....storage.slots.manager import Slot
from ....storage.space import DISK_SHARE, JOURNAL_SHARE, SLACK_SHARE
from ...config.schema import Storage
from ...config.units import format_size
from ...runtime.threads import finish, in_thread
from ..replica.building.builder import DECODED_PER_PATCH_BYTE
from ..replica.building.patch_reader import chunk_names
from ..replica.pending import PendingVersion
from ..replica.replica import Replica
from ..replica.upkeep.maintenance import Maintenance, going_on
from .bases import Bases
from .context import PublishContext
from .ram_tenants import Tenant

_log: Final = structlog.get_logger(__name__)

ON_DISK: Final = "the baseline is on disk, where each step rewrites most of it"
NOT_CONFIGURED: Final = 'a baseline in RAM needs storage.baseline = "auto" and the default storage.slot_dir'
NO_ROOM: Final = (
    f"{ram_folder.MEMORY} or the free memory is too small, or a killed Slurm job would leave the baseline in RAM"
)

_COUNT_S: Final = 30.0
"""How long the swarm gets to count the chunks of stored patches, as after a start."""


class BaselinePlacement:
    """Decides where one stream's baseline lies and what restores it. Without `upkeep`, the disk counts as unlimited."""

    def __init__(self, context: PublishContext, replica: Replica, bases: Bases, upkeep: Maintenance | None) -> None:
        self._context = context
        self._replica = replica
        self._slots = replica.slots
        self._bases = bases
        self._upkeep = upkeep
        self._is_on_disk = not Files().is_in_memory(replica.slots.directory.parent)
        self._told: str | None = None
        self.underestimated = False
        """Whether the last snapshot needed more disk space than was estimated from its predecessor."""
        self.gave_up_chain = False
        """Whether the chain was deleted for room, and has not been replaced."""
        context.ram.add(Tenant(replica.stream, replica.slots.folder, replica.building_lock, self._leave_ram))

    # -- what restores it -----------------------------------------------------------------------------------

    async def chain(self, current: Slot | PendingVersion) -> Recipe | None:
        """Return the stored patch chain that rebuilds a version without its slot, or None."""
        driver, stream, deadline_s = self._context.driver, current.stream, time.monotonic() + _COUNT_S
        while driver.view.uncounted(stream) and time.monotonic() < deadline_s:  # noqa: ASYNC110 -- no event tells of it
            await asyncio.sleep(0.01)
        recipe = driver.view.stored_recipe(stream, current.manifest)
        return recipe or driver.view.stored_recipe(stream, current.manifest, (await self._bases.check())[0])

    async def protect(self, *, is_base: bool = False) -> Recipe | None:
        """Return the stored chain or, without one, sync the slots. Hold the build lock. Raises as `settle` does."""
        current, store = self._replica.current(), self._context.store
        recipe = await self.chain(current) if current and not is_base else None
        newest = self._replica.pending.base()
        if newest and newest.withdrawn and not is_base:
            return None  # it may be beyond repair, and the next version is a snapshot
        if is_base or (recipe is None and newest):
            await self._secure()
            return None
        if recipe and self._slots.is_only_copy:  # chunks from peers and a user's files may never have been synced
            names = (name for patch in recipe.chain for name in chunk_names(store, patch))
            try:
                await finish(asyncio.to_thread(lambda: store.sync(dict.fromkeys(names))))
                await self._context.driver.persist()
            except StorageError:
                self._context.driver.rescan(self._slots.stream)
                await self._secure()
                return None
            try:
                if recipe.start:
                    await finish(asyncio.to_thread(self._bases.sync, recipe.start))
            except FolderStuckError:
                await self._secure()
                return None
        self._slots.is_only_copy = self.gave_up_chain = False
        return recipe

    async def settle(self, size_bytes: int, *, is_base: bool) -> None:
        """Prepare the slots for a version of this size. Hold the build lock.

        Raises StorageError or OSError if a power cut could destroy that version or the one before it.
        """
        slots, recipe = self._slots, await self.protect(is_base=is_base)
        if not slots.folder.is_in_ram and not (self._is_on_disk and size_bytes >= ram_folder.MIN_BYTES):
            return
        with going_on("the baseline was not moved"):
            if slots.is_only_copy or (recipe and recipe.start):
                reason = "no snapshot could restore it, as after 'publish --base'"
            else:
                reason = await self._why_not_ram(size_bytes)
            if bool(reason) == slots.folder.is_in_ram:
                await self._relocate()
            if bool(reason) != slots.folder.is_in_ram and self._told != reason:
                self._told = reason
                if reason:
                    _log.warning(ON_DISK, stream=slots.stream, size_bytes=size_bytes, reason=reason)
                else:
                    _log.info("the baseline is in RAM", stream=slots.stream, size_bytes=size_bytes)

    async def _why_not_ram(self, size_bytes: int) -> str:
        slots, storage = self._slots, self._context.config().storage
        if storage.baseline != "auto" or storage.slot_dir != self._context.store.root.parent / Storage().slot_dir:
            return NOT_CONFIGURED
        held_bytes = sum(slot.layout.size for slot in slots.slots())
        if slots.folder.is_in_ram and slots.leases.count():  # a second copy may not be free for this version
            held_bytes = min(held_bytes, size_bytes)
        await self._context.ram.claim(slots.folder, size_bytes, held_bytes)
        return "" if await asyncio.to_thread(slots.folder.belongs_in_ram, size_bytes, held_bytes) else NO_ROOM

    async def _leave_ram(self) -> None:
        """Move to disk to free RAM for another stream, unless a reader would keep it in use. Hold the build lock."""
        if not self._slots.leases.count():
            await finish(asyncio.to_thread(self._slots.drop_standby))
            await self.protect()  # without a chain, it moves the slots itself and syncs them
            if self._slots.folder.is_in_ram:
                await self._relocate()
            self._replica.versions.checked()

    async def _relocate(self) -> None:
        await finish(asyncio.to_thread(self._replica.builder.early.roll_back))
        await finish(asyncio.to_thread(self._slots.relocate))

    async def _secure(self) -> None:
        """Put the slots on disk and sync them. A `slot_dir` in RAM is the user's choice."""
        folder = self._slots.folder
        if folder.is_in_ram:
            await finish(asyncio.to_thread(self._slots.drop_standby))
            await self._relocate()
        if folder.is_in_ram:
            raise SlotsBusyError(f"{folder.path} is the only copy, and cannot leave RAM during its repair: try again")
        await finish(asyncio.to_thread(self._slots.secure))

    # -- room -----------------------------------------------------------------------------------------------

    async def lacks(self, current: Slot, more_bytes: int) -> bool:
        """Return whether the next patches and `more_bytes` lack room now."""
        return await self._free(0) < self._kept_bytes(current) + more_bytes

    async def is_short(self, current: Slot, more_bytes: int = 0) -> bool:
        """Delete unneeded data, and return whether the next patches and `more_bytes` still lack room."""
        wanted_bytes = self._kept_bytes(current) + more_bytes
        return await self._free(wanted_bytes) < wanted_bytes

    async def clear_for(self, current: Slot, size_bytes: int) -> int:
        """Make room for a patch of up to `size_bytes` that begins a new chain, and return how much to reserve for it.

        Raises NoSpaceError if it does not fit, after making what room it can for incremental patches.
        """
        slack_bytes = int(SLACK_SHARE * current.layout.size)
        if not await self.lacks(current, size_bytes + slack_bytes):
            return size_bytes
        recipe, is_short = await self.chain(current), await self.is_short(current)
        patches = recipe.chain if recipe else ()
        is_gain = not is_short or sum(size_of(each) for each in patches if each.kind is Route.STEP) >= slack_bytes
        routes = self._context.driver.view.records.routes(current.stream)
        last = max((each for each in routes if each.kind is Route.FULL), key=lambda each: each.order, default=None)
        if last and not self.underestimated:
            size_bytes = min(size_of(last) + slack_bytes, size_bytes)
        if (is_gain if recipe else not self._is_on_disk) and await self._free(size_bytes) >= size_bytes:
            return size_bytes
        async with self._replica.exclusive():
            if self._replica.current() is None or self._slots.mark.is_above(current.order):
                raise SlotsBusyError(f"version {current.version} of {current.stream} was replaced meanwhile")
            wanted_bytes = self._kept_bytes(current) + size_bytes + slack_bytes
            fits = await self._room_without_patches() >= wanted_bytes
            if self._is_on_disk and (fits or is_short):
                await self._give_up_chain(current, size_bytes + slack_bytes if fits else 0)
            if not fits or await self.is_short(current, size_bytes):
                raise await self.too_small(current.layout.size, "a new snapshot")
        return size_bytes

    async def patch_limit(self) -> int | None:
        """Return the largest patch size that leaves room to move the baseline from RAM to disk.

        Returns None if the baseline is not in RAM, or already does not fit on the disk.
        """
        current = self._replica.current()
        if current is None or not self._slots.folder.is_in_ram:
            return None
        left_bytes = await self._free(0) - current.layout.size
        return left_bytes if left_bytes >= 0 else None

    async def takes_snapshot(self, size_bytes: int) -> bool:
        """Return whether a version whose incremental patch lacks room fits as a snapshot and then as the baseline."""
        slots, current = self._slots, self._replica.current() or self.replaced()
        if current is None or not size_bytes <= await self._free(0) < 2 * size_bytes:
            return False
        is_free = not slots.leases.count() and size_bytes <= (1 + JOURNAL_SHARE) * current.layout.size
        return slots.folder.is_in_ram or (self._is_on_disk and is_free)

    def replaced(self) -> Slot | None:
        """Return the slot on disk that the snapshot of `takes_snapshot` would replace, even if it is damaged."""
        base = None if self._slots.folder.is_in_ram else self._replica.pending.base()
        return base if base and (base.suspect or base.withdrawn or base == self._replica.current()) else None

    async def relieve(self, size_bytes: int) -> bool:
        """Free more disk space after a version of this size did not fit, and return whether any was gained."""
        most_bytes, stored_bytes = 2 * size_bytes, self._context.store.total_bytes  # the patch and its journal
        if await self._free(most_bytes) < most_bytes and self._context.store.total_bytes >= stored_bytes:
            async with self._replica.exclusive():
                if (current := self._replica.current()) and not self._is_volatile:
                    await self._give_up_chain(current, most_bytes)
        return self._context.store.total_bytes < stored_bytes

    async def clear_for_staging(self, current: Slot, size_bytes: int) -> None:
        """Make room for a trainer's files, giving up the chain only if they fit then and not otherwise."""
        wanted_bytes = size_bytes + int(SLACK_SHARE * current.layout.size)
        if await self._free(wanted_bytes) < wanted_bytes and not self._is_volatile:
            async with self._replica.exclusive():
                if (latest := self._replica.current()) and await self._room_without_patches() >= size_bytes:
                    await self._give_up_chain(latest, size_bytes)

    async def clear_for_ranks(self, size_bytes: int) -> bool:
        """Make room for a sharded trainer's snapshot. Returns False if this disk has no baseline to rely on instead."""
        view, stream = self._context.driver.view, self._slots.stream
        if self._is_volatile or (view.is_seeding(stream) and is_sharded(view.records, stream)):
            return False
        async with self._replica.exclusive():
            if (slot := self._replica.pending.base()) is None:
                return False
            if not (slot.suspect or slot.withdrawn):
                with going_on("could not free disk space for a snapshot"):
                    await self._give_up_chain(slot, size_bytes)
        self._replica.versions.notify()  # the head replaces the chain itself if the publish fails
        return True

    async def too_small(self, model_bytes: int, what: str) -> NoSpaceError:
        """Return the error for a disk that lacks room for `what`."""
        return NoSpaceError(
            f"the disk of {self._context.store.root.parent} is too small for {what}: it has "
            f"{format_size(await self._free(0))} free; free or add up to {format_size(model_bytes)}, and plan "
            f"{DISK_SHARE:g} times the model for each stream"
        )

    @property
    def _is_volatile(self) -> bool:
        return self._slots.folder.is_in_ram or not self._is_on_disk

    def _kept_bytes(self, current: Slot) -> int:
        """Return how much stays free for the next patches, and for baselines in RAM to return or get a snapshot."""
        if self._upkeep is None:
            return 0
        size_bytes, recent = current.layout.size, self._context.driver.view.records.routes(current.stream)[-4:]
        step_bytes = min((size_of(each) for each in recent if each.kind is Route.STEP), default=0)
        journal_bytes = 0 if self._is_volatile else min(DECODED_PER_PATCH_BYTE * step_bytes, size_bytes)
        journal_bytes = max(max(journal_bytes, int(JOURNAL_SHARE * size_bytes)) - self._upkeep.margin_bytes, 0)
        return 2 * step_bytes + journal_bytes + (self._upkeep.ram_bytes() if self._is_on_disk else size_bytes)

    async def _free(self, wanted_bytes: int, safe: Slot | None = None) -> int:
        if self._upkeep is None:
            return sys.maxsize
        return await self._upkeep.free(wanted_bytes, {safe.stream: safe.order} if safe else None)

    async def _room_without_patches(self) -> int:
        return await self._free(0) + sum(map(size_of, self._context.driver.view.complete(self._slots.stream)))

    async def _give_up_chain(self, current: Slot, more_bytes: int) -> None:
        """Rely on the slot, and delete the chain from its start until the next patches and `more_bytes` have room."""
        has_chain = await self.chain(current) is not None
        try:
            await self._secure()
        except NoSpaceError:
            fits = await self._room_without_patches() >= (1 + JOURNAL_SHARE) * current.layout.size
            if not fits or self._context.driver.view.synced_elsewhere(current.stream) != current.order:
                raise await self.too_small(current.layout.size, "the baseline, which is in RAM") from None
        if has_chain:
            await self._verify(current)
        await self._free(self._kept_bytes(current) + more_bytes, current)
        await self._secure()
        if has_chain and await self.chain(current) is None:
            self.gave_up_chain = True
            _log.info(
                "deleted the old patch chain to free disk space; the slot is synced instead",
                stream=current.stream,
                version=current.version,
            )

    async def _verify(self, current: Slot) -> None:
        """Hash the slot while the chain could still repair it. Raises StorageError."""
        _, digests = await self._replica.reader.metadata(current.manifest)
        if await in_thread(partial(self._slots.verifier.verify_slot, current, digests, self._context.threads), 1.0):
            why = "some of its blocks were wrong before a snapshot"
            await finish(asyncio.to_thread(self._slots.auditor.suspect, current, why))
            raise SlotDamagedError(f"{current.path} has a corrupt block and must be repaired first")
