"""Tell the swarm and the daemon's own tasks which versions this host holds.

Invariant: whoever commits, verifies, withdraws or loses a slot reports it here. The swarm is told first, and only then
are the waiting tasks woken. Deltas that a commit puts in doubt are marked before either hears of the commit.

Locking: `withdraw` runs in a thread and hands the rest of its work to the event loop. Every other method runs on the
event loop and never awaits, so it needs no lock. Callers of `committed` hold the build lock.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Iterable

from ....protocol.wire.manifest import Head, Transition
from ....storage.slots.doubts import ANYWHERE, Damage
from ....storage.slots.manager import Slot, StreamSlots
from ..net.driver import SwarmDriver
from .building.local_base import LocalBase
from .delta_feed import DeltaFeed
from .pending import PendingChain, PendingVersion
from .readers import Readers
from .schedule import BuildSchedule


class HeldVersions:
    """The versions in one stream's slots and local base, and the event that announces a change in them."""

    def __init__(
        self,
        slots: StreamSlots,
        base: LocalBase,
        driver: SwarmDriver,
        schedule: BuildSchedule,
        deltas: DeltaFeed,
        readers: Readers,
        pending: PendingChain,
    ) -> None:
        self.pending = pending
        self._slots = slots
        self._base = base
        self._driver = driver
        self._schedule = schedule
        self._deltas = deltas
        self._readers = readers
        self._loop = asyncio.get_running_loop()
        self._changed = asyncio.Event()
        self._committed_at: dict[bytes, float] = {}

    def held(self) -> frozenset[bytes]:
        """Return the versions whose bytes are on this host.

        One that awaits verification or repair counts, since a few blocks cost less than a snapshot.
        """
        slots = [
            self._slots.overwritten(),
            *self._slots.slots(),
            self._slots.overwritten(),
        ]  # an update may start or end now
        held = {slot.manifest for slot in slots if slot is not None}
        if self._base.source is not None:
            held.add(self._base.source.manifest)
        return frozenset(held)

    def newest(self) -> Slot | PendingVersion | None:
        """Return the newest committed version, in a slot that may be served or pending."""
        return self._slots.current() or self.pending.tip()

    def unchecked(self) -> Slot | None:
        """Return the newest version if it must be verified before it is served, as after a reboot."""
        waiting = [slot for slot in self._slots.slots() if slot.suspect and not slot.twin and not slot.withdrawn]
        return waiting[-1] if waiting and self._slots.current() is None else None

    def committed_at(self, slot: Slot | PendingVersion) -> float | None:
        """Return when this daemon committed a version, in Unix seconds."""
        return self._committed_at.get(slot.manifest)

    @property
    def awaits_base(self) -> bool:
        """Whether the local base has yet to be compared."""
        return self._base.is_open and not self._slots.slots() and not self._slots.is_updating_in_place

    @property
    def compares_base(self) -> bool:
        """Whether a local base may still make the first download unnecessary."""
        return self._base.source is not None or self.awaits_base

    def changes(self) -> asyncio.Event:
        """Return an event that is set when a version is next staged, committed, verified or withdrawn.

        Get it before checking the state, so that no change is missed.
        """
        return self._changed

    def notify(self) -> None:
        """Wake the tasks that wait for `changes`."""
        self._changed.set()
        self._changed = asyncio.Event()

    def advertise(self) -> None:
        """Tell the swarm which versions a patch chain may start from."""
        self.pending.trim()
        base = self.pending.base()
        self._driver.set_damaged(self._slots.stream, damaged=base is not None and base.withdrawn)
        self._driver.hold(self._slots.stream, self.held(), metadata_first=self.awaits_base)

    def advertise_with_head(self) -> None:
        """Also tell the swarm which version is served."""
        self.advertise()
        if (newest := self.newest()) is not None:
            self._set_head(newest)

    def _set_head(self, newest: Slot | PendingVersion) -> None:
        base = self.pending.base() if isinstance(newest, PendingVersion) else None
        self._driver.set_head(_head(newest), _head(base) if base else None)

    def committed(self, slot: Slot) -> None:
        """Record and advertise that a version is committed here."""
        self._deltas.doubt_bypassed(slot)
        self._committed_at.setdefault(slot.manifest, time.time())
        held = {each.manifest for each in self._slots.slots()} | {step.target for step in self.pending.steps}
        self._committed_at = {manifest: at for manifest, at in self._committed_at.items() if manifest in held}
        self._schedule.pause(slot.layout.size)
        self.advertise()
        if (newest := self.newest() if self._slots.mark.is_above(slot.order) else slot) is not None:
            self._set_head(newest)
        self.notify()

    def committed_pending(self, new: Iterable[Transition]) -> None:
        """Record and advertise that the pending chain has grown by these steps."""
        self._committed_at = dict.fromkeys((step.target for step in new), time.time()) | self._committed_at
        if (newest := self.newest()) is not None:
            self._set_head(newest)
        self.notify()

    def checked(self) -> None:
        """Advertise the versions held and resume waiting work, after a slot was verified, repaired or dropped."""
        self.advertise_with_head()
        self.notify()
        self._schedule.wake()

    def lost(self) -> None:
        """Plan and fetch again, because a slot was lost."""
        self.advertise()
        if self.newest() is None:
            self._driver.drop_head(self._slots.stream)
        self._driver.rescan(self._slots.stream)
        self.notify()

    def withdraw(self, slot: Slot, damage: Damage = ANYWHERE) -> Slot:
        """Stop serving a damaged slot, and cut its readers off. Called in a thread."""
        try:
            return self._slots.withdraw(slot, damage)
        finally:
            self._loop.call_soon_threadsafe(self._cut_off, slot.manifest)

    def _cut_off(self, manifest: bytes) -> None:
        self._readers.cut_off(manifest)
        self.advertise()
        self.notify()


def _head(slot: Slot | PendingVersion) -> Head:
    return Head(slot.stream, slot.epoch, slot.version, slot.manifest)
