"""Estimate round-trip time and throughput per peer, for request windows and deadlines."""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import Final

MIN_WINDOW_BYTES: Final = 256 * 1024

MIN_REQUESTS: Final = 2
"""Minimum pipeline depth, so that the next chunk is sent while the previous one is in transit."""

LOOK_S: Final = 0.1
"""Interval between progress reports."""

BUSY_S: Final = 0.5
"""A remote peer that would drain its queue within this time gets another request: TCP probes only a busy path."""

MIN_DEADLINE_S: Final = 2.0
MAX_DEADLINE_S: Final = 60.0
DEADLINE_GAIN: Final = 4.0
"""A request's deadline is this multiple of its expected duration, within the two bounds above."""

STALL_S: Final = 1.0
MAX_STALL_S: Final = 3.0
"""A peer has stalled after STALL_S plus four round trips without a byte, or after MAX_STALL_S."""

LEAST_RTT_S: Final = 0.02
"""The round trip assumed within a site, where queues and busy hosts dominate the latency."""

FIRST_WINDOW_BYTES: Final = 10 * 1448
"""What TCP sends before anything is acknowledged (RFC 6928)."""

LEAST_RATE: Final = 1.0
"""Bytes per second assumed for a path on which nothing arrives, to avoid dividing by zero."""

FIRST_RTT_S: Final = 0.1
"""The round trip assumed until one has been measured."""

RATE_MEMORY_S: Final = 10.0
"""How long the best delivery rate is kept. Like BBR's max filter, it outlasts a pause but not a change of path."""

NEAR_MEMORY_S: Final = 1.0
"""The same limit within a site, where slow start does not matter and neighbors' traffic changes the rate quickly."""

PACE_S: Final = 1.0
MAX_PACE_S: Final = 3.0
"""`pace` is measured over PACE_S plus ten round trips, at most MAX_PACE_S. Slow start is over by then."""

RATED_S: Final = 0.3
RATED_RTTS: Final = 2.0
"""`rate` is measured over at least RATED_S and this many round trips, since TCP may pause for one on a full window."""


@dataclass(slots=True)
class RequestWindow:
    """Measurements of the path from one peer. Times are seconds of the caller's clock."""

    srtt_s: float | None = None
    rttvar_s: float = 0.0
    min_rtt_s: float | None = None
    goodput: float = 0.0  # best recent delivery rate, bytes per second
    goodput_at_s: float = 0.0
    moved_bytes: int = 0  # chunk bytes received, including partial chunks, as last reported
    moved_at_s: float = 0.0  # when the last of them arrived
    pace: float | None = None  # recent bytes per second; None until measured after an idle period
    rate: float | None = None  # the same over a shorter interval
    _rated_at_s: float = 0.0
    _rated_bytes: int = 0
    _paced_at_s: float = 0.0
    _paced_bytes: int = 0

    @property
    def rtt_s(self) -> float:
        """The smoothed round trip, queues included."""
        return self.srtt_s if self.srtt_s is not None else FIRST_RTT_S

    @property
    def least_rtt_s(self) -> float:
        """The round-trip time without queueing."""
        return self.min_rtt_s if self.min_rtt_s is not None else FIRST_RTT_S

    @property
    def is_near(self) -> bool:
        """Whether the round trip is as short as within a site."""
        return self.least_rtt_s < LEAST_RTT_S

    def measured_rtt(self, rtt_s: float) -> None:
        """Smooth a round-trip sample as in RFC 6298, and track the minimum, which excludes this node's own queues."""
        if self.srtt_s is None or self.min_rtt_s is None:
            self.srtt_s, self.rttvar_s, self.min_rtt_s = rtt_s, rtt_s / 2, rtt_s
        else:
            self.rttvar_s += (abs(self.srtt_s - rtt_s) - self.rttvar_s) / 4
            self.srtt_s += (rtt_s - self.srtt_s) / 8
            self.min_rtt_s = min(self.min_rtt_s, rtt_s)

    def window_bytes(self) -> int:
        """Return the bytes that may be requested at a time: twice the bandwidth-delay product.

        The factor lets the window double every round trip until the rate stops growing, as in slow start.
        """
        return max(MIN_WINDOW_BYTES, int(2 * self.goodput * max(self.least_rtt_s, LEAST_RTT_S)))

    def rate_now(self) -> float:
        """Return the expected bytes per second: the current rate, else the best known one or a slow-start estimate."""
        if self.rate is not None:
            return max(self.rate, LEAST_RATE)
        return max(self.goodput, MIN_WINDOW_BYTES / (2 * self.least_rtt_s))

    def wait_s(self, left: int, size: int) -> float:
        """Estimate how long `size` bytes would take if they were requested now, behind `left` pending bytes."""
        if not self.goodput and self.rate is None:
            return self.slow_start_s(left + size)
        return self.least_rtt_s + (left + size) / self.rate_now()

    def slow_start_s(self, size: int) -> float:
        """Estimate how long `size` bytes take on a new connection, whose window doubles every round trip."""
        return self.least_rtt_s * (1 + math.log2(1 + size / FIRST_WINDOW_BYTES))

    def expected_s(self, size: int) -> float:
        """Return the seconds within which `size` bytes requested now should arrive."""
        return self.rtt_s + 4 * self.rttvar_s + size / (self.goodput or 1e6)

    def moved(self, total_bytes: int, now_s: float, *, asked: bool) -> None:
        """Record the total chunk bytes received. The rate is updated only while requests are pending (`asked`)."""
        if total_bytes > self.moved_bytes:
            self.moved_bytes, self.moved_at_s = total_bytes, now_s
        if asked and now_s - self._rated_at_s >= max(RATED_S, RATED_RTTS * self.rtt_s):
            self.rate = (self.moved_bytes - self._rated_bytes) / (now_s - self._rated_at_s)
            self._rated_at_s, self._rated_bytes = now_s, self.moved_bytes

    def delivered(self, size: int, took_s: float, now_s: float) -> None:
        """Record a delivered chunk: `size` bytes arrived from the peer in the `took_s` since its request."""
        self.moved_at_s = now_s
        rate = size / max(took_s, 1e-4)
        memory_s = NEAR_MEMORY_S if self.is_near else RATE_MEMORY_S
        if rate >= self.goodput or now_s - self.goodput_at_s > memory_s:
            self.goodput, self.goodput_at_s = rate, now_s

    def measure_pace(self, now_s: float) -> None:
        """Update `pace`. Call it only while requests have been pending without a break."""
        passed_s = now_s - self._paced_at_s
        if passed_s >= min(PACE_S + 10 * self.rtt_s, MAX_PACE_S):
            self.pace = (self.moved_bytes - self._paced_bytes) / passed_s
            self._paced_at_s, self._paced_bytes = now_s, self.moved_bytes

    def begin(self, now_s: float) -> None:
        """Restart the measurements after an idle period. The first bytes cannot arrive within a round trip."""
        self.pace = self.rate = None
        self._paced_at_s, self._paced_bytes = now_s, self.moved_bytes
        self._rated_at_s, self._rated_bytes = now_s + self.rtt_s, self.moved_bytes
