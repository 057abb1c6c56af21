"""Define everything that changes the gateway's state. `handle` takes an event and the time, and returns the effects."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from typing import Concatenate, Final, Literal, NamedTuple, ParamSpec

from ....protocol.gossip.turns import Restart
from ...ipc.errors import UnknownVersionError
from ...ipc.schemas import VersionInfo
from ..drivers.base import Condition, Running
from ..errors import GroupRefusedError
from ..version_policy import Applied, Order
from .profile import EngineProfile
from .state import NOT_CHECKED_YET, RUNNING, STUCK, Check, Doubter, Fault, Finding, GatewayState, Pause, Stream
from .transitions import MOVING, State, after
from .transitions import Event as Step
from .view import HostView

SUMS_RETRY_S: Final = 6 * 3600.0
"""How long the files are used before the sums get another try, which can cost one more reload."""
_LABELS: Final = 4096
"""How many versions' labels are kept. This is more than any request runs through."""


class Cut(NamedTuple):
    """An effect that ends the running requests of a stream, or of all, with an error."""

    why: str
    stream: str | None = None


class Log(NamedTuple):
    """An effect that writes a line to the log."""

    level: Literal["info", "warning", "error"]
    message: str
    fields: Mapping[str, object]


Effects = list[Cut | Log | Literal["wake", "admit", "poll"]]
"""An event's effects: "wake" wakes the gateway's tasks, "admit" also waiting requests, and "poll" polls the engine."""


Event = Callable[[GatewayState], Effects | None]
"""A state change, caused by something that the gateway has done or learned."""
P = ParamSpec("P")


def _event(apply: Callable[Concatenate[GatewayState, P], Effects | None]) -> Callable[P, Event]:
    """Turn a function into an event constructor, which takes all arguments but the state. `handle` supplies that."""
    return lambda *arguments, **options: lambda state: apply(state, *arguments, **options)


def handle(state: GatewayState, event: Event, now_s: float) -> Effects:
    """Apply an event to the state, and return the effects to carry out."""
    state.now_s = now_s
    before, blocked, offer = _snapshot(state), state.blocked, _offer(state)
    effects = event(state) or []
    if _snapshot(state) == before:
        return effects
    if (why := state.blocked) != blocked and Fault.DOWN not in state.faults:  # a supervisor logs its own reasons
        effects.append(Log("info", "not serving" if why else "serving", {"reason": why} if why else {}))
    return [*effects, "wake" if (why, _offer(state)) == (blocked, offer) else "admit"]


def _offer(state: GatewayState) -> object:
    # Other holds must wake no request as they begin, or each abort would restart the time limits of all that wait.
    streams = [(each.applied, each.lost, each.hold) for each in state.streams.values()]
    return "trainer" in state.holds, state.stall is None, streams


def _snapshot(state: GatewayState) -> object:
    return [vars(each).copy() for each in (state, *state.streams.values())]


# -- the engine's health --------------------------------------------------------------------------------------


@_event
def attached(state: GatewayState, profile: EngineProfile) -> None:
    """An engine was attached to the gateway. It serves nothing until its first poll."""
    state.profile = profile
    _set_fault(state, Fault.UNCHECKED, NOT_CHECKED_YET)


@_event
def diagnosed(state: GatewayState, fault: Fault, why: str = "") -> None:
    """The engine has a fault. An empty cause clears the fault."""
    _set_fault(state, fault, why)


@_event
def mistrusted(state: GatewayState, why: str) -> Effects:
    """A response had a wrong label, or a connection broke.

    In an update's pause this sets no fault, because the update checks the engine itself.
    """
    if "update" not in state.holds:
        state.faults = {**state.faults, Fault.UNCHECKED: Finding(why, state.now_s)}
    return ["poll"]


@_event
def stalled(state: GatewayState, for_s: float) -> Effects:
    """The gateway has stalled, so it may have missed a restart of the engine."""
    state.stall = Finding(f"the gateway was stalled for {for_s:.0f} s", state.now_s)
    return ["poll", Log("info", "checking the engine", {"reason": state.stall.why})]


