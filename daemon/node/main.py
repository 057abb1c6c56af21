"""Run the daemon process: set up logging, signals and the event loop."""

from __future__ import annotations

import asyncio
import datetime as dt
import errno
import os
import signal
import sys
from typing import TYPE_CHECKING, Final

import msgspec
import structlog

from ...storage.activity import TrackedPool
from ...storage.limits import waiting_threads
from ..config.home import Home
from ..config.schema import Config
from ..config.toml import suspicious_values
from ..errors import InUseError
from ..runtime.allocator import trimming
from ..runtime.descriptors import raise_open_file_limit
from ..runtime.signals import on_stop
from ..telemetry import logs
from ..telemetry.logs import LogFormat
from .group_access import grant_group_access
from .pki.identity import load_for_start
from .systemd import ServiceManager

if TYPE_CHECKING:
    from collections.abc import Coroutine, Mapping
    from pathlib import Path

    from .kubernetes.state import Settings

SWITCH_S: Final = 0.0005
"""The GIL switch interval. At Python's default of 5 ms, a lease request during encoding waits several intervals."""


def run(
    home: Home,
    log_format: LogFormat | None = None,
    bases: Mapping[str, Path] | None = None,
    chart: Settings | None = None,
) -> None:
    """Serve until SIGTERM or SIGINT, and reload config.toml on SIGHUP.

    `log_format` overrides the file's `log.format`, and `bases` override its `stream.NAME.base`. Raises DaemonError if
    the daemon cannot start or continue.
    """
    home.check()
    config = _load(home, bases or {})
    identity = load_for_start(home, dt.datetime.now(dt.UTC))
    with home.lock():
        logs.configure(config.log.level, log_format or config.log.format)
        for warning in suspicious_values(home.config):
            structlog.get_logger().warning("check config.toml", reason=warning)
        grant_group_access(home, config)
        import uvloop

        from .node import serve

        raise_open_file_limit()
        sys.setswitchinterval(SWITCH_S)
        manager = ServiceManager.of(os.environ)
        manager.load_config = lambda home: _load(home, bases or {})
        with trimming(), asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
            runner.get_loop().set_default_executor(TrackedPool(waiting_threads(), "asyncio"))
            try:
                runner.run(_until_told(serve(home.root, config, identity, manager, chart), manager))
            except OSError as error:
                if error.errno != errno.EADDRINUSE:
                    raise
                raise InUseError(
                    f"{error.strerror}; stop the process that uses it, or change node.listen in {home.config}"
                ) from None


def _load(home: Home, bases: Mapping[str, Path]) -> Config:
    config = Config.load(home)
    for stream, base in bases.items():
        changed = msgspec.structs.replace(config.of_stream(stream), base=base)
        config = msgspec.structs.replace(config, stream=config.stream | {stream: changed})
    return config


async def _until_told(serving: Coroutine[object, object, None], manager: ServiceManager) -> None:
    """Run `serving` until it ends or a signal cancels it, which is how it is told to stop. SIGHUP asks it to reload."""
    loop = asyncio.get_running_loop()
    task = asyncio.ensure_future(serving)
    stopped = False

    def stop() -> None:
        nonlocal stopped
        structlog.get_logger().info("stopping")
        stopped = True
        manager.stopping()
        task.cancel()

    on_stop(stop, task.cancel)
    loop.add_signal_handler(signal.SIGHUP, manager.reload_wanted.set)
    try:
        await task
    except asyncio.CancelledError:
        if not stopped:
            raise
