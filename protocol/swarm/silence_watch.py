"""Tell a peer that is gone or frozen from one that is only slow, within about half a second.

A lack of blocks proves nothing, because a peer pauses its uploads for steps and rate limits. But it answers a ping
meanwhile, in every release.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from typing import Final

from ..wire.messages import Ping
from .effects import Effect, Send
from .peer import PeerState

LOOK_S: Final = 0.05
"""The shortest interval between calls of `look`."""

QUIET_S: Final = 0.15
"""An awaited peer is pinged once it has been silent for this much longer than a block may take."""

GRACE_S: Final = 0.25
"""The time for an answer besides the path's delay. Linux repeats a lost packet after 0.2 s."""

_PING_RATE: Final = 200.0
"""The most pings per second, to all peers together."""

_OWN_STALL_S: Final = 0.25
"""If two calls of `look` are further apart than this, this node itself may have stalled and not read the answers."""


class SilenceWatch:
    """Pings the awaited peers that have become quiet. `progress_s` has the time of each one's last part of a block."""

    def __init__(
        self, peers: Mapping[int, PeerState], progress_s: Mapping[int, float], emit: Callable[[Effect], None]
    ) -> None:
        self.silent: set[int] = set()
        """The connections on which an answer is overdue."""
        self.due_s = -math.inf
        """The earliest time for the next `look`."""
        self._peers = peers
        self._progress_s = progress_s
        self._emit = emit
        self._pinged_s: dict[int, float] = {}  # the connections with nothing heard since a ping
        self._lag_s: dict[int, float] = {}  # the longest that a silent peer has turned out to need
        self._reading_since_s = -math.inf

    def look(self, awaited: Mapping[int, float], now_s: float) -> list[int]:
        """Return the connections that have entered or left `silent`. `awaited` has the time that a block may take."""
        if now_s > self.due_s - LOOK_S + _OWN_STALL_S:
            self.not_reading(now_s)
        self.due_s, changed = now_s + LOOK_S, []
        for number, pinged_s in list(self._pinged_s.items()):
            # Parts of blocks are reported up to a second late, so only a message ends a silence.
            heard_s = self._peers[number].heard_at_s if number in self.silent else self._heard_s(number)
            if heard_s > pinged_s:
                del self._pinged_s[number]
                if number in self.silent:
                    if pinged_s >= self._reading_since_s:  # or this may be a much later message than the answer
                        self._lag_s[number] = max(self._lag_s.get(number, 0.0), heard_s - pinged_s)
                    changed.append(number)
            elif number not in self.silent and now_s - max(pinged_s, self._reading_since_s) > self._answer_s(number):
                changed.append(number)
        self.silent.symmetric_difference_update(changed)
        quiet_s = max(QUIET_S, len(awaited) / _PING_RATE)
        for number, block_s in awaited.items():
            if number not in self._pinged_s and now_s - self._heard_s(number) > quiet_s + block_s:
                self._pinged_s[number] = self._peers[number].pinged_at_s = now_s
                self._emit(Send(number, Ping(int(now_s * 1e6))))
        return changed

    def not_reading(self, now_s: float) -> None:
        """Record that this node has not been reading, so that no answer is overdue."""
        self._reading_since_s = now_s

    def forget(self, number: int) -> None:
        """Drop a closed connection."""
        self.silent.discard(number)
        self._pinged_s.pop(number, None)
        self._lag_s.pop(number, None)

    def _heard_s(self, number: int) -> float:
        peer = self._peers[number]
        return max(peer.heard_at_s, peer.path.moved_at_s, self._progress_s.get(number, -math.inf))

    def _answer_s(self, number: int) -> float:
        """Return the time for an answer, which covers a retransmission after the timeout of RFC 6298."""
        path = self._peers[number].path
        return max(GRACE_S + 2 * path.rtt_s + 4 * path.rttvar_s, 2 * self._lag_s.get(number, 0.0))
