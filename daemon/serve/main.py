"""Run the gateway in this process, and the daemon and the engine as its children."""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
from collections.abc import Coroutine, Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, Final

import structlog

from ...protocol.gossip.formats import format_stream
from ..client.aio_client import AsyncClient
from ..config.home import Home
from ..config.units import format_address
from ..errors import DaemonError
from ..gateway.server import GatewayConfig, RunningGateway, serve_gateway, with_format
from ..gateway.update import links
from ..gateway.update.supervised import SupervisedUpdater
from ..ipc.errors import LocalError
from ..ipc.formats import main_stream_in
from ..node.systemd import ServiceManager
from ..runtime import allocator
from ..runtime.signals import serve_until_stopped
from ..runtime.threads import first
from . import model_folder
from .base import Repository
from .daemon import DaemonSupervisor, keep_following, tell_of_foreign_daemon, until_tunneled
from .engine import EngineSupervisor, SupervisorSettings, reserve_port
from .engine_command import HOST
from .nodes import link_folder
from .nodes.credentials import Credentials
from .nodes.group_token import GroupToken
from .nodes.leader import Leader
from .nodes.member import MemberNode
from .older_copy import OlderCopy
from .processes import Processes
from .weights import Bars

_log: Final = structlog.get_logger(__name__)
_REFRESH_S: Final = 1.0


@dataclass(frozen=True, kw_only=True)
class GroupSettings:
    """The settings of a node whose engine runs on several nodes."""

    port: int
    """The port on which the first node listens for the others."""
    credentials: Credentials
    settings: Mapping[str, str]
    """The options that must be equal on all nodes, keyed by the names that the user knows."""
    token: GroupToken


@dataclass(frozen=True, kw_only=True)
class Settings:
    """The settings of one rollout host."""

    home: Home | None
    """The home whose daemon `serve` runs, or None if it uses a daemon that runs elsewhere."""
    base: Path | Repository | None
    gateway: GatewayConfig
    """The gateway's settings. `run` fills in the engine's URL and keys."""
    engine: SupervisorSettings
    bars: Bars | None
    as_json: bool
    group: GroupSettings | None = None
    unless_ordinary: Mapping[str, DaemonError] = field(default_factory=dict)
    """By stream, the error with which `serve` exits if that stream turns out to be a further format of another."""


def run(settings: Settings) -> None:
    """Serve until SIGTERM or SIGINT. Raises DaemonError, after all children have ended."""
    import uvloop

    allocator.keep_loaded()
    # The folder's path keys what the engine has compiled and checked, so each format has its own.
    stream, name = settings.engine.stream, settings.gateway.format
    with (
        reserve_port(settings.engine.port) as port,
        model_folder.reserve(settings.home, format_stream(stream, name) if name else stream) as folder,
        asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner,
    ):
        runner.run(serve_until_stopped(lambda stop: _serve(settings, port, folder, stop)))


async def _serve(settings: Settings, port: int, folder: Path, stop: asyncio.Event) -> None:
    config = replace(settings.gateway, engine_url=f"http://{HOST}:{port}", engine_keys=settings.engine.command.keys)
    config = replace(config, early=settings.home is not None)
    async with AsyncClient(config.socket) as client, contextlib.AsyncExitStack() as stack:
        host = _Host(settings, client, stack, stop)
        if config.format:
            if (chosen := await host.choose_format(config)) is None:
                return
            config = chosen
        if settings.group is None:
            await _lead(host, config, port, folder, None)
            return
        group = replace(settings.group, settings={**settings.group.settings, "--stream": config.stream})
        placement = settings.engine.command.placement
        shared = stack.enter_context(link_folder.reserve(f"{config.stream[:48]}-{group.port}", placement.leader))
        host.own(_keep_fresh(group.credentials, shared))
        shared.put(links.SOCKET, Path(config.socket or ""))
        config = replace(config, links=shared)
        if placement.rank == 0:
            leader = Leader(placement, group.settings, group.credentials, shared, client, config.grace_s, group.token)
            for seat in leader.seats:
                host.own(seat.watch())
            config = replace(config, members=leader.seats, member_tls=group.credentials.client)
            await _lead(host, config, port, folder, leader)
        else:
            command, tell = settings.engine.command, host.manager.status
            copy = await stack.enter_async_context(OlderCopy(host.processes, client, config.stream, folder, _log.info))
            proof = group.token.proof(group.credentials.node)
            member = MemberNode(
                command, group.settings, group.credentials, shared, client, group.port, tell, copy, proof
            )
            await _follow(host, config, port, folder, member)


