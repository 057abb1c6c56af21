"""Run the loop that copies the fleet's gateways into the router."""

from __future__ import annotations

import asyncio
import contextlib
import signal
from pathlib import Path
from typing import Final

import structlog

from ..client.aio_client import AsyncClient
from ..client.errors import LocalError
from .haproxy import Haproxy, RouterConfig, RouterError, run_haproxy
from .workers import AddressFilter, WorkerSelector

_log: Final = structlog.get_logger(__name__)

SYNC_S: Final = 0.25


async def keep_synced(client: AsyncClient, stream: str, selector: WorkerSelector, router: Haproxy) -> None:
    """Sync until cancelled. While the daemon is down the list stays, and the router's health checks still apply."""
    failure = ""
    while True:
        router.check_running()
        try:
            await router.sync(await selector.select(await client.fleet(stream)))
            failure = ""
        except (LocalError, RouterError) as error:
            if failure != str(error):
                _log.warning("server list not updated", reason=str(error))
            failure = str(error)
        await asyncio.sleep(SYNC_S)


async def route(
    daemon: Path, stream: str, config: RouterConfig, admin_socket: Path | None, allows: AddressFilter, max_lag: int
) -> None:
    """Manage the HAProxy at `admin_socket`, or start one, until SIGTERM or SIGINT. Raises DaemonError."""
    task = asyncio.current_task()
    assert task is not None
    for number in (signal.SIGTERM, signal.SIGINT):
        asyncio.get_running_loop().add_signal_handler(number, task.cancel)
    haproxy = contextlib.nullcontext(Haproxy(admin_socket, config.ca_file)) if admin_socket else run_haproxy(config)
    with contextlib.suppress(asyncio.CancelledError):
        async with AsyncClient(daemon) as client:
            me = (await client.node()).node
            selector = WorkerSelector(me, allows, max_lag=max_lag, require_tls=config.ca_file is not None)
            async with haproxy as router:
                await router.servers()
                _log.info("router ready", stream=stream)
                await keep_synced(client, stream, selector, router)
