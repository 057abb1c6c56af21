"""Compare an engine's parameters with the version that it serves, once per period and on request.

Invariant: a slice compares the engine only with the leased files of the version that it serves at that moment, and a
difference withdraws that version before the engine lock is released.

Locking: the task `run` takes a lease, then the engine lock for each slice, so that updates run between slices. It gives
up the lease if the lock stays busy. `verify` takes the lock first, and holds it for the whole pass.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import AsyncIterator
from typing import Final

import msgspec

from ....client.aio_client import AsyncLease
from ....client.errors import LocalError
from ....client.schemas import VersionInfo
from ....engines.plugin_protocol import Reply
from ...drivers.base import NO_PLUGIN, EngineError
from ...errors import EngineUnavailableError, GroupNotReadyError
from ..context import UpdateContext
from ..follower import Follower
from ..group_lease import HOLD_WAIT_S
from ..serving import ServingState
from .monitor import EngineMonitor
from .slot_health import SlotHealth
from .verification import Verification

LEASE_S: Final = 2.0
"""How long slices share a lease. It keeps a single slot from taking the next version."""
_BETWEEN_LEASES_S: Final = 0.2
_LOCK_S: Final = 2.0
_FAILURES: Final = (EngineError, GroupNotReadyError, LocalError)


class _NotNowError(EngineError):
    """The served version cannot be compared at the moment."""


class Verifier:
    """Runs the verification passes of one engine."""

    def __init__(
        self, context: UpdateContext, serving: ServingState, slots: SlotHealth, monitor: EngineMonitor, period_s: float
    ) -> None:
        self.schedule = Verification(period_s)
        self._loader, self._gate, self._group, self._lock = context.loader, context.gate, context.group, context.lock
        self._serving, self._slots, self._monitor = serving, slots, monitor

    async def run(self, follower: Follower) -> None:
        """Run a pass whenever one is due, until cancelled."""
        while self.schedule.info.period_s:
            await asyncio.sleep(max(self.schedule.wait_s, _BETWEEN_LEASES_S))
            if self.schedule.wait_s or self._gives_way(follower):
                continue
            try:
                self._check_plugin()
                version = self._served(follower)
                async with self._group.holding(version) as lease:
                    await self._slices(follower, version, lease)
            except _FAILURES as error:
                self.schedule.postpone(error.args[0])
                await asyncio.sleep(0 if isinstance(error, _NotNowError) else LEASE_S)

    @property
    def starved(self) -> bool:
        """Whether the next update must leave time for some slices."""
        return self.schedule.starved and self._is_sliced()

    @contextlib.asynccontextmanager
    async def after_update(self, follower: Follower, version: VersionInfo) -> AsyncIterator[None]:
        """Keep a version leased beyond the update in the block, and run some slices, if the pass is starved.

        With fast steps, a single slot has moved on whenever the engine is free.
        """
        if follower.target.adapter or not self.starved:
            yield
            return
        async with contextlib.AsyncExitStack() as held:
            lease = await held.enter_async_context(self._group.holding(version))
            yield
            try:  # the update has succeeded, even if this lease is lost now
                async with held.pop_all():
                    await self._slices(follower, version, lease)
            except _FAILURES as error:
                self.schedule.postpone(error.args[0])

    async def verify(self, stream: str) -> tuple[int, list[Reply]]:
        """Run a whole pass now, while updates wait. Return the version and each worker's result.

        Raises EngineUnavailableError if the parameters cannot be compared.
        """
        follower = next((each for each in self._serving.followers if each.target.stream == stream), None)
        if follower is None:
            raise EngineUnavailableError("cannot verify: the gateway follows no stream of the model's weights")
        async with self._lock:
            try:
                if applied := self._gate.applied(stream):
                    await follower.await_commit(applied, HOLD_WAIT_S)
                version = self._served(follower)
                async with self._group.holding(version) as lease:
                    replies = await self._whole_pass(str(lease.path))
            except _FAILURES as error:
                self.schedule.abandon()
                raise EngineUnavailableError(f"cannot verify: {error}") from None
            self._record(version, replies)
        return version.version, replies

    async def _whole_pass(self, path: str) -> list[Reply]:
        self.schedule.begin()
        if not self._is_sliced():
            return await self._loader.verify(path)
        slices = [await self._loader.compare(path, self.schedule.name)]
        while any(reply.pending for reply in slices[-1]):
            slices.append(await self._loader.compare(path, self.schedule.name))
        return [
            msgspec.structs.replace(rank[-1], mismatched=tuple(sorted({n for r in rank for n in r.mismatched})[:20]))
            for rank in zip(*slices, strict=True)
        ]

    async def _slices(self, follower: Follower, version: VersionInfo, lease: AsyncLease) -> None:
        """Run slices under one lease."""
        if not lease.proven:
            raise _NotNowError(f"version {version.version} is not proven yet")
        until_s = time.monotonic() + LEASE_S
        while True:
            try:  # the update that has the lock may be waiting for this slot
                async with asyncio.timeout(_LOCK_S):
                    await self._lock.acquire()
            except TimeoutError:
                raise _NotNowError("the engine is busy with an update") from None
            try:
                if not self._serves(version):
                    raise _NotNowError(f"the engine no longer serves version {version.version}")
                if self.schedule.wait_s:
                    return  # a pass on request has ended meanwhile
                if not self.schedule.name:
                    self.schedule.begin()
                began_s = time.monotonic()
                lease.check()
                self._record(version, await self._loader.compare(str(lease.path), self.schedule.name))
            finally:
                self._lock.release()
            if not self.schedule.name or time.monotonic() > until_s or self._gives_way(follower):
                return
            await asyncio.sleep(min(self.schedule.rest_s(time.monotonic() - began_s), LEASE_S))

    def _record(self, version: VersionInfo, replies: list[Reply]) -> None:
        """Record a slice, and stop serving if it found a difference."""
        self.schedule.record(version.version, replies)
        if mismatched := [name for reply in replies for name in reply.mismatched]:
            self._slots.mismatch(f"tensor {mismatched[0]!r} in the engine differs from version {version.version}")

    def _gives_way(self, follower: Follower) -> bool:
        """Return whether a newer version is on its way, and the pass can afford to wait for it."""
        applied = self._gate.applied(follower.target.stream)
        return bool(applied and follower.head and follower.head > applied.order and not self.schedule.late)

    def _serves(self, version: VersionInfo) -> bool:
        applied = self._gate.applied(version.stream)
        return applied is not None and applied.manifest == version.manifest

    def _served(self, follower: Follower) -> VersionInfo:
        if self._gate.blocked:
            raise _NotNowError(self._gate.blocked)
        if version := next(filter(self._serves, follower.held), None):
            return version
        raise _NotNowError("the engine serves no version that this host holds")

    def _is_sliced(self) -> bool:
        return bool(self._monitor.workers) and all(worker.compares for worker in self._monitor.workers)

    def _check_plugin(self) -> None:
        if not self._is_sliced():
            too_old = "the engine's plugin is too old to compare in slices"
            raise _NotNowError(too_old if self._monitor.workers else NO_PLUGIN)
