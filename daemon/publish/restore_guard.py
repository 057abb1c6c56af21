"""Keep a head that was restored from a backup from reusing version numbers that it published after the backup."""

from __future__ import annotations

import asyncio
import time
from pathlib import Path
from typing import Final

import msgspec

from ...protocol.gossip.dialer import LAST_RETRY_S
from ...protocol.swarm.core import Swarm
from ...storage.catalog.database import Catalog
from ..config.home import RESTORED
from ..errors import RefusedError

SYNC_S: Final = 3.0
"""How long a peer must have been connected: several rounds of anti-entropy."""
WAIT_S: Final = LAST_RETRY_S + 1
"""Every running host dials again within this time."""
_POLL_S: Final = 0.1
_BACKUP_KEY: Final = "restored backup"


class Backup(msgspec.Struct, frozen=True):
    """The backup that a home was restored from: its Unix time, and the latest (epoch, version) of its own streams."""

    made_at: int
    latest: dict[str, tuple[int, int]]

    @classmethod
    def of(cls, catalog: Catalog) -> Backup | None:
        """Return the backup of the home's last restore, if there was one."""
        stored = catalog.get(_BACKUP_KEY)
        return msgspec.json.decode(stored, type=cls) if stored else None

    def store(self, catalog: Catalog) -> None:
        """Record that the home was restored from this backup."""
        catalog.put(_BACKUP_KEY, msgspec.json.encode(self))

    def __str__(self) -> str:
        return f"the backup of {time.strftime('%Y-%m-%d %H:%M UTC', time.gmtime(self.made_at))}"


def is_catching_up(swarm: Swarm, home: Path, started_s: float) -> bool:
    """Return whether a restored node, which started at this monotonic time, may not know the latest versions yet."""
    marker, now_s, links = home / RESTORED, time.monotonic(), list(swarm.connected())
    try:
        needs_peer = marker.stat().st_size > 0
    except FileNotFoundError:
        return False
    if any(now_s - link.since_s >= SYNC_S for link in links):
        return False
    return needs_peer or bool(links) or now_s < started_s + WAIT_S


async def wait_for_peers(swarm: Swarm, home: Path) -> None:
    """Delay the first publish after a restore until peers have reported their latest versions.

    Raises RefusedError if none is reached and the marker is not empty: the backup listed peers, or the head has moved.
    """
    marker, started_s = home / RESTORED, time.monotonic()
    while is_catching_up(swarm, home, started_s):
        if not any(swarm.connected()) and time.monotonic() >= started_s + WAIT_S and marker.stat().st_size:
            raise RefusedError(
                "this head was restored from a backup and reaches no peer, so it may not know the latest version: "
                f"start a peer or add one to node.seeds, or delete {marker} if nothing was published after the backup"
            )
        await asyncio.sleep(_POLL_S)
    if marker.exists():
        marker.unlink(missing_ok=True)
