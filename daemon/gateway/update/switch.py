"""Switch the engine to one version: lease it, stage it, drain, pause, load, check, label and resume.

Invariant: the label changes only while the gate is closed and the engine is paused, after the engine has confirmed the
load and every host has released its lease in good order. A failed delta or load is followed by a full reload, then by
one that also aborts requests. If that fails too, the stream has no version until a later attempt succeeds.

Locking: only the update task switches. It takes the leases, then the engine lock, then closes the gate. The leases are
released first, and the lock last, after any calibration. Two steps take a lease under the lock: the reload after a
delta that had none, and the calibration. Neither does so if the lease would wait for a rebuild.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import AsyncIterator
from dataclasses import dataclass, replace
from typing import Final

import structlog

from ...client.aio_client import AsyncLease
from ...client.errors import LocalError
from ...client.schemas import VersionInfo
from ...engines.plugin_protocol import DIFFERS
from ...errors import DaemonError
from ..admission import Drain
from ..drivers.base import EngineAnswerError, EngineError, EngineGoneError, Load
from ..errors import GroupNotReadyError, WeightVersionMovedError
from .checks.monitor import EngineMonitor
from .checks.slot_health import SlotHealth
from .context import UpdateContext
from .follower import Follower, Target
from .group_lease import DAEMON_DOWN
from .loader import Plan, VersionRefusedError
from .pause import PauseControl
from .prefix_cache import PrefixCache
from .serving import ServingState, identity
from .state_machine import Event

_log: Final = structlog.get_logger(__name__)

LOADS: Final = (False, False, True)
"""For each attempt at a load, whether it also aborts the running requests and clears the caches."""
_LONG_DRAIN_S: Final = 1.0
"""After a longer drain, the engine may have been put to sleep, so it is checked again before the pause."""


@dataclass(frozen=True, slots=True)
class UpdateReport:
    """One update, with the seconds spent in each phase. `paused_s` runs from the drain's end to the resume."""

    stream: str
    version: int
    loads: int
    held_s: float
    drained_s: float
    paused_s: float
    method: str = "full"
    reason: str = ""
    prepared_s: float = 0.0
    checked: bool = False
    relative: bool = False
    files_reason: str = ""


