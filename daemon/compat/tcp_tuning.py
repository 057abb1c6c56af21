"""Keep the names of removed TCP tuning importable for programs written against the first release.

The daemon uses none of this. Each entry point does nothing and issues a DeprecationWarning.
"""

# ruff: noqa: ARG001, ARG002 - the released signatures stay

from __future__ import annotations

import asyncio
import warnings
from functools import cached_property
from typing import Any, Final

CROWDED_S: Final = 2.0
ENOUGH_SHARE: Final = 0.1
FIRST_PACKETS: Final = 300
LEAST_RATE: Final = 500_000
LONG_QUEUE_S: Final = 0.08
LOOKS: Final = 3
LOSSY_PATIENCE_S: Final = 0.2
MOST_NUDGES: Final = 40
NUDGE_S: Final = 0.05
PATIENCE_S: Final = 5.0
PAUSE_S: Final = 1.0
REMEMBERED: Final = 20
SCOUT_S: Final = 0.25
SHORT_QUEUE_S: Final = 0.02
SPREAD: Final = 2.2
UNPACED: Final = 6
WARM_BYTES: Final = 256 * 1024


def _warn(name: str) -> None:
    warnings.warn(f"{name} has no effect any more; see limits.congestion", DeprecationWarning, stacklevel=3)


class Warming:
    """Used to pad new connections to open their congestion window."""

    def __init__(self, may_leave: object) -> None:
        _warn("Warming")

    def add(self, lane: object) -> None:
        """Do nothing."""

    async def run(self) -> None:
        """Wait until cancelled."""
        await asyncio.Event().wait()


class Nudging:
    """Used to follow control messages with empty ones on lossy paths."""

    def __init__(self, read: object, nudge: object) -> None:
        _warn("Nudging")

    def said(self) -> None:
        """Do nothing."""


class Restraint:
    """Used to cap BBR's pacing rate."""

    def __init__(self) -> None:
        _warn("Restraint")

    def look(self, lanes: object, now_s: float) -> None:
        """Do nothing."""


async def scout(read: object, congestion: object, found: object) -> None:
    """Do nothing. This used to detect loss on control connections."""
    _warn("scout")


class UplinkMembers:
    """The members of `Uplink` that served scouting."""

    is_crowded: Final = False

    @property
    def is_quiet(self: Any) -> bool:
        """Whether this host has neither sent nor received data yet. `_found` is a method of its `Peers`, if any."""
        stats = getattr(getattr(self._found, "__self__", None), "stats", None)
        return stats is None or not any((*stats.sent_bytes.values(), *stats.received_bytes.values()))

    @is_quiet.setter
    def is_quiet(self, value: bool) -> None:
        vars(self)["is_quiet"] = value

    def met_queue(self) -> None:
        """Do nothing."""


class PeersMembers:
    """The member of `Peers` that served warming."""

    warming = cached_property(lambda _: Warming(None))


class ConnectionMembers:
    """The members of `DataConnection` that served warming and restraint."""

    lossy_reading: Final = None

    async def pad(self, size: int) -> bool:
        """Send nothing and return False."""
        return False
