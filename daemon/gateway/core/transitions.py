"""Define the state machine of one stream's update."""

from __future__ import annotations

from enum import StrEnum
from typing import Final


class State(StrEnum):
    """The phase of the update to the next version."""

    IDLE = "idle"
    """Nothing newer is known."""
    FETCHING = "fetching"
    """A newer version is announced, and not here yet."""
    REBUILT = "rebuilt"
    """A newer version is committed on this host; the hosts of the group are asked for it."""
    PAUSING = "pausing"
    """Requests that the version would break are drained, then the engine is paused."""
    LOADING = "loading"
    RESUMING = "resuming"
    """The engine has confirmed the weights, and the label has changed."""
    ERROR = "error"
    """The last update failed. The reason is kept, and the update is retried."""


class Event(StrEnum):
    """An event that changes the update's state."""

    ANNOUNCED = "announced"
    COMMITTED = "committed"
    """A newer version can be leased on this host."""
    GONE = "gone"
    """The newer version is no longer wanted, or is no longer on this host."""
    HELD = "held"
    """Every host holds the version, so the update begins."""
    PAUSED = "paused"
    RETRY = "retry"
    """A load failed and is tried again."""
    CONFIRMED = "confirmed"
    """The engine says that it has the weights it was given."""
    RESUMED = "resumed"
    FAILED = "failed"
    ABANDONED = "abandoned"
    """The update is postponed, or the gateway stops, before the engine was paused."""


S, E = State, Event
TRANSITIONS: Final[dict[State, dict[Event, State]]] = {
    S.IDLE: {E.ANNOUNCED: S.FETCHING, E.COMMITTED: S.REBUILT, E.GONE: S.IDLE},
    S.FETCHING: {E.ANNOUNCED: S.FETCHING, E.COMMITTED: S.REBUILT, E.GONE: S.IDLE},
    S.REBUILT: {E.ANNOUNCED: S.REBUILT, E.COMMITTED: S.REBUILT, E.GONE: S.IDLE, E.HELD: S.PAUSING},
    S.PAUSING: {E.PAUSED: S.LOADING, E.FAILED: S.ERROR, E.ABANDONED: S.IDLE},
    S.LOADING: {E.RETRY: S.LOADING, E.CONFIRMED: S.RESUMING, E.FAILED: S.ERROR},
    S.RESUMING: {E.RESUMED: S.IDLE, E.FAILED: S.ERROR},
    S.ERROR: {E.ANNOUNCED: S.ERROR, E.COMMITTED: S.REBUILT, E.GONE: S.IDLE},
}
"""The next state for each state and event. Any other combination is a bug."""

MOVING: Final = frozenset({State.PAUSING, State.LOADING, State.RESUMING})


def after(state: State, event: Event) -> State:
    """Return the next state. An event that the table lacks is a bug of ours, and raises AssertionError."""
    assert event in TRANSITIONS[state], f"{event} cannot happen while {state}"
    return TRANSITIONS[state][event]
