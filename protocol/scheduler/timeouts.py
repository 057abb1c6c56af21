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
"""A peer that leaves a request unanswered this long after its deadline is no use."""

CRAWL_S: Final = 4.0
"""A chunk that takes longer than this may be worth asking for twice."""

CRAWL_SHARE: Final = 8
"""By so much others have to be faster: a host that is merely slow is left to do its part."""


class RequestTimeouts:
    """Checks all pending requests. `unask` makes a chunk requestable again."""

    def __init__(
        self, links: Mapping[int, PeerState], emit: Callable[[Effect], None], unask: Callable[[PendingRequest], None]
    ) -> None:
        self._links = links
        self._emit = emit
        self._unask = unask

    def look(self, now_s: float) -> None:
        """Give up on what stalls or crawls. Call every tenth of a second while something is missing."""
        for link in self._links.values():
            if not link.flights:
                continue
            link.path.measure_pace(now_s)
            for flight in link.flights.values():
                if flight.is_counted_on and (self._stalls(link, flight, now_s) or self._crawls(link, flight)):
                    self._give_up(link, flight, now_s)

    def check_deadlines(self, now_s: float) -> None:
        """Give up on what is late, and hang up on who says nothing at all. Call once a second."""
        for link in self._links.values():
            for flight in link.flights.values():
                if flight.whole:
                    continue  # it is here, and being verified or stored: that is not the peer's
                if flight.is_counted_on and flight.deadline_s <= now_s:
                    if not link.prolong(flight, now_s):
                        self._give_up(link, flight, now_s)
                elif flight.deadline_s + SILENCE_S <= now_s:
                    self._emit(Hangup(link.number, f"no answer for chunk {short(flight.name)}"))
                    break

    def _give_up(self, link: PeerState, flight: PendingRequest, now_s: float) -> None:
        link.mark_late(flight, now_s)
        self._unask(flight)

    def _stalls(self, link: PeerState, flight: PendingRequest, now_s: float) -> bool:
        return link.stalls(flight, now_s) and any(self._others(link, flight))

    def _crawls(self, link: PeerState, flight: PendingRequest) -> bool:
        """Whether the chunk will take long at the pace of late, and somebody who has it was much faster."""
        if link.path.pace is None or flight.whole or flight.size < CRAWL_S * link.path.pace:
            return False
        fastest = max((other.path.goodput for other in self._others(link, flight)), default=0.0)
        return link.path.pace * CRAWL_SHARE < fastest

    def _others(self, link: PeerState, flight: PendingRequest) -> Iterator[PeerState]:
        """Links to others that have the chunk, and that can be counted on."""
        for other in self._links.values():
            if other is not link and other.record is not None and not other.is_doubtful:
                offered = other.offers.of(flight.attempt)
                if offered is not None and flight.ordinal in offered:
                    yield other
