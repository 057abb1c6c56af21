"""Throttle uploads to joining hosts while they compete with an incremental patch.

A joining host downloads the whole model, for minutes, over the links that carry everyone's next version. It is slowed
only while a patch is actually queueing, so it gets all the bandwidth that patches leave unused.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from .data_connection import DataConnection

CHUNK_S: Final = 1.0
"""What gives way goes on, a chunk a second: who waits for it sees that it comes, and asks nobody else."""

LEAST_RATE: Final = 100_000
"""Bytes per second at which even the smallest chunk goes on."""

SLOW_S: Final = 2.0
"""A step's chunk that takes longer waits for a slow peer, and not for room on this host's link."""

BLOCK_RATE: Final = 2_000_000
"""Bytes per second for blocks, which all give way, to each peer."""


class TrafficPriority:
    """Paces low-priority connections while a high-priority one is short of bandwidth."""

    def __init__(self) -> None:
        self._is_contended = False
        self._slowed: set[DataConnection] = set()

    def update(self, connections: Iterable[DataConnection], now_s: float) -> None:
        """See what leaves, ten times a second while anything does."""
        busy = [connection for connection in connections if connection.is_sending]
        self._is_contended = any(
            not connection.slow_rate and connection.is_contended and now_s - connection.began_at_s < SLOW_S
            for connection in busy
        )
        slowed = {connection for connection in busy if connection.slow_rate} if self._is_contended else set()
        for connection in slowed:
            connection.pace(connection.slow_rate)
        for connection in self._slowed - slowed:
            connection.hurry()
        self._slowed = slowed

    async def give_way(self, size: int) -> None:
        """Wait before so many bytes of a block leave, if something that does not give way is leaving."""
        if self._is_contended:
            await asyncio.sleep(size / BLOCK_RATE)
