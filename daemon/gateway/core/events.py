"""Define everything that changes the gateway's state. `handle` takes an event and the time, and returns the effects."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Final, Literal, NamedTuple

import msgspec

from ...client.schemas import VersionInfo
from ..drivers.base import Condition, Running
from ..version_policy import Applied, Order
from . import transitions
from .state import RUNNING, STUCK, Check, Doubter, Fault, Finding, GatewayState, Holder, Pause, Stream
from .transitions import MOVING, State, after

SUMS_RETRY_S: Final = 6 * 3600.0
"""How long the files are used before the sums get another try, which can cost one more reload."""


class Cut(NamedTuple):
    """End the running requests of a stream, or of all, with an error."""

    why: str
    stream: str | None = None


class Log(NamedTuple):
    """Write a line to the log."""

    level: Literal["info", "warning", "error"]
    message: str
    fields: Mapping[str, object]


Effects = list[Cut | Log | Literal["wake", "admit", "poll"]]
"""The words say to wake the gateway's tasks, to wake the waiting requests too, and to poll the engine now."""


class Event(msgspec.Struct, frozen=True):
    """Something that the gateway has done or learned."""

    def _apply(self, state: GatewayState, now_s: float, /) -> Effects | None:
        raise NotImplementedError


def handle(state: GatewayState, event: Event, now_s: float) -> Effects:
    """Apply an event to the state, and return what has to be done about it."""
    before, blocked, offer = _snapshot(state), state.blocked, _offer(state)
    effects = event._apply(state, now_s) or []  # noqa: SLF001 -- nothing else may call it
    if _snapshot(state) == before:
        return effects
    if (why := state.blocked) != blocked and Fault.DOWN not in state.faults:  # a supervisor logs its own reasons
        effects.append(Log("info", "not serving" if why else "serving", {"reason": why} if why else {}))
    return [*effects, "wake" if (why, _offer(state)) == (blocked, offer) else "admit"]


def _offer(state: GatewayState) -> object:
    return "trainer" in state.holds, [(each.applied, each.lost, each.hold) for each in state.streams.values()]


def _snapshot(state: GatewayState) -> object:
    return [vars(each).copy() for each in (state, *state.streams.values())]


# -- the engine's health --------------------------------------------------------------------------------------


class Diagnosed(Event, frozen=True):
    """The engine has a fault or, without a cause, no longer has it."""

    fault: Fault
    why: str = ""

    def _apply(self, state: GatewayState, now_s: float) -> None:
        _set_fault(state, self.fault, self.why, now_s)


class Mistrusted(Event, frozen=True):
    """A response had a wrong label, or a connection broke. An update that has paused the engine checks it itself."""

    why: str

    def _apply(self, state: GatewayState, now_s: float) -> Effects:
        if "update" not in state.holds:
            state.faults = {**state.faults, Fault.UNCHECKED: Finding(self.why, now_s)}
        return ["poll"]


class Polled(Event, frozen=True):
    """A poll has ended. Its success says nothing about what has gone wrong since it began."""

    began_s: float
    failure: str

    def _apply(self, state: GatewayState, now_s: float) -> None:
        found = state.faults.get(Fault.UNCHECKED)
        if self.failure or (found and found.since_s <= self.began_s):
            _set_fault(state, Fault.UNCHECKED, self.failure, now_s)


class Ticked(Event, frozen=True):
    """Time has passed. `overdue` describes a late call, and the requests of a stuck engine end after `cut_s`."""

    overdue: str
    cut_s: float

    def _apply(self, state: GatewayState, now_s: float) -> Effects:
        _set_fault(state, Fault.OVERDUE, self.overdue, now_s)
        if state.sums_fault and now_s >= state.sums_fault.since_s + SUMS_RETRY_S:
            state.sums_fault = None
        stuck = (found for fault, found in state.faults.items() if fault in STUCK)
        return [Cut(found.why) for found in stuck if now_s >= found.since_s + self.cut_s]


class Stopped(Event, frozen=True):
    """The supervised process has ended or is about to. Its weights, caches, pauses and faults end with it."""

    why: str

    def _apply(self, state: GatewayState, now_s: float) -> Effects:
        _forget_all(state, "the engine has restarted")
        state.model.lost, state.unsalted = "", frozenset()
        state.faults = {Fault.DOWN: Finding(self.why, now_s)}
        state.holds = {"trainer": RUNNING} if "trainer" in state.holds else {}
        state.confirmed, state.stray_pause = RUNNING, ""
        return [Cut(state.blocked)]


