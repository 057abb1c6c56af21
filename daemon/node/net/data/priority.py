"""Throttle uploads to joining hosts while they compete with an incremental patch.

A joining host downloads the whole model, for minutes, over the links that carry everyone's next version. It is slowed
only while a patch is actually queueing, so it gets all the bandwidth that patches leave unused.

Blocks also cost their sender CPU time and disk reads, so they pause while it works on a step. Threads of low priority
would not do: one that is preempted while it holds the GIL stops the whole daemon.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable, Iterable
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

PAUSE_S: Final = 0.9
"""The longest pause of block uploads, far below the silence after which a joining host asks others."""

RUN_S: Final = 0.1
"""How long they then run, so that a long step loses a tenth of its time to them."""

CREDIT_S: Final = 30.0
"""Pauses may exceed the time without them by this much. After that, blocks get half of the time."""

CHUNK_HOLD_S: Final = 0.05
"""A step counts as in progress for this long after one of its chunks. One on a slow link leaves the CPU idle."""

_LOOK_S: Final = 0.01


class TrafficPriority:
    """Paces low-priority connections while a high-priority one is short of bandwidth."""

    def __init__(self) -> None:
        self.is_stepping: Callable[[], bool] = lambda: False
        """Whether this host is publishing or applying a step. Set by the node."""
        self._chunk_at_s = -math.inf
        self._pausing = asyncio.Lock()
        self._resumed_s = self._runs_until_s = -math.inf
        self._credit_s = CREDIT_S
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

    def note_step_chunk(self) -> None:
        """Record that a chunk of a step is being sent, or has arrived."""
        self._chunk_at_s = asyncio.get_running_loop().time()

    async def let_steps_pass(self) -> None:
        """Delay the next block while a step is in progress, for at most PAUSE_S."""
        clock = asyncio.get_running_loop().time
        if clock() < self._runs_until_s or not self._has_step(clock()):
            return
        async with self._pausing:  # one waiter looks for all
            if (began_s := clock()) < self._runs_until_s:
                return
            while self._has_step(clock()) and clock() < began_s + PAUSE_S:  # noqa: ASYNC110 -- several states, no event
                await asyncio.sleep(_LOOK_S)
            paused_s = clock() - began_s
            self._credit_s = min(self._credit_s + began_s - self._resumed_s, CREDIT_S) - paused_s
            self._resumed_s = clock()
            self._runs_until_s = self._resumed_s + max(paused_s * RUN_S / PAUSE_S, -self._credit_s)

    def _has_step(self, now_s: float) -> bool:
        return self._is_contended or now_s < self._chunk_at_s + CHUNK_HOLD_S or self.is_stepping()

    async def give_way(self, size: int) -> None:
        """Delay `size` bytes of a block if a high-priority upload is short of bandwidth."""
        if self._is_contended:
            await asyncio.sleep(size / BLOCK_RATE)
