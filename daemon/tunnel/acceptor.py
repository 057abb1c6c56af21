"""Accept hosts' tunnels on a router's node, and offer their gateways on loopback ports."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from dataclasses import dataclass
from functools import partial
from typing import Final

import structlog

from ...protocol.gossip.state import Gossip
from ...protocol.ids import digest, short
from ..pki.tls import Streams
from .multiplexer import Tunnel

_log: Final = structlog.get_logger(__name__)

_BACKLOG: Final = 4096


@dataclass(frozen=True, slots=True)
class _Port:
    tunnel: Tunnel
    server: asyncio.Server


class TunnelAcceptor:
    """The router's ends of the tunnels, one per host. Closing a port does not cut the connections that it accepted."""

    def __init__(self, gossip: Gossip) -> None:
        self._gossip = gossip
        self._ports: dict[str, _Port] = {}
        self._opening = asyncio.Lock()
        self.tunnels: dict[bytes, Tunnel] = {}

    async def accept(self, node_key: bytes, streams: Streams) -> None:
        """Run a member's tunnel until it closes. It replaces an earlier one, which the member has given up."""
        node = digest(node_key)
        if not self._gossip.is_member(node):
            streams[1].transport.abort()
            return
        if earlier := self.tunnels.get(node):
            earlier.close("the host dialed again")
        tunnel = self.tunnels[node] = Tunnel(streams)
        try:
            _log.info("tunnel opened", host=short(node))
            _log.info("tunnel closed", host=short(node), reason=await tunnel.run())
        finally:
            if self.tunnels.get(node) is tunnel:
                del self.tunnels[node]
            for gateway in [gateway for gateway, port in self._ports.items() if port.tunnel is tunnel]:
                self._ports.pop(gateway).server.close()

    async def open_ports(self, gateways: Mapping[str, bytes]) -> dict[str, int]:
        """Return a port for each gateway whose host has a tunnel. `gateways` maps IDs to nodes. Raises OSError."""
        loop = asyncio.get_running_loop()
        async with self._opening:
            for gateway, node in gateways.items():
                if gateway not in self._ports and (tunnel := self.tunnels.get(node)):
                    server = await loop.create_server(
                        partial(tunnel.protocol, gateway), "127.0.0.1", 0, backlog=_BACKLOG
                    )
                    if self.tunnels.get(node) is tunnel:
                        self._ports[gateway] = _Port(tunnel, server)
                    else:
                        server.close()
        return {key: port.server.sockets[0].getsockname()[1] for key, port in self._ports.items() if key in gateways}

    def update(self, wanted: Mapping[str, bytes]) -> None:
        """Close the ports of gateways that are not `wanted`, and the tunnels of former members."""
        for gateway in self._ports.keys() - wanted.keys():
            self._ports.pop(gateway).server.close()
        for node, tunnel in self.tunnels.items():
            if not self._gossip.is_member(node):
                tunnel.close("its membership ended")