class Started(Stopped, frozen=True):
    """A new process is up, and the last one's calls have all ended. It stays down until it has been checked."""

    def _apply(self, state: GatewayState, now_s: float) -> Effects:
        for each in state.streams.values():
            each.refused, each.last_refused = {}, None
            if each.failure:
                each.failure, each.target, each.failed_moves = None, None, 0
            each.phase = State.IDLE if each.phase is State.ERROR else each.phase
        return super()._apply(state, now_s)


class StartsFailed(Event, frozen=True):
    """These are all the versions on which the engine does not start, with the cause by manifest."""

    causes: Mapping[str, str]

    def _apply(self, state: GatewayState, _now_s: float) -> None:
        state.failed_starts = self.causes


def _set_fault(state: GatewayState, fault: Fault, why: str, now_s: float) -> None:
    found = state.faults.get(fault)
    if why and not (found and fault in STUCK):  # its first cause stays, because an engine's errors may differ each time
        state.faults = {**state.faults, fault: Finding(why, found.since_s if found else now_s)}
    elif found and not why:
        state.faults = {each: finding for each, finding in state.faults.items() if each is not fault}
        for stream in state.streams.values() if fault in {Fault.UNCHECKED, Fault.SUSPENDED} else ():
            stream.refused = {}  # another process may answer now, and a sleeping engine refuses everything


# -- pauses ---------------------------------------------------------------------------------------------------


class Held(Event, frozen=True):
    """A holder begins or changes its pause or, with None, ends it."""

    holder: Holder
    pause: Pause | None

    def _apply(self, state: GatewayState, _now_s: float) -> None:
        state.holds = {holder: pause for holder, pause in {**state.holds, self.holder: self.pause}.items() if pause}


class Draining(Event, frozen=True):
    """An update begins or ceases to wait for running requests."""

    stream: str
    waits: bool

    def _apply(self, state: GatewayState, _now_s: float) -> Effects:
        before = state.pause
        state.draining = state.draining | {self.stream} if self.waits else state.draining - {self.stream}
        return [] if state.pause == before else ["poll"]


class PauseSent(Event, frozen=True):
    """A pause call or a resume call has ended. One that failed may have taken effect, unless it was `rejected`."""

    pause: Pause
    failure: str = ""
    rejected: bool = False

    def _apply(self, state: GatewayState, now_s: float) -> None:
        if not self.rejected:
            state.confirmed = None if self.failure else self.pause
            if self.pause != RUNNING:
                state.stray_pause = "failed" if self.failure else ""
        if self.pause == RUNNING or not self.failure:
            _set_fault(state, Fault.PAUSED, self.failure and f"it did not resume: {self.failure}", now_s)


# -- weights --------------------------------------------------------------------------------------------------


class Followed(Event, frozen=True):
    """The gateway follows a stream, as the model's own weights or as an adapter."""

    stream: str
    adapter: str = ""

    def _apply(self, state: GatewayState, _now_s: float) -> None:
        stream = state.streams.get(self.stream) or Stream(self.stream)
        state.streams, stream.adapter = {**state.streams, self.stream: stream}, self.adapter


class HoldChanged(Event, frozen=True):
    """A stream is held at a version or, with None, follows the latest again."""

    stream: str
    version: int | None

    def _apply(self, state: GatewayState, _now_s: float) -> Effects:
        stream = state.streams[self.stream]
        stream.hold, stream.goal = self.version, None
        if self.version is None:
            return [Log("info", "hold released", {"stream": self.stream})]
        return [Log("info", "held", {"stream": self.stream, "version": self.version})]


class Aimed(Event, frozen=True):
    """The model is not served before it has reached `goal`, or `least` if that proves difficult."""

    goal: VersionInfo | None
    least: Order = (0, 0)

    def _apply(self, state: GatewayState, _now_s: float) -> None:
        state.model.goal, state.model.least = self.goal if state.model.hold is None else None, self.least


def _settle(stream: Stream) -> None:
    """Give up the goal of a stream that has the least that it needs."""
    if stream.applied and stream.applied.order >= stream.least:
        stream.goal = None


