"""Track one connected peer and the requests pending on it."""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from typing import Final

from ..ids import matches_stream
from ..wire.manifest import NodeRecord
from ..wire.messages import Reach
from .availability import Availability
from .patch_state import ChunkSet
from .peer_score import PeerScore
from .request_window import (
    BUSY_S,
    DEADLINE_GAIN,
    LOOK_S,
    MAX_DEADLINE_S,
    MAX_STALL_S,
    MIN_DEADLINE_S,
    MIN_REQUESTS,
    MIN_WINDOW_BYTES,
    STALL_S,
    RequestWindow,
)

REFUSING_S: Final = 5.0
"""A peer that has rejected every request as busy for this long, and sent nothing, is no longer waited for."""

FORWARD_WAIT_S: Final = 0.5
"""The time allowed for a chunk to pass from one node of a site to another, such as its column's relay."""


@dataclass(slots=True)
class PendingRequest:
    """A chunk request that has not been answered yet."""

    attempt: bytes
    ordinal: int
    name: bytes
    size: int
    sent_at_s: float
    deadline_s: float
    delivered_before: int  # bytes received from the peer when the request was sent
    late: bool = False  # timed out, so the chunk may be requested elsewhere
    whole: bool = False  # fully received and being verified
    hoped: bool = False  # a prefetch whose chunk has reached some site, and is expected at the peer
    moved: bool = False  # cancelled in favor of another peer, without a penalty

    @property
    def is_counted_on(self) -> bool:
        """Whether this node still relies on this request for the chunk."""
        return not self.late and not self.moved

    @property
    def is_coming(self) -> bool:
        """Whether more bytes are expected for this request."""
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
    record: NodeRecord | None = None  # set by Hello, which precedes all other messages
    pinged_at_s: float = 0.0
    path: RequestWindow = field(default_factory=RequestWindow)
    offers: Availability = field(default_factory=Availability)
    requests: dict[int, PendingRequest] = field(default_factory=dict)
    prefetches: dict[int, PendingRequest] = field(default_factory=dict)  # outside the window
    prefetch_bytes: int = 0
    by_name: dict[bytes, int] = field(default_factory=dict)
    inflight_bytes: int = 0
    data_connections: int = 1
    next_request: int = 0
    damaged: set[bytes] = field(default_factory=set)  # chunks corrupted on a data connection, to request over TLS
    score: PeerScore = field(default_factory=PeerScore)  # shared by all connections of the node
    received_bytes: int = 0
    late_requests: int = 0
    refused_since_s: float = math.inf  # since when it has rejected every request as busy
    is_refusing: bool = False  # that has lasted REFUSING_S, so its offers are not waited for
    _outstanding_bytes: int = 0  # full size of the requests that still expect bytes
    _complete_bytes: int = 0  # size of the chunks that were fully received
    reach: Reach = Reach.FLEET  # where its requests may be redirected to
    told_reach: Reach = Reach.FLEET  # the same for this node's requests, as last sent to it

    @property
    def site(self) -> str:
        """The peer's site, empty before its hello."""
        return self.record.site if self.record else ""

    def speaks(self, revision: int) -> bool:
        """Whether the peer understands the messages of a protocol revision."""
        return self.record is not None and self.record.revision >= revision

    def follows(self, stream: str) -> bool:
        """Whether the peer follows a stream. Only then does it keep and pass on the stream's records and chunks."""
        return self.record is not None and (self.record.follow == ("*",) or matches_stream(self.record.follow, stream))

    def promised(self, attempt: bytes) -> ChunkSet | None:
        """Return the chunks of a patch that the peer advertises, or None if it has stopped sending chunks."""
        return None if self.score.is_mute else self.offers.advertised(attempt)

    def has_room(self) -> bool:
        """Whether the peer's window has room for another request.

        A peer that has delivered nothing yet, or will soon be done, may have two requests regardless. On a long path
        each data connection may have one, because a new connection needs many round trips for its first chunk and would
        otherwise block the window for the fast ones.
        """
        left = self.left_bytes()
        if left < MIN_WINDOW_BYTES or left < self.path.window_bytes():
            return True
        if len(self.requests) < self.data_connections and not self.path.is_near:
            return True
        soon_s = LOOK_S if self.path.is_near else BUSY_S
        return len(self.requests) < MIN_REQUESTS and (not self.path.goodput or left < self.path.goodput * soon_s)

    def is_busy(self) -> bool:
        """Whether the pending requests will keep the path full for a while.

        On a slow path the smallest window takes seconds, so room in the window does not mean that the path is idle.
        """
        return self.left_bytes() > self.path.rate_now() * max(BUSY_S, 2 * self.path.least_rtt_s)

    def left_bytes(self) -> int:
        """Return the requested bytes that have not arrived, as of the last progress report."""
        return max(self._outstanding_bytes - self._partial_bytes(), 0)

    def _partial_bytes(self) -> int:
        """Return the bytes received of chunks that are still incomplete."""
        return max(self.path.moved_bytes - self._complete_bytes, 0)

    def wait_s(self, size: int) -> float:
        """Estimate how long a chunk of `size` bytes would take if it were requested now, behind the pending ones."""
        return self.path.wait_s(self.left_bytes(), size)

    def queue(self) -> Iterator[tuple[PendingRequest, float]]:
        """Yield the requests that still expect bytes, in order, each with the estimated seconds until it completes."""
        rate = self.path.rate_now()
        return ((pending, left / rate) for pending, left in self._backlog() if pending.is_coming)

    def _backlog(self) -> Iterator[tuple[PendingRequest, int]]:
        """Yield all requests in order, each with the bytes that must arrive before it completes."""
        left = -self._partial_bytes()
        for pending in self.requests.values():
            left += pending.size if pending.is_coming else 0
            yield pending, left

    def mark_moved(self, pending: PendingRequest) -> int:
        """Record that a request was moved to a faster peer. Returns its number, for the Cancel message."""
        self._outstanding_bytes -= pending.size if pending.is_coming else 0
        pending.moved = True
        return self.by_name[pending.name]

    def add_request(self, attempt: bytes, ordinal: int, name: bytes, size: int, now_s: float) -> int:
        """Record a request and return its number on this connection."""
        number = self._number(name)
        pending = PendingRequest(attempt, ordinal, name, size, now_s, math.inf, self.received_bytes)
        self._start(number, pending, now_s)
        return number

    def has_prefetch_room(self, windows: int) -> bool:
        """Whether another prefetch fits, if requests and prefetches together may fill this many windows."""
        if len(self.prefetches) + len(self.requests) < MIN_REQUESTS:
            return True
        return self.prefetch_bytes + self.left_bytes() < windows * self.path.window_bytes()

    def add_prefetch(self, attempt: bytes, ordinal: int, name: bytes, size: int, now_s: float) -> int:
        """Record a request for a chunk that the peer will have soon, and return its number.

        It is outside the window.
        """
        number = self._number(name)
        self.prefetches[number] = PendingRequest(attempt, ordinal, name, size, now_s, math.inf, self.received_bytes)
        self.prefetch_bytes += size
        return number

    def promote_prefetch(self, number: int, now_s: float) -> None:
        """Turn a prefetch into an ordinary request, as if it had just been sent, because its chunk is on its way."""
        pending = self.prefetches.pop(number)
        self.prefetch_bytes -= pending.size
        pending.sent_at_s = max(pending.sent_at_s, now_s - self.path.least_rtt_s)
        pending.delivered_before = self.received_bytes
        pending.hoped = True
        self._start(number, pending, now_s)

    def _number(self, name: bytes) -> int:
        number = self.next_request
        self.next_request = (number + 1) & 0xFFFFFFFF
        self.by_name[name] = number
        return number

    def _start(self, number: int, pending: PendingRequest, now_s: float) -> None:
        if not self.requests:
            self.path.begin(now_s)
        self.inflight_bytes += pending.size
        self._outstanding_bytes += pending.size if pending.is_coming else 0
        expected_s = self.path.expected_s(self.inflight_bytes)
        pending.deadline_s = now_s + min(max(MIN_DEADLINE_S, DEADLINE_GAIN * expected_s), MAX_DEADLINE_S)
        self.requests[number] = pending

    def extend_deadline(self, pending: PendingRequest, now_s: float) -> bool:
        """Recompute an expired deadline from the current rate, since the best known rate may be that of an idle path.

        Returns whether the new deadline is in the future. It is not if nothing arrives or MAX_DEADLINE_S has passed.
        """
        rate = max(self.path.rate or 0.0, self.path.pace or 0.0)
        if not rate:
            return False
        left = next(left for other, left in self._backlog() if other is pending)
        expected_s = self.path.rtt_s + max(left, 0) / rate
        pending.deadline_s = min(now_s + DEADLINE_GAIN * expected_s, pending.sent_at_s + MAX_DEADLINE_S)
        return pending.deadline_s > now_s

    def request(self, number: int) -> PendingRequest | None:
        """Return the pending request or prefetch with this number, or None."""
        return self.requests.get(number) or self.prefetches.get(number)

    def progressed(self, total_bytes: int, now_s: float) -> None:
        """Record the total chunk bytes received from this peer, including partial chunks."""
        self.path.moved(total_bytes, now_s, asked=bool(self.requests))
        if not self.requests and not self.prefetches:
            self._complete_bytes = self.path.moved_bytes

    def extend_deadlines(self, now_s: float) -> None:
        """Restart the stall timer and postpone all deadlines, because this node has paused reading."""
        self.path.moved_at_s = now_s
        self.path.begin(now_s)
        for pending in self.requests.values():
            pending.deadline_s = max(pending.deadline_s, now_s + MIN_DEADLINE_S)

    def mark_received(self, name: bytes) -> None:
        """Record that a chunk was fully received. The time to verify and store it does not count against the peer."""
        number = self.by_name.get(name, -1)
        pending = self.request(number)
        if pending is not None and not pending.whole:
            self._outstanding_bytes -= pending.size if pending.is_coming and number in self.requests else 0
            pending.whole = True
            self._complete_bytes += pending.size

    def has_stalled(self, pending: PendingRequest, now_s: float) -> bool:
        """Whether no byte has arrived since this request for longer than the path's latency can explain.

        Bytes of other chunks count, because a peer sends its chunks one after another.
        """
        if pending.whole:
            return False
        return now_s - max(self.path.moved_at_s, pending.sent_at_s) > min(STALL_S + 4 * self.path.rtt_s, MAX_STALL_S)

    def prefetch_has_stalled(self, pending: PendingRequest, now_s: float) -> bool:
        """Whether a promoted prefetch is overdue and the peer has sent nothing for a while.

        That is FORWARD_WAIT_S plus a round trip, or just a round trip if the peer has not advertised the chunk.
        """
        if not pending.hoped or not pending.is_coming or now_s - pending.sent_at_s <= FORWARD_WAIT_S + self.path.rtt_s:
            return False
        advertised = self.offers.advertised(pending.attempt)
        has_it = advertised is not None and pending.ordinal in advertised
        return now_s - self.path.moved_at_s > (FORWARD_WAIT_S if has_it else 0.0) + self.path.rtt_s

    def time_out(self, pending: PendingRequest, now_s: float) -> None:
        """Penalize the peer for a late request and ignore its offer of that chunk. The request stays open."""
        pending.late = True
        self.late_requests += 1
        self.strike(now_s)
        self.offers.doubt(pending.attempt, pending.ordinal, now_s)

    def refused(self, now_s: float) -> None:
        """Record that the peer rejected an offered chunk as busy. After REFUSING_S of only that, it `is_refusing`."""
        if self.refused_since_s > now_s or self.path.moved_at_s > self.refused_since_s:
            self.refused_since_s = now_s
        self.is_refusing = now_s - self.refused_since_s >= REFUSING_S

    @property
    def is_stuck(self) -> bool:
        """Whether all of the peer's pending requests are late, so that its other offers cannot be relied on."""
        return 0 < self.late_requests == len(self.requests)

    @property
    def is_doubtful(self) -> bool:
        """Whether the peer's offers should be ignored for chunks that another peer offers too."""
        return self.score.is_penalized or self.is_stuck or self.is_refusing

    def close_request(self, number: int, now_s: float, *, arrived: bool) -> PendingRequest | None:
        """Close and return a request, whether or not its chunk `arrived`. Returns None if there is no such request."""
        pending = self.request(number)
        if pending is None:
            return None
        if self.by_name.get(pending.name) == number:
            del self.by_name[pending.name]
        if arrived:
            self.received_bytes += pending.size
            self.refused_since_s, self.is_refusing = math.inf, False
        if number in self.prefetches:
            del self.prefetches[number]
            self.prefetch_bytes -= pending.size
            return pending
        del self.requests[number]
        self.inflight_bytes -= pending.size
        self._outstanding_bytes -= pending.size if pending.is_coming else 0
        self.late_requests -= pending.late
        if arrived:
            self.path.delivered(self.received_bytes - pending.delivered_before, now_s - pending.sent_at_s, now_s)
        return pending

    def retract_offer(self, attempt: bytes, ordinal: int, now_s: float) -> bool:
        """Record that the peer reports a chunk missing; it may have deleted it. Returns whether it had offered it."""
        was_offered = self.offers.retract(attempt, ordinal, now_s)
        if was_offered:
            self.score.broke_offer(now_s)
        return was_offered

    @property
    def strikes(self) -> int:
        """The number of the peer's strikes that have not expired."""
        return self.score.strikes

    def strike(self, now_s: float) -> None:
        """Penalize the peer for being late or sending corrupt data."""
        self.score.strike(now_s)


def offered_by(peers: Iterable[PeerState], attempt: bytes) -> ChunkSet:
    """Return the chunks of a patch that are offered by any peer that is not doubtful."""
    union = ChunkSet()
    for peer in peers:
        offered = None if peer.is_doubtful else peer.offers.of(attempt)
        if offered is not None:
            union.data |= offered.data
            union.meta |= offered.meta
    return union
