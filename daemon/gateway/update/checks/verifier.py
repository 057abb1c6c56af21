"""Compare an engine's parameters with the version that it serves, once per period and on request.

Invariant: a slice compares the engine only with the version that it serves at that moment, and a difference withdraws
that version before the model lock is released. It reads the version's leased files or, on a host that rebuilds on
demand, its signed sums. It never has files rebuilt. If the files differ, the sums decide which side is wrong.

Locking: the task `run` takes a lease, then the model lock for each slice, so that updates run between slices. It gives
up the lease if the lock stays busy. `verify` takes the lock first, and holds it for the whole pass. A slice
that uses the sums takes only the lock.
"""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Final

import msgspec

from ....client.aio_client import AsyncLease
from ....engines.plugin_protocol import Compare, Reply
from ....ipc.errors import LocalError
from ....ipc.schemas import VersionInfo
from ...core import events
from ...drivers.base import NO_PLUGIN, EngineAnswerError, EngineError
from ...errors import EngineUnavailableError, GroupNotReadyError
from ...version_policy import Applied
from ..context import UpdateContext
from ..follower import Follower
from ..group_lease import HOLD_WAIT_S
from .doubt_check import DoubtCheck
from .verification import Verification

_REBUILD_S: Final = 10.0
"""A longer rebuild leaves time for a pass against the sums."""
LEASE_S: Final = 2.0
"""How long slices share a lease. A host with one slot cannot apply the next version meanwhile."""
_BETWEEN_LEASES_S: Final = 0.2
_LOCK_S: Final = 2.0
_FAILURES: Final = (EngineError, GroupNotReadyError, LocalError)


class _NotNowError(EngineError):
    """The served version cannot be compared at the moment."""


