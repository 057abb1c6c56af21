"""Track one connected peer and the requests pending on it."""

from __future__ import annotations

import math
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Final

from ..wire.manifest import NodeRecord
from .availability import Availability
from .peer_score import PeerScore
from .request_window import (
    BUSY_S,
    DEADLINE_GAIN,
    LOOK_S,
    MAX_DEADLINE_S,
    MAX_STALL_S,
    MIN_DEADLINE_S,
    MIN_FLIGHTS,
    MIN_WINDOW_BYTES,
    STALL_S,
    RequestWindow,
)

REFUSING_S: Final = 5.0
"""A peer that has had no time for this node for so long, and sent it nothing, is not waited for."""

HOPE_S: Final = 0.5
"""How long a chunk that is at another site is waited for until the border of its column there has it, too."""


@dataclass(slots=True)
class PendingRequest:
    """A chunk asked for and not yet answered."""

    attempt: bytes
    ordinal: int
    name: bytes
    size: int
    sent_at_s: float
    deadline_s: float
    delivered_before: int  # bytes that had come over the link when this was asked
    late: bool = False  # the deadline has passed and the chunk may be asked for elsewhere
    whole: bool = False  # all of it has come, and is being verified
    hoped: bool = False  # asked for before the peer had it; somebody of its site has it by now
    moved: bool = False  # asked for elsewhere meanwhile, and taken back here: nobody is to blame

    @property
    def is_counted_on(self) -> bool:
        """Whether the chunk is to come by this request, and no other."""
        return not self.late and not self.moved

    @property
    def is_coming(self) -> bool:
        """Whether bytes of the chunk are still to come by this request."""
        return not self.whole and not self.moved


