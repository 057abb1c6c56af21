"""Decide whether an engine's weights may descend from bytes that a daemon has since found wrong.

A daemon lists such findings as doubts over a range of versions. One that the gateway knew before the engine's weights
were loaded is *cleared*: the daemon hands out nothing from those bytes after it has found them. Any other doubt about
the served version makes the weights unknown, unless the signed sums vouch for them. That holds for an engine that an
earlier gateway loaded, too.
"""

from __future__ import annotations

import time
import uuid
from typing import Final

from ...ipc.schemas import Doubt, StreamState, StreamStatus
from ..version_policy import Applied, Order

_HIDES_CURRENT: Final = frozenset({StreamState.REBUILDING, StreamState.PUBLISHING, StreamState.VERIFYING})
"""States in which a daemon may report no current version, although nothing is wrong with it."""


class DoubtTracker:
    """The doubts about one stream on all hosts of an engine. It does no I/O."""

    def __init__(self) -> None:
        self._by_host: dict[str, list[Doubt]] = {}
        self._cleared: frozenset[str] = frozenset()
        self._inferred: list[Doubt] = []
        self._committed: Order | None = None

    def heard(self, host: str, doubts: list[Doubt]) -> None:
        """Record the doubts that the daemon on one host lists now."""
        self._by_host[host] = doubts

    def observe(self, status: StreamStatus) -> None:
        """Note the local daemon's status.

        An older daemon lists no doubts, but lowers its version when it finds damage.
        """
        current = None if status.current is None else (status.current.epoch, status.current.version)
        if status.doubts is not None:
            self.heard("", status.doubts)
        elif self._committed is not None and (current is None or current < self._committed):
            if status.state in _HIDES_CURRENT:
                return
            last = max(self._committed, (status.head.epoch, status.head.version) if status.head else self._committed)
            reason = f"the daemon withdrew version {self._committed[1]}"
            self._inferred = [Doubt(id=uuid.uuid4().hex, first=(0, 0), last=last, at=time.time(), reason=reason)]
        self._committed = current

    def known(self) -> frozenset[str]:
        """Return the IDs of all doubts so far."""
        return frozenset(doubt.id for doubt in (*self._listed(), *self._inferred))

    def clear(self, known: frozenset[str]) -> bool:
        """Note that the engine's weights were loaded after these doubts. Return whether one of them is new."""
        before, self._cleared = self._cleared, known
        return not known <= before

    def against(self, applied: Applied) -> Doubt | None:
        """Return a doubt that may affect the engine's weights, if any."""
        return next(iter(self.all_against(applied)), None)

    def all_against(self, applied: Applied) -> list[Doubt]:
        """Return all doubts that may affect the engine's weights."""
        open_ones = (each for each in (*self._listed(), *self._inferred) if each.id not in self._cleared)
        return [each for each in open_ones if each.covers(*applied.order)]

    def vouch(self, doubts: list[Doubt]) -> None:
        """Note that the engine's weights have matched the signed sums after these doubts."""
        self._cleared = (self._cleared & self.known()).union(doubt.id for doubt in doubts)

    def cleared(self, applied: Applied) -> tuple[str, ...]:
        """Return the IDs of the cleared doubts about these weights.

        The daemons need them to make a delta from the weights.
        """
        return tuple(each.id for each in self._listed() if each.id in self._cleared and each.covers(*applied.order))

    def _listed(self) -> list[Doubt]:
        return [doubt for doubts in self._by_host.values() for doubt in doubts]
