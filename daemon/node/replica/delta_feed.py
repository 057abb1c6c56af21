"""Offer a patch's changes to readers before its commit, and put them in doubt if no build confirms them.

Invariant: a patch that went into a delta before its build is remembered until a build has applied it. If that build
fails its check, or the version is reached without the patch, the delta is put in doubt. A version in doubt is never
offered as staged.

A relative delta is put in doubt by a failed build too, but not by a bypass, because its reader has checked the signed
sums. A host that rebuilds on demand makes no other delta before a build.

Locking: every method runs on the event loop. The replica's task calls `stage_early`, `stage` and `unstage` under the
build lock, which keeps the threads of `Staging` to one call at a time. A reader's `prepare` runs under it too.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable, Sequence
from itertools import accumulate
from typing import Final

from ....protocol.chain.snapshot_policy import size_of
from ....protocol.swarm.patch_state import PatchState
from ....protocol.wire.manifest import Route, Transition
from ....storage.slots.change_log import Changes, budget_bytes
from ....storage.slots.doubts import ANYWHERE, IN_WEIGHTS, Damage, Order
from ....storage.slots.manager import Slot, StreamSlots
from ...runtime.threads import finish
from .building.builder import DECODED_PER_PATCH_BYTE, EarlyBuild
from .building.staging import Staging
from .schedule import BuildSchedule

_FOLLOW_S: Final = 60.0
"""Patches are staged for this long after a reader last waited for a delta, since it waits again after its update."""

_PORTION_STEPS: Final = 64
_PORTION_WAIT_S: Final = 300.0
"""The rest of a long chain waits this long for a reader to take its next delta."""


class DeltaFeed:
    """Decides which of one stream's patches are staged, and tracks the patches that deltas have trusted."""

    def __init__(self, slots: StreamSlots, staging: Staging, early: EarlyBuild, schedule: BuildSchedule) -> None:
        self._slots = slots
        self._staging = staging
        self._early = early
        self._schedule = schedule
        self._stage_until_s = 0.0
        self._reader_at, self._reader_until_s = 0, 0.0  # the version of the last reader that followed the latest
        self._portion: Transition | None = None  # the end of the last portion, until a reader has reached it
        self._staged: Changes | None = None
        self._prepare_delta: Callable[[], Awaitable[object]] | None = None
        self._handed_out: dict[bytes, Order] = {}  # by publish ID: patches in deltas that no build has checked yet

    @property
    def staged(self) -> Changes | None:
        """The changes to a signed version that is not committed yet, unless that version is in doubt."""
        return self._staged if self.staged_patch else None

    @property
    def staged_patch(self) -> Transition | None:
        """The patch that `staged` holds."""
        patch = self._staged.logs[-1].target if self._staged else None
        return None if patch is None or self._slots.doubts.covering(patch.order) else patch

    def is_staged(self, version: int | None) -> bool:
        """Whether `staged` leads to this version."""
        return (patch := self.staged_patch) is not None and patch.version == version

    def logged(self, start: int, target: bytes) -> Changes | None:
        """Return the changes from a version to the manifest `target`, which may be staged, if all are logged."""
        staged = self.staged
        if staged is None or staged.target != target:
            return self._slots.history.since(start, target)
        if staged.source.version == start:
            return staged
        before = self._slots.history.since(start, staged.source.manifest)
        return before and Changes(before.source, target, before.logs + staged.logs)

    def expect(self, wait_s: float, prepare: Callable[[], Awaitable[object]]) -> None:
        """Note that a reader waits for a delta. Patches are then staged, and `prepare` runs before one is applied."""
        self._stage_until_s = max(self._stage_until_s, time.monotonic() + wait_s + _FOLLOW_S)
        self._prepare_delta = prepare
        self._schedule.in_use()

    def follows_from(self, version: int, wait_s: float) -> None:
        """Note that a reader holds a version, and waits for an absolute delta to any later one."""
        if self._portion is None or version != self._reader_at:
            self._reader_at, self._reader_until_s = version, time.monotonic() + wait_s + _FOLLOW_S
        if self._portion is not None and version >= self._portion.version:
            self._portion = None
            self._schedule.wake()

    def portion(self, route: tuple[Transition, ...]) -> tuple[Transition, ...]:
        """Return the first patches of a chain that may be built now. If there are none, a wakeup follows.

        The changes of a long chain exceed the change log, and a reader of absolute deltas would have to load in full.
        """
        current, silent_s = self._slots.current(), time.monotonic() - self._reader_until_s
        if self._slots.on_demand or current is None or current.manifest != route[0].source:
            return route
        if self._portion and self._portion.target == current.manifest and silent_s < _PORTION_WAIT_S:
            self._schedule.retry_later()
            return ()
        room_bytes = budget_bytes(current.layout) // (2 * DECODED_PER_PATCH_BYTE)  # half is left for slower readers
        count = sum(total <= room_bytes for total in accumulate(map(size_of, route[:_PORTION_STEPS])))
        self._portion = route[count - 1] if silent_s < 0 and 0 < count < len(route) else None
        return route[:count] if self._portion else route

    async def stage_early(self, patch: PatchState, current: Slot) -> bool:
        """Decode the chunks that have arrived, if the patch is to be staged. Returns whether it still is."""
        of = patch.transition or patch.opening
        if of is None or not self._stages(patch.attempt):
            return False
        if new := self._staging.ahead.lacks(patch):
            await finish(asyncio.to_thread(self._staging.decode, of, current, new))
        return patch.attempt != self._staging.ahead.ended

    async def stage(self, patch: Transition, current: Slot | None) -> bool:
        """Complete the staging of a patch, and make its delta before the slot's update competes for the cores.

        Returns whether the patch was staged.
        """
        if current is None or current.manifest != patch.source or not self._stages(patch.attempt):
            return False
        self._staged = await finish(asyncio.to_thread(self._staging.complete, patch, current))
        if self._staged and self._prepare_delta:
            await self._prepare_delta()
        return self._staged is not None

    def unstage(self) -> None:
        """Forget the staged patch, after its build has ended."""
        self._staged = self._staging.ahead.begun = None

    def _stages(self, attempt: bytes) -> bool:
        """Whether a patch is decoded for a reader's delta before it is applied."""
        is_awaited = time.monotonic() < self._stage_until_s and self.staged is None and not self._slots.on_demand
        return is_awaited and attempt not in (self._staging.ahead.ended, self._early.attempt)

    def trust_until_built(self, patches: Sequence[Transition]) -> None:
        """Note that a delta is made from these patches before a build has shown that they give the signed version."""
        highest = self._slots.mark.highest()
        self._handed_out |= {patch.attempt: patch.order for patch in patches if patch.order > highest}

    def resume(self, known: Sequence[Transition]) -> None:
        """Assume that an earlier process made a delta from every step among the patches that it knew."""
        self._slots.exposure.handing_out(max((patch.order for patch in known), default=(0, 0)))
        if not self._slots.on_demand:
            self.trust_until_built([patch for patch in known if patch.kind is Route.STEP])

    def confirm(self, route: Sequence[Transition]) -> None:
        """Note that a build has applied these patches and was committed."""
        for patch in route:
            self._handed_out.pop(patch.attempt, None)

    def doubt_failed(self, route: Sequence[Transition], version: int, damage: Damage = ANYWHERE) -> None:
        """Cast a doubt on the deltas from a chain whose build of `version` failed its check."""
        unchecked = [patch.order for patch in route if patch.order > self._slots.mark.highest()]
        why = f"an attempt to build version {version} failed its check"
        self._slots.exposure.doubt_deltas(unchecked, why, damage)

    def doubt_bypassed(self, slot: Slot) -> None:
        """Cast a doubt on the deltas whose patches no build will check, now that `slot` is committed."""
        bypassed = [attempt for attempt, order in self._handed_out.items() if order <= slot.order]
        why = f"version {slot.version} was built without the patch that an earlier delta came from"
        self._slots.exposure.doubt_deltas([self._handed_out.pop(attempt) for attempt in bypassed], why, IN_WEIGHTS)