class EngineVerifier:
    """Runs the verification passes of one engine."""

    def __init__(self, context: UpdateContext, period_s: float, doubt_check: DoubtCheck) -> None:
        self._doubt_check = doubt_check
        self.schedule, self._context, self._lock = Verification(period_s), context, context.model_lock
        self._loader, self._gate, self._group = context.loader, context.gate, context.group
        self._by_sums = False
        """Whether the running pass uses the sums."""
        self._sliced_s = 0.0
        """When files were last compared."""
        self._sums_failed = False
        """Whether the last try to use the sums failed, as it does if the head signs none."""

    async def run(self, follower: Follower) -> None:
        """Run a pass whenever one is due, until cancelled."""
        while self.schedule.info.period_s:
            await self._doubt_check.repair()
            await asyncio.sleep(max(self.schedule.wait_s, _BETWEEN_LEASES_S))
            if self.schedule.wait_s or self._gives_way():
                continue
            try:
                if self._uses_sums(follower):
                    await self._slices(follower, None)
                    continue
                if not self._is_sliced():
                    too_old = "the engine's plugin is too old to compare in slices"
                    raise _NotNowError(too_old if self._gate.state.workers else NO_PLUGIN)
                async with self._group.holding(self._served(follower)) as lease:
                    await self._slices(follower, lease)
            except _FAILURES as error:
                self.schedule.postpone(error.args[0])
                await asyncio.sleep(0 if isinstance(error, _NotNowError) else LEASE_S)

    @property
    def starved(self) -> bool:
        """Whether the next update must leave time for some slices."""
        return self.schedule.starved and self._is_sliced()

    async def catch_up(self, follower: Follower, lease: AsyncLease) -> None:
        """Run some slices under an update's lease.

        With fast steps and one slot, the served version's files exist at no other time.
        """
        try:
            if not self._uses_sums(follower):
                await self._slices(follower, lease)
        except _FAILURES as error:  # the update has succeeded all the same
            self.schedule.postpone(error.args[0])

    async def verify(self, stream: str, *, checksums: bool = False) -> tuple[int, list[Reply]]:
        """Run a whole pass now, while updates wait. Return the version and each worker's result.

        With `checksums`, the results of a pass that matched have those too.
        Raises EngineUnavailableError if the parameters cannot be compared.
        """
        if (follower := self._context.followers.get(stream)) is None:
            raise EngineUnavailableError("cannot verify: the gateway follows no stream of the model's weights")
        async with self._lock:
            try:
                if applied := self._gate.applied(stream):
                    await follower.await_commit(applied, HOLD_WAIT_S)
                number, replies = await self._whole_pass(follower)
                if checksums and not any(reply.mismatched for reply in replies):
                    ranks = zip(replies, await self._loader.checksums(), strict=True)
                    replies = [msgspec.structs.replace(reply, checksums=found) for reply, found in ranks]
            except _FAILURES as error:
                self.schedule.abandon()
                raise EngineUnavailableError(f"cannot verify: {error}") from None
            self._record(number, replies)
            await self._loader.update_layout()  # the answer lists the unused tensors
        await self._doubt_check.repair()
        return number, replies

    async def checksums(self, stream: str) -> tuple[int, list[dict[str, str]]]:
        """Return the served version, and each worker's checksums of its tensors. Raises EngineUnavailableError."""
        async with self._lock:
            try:
                version = self._applied(self._context.followers[stream]).version
                if not self._gate.state.workers:
                    raise _NotNowError(NO_PLUGIN)
                return version, await self._loader.checksums()
            except _FAILURES as error:
                raise EngineUnavailableError(f"cannot take checksums: {error}") from None

    def withdraw(self, why: str) -> None:
        """Stop serving until the engine has reloaded, for a difference that a pass cannot see.

        The engine may equal damaged files, so the slots are hashed first if the gateway has the permission.
        """
        self._gate.dispatch(events.compared("source", why))

    async def _whole_pass(self, follower: Follower) -> tuple[int, list[Reply]]:
        self.schedule.abandon()
        if self._uses_sums(follower):
            applied = self._applied(follower)
            self._begin(by_sums=True)
            try:
                return applied.version, await self._all_slices(partial(self._compare_sums, follower, applied))
            except EngineAnswerError:
                if self._uses_sums(follower):
                    raise
        version = self._served(follower)
        async with self._group.holding(version) as lease:
            self._begin(by_sums=False)
            if not self._is_sliced():
                return version.version, await self._loader.verify(self._group.path_of(lease))
            return version.version, await self._all_slices(partial(self._compare_files, lease))

    async def _compare_files(self, lease: AsyncLease, name: str) -> list[Reply]:
        replies = await self._context.engine.call_plugin(Compare(self._group.path_of(lease), name, provisional=True))
        version = msgspec.convert(lease.info, VersionInfo, from_attributes=True)
        return await self._doubt_check.second_opinion(version, replies)

    async def _all_slices(self, compare: Callable[[str], Awaitable[list[Reply]]]) -> list[Reply]:
        slices = [await compare(self.schedule.name)]
        while any(reply.pending for reply in slices[-1]):
            if any(reply.mismatched for reply in slices[-1]):
                break  # the workers have forgotten their version
            slices.append(await compare(self.schedule.name))
        return [
            msgspec.structs.replace(rank[-1], mismatched=tuple(sorted({n for r in rank for n in r.mismatched})[:20]))
            for rank in zip(*slices, strict=True)
        ]

    async def _slices(self, follower: Follower, lease: AsyncLease | None) -> None:
        """Run slices until the pass ends or gives way: briefly under a lease, or without one against the sums."""
        if lease and not lease.proven:
            raise _NotNowError(f"version {lease.version} is not proven yet")
        until_s = time.monotonic() + (LEASE_S if lease else math.inf)
        while True:
            try:  # the update that has the lock may be waiting for this slot
                async with asyncio.timeout(_LOCK_S if lease else None):
                    await self._lock.acquire()
            except TimeoutError:
                raise _NotNowError("the engine is busy with an update") from None
            try:
                applied, began_s = self._applied(follower), time.monotonic()
                if lease and lease.info.manifest != applied.manifest:
                    raise _NotNowError(f"the engine no longer serves version {lease.version}")
                if self.schedule.wait_s or not (lease or self._uses_sums(follower)):
                    return  # a pass on request has ended meanwhile, or an update has ruled out the sums
                if not self.schedule.name or self._by_sums != (lease is None):
                    self._begin(by_sums=lease is None)
                if lease:
                    self._sliced_s = began_s
                    lease.check()
                    replies = await self._compare_files(lease, self.schedule.name)
                else:
                    replies = await self._compare_sums(follower, applied, self.schedule.name)
                self._record(applied.version, replies)
            finally:
                self._lock.release()
            if not self.schedule.name or time.monotonic() > until_s or self._gives_way():
                return
            await asyncio.sleep(min(self.schedule.rest_s(time.monotonic() - began_s), LEASE_S))

    async def _compare_sums(self, follower: Follower, applied: Applied, name: str) -> list[Reply]:
        try:
            replies = await self._loader.compare_sums(follower.target.stream, applied, name)
        except EngineAnswerError:
            self._sums_failed = True
            raise
        self._sums_failed = False
        return replies

    def _uses_sums(self, follower: Follower) -> bool:
        """Return whether the sums are compared.

        Files that are there anyway serve instead if the sums have failed, or if absolute deltas would keep ending their
        pass. A pass over files then waits briefly while the next version takes the slot.
        """
        has_files = any(each.path and self._serves(each) for each in follower.view.held)
        goes_on = bool(self.schedule.name) and not self._by_sums and time.monotonic() < self._sliced_s + _REBUILD_S
        by_files = (self._sums_failed and has_files) or (self._loader.profile.took_values and (has_files or goes_on))
        return self._gate.state.uses_sums and not (by_files or follower.target.adapter)

    def _begin(self, *, by_sums: bool) -> None:
        self._by_sums = by_sums
        self.schedule.begin()

    def _record(self, version: int, replies: list[Reply]) -> None:
        """Record a slice, and stop serving if it found a difference."""
        self.schedule.record(version, replies)
        mismatched = next((name for reply in replies for name in reply.mismatched), None)
        if mismatched is None:
            if self._by_sums and not self.schedule.name:
                self._gate.dispatch(events.compared("pass"))
        elif self._by_sums:
            why = f"tensor {mismatched!r} in the engine differs from the signed sums of version {version}"
            self._gate.dispatch(events.compared("pass", why))
            self.schedule.hurry()  # only a pass right after the reload tells wrong sums from a second fault
        else:
            why = f"tensor {mismatched!r} in the engine differs from version {version}"
            self._gate.dispatch(events.compared("files", why))

    def _gives_way(self) -> bool:
        """Return whether a newer version is arriving, and the pass has time to wait for it."""
        model = self._gate.state.model
        return bool(model.applied) and model.is_behind and not self.schedule.late

    def _serves(self, version: VersionInfo) -> bool:
        applied = self._gate.applied(version.stream)
        return applied is not None and applied.manifest == version.manifest

    def _applied(self, follower: Follower) -> Applied:
        applied = self._gate.applied(follower.target.stream)
        if self._gate.blocked or applied is None:
            raise _NotNowError(self._gate.blocked or "the engine serves no version that this host holds")
        return applied

    def _served(self, follower: Follower) -> VersionInfo:
        self._applied(follower)
        if version := next(filter(self._serves, follower.view.held), None):
            if version.path is None:
                why = self._gate.state.sums_problem or "the last delta was absolute"
                raise _NotNowError(f"version {version.version} has no files on this host, and {why}")
            return version
        raise _NotNowError("the engine serves no version that this host holds")

    def _is_sliced(self) -> bool:
        return bool(self._gate.state.workers) and all(worker.compares for worker in self._gate.state.workers)
