"""Notice peers whose wall clock is too far from this node's for their records to be accepted."""

from __future__ import annotations

from typing import Final

from ..ids import short
from ..wire.manifest import NodeRecord
from .membership import FUTURE_S, Members, said_at_s

MEMORY_S: Final = 120.0
"""How long an observation counts. Refused nodes redial far more often."""


class ClockSkew:
    """Compares the signing time in each peer's hello, at most two minutes old, with the local clock."""

    def __init__(self, members: Members) -> None:
        self._members = members
        self._skewed: dict[bytes, tuple[int, float]] = {}  # node -> its Unix time, and `now_s` when that was read

    def observe(self, node: bytes, record: NodeRecord, now_s: float) -> None:
        """Record the time in a peer's hello."""
        self._skewed = {
            other: seen for other, seen in self._skewed.items() if other != node and now_s - seen[1] < MEMORY_S
        }
        if self._members.unix_s and abs(self._members.unix_s - said_at_s(record)) >= FUTURE_S:
            self._skewed[node] = said_at_s(record), now_s

    def __contains__(self, node: bytes) -> bool:
        return node in self._skewed

    def problem(self, now_s: float) -> str | None:
        """Describe the latest skew that still exists, or return None."""
        for node, (unix_s, seen_s) in reversed(self._skewed.items()):
            ahead_s = self._members.unix_s - (unix_s + now_s - seen_s)
            if now_s - seen_s < MEMORY_S and abs(ahead_s) >= FUTURE_S:
                return (
                    f"this host's clock is {abs(ahead_s) / 3600:.1f} h {'ahead of' if ahead_s > 0 else 'behind'} the "
                    f"clock of node {short(node)}; nodes connect only within {FUTURE_S / 3600:g} h of each other: "
                    "correct the wrong clock (no restart is needed)"
                )
        return None
