"""Keep a head that was restored from a backup from reusing version numbers that it published after the backup."""

from __future__ import annotations

import asyncio
import time
from pathlib import Path
from typing import Final

from ...protocol.gossip.dialer import LAST_RETRY_S
from ...protocol.swarm.core import Swarm
from ..errors import RefusedError
from ..home import RESTORED

SYNC_S: Final = 3.0
"""How long a peer must have been connected: several rounds of anti-entropy."""
WAIT_S: Final = LAST_RETRY_S + 1
"""Every running host dials again within this time."""
_POLL_S: Final = 0.1


async def wait_for_peers(swarm: Swarm, home: Path) -> None:
    """Delay the first publish after a restore until peers have reported their latest versions.

    Raises RefusedError if none is reached and the marker is not empty: the backup listed peers, or the head has moved.
    """
    marker, deadline_s = home / RESTORED, time.monotonic() + WAIT_S
    while marker.exists():
        now_s, links = time.monotonic(), list(swarm.connected())
        if any(now_s - link.since_s >= SYNC_S for link in links):
            marker.unlink(missing_ok=True)
        elif links or now_s < deadline_s:
            await asyncio.sleep(_POLL_S)
        elif marker.stat().st_size:
            raise RefusedError(
                "this head was restored from a backup and reaches no peer, so it may not know the latest version: "
                f"start a peer or add one to node.seeds, or delete {marker} if nothing was published after the backup"
            )
        else:
            marker.unlink(missing_ok=True)
