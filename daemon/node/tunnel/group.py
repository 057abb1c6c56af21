"""Spread the requests between one host and one router over several tunnels.

One TCP connection carries about 20 MB/s over 150 ms with Linux's default buffers, and less with loss. A far host
therefore opens extra tunnels. Each request stays in one, and the loss of an extra one cuts only its own requests. The
first tunnel stands for the group: it alone is admitted, and the others close with it.
"""

from __future__ import annotations

import asyncio
import time
from functools import reduce
from typing import Final

from ...runtime.threads import cancellable
from .multiplexer import BULK_BYTES, Tunnel
from .traffic import Traffic

EXTRA_TUNNELS: Final = 3
EXTRA_FROM_S: Final = 0.02
"""The round-trip time from which a host opens extra tunnels."""
_BULK_S: Final = 30.0


class TunnelGroup:
    """One end of a host's tunnels to one router."""

    def __init__(self, first: Tunnel) -> None:
        self.first, first.choose = first, self._choose
        self._tunnels = [first]
        """The open tunnels, and the closed ones that still have connections."""
        self._former = Traffic()
        self._has_left = asyncio.Event()

    @property
    def is_idle(self) -> bool:
        """Whether no connection is being carried."""
        return all(each.is_idle for each in self._tunnels)

    @property
    def traffic(self) -> Traffic:
        """What all tunnels have carried since the first opened."""
        return reduce(Traffic.plus, [*(each.traffic for each in self._tunnels), self._former])

    def protocol(self, gateway: str) -> asyncio.Protocol:
        """Return the protocol for a local connection that is to reach the gateway with this ID."""
        return self.first.protocol(gateway)

    def _choose(self, size_bytes: int) -> Tunnel:
        """Choose a tunnel. Small requests use the first unless it carries bulk data, and large ones use the others."""
        ready = [each for each in self._tunnels if each.is_ready]
        if size_bytes >= BULK_BYTES:
            ready = [each for each in ready if each is not self.first]
        elif time.monotonic() > self.first.bulk_s + _BULK_S:
            return self.first
        return min(ready, key=lambda each: each.connections, default=self.first)

    def set_draining(self, is_draining: bool) -> None:
        """Tell the router whether this host wants no more connections. Open ones go on."""
        for tunnel in self._tunnels:
            tunnel.set_draining(is_draining)

    def carries(self) -> set[str]:
        """Return the IDs of the gateways that have open connections."""
        return {gateway for each in self._tunnels for gateway in each.carries()}

    def cut(self, gateway: str) -> None:
        """Break the connections to one gateway."""
        for tunnel in self._tunnels:
            tunnel.cut(gateway)

    def close(self, reason: str) -> None:
        """Cut all tunnels."""
        for tunnel in self._tunnels:
            tunnel.close(reason)

    async def run(self) -> str:
        """Run the first tunnel until it closes, and return why it did."""
        try:
            return await cancellable(self.first.run())
        finally:
            self.close(self.first.reason or "stopping")

    async def run_extra(self, tunnel: Tunnel) -> None:
        """Run an extra tunnel until it and its connections have ended. Returns at once if the group has no room."""
        if self.first.reason or sum(not each.reason for each in self._tunnels) > EXTRA_TUNNELS:
            tunnel.close("its group is closed or full")
            return
        self._tunnels.append(tunnel)
        try:
            await cancellable(tunnel.run())
            await tunnel.linger()
        finally:
            tunnel.close("stopping")
            for gateway in tunnel.carries():
                tunnel.cut(gateway)
            self._tunnels.remove(tunnel)
            self._former = self._former.plus(tunnel.traffic)
            self._has_left.set()

    async def linger(self) -> None:
        """After `run`, wait until the router's clients have read the data that has arrived."""
        await self.first.linger()
        while len(self._tunnels) > 1:
            self._has_left.clear()
            await self._has_left.wait()
