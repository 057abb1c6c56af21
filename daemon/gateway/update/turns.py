"""Wait for an engine's turn in the fleet to restart or to do a long reload. `protocol.gossip.turns` decides.

Invariant: only a version that this host has checked makes either necessary. The fleet decides only the timing.

Locking: none. An update that has to wait is put off, so it keeps no lock or lease, and is planned again in its turn.
"""

from __future__ import annotations

import asyncio
import secrets
import time
from collections.abc import Callable
from typing import Any, Final

import msgspec
import structlog

from ....protocol.gossip.turns import LONG_S, SETTLE_S, ReloadQueue, ReloadTimes, TurnLimits, TurnQueue
from ....protocol.wire.manifest import Phase, Reload
from ...ipc.errors import LocalError, UnknownRouteError
from ...ipc.fleet import FleetTurns, Turn
from ...ipc.schemas import VersionInfo
from ..core.state import Fault
from .context import UpdateContext

_log: Final = structlog.get_logger(__name__)

POLL_S: Final = 1.0
_NO_DAEMON: Final = "waits for the daemon"


class Turns:
    """One engine's place in the fleet's queue for restarts and long reloads."""

    def __init__(self, context: UpdateContext) -> None:
        self.times = ReloadTimes()
        self.is_unready: Callable[[], bool] = lambda: False
        self._context, self._gate, self._state = context, context.gate, context.gate.state
        self._id = secrets.token_hex(8)
        self._delays = {"restart": "", "long reload": ""}
        self._queue: ReloadQueue | None = None
        self._settings_queue: TurnQueue | None = None
        """Set from when the declared settings need a restart until the next engine has started."""
        self._reload = Reload.SERVING
        self.configure(25, 3600.0)

    def configure(self, percent: int, start_timeout_s: float) -> None:
        """Set the share of the engines that take a turn at a time. A restart also drains, and may rebuild the files."""
        self.percent, self._restart_s = percent, 2 * start_timeout_s

    def note(self) -> str:
        """Return why an engine that still serves does not restart or reload yet, or ""."""
        return "; ".join(filter(None, self._delays.values()))

    def turn(self) -> Turn:
        """Return this engine's queue state, which is reported to the other engines."""
        self._state.needed_restart()
        model, is_suspended, reload = self._state.model, Fault.SUSPENDED in self._state.faults, self._reload
        if reload in {Reload.SERVING, Reload.WAITING} and (self._state.blocked or not model.applied):
            reload = Reload.NONE
        serves = model.applied.order if model.applied and reload is Reload.WAITING else (0, 0)
        state = self._state.restarts.state(
            model.name, self._id, time.monotonic(), is_down=self._gate.restarting, is_suspended=is_suspended
        )
        if self._settings_queue and state.phase is Phase.RUNNING:
            state = msgspec.structs.replace(state, phase=Phase.RESTARTING if self._gate.restarting else Phase.WAITING)
        return Turn(**dict[str, Any](msgspec.structs.asdict(state), reload=reload, serves=serves))

    async def wait(self) -> None:
        """Return once a restart is needed and it is this engine's turn. Meanwhile, say why the engine is behind."""
        queue = None
        try:
            while True:
                if (needed := self._state.needed_restart()) is None:
                    queue, why = None, ""
                elif Fault.SUSPENDED in self._state.faults:
                    queue, why = None, "waits until the engine is woken up or resumed"
                elif self._state.model.applied is None or self._state.model.catches_up:
                    return  # it has no weights to go on with
                elif cause := self._state.restarts.back_off(time.monotonic()):
                    queue, why = None, f"a restart has failed on this host: {cause}"
                elif self.percent >= 100 or self._state.model.hold is not None:
                    return
                else:
                    queue = queue or TurnQueue(TurnLimits(self.percent, self._restart_s), time.monotonic())
                    if not (why := self._delay(queue, await self._listed())) and needed is self._state.needed_restart():
                        return
                self._say("restart", why, *((needed.order[1], needed.change) if needed else ()))
                await (asyncio.sleep(POLL_S) if needed else self._gate.wait())
        finally:
            self._say("restart", "")

    async def begin_settings_restart(self, flags: str, *, serves: bool) -> bool:
        """Return whether a restart for declared settings may begin. An engine that `serves` needs its turn."""
        if (queue := self._settings_queue) is None:
            queue = self._settings_queue = TurnQueue(TurnLimits(self.percent, self._restart_s), time.monotonic())
            _log.info("the stream's engine settings need a restart", flags=flags, takes_turn=serves)
            self._gate.changed()
        if not serves or self.percent >= 100 or self._state.model.hold is not None:
            return True
        return not self._delay(queue, await self._listed())

    def end_settings_restart(self) -> None:
        """Leave the queue, or free the engine's place."""
        if self._settings_queue:
            self._settings_queue = None
            self._gate.changed()

    async def begin_reload(self, version: VersionInfo, share: float, drain_s: float) -> bool:
        """Return whether an update that reloads this share of the model may begin. If not, it joins the queue.

        In its turn, the routers first get time to turn away, and the running requests to end. No request is cancelled
        for it.
        """
        limits = self._context.limits
        load_s = self.times.expected_s(share, version.size_bytes, limits.longest_s)
        if load_s < LONG_S or self._state.model.applied is None:
            return True
        queue = self._queue = self._queue or ReloadQueue(
            TurnLimits(self.percent, limits.load_s), load_s, time.monotonic()
        )
        if self._reload is not Reload.BEGUN and await self.delays(version):
            return False
        began_s, running = time.monotonic(), set(self._gate.running)
        while queue.is_covered and not self._is_urgent(queue, await self._listed()):
            self._enter(Reload.ASIDE)
            if time.monotonic() < began_s + SETTLE_S:
                running = set(self._gate.running)
            elif running.isdisjoint(self._gate.running) or time.monotonic() >= began_s + min(drain_s, load_s):
                return True
            await asyncio.sleep(POLL_S)
        self._enter(Reload.BEGUN)
        return True

    async def delays(self, version: VersionInfo) -> bool:
        """Return whether an update has to wait in the queue. If its turn has come, it takes its place."""
        if (queue := self._queue) is None or version.stream != self._state.model.name:
            return False
        listed = await self._listed()
        queue.note_requests(self._gate.admitted, self._gate.active, time.monotonic())
        why = "" if self._is_urgent(queue, listed) else self._delay(queue, listed)
        self._say("long reload", why, version.version, f"it takes about {queue.load_s:.0f} s")
        self._enter(Reload.WAITING if why else Reload.BEGUN)
        return bool(why)

    def end_reload(self, stream: str, *, goes_on: bool = False) -> None:
        """Free the engine's place. It stays in the queue if the update `goes_on` with another attempt."""
        if self._queue and stream == self._state.model.name:
            if not goes_on:
                self._queue = None
                self._say("long reload", "")
            self._enter(Reload.WAITING if goes_on else Reload.SERVING)

    def _is_urgent(self, queue: ReloadQueue, listed: FleetTurns | None) -> bool:
        """Return whether an update is urgent.

        It is if the old version is not served, or if a barrier, a trainer or most requests wait.
        """
        model = self._state.model
        if self.percent >= 100 or model.applied is None or "trainer" in self._state.holds or self.is_unready():
            return True
        if model.hold is not None:  # the fleet does not count on it
            return True
        known = [model.view.head or (0, 0), *((each.epoch, each.version) for each in model.view.held)]
        newer = {order[1] for order in known if order > model.applied.order}
        asking = [each for each in self._gate.waiting(model.name) if any(map(each.satisfied_by, newer))]
        is_awaited = any(each.is_empty for each in asking) or bool(listed and listed.awaited > model.applied.order)
        return is_awaited or queue.is_in_demand(len(asking), self._gate.active, time.monotonic())

    async def _listed(self) -> FleetTurns | None:
        try:
            return await self._context.model.turns()
        except UnknownRouteError:
            return FleetTurns(nodes={}, lag_s=0.0)  # a daemon of an earlier release knows of no other engine
        except LocalError:
            return None

    def _delay(self, queue: TurnQueue | ReloadQueue, listed: FleetTurns | None) -> str:
        return queue.delay(self.turn().state, listed.fleet, listed.lag_s, time.monotonic()) if listed else _NO_DAEMON

    def _enter(self, reload: Reload) -> None:
        if reload is not self._reload:
            self._reload = reload
            self._gate.changed()  # the registration is sent at once

    def _say(self, what: str, why: str, version: int = 0, change: str = "") -> None:
        told, self._delays[what] = self._delays[what], why and f"version {version} needs a {what}, and {why}"
        if not told.endswith(why):
            _log.info(f"{what} postponed", reason=self._delays[what], change=change)
