"""Notice an engine that has stopped answering, whatever the gateway is doing with it.

Invariant: while a call is overdue, no request is admitted. The engine keeps its version, so a late answer puts it back
into service without a reload.

Locking: none. A ping changes nothing in the engine, so it may run beside an update.
"""

from __future__ import annotations

import asyncio
import time
from typing import Final

from ...drivers.base import EngineError, EngineGoneError, PluginEngine
from ...errors import EngineUnavailableError
from ..context import UpdateContext
from ..serving import ServingState
from .monitor import EngineMonitor

_PINGS: Final = 10
"""Pings within one limit."""
_CUT: Final = 0.5
"""Running requests get this share of the stall limit on top, because ending them loses their work."""


class Watchdog:
    """Keeps a call to the workers under way, and takes the engine out of service while any call is overdue."""

    def __init__(self, context: UpdateContext, serving: ServingState, monitor: EngineMonitor) -> None:
        self._context, self._limits, self._serving, self._monitor = context, context.limits, serving, monitor

    async def run(self) -> None:
        """Watch the engine until cancelled."""
        self._limits.is_watched = True
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._judge())
            tasks.create_task(self._end_requests())
            if isinstance(engine := self._context.engine, PluginEngine):
                tasks.create_task(self._ping(engine))

    async def _judge(self) -> None:
        serving, limits = self._serving, self._limits
        while True:
            await asyncio.sleep(self._context.watch_s)
            if not (why := limits.overdue) or serving.down:
                continue
            before = serving.engine_failure
            while limits.overdue and not serving.down:
                serving.set_engine_failure(why)
                await asyncio.sleep(self._context.watch_s)
            if serving.engine_failure == why:  # an update may keep the next poll waiting for minutes
                serving.set_engine_failure(before)
                serving.news.set()

    async def _end_requests(self) -> None:
        """End the requests of an engine that stays overdue or unhealthy, so that a router sends them elsewhere."""
        fine_s = time.monotonic()
        while True:
            await asyncio.sleep(self._context.watch_s)
            if not (why := self._limits.overdue or self._serving.unhealthy) or self._serving.down:
                fine_s = time.monotonic()
            elif time.monotonic() >= fine_s + self._context.watch_s + _CUT * self._limits.stall_s:
                self._context.gate.cut_all(EngineUnavailableError(why))

    async def _ping(self, engine: PluginEngine) -> None:
        """Reach the workers when the polls do not: without the plugin, and while the engine lock is held."""
        limits = self._limits
        while True:
            await asyncio.sleep(max(self._context.watch_s, min(limits.stall_s, limits.load_s) / _PINGS))
            is_polled = self._monitor.workers and not self._context.lock.locked()
            if limits.overdue or not (is_polled or limits.loading_s or self._serving.down):
                try:
                    await engine.ping()
                except EngineError as error:  # a refusal is an answer too
                    if isinstance(error, EngineGoneError) and not self._serving.engine_failure:
                        self._monitor.mistrust(str(error))
