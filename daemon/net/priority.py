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
        self._is_taken = False
        self._slowed: set[DataConnection] = set()

    def look(self, lanes: Iterable[DataConnection], now_s: float) -> None:
        """See what leaves, ten times a second while anything does."""
        busy = [lane for lane in lanes if lane.is_sending]
        self._is_taken = any(
            not lane.slow_rate and lane.is_contended and now_s - lane.began_at_s < SLOW_S for lane in busy
        )
        slowed = {lane for lane in busy if lane.slow_rate} if self._is_taken else set()
        for lane in slowed:
            lane.pace(lane.slow_rate)
        for lane in self._slowed - slowed:
            lane.hurry()
        self._slowed = slowed

    async def give_way(self, size: int) -> None:
        """Wait before so many bytes of a block leave, if something that does not give way is leaving."""
        if self._is_taken:
            await asyncio.sleep(size / BLOCK_RATE)