@_event
def recognized(state: GatewayState, since_s: float, *, may_have_restarted: bool = False) -> Effects:
    """The engine was checked, which clears a stall from before `since_s`.

    If it may have restarted, its label is dropped.
    """
    effects: Effects = []
    if state.stall and state.stall.since_s <= since_s:
        if state.model.applied and may_have_restarted:
            effects = _lose(state, state.model, f"{state.stall.why}, and this engine may have restarted meanwhile")
        state.stall = None
    return effects


@_event
def polled(state: GatewayState, began_s: float, failure: str) -> None:
    """A poll has ended. A successful poll does not clear faults that arose after it began."""
    found = state.faults.get(Fault.UNCHECKED)
    if failure or (found and found.since_s <= began_s):
        _set_fault(state, Fault.UNCHECKED, failure)


@_event
def ticked(state: GatewayState, overdue: str, cut_s: float) -> Effects:
    """A timer has fired. `overdue` describes a late call, and a stuck engine's requests are ended after `cut_s`."""
    _set_fault(state, Fault.OVERDUE, overdue)
    if state.sums_fault and state.now_s >= state.sums_fault.since_s + SUMS_RETRY_S:
        state.sums_fault = None
    endless = (*STUCK, Fault.UNCHECKED) if state.stall else STUCK  # output then waits for a poll that succeeds
    stuck = (found for fault, found in state.faults.items() if fault in endless)
    return [Cut(found.why) for found in stuck if state.now_s >= found.since_s + cut_s]


@_event
def stopped(state: GatewayState, why: str, *, planned: bool = False) -> Effects:
    """The supervised process has ended or is about to. Its weights, caches, pauses and faults end with it."""
    state.is_stop_planned |= planned
    state.needed_restart()  # the weights that it has confirmed are about to be forgotten
    _forget_all(state, "the engine has restarted")
    state.model.lost, state.unsalted = "", frozenset()
    state.faults = {Fault.DOWN: Finding(why, state.now_s)}
    state.holds = {holder: RUNNING for holder in state.holds if holder != "update"}
    state.confirmed, state.stray_pause = RUNNING, ""
    return [Cut(state.blocked)]


@_event
def started(state: GatewayState, why: str) -> Effects:
    """A new engine process is up, and all calls to the old one have ended. It counts as down until it is checked."""
    for each in state.streams.values():
        each.refused, each.last_refused = {}, None
        if each.failure:
            each.failure, each.target, each.failed_moves = None, None, 0
        each.phase = State.IDLE if each.phase is State.ERROR else each.phase
    state.postponed.clear()
    state.is_stop_planned = False
    return stopped(why)(state) or []


@_event
def restart_needed(state: GatewayState, restart: Restart) -> None:
    """A version changes a file or a tensor that the engine reads only at its start."""
    state.restarts.need(restart)
    state.postponed.append(restart.manifest)


@_event
def out_of_reach(state: GatewayState) -> None:
    """No update takes the engine to the newest version, so its next start must not be on older files."""
    state.model.missed_goal = True


@_event
def postponed(state: GatewayState, version: VersionInfo) -> None:
    """An adapter's version is postponed until the engine has restarted with other options."""
    state.postponed.append(version.manifest)


@_event
def starts_failed(state: GatewayState, causes: Mapping[str, str]) -> None:
    """Set the versions on which the engine fails to start. `causes` has the reason for each, by manifest."""
    state.failed_starts = causes


@_event
def start_ended(state: GatewayState, failure: str = "") -> None:
    """The engine has come up, or has failed to for this reason."""
    state.start_failure = failure


def _set_fault(state: GatewayState, fault: Fault, why: str) -> None:
    found = state.faults.get(fault)
    if why and not (found and fault in STUCK):  # its first cause stays, because an engine's errors may differ each time
        state.faults = {**state.faults, fault: Finding(why, found.since_s if found else state.now_s)}
    elif found and not why:
        state.faults = {each: finding for each, finding in state.faults.items() if each is not fault}
        for stream in state.streams.values() if fault in {Fault.UNCHECKED, Fault.SUSPENDED} else ():
            stream.refused = {}  # another process may answer now, and a sleeping engine refuses everything


# -- pauses ---------------------------------------------------------------------------------------------------


@_event
def held(state: GatewayState, holder: object, pause: Pause | None) -> None:
    """A holder starts or changes its pause of the engine. None ends the pause."""
    state.holds = {each: how for each, how in {**state.holds, holder: pause}.items() if how}