class VersionSwitch:
    """Carries out the updates of one engine, and keeps their reports."""

    def __init__(
        self,
        context: UpdateContext,
        serving: ServingState,
        pauses: PauseControl,
        slots: SlotHealth,
        monitor: EngineMonitor,
        *,
        quiesce: bool,
        drain_s: float,
    ) -> None:
        self.reports: list[UpdateReport] = []
        """The last updates, newest last."""
        self.files_reason = ""
        """Why the running or last update needs files on a host that rebuilds on demand, or ""."""
        self.awaits_files = False
        """Whether an update waits for such files. The engine is left alone meanwhile."""
        self.drain_s = drain_s
        self.prefixes = PrefixCache(context.gate, lambda: serving.followers)
        self._rebuilt_s = 0.0
        self._quiesce = quiesce
        self._context, self._gate, self._loader, self._group = context, context.gate, context.loader, context.group
        self._serving, self._pauses, self._slots, self._monitor = serving, pauses, slots, monitor

    @contextlib.asynccontextmanager
    async def rebuilt(self, follower: Follower, version: VersionInfo) -> AsyncIterator[None]:
        """Wait until a host that rebuilds on demand has a version's files, and keep them for the update in the block.

        The lease outlasts the calibration, so that no later rebuild takes the files away before it.
        """
        holds, began_s = contextlib.AsyncExitStack(), time.monotonic()
        try:
            if follower.on_demand:
                self.awaits_files = True
                await holds.enter_async_context(self._group.holding(version))
                self.awaits_files, self._rebuilt_s = False, time.monotonic() - began_s
                with contextlib.suppress(LocalError):  # no commit tells the verifier that the files are there
                    await follower.look()
            yield
        finally:
            self.awaits_files, self._rebuilt_s = False, 0.0
            with contextlib.suppress(LocalError, GroupNotReadyError):  # whatever was read had a lease of its own
                await holds.aclose()

    async def to(
        self, follower: Follower, version: VersionInfo, *, leased: bool = True, relative: bool = False
    ) -> bool:
        """Switch a stream to `version`, and return whether it was done.

        It is not done if the slots must be hashed first, or if it needs the version's files and `leased` is False.
        With `relative`, a relative delta is used if there is one.
        Raises EngineError, GroupNotReadyError, LocalError or GatewayStoppingError.
        """
        began_s, target, context = time.monotonic() - self._rebuilt_s, follower.target, self._context
        async with contextlib.AsyncExitStack() as holds:
            lease = await holds.enter_async_context(context.group.holding(version)) if leased else None
            async with context.lock:
                if self._slots.suspect and not target.adapter:
                    return False  # a verification found a mismatch while this update waited for the lock
                held_s = time.monotonic()
                before = self._gate.applied(version.stream)
                path = self._group.path_of(lease) if lease else ""
                load = Load(version.stream, path, identity(version), before, target.adapter)
                if lease is None and before is None:
                    return False
                if before is not None and before.order >= load.applied.order:
                    return True  # the engine was restarted on this version, or a later one, during the wait
                doubts, cleared = follower.doubts.known(), follower.doubts.cleared(before) if before else ()
                try:
                    planner = self._loader.plan if load.path else self._loader.plan_without_files
                    options = {"relative": True} if relative else {}  # an override for 0.2.0 has no such argument
                    plan = await planner(load, version.size_bytes, cleared, **options)
                except VersionRefusedError:
                    await self._monitor.check_condition()  # a sleeping engine refuses every version
                    raise
                await self._monitor.check_condition()  # after staging, which can take minutes
                if plan is None:
                    return False
                may_keep = await self._may_keep_cache(load, plan)
                prepared_s = time.monotonic()
                drain = self._drain(target)
                if self._pauses.frozen and self._gate.must_drain(version.stream, load.applied.order, drain):
                    await context.engine.resume()  # frozen requests would never end
                context.machine.take(Event.HELD)
                async with self._closed(version, drain):
                    while context.limits.overdue:  # noqa: ASYNC110 -- a load would hide the stall until its own limit
                        await asyncio.sleep(context.watch_s)
                    drained_s = time.monotonic()
                    uses_embeddings = self.prefixes.media_requests and not plan.keep_cache
                    keep = may_keep and not (self._gate.unsalted or uses_embeddings)
                    load = replace(load, idle=self._gate.active == 0, keep_cache=keep)
                    idle = drain is Drain.ALL or self._gate.unsalted
                    if drained_s - prepared_s > _LONG_DRAIN_S:
                        await self._check_before_pause()
                    await self._pauses.pause(
                        idle=idle, keep_cache=keep or plan.keep_cache, drop_embeddings=keep and not plan.keep_cache
                    )
                    plan, loads, lease, later = await self._load(follower, version, load, plan, lease, holds)
                    reloaded = self._group.path_of(lease) if lease and plan.method != "delta" else None
                    with self.prefixes.carried(version.stream, kept=keep and loads == 1):
                        self._serving.loaded(
                            follower, version, reloaded or self._serving.path(version.stream), doubts | later
                        )
                    await self._resume(version)
                    self._serving.settle()
                report = UpdateReport(
                    version.stream,
                    version.version,
                    loads,
                    held_s=held_s - began_s,
                    prepared_s=prepared_s - held_s,
                    drained_s=drained_s - prepared_s,
                    paused_s=time.monotonic() - drained_s,
                    method=plan.method,
                    reason=plan.reason,
                    checked=plan.check,
                    relative=plan.relative,
                    files_reason=self.files_reason if lease and follower.on_demand else "",
                )
                self.record(report)
                if self._loader.calibrating:
                    await self._calibrate(version, leased=leased or not follower.on_demand)
        return True

    def record(self, report: UpdateReport) -> None:
        """Log a finished update, and keep its report for the status."""
        self.reports = [*self.reports[-15:], report]
        _log.info(
            "moved",
            stream=report.stream,
            version=report.version,
            method=report.method,
            reason=report.reason,
            paused_s=round(report.paused_s, 3),
            **({"relative": True} if report.relative else {}),
            **({"files_reason": report.files_reason} if report.files_reason else {}),
        )

    async def _may_keep_cache(self, load: Load, plan: Plan) -> bool:
        """Return whether sessions can keep their cached prefixes through this update, if no request prevents it."""
        if not self.prefixes.may_carry(load.before, load.applied):
            return False
        reloads = plan.method == "full" or plan.reload or plan.check
        return not reloads or await self._context.engine.reloads_with_cache()

    def _drain(self, target: Target) -> Drain:
        if self._gate.unsalted:
            return Drain.ALL  # the cache can only be flushed when the engine is idle
        if target.adapter:
            return Drain.STREAM  # the adapter is unloaded first
        return Drain.ALL if self._quiesce or not self._context.engine.pauses else Drain.BROKEN

    @contextlib.asynccontextmanager
    async def _closed(self, version: VersionInfo, drain: Drain) -> AsyncIterator[None]:
        """Drain, and close the gate. Requests enter meanwhile, so the engine is watched under the caller's lock."""
        cut = WeightVersionMovedError(f"the engine is updating to version {version.version}; retry")
        order, watching = identity(version).order, asyncio.create_task(self._monitor.watch_drain())
        try:
            load_s = self._context.limits.load_s
            async with self._gate.closed(version.stream, order, drain, drain_s=self.drain_s, cut=cut, load_s=load_s):
                watching.cancel()
                yield
        finally:
            watching.cancel()

    async def _check_before_pause(self) -> None:
        try:
            await self._monitor.check_condition()
        except EngineError:
            self._context.machine.take(Event.FAILED)
            raise

    async def _load(
        self,
        follower: Follower,
        version: VersionInfo,
        load: Load,
        plan: Plan,
        lease: AsyncLease | None,
        holds: contextlib.AsyncExitStack,
    ) -> tuple[Plan, int, AsyncLease | None, frozenset[str]]:
        """Load until the engine confirms, then release the leases.

        Returns the final plan, the attempts, the lease, and the doubts that a reload has cleared. Only a successful
        release proves that the files did not change during the load.
        """
        failure: DaemonError = EngineAnswerError("never tried")
        for attempt, full in enumerate(LOADS, start=1):
            if attempt > 1 and lease is None and follower.on_demand:
                break  # requests are refused, and not held, while the next attempt waits for the rebuild
            if attempt > 1:
                self._context.machine.take(Event.RETRY)
                _log.warning("load failed", version=load.applied.version, attempt=attempt - 1, reason=str(failure))
            if DIFFERS in str(failure) and await self._slots.finds_damage(follower, version):
                break  # the leased files are damaged or unchecked
            if full:  # the reset aborts the running requests, whose partial answers must not pass for whole ones
                self._gate.cut_all(WeightVersionMovedError(f"loading version {load.applied.version} failed; retry"))
            try:
                if lease is None and attempt > 1:
                    lease = await holds.enter_async_context(self._group.holding(version))
                    load = replace(load, path=self._group.path_of(lease))
                if lease is not None:
                    with contextlib.suppress(*DAEMON_DOWN):
                        lease.check()
                if attempt > 1 and load.keep_cache:  # the load may have needed the cache's memory
                    load = replace(load, keep_cache=False)
                    await self._context.engine.pause(idle=False)
                if plan.method != "delta":
                    await self._loader.reload(load, reset=full)
                elif attempt == 1:
                    await self._apply_delta(load, plan)
                else:  # some ranks may have applied it, so the engine stays paused until all have reloaded
                    plan = Plan("full", f"the delta failed: {failure}")
                    await self._context.engine.pause(idle=False)
                    await self._loader.reload(load, reset=full)
            except asyncio.CancelledError:
                if lease is not None:
                    lease.abandon()  # the engine goes on reading
                raise
            except EngineGoneError as error:
                failure = error
                break  # no retry can reach the engine
            except (EngineError, GroupNotReadyError, LocalError) as error:
                failure = error
            else:
                doubts = frozenset() if plan.method == "delta" else await self._slots.latest_doubts(follower)
                try:
                    await holds.aclose()
                except (LocalError, GroupNotReadyError) as error:
                    failure = error
                    break  # the bytes may have changed while they were read
                self._context.machine.take(Event.CONFIRMED)
                return plan, attempt, lease, doubts
        await self._give_up(follower.target, load, failure)
        raise failure

    async def _apply_delta(self, load: Load, plan: Plan) -> None:
        await self._loader.apply_delta(load, plan)
        if self._gate.applied(load.stream) is None:
            raise EngineAnswerError("the weights that it was applied to are no longer known")

    async def _give_up(self, target: Target, load: Load, failure: DaemonError) -> None:
        self._context.machine.take(Event.FAILED)
        self._serving.forget(target, f"loading version {load.applied.version} failed: {failure}")
        with contextlib.suppress(EngineError):  # a paused engine could not end its requests
            await self._context.engine.resume()

    async def _resume(self, version: VersionInfo) -> None:
        try:
            await self._pauses.resume()
        except EngineError:
            self._serving.lose(f"the engine did not resume with version {version.version}")
            raise

    async def _calibrate(self, version: VersionInfo, *, leased: bool) -> None:
        """Finish a large model's calibration while it serves. The weights count as unknown if that fails."""
        try:
            async with contextlib.AsyncExitStack() as holds:
                with contextlib.suppress(*DAEMON_DOWN):  # nothing writes to the files then
                    if leased:
                        await holds.enter_async_context(self._group.holding(version))
                await self._loader.calibrate()
        except (EngineError, GroupNotReadyError, LocalError) as error:
            self._serving.lose(f"version {version.version} could not be checked after its load: {error}")
            self._serving.news.set()
