"""Keep the head's copy of a stream in RAM while that risks neither the stream nor the trainer's memory."""

from __future__ import annotations

import asyncio
from typing import Final

import structlog

from ...protocol.chain.shortest_path import plan_route
from ...protocol.chain.snapshot_policy import size_of
from ...storage import ram_folder
from ...storage.errors import SlotsBusyError
from ..net.driver import SwarmDriver
from ..replica.replica import Replica
from ..replica.upkeep.maintenance import going_on
from ..runtime.threads import finish

_log: Final = structlog.get_logger(__name__)

ON_DISK: Final = "the baseline is on disk, where each step rewrites most of it"
NOT_CONFIGURED: Final = 'RAM needs storage.baseline = "auto" and the default storage.slot_dir'
NO_ROOM: Final = f"{ram_folder.MEMORY} or the free memory is too small, or a killed Slurm job would leave it there"


class BaselinePlacement:
    """Decides where the slots of the head's streams lie. Unless `may_use_ram`, they return to the slot directory."""

    def __init__(self, driver: SwarmDriver, *, may_use_ram: bool, is_on_disk: bool) -> None:
        self._is_on_disk = is_on_disk
        self._driver = driver
        self._may_use_ram = may_use_ram
        self._told: dict[str, str] = {}

    async def settle(self, replica: Replica, size_bytes: int, *, is_base: bool) -> None:
        """Move a stream's slots before a version of this size is published. If that fails, they stay where they are.

        Raises SlotsBusyError if a base, which has no chunks, would be only in RAM.
        """
        folder = replica.slots.folder
        if not folder.is_in_ram and not (self._is_on_disk and size_bytes >= ram_folder.MIN_BYTES):
            return
        with going_on("the baseline was not moved"):
            held_bytes, reason = sum(slot.layout.size for slot in replica.slots.slots()), ""
            if folder.is_in_ram and replica.slots.leases.count():  # a second copy may not be free for this version
                held_bytes = min(held_bytes, size_bytes)
            if not self._may_use_ram:
                reason = NOT_CONFIGURED
            elif is_base or not self._is_durable(replica):
                reason = "no snapshot could restore it, as after 'publish --base'"
            elif not await asyncio.to_thread(folder.belongs_in_ram, size_bytes, held_bytes):
                reason = NO_ROOM
            if bool(reason) == folder.is_in_ram:
                async with replica.exclusive():
                    await finish(asyncio.to_thread(replica.slots.relocate))
            if bool(reason) != folder.is_in_ram and self._told.get(replica.stream) != reason:
                self._told[replica.stream] = reason
                if reason:
                    _log.warning(ON_DISK, stream=replica.stream, size_bytes=size_bytes, reason=reason)
                else:
                    _log.info("the baseline is in RAM", stream=replica.stream, size_bytes=size_bytes)
        if is_base and folder.is_in_ram:
            raise SlotsBusyError(f"{folder.path} could not be moved from RAM to disk for a base: see the daemon's log")

    def _is_durable(self, replica: Replica) -> bool:
        """Whether patches give the latest version, or the next one will be a snapshot.

        A copy stays in RAM while their chunks are not counted yet, as after a start. Lost ones cause a snapshot.
        """
        if (current := replica.current()) is None:
            return not replica.slots.slots()
        known = self._driver.swarm.gossip.routes if replica.slots.folder.is_in_ram else self._driver.view.complete
        return plan_route(frozenset(), current.manifest, known(replica.stream), size_of) is not None
