"""Watch the engine, to notice a restart, a sleep, a load by somebody else, or a call that is never answered.

A label alone is never enough to adopt an engine. A ping changes nothing in the engine, so it may run beside an update.

A restart takes longer than the time between polls, so only a gateway that has itself stalled can miss one. It then
admits, labels and reports nothing until a poll that began afterwards has succeeded. If that poll cannot rule out a
restart, the weights count as unknown, as they do for a new gateway.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import time
from typing import Final

from ....runtime.threads import within
from ...core import events
from ...core.state import Fault
from ...drivers.base import EngineError, EngineGoneError, EngineRefusedError, PluginEngine, Running
from ..context import UpdateContext
from ..pause import PauseControl
from .slot_health import SlotHealth

_PINGS: Final = 10
"""The number of pings within one stall limit."""
_REST: Final = 2
"""The interval between pings of an idle engine, in stall limits per busy-waiting worker.

The default costs 0.02 cores.
"""
_CUT: Final = 0.5
"""The extra share of the stall limit that running requests get, because ending them loses their work."""
_LATE_S: Final = 1.0
"""A tick that is this late means that the gateway has stalled."""


class EngineMonitor:
    """Polls the engine, and turns its reports into events."""

    def __init__(self, context: UpdateContext, pauses: PauseControl, slots: SlotHealth) -> None:
        self._context, self._engine, self._limits = context, context.engine, context.limits
        self._gate, self._state, self._pauses, self._slots = context.gate, context.gate.state, pauses, slots
        self._missed_s = -math.inf
        """The due time of the first tick that an unresolved stall has delayed."""

    async def run(self) -> None:
        """Watch the engine until cancelled."""
        self._limits.is_watched = True
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._keep_polling())
            if isinstance(self._engine, PluginEngine):
                tasks.create_task(self._keep_pinging(self._engine))
            await self._keep_ticking()

    async def _keep_ticking(self) -> None:
        gate, watch_s, now_s = self._gate, self._context.watch_s, time.monotonic()
        try:
            while True:
                gate.watched_until_s = now_s + watch_s + _LATE_S
                await asyncio.sleep(watch_s)
                due_s, now_s, stall = now_s + watch_s, time.monotonic(), self._state.stall
                if now_s > gate.watched_until_s:
                    self._missed_s = self._missed_s if stall else due_s
                    gate.dispatch(events.stalled(now_s - due_s))
                elif stall and gate.loading and (loading_s := self._limits.loading_s):
                    # No poll runs in a load. A restart would have ended it or, if it came first, lost only the pause.
                    ran_through = now_s - loading_s < stall.since_s - _LATE_S
                    if ran_through or not self._engine.pauses:
                        gate.dispatch(events.recognized(now_s))
                self._tick()
        finally:
            gate.watched_until_s = math.inf

    def _tick(self) -> None:
        self._gate.dispatch(events.ticked(self._limits.overdue, _CUT * self._limits.stall_s))

    async def _keep_polling(self) -> None:
        while True:
            self._gate.poll_due.clear()
            await self.look()
            await within(self._context.watch_s, self._gate.poll_due.wait())

    async def _keep_pinging(self, engine: PluginEngine) -> None:
        """Reach the workers when the polls do not: without the plugin, and while the engine lock is held."""
        limits, gate, admitted, reached_s = self._limits, self._gate, 0, time.monotonic()
        while True:
            await asyncio.sleep(max(self._context.watch_s, min(limits.stall_s, limits.load_s) / _PINGS))
            is_idle = not (gate.active or gate.admitted > admitted or gate.updates or limits.overdue)
            is_polled = self._state.workers and not self._context.engine_lock.locked()
            rests = min(engine.spinners, 1 / _PINGS) if self._state.workers else engine.spinners  # outlasts a poll
            if is_polled or not is_idle or time.monotonic() >= reached_s + rests * _REST * limits.stall_s:
                admitted, reached_s = gate.admitted, time.monotonic()
                if limits.overdue or not (is_polled or limits.loading_s or Fault.DOWN in self._state.faults):
                    try:
                        await engine.ping()
                    except EngineError as error:  # a refusal is an answer too
                        if isinstance(error, EngineGoneError):  # even in an update, whose resume a new process confirms
                            gate.dispatch(events.polled(reached_s, str(error)))

    def mistrust(self, why: str) -> None:
        """Refuse requests until the engine has been checked again, after a wrong label or a broken connection."""
        self._gate.dispatch(events.mistrusted(why))

    @property
    def may_adopt(self) -> bool:
        """Whether the engine may hold a version that an earlier gateway has loaded."""
        model = self._state.model
        return bool(self._engine.loads and model.name and not (model.applied or model.lost))

    async def look(self, *, adopt: bool = False) -> None:
        """Poll the engine, and label it if it already holds a version.

        After the first update attempt, labelling needs `adopt`.
        """
        adopt |= self.may_adopt and not self._state.model.target
        async with self._context.model_lock if adopt else contextlib.nullcontext(), self._context.engine_lock:
            await self.poll(adopt=adopt)

    async def poll(self, *, adopt: bool = False) -> None:
        """Under the engine lock, ask the engine what it holds, and send any pause or resume that is pending."""
        if Fault.DOWN in self._state.faults and not (self._gate.active and self._state.model.applied):
            return  # at SIGTERM, vLLM waits for a call that its workers will never answer
        began_s, failure = time.monotonic(), ""
        try:
            running = await self._engine.running()
            self._gate.dispatch(events.reported(running))
            self._gate.dispatch(events.described(self._engine.name, await self._engine.condition()))
            with contextlib.suppress(EngineError):  # the state has recorded it, and the next poll tries again
                await self._pauses.settle()
            if adopt and self.may_adopt and Fault.SUSPENDED not in self._state.faults:
                await self._adopt(running)
            await self._compare_adapters()
        except EngineError as error:
            failure = str(error)
        self._tick()
        self._gate.dispatch(events.polled(began_s, failure))
        if not failure and (stall := self._state.stall):
            is_open = self._engine.may_hide_restart(self._missed_s, stall.since_s - _LATE_S)
            self._gate.dispatch(events.recognized(began_s, may_have_restarted=is_open))

    async def _compare_adapters(self) -> None:
        """Detect a restart from the adapters' paths, if the base model has no version that would reveal it."""
        served = [] if self._state.model.applied else [each.applied for each in self._state.streams.values()]
        paths = await self._engine.adapter_paths() if any(served) else {}
        for each in self._state.streams.values():
            # One that was loaded during the call may be missing from its answer.
            if (
                (applied := each.applied)
                and any(applied is one for one in served)
                and paths.get(applied.name) != each.path
            ):
                why = f"the engine no longer has version {applied.version} of adapter {each.adapter}"
                self._gate.dispatch(events.lost(each.name, why))

    async def _adopt(self, running: Running) -> None:
        """Adopt an engine that an earlier gateway updated, if its label is confirmed. Its last load may have failed."""
        follower = self._context.model
        could_load = bool(follower.view.held)  # versions that arrive during the calls have not been compared
        for known in [each for each in follower.view.known if str(each.version) == running.label]:
            confirmed = await self._context.loader.holds(known.manifest)
            is_newest = (known.epoch, known.version) == follower.view.current  # a failed reload leaves the old path
            if confirmed or (confirmed is None and is_newest and known.path is not None and known.path == running.path):
                self._gate.dispatch(events.cached(self._state.streams))  # that gateway may have let unkeyed requests in
                if not self._gate.active:  # so that no update has to drain for it
                    with contextlib.suppress(EngineRefusedError):  # SGLang refuses while it has requests
                        await self._pauses.flush()
                await self._slots.ask_group(follower)
                if await self._engine.running() == running:  # or that gateway's last load has ended meanwhile
                    self._slots.label(known, running.path)
                    return
        if not (running.label or "").isdecimal():
            return
        manifests = {worker.manifest for worker in self._state.workers}
        is_torn = len(manifests) > 1 or ("" in manifests and (follower.view.failure or follower.view.known))
        why = f"the engine reports version {running.label}, and that cannot be confirmed"
        if could_load and await self._engine.running() == running:
            self._gate.dispatch(events.lost(follower.target.stream, why))
        elif follower.view.held or follower.doubts.known() or is_torn:
            raise EngineError(why, remedy="")  # the next poll may still adopt it
