"""Keep the released names of the gateway that it no longer uses itself."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any, Final

import msgspec

from ..gateway.admission import AdmissionGate
from ..gateway.core import events
from ..gateway.core.state import Fault
from ..gateway.core.transitions import Event, State, after
from ..gateway.drivers.routes import GENERATION
from ..gateway.response_stamp import _split
from ..gateway.update.follower import Follower
from ..gateway.update.updater import Updater
from ..gateway.version_policy import Applied
from ..ipc.schemas import VersionInfo

VERSIONED_ROUTES: Final = frozenset(GENERATION.split())
"""The generation routes that all engines share."""


def cut(data: bytes) -> Iterator[tuple[str, bytes]]:
    """Yield the name and raw bytes of each member of a JSON object. A list's elements have no name.

    Raises ValueError for input that Python's JSON parser rejects, and for any value other than an object or a list.
    """
    try:
        return ((name, bytes(value)) for name, value in _split(data.lstrip()))
    except msgspec.DecodeError as error:
        raise ValueError(str(error)) from None


class _BlockedRoutes:
    """Reads `routes.blocked` of a driver or of its class."""

    def __get__(self, instance: Any, owner: Any) -> frozenset[str]:
        blocked: frozenset[str] = (instance or owner).routes.blocked
        return blocked


class DriverMembers:
    """Released members of the engine drivers."""

    blocked_routes = _BlockedRoutes()


class FollowerMembers(Follower):
    """Released members of `Follower`."""

    def withdrew(self, applied: Applied) -> bool:
        """Return whether the daemon's version is older than the engine's."""
        view = self.view
        return not view.failure and view.status is not None and (view.current is None or view.current < applied.order)


class Machine:
    """Holds one state of an update."""

    def __init__(self) -> None:
        self.state = State.IDLE

    def take(self, event: Event) -> State:
        """Go to the next state. Raises AssertionError for an event that cannot happen in this one."""
        self.state = after(self.state, event)
        return self.state


@dataclass(frozen=True, slots=True)
class UpdateReport:
    """The released fields of `MoveInfo`, as a dataclass."""

    stream: str
    version: int
    loads: int
    held_s: float
    drained_s: float
    paused_s: float
    method: str = "full"
    reason: str = ""
    prepared_s: float = 0.0


class GateMembers(AdmissionGate):
    """Released members of `AdmissionGate`."""

    def apply(self, stream: str, applied: Applied) -> None:
        """Label a stream with weights that the engine has confirmed."""
        if stream not in self.state.streams:
            self.dispatch(events.followed(stream))
        self.dispatch(events.confirmed(stream, applied, self.state.streams[stream].path))

    def forget(self, *streams: str) -> None:
        """Withdraw these streams' labels."""
        for stream in filter(self.applied, streams):
            self.dispatch(events.confirmed(stream, None))

    def block(self, why: str) -> None:
        """Refuse all requests with this reason, until called with ""."""
        self.dispatch(events.diagnosed(Fault.BLOCKED, why), quiet=True)
        if not why:
            self.dispatch(events.diagnosed(Fault.UNCHECKED), quiet=True)

    @property
    def unsalted(self) -> bool:
        """Whether the engine may have cached a prefix without a version key since the last flush."""
        return bool(self.state.unsalted)

    @unsalted.setter
    def unsalted(self, value: bool) -> None:
        self.dispatch(events.cached(["", *self.state.streams] if value else None))


class _Derived:
    """A released attribute that is now derived. A program may still assign it, and then reads its own value."""

    def __init__(self, read: Callable[[Any], object]) -> None:
        self._read = read

    def __get__(self, instance: object, owner: type) -> Any:
        return self if instance is None else self._read(instance)


class UpdaterMembers(Updater):
    """Released members of `Updater`."""

    @_Derived
    def engine_failure(self) -> str:
        """Why the engine is not available, or ""."""
        return self.state.unavailable

    @_Derived
    def failure(self) -> str:
        """Why the last update failed, until one succeeds."""
        return next((each.failure.why for each in self.state.streams.values() if each.failure), "")

    @_Derived
    def target(self) -> VersionInfo | None:
        """The version of the running attempt, or of the last one if that failed."""
        return self.state.foremost.target

    @_Derived
    def moves(self) -> list[UpdateReport]:
        """The last updates, newest last."""
        return [msgspec.convert(each, UpdateReport, from_attributes=True) for each in self.switch.reports]

    @_Derived
    def machine(self) -> Machine:
        """A view of the update's state."""
        return _StateView(self)


class _StateView(Machine):
    def __init__(self, updater: Updater) -> None:
        self._updater = updater

    @property
    def state(self) -> State:  # type: ignore[override]
        return self._updater.state.foremost.phase
