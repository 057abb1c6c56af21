"""Recreate the latest version's layout, digest table and element sums after the head's chunk store lost them.

Without them no new host can join, not even block by block. Peers normally supply them again. If none does, the head
recomputes them from its slot and publishes them with a snapshot.
"""

from __future__ import annotations

import asyncio
import time
from typing import Final

from msgspec.structs import replace

from ....protocol.ids import digest
from ....protocol.wire.manifest import Transition
from ....storage.errors import StorageError
from ....storage.patch.sums import digests_and_sums
from ....storage.slots.manager import Slot, StreamSlots
from ...runtime.threads import finish
from .context import PublishContext

GRACE_S: Final = 10.0
"""How long peers get to supply the metadata."""


class LostMetadata:
    """Detects and recreates missing metadata of one stream's latest version."""

    def __init__(self, context: PublishContext, slots: StreamSlots) -> None:
        self._context = context
        self._slots = slots
        self._since: dict[bytes, float] = {}

    def is_missing(self, slot: Slot) -> bool:
        """Return whether patches to this version are known but none has its metadata here."""
        view = self._context.driver.view
        missing = view.transition_to(slot.stream, slot.manifest) is None and bool(self._records(slot))
        self._since = {slot.manifest: self._since.get(slot.manifest, time.monotonic())} if missing else {}
        return missing

    async def recreate(self, slot: Slot) -> Transition | None:
        """Return an unsigned patch record with new layout and digest blobs, or None during the grace period.

        Raises StorageError if the slot does not match what was signed.
        """
        if not self.is_missing(slot) or time.monotonic() < self._since[slot.manifest] + GRACE_S:
            return None
        self._since = {}
        return await finish(asyncio.to_thread(self._recreate, slot, self._records(slot)[0]))

    def _records(self, slot: Slot) -> list[Transition]:
        return [each for each in self._context.driver.view.records.routes(slot.stream) if each.target == slot.manifest]

    def _recreate(self, slot: Slot, record: Transition) -> Transition:
        with self._slots.hold(slot) as files:
            digests, sums = digests_and_sums(files, self._context.threads)
        part, keep = record.parts[0], self._context.keep_blob
        if (slot.layout.root(), digest(digests)) != (part.layout.root, part.digests.root):
            raise StorageError(f"{slot.path} is damaged and its digest table is lost: publish the checkpoint again")
        part = replace(part, layout=keep(slot.layout.encode()), digests=keep(digests, trailer=sums))
        return replace(record, parts=(part, *record.parts[1:]))
