"""Make readers wait until a stream's version can be read, and hash it for them if the slots hash on read.

Invariant: a version that fails its hash is withdrawn before its reader gets an answer. A wait for a version that cannot
be read has a time limit. A wait for the head's publish lasts for as long as that advances. Hashing and a rebuild on
demand have no limit: they also wait for the build that is running.

Locking: every method runs on the event loop, in the reader's task. Hashing holds the build lock, so the caller must
hold neither that lock nor one that a build takes. The other waits hold no lock.
"""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import AbstractAsyncContextManager, contextmanager, suppress
from typing import Final

from ....storage.errors import SlotDamagedError, SlotGoneError, SlotUnhashedError
from ....storage.slots.manager import Lease, Slot, StreamSlots
from ...runtime.threads import finish
from ..net.view import View
from .building.builder import VersionBuilder
from .delta_feed import DeltaFeed
from .failures import Failures
from .monitor import SlotMonitor
from .rebuilds import VERIFY_BYTES_PER_S, Rebuilds
from .schedule import BuildSchedule, wait_briefly
from .versions import HeldVersions

LEASE_WAIT_S: Final = 20.0
"""How long a lease request waits for a slot that is being updated in place, verified or repaired."""

PUBLISH_STALL_S: Final = 120.0
"""Readers give up on a publish whose trainer hangs after this long, plus the time of a slow pass over the model."""