@_event
def draining(state: GatewayState, name: str, *, waits: bool) -> Effects:
    """An update starts or stops waiting for running requests."""
    before = state.pause
    state.draining = state.draining | {name} if waits else state.draining - {name}
    return [] if state.pause == before else ["poll"]


@_event
def pause_sent(state: GatewayState, pause: Pause, failure: str = "", *, rejected: bool = False) -> None:
    """A pause call or a resume call has ended. One that failed may have taken effect, unless it was `rejected`."""
    if not rejected:
        state.confirmed = None if failure else pause
        if pause != RUNNING:
            state.stray_pause = "failed" if failure else ""
    if pause == RUNNING or not failure:
        _set_fault(state, Fault.PAUSED, failure and f"it did not resume: {failure}")


# -- weights --------------------------------------------------------------------------------------------------


@_event
def followed(state: GatewayState, name: str, adapter: str = "", view: HostView | None = None) -> None:
    """The gateway follows a stream, as the model's own weights or as an adapter."""
    stream = state.streams.get(name) or Stream(name)
    state.streams, stream.adapter, stream.view = {**state.streams, name: stream}, adapter, view or stream.view


@_event
def dropped(state: GatewayState, name: str) -> None:
    """The gateway no longer follows an adapter's stream. Its running requests go on."""
    state.streams = {each: stream for each, stream in state.streams.items() if each != name}
    state.unsalted = frozenset("" if each == name else each for each in state.unsalted)


@_event
def hold_changed(state: GatewayState, name: str, version: int | None) -> Effects:
    """A stream is held at a version or, with None, follows the latest again."""
    stream = state.streams[name]
    stream.hold, stream.goal = version, None
    if not stream.adapter:  # the version that needed a restart may no longer be wanted
        state.restarts.needed = None
        state.postponed.clear()
    if version is None:
        return [Log("info", "hold released", {"stream": name})]
    return [Log("info", "held", {"stream": name, "version": version})]


@_event
def aimed(state: GatewayState, goal: VersionInfo | None, least: Order = (0, 0)) -> None:
    """The model must reach `goal` before it is served, or only `least` if catching up fails or needs files."""
    state.model.goal, state.model.least = goal if state.model.hold is None else None, least


def _settle(stream: Stream) -> None:
    """Drop a stream's goal if the engine has reached `stream.least`."""
    if stream.applied and stream.applied.order >= stream.least:
        stream.goal = None


@_event
def confirmed(
    state: GatewayState,
    name: str,
    applied: Applied | None,
    path: str | None = None,
    *,
    by_delta: bool = False,
    repaired: bool = False,
) -> Effects:
    """The engine has confirmed a version. After a delta, this counts only if the previous weights are still known."""
    stream = state.streams[name]
    # An adapter's load has no resume, which would end a pause that an earlier gateway has left.
    must_resume = bool(stream.adapter) and not any(each.applied for each in state.streams.values())
    if must_resume:
        state.confirmed = None
    if applied:
        stream.labels.pop(applied.version, None)
        stream.labels[applied.version] = applied.label
        if len(stream.labels) > _LABELS:
            del stream.labels[next(iter(stream.labels))]
    if stream.applied or not by_delta:
        stream.applied, stream.path = applied, stream.path if by_delta else path
        stream.lost = stream.lost if stream.phase is State.RESUMING else ""  # it serves only after the resume
        if not stream.catches_up:
            stream.goal, stream.missed_goal = None, False
    if repaired and not stream.adapter:  # damage that a daemon has found since explains the sums' mismatches
        state.sums_fault, state.mismatches = None, state.mismatches - {"delta", "pass"}
    return ["poll"] if must_resume else []


@_event
def lost(state: GatewayState, name: str, why: str, *, flush: bool = False) -> Effects:
    """A stream's weights are unknown. With `flush`, the prefixes that were cached under its label may be wrong too."""
    return _lose(state, state.streams[name], why, flush=flush)


@_event
def doubted(state: GatewayState, by: Doubter, *, is_open: bool) -> None:
    """A doubt about the model was opened or closed. An open doubt awaits a check against the signed sums."""
    state.doubters = state.doubters | {by} if is_open else state.doubters - {by}