@dataclass
class _Host:
    """The background tasks that every node runs, whatever its rank.

    They end in reverse order, and only after the gateway has stopped, because its requests need them.
    """

    settings: Settings
    client: AsyncClient
    stack: contextlib.AsyncExitStack
    stop: asyncio.Event
    manager: ServiceManager = field(default_factory=lambda: ServiceManager.of(os.environ))
    processes: Processes = field(default_factory=Processes)
    daemon: DaemonSupervisor | None = None
    _tasks: list[asyncio.Task[object]] = field(default_factory=list)
    _gateway: RunningGateway | None = None
    _is_started: bool = False

    def own(self, work: Coroutine[Any, Any, object]) -> asyncio.Task[object]:
        self._tasks.append(task := asyncio.create_task(work))
        self.stack.push_async_callback(_end, task)
        return task

    def start(self, gateway: RunningGateway | None = None) -> None:
        """Start the daemon if `serve` runs it, handle signals, and feed systemd's watchdog. Safe to call twice."""
        settings, stream = self.settings, self.settings.engine.stream
        self._gateway = gateway
        if self._is_started:
            return
        self._is_started = True
        self.own(self.stop.wait())
        self.own(self._feed_watchdog())
        if settings.unless_ordinary:
            self.own(_refuse_formats(self.client, settings.unless_ordinary))
        if settings.home is None:
            tell_of_foreign_daemon(stream, settings.base)
            asyncio.get_running_loop().add_signal_handler(signal.SIGHUP, lambda: None)
        else:
            daemon = self.daemon = DaemonSupervisor(
                self.processes,
                self.client,
                settings.home,
                stream,
                settings.base,
                as_json=settings.as_json,
                format_name=settings.gateway.format,
            )
            asyncio.get_running_loop().add_signal_handler(signal.SIGHUP, daemon.reload)
            self.own(daemon.run())

    async def choose_format(self, config: GatewayConfig) -> GatewayConfig | None:
        """Start the daemon, and return the settings with their format's stream, or None if `serve` has to stop."""

        def tell(text: str) -> None:
            _log.info(text)
            self.manager.status(text)

        self.start()
        return await first(with_format(config, tell), self.until_stopped())

    async def _feed_watchdog(self) -> None:
        """Feed systemd's watchdog while this process responds. `serve` itself restarts a hung daemon or engine."""

        async def probe() -> None:
            if self._gateway:
                self._gateway.status()

        await self.manager.keep_alive(probe)
        await asyncio.Event().wait()

    async def until_stopped(self) -> None:
        """Wait for a signal, or for the end of a task."""
        self.manager.ready()  # the weights may be hours away, and a unit that is still starting has no watchdog
        await asyncio.wait(self._tasks, return_when=asyncio.FIRST_COMPLETED)
        self.stop.set()
        self.manager.stopping()


async def _lead(host: _Host, config: GatewayConfig, port: int, folder: Path, leader: Leader | None) -> None:
    """Run an engine's only node, or its first."""
    settings, aligning = host.settings, list[asyncio.Task[object]]()
    async with serve_gateway(config, updater_type=SupervisedUpdater) as gateway:
        updater = gateway.updater
        assert isinstance(updater, SupervisedUpdater)
        _log.info("gateway ready", listen=format_address(*gateway.address), engine_url=config.engine_url)
        updater.turns.configure(config.restart_percent, settings.engine.start_timeout_s)
        if leader and settings.group:
            await host.stack.enter_async_context(leader.leading(settings.group.port, updater))
            aligning.append(host.own(leader.align_files()))
        host.start(gateway)
        engine = EngineSupervisor(
            replace(settings.engine, stream=config.stream),
            host.processes,
            host.client,
            updater,
            folder,
            port,
            host.manager.status,
            settings.bars,
            leader,
        )

        async def run_engine() -> None:
            if host.daemon:  # the engine's wait for its daemon has a limit, which a download may exceed
                await host.daemon.has_base.wait()
            await engine.run(host.stop)

        running = host.own(run_engine())
        try:
            await host.until_stopped()
            grace_ends_s = asyncio.get_running_loop().time() + config.grace_s
            await gateway.stop()
            if settings.home is not None:  # our daemon's own time to stop is shorter than the grace period
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout_at(grace_ends_s):
                        await until_tunneled(host.client)
        finally:
            for task in aligning:
                await _end(task)
            if updater.gate.restarting:  # end the start now: its leases on the other nodes need the gateway
                running.cancel()
                await asyncio.wait([running])


async def _follow(host: _Host, config: GatewayConfig, port: int, folder: Path, member: MemberNode) -> None:
    """Run one of an engine's other nodes."""
    async with member.answering(config), serve_gateway(member.gateway(config)) as gateway:
        host.start(gateway)
        host.own(keep_following(host.client, config.streams, config.adapter_patterns, config.stream))
        host.own(member.watch_daemon(config.stream))
        host.own(member.keep_contact(gateway.address[1]))
        host.own(member.run_engine(host.processes, folder, port))
        await host.until_stopped()
        await member.leave(config.grace_s)
        await gateway.stop()


async def _keep_fresh(credentials: Credentials, shared: links.Links) -> None:
    while True:
        await asyncio.sleep(_REFRESH_S)
        credentials.refresh()
        with contextlib.suppress(LocalError):  # the next use of a missing link reports the error
            shared.restore()


async def _refuse_formats(client: AsyncClient, errors: Mapping[str, DaemonError]) -> None:
    while True:
        with contextlib.suppress(LocalError):
            cluster = await client.cluster_streams()
            for stream, error in errors.items():
                if main_stream_in(cluster, stream)[0] != stream:
                    raise error
        await asyncio.sleep(_REFRESH_S)


async def _end(task: asyncio.Task[object]) -> None:
    """Cancel a task and wait for it. If it had already failed, raise its exception."""
    task.cancel()
    await asyncio.wait([task])
    if not task.cancelled():
        task.result()
