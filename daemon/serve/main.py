"""Run the gateway in this process, and the daemon and the engine as its children."""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final

import structlog

from ..client.aio_client import AsyncClient
from ..config.home import Home
from ..config.units import format_address
from ..gateway.server import GatewayConfig, RunningGateway, serve_gateway
from ..gateway.update.supervised import SupervisedUpdater
from ..node.systemd import ServiceManager
from ..runtime import allocator
from ..runtime.signals import serve_until_stopped
from . import model_folder
from .base import Repository
from .daemon import DaemonSupervisor, tell_of_foreign_daemon
from .engine import EngineSettings, EngineSupervisor, reserve_port
from .engine_command import HOST
from .processes import Processes
from .weights import Bars

_log: Final = structlog.get_logger(__name__)


@dataclass(frozen=True, kw_only=True)
class Settings:
    """One rollout host."""

    home: Home | None
    """None if the daemon is not ours to run."""
    base: Path | Repository | None
    gateway: GatewayConfig
    """Its engine's URL and keys are filled in here."""
    engine: EngineSettings
    bars: Bars | None
    as_json: bool


def run(settings: Settings) -> None:
    """Serve until SIGTERM or SIGINT. Raises DaemonError, after all children have ended."""
    import uvloop

    allocator.keep_loaded()
    with (
        reserve_port(settings.engine.port) as port,
        model_folder.reserve(settings.home, settings.engine.stream) as folder,
        asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner,
    ):
        runner.run(serve_until_stopped(lambda stop: _serve(settings, port, folder, stop)))


async def _serve(settings: Settings, port: int, folder: Path, stop: asyncio.Event) -> None:
    config = replace(settings.gateway, engine_url=f"http://{HOST}:{port}", engine_keys=settings.engine.command.keys)
    config = replace(config, early=settings.home is not None)
    manager, processes = ServiceManager.of(os.environ), Processes()
    tasks: list[asyncio.Task[object]] = []
    async with AsyncClient(config.socket) as client, contextlib.AsyncExitStack() as children:

        def own(task: asyncio.Task[object]) -> None:
            """Tasks end in reverse order, and only after the gateway: its requests need the engine and the daemon."""
            tasks.append(task)
            children.push_async_callback(_end, task)

        async with serve_gateway(config, updater_type=SupervisedUpdater) as gateway:
            assert isinstance(gateway.updater, SupervisedUpdater)
            _log.info("gateway ready", listen=format_address(*gateway.address), engine_url=config.engine_url)
            own(asyncio.create_task(stop.wait()))
            own(asyncio.create_task(_feed_watchdog(manager, gateway)))
            if settings.home is None:
                tell_of_foreign_daemon(config.stream, settings.base)
                asyncio.get_running_loop().add_signal_handler(signal.SIGHUP, lambda: None)
            else:
                daemon = DaemonSupervisor(
                    processes, client, settings.home, config.stream, settings.base, as_json=settings.as_json
                )
                asyncio.get_running_loop().add_signal_handler(signal.SIGHUP, daemon.reload)
                own(asyncio.create_task(daemon.run()))
            engine = EngineSupervisor(
                settings.engine, processes, client, gateway.updater, folder, port, manager.status, settings.bars
            )
            own(asyncio.create_task(engine.run(stop)))
            manager.ready()  # the weights may be hours away, and a unit that is still starting has no watchdog
            await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
            stop.set()
            manager.stopping()
            await gateway.stop()


async def _feed_watchdog(manager: ServiceManager, gateway: RunningGateway) -> None:
    """The watchdog covers this process. A daemon or an engine that hangs is restarted from here."""

    async def probe() -> None:
        gateway.status()

    await manager.keep_alive(probe)
    await asyncio.Event().wait()


async def _end(task: asyncio.Task[object]) -> None:
    """Cancel a task and wait for it. Raises what it had failed with."""
    task.cancel()
    await asyncio.wait([task])
    if not task.cancelled():
        task.result()
