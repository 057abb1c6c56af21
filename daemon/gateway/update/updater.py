"""Keep one engine on the latest version: assemble the parts that update and watch it, and decide what to load when.

Invariant: an answer's label names the weights that produced it. `ServingState` alone sets and withdraws labels, and
sets one only after the engine has confirmed the weights. One update runs at a time.

Tasks: `run` owns the update task, the monitor's, the watchdog's, the health probe's and, per stream, tasks that poll
the group for doubts, verify the engine and await the next delta. All share one event loop with the request handlers.

Locking: whoever changes, polls or verifies the engine holds the engine lock, `UpdateContext.lock`. The order is leases,
engine lock, closed gate. Where a lease is taken under the lock instead, the wait for it has a time limit. So has the
verifier's wait for the lock, because its lease may keep the next version out of the slot.
Proxied requests never take the lock.

A delta that needs no files takes no lease, so it does not wait until the daemon has written and hashed the version.
On a host that rebuilds on demand, a lease can cost a pass over the whole model. There, updates are relative deltas, and
an update that takes a lease names its reason. It waits for the rebuild without the engine lock or a time limit.
If a daemon later finds wrong bytes that the weights may descend from, they are reloaded (see `doubt_tracker`).
"""

from __future__ import annotations

import asyncio
import contextlib
from typing import Final

import structlog

from ...client.errors import LocalError
from ...client.schemas import VersionInfo
from ..admission import AdmissionGate
from ..drivers.base import Engine, EngineAsleepError, EngineError
from ..drivers.limits import Limits
from ..errors import GatewayStoppingError, GroupNotReadyError, GroupRefusedError
from ..version_policy import Order, next_version
from .attempts import Attempts
from .checks.engine_health import EngineHealth
from .checks.monitor import EngineMonitor
from .checks.slot_health import SlotHealth
from .checks.sum_health import SumHealth
from .checks.verifier import Verifier
from .checks.watchdog import Watchdog
from .context import UpdateContext
from .follower import Follower
from .group_lease import Group
from .loader import CHECK_REASON, Loader, VersionRefusedError, WeightsDifferError
from .pause import PauseControl
from .serving import ServingState
from .state_machine import Event, State
from .switch import VersionSwitch

_log: Final = structlog.get_logger(__name__)

WATCH_S: Final = 1.0
"""How often an engine is asked what it holds. A restart takes longer, so none goes unnoticed."""
_FIRST_LOOK_S: Final = 5.0


