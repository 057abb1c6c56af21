"""Estimate round-trip time and throughput per peer, for request windows and deadlines."""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import Final

MIN_WINDOW_BYTES: Final = 256 * 1024

MIN_FLIGHTS: Final = 2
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
"""Taken for a round trip within a site: there it is queues, and the turns of busy hosts, that requests wait for."""

FIRST_WINDOW_BYTES: Final = 10 * 1448
"""What TCP sends before anything is acknowledged (RFC 6928)."""

LEAST_RATE: Final = 1.0
"""Bytes per second that a path is taken to have when nothing comes, to divide by."""

FIRST_RTT_S: Final = 0.1
"""Taken for a round trip until one has been measured."""

RATE_MEMORY_S: Final = 10.0
"""How long the best delivery rate counts: as BBR's max filter, which outlives a pause but not a change of path."""

NEAR_MEMORY_S: Final = 1.0
"""Within a site there is no slow start to forget: mates come and go on links that all share."""

PACE_S: Final = 1.0
MAX_PACE_S: Final = 3.0
"""A rate is measured for so long and ten round trips, at most for this: slow start is over by then."""

RATED_S: Final = 0.3
RATED_RTTS: Final = 2.0
"""And the rate of the moment for so long, and so many round trips: a window that is out lets TCP pause for one."""


@dataclass(slots=True)
class RequestWindow:
    """Measurements of the path from one peer. Times are seconds of the caller's clock."""

    srtt_s: float | None = None
    rttvar_s: float = 0.0
    min_rtt_s: float | None = None
    goodput: float = 0.0  # best recent delivery rate, bytes per second
    goodput_at_s: float = 0.0
    moved_bytes: int = 0  # of chunks that have come, parts of them included, as far as was reported
    moved_at_s: float = 0.0  # when the last of them came
    pace: float | None = None  # bytes per second of late; None: not measured since something was last asked for
    rate: float | None = None  # the same over a moment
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
        """The empty path's round trip."""
        return self.min_rtt_s if self.min_rtt_s is not None else FIRST_RTT_S

    @property
    def is_near(self) -> bool:
        """Whether the peer is as near as a mate."""
        return self.least_rtt_s < LEAST_RTT_S

    def measured_rtt(self, rtt_s: float) -> None:
        """Smooth a round-trip time as RFC 6298 does, and keep the least one: our own queues hide in the others."""
        if self.srtt_s is None or self.min_rtt_s is None:
            self.srtt_s, self.rttvar_s, self.min_rtt_s = rtt_s, rtt_s / 2, rtt_s
        else:
            self.rttvar_s += (abs(self.srtt_s - rtt_s) - self.rttvar_s) / 4
            self.srtt_s += (rtt_s - self.srtt_s) / 8
            self.min_rtt_s = min(self.min_rtt_s, rtt_s)

    def window_bytes(self) -> int:
        """Bytes that may be asked for at once: twice what the best rate fills one empty round trip with.

        Twice, so that it doubles each round trip until the rate stops growing, as slow start does.
        """
        return max(MIN_WINDOW_BYTES, int(2 * self.goodput * max(self.least_rtt_s, LEAST_RTT_S)))

    def rate_now(self) -> float:
        """Bytes per second to be expected: as of late, or the best known; of a path that is new, that of slow start."""
        if self.rate is not None:
            return max(self.rate, LEAST_RATE)
        return max(self.goodput, MIN_WINDOW_BYTES / (2 * self.least_rtt_s))

    def wait_s(self, left: int, size: int) -> float:
        """How long `size` bytes would take if they were asked for now, behind `left` that are under way."""
        if not self.goodput and self.rate is None:
            return self.slow_start_s(left + size)
        return self.least_rtt_s + (left + size) / self.rate_now()

    def slow_start_s(self, size: int) -> float:
        """How long so many bytes take over a connection that has carried nothing yet: it doubles each round trip."""
        return self.least_rtt_s * (1 + math.log2(1 + size / FIRST_WINDOW_BYTES))

    def expected_s(self, size: int) -> float:
        """Seconds in which `size` bytes asked for now should come."""
        return self.rtt_s + 4 * self.rttvar_s + size / (self.goodput or 1e6)

    def moved(self, total_bytes: int, now_s: float, *, asked: bool) -> None:
        """Note how many bytes of chunks have come by now. What comes while nothing is `asked` for rates nothing."""
        if total_bytes > self.moved_bytes:
            self.moved_bytes, self.moved_at_s = total_bytes, now_s
        if asked and now_s - self._rated_at_s >= max(RATED_S, RATED_RTTS * self.rtt_s):
            self.rate = (self.moved_bytes - self._rated_bytes) / (now_s - self._rated_at_s)
            self._rated_at_s, self._rated_bytes = now_s, self.moved_bytes

    def delivered(self, size: int, took_s: float, now_s: float) -> None:
        """Note that a chunk is here, and so many bytes came over the path since it was asked for."""
        self.moved_at_s = now_s
        rate = size / max(took_s, 1e-4)
        memory_s = NEAR_MEMORY_S if self.is_near else RATE_MEMORY_S
        if rate >= self.goodput or now_s - self.goodput_at_s > memory_s:
            self.goodput, self.goodput_at_s = rate, now_s

    def measure_pace(self, now_s: float) -> None:
        """Measure how fast bytes have come of late. Only for a path over which they were asked for all the time."""
        passed_s = now_s - self._paced_at_s
        if passed_s >= min(PACE_S + 10 * self.rtt_s, MAX_PACE_S):
            self.pace = (self.moved_bytes - self._paced_bytes) / passed_s
            self._paced_at_s, self._paced_bytes = now_s, self.moved_bytes

    def begin(self, now_s: float) -> None:
        """Measure anew: something is asked for after a pause. The first of it cannot be here before a round trip."""
        self.pace = self.rate = None
        self._paced_at_s, self._paced_bytes = now_s, self.moved_bytes
        self._rated_at_s, self._rated_bytes = now_s + self.rtt_s, self.moved_bytes
