"""Keep one engine on the latest versions: assemble the parts that update and watch it, and apply `core`'s decisions.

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
from collections.abc import Callable, Iterator, Sequence
from typing import Final

import structlog

from ...ipc.errors import LocalError, UnknownVersionError
from ...ipc.schemas import VersionInfo
from ...runtime.threads import finish
from ...telemetry.phases import USUALLY_BRIEF_S, phase
from ..admission import AdmissionGate
from ..core import events, planning
from ..core.profile import NO_VERSION
from ..core.state import Stream
from ..core.transitions import Event, State
from ..drivers.base import Engine, EngineError
from ..errors import GatewayStoppingError, GroupNotReadyError
from ..version_policy import identity
from .adapter_switch import AdapterSwitch
from .checks.doubt_check import DoubtCheck
from .checks.engine_health import EngineHealth
from .checks.engine_settings import SettingsCheck
from .checks.monitor import EngineMonitor
from .checks.slot_health import SlotHealth
from .checks.verifier import EngineVerifier
from .context import UpdateContext
from .follower import Follower
from .group_lease import Group
from .loader import FilesNeededError, Loader, VersionRefusedError, WeightsDifferError
from .pause import PauseControl
from .switch import MoveInfo, PutOffError, VersionSwitch

_log: Final = structlog.get_logger(__name__)

WATCH_S: Final = 1.0
"""How often an engine is asked what it holds. A restart takes longer, so none goes unnoticed."""
_FIRST_LOOK_S: Final = 5.0
_GROUP_S: Final = 3.0
"""How long the engine's other hosts get to commit a version that has arrived during the load."""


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
        self.adapters = AdapterSwitch(context, self.pauses, self.slots, self.switch)
        self.doubt_check = DoubtCheck(context, self.slots, self.switch.on_overwritten_weights)
        self.verifier = EngineVerifier(context, verify_period_s, self.doubt_check)
        self.turns = self.switch.turns
        self.notes: list[Callable[[], str]] = [self.turns.note, self._hold_note]
        """Callbacks that say why a served model has not loaded its next version, such as a problem on another node."""
        self.on_hold: Callable[[], None] = lambda: None
        """Called when a hold is set, moved or released."""
        gate.dispatch(events.attached(self.loader.profile), quiet=True)

    @property
    def followers(self) -> Sequence[Follower]:
        """The followers, one for each stream. They must call `wake`."""
        return tuple(self.context.followers.values())

    @followers.setter
    def followers(self, followers: Sequence[Follower]) -> None:
        for each in followers:
            self.context.followers[each.target.stream] = each
            self.gate.dispatch(events.followed(each.target.stream, each.target.adapter, each.view))

    @contextlib.contextmanager
    def following(self, follower: Follower) -> Iterator[None]:
        """Follow one more adapter during the block, which must run `keep_current`.

        Its requests may outlast the block.
        """
        self.followers = (follower,)
        self.gate.changed()
        try:
            yield
        finally:
            del self.context.followers[follower.target.stream]
            self.gate.dispatch(events.dropped(follower.target.stream))

    async def keep_current(self, follower: Follower) -> None:
        """Update one stream and watch the doubts about it, until cancelled."""
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._follow(follower))
            tasks.create_task(self.slots.watch(follower))

    def wake(self) -> None:
        """React to a change in a follower's versions, doubts or hold."""
        for stream in self.state.streams.values():
            if stream.hold != stream.view.hold:
                self.gate.dispatch(events.hold_changed(stream.name, stream.view.hold))
                self.on_hold()
        self.slots.check_doubts()
        self.gate.changed()

    def _hold_note(self) -> str:
        return next((each.view.hold_problem for each in self.followers if each.view.hold_problem), "")

    def is_settled(self, stream: Stream) -> bool:
        """Return whether a stream has no update under way or due."""
        return stream.phase is State.IDLE and not (
            self._next(stream) or planning.awaits_preparation(self.state, stream)
        )

    def delay(self) -> str:
        """Return why the model has not loaded its next version, or ""."""
        return "; ".join(filter(None, (note() for note in self.notes)))

    def refusal(self, follower: Follower) -> str:
        """Return why the version that a stream should load was refused, or ""."""
        stream = self.state.stream(follower.target.stream)
        # An adapter whose last version goes on serving is ready, so nothing else would tell of its failed load.
        is_intact = stream.adapter and stream.applied and stream.hold is None
        failure = stream.failure if is_intact and stream.failed_moves else None
        return planning.refusal(self.state, stream) or (failure.why if failure else "")

    async def run(self) -> None:
        """Watch and update the engine until cancelled. An engine that this gateway has paused is then resumed."""
        fixed = [each for each in self.followers if not each.target.matched]
        with contextlib.suppress(TimeoutError):  # without the daemon's versions, the engine could not be adopted
            async with asyncio.timeout(_FIRST_LOOK_S):
                for follower in fixed:
                    with contextlib.suppress(LocalError):
                        await follower.look()
        try:
            async with asyncio.TaskGroup() as tasks:
                tasks.create_task(self.monitor.run())
                tasks.create_task(self.health.run())
                tasks.create_task(self.settings.run())
                tasks.create_task(self.adapters.run())
                for follower in fixed:
                    tasks.create_task(self.keep_current(follower))
                    if not follower.target.adapter:
                        tasks.create_task(self.verifier.run(follower))
                        tasks.create_task(self._await_deltas(follower))
                        tasks.create_task(self.doubt_check.run())
        finally:
            # From Python 3.13, a group that fails while it stops cancels this task again, which would hide its error.
            # No cancellation is lost, because this group ends only by raising.
            with contextlib.suppress(asyncio.CancelledError):
                await finish(self.pauses.at_exit())

    async def _await_deltas(self, follower: Follower) -> None:
        """Keep a request for the next delta pending, which makes the daemon prepare it before anything else."""
        asked = None
        while True:
            if (applied := planning.delta_start(self.state)) is None or applied is asked:
                await self.gate.wait()
            elif await follower.await_delta(applied):
                asked = applied

    async def _follow(self, follower: Follower) -> None:
        """Update one stream whenever it has a version to load, and the state allows an attempt."""
        stream = self.state.streams[follower.target.stream]
        while True:
            version = self._next(stream)
            may_update = version and not self.gate.stopping and self.state.may_update(version, time.monotonic())
            if version and may_update and not await self.turns.delays(version) and not self.state.doubters:
                await self._try(follower, version)
                await asyncio.sleep(0)
                continue
            self.turns.end_reload(
                stream.name, goes_on=bool(version or (stream.is_behind and not self.refusal(follower)))
            )
            if stream.phase is not State.IDLE or version or stream.is_behind or stream.view.is_apart:
                self.gate.dispatch(events.waited(stream.name, has_version=bool(version)))  # it copies every stream
            await self.gate.wait(self.context.watch_s)

    def _next(self, stream: Stream) -> VersionInfo | None:
        waiting = self.gate.waiting(stream.name)
        return planning.next_target(self.state, stream, waiting) if self.context.engine.loads else None

    async def _try(self, follower: Follower, newest: VersionInfo) -> None:
        """Attempt one update, and record how it ended."""
        version, stream, doubts = newest, self.state.streams[newest.stream], follower.doubts.known()
        self.gate.dispatch(events.began(newest))
        try:
            if stream.adapter:
                await self._with_files(follower, version, "an adapter is loaded from its files")
            elif files := await self._prepare_model(newest):
                await self._with_files(follower, version := files, stream.lost or NO_VERSION)
                await self._aim(newest)
            else:
                version, move = await self._by_deltas(follower, newest)
                if isinstance(move, str):
                    if stream.view.on_demand and await self.slots.has_new_doubt(follower, doubts):
                        return self.gate.dispatch(events.ended(stream.name))
                    version = version if planning.may_stop(self.state, version, move) else newest
                    move = await self._with_files(follower, version, move)
                self.gate.dispatch(events.moved(move.method, was_stop=version is not newest, checked=move.checked))
        except (PutOffError, GatewayStoppingError):
            pass
        except WeightsDifferError as error:
            self.gate.dispatch(events.compared("delta", error.args[0]))
        except VersionRefusedError as error:
            self.turns.end_reload(stream.name)
            return self.gate.dispatch(events.refused(version, str(error)))
        except (EngineError, GroupNotReadyError, LocalError) as error:
            self.turns.end_reload(stream.name, goes_on=isinstance(error, UnknownVersionError))
            return self._note_failure(version, error)
        return self.gate.dispatch(events.ended(stream.name))

    def _note_failure(self, version: VersionInfo, error: EngineError | GroupNotReadyError | LocalError) -> None:
        self.gate.dispatch(events.failed(version, error))

    async def _prepare_model(self, version: VersionInfo) -> VersionInfo | None:
        """Do the checks that are due. Return older files if an engine without weights should catch up from them."""
        state, order, files = self.state, identity(version).order, None
        if self.monitor.may_adopt:
            await self.monitor.look(adopt=True)  # the engine may have the weights already
            if state.model.applied or state.unavailable:
                raise PutOffError
        await self.doubt_check.check_old_files()
        await self.slots.repair_if_suspect(version)
        if state.model.applied or state.model.hold is not None:
            return None
        if version.on_demand and planning.may_reload_behind(state) and (backlog := await self.context.model.backlog()):
            is_usable = identity(backlog.start).order < order and backlog.start.manifest != state.not_held
            files = backlog.start if is_usable and planning.old_files_will_do(state, backlog) else None
        if self.state.model.applied or self.gate.restarting:
            raise PutOffError  # a supervisor has replaced the engine meanwhile
        self.gate.dispatch(events.aimed(version if files else None, order))
        return files

    async def _aim(self, least: VersionInfo) -> None:
        """Block requests until the engine has reached `least` and, if possible, the steps that have arrived since."""
        goal = least
        with contextlib.suppress(LocalError, GroupNotReadyError, TimeoutError):
            backlog = await self.context.model.backlog(least.version) if self.state.uses_sums else None
            if backlog and backlog.start.manifest == least.manifest and planning.can_follow(self.state, backlog):
                async with asyncio.timeout(_GROUP_S):
                    await self.context.group.until_committed(backlog.end)
                goal = backlog.end
        self.gate.dispatch(events.aimed(goal, identity(least).order))

    async def _by_deltas(self, follower: Follower, newest: VersionInfo) -> tuple[VersionInfo, MoveInfo | str]:
        """Update towards `newest` by deltas. Return the last version tried, and its report or why it needs files.

        Deltas do not grow for an engine that loses ground. If its drains are the cause, new requests wait instead, so
        that one drain serves for all the deltas up to `newest`. They wait no longer for a delta than a drain took.
        """
        last = self.switch.reports[-1] if self.state.loses_ground else None
        hurries = last is not None and last.drained_s > last.prepared_s + last.paused_s
        with contextlib.ExitStack() as hold:

            def let_go() -> None:
                if newest.stream not in self.gate.updates:
                    hold.close()

            timer = contextlib.ExitStack()
            if hurries:
                hold.enter_context(self.gate.held())
                hold.push(timer)
            while True:
                if last and hurries:
                    timer.close()
                    timer.callback(asyncio.get_running_loop().call_later(last.drained_s, let_go).cancel)
                version = await self._first_stop(follower, newest)
                if reason := await self._files_reason(follower, version, is_stop=version is not newest):
                    return version, reason
                try:
                    move = await self.switch.to(follower, version, time.monotonic(), leased=False)
                except FilesNeededError as error:
                    return version, str(error)
                if move.relative:
                    self.gate.dispatch(events.compared("delta"))
                if version is newest or not hurries:
                    return version, move
                if not self.state.may_update(newest, time.monotonic()):
                    raise PutOffError
                self.gate.dispatch(events.stepped(newest.stream, Event.COMMITTED))

    async def _first_stop(self, follower: Follower, newest: VersionInfo) -> VersionInfo:
        """Return the model's version to load next. An engine that is far behind takes its deltas in stages."""
        stop, limit = planning.next_stop(self.state, newest)
        if limit and (applied := self.state.model.applied):
            with contextlib.nullcontext() if self.state.uses_sums else contextlib.suppress(LocalError):
                stop = await (follower.first_stop if limit == "delta" else follower.backlog_stop)(applied, stop)
        return newest if stop.manifest in self.state.refusals(stop.stream) else stop

    async def _files_reason(self, follower: Follower, version: VersionInfo, *, is_stop: bool) -> str:
        """Return why the model's update uses files, or "" if a delta alone can save the wait for them."""
        state, model = self.state, self.state.model
        if (applied := model.applied) is None:
            return model.lost or NO_VERSION
        if not model.view.on_demand:
            may_skip = is_stop or (state.profile.may_skip_files and not (version.proven or self.verifier.starved))
            with contextlib.suppress(LocalError):
                if may_skip and not await follower.delta_problem(applied, version):
                    return ""
            return "this host rebuilds them at each step"
        if not (reason := state.sums_problem or await follower.delta_problem(applied, version)):
            self.gate.dispatch(events.files_needed(model.name, ""))
            await self.context.group.until_committed(version)  # or one late host would have all rebuild their files
        elif reason == state.sums_problem == model.files_reason:
            remedy = 'if this lasts, set storage.rebuild = "each_step"'
            _log.warning("every update rebuilds the files", reason=reason, remedy=remedy)
        return reason

    async def _with_files(self, follower: Follower, version: VersionInfo, reason: str) -> MoveInfo:
        """Update from a version's files. An outer lease awaits their rebuild, or keeps them for a late verification."""
        if version.path is None and not version.on_demand:
            follower.view.ahead = None  # its commit brings it up again
            raise PutOffError
        began_s, holds = time.monotonic(), contextlib.AsyncExitStack()
        is_starved, on_demand = self.verifier.starved and not follower.target.adapter, follower.view.on_demand
        try:
            if on_demand or is_starved:
                doing = "waiting for a lease on the files" if version.path else "rebuilding the files for an update"
                about = {"stream": version.stream, "version": version.version} | (
                    {"reason": reason} if on_demand else {}
                )
                with phase(_log.info, doing, quiet_s=USUALLY_BRIEF_S if version.path else 0.0, **about):
                    lease = await self.switch.lease(version, reason, holds)
                with contextlib.suppress(LocalError):  # no commit tells the verifier that rebuilt files are there
                    await follower.look()
            if follower.target.adapter:
                return await self.adapters.to(follower, version, began_s)
            move = await self.switch.to(follower, version, began_s, leased=True)
            if is_starved:
                await self.verifier.catch_up(follower, lease)
            return move
        finally:
            with contextlib.suppress(LocalError, GroupNotReadyError):  # whatever was loaded had a lease of its own
                await holds.aclose()
