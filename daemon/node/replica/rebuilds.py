"""Commit a stream's stored patches, and give the replica the chains that `policy` finds due.

While files are *wanted*, the build commits each version, so that readers hear only of versions that have files. They
are always wanted under `each_step`, and never on a host under `on_demand`. A head that is the only node of a sharded
trainer wants them until a step passes without a reader, because its publishes compare with the share.

Invariants: a peer's request never causes a rebuild. A rebuild that has begun is finished even if its reader has gone,
and none begins for a reader that has gone. A version that a reader has waited for stays in its slot until its turn.

Locking: everything runs on the event loop. `run` takes no lock, so steps are committed during a rebuild or a lease.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager, suppress
from typing import Final

import structlog

from ....protocol.chain.snapshot_policy import size_of
from ....protocol.errors import ProtocolError
from ....protocol.ids import short
from ....protocol.wire.manifest import Route, Transition
from ....storage.chunk_store import ChunkStore
from ....storage.errors import ChunkCorruptError, ChunkMissingError, SlotsBusyError, StorageError
from ....storage.files import Files
from ....storage.slots.doubts import Order
from ....storage.slots.manager import Slot, StreamSlots
from ..net.driver import SwarmDriver
from . import policy
from .building.builder import DECODED_PER_PATCH_BYTE
from .building.relative_steps import RelativeSteps
from .catch_up import CatchUp
from .delta_limit import DeltaLimit
from .failures import Failures
from .policy import Chain, Demand
from .schedule import FAILURE_RETRY_S, BuildSchedule, wait_briefly
from .versions import HeldVersions

_log: Final = structlog.get_logger(__name__)

VERIFY_BYTES_PER_S: Final = 200e6
"""Readers and publishes wait for a slot's verification and repair as long as one pass takes at this rate."""

_METADATA_WAIT_S: Final = 5.0
"""How long a complete patch waits for the metadata of the slot's version, before it causes a rebuild."""

_CRAMPED_S: Final = 3600.0
"""For this long after a rebuild ran out of space, shorter chains are applied."""