@_event
def reported(state: GatewayState, running: Running) -> Effects:
    """The engine has reported its version and path. Unexpected values mean a restart, or a load by another client."""
    model, label, path = state.model, running.label, running.path
    if state.stray_pause == "inherited" and not (model.name and (label or "").isdecimal()):
        state.stray_pause = ""  # no gateway has updated this engine
    if model.applied is None or (label == str(model.applied.version) and path in {None, model.path}):
        return []
    for each in state.streams.values():
        each.refused = {}
    if label == str(model.applied.version):
        return _lose(state, model, f"the engine reports weights from {path!r}, not from {model.path}")
    return _lose(state, model, f"the engine reports version {label!r}, not {model.applied.version}")


@_event
def described(state: GatewayState, engine: str, found: Condition) -> Effects:
    """The engine has reported whether it is paused or asleep, and its workers have reported their versions."""
    model, state.workers = state.model, found.workers
    if found.asleep:
        state.confirmed = RUNNING if state.confirmed == RUNNING else None  # waking up may end our pause
    elif state.stray_pause == "inherited" or (state.stray_pause and found.paused):
        state.confirmed, state.stray_pause = None, ""
    served = [each for each in state.streams.values() if each.applied]
    # While nothing is served, a pause is taken for the remainder of an interrupted update.
    is_foreign = found.paused and state.confirmed == RUNNING and (served or Fault.SUSPENDED in state.faults)
    how = "asleep" if found.asleep else "paused" if is_foreign else ""
    why = how and f"{engine} is {how}; updates wait; wake it up or resume it"
    _set_fault(state, Fault.SUSPENDED, why)
    if how and not found.workers:
        why = "the engine was suspended, and only the plugin can tell whether it kept its weights"
        return [effect for each in served for effect in _lose(state, each, why)]
    if model.applied and any(worker.manifest != model.applied.manifest for worker in found.workers):
        model.missed_goal |= bool(model.target) and not how  # a rank does that if a delta shows a mismatch
        why = f"the engine has discarded or replaced version {model.applied.version}"
        return _lose(state, model, why, flush=not how)
    return []


@_event
def compared(state: GatewayState, check: Check, mismatch: str = "") -> Effects:
    """The model was compared with its version, and differs from it if there is a `mismatch`.

    After a mismatch with the files, either side may be damaged, so the slots are hashed before the next load. If a
    check by the sums fails twice in a row, the files are used for a while, so that reloads cannot follow each other for
    ever.
    """
    if not mismatch:
        state.mismatches -= {check}
        return []
    effects = _lose(state, state.model, mismatch, flush=True)
    if check in state.mismatches - {"files", "source"}:
        why = f"the signed sums or the plugin are at fault, since a reload did not help: {mismatch}"
        state.sums_fault, state.mismatches = Finding(why, state.now_s), state.mismatches | {"source"}
        effects.append(
            Log(
                "error",
                "verifying the engine against files instead of the signed sums",
                {"reason": why, "duration_s": SUMS_RETRY_S},
            )
        )
    state.mismatches |= {check}
    return effects


@_event
def cached(state: GatewayState, streams: Collection[str] | None) -> None:
    """The engine may have cached these streams' prefixes without a version key.

    None means that the cache was flushed.
    """
    state.unsalted = frozenset() if streams is None else state.unsalted.union(streams)


def _lose(state: GatewayState, stream: Stream, why: str, *, flush: bool = False) -> Effects:
    stream.missed_goal |= stream.catches_up
    if not stream.adapter:
        flush |= bool(state.doubters or state.stall)
        _forget_all(state, why)
    stream.applied, stream.lost, stream.losses = None, why, stream.losses + 1
    state.unsalted |= {stream.name} if flush and not stream.adapter else set()
    message = "adapter unknown" if stream.adapter else "weights unknown"
    return [Cut(why, stream.name if stream.adapter else None), Log("warning", message, _about(stream, why))]


def _forget_all(state: GatewayState, why: str) -> None:
    state.doubters = frozenset()
    for each in state.streams.values():
        each.losses += 1
        if each.applied:
            each.applied, each.lost = None, why


def _about(stream: Stream, why: str, **more: object) -> Mapping[str, object]:
    return {"stream": stream.name, **more, "reason": why}


# -- updates --------------------------------------------------------------------------------------------------


