"""Hold what the gateway knows of its engine, and derive from it what is served and whether the engine is paused.

Any module may read the state. Only `events` writes it, except for the parts that a follower and the loader fill in.

Invariant: a stream has a label only while the engine is known to hold those weights. A pause lasts until its holder
ends it. An adapter's failure affects only that adapter. The model's failure affects all streams, because adapters run
on its weights.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import IntEnum, auto
from typing import Final, Literal, NamedTuple

from ....protocol.backoff import doubled
from ....protocol.gossip.turns import Restart, Restarts
from ...engines.plugin_protocol import Reply
from ...ipc.schemas import VersionInfo
from ..version_policy import Applied, Order, identity
from .profile import EngineProfile
from .transitions import MOVING, State
from .view import HostView

RETRY_S: Final = 1.0
MAX_RETRY_S: Final = 60.0
NOT_CHECKED_YET: Final = "the engine has not been checked yet"
"""The cause of `Fault.UNCHECKED` until a new gateway's first poll has ended."""

Check = Literal["files", "delta", "pass", "source"]
"""The kind of check: against a slot's files, or against the signed sums in a delta or in a verification pass.

"source" stands for files that the engine equals, although it differs from the sums or from a trainer's snapshot.
"""
Doubter = Literal["daemon", "files"]
Holder = Literal["update", "trainer"]
_BY_URGENCY: Final = ("loading", "resuming", "pausing", "error", "rebuilt", "fetching", "idle")


class Fault(IntEnum):
    """Why the engine gets no requests, in the order in which the causes are reported."""

    BLOCKED = auto()
    """A program that embeds the gate has blocked it."""
    DOWN = auto()
    """The supervisor is replacing the engine. It is polled only until it is drained, and new requests may wait."""
    NODE = auto()
    """Another node of the engine is out of contact."""
    OVERDUE = auto()
    """A call has passed its time limit. The weights stay known, so a late answer costs no reload."""
    UNCHECKED = auto()
    """The last poll failed, or a request has cast doubt on its result."""
    SUSPENDED = auto()
    """Another client has paused the engine or put it to sleep. Only that client may undo this."""
    PAUSED = auto()
    """The engine has not confirmed a resume. Updates go on."""
    UNHEALTHY = auto()
    """The engine answers, but cannot generate. Updates go on."""


STUCK: Final = (Fault.OVERDUE, Fault.PAUSED, Fault.UNHEALTHY)
"""The faults under which running requests may never end."""


class Finding(NamedTuple):
    """A fault's cause, and when it was found."""

    why: str
    since_s: float


class Pause(NamedTuple):
    """How a holder wants the engine paused. `idle` and `keep_cache` are those of `Engine.pause`."""

    holder: Holder | None
    idle: bool = False
    keep_cache: bool = False


RUNNING: Final = Pause(None)


@dataclass
class Stream:
    """One stream's weights in the engine, and its update."""

    name: str
    adapter: str = ""
    view: HostView = field(default_factory=HostView)
    applied: Applied | None = None
    """The confirmed version, which labels the stream's responses."""
    labels: dict[int, str] = field(default_factory=dict)
    """The publisher's labels of the versions that were served recently. Changed in place."""
    path: str | None = None
    """The path that the engine should report, which is that of the last full load."""
    lost: str = ""
    """Why the stream's weights are unknown until the next load. It is empty for the engine's start-up weights."""
    losses: int = 0
    """How often the stream's weights, or all of the engine's, have become unknown."""
    goal: VersionInfo | None = None
    """The version that the engine must catch up to after a load, before the stream is served."""
    least: Order = (0, 0)
    """The version that suffices if catching up to `goal` fails or needs files."""
    missed_goal: bool = False
    """Whether the weights were lost while catching up, so that the next load should not use older files."""
    phase: State = State.IDLE
    target: VersionInfo | None = None
    """The version of the running attempt, or of the last one if that failed."""
    files_reason: str = ""
    """Why the running or last update needs files on a host that rebuilds on demand."""
    awaits_files: bool = False
    failure: Finding | None = None
    """Why the last update failed, until one succeeds."""
    was_superseded: bool = False
    """Whether the last update failed only because a newer version had replaced its files."""
    failed_moves: int = 0
    refused: Mapping[str, str] = field(default_factory=dict)
    """Why the engine cannot load a version, by manifest, until it restarts or its availability changes."""
    last_refused: tuple[VersionInfo, str] | None = None
    """The last refused version, and why. It outlasts the engine's process, so the next process avoids that version."""
    hold: int | None = None
    """The version at which the stream is held."""

    @property
    def is_behind(self) -> bool:
        """Whether the stream follows the latest version, and the fleet has announced a newer one."""
        head = self.view.head
        return self.hold is None and head is not None and (self.applied is None or head > self.applied.order)

    @property
    def is_absent(self) -> bool:
        """Whether requests cannot use the stream.

        An adapter from the engine's command line serves until a version arrives.
        """
        return bool(self.lost or (self.adapter and self.view.held and not self.applied))

    @property
    def catches_up(self) -> bool:
        """Whether the stream's weights are known, but older than its goal."""
        return bool(self.applied and self.goal and self.applied.order < identity(self.goal).order)

    def reasons(self, lag: str, *, is_blocked: bool) -> list[str]:
        """Return this stream's own reasons for not being ready. `lag` is the daemon's part of them."""
        why = lag if self.applied else "no weights confirmed yet" + (lag and f" ({lag})")
        found = [f"stream {self.name}: {why}"] if why else []
        is_intact = self.adapter and self.applied  # the version that failed has not touched the one that is served
        if self.failure and (found or is_blocked or (self.phase is State.ERROR and not is_intact)):
            found.append(f"the last update failed: {self.failure.why}")
        if self.awaits_files and (found or is_blocked):
            found.append("the files are being rebuilt")
        return found


