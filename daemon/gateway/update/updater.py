"""Update the engine to the latest version, and monitor which version it holds.

An update leases the version on every host, stages the delta, drains conflicting requests, pauses the engine, loads,
checks and resumes. The served version changes only after the check. A failed delta or load is followed by a full
reload, then by one that also aborts requests. If that fails too, requests are refused until a later retry succeeds.

A delta that needs no files takes no lease, so it does not wait until the daemon has written and hashed the version.
If a daemon later finds wrong bytes that the weights may descend from, they are reloaded (see `doubt_tracker`).
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Final

import structlog

from ...client.aio_client import AsyncLease
from ...client.errors import ForbiddenError, LocalError, UnknownVersionError
from ...client.schemas import VersionInfo
from ...engines.plugin_protocol import DIFFERS, Reply
from ...errors import DaemonError
from ..admission import AdmissionGate, Drain
from ..drivers.base import (
    Condition,
    Engine,
    EngineAnswerError,
    EngineAsleepError,
    EngineError,
    EngineGoneError,
    EngineRefusedError,
    Load,
    Running,
)
from ..errors import EngineUnavailableError, GatewayStoppingError, GroupNotReadyError, WeightVersionMovedError
from ..version_policy import Applied, Order, next_version
from .follower import Follower, Target
from .group_lease import DAEMON_DOWN, Group
from .loader import Loader, Plan, VersionRefusedError
from .state_machine import MOVING, Event, Machine, State
from .verifier import Verifier

_log: Final = structlog.get_logger(__name__)

LOADS: Final = (False, False, True)
"""Is the attempt a full one: a failed load is retried as it was, then done in full."""
RESUMES: Final = 3
WATCH_S: Final = 1.0
"""How often an engine is asked what it holds. One that was started anew takes longer than that to answer."""
RETRY_S: Final = 1.0
MAX_RETRY_S: Final = 60.0
_FIRST_LOOK_S: Final = 5.0
_LAST_RESUME_S: Final = 1.5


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


class Updater:
    """Runs one engine's updates, one at a time. `run` is its task; followers call `wake` on changes."""

    def __init__(
        self,
        engine: Engine,
        gate: AdmissionGate,
        group: Group,
        *,
        quiesce: bool,
        drain_s: float,
        watch_s: float = WATCH_S,
        loader: Loader | None = None,
        verify_period_s: float = 0.0,
    ) -> None:
        self.machine = Machine()
        self.target: VersionInfo | None = None
        """The version that is moved to, or tried."""
        self.failure = ""
        """Why the last update failed, until one succeeds."""
        self.engine_failure = "the engine has not been checked yet"
        """Why the engine does not answer, or ""."""
        self.moves: list[UpdateReport] = []
        """The last ones, newest last."""
        self.stale_modules: list[str] = []
        """Modules that patching left different from a full reload. Their weights are reloaded instead."""
        self.followers: Sequence[Follower] = ()
        self.loader = loader or Loader(engine)
        self._engine = engine
        self._gate = gate
        self._group = group
        self._quiesce = quiesce
        self._drain_s = drain_s
        self._watch_s = watch_s
        self._news = asyncio.Event()
        self._suspicion = asyncio.Event()
        self._moved = asyncio.Event()
        self._busy = asyncio.Lock()
        """Held while the engine is moved, or asked what it holds: the two must not see each other half done."""
        self.verifier = Verifier(self.loader, gate, group, self._busy, self._mismatch, verify_period_s)
        self._doubts_slot = False
        """The engine differs from the slot, and either may be the one that is damaged."""
        self._lost = ""
        self._suspended = False
        """Somebody else has paused the engine or put it to sleep, and only they may end that."""
        self._frozen: Callable[[], Awaitable[None]] | None = None
        """Pauses the engine as the trainer asked, until the trainer resumes it."""
        self._owes_resume = False
        """The last pause failed, and may have taken effect all the same."""
        self._paths: dict[str, str | None] = {}
        """The path that the engine should report: that of its last full load."""
        self._refused: dict[str, str] = {}
        """Manifests that the engine cannot load, with the cause. They are tried again after it restarts."""
        self._retry_at_s = 0.0
        self._retry_s = RETRY_S
        self._inherited = False
        """Whether a pause that an earlier gateway may have left behind has been ended."""
        group.on_voided = self._voided
        gate.block(self.engine_failure)

    def wake(self) -> None:
        """There is news of versions."""
        self._check_doubts()
        self._news.set()
        self._gate.changed()  # heads decide how long requests wait

    def refusal(self, follower: Follower) -> str:
        """Return why the newest version of a stream on this host was refused, or ""."""
        newest = max(follower.held, key=lambda each: (each.epoch, each.version), default=None)
        return "" if newest is None else self._refused.get(newest.manifest, "")

    async def freeze(self, *, retract: bool) -> None:
        """Stop the running requests until `thaw`. With `retract`, they lose their KV cache. Raises EngineError.

        Updates go on, and leave the engine paused. Requests that an update has to drain run to their end first.
        """
        async with self._busy:
            self._frozen = self._engine.retract if retract else partial(self._engine.pause, idle=False, keep_cache=True)
            await self._frozen()

    async def thaw(self) -> None:
        """End a freeze. Raises EngineError."""
        if self._frozen is not None:
            async with self._busy:
                await self._engine.resume()
                self._frozen = None

    # -- the loop -------------------------------------------------------------------------------------------

    async def run(self) -> None:
        """Watch and move until cancelled. An engine that this gateway has paused is then resumed."""
        with contextlib.suppress(TimeoutError):  # without the daemon's versions, the engine could not be adopted
            async with asyncio.timeout(_FIRST_LOOK_S):
                for follower in self.followers:
                    with contextlib.suppress(LocalError):
                        await follower.look()
        try:
            await self._run()
        finally:
            if self._frozen or self._owes_resume or self.machine.state in {State.LOADING, State.RESUMING}:
                try:
                    await asyncio.wait_for(self._engine.resume(), _LAST_RESUME_S)
                except (EngineError, TimeoutError) as error:
                    _log.warning("resume not confirmed", reason=str(error) or "the engine is busy")

    async def _run(self) -> None:
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._watch())
            tasks.create_task(self._drive())
            for follower in self.followers:
                if self._group.has_members:
                    tasks.create_task(self._watch_group(follower))
                if not follower.target.adapter:
                    tasks.create_task(self.verifier.run(follower))
                    tasks.create_task(self._await_deltas(follower))

    async def _await_deltas(self, follower: Follower) -> None:
        """Keep a request for the next delta pending, which makes the daemon prepare it before anything else."""
        while True:
            self._moved.clear()
            applied = self._gate.applied(follower.target.stream)
            if applied is None or not self.loader.may_skip_files or await follower.await_delta(applied):
                await self._moved.wait()

    async def _watch(self) -> None:
        while True:
            await self.look()
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(self._watch_s):
                    await self._suspicion.wait()
            self._suspicion.clear()

    async def _drive(self) -> None:
        while True:
            if not self._gate.all_applied():
                await self.look()  # it may have the weights already
            await self._step()
            await self._rest()

    async def _rest(self) -> None:
        """Until there is news, somebody wants other weights, or it is time to try again."""
        waits = [asyncio.ensure_future(event.wait()) for event in (self._news, self._gate.wanted)]
        try:
            await asyncio.wait(waits, timeout=self._watch_s, return_when=asyncio.FIRST_COMPLETED)
        finally:
            for wait in waits:
                wait.cancel()
        self._news.clear()
        self._gate.wanted.clear()

    async def _step(self) -> None:
        """Move every stream that has something to move to, when it is time."""
        plans = [(follower, version) for follower in self.followers if (version := self._next(follower)) is not None]
        ready = not (self.engine_failure or self._gate.stopping) and time.monotonic() >= self._retry_at_s
        if not plans or not ready:
            ahead = plans or any(self._is_behind(follower) for follower in self.followers)
            self.machine.take(Event.ANNOUNCED if ahead else Event.GONE)
            return
        for follower, version in plans:
            self.machine.take(Event.COMMITTED)
            await self._try(follower, version)

    def _next(self, follower: Follower) -> VersionInfo | None:
        """What a stream moves to next, of what this host holds."""
        if not self._engine.loads:
            return None
        stream = follower.target.stream
        applied = self._gate.applied(stream)
        known = [*follower.held, follower.ahead] if applied and follower.ahead else follower.held
        usable: list[Order] = [(each.epoch, each.version) for each in known if each.manifest not in self._refused]
        order = next_version(None if applied is None else applied.order, usable, self._gate.waiting(stream))
        return None if order is None else follower.find(order) or follower.ahead

    def _is_behind(self, follower: Follower) -> bool:
        applied = self._gate.applied(follower.target.stream)
        return follower.head is not None and (applied is None or follower.head > applied.order)

    # -- watching -------------------------------------------------------------------------------------------

    async def look(self) -> None:
        """Ask the engine what it holds, and forget what it does not hold any more."""
        async with self._busy:
            await self._look(adopt=True)

    async def _look(self, *, adopt: bool) -> None:
        before = self.engine_failure
        try:
            running = await self._engine.running()
            base = next((each for each in self.followers if not each.target.adapter and self._engine.loads), None)
            if base:
                self._compare(base, running)
            await self._check_condition()
            self.engine_failure = ""
            if adopt and base and not self._gate.applied(base.target.stream):
                await self._adopt(base, running)
            await self._compare_adapters()
        except EngineError as error:
            self.engine_failure = str(error)
        self._settle()
        if before != self.engine_failure:
            self._refused.clear()
            self._news.set()

    @contextlib.asynccontextmanager
    async def _closed(self, version: VersionInfo, drain: Drain) -> AsyncIterator[None]:
        """Drain, and close the gate. Requests enter meanwhile, so the engine is watched under the caller's lock."""

        async def watch() -> None:
            while True:
                await asyncio.sleep(self._watch_s)
                await self._look(adopt=False)

        cut = WeightVersionMovedError(f"the engine is updating to version {version.version}; retry")
        order, watching = _identity(version).order, asyncio.create_task(watch())
        try:
            async with self._gate.closed(version.stream, order, drain, drain_s=self._drain_s, cut=cut):
                watching.cancel()
                yield
        finally:
            watching.cancel()

    def _compare(self, follower: Follower, running: Running) -> None:
        stream = follower.target.stream
        applied = self._gate.applied(stream)
        if applied is None:
            return
        path = self._paths[stream]
        if running.label != str(applied.version) or running.path not in {None, path}:
            # It was started anew, or somebody else moved it. Its adapters are gone with the weights.
            self._refused.clear()
            self._lose(f"the engine reports version {running.label!r}, not {applied.version}")

    async def _check_condition(self) -> None:
        """Forget weights that the workers no longer hold. Raises EngineAsleepError if the engine must be left alone.

        A pause counts only while a version is served. Otherwise it is the remainder of an interrupted update.
        """
        ask = getattr(self._engine, "condition", None)  # a driver that was written for 0.1.0 has none
        condition: Condition = (ask and await ask()) or Condition()
        if self._frozen is not None:
            condition = replace(condition, paused=False)
        if condition.paused and self._owes_resume and not condition.asleep:
            await self._engine.resume()
            condition, self._owes_resume = replace(condition, paused=False), False
        self.verifier.workers = condition.workers
        self.stale_modules = sorted({name for worker in condition.workers for name in worker.stale})
        served = {
            each.target: applied for each in self.followers if (applied := self._gate.applied(each.target.stream))
        }
        self._suspended = condition.asleep or (condition.paused and (self._suspended or bool(served)))
        for target, applied in served.items():
            if not condition.workers and self._suspended:
                self._forget(
                    target, "the engine was suspended, and only the plugin can tell whether it kept its weights"
                )
            elif not target.adapter and any(worker.manifest != applied.manifest for worker in condition.workers):
                self._lose(f"the engine has discarded or replaced version {applied.version}")
        if self._suspended:
            raise EngineAsleepError(
                f"{self._engine.name} is {'asleep' if condition.asleep else 'paused'}; updates wait"
            )

    async def _compare_adapters(self) -> None:
        """Notice a restart by the adapters' paths, if there is no version of the base model to notice it by."""
        targets = [each.target for each in self.followers if self._gate.applied(each.target.stream)]
        if not all(target.adapter for target in targets):
            return
        for target in targets:
            if (path := await self._engine.adapter_path(target.adapter)) != self._paths[target.stream]:
                self._forget(target, f"the engine has adapter {target.adapter} from {path}")

    async def _adopt(self, follower: Follower, running: Running) -> None:
        """Adopt an engine that an earlier gateway updated, if the plugin or the path confirms its label."""
        if self._lost or self.machine.state is State.ERROR:
            return
        for known in follower.known:
            if str(known.version) != running.label:
                continue
            confirmed = await self.loader.holds(known.manifest)
            if confirmed or (confirmed is None and known.path is not None and known.path == running.path):
                await self._engine.resume()  # that gateway may have been killed during the pause
                await self._flush_inherited()
                await self._ask_group(follower)
                self._applied(follower, known, (await self._engine.running()).path, frozenset())
                return
        if not self._inherited and (running.label or "").isdecimal():
            await self._engine.resume()  # or the reload would wait for requests that cannot end
            self._inherited = True

    async def _flush_inherited(self) -> None:
        """Drop what an earlier gateway let the engine cache without a version key, so that no update has to drain."""
        self._gate.unsalted = self._gate.active > 0
        if self._gate.unsalted:
            return
        try:
            await self._engine.flush()
        except EngineError as error:
            self._gate.unsalted = True
            if not isinstance(error, EngineRefusedError):  # SGLang refuses while it has requests
                raise

    async def verify(self, stream: str) -> tuple[int, list[Reply]]:
        """Compare all of the engine's parameters with its version, and schedule a full reload if they differ.

        Returns the version and each worker's result. Raises EngineUnavailableError if they cannot be compared.
        """
        follower = next((each for each in self.followers if each.target.stream == stream), None)
        if follower is None:
            raise EngineUnavailableError("cannot verify: the gateway follows no stream of the model's weights")
        return await self.verifier.verify(follower)

    def _mismatch(self, why: str) -> None:
        self._doubts_slot = True
        self._distrust(self._model().target, why)

    def _model(self) -> Follower:
        return next(each for each in self.followers if not each.target.adapter)

    def _voided(self, stream: str, version: int) -> None:
        """Forget a version whose lease turns out to have been voided while the daemon could not be asked."""
        for follower in self.followers:
            if follower.target.stream == stream and self._gate.applied(stream):
                self._distrust(follower.target, f"the files of version {version} changed while they were read")

    def _check_doubts(self) -> None:
        """Forget weights that may descend from bytes that a daemon has found wrong."""
        for follower in self.followers:
            applied = self._gate.applied(follower.target.stream)
            if applied is not None and (doubt := follower.doubts.against(applied)):
                self._distrust(follower.target, f"version {applied.version} is in doubt: {doubt.reason}")

    async def _watch_group(self, follower: Follower) -> None:
        while True:
            await self._ask_group(follower)
            await asyncio.sleep(self._watch_s)

    async def _ask_group(self, follower: Follower) -> None:
        for member, doubts in (await self._group.doubts(follower.target.stream)).items():
            follower.doubts.heard(member, doubts)
        self._check_doubts()

    async def _latest_doubts(self, follower: Follower) -> frozenset[str]:
        """Return all doubts so far. If a lease that is held now is released in good order, they do not concern it."""
        with contextlib.suppress(LocalError):  # a doubt that is missed here costs another reload
            await follower.look()
        await self._ask_group(follower)
        return follower.doubts.known()

    def _distrust(self, target: Target, why: str) -> None:
        """Forget weights that may be wrong, and have the prefixes flushed that were cached under their version."""
        self._gate.unsalted = True
        self._forget(target, why)
        self._news.set()

    def mistrust(self, why: str) -> None:
        """Refuse requests until the engine has been checked again, after a wrong label or a broken connection."""
        if self.machine.state not in MOVING:
            self.engine_failure = why
            self._settle()
            self._suspicion.set()

    def _applied(self, follower: Follower, version: VersionInfo, path: str | None, doubts: frozenset[str]) -> None:
        """Move the label, because the engine has these weights. They were loaded after the `doubts` with these IDs."""
        self._paths[version.stream] = path
        follower.doubts.clear(doubts)
        self._gate.apply(version.stream, _identity(version))
        self._check_doubts()
        self._moved.set()

    def _forget(self, target: Target, why: str) -> None:
        """What the engine holds of one stream is not known. Without the model's own weights it serves nothing."""
        if target.adapter:
            _log.warning("adapter unknown", adapter=target.adapter, reason=why)
            self._gate.forget(target.stream)
            running = [each for each in self._gate.running if each.stream == target.stream]
            self._gate.cut(running, EngineUnavailableError(why))
        else:
            self._lose(why)

    def _lose(self, why: str) -> None:
        """Stop serving, because the engine's weights are unknown."""
        _log.warning("weights unknown", engine=self._engine.name, reason=why)
        self._lost = f"{why}; requests are refused until the weights are reloaded"
        self._settle()
        self._gate.forget(*(follower.target.stream for follower in self.followers))
        self._gate.cut_all(EngineUnavailableError(why))

    def _settle(self) -> None:
        """Let requests in, or say why not."""
        unavailable = self.engine_failure and f"the engine is not available: {self.engine_failure}"
        why = (self._suspended and unavailable) or self._lost or unavailable
        if why != self._gate.blocked:
            _log.info("not serving" if why else "serving", **({"reason": why} if why else {}))
            self._gate.block(why)

    # -- moving ---------------------------------------------------------------------------------------------

    async def _try(self, follower: Follower, version: VersionInfo) -> None:
        """One move, with its failure kept."""
        self.target = version
        try:
            if self._doubts_slot and not follower.target.adapter:
                await self._group.repair(version)
                self._doubts_slot = False
            if not await self._move_without_files(follower, version):
                if version.path is None:
                    follower.ahead = None  # its commit brings it up again
                    return
                async with self.verifier.after_update(follower, version):
                    await self._move(follower, version)
        except GatewayStoppingError:
            self.machine.take(Event.ABANDONED)
        except EngineAsleepError as error:
            self.engine_failure = str(error)
            self._settle()
        except VersionRefusedError as error:
            self.failure = str(error)
            self._refused[version.manifest] = self.failure
            _log.error("version refused", stream=version.stream, version=version.version, reason=self.failure)
        except (EngineError, GroupNotReadyError, LocalError) as error:
            repeated, self.failure = self.failure == str(error), str(error)
            if isinstance(error, UnknownVersionError):
                return  # a newer version overwrote it, and should not wait for a retry delay
            self._retry_at_s = time.monotonic() + self._retry_s
            if self.machine.state is State.ERROR:
                self._retry_s = min(2 * self._retry_s, MAX_RETRY_S)
            if self.machine.state is State.ERROR or not repeated:
                _log.warning("update failed", stream=version.stream, version=version.version, reason=self.failure)
        else:
            self.failure, self._retry_s = "", RETRY_S
            self.target = None

    async def _move_without_files(self, follower: Follower, version: VersionInfo) -> bool:
        """Update by the delta alone if the files are not ready to be read. Returns False if they are needed."""
        applied = self._gate.applied(version.stream)
        if applied is None or version.proven or follower.target.adapter:
            return False
        if not self.loader.may_skip_files or self.verifier.starved:
            return False
        return await follower.delta_suffices(applied, version) and await self._move(follower, version, leased=False)

    async def _move(self, follower: Follower, version: VersionInfo, *, leased: bool = True) -> bool:
        began_s, target = time.monotonic(), follower.target
        async with contextlib.AsyncExitStack() as holds:
            lease = await holds.enter_async_context(self._group.holding(version)) if leased else None
            async with self._busy:
                held_s = time.monotonic()
                before = self._gate.applied(version.stream)
                load = Load(
                    version.stream, str(lease.path) if lease else "", _identity(version), before, target.adapter
                )
                if lease is None and before is None:
                    return False
                doubts, cleared = follower.doubts.known(), follower.doubts.cleared(before) if before else ()
                try:
                    plan = await (self.loader.plan if lease else self.loader.plan_without_files)(
                        load, version.size_bytes, cleared
                    )
                except VersionRefusedError:
                    await self._check_condition()  # a sleeping engine refuses every version
                    raise
                await self._check_condition()  # after staging, which can take minutes
                if plan is None:
                    return False
                prepared_s = time.monotonic()
                drain = self._drain(target)
                if self._frozen is not None and self._gate.must_drain(version.stream, load.applied.order, drain):
                    await self._engine.resume()  # frozen requests would never end
                self.machine.take(Event.HELD)
                async with self._closed(version, drain):
                    drained_s = time.monotonic()
                    load = replace(load, idle=self._gate.active == 0)
                    long_drain = drained_s - prepared_s > WATCH_S
                    idle = drain is Drain.ALL or self._gate.unsalted
                    await self._pause(idle=idle, keep_cache=plan.keep_cache, look=long_drain)
                    plan, loads, lease, later = await self._load(follower, version, load, plan, lease, holds)
                    self._lost = self._lost if target.adapter else ""
                    path = str(lease.path) if lease and plan.method != "delta" else self._paths[version.stream]
                    self._applied(follower, version, path, doubts | later)
                    await self._resume(version)
                    self._settle()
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
                )
                self._record(report)
                if self.loader.calibrating:
                    await self._calibrate(version)
        return True

    async def _calibrate(self, version: VersionInfo) -> None:
        """Finish a large model's calibration while it serves. The weights count as unknown if that fails."""
        try:
            async with contextlib.AsyncExitStack() as holds:
                with contextlib.suppress(*DAEMON_DOWN):  # nothing writes to the files then
                    await holds.enter_async_context(self._group.holding(version))
                await self.loader.calibrate()
        except (EngineError, GroupNotReadyError, LocalError) as error:
            self._lose(f"version {version.version} could not be checked after its load: {error}")
            self._news.set()

    def _record(self, report: UpdateReport) -> None:
        self.moves = [*self.moves[-15:], report]
        _log.info(
            "moved",
            stream=report.stream,
            version=report.version,
            method=report.method,
            reason=report.reason,
            paused_s=round(report.paused_s, 3),
        )

    def _drain(self, target: Target) -> Drain:
        if self._gate.unsalted:
            return Drain.ALL  # the cache can only be flushed when the engine is idle
        if target.adapter:
            return Drain.STREAM  # the adapter is unloaded first
        return Drain.ALL if self._quiesce or not self._engine.pauses else Drain.BROKEN

    async def _pause(self, *, idle: bool, keep_cache: bool, look: bool) -> None:
        """Pause the engine. On failure it keeps serving its current weights. `look`: it may have fallen asleep."""
        try:
            if look:
                await self._check_condition()
        except EngineError:
            self.machine.take(Event.FAILED)
            raise
        try:
            if self._gate.unsalted:
                await self._engine.flush()
                self._gate.unsalted = False
            self._owes_resume = True
            await self._engine.pause(idle=idle, keep_cache=keep_cache)
        except EngineError:
            self.machine.take(Event.FAILED)
            self._owes_resume = True
            with contextlib.suppress(EngineError):  # the first error is the one to tell
                await self._engine.resume()
            raise
        self._owes_resume = False
        self.machine.take(Event.PAUSED)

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
            if attempt > 1:
                self.machine.take(Event.RETRY)
                _log.warning("load failed", version=load.applied.version, attempt=attempt - 1, reason=str(failure))
            if DIFFERS in str(failure) and await self._finds_damage(follower, version):
                break  # the leased files are damaged or unchecked
            if full:  # it ends what is in the engine, and no half an answer goes out as a whole one
                self._gate.cut_all(WeightVersionMovedError(f"loading version {load.applied.version} failed; retry"))
            try:
                if lease is None and attempt > 1:
                    lease = await holds.enter_async_context(self._group.holding(version))
                    load = replace(load, path=str(lease.path))
                if lease is not None:
                    with contextlib.suppress(*DAEMON_DOWN):
                        lease.check()
                if plan.method != "delta":
                    await self.loader.reload(load, reset=full)
                elif attempt == 1:
                    await self._apply_delta(load, plan)
                else:  # some ranks may have applied it, so the engine stays paused until all have reloaded
                    plan = Plan("full", f"the delta failed: {failure}")
                    await self._engine.pause(idle=False)
                    await self.loader.reload(load, reset=full)
            except asyncio.CancelledError:
                if lease is not None:
                    lease.abandon()  # the engine goes on reading
                raise
            except EngineGoneError as error:
                failure = error
                break  # there is nobody to load anything into
            except (EngineError, GroupNotReadyError, LocalError) as error:
                failure = error
            else:
                doubts = frozenset() if plan.method == "delta" else await self._latest_doubts(follower)
                try:
                    await holds.aclose()
                except (LocalError, GroupNotReadyError) as error:
                    failure = error
                    break  # the bytes may have changed while they were read
                self.machine.take(Event.CONFIRMED)
                return plan, attempt, lease, doubts
        await self._give_up(follower.target, load, failure)
        raise failure

    async def _finds_damage(self, follower: Follower, version: VersionInfo) -> bool:
        """Have the slots hashed, so that a reload does not copy damage from them. Return whether it still might."""
        before = follower.doubts.known()
        try:
            await self._group.repair(version)
        except (GroupNotReadyError, LocalError) as error:
            _log.warning("slots not hashed before the reload", version=version.version, reason=str(error))
            if not isinstance(error, ForbiddenError):  # without the permission, no later try would do better
                self._doubts_slot = True
                return True
        return bool(await self._latest_doubts(follower) - before)

    async def _apply_delta(self, load: Load, plan: Plan) -> None:
        await self.loader.apply_delta(load, plan)
        if self._gate.applied(load.stream) is None:
            raise EngineAnswerError("the weights that it was applied to are no longer known")

    async def _give_up(self, target: Target, load: Load, failure: DaemonError) -> None:
        self.machine.take(Event.FAILED)
        self._forget(target, f"loading version {load.applied.version} failed: {failure}")
        with contextlib.suppress(EngineError):  # so that it can end what was in it
            await self._engine.resume()

    async def _resume(self, version: VersionInfo) -> None:
        for left in reversed(range(RESUMES)):
            try:
                await (self._frozen or self._engine.resume)()
            except EngineError:
                if not left:
                    self.machine.take(Event.FAILED)
                    self._lose(f"the engine did not resume with version {version.version}")
                    raise
            else:
                self.machine.take(Event.RESUMED)
                return


def _identity(version: VersionInfo) -> Applied:
    return Applied(version.epoch, version.version, version.manifest, version.label)
