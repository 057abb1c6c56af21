"""Switch the model to one version: lease it, stage it, drain, pause, load, check, label and resume.

Invariant: the label changes only while the gate is closed and the engine is paused, after the engine has confirmed the
load and every host has released its lease successfully, as `Group.holding` defines that. A failed delta or load is
followed by a full reload, then by one that also aborts requests. If that fails too, the stream has no version until a
later attempt succeeds.

Two steps take a lease under a lock: the reload after a delta that had none, and a load that leaves a calibration.
Neither does so if the lease would wait for a rebuild.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections import deque
from collections.abc import AsyncIterator
from dataclasses import replace
from functools import partial
from typing import Final

import msgspec
import structlog

from ...client.aio_client import AsyncLease
from ...errors import DaemonError
from ...ipc.errors import ConnectionLostError, LocalError
from ...ipc.schemas import VersionInfo
from ...runtime.threads import within
from ...telemetry.phases import USUALLY_BRIEF_S, phase
from ..admission import Admission, Drain
from ..core import events, planning
from ..core.profile import LoadPlan
from ..core.state import Fault
from ..core.transitions import Event
from ..drivers.base import (
    EngineAnswerError,
    EngineError,
    EngineGoneError,
    EngineRefusedError,
    FilesDifferError,
    Load,
    RestartNeededError,
)
from ..errors import GroupNotReadyError, WeightVersionMovedError
from ..version_policy import identity
from .checks.monitor import EngineMonitor
from .checks.slot_health import SlotHealth
from .context import UpdateContext
from .follower import Follower
from .group_lease import DAEMON_DOWN, GLANCE_S
from .loader import FilesNeededError, VersionRefusedError
from .pause import PauseControl
from .prefix_cache import PrefixCache
from .turns import Turns

_log: Final = structlog.get_logger(__name__)

LOADS: Final = (False, False, True)
"""For each attempt at a load, whether it also aborts the running requests and clears the caches."""
_RARE: Final = ("relative", "files_reason", "checked_share")
_UNHEARD_S: Final = 0.1
"""How long a pause waits for doubts that no poll has shown yet. A missed doubt costs another reload."""


class PutOffError(Exception):
    """Postpones an update attempt before the pause. It is not a failure, and the state says what must happen first."""


class MoveInfo(msgspec.Struct, frozen=True):
    """One weight update, with the seconds spent in each phase."""

    stream: str
    version: int
    loads: int
    held_s: float
    drained_s: float
    paused_s: float
    method: str = "full"
    """"delta", "full", "adapter", or "start" if the engine started on this version."""
    reason: str = ""
    prepared_s: float = 0.0
    checked: bool = False
    """The delta was compared with a reload, which the pause includes."""
    relative: bool = False
    """The delta had differences instead of values, and was checked against the signed sums."""
    files_reason: str = ""
    """Why the update needed the files, on a host that rebuilds them on demand."""
    checked_share: float = 0.0
    """The share of the model's bytes that the delta check reloaded."""