class Updater:
    """Schedules one engine's updates. Set `serving.followers`, then start `run`."""

    context: UpdateContext
    limits: Limits
    serving: ServingState
    attempts: Attempts
    pauses: PauseControl
    slots: SlotHealth
    sums: SumHealth
    monitor: EngineMonitor
    health: EngineHealth
    switch: VersionSwitch
    verifier: Verifier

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
        self.loader = loader or Loader(engine)
        self.limits = getattr(engine, "limits", None) or Limits()  # a driver that was written for a release has none
        self.context = context = UpdateContext(engine, gate, group, self.loader, watch_s, limits=self.limits)
        self.serving = serving = ServingState(gate, engine.name)
        self.attempts = Attempts()
        self.pauses = PauseControl(context)
        self.slots = SlotHealth(context, serving)
        self.sums = SumHealth(self.loader, serving)
        self.monitor = EngineMonitor(context, serving, self.pauses, self.slots, self.attempts)
        self.health = EngineHealth(context, serving, self.pauses)
        self.switch = VersionSwitch(
            context, serving, self.pauses, self.slots, self.monitor, quiesce=quiesce, drain_s=drain_s
        )
        self.verifier = Verifier(context, serving, self.slots, self.monitor, verify_period_s, self.sums)
        self._gate = gate
        self._not_held = ""
        """The last manifest that another host of the engine refused to hold. Its files may have passed that version."""
        self._failed_stops = 0
        """How many stops for an absolute delta have ended in a full load since the last delta."""
        self._loads_without_stop = 0
        """How many full loads of the latest version come before the next such stop."""

    async def run(self) -> None:
        """Watch and update the engine until cancelled. An engine that this gateway has paused is then resumed."""
        with contextlib.suppress(TimeoutError):  # without the daemon's versions, the engine could not be adopted
            async with asyncio.timeout(_FIRST_LOOK_S):
                for follower in self.serving.followers:
                    with contextlib.suppress(LocalError):
                        await follower.look()
        try:
            async with asyncio.TaskGroup() as tasks:
                tasks.create_task(self.monitor.run())
                tasks.create_task(self.health.run())
                tasks.create_task(Watchdog(self.context, self.serving, self.monitor).run())
                tasks.create_task(self._drive())
                for follower in self.serving.followers:
                    if self.context.group.has_members:
                        tasks.create_task(self.slots.watch(follower))
                    if not follower.target.adapter:
                        tasks.create_task(self.verifier.run(follower))
                        tasks.create_task(self._await_deltas(follower))
        finally:
            await self.pauses.resume_at_exit()

    async def _await_deltas(self, follower: Follower) -> None:
        """Keep a request for the next delta pending, which makes the daemon prepare it before anything else."""
        while True:
            self.serving.moved.clear()
            applied = self._gate.applied(follower.target.stream)
            skips_files = self.sums.in_use(follower) if follower.on_demand else self.loader.may_skip_files
            if applied is None or not skips_files or await follower.await_delta(applied):
                await self.serving.moved.wait()

    async def _drive(self) -> None:
        while True:
            if not self._gate.all_applied():
                await self.monitor.look()  # the engine may have the weights already
            await self._step()
            await self._rest()

    async def _rest(self) -> None:
        """Wait for news, for a request that wants other weights, or for the next poll."""
        waits = [asyncio.ensure_future(event.wait()) for event in (self.serving.news, self._gate.wanted)]
        try:
            await asyncio.wait(waits, timeout=self.context.watch_s, return_when=asyncio.FIRST_COMPLETED)
        finally:
            for wait in waits:
                wait.cancel()
        self.serving.news.clear()
        self._gate.wanted.clear()

    async def _step(self) -> None:
        """Update every stream that has a version to load, unless the engine is unavailable or a retry is not due."""
        followers, machine = self.serving.followers, self.context.machine
        plans = [(follower, version) for follower in followers if (version := self._next(follower)) is not None]
        ready = not (self.serving.engine_failure or self._gate.stopping) and self.attempts.due
        if not plans or not ready:
            ahead = plans or any(self._is_behind(follower) for follower in followers)
            machine.take(Event.ANNOUNCED if ahead else Event.GONE)
            return
        for follower, version in plans:
            machine.take(Event.COMMITTED)
            await self._try(follower, version)

    def _next(self, follower: Follower) -> VersionInfo | None:
        """Return the version that a stream loads next, among those that this host holds."""
        if not self.context.engine.loads:
            return None
        stream, refused = follower.target.stream, self.attempts.refused
        applied = self._gate.applied(stream)
        known = [*follower.held, follower.ahead] if applied and follower.ahead else follower.held
        usable: list[Order] = [(each.epoch, each.version) for each in known if each.manifest not in refused]
        order = next_version(None if applied is None else applied.order, usable, self._gate.waiting(stream))
        return None if order is None else follower.find(order) or follower.ahead

    def _tell_loader(self) -> None:
        """Have the next load prepare the workers for relative deltas, if the model's files are rebuilt on demand."""
        self.loader.on_demand = any(each.on_demand for each in self.serving.followers if not each.target.adapter)

    def _is_behind(self, follower: Follower) -> bool:
        applied = self._gate.applied(follower.target.stream)
        return follower.head is not None and (applied is None or follower.head > applied.order)

    async def _try(self, follower: Follower, version: VersionInfo) -> None:
        """Attempt one update, and record how it ended."""
        self.attempts.target = version
        self._tell_loader()
        try:
            if not follower.target.adapter:
                await self.slots.repair_if_suspect(version)
            is_absolute = not self.sums.in_use(follower)
            newest, version = version, await self._first_stop(follower, version)
            switch = self._switch_relative if follower.on_demand else self._switch_without_files
            if not await switch(follower, version):
                can_hold = (version.path or version.on_demand) and version.manifest != self._not_held
                if not (can_hold and (is_absolute or self.switch.files_reason == CHECK_REASON)):
                    version = newest  # a full load may follow, which gains nothing from a stop on the way
                if version.path is None and not version.on_demand:
                    follower.ahead = None  # its commit brings it up again
                    return
                async with self.switch.rebuilt(follower, version), self.verifier.after_update(follower, version):
                    if not await self.switch.to(follower, version, relative=self.sums.in_use(follower)):
                        return  # the next attempt has the slots hashed
            self._judge_stop(was_stop=is_absolute and version is not newest)
        except GatewayStoppingError:
            self.context.machine.take(Event.ABANDONED)
        except EngineAsleepError as error:
            self.serving.set_engine_failure(str(error))
        except WeightsDifferError as error:
            self.sums.mismatch("delta", error.args[0])
        except VersionRefusedError as error:
            self.attempts.refuse(version, error)
        except (EngineError, GroupNotReadyError, LocalError) as error:
            if isinstance(error, GroupRefusedError):
                self._not_held = version.manifest
            self.attempts.failed(version, error, back_off=self.context.machine.state is State.ERROR)
        else:
            self.attempts.succeeded()
            if self.loader.layout_due:
                async with self.context.lock:
                    await self.loader.update_layout()

    async def _first_stop(self, follower: Follower, version: VersionInfo) -> VersionInfo:
        """Return the version to load next. An engine that is far behind takes its deltas in stages."""
        applied = self._gate.applied(version.stream)
        if applied is None or follower.target.adapter or self.loader.mode == "full" or self.loader.plugin_problem:
            return version
        if self.sums.in_use(follower):
            stop = await follower.first_stop(applied, version)
        else:
            stop = version if self._loads_without_stop else follower.logged_stop(applied, version)
        return version if stop.manifest in self.attempts.refused else stop

    def _judge_stop(self, *, was_stop: bool) -> None:
        """Stop less and less often on the way while the engine loads every version in full."""
        if not self.switch.reports or (method := self.switch.reports[-1].method) == "adapter":
            return
        if method == "delta":
            self._failed_stops = self._loads_without_stop = 0
        elif was_stop:
            self._loads_without_stop = 2**self._failed_stops
            self._failed_stops += 1
        else:
            self._loads_without_stop = max(self._loads_without_stop - 1, 0)

    async def _switch_relative(self, follower: Follower, version: VersionInfo) -> bool:
        """Update by a relative delta. Returns False if the files are needed, and records why."""
        if follower.target.adapter:
            reason = "an adapter is loaded from its files"
        elif (applied := self._gate.applied(version.stream)) is None:
            reason = self.serving.lost_cause or "the engine holds no known version"
        else:
            if self.sums.problem() and self.sums.problem() == self.switch.files_reason:
                remedy = 'if this lasts, set storage.rebuild = "each_step"'
                _log.warning("every update rebuilds the files", reason=self.sums.problem(), remedy=remedy)
            reason = self.sums.problem() or await follower.delta_problem(applied, version)
        if not reason:
            self.switch.files_reason = ""
            await self.context.group.until_committed(version)  # or one late host would have all rebuild their files
            if await self.switch.to(follower, version, leased=False, relative=True):
                self.sums.passed("delta")
                return True
            lost = self._gate.applied(version.stream) is None
            reason = (self.serving.lost_cause if lost else self.loader.files_reason) or "the engine's weights changed"
        self.switch.files_reason = reason
        return False

    async def _switch_without_files(self, follower: Follower, version: VersionInfo) -> bool:
        """Update by the delta alone if the files are not ready to be read. Returns False if they are needed."""
        applied = self._gate.applied(version.stream)
        if applied is None or version.proven or follower.target.adapter:
            return False
        if not self.loader.may_skip_files or self.verifier.starved:
            return False
        return await follower.delta_suffices(applied, version) and await self.switch.to(follower, version, leased=False)
