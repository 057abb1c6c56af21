"""Penalize peers that are late, send corrupt data or advertise chunks they lack.

A penalized peer is asked only for chunks that nobody else offers, and its offers and claims are not waited for. The
penalty doubles with each strike and always expires. Scores are kept per node, so reconnecting does not reset them.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Final

from ..backoff import doubled

PENALTY_S: Final = 30.0
MAX_PENALTY_S: Final = 600.0
FORGIVE_S: Final = 120.0
"""One strike expires after this long without a new one."""

ONE_EVENT_S: Final = 1.0
"""Strikes closer together than this count as one, since requests that are late together share a cause."""

SECOND_CHANCES: Final = 2
"""With at most this many strikes, a delivered chunk ends the penalty: the path may have been down briefly."""

BROKEN_OFFERS: Final = 3
"""This many false offers in a row count as one strike. A single one may be due to a lost or deleted chunk."""


@dataclass(slots=True)
class PeerScore:
    """Strikes of one node. Times are seconds of the caller's clock."""

    strikes: int = 0
    struck_at_s: float = 0.0
    is_penalized: bool = False
    penalized_until_s: float = 0.0
    broken_offers: int = 0
    is_mute: bool = False
    """Whether the node has stopped sending chunks altogether. That ends with a chunk, or when a strike expires."""
    is_silent: bool = False
    """Whether the node is penalized because it currently answers nothing. This does not count as a strike."""

    def set_silent(self, now_s: float, *, is_silent: bool) -> None:
        """Penalize the node while it is silent. Afterwards only what is left of a strike's penalty remains."""
        self.is_silent, self.is_penalized = is_silent, is_silent or now_s < self.penalized_until_s

    def strike(self, now_s: float) -> None:
        """Record a failure and penalize the node, each time for twice as long."""
        if self.strikes and now_s - self.struck_at_s < ONE_EVENT_S:
            return
        self.strikes += 1
        self.struck_at_s = now_s
        self.is_penalized = True
        self.penalized_until_s = now_s + doubled(PENALTY_S, self.strikes - 1, MAX_PENALTY_S)

    def broke_offer(self, now_s: float) -> None:
        """Record that the node did not have, or did not import, a chunk that it had promised."""
        self.broken_offers += 1
        if self.broken_offers >= BROKEN_OFFERS:
            self.broken_offers = 0
            self.strike(now_s)

    def delivered(self) -> None:
        """Record that the node delivered an intact chunk."""
        self.broken_offers, self.is_mute = 0, False
        if self.strikes <= SECOND_CHANCES:
            self.is_penalized, self.penalized_until_s = False, 0.0

    def forgive(self, now_s: float) -> None:
        """End an expired penalty, and remove one strike for every FORGIVE_S without a new one."""
        if self.is_penalized and not self.is_silent and now_s >= self.penalized_until_s:
            self.is_penalized = False
        if self.strikes and now_s - self.struck_at_s > FORGIVE_S:
            self.strikes, self.is_mute = self.strikes - 1, False
            self.struck_at_s = now_s

    @property
    def is_clean(self) -> bool:
        """Whether the node has no strikes, penalty or broken offers."""
        return not self.strikes and not self.is_penalized and not self.broken_offers


@dataclass(slots=True)
class PeerScores:
    """The scores of connected nodes, and of others until their strikes expire."""

    _of: dict[bytes, PeerScore] = field(default_factory=dict)

    def of(self, node: bytes) -> PeerScore:
        """Return a node's score, which all of its connections share."""
        return self._of.setdefault(node, PeerScore())

    def strikes(self, node: bytes) -> int:
        """Return a node's strikes, whether or not it is connected."""
        return self._of[node].strikes if node in self._of else 0

    def expire(self, connected: frozenset[bytes], now_s: float) -> None:
        """Expire penalties and strikes, and forget clean nodes that are not `connected`. Call once a second."""
        for node, score in list(self._of.items()):
            score.forgive(now_s)
            if score.is_clean and node not in connected:
                del self._of[node]

    def __len__(self) -> int:
        return len(self._of)
