"""Watch a stream's slots for external events: expired leases, and changed or removed files.

Invariant: a slot that another process has changed or removed is reported, and the swarm plans again without it.

Locking: `maintain` and the audits run in threads and take only the slot lock, so they may overlap a build. The slots
report findings from any thread, and those are handed to the event loop, where everything else runs.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from typing import Final

import structlog

from ....storage.slots.doubts import Doubt
from ....storage.slots.manager import Slot, StreamSlots
from ...runtime.threads import hand_over
from .failures import Failures
from .schedule import BuildSchedule
from .versions import HeldVersions

_log: Final = structlog.get_logger(__name__)

AUDIT_S: Final = 15.0
"""How often idle slots are checked for foreign changes. Every lease and every update checks them too."""

AUDIT_FILES_PER_S: Final = 2000
"""Limits the periodic check for foreign changes to about 1% of a core."""


class SlotMonitor:
    """Audits one stream's slots, and acts on what any audit finds. `Maintenance` calls it once a second."""

    def __init__(self, slots: StreamSlots, versions: HeldVersions, schedule: BuildSchedule, failures: Failures) -> None:
        self._slots = slots
        self._versions = versions
        self._schedule = schedule
        self._failures = failures
        self._loop = asyncio.get_running_loop()
        self._next_audit_s = time.monotonic() + AUDIT_S
        slots.auditor.on_modified = partial(hand_over, self._loop, self._modified)
        slots.doubts.on_added = partial(hand_over, self._loop, self._doubted)

    def maintain(self) -> list[Slot]:
        """Expire leases, evict idle slots, and forget and return those that were removed. Runs in a thread."""
        self._slots.leases.expire(time.time())
        if self._slots.retry_rollback():
            self._loop.call_soon_threadsafe(self._versions.checked)
        gone = self._slots.auditor.forget_vanished()
        if time.monotonic() >= self._next_audit_s:
            self._audit()
        if self._slots.lags:
            with suppress(OSError):  # a verification finds a file that cannot be read
                self._slots.evict()
        return gone

    def maintained(self, gone: Sequence[Slot]) -> None:
        """Report the slots that `maintain` found `gone`, and resume work that was waiting for a slot."""
        self._failures.report_lease_problem(self._slots.leases.problem)
        if gone:
            _log.error("slots vanished", stream=self._slots.stream, paths=[str(slot.path) for slot in gone])
            self._failures.report(f"{', '.join(str(slot.path) for slot in gone)} was removed: rebuilding it")
            self._versions.lost()
        if self._schedule.standby_chain or self._schedule.has_work:
            self._schedule.wake()

    async def audit(self) -> None:
        """Check now whether another process has removed or changed a slot."""
        self.maintained(await asyncio.to_thread(self._slots.auditor.forget_vanished))
        await asyncio.to_thread(self._audit)

    def _audit(self) -> None:
        files = sum(len(slot.layout.files) for slot in self._slots.slots())
        self._next_audit_s = time.monotonic() + max(AUDIT_S, files / AUDIT_FILES_PER_S)
        self._slots.auditor.audit()

    def _modified(self, detail: str) -> None:
        _log.warning("slot modified by another process", stream=self._slots.stream, reason=detail)
        self._failures.report(detail)
        self._versions.lost()

    def _doubted(self, doubt: Doubt) -> None:
        _log.warning(
            "weights in doubt", stream=self._slots.stream, first=doubt.first[1], last=doubt.last[1], reason=doubt.reason
        )
