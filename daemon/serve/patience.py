"""Limit how long `serve` and `train` wait for obstacles that only an operator can remove.

A download, a rebuild and the wait for a version that is yet to be published have no limit. Neither has a wait
during which an engine, a trainer or a router still works.
"""

from __future__ import annotations

import contextlib
import time
from typing import Final

from ..client.aio_client import AsyncClient
from ..config.units import format_duration
from ..errors import DaemonError, Exit, HomeError, RefusedError
from ..ipc.errors import LocalError

LIMIT_S: Final = 3600.0
"""The default limit, which is long enough for a daemon to rebuild its catalog."""
NODE_LIMIT_S: Final = 86400.0
"""The limit for a missing node of an engine. It allows for replacing the node and downloading its `--base`."""


class GaveUpError(DaemonError):
    """An obstacle has lasted for the whole limit."""

    exit = Exit.TIMEOUT


class WaitLimit:
    """Measures how long one wait has been obstructed without a break."""

    def __init__(self, limit_s: float = LIMIT_S) -> None:
        self._limit_s = limit_s
        self._since_s: float | None = None

    def note(self, obstacle: str) -> None:
        """Record the current obstacle, or "" if there is none. Raises GaveUpError once the limit is reached."""
        if not obstacle:
            self._since_s = None
        elif self._since_s is None:
            self._since_s = time.monotonic()
        elif time.monotonic() - self._since_s > self._limit_s:
            raise GaveUpError(f"gave up after {format_duration(self._limit_s)}: {obstacle}")


async def require_member(client: AsyncClient) -> None:
    """Raise RefusedError or HomeError if the daemon says that no peer will accept it any more."""
    with contextlib.suppress(LocalError):
        node = await client.node()
        # The daemons of all releases report it in these words.
        if revoked := next((each for each in node.problems if each.startswith("this node was revoked")), ""):
            raise RefusedError(revoked)
        if node.certificate_ends_at < time.time() and not any(peer.connected for peer in await client.peers()):
            raise HomeError("this node's certificate has expired", remedy="start again with a valid token")
