"""Keep one engine on the latest versions: assemble the parts that update and watch it, and decide what to load.

Each stream has its own update task. All tasks share one event loop with the request handlers, and one state, `core`.

Locking: the model lock is held while the workers stage, calibrate or verify the model, which can take minutes. The
engine lock is held from a pause to its resume and for each poll, so that no poll sees a load half done. The order is
leases, model lock, drain, engine lock, closed gate. An adapter takes no model lock, so no stream waits for another's
rebuild, staging or drain. Where a lease is taken under a lock instead, the wait for it has a time limit.

A delta that needs no files takes no lease, so it does not wait until the daemon has written and hashed the version.
On a host that rebuilds on demand, a lease can cost a pass over the whole model. There, updates are relative deltas, and
an update that takes a lease names its reason. It waits for the rebuild without a lock or a time limit.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import Callable, Sequence
from typing import Final

import msgspec
import structlog

from ...client.errors import LocalError, UnknownVersionError
from ...client.fleet import Turn
from ...client.schemas import StreamState, VersionInfo
from ...telemetry.phases import USUALLY_BRIEF_S, phase
from ..admission import AdmissionGate
from ..core import events
from ..core.state import NOT_CHECKED_YET, Fault
from ..core.transitions import Event, State
from ..drivers.base import Engine, EngineError
from ..errors import GatewayStoppingError, GroupNotReadyError, GroupRefusedError
from ..version_policy import Order, identity, next_version
from .checks.doubt_check import DoubtCheck
from .checks.engine_health import EngineHealth
from .checks.engine_settings import SettingsCheck
from .checks.monitor import EngineMonitor
from .checks.slot_health import SlotHealth
from .checks.verifier import EngineVerifier
from .context import UpdateContext
from .follower import Follower
from .group_lease import Group
from .loader import CHECK_REASON, Loader, VersionRefusedError, WeightsDifferError
from .old_files import OldFiles
from .pause import PauseControl
from .switch import MoveInfo, PutOffError, VersionSwitch

_log: Final = structlog.get_logger(__name__)

WATCH_S: Final = 1.0
"""How often an engine is asked what it holds. A restart takes longer, so none goes unnoticed."""
_FIRST_LOOK_S: Final = 5.0
_NO_VERSION: Final = "the engine holds no known version"


class Updater:
    """Schedules one engine's updates. Set `followers`, then start `run`."""

    monitor: EngineMonitor
    verifier: EngineVerifier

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
        self.gate, self.state, self.loader = gate, gate.state, loader or Loader(engine)
        self.limits = engine.limits
        self.context = context = UpdateContext(engine, gate, group, self.loader, self.limits, watch_s)
        self.pauses, self.slots, self.health = PauseControl(context), SlotHealth(context), EngineHealth(context)
        self.settings = gate.screen = SettingsCheck(context)
        self.monitor = EngineMonitor(context, self.pauses, self.slots)
        self.switch = VersionSwitch(context, self.pauses, self.slots, self.monitor, quiesce=quiesce, drain_s=drain_s)
        self.doubt_check = DoubtCheck(context, self.slots, self.switch.on_overwritten_weights)
        self.verifier = EngineVerifier(context, verify_period_s, self.doubt_check)
        self.turns, self.old_files = self.switch.turns, OldFiles(context)
        self.notes: list[Callable[[], str]] = [self.turns.note, self._hold_note]
        """Each says what keeps a model that is still served from its next version, such as another of its nodes."""
        self.on_hold: Callable[[], None] = lambda: None
        """Called when a hold is set, moved or released."""
        self._not_held = ""
        """The last manifest that another host of the engine refused to hold. Its files may have passed that version."""
        self._failed_stops = 0
        """How many stops on the way have ended in a full load since the last delta."""
        self._loads_without_stop = 0
        """How many full loads of the latest version come before the next such stop."""
        self._lag_before_stop = 0
        """How many versions the model was behind before its last update, if that was a stop on the way."""
        self._loses_ground = False
        gate.dispatch(events.diagnosed(Fault.UNCHECKED, NOT_CHECKED_YET), quiet=True)

    @property
    def followers(self) -> Sequence[Follower]:
        """One for each stream. They must call `wake`."""
        return tuple(self.context.followers.values())

    @followers.setter
    def followers(self, followers: Sequence[Follower]) -> None:
        for each in followers:
            self.context.followers[each.target.stream] = each
            self.gate.dispatch(events.followed(each.target.stream, each.target.adapter))

    def wake(self) -> None:
        """React to a change in a follower's versions, doubts or hold."""
        for stream, follower in self.context.followers.items():
            if follower.hold != self.state.streams[stream].hold:
                self._hold_changed(follower)
        self.slots.check_doubts()
        self.gate.changed()

    def _hold_changed(self, follower: Follower) -> None:
        self.gate.dispatch(events.hold_changed(follower.target.stream, follower.hold))
        self.on_hold()

    def _hold_note(self) -> str:
        return next((each.hold_problem for each in self.followers if each.hold_problem), "")

    def is_settled(self, follower: Follower) -> bool:
        """Return whether a stream has no update under way or due."""
        stream = self.state.streams[follower.target.stream]
        return stream.phase is State.IDLE and not (self._next(follower) or self._awaits_preparation(follower))

    def delay(self) -> str:
        """Return what keeps the model from its next version, or ""."""
        return "; ".join(filter(None, (note() for note in self.notes)))

    def turn(self) -> Turn | None:
        """Return the engine's state in the fleet's turns, if it takes part."""
        return self.turns.turn() if self.state.model.name and self.state.model.hold is None else None

    def refusal(self, follower: Follower) -> str:
        """Return why the held or else the newest version of a stream on this host was refused, or "".

        A start takes longer than a step, so one that failed is reported although newer versions have arrived since.
        """
        if target := follower.hold_target:
            return self.state.refusals(target.stream).get(target.manifest, "")
        newest = max(follower.held, key=lambda each: (each.epoch, each.version), default=None)
        start = "" if follower.target.adapter else next(iter(self.state.failed_starts.values()), "")
        return start if newest is None else self.state.refusals(newest.stream).get(newest.manifest, start)

    async def run(self) -> None:
        """Watch and update the engine until cancelled. An engine that this gateway has paused is then resumed."""
        with contextlib.suppress(TimeoutError):  # without the daemon's versions, the engine could not be adopted
            async with asyncio.timeout(_FIRST_LOOK_S):
                for follower in self.followers:
                    with contextlib.suppress(LocalError):
                        await follower.look()
        try:
            async with asyncio.TaskGroup() as tasks:
                tasks.create_task(self.monitor.run())
                tasks.create_task(self.health.run())
                tasks.create_task(self.settings.run())
                for follower in self.followers:
                    tasks.create_task(self._follow(follower))
                    tasks.create_task(self.slots.watch(follower))
                    if not follower.target.adapter:
                        tasks.create_task(self.verifier.run(follower))
                        tasks.create_task(self._await_deltas(follower))
                        tasks.create_task(self.doubt_check.run())
        finally:
            await self.pauses.at_exit()

    async def _await_deltas(self, follower: Follower) -> None:
        """Keep a request for the next delta pending, which makes the daemon prepare it before anything else."""
        asked = None
        while True:
            applied = self.state.model.applied
            skips_files = self.context.uses_sums(follower) if follower.on_demand else self.loader.may_skip_files
            if applied is None or applied is asked or not skips_files or follower.hold is not None:
                await self.gate.wait()
            elif await follower.await_delta(applied):
                asked = applied

    async def _follow(self, follower: Follower) -> None:
        """Update one stream whenever it has a version to load, and the state allows an attempt."""
        stream = self.state.streams[follower.target.stream]
        while True:
            version = self._next(follower)
            may_update = version and not self.gate.stopping and self.state.may_update(version, time.monotonic())
            if version and may_update and not await self.turns.delays(version) and not self.state.doubters:
                await self._try(follower, version)
                await asyncio.sleep(0)
                continue
            is_behind = follower.head is not None and (stream.applied is None or follower.head > stream.applied.order)
            is_behind &= follower.hold is None
            has_caught_up = stream.applied and follower.current and stream.applied.order >= follower.current
            follower.is_apart &= follower.hold is not None or not has_caught_up
            self.turns.end_reload(stream.name, goes_on=bool(version or (is_behind and not self.refusal(follower))))
            self.gate.dispatch(events.stepped(stream.name, Event.ANNOUNCED if version or is_behind else Event.GONE))
            await self.gate.wait(self.context.watch_s)

    def _next(self, follower: Follower) -> VersionInfo | None:
        """Return the version that a stream loads next, among those that this host holds."""
        if not self.context.engine.loads:
            return None
        stream = follower.target.stream
        applied, refused = self.gate.applied(stream), self.state.refusals(stream)
        known = [*follower.held, follower.ahead] if applied and follower.ahead else follower.held
        if follower.hold is not None:
            if (files := self._preparation(follower)) or self._awaits_preparation(follower):
                return files
            if target := follower.hold_target:
                return None if target.manifest in refused or identity(target) == applied else target
            known = [each for each in follower.held if each.version <= follower.hold]
        usable: list[Order] = [(each.epoch, each.version) for each in known if each.manifest not in refused]
        order = next_version(None if applied is None else applied.order, usable, self.gate.waiting(stream))
        return None if order is None else follower.find(order) or follower.ahead

    def _preparation(self, follower: Follower) -> VersionInfo | None:
        """Return the files from which a held engine prepares for relative deltas, in an update that may be empty."""
        if (applied := self.state.model.applied) is None or not self.context.must_prepare(follower):
            return None
        refused = self.state.refusals(follower.target.stream)
        later = [each for each in follower.held if each.path and identity(each).order >= applied.order]
        return min(
            (each for each in later if each.manifest not in refused), key=lambda e: identity(e).order, default=None
        )

    def _awaits_preparation(self, follower: Follower) -> bool:
        """Return whether such files are being written."""
        applied, status = self.state.model.applied, follower.status
        if not (applied and status and self.context.must_prepare(follower)):
            return False
        is_ahead = follower.current is not None and applied.order > follower.current
        return is_ahead or status.state in {StreamState.REBUILDING, StreamState.PUBLISHING}

    async def _try(self, follower: Follower, newest: VersionInfo) -> None:
        """Attempt one update, and record how it ended."""
        version, stream, doubts = newest, self.state.streams[newest.stream], follower.doubts.known()
        self.gate.dispatch(events.stepped(stream.name, Event.COMMITTED, newest))
        try:
            if stream.adapter:
                await self._with_files(follower, version, "an adapter is loaded from its files")
            else:
                await self._prepare_model(follower, version)
                if stream.applied is None and stream.hold is None and (files := await self._files_before(newest)):
                    version = files
                    await self._with_files(follower, files, stream.lost or _NO_VERSION)
                    await self.old_files.aim(newest)
                    return self.gate.dispatch(events.ended(stream.name))
                lag = newest.version - stream.applied.version if stream.applied else 0
                self._loses_ground = 0 < self._lag_before_stop <= lag
                version, move = await self._by_deltas(follower, newest)
                if isinstance(move, str):
                    if follower.on_demand and await self.slots.has_new_doubt(follower, doubts):
                        return self.gate.dispatch(events.ended(stream.name))
                    version = version if self._may_stop(follower, version, move) else newest
                    move = await self._with_files(follower, version, move)
                self._judge_stop(move, was_stop=version is not newest)
                self._lag_before_stop = 0 if version is newest or move.checked else lag
        except (PutOffError, GatewayStoppingError):
            pass
        except WeightsDifferError as error:
            self.gate.dispatch(events.compared("delta", error.args[0]))
        except VersionRefusedError as error:
            self.turns.end_reload(stream.name)
            return self.gate.dispatch(events.refused(version, str(error), {each.manifest for each in follower.known}))
        except (EngineError, GroupNotReadyError, LocalError) as error:
            if isinstance(error, GroupRefusedError) and not stream.adapter:
                self._not_held = version.manifest
            self.turns.end_reload(stream.name, goes_on=isinstance(error, UnknownVersionError))
            return self.gate.dispatch(
                events.failed(version, str(error), superseded=isinstance(error, UnknownVersionError))
            )
        return self.gate.dispatch(events.ended(stream.name))

    async def _prepare_model(self, follower: Follower, version: VersionInfo) -> None:
        self.loader.on_demand = follower.on_demand
        if self.monitor.may_adopt:
            await self.monitor.adopt()  # the engine may have the weights already
            if self.state.model.applied or self.state.unavailable:
                raise PutOffError
        if self.state.model.applied and follower.on_demand:
            self.old_files.took_relative = not self.loader.relative_problem
        await self.doubt_check.check_old_files()
        await self.slots.repair_if_suspect(version)

    async def _files_before(self, version: VersionInfo) -> VersionInfo | None:
        """Return older files for an engine without weights, if it should catch up with `version` from them."""
        files = await self.old_files.for_reload(version) if version.on_demand and not self.turns.current() else None
        if self.state.model.applied or self.gate.restarting:
            raise PutOffError  # a supervisor has replaced the engine meanwhile
        files = None if files and files.manifest == self._not_held else files
        self.gate.dispatch(events.aimed(version if files else None, identity(version).order))
        return files

    async def _by_deltas(self, follower: Follower, newest: VersionInfo) -> tuple[VersionInfo, MoveInfo | str]:
        """Go towards `newest` without files. Return the last version that was tried, and what `_without_files` gave.

        Deltas do not grow for an engine that loses ground. If its drains are the cause, new requests wait instead, so
        that one drain serves for all the deltas up to `newest`.
        """
        last = self.switch.reports[-1] if self._loses_ground else None
        hurries = last is not None and last.drained_s > last.prepared_s + last.paused_s
        with self.gate.held() if hurries else contextlib.nullcontext():
            while True:
                version = await self._first_stop(follower, newest)
                move = await self._without_files(follower, version, is_stop=version is not newest)
                if isinstance(move, str) or version is newest or not hurries:
                    return version, move
                self.gate.dispatch(events.ended(newest.stream))
                if not self.state.may_update(newest, time.monotonic()):
                    raise PutOffError
                self.gate.dispatch(events.stepped(newest.stream, Event.COMMITTED, newest))

    def _may_grow(self, follower: Follower) -> bool:
        """Whether a delta that needs files should exceed the automatic limit, because each stop costs a rebuild."""
        return self._loses_ground and not follower.limits_deltas

    def _may_stop(self, follower: Follower, stop: VersionInfo, reason: str) -> bool:
        """Whether to take the files of a stop on the way, which are needed for this reason."""
        if not (stop.path or stop.on_demand) or stop.manifest == self._not_held or follower.hold is not None:
            return False
        if reason == CHECK_REASON or not self.context.uses_sums(follower):
            return True
        return not (self._loads_without_stop or self._may_grow(follower))

    async def _first_stop(self, follower: Follower, version: VersionInfo) -> VersionInfo:
        """Return the model's version to load next. An engine that is far behind takes its deltas in stages."""
        applied = self.state.model.applied
        if applied is None or self.loader.mode == "full" or self.loader.plugin_problem:
            return version
        goal = self.state.model.goal if self.state.model.catches_up else None
        if self.context.uses_sums(follower):
            end = version
            if goal and (order := identity(goal).order) < identity(version).order:  # a later one may need a restart
                end = follower.find(order) or msgspec.structs.replace(goal, path=None, on_demand=False)
            stop = await follower.first_stop(applied, end)
        elif self._loads_without_stop or follower.hold is not None or (goal and not follower.limits_deltas):
            stop = version
        else:
            stop = await follower.absolute_stop(applied, version, may_grow=self._may_grow(follower))
        return version if stop.manifest in self.state.refusals(stop.stream) else stop

    def _judge_stop(self, move: MoveInfo, *, was_stop: bool) -> None:
        """Stop less and less often on the way while the engine loads every version in full."""
        if move.method == "delta":
            self._failed_stops = self._loads_without_stop = 0
        elif was_stop:
            self._loads_without_stop = 2**self._failed_stops
            self._failed_stops += 1
        else:
            self._loads_without_stop = max(self._loads_without_stop - 1, 0)

    async def _without_files(self, follower: Follower, version: VersionInfo, *, is_stop: bool) -> MoveInfo | str:
        """Update the model by a delta alone if that saves a wait for its files. Otherwise return why they are used."""
        model = self.state.model
        if (applied := model.applied) is None:
            return model.lost or _NO_VERSION
        if not follower.on_demand:
            may_skip = self.loader.may_skip_files and not (version.proven or self.verifier.starved)
            try:
                if not (may_skip or is_stop) or await follower.delta_problem(applied, version):
                    return "this host rebuilds them at each step"
            except LocalError as error:
                return str(error)
        elif reason := self.context.sums_problem() or await follower.delta_problem(applied, version):
            if reason == self.context.sums_problem() == model.files_reason:
                remedy = 'if this lasts, set storage.rebuild = "each_step"'
                _log.warning("every update rebuilds the files", reason=reason, remedy=remedy)
            return reason
        else:
            self.gate.dispatch(events.files_needed(model.name, ""))
            await self.context.group.until_committed(version)  # or one late host would have all rebuild their files
        move = await self.switch.to(follower, version, time.monotonic(), leased=False)
        if move and move.relative:
            self.gate.dispatch(events.compared("delta"))
        return move or self.loader.files_reason

    async def _with_files(self, follower: Follower, version: VersionInfo, reason: str) -> MoveInfo:
        """Update from a version's files. An outer lease awaits their rebuild, or keeps them for a late verification."""
        if version.path is None and not version.on_demand:
            follower.ahead = None  # its commit brings it up again
            raise PutOffError
        began_s, holds = time.monotonic(), contextlib.AsyncExitStack()
        is_starved, reason = self.verifier.starved and not follower.target.adapter, reason if follower.on_demand else ""
        try:
            if follower.on_demand or is_starved:
                self.gate.dispatch(events.files_needed(version.stream, reason, waits=follower.on_demand))
                doing = "waiting for a lease on the files" if version.path else "rebuilding the files for an update"
                about = {"stream": version.stream, "version": version.version} | ({"reason": reason} if reason else {})
                try:
                    with phase(_log.info, doing, quiet_s=USUALLY_BRIEF_S if version.path else 0.0, **about):
                        lease = await holds.enter_async_context(self.context.group.holding(version))
                finally:
                    self.gate.dispatch(events.files_needed(version.stream, reason))
                with contextlib.suppress(LocalError):  # no commit tells the verifier that rebuilt files are there
                    await follower.look()
            move = await self.switch.to(follower, version, began_s, leased=True)
            if is_starved:
                await self.verifier.catch_up(follower, lease)
        finally:
            with contextlib.suppress(LocalError, GroupNotReadyError):  # whatever was loaded had a lease of its own
                await holds.aclose()
        assert move is not None
        return move
