"""Decide whether a failed build is the fault of a local slot or of the patch."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from ...protocol.wire.manifest import Transition
from ...storage.errors import SlotDamagedError
from ...storage.slots.manager import Slot, StreamSlots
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
        self._suspect: bytes | None = None  # the attempt that was contradicted last, all slots being right

    async def judge(self, start: bytes, patch: Transition | None) -> None:
        """What was built from `start` is not the trainer's: a slot is damaged, or the transition `leg` is bad."""
        digests = await self._metadata.digests_of(start) if start else b""
        if digests is None:
            return  # nothing to judge by: it is tried again
        if await asyncio.to_thread(self._withdraw_damaged, start, digests) or patch is None:
            return
        # Giving the spare back may have mended it, so only a second time speaks against the transition.
        attempt, before = patch.attempt, self._suspect
        self._suspect = attempt
        if attempt == before:
            self._mark_bad(attempt)

    def _withdraw_damaged(self, manifest: bytes, digests: bytes) -> bool:
        """Whether any slot of a version is damaged; such a one is withdrawn. Its twin may be, on which was built."""
        found = [slot for slot in self._slots.slots() if manifest and slot.manifest == manifest and not slot.withdrawn]
        damaged = [slot for slot in found if self._is_damaged(slot, digests)]
        for slot in damaged:
            self._withdraw(slot)
        return bool(damaged)

    def _is_damaged(self, slot: Slot, digests: bytes) -> bool:
        try:
            return bool(self._slots.verify_slot(slot, digests))
        except SlotDamagedError:
            return True
