"""Apply the balancer's decisions to HAProxy, and ensure that no request stays in its queue forever."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Collection
from typing import Final

import structlog

from .balancer import BalancePlan, Balancer
from .haproxy import Haproxy, Stats

_log: Final = structlog.get_logger(__name__)

_NOBODY_S: Final = 10.0
"""How long queued requests wait while no gateway is up."""
_OPEN_S: Final = 5.0
_ARRIVAL_S: Final = 0.5
_ARRIVAL_EACH_S: Final = 0.002
"""The time that released requests get to reach the engines: a base, and an increment for each request per gateway."""


class Steering:
    """Steers one HAProxy. `stats` are its last counters, and `plan` is the balancer's decision on them."""

    def __init__(self) -> None:
        self.stats, self.plan = Stats(), BalancePlan()
        self.loading: Collection[str] = ()
        """The formats whose hosts are on their way to a newer version."""
        self._balancer = Balancer()
        self._stepping = asyncio.Lock()
        self._any_up_s = time.monotonic()
        self._is_refusing: bool | None = None

    async def step(self, router: Haproxy, *, expects_tunnels: bool = False) -> None:
        """Read the counters and act on them.

        With `expects_tunnels`, queued requests keep waiting. Raises RouterError.
        """
        async with self._stepping:
            stats = self.stats = await router.stats()
            now_s = time.monotonic()
            plan = self.plan = self._balancer.plan(stats, now_s, self.loading)
            router.first_limit = self._balancer.first_limit
            await router.steer(plan.limits, plan.weights, plan.moves)
            for name, weight in plan.weights.items():
                _log.info(
                    "sending requests to the gateway again"
                    if weight
                    else "gateway fails requests, and gets no new ones",
                    server=name,
                )
            if expects_tunnels or not stats.queued or any(each.is_up for each in stats.servers):
                self._any_up_s = now_s
            is_refusing = now_s > self._any_up_s + _NOBODY_S
            if stats.balance and is_refusing != self._is_refusing:
                await router.refuse_queued(refuse=is_refusing)
                self._is_refusing = is_refusing

    async def release(self, router: Haproxy) -> None:
        """Send the queued requests to the gateways, where a pause or an abort can reach them. Raises RouterError."""
        if not self.stats.balance:
            return
        self._balancer.open_until(time.monotonic() + _OPEN_S)
        await self.step(router)
        if queued := self.stats.waiting:
            await self.step(router)
            each = queued / max(sum(server.is_up for server in self.stats.servers), 1)
            await asyncio.sleep(min(_ARRIVAL_S + _ARRIVAL_EACH_S * each, _OPEN_S))
