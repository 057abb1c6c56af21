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
"""A throttled upload still sends a chunk in this time, so that its receiver does not time it out."""

LEAST_RATE: Final = 100_000
"""The lowest throttled rate, in bytes per second."""

SLOW_S: Final = 2.0
"""A patch chunk that takes longer than this is limited by a slow peer, not by this host's link."""

BLOCK_RATE: Final = 2_000_000
"""The throttled rate of block uploads, in bytes per second and peer."""


class TrafficPriority:
    """Paces low-priority connections while a high-priority one is short of bandwidth."""

    def __init__(self) -> None:
        self._is_contended = False
        self._slowed: set[DataConnection] = set()

    def update(self, connections: Iterable[DataConnection], now_s: float) -> None:
        """Throttle or release the low-priority connections. Call ten times a second while any is sending."""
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
        """Delay `size` bytes of a block if a high-priority upload is short of bandwidth."""
        if self._is_contended:
            await asyncio.sleep(size / BLOCK_RATE)