class Rebuilds:
    """One stream's pending commits and the reasons to rebuild its files. `run` is its task."""

    def __init__(
        self,
        slots: StreamSlots,
        store: ChunkStore,
        driver: SwarmDriver,
        schedule: BuildSchedule,
        versions: HeldVersions,
        failures: Failures,
        steps: RelativeSteps,
        pending_share: float | None,
    ) -> None:
        self._slots = slots
        self._store = store
        self._driver = driver
        self._schedule = schedule
        self._versions = versions
        self._pending = versions.pending
        self._failures = failures
        self._steps = steps
        self._problem = b"", ""  # the publish ID of the first stored patch that needs files, and why
        self._demands: list[Demand] = []
        self._most_steps, self._cramped_until_s = 0, 0.0
        self._is_short = False
        self._wake = asyncio.Event()
        self._lacking: frozenset[bytes] = frozenset()  # the slot's version, while its metadata is being fetched
        self._metadata = asyncio.Event()
        self._lacked_space = False
        self._is_committing = False
        self._wanted = "" if slots.on_demand else "the daemon started"  # why every version needs files
        self._was_wanted = False  # since the last call of `defer`
        self.catch_up = CatchUp()
        self.delta_limit = DeltaLimit(store)
        self.pending_share = pending_share
        self.reason = ""
        """Why the files were last rebuilt, or are being rebuilt."""
        self.refusal = ""
        """Why the last relative delta could not be stored, which explains the reader that asks for files next."""

    @property
    def may_lag(self) -> bool:
        """Whether the files are behind the committed version, or the next step may leave them behind."""
        return self._slots.lags or not self._wanted or self._is_committing

    def defer(self) -> None:
        """Let a head's next steps stay pending, unless its files were wanted since the last call."""
        if self._slots.prefers_one and self._wanted and not self._was_wanted:
            self._wanted = ""
            self._look()
        self._was_wanted = False

    def want_files(self, reason: str) -> None:
        """Have a head apply its pending steps, and then each new one. This does nothing on a host."""
        if self._slots.prefers_one:
            if not self._wanted:
                self._wanted = reason
                self._schedule.wake()
            self._was_wanted = True

    # -- committing -----------------------------------------------------------------------------------------

    def offer(self, route: Chain) -> None:
        """Take the planned chain, whose chunks are all stored."""
        self._schedule.route = route
        self._look()

    def _look(self) -> None:
        """Wake the task that commits the next version."""
        if self._wanted:
            self._schedule.wake()
        else:
            self._wake.set()

    async def run(self) -> None:
        """Commit the offered patches until cancelled."""
        self._want_metadata()
        while True:
            await self._wake.wait()
            self._wake.clear()
            self._want_metadata()
            self._is_committing = True
            try:
                with self._schedule.applying(route := self._ahead()):
                    await self._commit(route)
            except (StorageError, ProtocolError, OSError) as error:
                self._failures.report_postponed(str(error))
                asyncio.get_running_loop().call_later(FAILURE_RETRY_S, self._wake.set)
                if isinstance(error, ChunkMissingError | ChunkCorruptError):
                    self._driver.rescan(self._slots.stream)
            self._is_committing = False
            self._schedule.wake()

    def metadata_arrived(self) -> None:
        """Note that the metadata of some patch is stored, which may be that of the slot's version."""
        if self._lacking:
            self._metadata.set()
            self._wake.set()

    def _want_metadata(self) -> None:
        """Fetch the metadata of the slot's version if it is missing. The next patch needs its element sums."""
        base = self._pending.base() if self._slots.on_demand else None
        lacking = frozenset({base.manifest} if base and self._patch_to(base) is None else ())
        if lacking != self._lacking:
            self._lacking = lacking
            self._driver.want_metadata(self._slots.stream, lacking)

    def _patch_to(self, slot: Slot) -> Transition | None:
        return self._driver.view.transition_to(slot.stream, slot.manifest)

    async def _await_patch_to(self, slot: Slot) -> Transition | None:
        with suppress(TimeoutError):
            async with asyncio.timeout(_METADATA_WAIT_S):
                while self._patch_to(slot) is None:
                    self._metadata.clear()
                    await self._metadata.wait()
        return self._patch_to(slot)

    async def _commit(self, route: Chain) -> None:
        base = self._pending.base()
        known = {step.attempt for step in self._pending.steps}
        count = 0
        for step in () if self._wanted else route:
            if step.attempt not in known and (problem := await self._problem_of(step, route[:count], base)):
                self._problem = step.attempt, problem
                break
            count += 1
        if all(step.attempt in known for step in route[:count]):
            return
        await self._pending.commit(route[:count])
        if (tip := self._pending.tip()) is not None:
            _log.info("committed", stream=tip.stream, version=tip.version, manifest=short(tip.manifest), how="pending")
            if not self._schedule.has_work:  # or the error is that of a rebuild which is still due
                self._failures.last = None
            self._versions.committed_pending(step for step in route[:count] if step.attempt not in known)
            if base is not None and await asyncio.to_thread(
                self._lacks_room, base, self._pending.size_bytes, route[count - 1]
            ):
                self.make_room()

    def _lacks_room(self, base: Slot, pending_bytes: int, last: Transition) -> bool:
        """Return whether a rebuild must begin now, while its undo journal or else a second copy still fits. Blocks."""
        soon_bytes = (pending_bytes + size_of(last)) / policy.scale(self._driver.node, base)  # with the next step
        needed_bytes = min(DECODED_PER_PATCH_BYTE * soon_bytes, base.layout.size + soon_bytes - pending_bytes)
        files = Files()
        is_home_full = files.free_bytes(self._store.root) < soon_bytes - pending_bytes
        return is_home_full or files.free_bytes(self._slots.directory) < needed_bytes

    def _ahead(self) -> Chain:
        """Trim the stored chain to the patches after the newest slot, and drop it if it cannot be applied."""
        base, route = self._pending.base(), self._schedule.route
        if base and base.manifest in (targets := [step.target for step in route]):
            route = route[targets.index(base.manifest) + 1 :]
        is_newer = route and (base is None or route[-1].order > base.order)
        may_commit = is_newer and (self._slots.lags or not self._slots.mark.is_above(route[-1].order))
        self._schedule.route = route if may_commit and self._can_follow(route) else ()
        return self._schedule.route

    def _can_follow(self, route: Chain) -> bool:
        """Whether a chain is worth building. If its start is gone or a patch is bad, another is planned."""
        view, start, last = self._driver.view, route[0].source, route[-1]
        plan = view.plan(last.stream)
        has_start = not start or (plan is not None and start in plan.held)
        return has_start and view.manifest(last.target) is not None and view.is_usable(last.stream, route)

    async def _problem_of(self, step: Transition, before: Sequence[Transition], base: Slot | None) -> str:
        """Return why a patch cannot stay pending, or nothing."""
        if base is None:
            return "this host had no files"
        if step.attempt == self._problem[0]:
            return self._problem[1]
        if not before and step.source != base.manifest:
            return f"version {step.version} came as a {'patch from another version' if step.source else 'snapshot'}"
        if self._slots.prefers_one:  # a head's engines take no relative deltas, so any incremental patch will do
            return "" if step.kind is Route.STEP else f"version {step.version} came as a cumulative patch"
        parent = before[-1] if before else await self._await_patch_to(base)
        try:
            return await asyncio.to_thread(self._steps.problem, step, parent)
        except ProtocolError as error:  # a rebuild finds out whether the patch is at fault
            return f"the patch to version {step.version} cannot be read: {error}"

    # -- rebuilding -----------------------------------------------------------------------------------------

    @property
    def is_awaited(self) -> bool:
        """Whether a reader waits for files."""
        return bool(self._demands)

    def being_read(self) -> set[Order]:
        """Return the versions whose files are leased or awaited, if the files may be behind."""
        if not self.may_lag:
            return set()
        leased = {slot.order for slot in self._slots.slots() if self._slots.leases.is_leased(slot)}
        return leased | {demand.order for demand in self._demands}

    def next_chain(self) -> Chain | None:
        """Return the patches to apply now, if any, and note why."""
        if any(self._slot_for(demand) for demand in self._demands):
            return None
        state = self._state()
        chain, reason = policy.due(state)
        if not chain and (reason := policy.why_long(state)):
            if self.catch_up.holds_slot(is_read=bool(self.being_read())):
                self._schedule.retry_later()
            else:
                chain = state.steps
        self._pending.fetch(chain)
        if self._pending.awaits_chunks or len(state.route) < len(self._schedule.route):
            self._schedule.retry_later(busy=True)  # no event tells that lost chunks are back
        if not chain or self._pending.awaits_chunks:
            return None
        self.reason, base = reason, state.base
        is_cramped = time.monotonic() < self._cramped_until_s and (base is None or chain[0].source == base.manifest)
        return chain[: self._most_steps] if is_cramped and self._slots.lags else chain

    def _state(self) -> policy.State:
        view, stream, steps, route = self._driver.view, self._slots.stream, self._pending.to_mark(), self._ahead()
        return policy.State(
            node=self._driver.node,
            base=self._pending.base(),
            steps=steps if view.is_usable(stream, steps) else (),
            route=route if self._pending.can_apply(route) else (),
            problem=self._problem[1] if any(step.attempt == self._problem[0] for step in route) else "",
            wanted=self._wanted,
            demands=tuple(self._demands),
            lacks_room=self._is_short,
            has_old_followers=bool(steps) and view.has_old_followers(stream),
            pending_share=self.pending_share,
            neighbors=self._neighbors() if steps else (),
        )

    def _neighbors(self) -> list[tuple[Order, bytes]]:
        """Return the files of the hosts with which this one takes turns to rebuild."""
        view = self._driver.view
        hosts = policy.turn_takers(online := view.online(), view.site)
        if view.node not in hosts:
            return []
        heads = ((head, node) for node in hosts if node != view.node for head in online[node].block_heads)
        return [((head.epoch, head.version), node) for head, node in heads if head.stream == self._slots.stream]

    def built(self) -> None:
        """Note that a slot was committed, so that the patches after it are looked at again."""
        self._is_short = self._lacked_space = self._schedule.has_work = False
        self._look()

    def make_room(self) -> None:
        """Apply the pending steps, so that their chunks can be deleted."""
        if self._pending.steps and not self._is_short:
            self._is_short = True
            self._schedule.wake()

    @property
    def lacks_space(self) -> bool:
        """Whether a build that is still due has run out of space."""
        return self._lacked_space and self._schedule.has_work

    def lacked_space(self, steps: int) -> None:
        """Apply fewer patches at a time, since the undo journal of this many did not fit."""
        self._lacked_space = True
        self._most_steps, self._cramped_until_s = max(steps // 2, 1), time.monotonic() + _CRAMPED_S

    # -- readers --------------------------------------------------------------------------------------------

    @asynccontextmanager
    async def in_slot(self, version: int | None, reason: str, patience_s: float) -> AsyncIterator[int | None]:
        """Bring a pending version into a slot, keep it there while the context lasts, and yield its number.

        None stands for the version that is the latest now, or a later one. Any version that is not pending is yielded
        as it is. Raises SlotsBusyError after `patience_s` in which no rebuild ran.
        """
        may_lag = self.may_lag
        self.want_files(reason)
        demand = self._demand(version, reason) if may_lag else None
        if demand is None:
            while version is not None and may_lag and self._schedule.rebuilding == version:
                await wait_briefly(self._versions.changes())
            yield version
            return
        self._demands.append(demand)
        try:
            yield await self._wait(demand, patience_s)
        finally:
            self._demands.remove(demand)
            self._schedule.wake()

    def _demand(self, version: int | None, reason: str) -> Demand | None:
        reason = f"{reason}, after {self.refusal}" if self.refusal else reason
        if version is None:
            newest = self._versions.newest() or self._slots.overwritten()
            return Demand(newest.order, False, reason) if newest else None
        orders = [step.order for step in self._pending.steps if step.version == version]
        return Demand(orders[-1], True, reason) if orders else None

    async def _wait(self, demand: Demand, patience_s: float) -> int:
        check_s = 0.0
        self._schedule.wake()
        while True:
            changed, slot = self._versions.changes(), self._slot_for(demand)
            if slot is not None and (demand.exact or self._schedule.rebuilding is None):
                return slot.version
            base = self._pending.base()
            if demand.exact and base is not None and base.order > demand.order:
                return demand.order[1]  # a rebuild that was already running went past it
            unchecked = sum(each.layout.size for each in self._slots.slots() if each.suspect or each.withdrawn)
            check_s = max(check_s, unchecked / VERIFY_BYTES_PER_S)  # its own rebuild may be what finds the damage
            if patience_s + check_s <= 0 and self._schedule.rebuilding is None:
                cause = self._failures.last.detail if self._failures.last else "its slot or its patches are not ready"
                what = f"version {demand.order[1]} of {self._slots.stream}"
                raise SlotsBusyError(f"{what} cannot be rebuilt now: {cause}; try again")
            began_s, was_building = time.monotonic(), self._schedule.rebuilding is not None
            await wait_briefly(changed)
            if not was_building or self._schedule.rebuilding is None:
                patience_s -= time.monotonic() - began_s

    def _slot_for(self, demand: Demand) -> Slot | None:
        whole = (slot for slot in reversed(self._slots.slots()) if not (slot.twin or slot.suspect or slot.withdrawn))
        return next(
            (s for s in whole if s.order == demand.order or (s.order > demand.order and not demand.exact)), None
        )