class Confirmed(Event, frozen=True):
    """The engine holds a version. A delta's result counts only if the weights that it changed are still known."""

    stream: str
    applied: Applied | None
    path: str | None = None
    by_delta: bool = False
    repaired: bool = False

    def _apply(self, state: GatewayState, _now_s: float) -> None:
        stream = state.streams[self.stream]
        if stream.applied or not self.by_delta:
            stream.applied, stream.path = self.applied, stream.path if self.by_delta else self.path
            stream.lost = stream.lost if stream.phase is State.RESUMING else ""  # it serves only after the resume
            if not stream.catches_up:
                stream.goal, stream.missed_goal = None, False
        if self.repaired and not stream.adapter:  # damage that a daemon has found since explains the sums' mismatches
            state.sums_fault, state.mismatches = None, state.mismatches - {"delta", "pass"}


class Lost(Event, frozen=True):
    """A stream's weights are unknown. With `flush`, the prefixes that were cached under its label may be wrong too."""

    stream: str
    why: str
    flush: bool = False

    def _apply(self, state: GatewayState, _now_s: float) -> Effects:
        return _lose(state, state.streams[self.stream], self.why, flush=self.flush)


class Doubted(Event, frozen=True):
    """A doubt about the model awaits the verdict of the signed sums, or no longer does."""

    by: Doubter
    is_open: bool

    def _apply(self, state: GatewayState, _now_s: float) -> None:
        state.doubters = state.doubters | {self.by} if self.is_open else state.doubters - {self.by}


class Reported(Event, frozen=True):
    """The engine has named its version and path. Any other than ours means a restart, or somebody else's load."""

    running: Running

    def _apply(self, state: GatewayState, _now_s: float) -> Effects:
        model, label, path = state.model, self.running.label, self.running.path
        if state.stray_pause == "inherited" and not (model.name and (label or "").isdecimal()):
            state.stray_pause = ""  # no gateway has updated this engine
        if model.applied is None or (label == str(model.applied.version) and path in {None, model.path}):
            return []
        for each in state.streams.values():
            each.refused = {}
        if label == str(model.applied.version):
            return _lose(state, model, f"the engine reports weights from {path!r}, not from {model.path}")
        return _lose(state, model, f"the engine reports version {label!r}, not {model.applied.version}")


class Described(Event, frozen=True):
    """The engine has said whether it is paused or asleep, and its workers what they hold."""

    engine: str
    condition: Condition

    def _apply(self, state: GatewayState, now_s: float) -> Effects:
        found, model = self.condition, state.model
        state.workers = found.workers
        if found.asleep:
            state.confirmed = RUNNING if state.confirmed == RUNNING else None  # waking up may end our pause
        elif state.stray_pause == "inherited" or (state.stray_pause and found.paused):
            state.confirmed, state.stray_pause = None, ""
        served = [each for each in state.streams.values() if each.applied]
        # While nothing is served, a pause is taken for the remainder of an interrupted update.
        is_foreign = found.paused and state.confirmed == RUNNING and (served or Fault.SUSPENDED in state.faults)
        how = "asleep" if found.asleep else "paused" if is_foreign else ""
        why = how and f"{self.engine} is {how}; updates wait; wake it up or resume it"
        _set_fault(state, Fault.SUSPENDED, why, now_s)
        if how and not found.workers:
            why = "the engine was suspended, and only the plugin can tell whether it kept its weights"
            return [effect for each in served for effect in _lose(state, each, why)]
        if model.applied and any(worker.manifest != model.applied.manifest for worker in found.workers):
            model.missed_goal |= bool(model.target) and not how  # a rank does that if a delta shows a mismatch
            why = f"the engine has discarded or replaced version {model.applied.version}"
            return _lose(state, model, why, flush=not how)
        return []


class Compared(Event, frozen=True):
    """The model was compared with its version, and differs from it if there is a `mismatch`.

    After one with the files, either side may be damaged, so the slots are hashed before the next load. If a check by
    the sums fails twice in a row, the files are used for a while, so that reloads cannot follow each other for ever.
    """

    check: Check
    mismatch: str = ""

    def _apply(self, state: GatewayState, now_s: float) -> Effects:
        if not self.mismatch:
            state.mismatches -= {self.check}
            return []
        effects = _lose(state, state.model, self.mismatch, flush=True)
        if self.check in state.mismatches - {"files", "source"}:
            why = f"the signed sums or the plugin are at fault, since a reload did not help: {self.mismatch}"
            state.sums_fault, state.mismatches = Finding(why, now_s), state.mismatches | {"source"}
            effects.append(Log("error", "using files instead of sums", {"reason": why, "duration_s": SUMS_RETRY_S}))
        state.mismatches |= {self.check}
        return effects


