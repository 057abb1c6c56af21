"""Decide when a peer gets more data connections.

One connection carries one socket buffer per round trip: 100 Mbit/s at 250 ms with Linux's defaults. The pool grows
eightfold when the kernel reports that buffers are the limit, and doubles when chunks queue for another reason. Growth
stops when it no longer raises throughput, or when queueing delay shows that the path is full.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from .data_connection import DataConnection

CAPPED_GROWTH: Final = 8
"""The growth factor when buffers are the limit. It is large because each step takes ten round trips to show."""

TRIAL_S: Final = 1.0
"""The time for new connections to open, and for a backlog to last before it counts."""

GAIN: Final = 1.1
"""The pool grows again only if throughput has risen by this factor since it last grew."""


class PoolSizer:
    """Sizes the connection pool of one peer. Times are monotonic seconds."""

    def __init__(self) -> None:
        self._polled_at_s = self._tried_at_s = self._grown_at_s = -math.inf
        self._count = 0  # connections at the last call
        self._rate = 0.0  # throughput before the pool last grew

    def connections_to_add(
        self, connections: Sequence[DataConnection], rate: float, now_s: float, *, has_backlog: bool
    ) -> int:
        """Return how many connections to add at a throughput of `rate` bytes per second.

        Call it a few times a second while uploading.
        """
        if len(connections) < self._count:
            self._rate = 0.0  # the remaining connections could never exceed it
        if now_s - self._polled_at_s > TRIAL_S:
            self._tried_at_s = now_s  # there is always a backlog at the start of a version
        self._count, self._polled_at_s = len(connections), now_s
        is_due = now_s - self._tried_at_s >= TRIAL_S
        if is_due:
            self._tried_at_s = now_s
        if not connections or now_s - self._grown_at_s < TRIAL_S or rate <= GAIN * self._rate:
            return 0
        if any(connection.path_is_full for connection in connections):
            return 0
        if 2 * sum(connection.is_capped for connection in connections) >= len(connections):
            growth = CAPPED_GROWTH
        elif is_due and has_backlog and all(connection.is_full for connection in connections):
            growth = 2
        else:
            return 0
        self._rate, self._grown_at_s = rate, now_s
        return (growth - 1) * len(connections)