@dataclass
class GatewayState:
    """One engine's state. Changes are detected with a shallow copy, so most collections are replaced, not mutated."""

    now_s: float = 0.0
    """The time of the last event."""
    streams: Mapping[str, Stream] = field(default_factory=dict)
    faults: Mapping[Fault, Finding] = field(default_factory=dict)
    is_stop_planned: bool = False
    """Whether the supervisor has stopped the engine for no fault of its own, until the next one is up."""
    profile: EngineProfile = field(default_factory=EngineProfile)
    workers: tuple[Reply, ...] = ()
    """How the workers last described themselves."""
    holds: Mapping[object, Pause] = field(default_factory=dict)
    """The pauses, by `Holder` or by another holder's token. A pause of RUNNING only keeps new requests waiting."""
    draining: frozenset[str] = frozenset()
    """The streams whose updates wait for running requests."""
    confirmed: Pause | None = RUNNING
    """The last pause or resume, or None if the engine has not confirmed it."""
    stray_pause: Literal["", "inherited", "failed"] = "inherited"
    """Why the engine may have a pause that nobody holds: from an earlier gateway, or from a delayed call."""
    unsalted: frozenset[str] = frozenset()
    """The streams whose cached prefixes may be wrong or lack a version key."""
    mismatches: frozenset[Check] = frozenset()
    """The checks that have failed, and have not passed since."""
    doubters: frozenset[Doubter] = frozenset()
    """The sources of open doubts about the model, which the signed sums may clear.

    Output and updates wait meanwhile.
    """
    stall: Finding | None = None
    """Set from a stall of the gateway until a check shows that the engine has not restarted.

    Requests wait meanwhile.
    """
    sums_fault: Finding | None = None
    """Why the files are used instead of the signed sums."""
    failed_starts: Mapping[str, str] = field(default_factory=dict)
    """Why the engine did not start on a version of the model, by manifest."""
    start_failure: str = ""
    """Why the engine's last start failed, whether the version or the host is at fault, until one succeeds."""
    postponed: deque[str] = field(default_factory=lambda: deque(maxlen=256))
    """The manifests of the last versions that need a restart.

    It is changed in place, so no task wakes before the attempt ends.
    """
    took_relative: bool | None = None
    """Whether the engine could take relative deltas at its last update. It outlasts the engine's process."""
    not_held: str = ""
    """The last manifest that another host of the engine refused to lease. That host's files may be newer already."""
    failed_stops: int = 0
    """How many updates to an intermediate version have ended in a full load since the last delta."""
    loads_without_stop: int = 0
    """How many full loads of the latest version come before an intermediate version is tried again."""
    began_on_demand: bool = False
    """Whether the host rebuilt on demand when the model's last attempt began. A new hold changes that."""
    lag: int = 0
    """How many versions the model was behind when its last attempt began."""
    lag_before_stop: int = 0
    """`lag` at the model's last update, if that went to an intermediate version without a delta check. Otherwise 0."""

    def __post_init__(self) -> None:
        self.restarts = Restarts(self._start_failure)

    def _start_failure(self, needed: Restart) -> str:
        later = [each.manifest for each in self.model.view.known if identity(each).order >= needed.order]
        return next(filter(None, map(self.refusals(self.model.name).get, [needed.manifest, *later])), "")

    def needed_restart(self) -> Restart | None:
        """Tell `restarts` the engine's version, and return the restart that is still needed."""
        if applied := self.model.applied:
            self.restarts.confirmed(applied.order if self.model.hold is None else (0, 0))  # it may go back
        return self.restarts.needed

    @property
    def loses_ground(self) -> bool:
        """Whether the last update to an intermediate version brought the model no closer to the latest one."""
        return 0 < self.lag_before_stop <= self.lag

    @property
    def sums_problem(self) -> str:
        """Why the engine needs files on a host that rebuilds on demand, or ""."""
        return self.sums_fault.why if self.sums_fault else self.profile.relative_problem

    @property
    def uses_sums(self) -> bool:
        """Whether the model is updated and verified by the signed sums, without files."""
        return self.model.view.on_demand and not self.sums_problem

    @property
    def model(self) -> Stream:
        """The stream of the model's own weights. It has no name if the gateway follows only adapters."""
        for each in self.streams.values():
            if not each.adapter:
                return each
        return Stream("")

    def stream(self, name: str) -> Stream:
        """Return a stream, or a blank one if it has been deleted since the caller learned of it."""
        return self.streams.get(name) or Stream(name, adapter=name)

    @property
    def foremost(self) -> Stream:
        """The stream in the most urgent update phase. The status reports that phase for the whole gateway."""
        return min(self.streams.values(), key=lambda each: _BY_URGENCY.index(each.phase), default=None) or self.model

    def why(self, *faults: Fault) -> str:
        """Return the cause of the first of these faults that the engine has, or ""."""
        return next((self.faults[each].why for each in faults if each in self.faults), "")

    @property
    def unavailable(self) -> str:
        """Why the engine cannot be updated, or ""."""
        return self.why(Fault.DOWN, Fault.NODE, Fault.OVERDUE, Fault.UNCHECKED, Fault.SUSPENDED)

    @property
    def blocked(self) -> str:
        """Why no request is admitted, or ""."""
        if (lost := self.model.lost) and not self.why(Fault.DOWN, Fault.NODE, Fault.SUSPENDED):
            return f"{lost}; requests are refused until the weights are reloaded"
        if not self.faults:
            goal = self.model.goal
            return f"the engine is catching up with version {goal.version}" if goal and self.model.catches_up else ""
        return self.why(Fault.BLOCKED) or f"the engine is not available: {self.why(min(self.faults))}"

    @property
    def awaits_first_check(self) -> bool:
        """Whether `blocked` only says that a new gateway's first poll has not ended."""
        return bool(self.faults) and self.why(min(self.faults)) == NOT_CHECKED_YET and not self.model.lost

    @property
    def trouble(self) -> str:
        """Why nothing is served, or "" if restarting the engine would not help."""
        if self.why(Fault.DOWN, Fault.SUSPENDED):
            return ""
        model = self.model
        is_preparing = (model.awaits_files or (model.target and not model.failure)) and not self.unavailable
        return self.why(*STUCK) or ("" if is_preparing or model.phase in MOVING else self.blocked)

    @property
    def holds_requests(self) -> bool:
        """Whether new requests wait without a time limit. An update's pause has one."""
        return any(holder != "update" for holder in self.holds)

    @property
    def frozen(self) -> bool:
        """Whether a trainer wants the running requests stopped."""
        return self.holds.get("trainer", RUNNING) != RUNNING

    @property
    def pause(self) -> Pause:
        """How the engine should be paused. Stopped requests that an update has to drain run to their end first."""
        return self.holds.get("update") or (RUNNING if self.draining else self.holds.get("trainer", RUNNING))

    @property
    def owed(self) -> Pause | None:
        """The pause or resume that still has to be sent to the engine, if any."""
        return None if self.pause == self.confirmed or Fault.SUSPENDED in self.faults else self.pause

    @property
    def generates(self) -> bool:
        """Whether the engine is expected to generate, because it is not paused or stopped."""
        return self.pause == self.confirmed == RUNNING and not self.why(Fault.DOWN, Fault.SUSPENDED)

    def needs_flush(self, stream: str) -> bool:
        """Return whether the prefix cache must be emptied before an update. An adapter's new name separates it."""
        return bool(self.unsalted) and not self.streams.get(stream, self.model).adapter

    def refusals(self, stream: str) -> Mapping[str, str]:
        """Return why each version of a stream that must not be tried was refused, by manifest."""
        found = self.stream(stream)
        return found.refused if found.adapter else {**self.failed_starts, **found.refused}

    def may_update(self, version: VersionInfo, now_s: float) -> bool:
        """Return whether an attempt may begin. A failure delays only that version, and adapters follow the model."""
        stream, model = self.streams[version.stream], self.model
        awaits_model = model.lost or not (model.applied or model.failure or model.phase is State.IDLE)
        if self.unavailable or self.doubters or (stream.adapter and awaits_model):
            return False
        if stream.failure is None or stream.target is None or stream.target.manifest != version.manifest:
            return True
        return now_s >= stream.failure.since_s + doubled(RETRY_S, max(stream.failed_moves - 1, 0), MAX_RETRY_S)
