"""Run a real gateway as a process that can be stopped, killed and started again."""

from __future__ import annotations

import asyncio
import traceback
from collections.abc import Callable, Coroutine
from typing import Any

from patchswarm.daemon.gateway.server import GatewayConfig, RunningGateway, serve_gateway
from patchswarm.daemon.gateway.status import Status
from patchswarm.daemon.gateway.update.supervised import SupervisedUpdater
from patchswarm.daemon.gateway.update.updater import Updater

from .loop import Process
from .network import Call, handle
from .seams import Seams
from .world import World

Supervise = Callable[[SupervisedUpdater], Coroutine[Any, Any, None]]


class Gateway:
    """One node's gateway. With `supervise`, its process also starts the engine, as in `patchswarm serve`."""

    def __init__(
        self, world: World, seams: Seams, name: str, config: GatewayConfig, supervise: Supervise | None = None
    ) -> None:
        self.name = name
        self.process = Process(name)
        self.stopping = asyncio.Event()
        self.on_start: Callable[[], None] = lambda: None
        self._world, self._seams, self._config, self._supervise = world, seams, config, supervise
        self._running: RunningGateway | None = None
        self._calls: list[Call] = []

    def status(self) -> Status | None:
        """Return its status, unless it is down."""
        return self._running.status() if self._running else None

    def start(self) -> None:
        """Start a new process."""
        self._world.note(self.name, "starts")
        self.on_start()
        self.process, self.stopping = Process(self.name), asyncio.Event()
        self._main = self._spawn(self._serve())

    async def stop(self, *, gracefully: bool) -> None:
        """End the process, as SIGTERM or SIGKILL does."""
        self._world.reach(self.name, "gateway stopped" if gracefully else "gateway killed")
        self.stopping.set()
        if gracefully:
            await asyncio.wait([self._main])
        self._running = None
        self.process.kill()
        for call in self._calls:
            call.abort()

    def accept(self, call: Call) -> None:
        """Take a call. Its handler is cancelled if the caller hangs up."""
        if not (call.is_open and self.process.alive and self.process in self._seams.apps):
            call.abort()
            return
        self._calls = [each for each in (*self._calls, call) if each.is_open]
        handler = self._spawn(handle(self._seams.apps[self.process], call))
        handler.add_done_callback(lambda _task: call.abort())
        call.on_hang_up = handler.cancel

    async def _serve(self) -> None:
        async with serve_gateway(
            self._config, updater_type=SupervisedUpdater if self._supervise else Updater
        ) as running:
            self._running, supervisor = running, None
            if self._supervise and isinstance(running.updater, SupervisedUpdater):
                supervisor = self._spawn(self._supervise(running.updater))
            await self.stopping.wait()
            await running.stop()
            if supervisor:
                supervisor.cancel()

    def _spawn(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        process = self.process

        def ended(task: asyncio.Task[None]) -> None:
            if not task.cancelled() and (error := task.exception()) and process.alive:
                while isinstance(error, BaseExceptionGroup):
                    error = error.exceptions[0]
                self._world.note(self.name, "".join(traceback.format_exception(error)))
                self._world.fail("crash", f"{self.name} raised {error!r}")

        task = process.spawn(work)
        task.add_done_callback(ended)
        return task
