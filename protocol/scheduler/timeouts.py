"""Time out slow requests so that their chunks are requested elsewhere.

A request times out when its deadline passes, its connection stalls, or its peer is far slower than others. The last
two apply only if another peer has the chunk.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from typing import Final

from ..ids import short
from ..swarm.effects import Effect, Hangup
from ..swarm.peer import PeerState, PendingRequest

SILENCE_S: Final = 30.0
"""A peer that leaves a request unanswered this long after its deadline is disconnected."""

MUTE_S: Final = 10.0
"""No chain is planned on the offers of a peer that sends no byte for this long, although its requests are late."""

CRAWL_S: Final = 4.0
"""A chunk that would take longer than this may be requested from a second peer."""

CRAWL_SHARE: Final = 8
"""The second peer must be this many times as fast, so that a merely slow host keeps its share."""


class RequestTimeouts:
    """Checks all pending requests. `make_requestable` lets a request's chunk be requested again."""

    def __init__(
        self,
        peers: Mapping[int, PeerState],
        emit: Callable[[Effect], None],
        make_requestable: Callable[[PendingRequest], None],
    ) -> None:
        self._peers = peers
        self._emit = emit
        self._make_requestable = make_requestable

    def check_stalls(self, now_s: float) -> None:
        """Time out stalled and very slow requests. Call ten times a second while chunks are missing."""
        for peer in self._peers.values():
            if not peer.requests:
                continue
            peer.path.measure_pace(now_s)
            for pending in peer.requests.values():
                if pending.is_counted_on and (self._stalls(peer, pending, now_s) or self._is_too_slow(peer, pending)):
                    self._give_up(peer, pending, now_s)
                elif pending.moved and not pending.late and self._stalls(peer, pending, now_s):
                    peer.time_out(pending, now_s)  # the other peer may have refused it, and this offer hides the rest

    def check_deadlines(self, now_s: float) -> None:
        """Time out requests past their deadline, and disconnect peers that never answer. Call once a second."""
        for peer in self._peers.values():
            if peer.is_stuck and peer.score.is_penalized:
                asked_s = min(pending.sent_at_s for pending in peer.requests.values())
                peer.score.is_mute |= now_s - max(peer.path.moved_at_s, asked_s) >= MUTE_S
            for pending in peer.requests.values():
                if pending.whole:
                    continue  # fully received; the time to verify and store it is not the peer's fault
                if pending.is_counted_on and pending.deadline_s <= now_s:
                    if not peer.extend_deadline(pending, now_s):
                        self._give_up(peer, pending, now_s)
                elif pending.deadline_s + SILENCE_S <= now_s:
                    self._emit(Hangup(peer.number, f"no answer for chunk {short(pending.name)}"))
                    break

    def _give_up(self, peer: PeerState, pending: PendingRequest, now_s: float) -> None:
        peer.time_out(pending, now_s)
        self._make_requestable(pending)

    def _stalls(self, peer: PeerState, pending: PendingRequest, now_s: float) -> bool:
        return peer.has_stalled(pending, now_s) and any(self._other_holders(peer, pending))

    def _is_too_slow(self, peer: PeerState, pending: PendingRequest) -> bool:
        """Whether a chunk would take over CRAWL_S at the recent rate, and another peer that has it is much faster."""
        if peer.path.pace is None or pending.whole or pending.size < CRAWL_S * peer.path.pace:
            return False
        fastest = max((other.path.goodput for other in self._other_holders(peer, pending)), default=0.0)
        return peer.path.pace * CRAWL_SHARE < fastest

    def _other_holders(self, peer: PeerState, pending: PendingRequest) -> Iterator[PeerState]:
        """Yield the other peers that offer the chunk and are not doubtful."""
        for other in self._peers.values():
            if other is not peer and other.record is not None and not other.is_doubtful:
                offered = other.offers.of(pending.attempt)
                if offered is not None and pending.ordinal in offered:
                    yield other