class VersionSwitch:
    """Carries out the model's updates, and keeps the reports of all streams."""

    def __init__(
        self,
        context: UpdateContext,
        pauses: PauseControl,
        slots: SlotHealth,
        monitor: EngineMonitor,
        *,
        quiesce: bool,
        drain_s: float,
    ) -> None:
        self.reports: deque[MoveInfo] = deque(maxlen=16)
        """The last updates, newest last."""
        self.drain_s, self._quiesce = drain_s, quiesce
        self._overwrite: tuple[set[Admission], int] = set(), 0
        """Describes the last update with absolute values.

        It holds the requests that ran through that update, and the first version whose requests cannot have an older
        cached prefix.
        """
        self.turns = Turns(context)
        self.prefixes = PrefixCache(context.gate, context.followers.values())
        self._context, self._gate, self._loader, self._group = context, context.gate, context.loader, context.group
        self._state, self._pauses, self._slots, self._monitor = context.gate.state, pauses, slots, monitor

    async def to(self, follower: Follower, version: VersionInfo, began_s: float, *, leased: bool) -> MoveInfo:
        """Switch the model to `version`. Raises FilesNeededError if that needs its files, and `leased` is False.

        Also raises PutOffError, EngineError, GroupNotReadyError, LocalError or GatewayStoppingError.
        """
        stream = self._state.streams[version.stream]
        async with contextlib.AsyncExitStack() as holds:
            lease = await holds.enter_async_context(self._group.holding(version)) if leased else None
            async with self._context.model_lock:
                held_s, doubts = time.monotonic(), follower.doubts.known()
                load = Load(
                    stream.name,
                    self._group.path_of(lease) if lease else "",
                    identity(version),
                    stream.applied,
                    on_demand=self._state.began_on_demand,
                    relative=self._state.uses_sums,
                    after_doubts=follower.doubts.cleared(stream.applied) if stream.applied else (),
                )
                about = {"stream": stream.name, "version": version.version}
                with phase(_log.info, "preparing an update", quiet_s=USUALLY_BRIEF_S, **about):
                    plan = await self._plan(load, version.size_bytes)
                if plan.method == "full" and await self._slots.has_new_doubt(follower, doubts):
                    raise PutOffError
                may_keep = await self._may_keep_cache(load, plan)
                prepared_s = time.monotonic()
                # A sample that fails is followed by a full reload in the same pause, on every equal engine.
                share = 1.0 if plan.check else self._state.profile.reloaded_share(plan)
                if not await self.turns.begin_reload(version, share, self.drain_s):
                    raise PutOffError
                async with self._paused(load, plan, may_keep=may_keep) as (ready, drained_s):
                    load, plan, loads, lease = await self._load(version, ready, plan, lease, holds)
                    later, leasing = await self._release(version, plan, lease, holds, doubts)
                    self._gate.dispatch(events.stepped(stream.name, Event.CONFIRMED))
                    if plan.check or not plan.relative or (plan.reload and lease):
                        fresh = version.version + self.prefixes.max_age
                        self._overwrite = set(self._gate.running), fresh if load.keep_cache else 0
                    # A session that began after a new doubt may have a prefix from weights that nobody can check now.
                    with self.prefixes.carried(stream.name, kept=load.keep_cache and follower.doubts.known() <= doubts):
                        self._slots.label(version, load.path, doubts | later, by_delta=plan.method == "delta")
                report = MoveInfo(
                    stream.name,
                    version.version,
                    loads,
                    held_s=held_s - began_s,
                    prepared_s=prepared_s - held_s,
                    drained_s=drained_s - prepared_s,
                    paused_s=time.monotonic() - drained_s,
                    method=plan.method,
                    reason=plan.reason,
                    checked=plan.check,
                    checked_share=plan.sample or float(plan.check),
                    relative=plan.relative,
                    files_reason=stream.files_reason if follower.view.on_demand else "",
                )
                self.record(report)
                self.turns.times.measured(self._state.profile.reloaded_share(plan), report.paused_s)
                self.turns.end_reload(stream.name)
                await self._calibrate(version, holds, leasing)
        return report

    def on_overwritten_weights(self) -> list[Admission]:
        """Return the running requests that may have used wrong weights which a check can no longer detect.

        A relative delta keeps a wrong element wrong. Any other update may have overwritten one that they have used.
        """
        through, fresh = self._overwrite
        return [each for each in self._gate.running if each in through or (each.start and each.start.version < fresh)]

    def record(self, report: MoveInfo) -> None:
        """Log a finished update, and keep its report for the status."""
        self.reports.append(report)
        fields = {name: getattr(report, name) for name in ("stream", "version", "method", "reason")}
        rare = {name: value for name in _RARE if (value := getattr(report, name))}
        _log.info("moved", **fields, paused_s=round(report.paused_s, 3), **rare)

    async def _plan(self, load: Load, size_bytes: int) -> LoadPlan:
        """Stage the version, unless a restart or a mismatch occurred while this update waited for its lock."""
        is_outdated = not planning.is_wanted(self._state, load) if load.before else not load.path
        if is_outdated or self._state.doubters or self._state.mismatches & {"files", "source"}:
            raise PutOffError
        try:
            plan = await (self._loader.plan if load.path else self._loader.plan_without_files)(load, size_bytes)
        except (VersionRefusedError, FilesNeededError):
            async with self.checked(load):  # a sleeping engine refuses every version, and is not worth a rebuild
                raise
        if self._state.unavailable:
            async with self.checked(load):  # nor a drain
                pass
        return plan

    @contextlib.asynccontextmanager
    async def checked(self, load: Load) -> AsyncIterator[None]:
        """Hold the engine lock. Raises PutOffError unless the engine is still as it was when `load` was planned."""
        until_s = time.monotonic() + self._context.limits.stall_s
        while time.monotonic() < until_s and not self._gate.stopping:
            async with self._context.engine_lock:
                await self._monitor.poll()
                if self._state.why(Fault.DOWN, Fault.SUSPENDED) or self._gate.applied(load.stream) != load.before:
                    break
                if not planning.is_wanted(self._state, load):
                    break
                if not self._state.unavailable:
                    yield
                    return
            if load.before is None and self._state.why(Fault.UNCHECKED):
                break  # no label would show that another process answers afterwards
            await asyncio.sleep(self._context.watch_s)  # a brief fault should not cost the staging or the rebuild
        raise PutOffError

    async def _may_keep_cache(self, load: Load, plan: LoadPlan) -> bool:
        """Return whether the cached prefixes can outlive this update, if no request prevents it."""
        if self._state.streams[load.stream].hold is not None or not self.prefixes.may_carry(load.before, load.applied):
            return False
        reloads = plan.method == "full" or plan.reload or plan.check
        return not reloads or await self._context.engine.reloads_with_cache()

    @property
    def _endangers_adapters(self) -> bool:
        """Whether a request runs on an adapter's old version, which vLLM before 0.35 reads again after a reload."""
        if self._context.engine.name != "vllm" or not self._state.profile.plugin_problem:
            return False
        used = (each for request in self._gate.running for each in request.uses.items())
        return any(applied and applied.name and applied is not self._gate.applied(name) for name, applied in used)

    @contextlib.asynccontextmanager
    async def _paused(self, load: Load, plan: LoadPlan, *, may_keep: bool) -> AsyncIterator[tuple[Load, float]]:
        """Drain, close the gate and pause. Yields `load` with `idle` and `keep_cache` set, and the drain's end time."""
        gate, engine = self._gate, self._context.engine
        drain = Drain.ALL if self._quiesce or not engine.pauses else Drain.BROKEN
        # What is cached under an older version's key may come from later weights, and no label can say "9, then 5".
        is_held = self._state.streams[load.stream].hold is not None
        goes_back = load.applied.order < load.before.order if load.before else is_held
        # Nor can a label name two formats. A stream that is deleted may return in another one.
        leaves_format = load.before and load.before.format not in {"", load.applied.format}
        drain = Drain.ALL if goes_back or leaves_format or self._endangers_adapters else drain
        cut = WeightVersionMovedError(f"the engine is updating to version {load.applied.version}")
        load_s, guard = self._context.limits.load_s, partial(self.checked, load)
        gate.dispatch(events.stepped(load.stream, Event.HELD))
        async with gate.closed(
            load.stream, load.applied.order, drain, drain_s=self.drain_s, cut=cut, load_s=load_s, guard=guard
        ):
            drained_s, flush = time.monotonic(), goes_back or self._state.needs_flush(load.stream)
            keep = may_keep and not (flush or (self.prefixes.media_requests and not plan.keep_cache))
            idle = flush or drain is Drain.ALL
            async with self._pauses.for_update(idle=idle, keep_cache=keep or plan.keep_cache, flush=flush):
                try:
                    if keep and not plan.keep_cache:
                        await engine.drop_embeddings()
                except EngineRefusedError as error:
                    _log.warning("clearing all of the engine's caches", reason=str(error))
                    await self._pauses.clear_caches()
                gate.dispatch(events.stepped(load.stream, Event.PAUSED))
                yield replace(load, idle=gate.active == 0, keep_cache=keep), drained_s
            if time.monotonic() > drained_s + self._context.watch_s:
                await self._monitor.poll()  # a process that has started meanwhile confirms the resume too
        gate.dispatch(events.stepped(load.stream, Event.RESUMED))

    async def _load(
        self,
        version: VersionInfo,
        load: Load,
        plan: LoadPlan,
        lease: AsyncLease | None,
        holds: contextlib.AsyncExitStack,
    ) -> tuple[Load, LoadPlan, int, AsyncLease | None]:
        """Load until the engine confirms. Return the final load and plan, the attempts, and the lease in `holds`."""
        follower, about = self._context.followers[load.stream], {"stream": load.stream, "version": version.version}
        failure: DaemonError = EngineAnswerError("never tried")
        was_wrong = False
        for attempt, full in enumerate(LOADS, start=1):
            if attempt > 1:
                # A sample fails on all equal engines at once, so its requests would have nowhere else to go.
                if isinstance(failure, EngineGoneError | ConnectionLostError | RestartNeededError) or (
                    lease is None and follower.view.on_demand and not plan.sample
                ):
                    break  # requests are refused, and not held, until the engine, the daemon or the files are there
                self._gate.dispatch(events.stepped(load.stream, Event.RETRY))
                _log.warning("load failed", **about, attempt=attempt - 1, reason=str(failure))
            differs = isinstance(failure, FilesDifferError)
            if differs or full:  # the requests' tokens may be wrong, or the reset aborts them
                self._gate.cut_all(WeightVersionMovedError(f"loading version {version.version} failed"))
            if differs and await self._slots.finds_damage(follower, version):
                break  # the leased files are damaged or unchecked
            try:
                if attempt > 1:  # ranks may differ now, so the engine stays paused for a reload
                    plan = LoadPlan("full", f"the delta failed: {failure}") if plan.method == "delta" else plan
                    lease = lease or await self._lease_in_pause(version, plan.reason, holds)
                    load = replace(load, path=self._group.path_of(lease), keep_cache=False)
                    await self._pauses.clear_caches()  # the reload may need their memory
                if lease is not None:
                    with contextlib.suppress(*DAEMON_DOWN):
                        lease.check()
                await self._require_same_process()
                if attempt == 1 and self._gate.has_stalled:  # no poll runs in the load, which may take long
                    await self._monitor.poll()
                with _loading(plan, load):
                    if plan.method == "delta":
                        await self._loader.apply_delta(load, plan)
                    else:
                        await self._loader.reload(load, reset=full)
                await self._require_same_process()
            except asyncio.CancelledError:
                if lease is not None:
                    lease.abandon()  # the engine goes on reading
                raise
            except (EngineError, GroupNotReadyError, LocalError) as error:
                failure, was_wrong = error, was_wrong or isinstance(error, FilesDifferError)
                continue
            if plan.method == "delta" and self._gate.applied(load.stream) is None:
                failure = EngineAnswerError("the weights that the delta was applied to are no longer known")
                continue
            return load, plan, attempt, lease
        why = f"loading version {version.version} failed: {failure}"
        self._gate.dispatch(events.lost(load.stream, why, flush=was_wrong))
        raise failure

    async def _require_same_process(self) -> None:
        """Raise EngineGoneError after an unseen restart.

        vLLM's label is set separately, and a new process would accept it.
        """
        if self._gate.has_stalled and not await self._context.engine.has_kept_pause():
            raise EngineGoneError("the engine has restarted while the gateway was stalled", remedy="")

    async def _release(
        self,
        version: VersionInfo,
        plan: LoadPlan,
        lease: AsyncLease | None,
        holds: contextlib.AsyncExitStack,
        known: frozenset[str],
    ) -> tuple[frozenset[str], asyncio.Task[None] | None]:
        """Release the leases, which proves that the files did not change during the load.

        Returns the doubts that a reload has cleared, and the task that takes a calibration's lease into `holds`.
        """
        follower, doubts, leasing = self._context.followers[version.stream], None, None

        async def lease_again() -> None:
            with contextlib.suppress(*DAEMON_DOWN):  # nothing writes to the files then
                await holds.enter_async_context(self._group.holding(version))

        try:
            async with holds.pop_all():
                if plan.method != "delta":  # a silent daemon may not answer the release either, so it clears nothing
                    limit_s = GLANCE_S if follower.doubts.known() - known else _UNHEARD_S
                    doubts = await within(limit_s, self._slots.latest_doubts(follower))
                if lease and self._state.profile.calibrating:
                    leasing = asyncio.create_task(lease_again())
                    holds.push_async_callback(_end, leasing)
                    await asyncio.wait([leasing], timeout=GLANCE_S)  # or the slot could take the next version
        except (LocalError, GroupNotReadyError) as error:
            self._gate.dispatch(events.lost(version.stream, f"loading version {version.version} failed: {error}"))
            raise
        return doubts or frozenset(), leasing

    async def lease(self, version: VersionInfo, reason: str, holds: contextlib.AsyncExitStack) -> AsyncLease:
        """Lease a version into `holds`. On a host that rebuilds on demand, the status shows the wait and its reason."""
        self._gate.dispatch(events.files_needed(version.stream, reason, waits=True))
        try:
            return await holds.enter_async_context(self._group.holding(version))
        finally:
            self._gate.dispatch(events.files_needed(version.stream, reason))

    async def _lease_in_pause(self, version: VersionInfo, reason: str, holds: contextlib.AsyncExitStack) -> AsyncLease:
        """Lease the files after a delta has failed without them."""
        limit_s = self._context.limits.load_s
        try:
            with phase(
                _log.info,
                "waiting for the version's files while the engine is paused",
                quiet_s=USUALLY_BRIEF_S,
                stream=version.stream,
            ):
                async with asyncio.timeout(limit_s):
                    return await self._context.model.unless_silent(self.lease(version, reason, holds))
        except TimeoutError:
            raise GroupNotReadyError(f"its files were not ready within {limit_s:.5g} s") from None

    async def _calibrate(
        self, version: VersionInfo, holds: contextlib.AsyncExitStack, leasing: asyncio.Task[None] | None
    ) -> None:
        """Finish a large model's calibration while it serves. The weights count as unknown if that fails."""
        try:
            async with holds:
                if leasing:
                    await leasing
                if self._state.profile.calibrating:
                    doing = "checking the loaded weights while the engine serves, to prepare for deltas"
                    with phase(_log.info, doing, stream=version.stream, version=version.version):
                        await self._loader.calibrate()
            await self._loader.update_layout()
        except (EngineError, GroupNotReadyError, LocalError) as error:
            why = f"version {version.version} could not be checked after its load: {error}"
            self._gate.dispatch(events.lost(version.stream, why, flush=True))


async def _end(task: asyncio.Task[None]) -> None:
    task.cancel()
    await asyncio.gather(task, return_exceptions=True)


def _loading(plan: LoadPlan, load: Load) -> contextlib.AbstractContextManager[None]:
    """Log a load as a phase. A delta is usually too brief for that."""
    logged = partial(phase, _log.info, stream=load.stream, version=load.applied.version)
    if plan.method == "full":
        return logged("reloading all weights", reason=plan.reason)
    if plan.check:
        reload = "a reload of some layers" if plan.sample else "a full reload"
        return logged(f"checking a delta against {reload}, so that later deltas can be trusted")
    return logged("applying a delta", quiet_s=USUALLY_BRIEF_S)