@_event
def waited(state: GatewayState, name: str, *, has_version: bool) -> None:
    """A stream has no version to load, or may not load it yet."""
    stream = state.streams[name]
    stream.phase = after(stream.phase, Step.ANNOUNCED if has_version or stream.is_behind else Step.GONE)
    if stream.hold is None and stream.applied and stream.view.current and stream.applied.order >= stream.view.current:
        stream.view.is_apart = False


@_event
def began(state: GatewayState, target: VersionInfo) -> None:
    """An attempt to update to a version has begun."""
    stream = state.streams[target.stream]
    stream.phase, stream.target = after(stream.phase, Step.COMMITTED), target
    if not stream.adapter:
        state.began_on_demand = stream.view.on_demand
        state.lag = target.version - stream.applied.version if stream.applied else 0
        if stream.applied and stream.view.on_demand:
            state.took_relative = not state.profile.relative_problem


@_event
def stepped(state: GatewayState, name: str, step: Step) -> None:
    """A stream's update has moved to its next state in the table of `transitions`."""
    stream = state.streams[name]
    stream.phase = after(stream.phase, step)
    if step is Step.RESUMED:
        stream.failure, stream.failed_moves, stream.lost = None, 0, "" if stream.applied else stream.lost


@_event
def files_needed(state: GatewayState, name: str, reason: str, *, waits: bool = False) -> None:
    """An update needs files on a host that rebuilds on demand. This records the reason, and whether it is waiting."""
    stream = state.streams[name]
    stream.files_reason, stream.awaits_files = (reason, waits) if stream.view.on_demand else ("", False)
    if stream.awaits_files:
        _settle(stream)


@_event
def moved(state: GatewayState, method: str, *, was_stop: bool, checked: bool) -> None:
    """The model was updated. While every update is a full load, intermediate versions are tried less and less often."""
    state.lag_before_stop = state.lag if was_stop and not checked else 0
    if method == "delta":
        state.failed_stops = state.loads_without_stop = 0
    elif was_stop:
        state.loads_without_stop = 2**state.failed_stops
        state.failed_stops += 1
    else:
        state.loads_without_stop = max(state.loads_without_stop - 1, 0)


@_event
def ended(state: GatewayState, name: str) -> None:
    """An update attempt has succeeded, or was postponed before the pause."""
    stream = state.streams[name]
    stream.target = None
    if stream.phase in MOVING:
        stream.phase = after(stream.phase, Step.ABANDONED)


@_event
def failed(state: GatewayState, version: VersionInfo, error: Exception) -> Effects:
    """An attempt has failed. The delay before the next one doubles if this one has disturbed requests."""
    stream, why, superseded = state.streams[version.stream], str(error), isinstance(error, UnknownVersionError)
    if isinstance(error, GroupRefusedError) and not stream.adapter:
        state.not_held = version.manifest
    if state.is_stop_planned:  # the stop has cut it short, which says nothing about the version
        stream.target = None
        stream.phase = after(stream.phase, Step.FAILED) if stream.phase in MOVING else stream.phase
        return [Log("info", "update ended by a restart", _about(stream, why, version=version.version))]
    is_news = stream.phase in MOVING or not (superseded or (stream.failure and stream.failure.why == why))
    stream.failure, stream.was_superseded = Finding(why, state.now_s), superseded
    _settle(stream)
    if stream.phase in MOVING:
        stream.phase, stream.failed_moves = after(stream.phase, Step.FAILED), stream.failed_moves + 1
    return [Log("warning", "update failed", _about(stream, why, version=version.version))] * is_news


@_event
def refused(state: GatewayState, version: VersionInfo, why: str) -> Effects:
    """The engine cannot load a version. Refusals are kept for the manifests that the daemon still knows."""
    stream = state.streams[version.stream]
    _settle(stream)
    if stream.catches_up:  # it would never serve, and a full load may work where a delta is refused
        return _lose(state, stream, f"the engine cannot catch up: {why}")
    known = {each.manifest for each in stream.view.known}
    kept = {manifest: cause for manifest, cause in stream.refused.items() if manifest in known}
    stream.refused, stream.last_refused = kept | {version.manifest: why}, (version, why)
    stream.failure = Finding(why, state.now_s)
    return [Log("error", "version refused", _about(stream, why, version=version.version))]
