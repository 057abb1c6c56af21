"""systemd integration: readiness, the watchdog and configuration reloads.

The protocol is sd_notify(3): one datagram of NAME=VALUE lines on the socket in NOTIFY_SOCKET.
"""

from __future__ import annotations

import asyncio
import os
import socket
import time
from collections.abc import Awaitable, Callable, Mapping
from pathlib import Path
from typing import Final, Protocol

import aiohttp
import structlog

from ..config.home import Home
from ..config.reload import reload
from ..config.schema import Config
from ..config.toml import suspicious_values
from ..errors import ConfigError
from ..runtime.socket_path import connector_path
from ..telemetry import logs

_PROBES_PER_WATCHDOG: Final = 3
"""The number of liveness probes per systemd watchdog timeout."""


_log: Final = structlog.get_logger(__name__)


class ServiceManager:
    """Sends notifications to systemd. Without NOTIFY_SOCKET they are dropped; SIGHUP still sets `reload_wanted`."""

    def __init__(self, address: str = "", watchdog_s: float = 0.0) -> None:
        self._address = address
        self._watchdog_s = watchdog_s
        self.reload_wanted = asyncio.Event()
        self.load_config: Callable[[Home], Config] = Config.load
        """Reads the configuration for a reload, with the command line's overrides."""

    @classmethod
    def of(cls, environment: Mapping[str, str]) -> ServiceManager:
        """Create a manager from systemd's NOTIFY_SOCKET, WATCHDOG_PID and WATCHDOG_USEC variables."""
        address = environment.get("NOTIFY_SOCKET", "")
        ours = environment.get("WATCHDOG_PID", str(os.getpid())) == str(os.getpid())
        watchdog = environment.get("WATCHDOG_USEC", "")
        return cls(address, int(watchdog) / 1e6 if ours and watchdog.isdecimal() else 0.0)

    def ready(self) -> None:
        """Tell systemd that startup or a reload has finished."""
        self._send("READY=1")

    def stopping(self) -> None:
        """Tell systemd that the daemon is stopping."""
        self._send("STOPPING=1")

    def reloading(self) -> None:
        """Tell systemd that a reload has begun. `ready` ends it."""
        self._send(f"RELOADING=1\nMONOTONIC_USEC={time.monotonic_ns() // 1000}")

    def status(self, text: str) -> None:
        """Send systemd a status line."""
        self._send(f"STATUS={' '.join(text.split())}")

    async def keep_alive(self, probe: Callable[[], Awaitable[None]]) -> None:
        """Feed the watchdog for as long as `probe` returns; when it raises or hangs the manager restarts the daemon."""
        if not self._watchdog_s:
            return
        every_s = self._watchdog_s / _PROBES_PER_WATCHDOG
        while True:
            try:
                async with asyncio.timeout(every_s):
                    await probe()
            except Exception as error:  # whatever it is: the daemon does not answer
                _log.error("health check failed", reason=str(error) or type(error).__name__)
            else:
                self._send("WATCHDOG=1")
            await asyncio.sleep(every_s)

    def _send(self, lines: str) -> None:
        if not self._address:
            return
        # A leading @ stands for the zero byte of an abstract address.
        address = "\0" + self._address[1:] if self._address.startswith("@") else self._address
        try:
            with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM | socket.SOCK_CLOEXEC) as out:
                out.sendto(lines.encode(), address)
        except OSError as error:
            _log.warning("could not notify systemd", reason=error.strerror)


class Node(Protocol):
    """The part of the running node that configuration reloads use."""

    config: Config

    def reconfigure(self, config: Config) -> None:
        """Apply a new configuration."""
        ...


async def attend(node: Node, home: Home, manager: ServiceManager) -> None:
    """Report readiness, then feed the watchdog and apply reloads until cancelled."""
    manager.ready()
    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(manager.keep_alive(lambda: _answers(node.config.local.socket)))
        while True:
            await manager.reload_wanted.wait()
            manager.reload_wanted.clear()
            manager.reloading()
            _reload(node, home, manager.load_config)
            manager.ready()


async def _answers(socket: Path) -> None:
    """Ask for the node's health as any other program would. Raises ClientError when it does not answer."""
    async with (
        aiohttp.ClientSession(connector=aiohttp.UnixConnector(connector_path(socket))) as session,
        session.get("http://localhost/healthz") as answer,
    ):
        answer.raise_for_status()


def _reload(node: Node, home: Home, load: Callable[[Home], Config]) -> None:
    try:
        file = load(home)
        for warning in suspicious_values(home.config):
            _log.warning("check config.toml", reason=warning)
    except ConfigError as error:
        _log.error("not reloaded", reason=str(error))
        return
    found = reload(node.config, file)
    if found.config.log != node.config.log:
        logs.configure(found.config.log.level, found.config.log.format)
    node.reconfigure(found.config)
    _log.info("reloaded", applied=found.applied)
    if found.waiting:
        _log.warning("these keys take effect after a restart", keys=found.waiting)