class Cached(Event, frozen=True):
    """The engine may have cached these streams' prefixes without a version key. None says that it has been flushed."""

    streams: Collection[str] | None

    def _apply(self, state: GatewayState, _now_s: float) -> None:
        state.unsalted = frozenset() if self.streams is None else state.unsalted.union(self.streams)


def _lose(state: GatewayState, stream: Stream, why: str, *, flush: bool = False) -> Effects:
    stream.missed_goal |= stream.catches_up
    if not stream.adapter:
        flush |= bool(state.doubters)
        _forget_all(state, why)
    stream.applied, stream.lost = None, why
    state.unsalted |= {stream.name} if flush else set()
    message = "adapter unknown" if stream.adapter else "weights unknown"
    return [Cut(why, stream.name if stream.adapter else None), Log("warning", message, _about(stream, why))]


def _forget_all(state: GatewayState, why: str) -> None:
    state.doubters = frozenset()
    for each in state.streams.values():
        if each.applied:
            each.applied, each.lost = None, why


def _about(stream: Stream, why: str, **more: object) -> Mapping[str, object]:
    return {"stream": stream.name, **more, "reason": why}


# -- updates --------------------------------------------------------------------------------------------------


class Stepped(Event, frozen=True):
    """A stream's update has taken one step of `transitions`. An attempt begins with the one that has a `target`."""

    stream: str
    step: transitions.Event
    target: VersionInfo | None = None

    def _apply(self, state: GatewayState, _now_s: float) -> None:
        stream = state.streams[self.stream]
        stream.phase, stream.target = after(stream.phase, self.step), self.target or stream.target
        if self.step is transitions.Event.RESUMED:
            stream.failure, stream.failed_moves, stream.lost = None, 0, "" if stream.applied else stream.lost


class FilesNeeded(Event, frozen=True):
    """An update needs files on a host that rebuilds on demand, for this reason if any, and may be waiting for them."""

    stream: str
    reason: str
    waits: bool = False

    def _apply(self, state: GatewayState, _now_s: float) -> None:
        stream = state.streams[self.stream]
        stream.files_reason, stream.awaits_files = self.reason, self.waits
        if self.waits:
            _settle(stream)


class Ended(Event, frozen=True):
    """An attempt has succeeded, or has been put off before the pause."""

    stream: str

    def _apply(self, state: GatewayState, _now_s: float) -> None:
        stream = state.streams[self.stream]
        stream.target = None
        if stream.phase in MOVING:
            stream.phase = after(stream.phase, transitions.Event.ABANDONED)


class Failed(Event, frozen=True):
    """An attempt has failed. The delay before the next one doubles if this one has disturbed requests."""

    version: VersionInfo
    why: str
    superseded: bool = False

    def _apply(self, state: GatewayState, now_s: float) -> Effects:
        stream = state.streams[self.version.stream]
        is_news = stream.phase in MOVING or not (self.superseded or (stream.failure and stream.failure.why == self.why))
        stream.failure = Finding(self.why, now_s)
        _settle(stream)
        if stream.phase in MOVING:
            stream.phase, stream.failed_moves = after(stream.phase, transitions.Event.FAILED), stream.failed_moves + 1
        return [Log("warning", "update failed", _about(stream, self.why, version=self.version.version))] * is_news


class Refused(Event, frozen=True):
    """The engine cannot load a version. Refusals are kept for the manifests that the daemon has `known`."""

    version: VersionInfo
    why: str
    known: Collection[str]

    def _apply(self, state: GatewayState, now_s: float) -> Effects:
        stream = state.streams[self.version.stream]
        _settle(stream)
        if stream.catches_up:  # it would never serve, and a full load may work where a delta is refused
            return _lose(state, stream, f"the engine cannot catch up: {self.why}")
        kept = {manifest: why for manifest, why in stream.refused.items() if manifest in self.known}
        stream.refused, stream.last_refused = kept | {self.version.manifest: self.why}, (self.version, self.why)
        stream.failure = Finding(self.why, now_s)
        return [Log("error", "version refused", _about(stream, self.why, version=self.version.version))]
