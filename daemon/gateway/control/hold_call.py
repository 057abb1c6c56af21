"""Define the call that holds a gateway at a version, moves that hold, or releases it."""

from __future__ import annotations

from typing import Final

import msgspec

from ..constraint import Number, Seconds

HOLD_PATH: Final = "/patchswarm/hold"


class HoldCall(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The body of POST. Repeating a call changes nothing."""

    version: Number | None
    """None releases the hold."""
    stream: str = ""
    """By default, the stream of the model's own weights."""
    wait_s: Seconds = 0.0
    """How long the answer may wait until the hold is reached."""


class HoldState(msgspec.Struct, frozen=True, kw_only=True):
    """The answer to GET and POST."""

    stream: str
    version: int | None
    serving: int | None
    reached: bool
    """Whether the engine serves `version` or, without a hold, has caught up."""
    reason: str = ""
    """Why the hold is not reached yet."""
    also_held: tuple[str, ...] = ()
    """The other streams in which the engine is held."""