class ReadGate:
    """Holds back leases and publishes while one stream's newest version cannot be read."""

    def __init__(
        self,
        slots: StreamSlots,
        view: View,
        builder: VersionBuilder,
        building_lock: asyncio.Lock,
        schedule: BuildSchedule,
        deltas: DeltaFeed,
        versions: HeldVersions,
        monitor: SlotMonitor,
        failures: Failures,
        rebuilds: Rebuilds,
    ) -> None:
        self._rebuilds = rebuilds
        self._slots = slots
        self._view = view
        self._builder = builder
        self._building_lock = building_lock
        self._schedule = schedule
        self._deltas = deltas
        self._versions = versions
        self._monitor = monitor
        self._failures = failures
        self._advanced_s = -math.inf
        self._give_way: Callable[[], bool] | None = None

    def in_slot(self, version: int | None, reason: str) -> AbstractAsyncContextManager[int | None]:
        """Rebuild a pending version, or the latest one for None, and keep it in its slot while the context lasts.

        The context yields the version to lease. On a host that rebuilds at each step, that is `version`, at once.
        Raises SlotsBusyError if no rebuild can run for LEASE_WAIT_S, plus the time to verify a slot that needs it.
        """
        return self._rebuilds.in_slot(version, reason, LEASE_WAIT_S)

    async def lease_when_served(
        self, take: Callable[[], Awaitable[Lease]], *, latest: bool = False, version: int | None = None
    ) -> Lease:
        """Return `take()`, retrying while the newest version is staged, or being updated, verified or repaired.

        A request for the `latest` version lets a waiting update of a single slot go first, or a busy reader could hold
        it off for ever. Raises SlotGoneError if the version is not here, or is unavailable after LEASE_WAIT_S.
        If the slots hash on read, `version` (None for the current one) is hashed first.
        """
        self._schedule.in_use()
        if latest and self._slots.count == 1 and self._schedule.is_due():
            await wait_briefly(self._versions.changes())
        deadline_s, has_waited = time.monotonic() + LEASE_WAIT_S, False
        while True:
            changed = self._versions.changes()
            was_unavailable = self._is_unavailable() or self._deltas.is_staged(version)
            try:
                lease = await self._take_hashed(take, version)
            except SlotGoneError:
                if self.is_overwriting and not has_waited:
                    await self.overwrite_ended()
                    deadline_s, has_waited = time.monotonic() + LEASE_WAIT_S, True
                    continue
                if not (was_unavailable or self._is_unavailable()) or time.monotonic() >= deadline_s:
                    raise
                await wait_briefly(changed)
            else:
                self._failures.report_lease_problem(self._slots.leases.problem)
                return lease

    @contextmanager
    def publishing(self, give_way: Callable[[], bool]) -> Iterator[None]:
        """Register a publish's `give_way`.

        Waiting readers call it, and it ends the publish if the trainer is frozen.
        """
        self._give_way = give_way
        try:
            yield
        finally:
            self._give_way = None

    @property
    def is_publishing(self) -> bool:
        """Whether a version is being published into this replica's slots."""
        return self._give_way is not None

    def publish_advanced(self) -> None:
        """Note that a publish has begun, or has encoded some more."""
        self._advanced_s = time.monotonic()

    @property
    def is_overwriting(self) -> bool:
        """Whether a publish or a rebuild is writing to the head's one copy, and has neither stalled nor failed."""
        slot = self._slots.overwritten() if self._slots.prefers_one and self._building_lock.locked() else None
        if slot is None:
            return False
        stall_s = PUBLISH_STALL_S + slot.layout.size / VERIFY_BYTES_PER_S  # progress is reported only after large jobs
        return self._schedule.rebuilding is not None or time.monotonic() < self._advanced_s + stall_s

    async def overwrite_ended(self) -> None:
        """Wait while `is_overwriting`, and have the next updates use a standby slot if there is room for one."""
        if (slot := self._slots.overwritten()) and self.is_overwriting and self._may_copy(slot):
            await asyncio.to_thread(self._slots.expect_readers)
        changed = self._versions.changes()
        while self.is_overwriting:
            if self._give_way:
                self._give_way()
            await wait_briefly(changed)
            changed = self._versions.changes()

    def _may_copy(self, slot: Slot) -> bool:
        return self._slots.count > 1 and self._slots.has_room_for(slot.layout)

    async def verified(self) -> None:
        """Wait, for a limited time, until the next version can be built from the newest one. Hold no lock meanwhile.

        Foreign changes have to be repaired first, and the readers of a single slot have to finish.
        """
        await self._monitor.audit()
        size = max((slot.layout.size for slot in self._slots.slots()), default=0)
        deadline_s = time.monotonic() + LEASE_WAIT_S + size / VERIFY_BYTES_PER_S
        while self._is_unavailable() and time.monotonic() < deadline_s:
            await wait_briefly(self._versions.changes())
        deadline_s = time.monotonic() + LEASE_WAIT_S
        while self._slots.leases.count() and self._slots.lacks_second and time.monotonic() < deadline_s:
            await self._schedule.wait_for_slot()

    def _is_unavailable(self) -> bool:
        if self._slots.current() is not None:
            return False
        slots = self._slots.slots()
        if self._slots.is_updating_in_place or any(slot.suspect or slot.withdrawn for slot in slots):
            return True
        # The steps that were pending before this host began to rebuild at each step are about to be applied.
        is_coming = self._schedule.has_work or self._view.planned(self._slots.stream)
        return bool(slots and not self._slots.lags and (is_coming or self._versions.pending.to_mark()))

    async def _take_hashed(self, take: Callable[[], Awaitable[Lease]], version: int | None) -> Lease:
        """Return `take()`, after hashing `version` (None for the current one) if it is refused as unhashed."""
        with suppress(SlotUnhashedError):
            return await take()
        async with self._building_lock:  # or fast steps would replace each version before it is hashed
            for slot in reversed(self._slots.slots()):
                if not slot.twin and version in (None, slot.version):
                    await self._prove(slot)
                    break
            return await take()

    async def proven(self, slots: Sequence[Slot]) -> None:
        """Hash those of these slots that wait for a reader to be hashed. Raises SlotGoneError for a damaged one."""
        for slot in slots:
            if self._slots.leases.hash_on_read and not slot.proven:
                async with self._building_lock:
                    await self._prove(slot)

    async def _prove(self, slot: Slot) -> None:
        now = self._slots.find(slot.manifest)
        if now is None or now.proven:
            return
        patch = self._view.transition_to(self._slots.stream, slot.manifest)
        if patch is None:
            raise SlotGoneError(
                f"version {slot.version} of {self._slots.stream} cannot be hashed: its patch record is missing"
            )
        try:
            good = await finish(asyncio.to_thread(self._builder.prove, now, patch))
        except SlotDamagedError:
            good = False
        if not good:
            self._failures.report(
                f"version {slot.version} does not match its signed hashes in {slot.path}: withdrawn for repair"
            )
            await asyncio.to_thread(lambda: self._versions.withdraw(now, self._builder.damage_in(now, patch)))
            raise SlotGoneError(
                f"version {slot.version} of {self._slots.stream} is damaged on this host and is being repaired"
            )
        self._versions.notify()
