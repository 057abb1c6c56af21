"""Throttle uploads to joining hosts while they compete with an incremental patch.

A joining host downloads the whole model, for minutes, over the links that carry everyone's next version. It is slowed
only while a patch is actually queueing, so it gets all the bandwidth that patches leave unused.

Blocks also cost their sender CPU time and disk reads, so they pause while it works on a step. Threads of low priority
would not do: one that is preempted while it holds the GIL stops the whole daemon.
"""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from .data_connection import DataConnection

CHUNK_S: Final = 5.0
"""A throttled upload still sends a chunk in this time. Its receiver waits for as long as bytes keep coming."""

LEAST_RATE: Final = 100_000
"""The lowest throttled rate, in bytes per second."""

SLOW_S: Final = 2.0
"""A patch chunk that takes longer than this is limited by a slow peer, not by this host's link."""

BLOCK_RATE: Final = 1_000_000
"""The throttled rate of block uploads, in bytes per second and peer."""

PRESUMED_S: Final = 1.0
"""For this long, a patch is presumed to share the queue of a joining host. Its own connection shows that too late."""

PAUSE_S: Final = 0.9
"""The longest pause of block uploads, far below the silence after which a joining host asks others."""

RUN_S: Final = 0.1
"""How long block uploads run between two pauses, so that they take a tenth of a long step's time."""

CREDIT_S: Final = 30.0
"""The most by which the time that joining hosts are paused or throttled may exceed the time that they run freely.

After that, they run freely half the time.
"""

FREE_S: Final = 2.0
"""The length of each period in which joining hosts run freely, once CREDIT_S is used up."""

CHUNK_HOLD_S: Final = 0.05
"""A step counts as in progress for this long after one of its chunks. Over a slow link, it leaves the CPU idle."""

_ARRIVING_S: Final = 0.15
_LOOK_S: Final = 0.01


class TrafficPriority:
    """Paces low-priority connections while a high-priority one is short of bandwidth, and pauses blocks for steps."""

    def __init__(self) -> None:
        self.is_stepping: Callable[[], bool] = lambda: False
        """Whether this host is publishing or applying a step. Set by the node."""
        self.is_pausing = False
        """Whether a block is waiting in `let_steps_pass`."""
        self._is_contended = False
        self._yielding: list[DataConnection] = []
        self._slowed: set[DataConnection] = set()
        self._patch_began_s = self._patch_seen_s = -math.inf
        self._pausing = asyncio.Lock()
        self._runs_until_s = self._free_until_s = self._counted_s = -math.inf
        self._credit_s = CREDIT_S

    # -- the link -------------------------------------------------------------------------------------------

    def update(self, connections: Iterable[DataConnection], now_s: float) -> None:
        """Throttle or release the low-priority connections. Call ten times a second while any is sending."""
        busy = [connection for connection in connections if connection.is_sending]
        patches = [each for each in busy if not each.slow_rate and now_s - each.began_at_s < SLOW_S]
        self._yielding = [connection for connection in busy if connection.slow_rate]
        has_patch = bool(patches) or now_s - self._patch_seen_s < _ARRIVING_S
        is_presumed = has_patch and now_s - self._patch_began_s < PRESUMED_S
        self._throttle(now_s, is_contended=is_presumed or any(each.is_contended for each in patches))

    @property
    def has_low_priority(self) -> bool:
        """Whether a low-priority connection was sending at the last update."""
        return bool(self._yielding)

    def note_step_chunk(self, now_s: float) -> None:
        """Note that an incremental patch's chunk is about to be sent, since a small patch ends before the next update.

        An incoming chunk counts too, since the requests and acknowledgments for the next ones share the uplink.
        """
        is_first, self._patch_seen_s = now_s - self._patch_seen_s > PRESUMED_S, now_s
        if is_first and any(each.is_contended for each in self._yielding):
            self._patch_began_s = now_s
            self._throttle(now_s, is_contended=True)

    def _throttle(self, now_s: float, *, is_contended: bool) -> None:
        self._is_contended = self._may_yield(now_s) and is_contended
        slowed = {each for each in self._yielding if each.slow_rate} if self._is_contended else set()
        for connection in slowed:
            connection.pace(connection.slow_rate)
        for connection in self._slowed - slowed:
            connection.hurry()
        self._slowed = slowed

    async def give_way(self, size: int) -> None:
        """Delay `size` bytes of a block if a high-priority upload is short of bandwidth."""
        if self._is_contended:
            await asyncio.sleep(size / BLOCK_RATE)

    # -- the CPU and the disk -------------------------------------------------------------------------------

    async def let_steps_pass(self) -> None:
        """Delay the next block while a step is in progress, for at most PAUSE_S."""
        if not self._must_pause(time.monotonic()):
            return
        async with self._pausing:  # one waiter looks for all
            began_s = now_s = time.monotonic()
            try:
                while now_s < began_s + PAUSE_S and self._must_pause(now_s):
                    self.is_pausing = True
                    await asyncio.sleep(_LOOK_S)
                    now_s = time.monotonic()
            finally:
                self.is_pausing = False
            self._runs_until_s = max(self._runs_until_s, now_s + (now_s - began_s) * RUN_S / PAUSE_S)

    def _must_pause(self, now_s: float) -> bool:
        has_step = self._is_contended or now_s < self._patch_seen_s + CHUNK_HOLD_S or self.is_stepping()
        return has_step and self._may_yield(now_s) and now_s >= self._runs_until_s

    def _may_yield(self, now_s: float) -> bool:
        """Update the credit for the time since the last call, and return whether joining hosts may still be slowed."""
        passed_s, self._counted_s = now_s - self._counted_s, now_s
        is_yielding = self.is_pausing or (self._is_contended and bool(self._yielding))
        self._credit_s = min(self._credit_s + (-min(passed_s, PAUSE_S) if is_yielding else passed_s), CREDIT_S)
        if self._credit_s < 0 and now_s >= self._free_until_s:
            self._free_until_s = now_s + FREE_S
        return now_s >= self._free_until_s