@dataclass(slots=True)
class PeerState:
    """One control connection and its data connections. Times are seconds of the caller's clock."""

    number: int
    node_key: bytes
    node: bytes
    dialled: bool
    since_s: float
    heard_at_s: float
    record: NodeRecord | None = None  # set by Hello; nothing else is said or heard before
    pinged_at_s: float = 0.0
    path: RequestWindow = field(default_factory=RequestWindow)
    offers: Availability = field(default_factory=Availability)
    flights: dict[int, PendingRequest] = field(default_factory=dict)
    awaited: dict[int, PendingRequest] = field(
        default_factory=dict
    )  # asked for before the peer has them; outside the window
    awaited_bytes: int = 0
    by_name: dict[bytes, int] = field(default_factory=dict)
    inflight_bytes: int = 0
    lanes: int = 1
    next_request: int = 0
    damaged: set[bytes] = field(default_factory=set)  # names that a lane brought damaged: asked again over TLS
    conduct: PeerScore = field(default_factory=PeerScore)  # shared by all connections of the node
    received_bytes: int = 0
    late_flights: int = 0
    refused_since_s: float = math.inf  # since when it has had no time for anything that it was asked for
    gives_nothing: bool = False  # for so long that what it offers is not waited for any more
    _coming_bytes: int = 0  # of requests whose chunks are still to come by them, parts that have come included
    _whole_bytes: int = 0  # of chunks that have come whole

    @property
    def site(self) -> str:
        """The peer's site, empty before its hello."""
        return self.record.site if self.record else ""

    def has_room(self) -> bool:
        """Whether one more chunk may be asked for: what is still to come fills no window.

        One that has carried nothing yet, or would be through soon, has two chunks to send. Over a long path each lane
        has one: a new lane takes many round trips for its first, and would keep the window from those that are fast.
        """
        left = self.left_bytes()
        if left < MIN_WINDOW_BYTES or left < self.path.window_bytes():
            return True
        if len(self.flights) < self.lanes and not self.path.is_near:
            return True
        soon_s = LOOK_S if self.path.is_near else BUSY_S
        return len(self.flights) < MIN_FLIGHTS and (not self.path.goodput or left < self.path.goodput * soon_s)

    def left_bytes(self) -> int:
        """Bytes asked for that have not come, as far as was reported."""
        return max(self._coming_bytes - self._partial_bytes(), 0)

    def _partial_bytes(self) -> int:
        """Bytes that have come of chunks that are not whole yet."""
        return max(self.path.moved_bytes - self._whole_bytes, 0)

    def wait_s(self, size: int) -> float:
        """How long a chunk of so many bytes would take if it were asked for now, behind what is under way."""
        return self.path.wait_s(self.left_bytes(), size)

    def queue(self) -> Iterator[tuple[PendingRequest, float]]:
        """Chunks under way in the order in which they were asked for, with the seconds until all of each is here."""
        rate = self.path.rate_now()
        return ((flight, left / rate) for flight, left in self._line() if flight.is_coming)

    def _line(self) -> Iterator[tuple[PendingRequest, int]]:
        """All requests in the order in which they were made, with the bytes until all of each is here."""
        left = -self._partial_bytes()
        for flight in self.flights.values():
            left += flight.size if flight.is_coming else 0
            yield flight, left

    def move(self, flight: PendingRequest) -> int:
        """Note that a chunk is asked for elsewhere, where it comes sooner. Returns the request's number, to cancel."""
        self._coming_bytes -= flight.size if flight.is_coming else 0
        flight.moved = True
        return self.by_name[flight.name]

    def depart(self, attempt: bytes, ordinal: int, name: bytes, size: int, now_s: float) -> int:
        """Note a request; returns its number on this connection."""
        number = self._number(name)
        flight = PendingRequest(attempt, ordinal, name, size, now_s, math.inf, self.received_bytes)
        self._take_off(number, flight, now_s)
        return number

    def has_room_to_await(self, windows: int) -> bool:
        """Whether one more chunk may be asked for that the peer has yet to get: so many windows in all."""
        if len(self.awaited) + len(self.flights) < MIN_FLIGHTS:
            return True
        return self.awaited_bytes + self.left_bytes() < windows * self.path.window_bytes()

    def expect(self, attempt: bytes, ordinal: int, name: bytes, size: int, now_s: float) -> int:
        """Note a request for a chunk that the peer will have in a while; returns its number on this connection."""
        number = self._number(name)
        self.awaited[number] = PendingRequest(attempt, ordinal, name, size, now_s, math.inf, self.received_bytes)
        self.awaited_bytes += size
        return number

    def begin(self, number: int, now_s: float) -> None:
        """Note that the peer has by now what was asked of it in advance: it is on its way, as if just asked for."""
        flight = self.awaited.pop(number)
        self.awaited_bytes -= flight.size
        flight.sent_at_s = max(flight.sent_at_s, now_s - self.path.least_rtt_s)
        flight.delivered_before = self.received_bytes
        flight.hoped = True
        self._take_off(number, flight, now_s)

    def _number(self, name: bytes) -> int:
        number = self.next_request
        self.next_request = (number + 1) & 0xFFFFFFFF
        self.by_name[name] = number
        return number

    def _take_off(self, number: int, flight: PendingRequest, now_s: float) -> None:
        if not self.flights:
            self.path.begin(now_s)
        self.inflight_bytes += flight.size
        self._coming_bytes += flight.size if flight.is_coming else 0
        expected_s = self.path.expected_s(self.inflight_bytes)
        flight.deadline_s = now_s + min(max(MIN_DEADLINE_S, DEADLINE_GAIN * expected_s), MAX_DEADLINE_S)
        self.flights[number] = flight

    def prolong(self, flight: PendingRequest, now_s: float) -> bool:
        """Move a deadline that has passed by what comes now: the best rate known may be that of an idle path.

        Returns whether there is a later one: not when nothing comes, nor beyond MAX_DEADLINE_S.
        """
        rate = max(self.path.rate or 0.0, self.path.pace or 0.0)
        if not rate:
            return False
        left = next(left for other, left in self._line() if other is flight)
        expected_s = self.path.rtt_s + max(left, 0) / rate
        flight.deadline_s = min(now_s + DEADLINE_GAIN * expected_s, flight.sent_at_s + MAX_DEADLINE_S)
        return flight.deadline_s > now_s

    def flight(self, number: int) -> PendingRequest | None:
        """The request of this number that has not been answered."""
        return self.flights.get(number) or self.awaited.get(number)

    def progressed(self, total_bytes: int, now_s: float) -> None:
        """Note how many bytes of chunks have come over this link by now, parts of chunks included."""
        self.path.moved(total_bytes, now_s, asked=bool(self.flights))
        if not self.flights and not self.awaited:
            self._whole_bytes = self.path.moved_bytes

    def excuse(self, now_s: float) -> None:
        """Note that nothing could come just now, because this node does not read."""
        self.path.moved_at_s = now_s
        self.path.begin(now_s)
        for flight in self.flights.values():
            flight.deadline_s = max(flight.deadline_s, now_s + MIN_DEADLINE_S)

    def came_whole(self, name: bytes) -> None:
        """Note that all bytes of a chunk are here; what is left to do with it is not the peer's."""
        number = self.by_name.get(name, -1)
        flight = self.flight(number)
        if flight is not None and not flight.whole:
            self._coming_bytes -= flight.size if flight.is_coming and number in self.flights else 0
            flight.whole = True
            self._whole_bytes += flight.size

    def stalls(self, flight: PendingRequest, now_s: float) -> bool:
        """Whether nothing has come over the link for longer than any path explains, since this was asked for.

        What comes of other chunks counts: a peer that sends one after another is at work.
        """
        if flight.whole:
            return False
        return now_s - max(self.path.moved_at_s, flight.sent_at_s) > min(STALL_S + 4 * self.path.rtt_s, MAX_STALL_S)

    def hopes_in_vain(self, flight: PendingRequest, now_s: float) -> bool:
        """Whether the peer was to have a chunk in a moment, and for longer than that nothing has come over the link.

        If it has not said meanwhile that it has the chunk, a round trip without a byte is enough.
        """
        if not flight.hoped or not flight.is_coming or now_s - flight.sent_at_s <= HOPE_S + self.path.rtt_s:
            return False
        said = self.offers.said(flight.attempt)
        has_it = said is not None and flight.ordinal in said
        return now_s - self.path.moved_at_s > (HOPE_S if has_it else 0.0) + self.path.rtt_s

    def mark_late(self, flight: PendingRequest, now_s: float) -> None:
        """Note that a request takes too long. The request stands, the offer does not."""
        flight.late = True
        self.late_flights += 1
        self.strike(now_s)
        self.offers.doubt(flight.attempt, flight.ordinal, now_s)

    def refused(self, now_s: float) -> None:
        """Note that the peer has no time for a chunk that it offers. Who never has any for REFUSING_S gives nothing."""
        if self.refused_since_s > now_s or self.path.moved_at_s > self.refused_since_s:
            self.refused_since_s = now_s
        self.gives_nothing = now_s - self.refused_since_s >= REFUSING_S

    @property
    def is_stuck(self) -> bool:
        """Whether everything that was asked of the peer is late: nothing else it offers is to be counted on."""
        return 0 < self.late_flights == len(self.flights)

    @property
    def is_doubtful(self) -> bool:
        """Whether what the peer offers is not to be waited for, as long as somebody else offers it."""
        return self.conduct.is_benched or self.is_stuck or self.gives_nothing

    def land(self, number: int, now_s: float, *, arrived: bool) -> PendingRequest | None:
        """Close a request, by its chunk or without it. Returns None when there is no such request."""
        flight = self.flight(number)
        if flight is None:
            return None
        if self.by_name.get(flight.name) == number:
            del self.by_name[flight.name]
        if arrived:
            self.received_bytes += flight.size
            self.refused_since_s, self.gives_nothing = math.inf, False
        if number in self.awaited:
            del self.awaited[number]
            self.awaited_bytes -= flight.size
            return flight
        del self.flights[number]
        self.inflight_bytes -= flight.size
        self._coming_bytes -= flight.size if flight.is_coming else 0
        self.late_flights -= flight.late
        if arrived:
            self.path.delivered(self.received_bytes - flight.delivered_before, now_s - flight.sent_at_s, now_s)
        return flight

    def went_back_on(self, attempt: bytes, ordinal: int, now_s: float) -> bool:
        """Record that the peer reports a chunk missing; it may have deleted it. Returns whether it had offered it."""
        was_offered = self.offers.take_back(attempt, ordinal, now_s)
        if was_offered:
            self.conduct.broke_offer(now_s)
        return was_offered

    @property
    def strikes(self) -> int:
        """Failures of the peer that are not forgiven."""
        return self.conduct.strikes

    def strike(self, now_s: float) -> None:
        """Note that the peer was late, or sent damaged bytes: it is not counted on for a while."""
        self.conduct.strike(now_s)
