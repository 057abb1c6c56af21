"""Ask the daemon which nodes are members. A certificate alone would also admit a node that was revoked."""

from __future__ import annotations

import asyncio
import contextlib
import math
import time
from typing import Final

from ...client.aio_client import AsyncClient
from ...ipc.errors import LocalError

_KNOWN_S: Final = 30.0
"""How long the list of members is cached, and so how long a revocation may go unnoticed."""
_UNKNOWN_S: Final = 1.0
_ASK_S: Final = 1.0


class Roster:
    """Caches the cluster's members as the local daemon knows them. `own` is this node's ID.

    While the daemon is down, its last answer stays valid.
    """

    def __init__(self, client: AsyncClient, own: str) -> None:
        self._client, self._own = client, own
        self._members = {own}
        self._former: set[str] = set()
        """The nodes that were removed last."""
        self._asked_s = -math.inf

    async def has(self, node: str) -> bool:
        """Return whether a node is a member."""
        if time.monotonic() > self._asked_s + (_KNOWN_S if node in self._members else _UNKNOWN_S):
            self._asked_s = time.monotonic()
            with contextlib.suppress(LocalError, TimeoutError):
                async with asyncio.timeout(_ASK_S):  # a hung daemon must not make this node look dead
                    members = {self._own, *(peer.node for peer in await self._client.peers())}
                self._former, self._members = self._members - members or self._former, members
        return node in self._members

    def why_not(self, node: str) -> str:
        """Return why `has` rejected a node. On a first start, the two daemons may simply not have met yet."""
        unknown = "is not a known member yet; if this lasts, check that it is still a member"
        return "was revoked or has left" if node in self._former else unknown
