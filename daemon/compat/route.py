"""Keep a released function of the router that it no longer uses itself."""

from __future__ import annotations

from ..client.aio_client import AsyncClient
from ..route.haproxy import Haproxy
from ..route.main import _Syncer
from ..route.workers import WorkerSelector


async def keep_synced(client: AsyncClient, stream: str, selector: WorkerSelector, router: Haproxy) -> None:
    """Sync until cancelled. While the daemon is down the list stays, and the router's health checks still apply."""
    await _Syncer(client, stream, selector, None).run(router)
