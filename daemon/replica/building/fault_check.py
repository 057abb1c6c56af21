"""Decide whether a failed build is the fault of a local slot or of the patch."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from ....protocol.wire.manifest import Transition
from ....storage.errors import SlotDamagedError
from ....storage.slots.manager import Slot, StreamSlots
from .patch_reader import MetadataReader


class FaultCheck:
    """Assigns blame for one stream's failed builds.

    `withdraw(slot)` stops serving a damaged slot and runs in a thread. `mark_bad(attempt)` excludes a patch from plans.
    """

    def __init__(
        self,
        slots: StreamSlots,
        metadata: MetadataReader,
        withdraw: Callable[[Slot], object],
        mark_bad: Callable[[bytes], None],
    ) -> None:
        self._slots = slots
        self._metadata = metadata
        self._withdraw = withdraw
        self._mark_bad = mark_bad
        self._suspect: bytes | None = None  # the last patch that failed although all slots were intact

    async def judge(self, start: bytes, patch: Transition | None) -> None:
        """Handle a build from `start` that gave wrong bytes: withdraw a damaged slot, or else blame `patch`."""
        digests = await self._metadata.digests_of(start) if start else b""
        if digests is None:
            return  # no digest table to check against; the build is retried
        if await asyncio.to_thread(self._withdraw_damaged, start, digests) or patch is None:
            return
        # The rollback may have repaired the spare slot, so a patch is marked bad only when it fails twice.
        attempt, before = patch.attempt, self._suspect
        self._suspect = attempt
        if attempt == before:
            self._slots.blame_patch()
            self._mark_bad(attempt)

    def _withdraw_damaged(self, manifest: bytes, digests: bytes) -> bool:
        """Withdraw the damaged slots of a version, including the standby. Returns whether there were any."""
        found = [slot for slot in self._slots.slots() if manifest and slot.manifest == manifest and not slot.withdrawn]
        damaged = [slot for slot in found if self._is_damaged(slot, digests)]
        for slot in damaged:
            self._withdraw(slot)
        return bool(damaged)

    def _is_damaged(self, slot: Slot, digests: bytes) -> bool:
        try:
            return bool(self._slots.verifier.verify_slot(slot, digests))
        except SlotDamagedError:
            return True
