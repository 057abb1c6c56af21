"""Accept hosts' tunnels on a router's node, and offer their gateways on loopback ports.

A port outlives its tunnel for as long as a router asks for it, and holds new connections meanwhile. HAProxy would
otherwise use up a request's attempts on closed ports, before the router has heard of the loss.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from dataclasses import dataclass, field
from functools import partial
from typing import Final

import structlog

from ....protocol.gossip.records import Records
from ....protocol.ids import digest, short
from ...runtime.threads import cancellable
from ..pki.tls import Streams
from .multiplexer import MAX_STREAMS, Stream, Tunnel

_log: Final = structlog.get_logger(__name__)

ANSWER_S: Final = 2.0
"""How long a host's tunnel has to answer a ping, before a second one of that host replaces it."""
_BACKLOG: Final = 4096


@dataclass(slots=True)
class _Port:
    node: bytes
    server: asyncio.Server | None = None
    held: set[Stream] = field(default_factory=set)

    def notice(self, stream: Stream) -> None:
        if stream.is_lost:
            self.held.discard(stream)

    def close(self) -> None:
        if self.server is not None:
            self.server.close()
        while self.held:
            self.held.pop().refuse()


class TunnelAcceptor:
    """The router's ends of the tunnels, one per host. Closing a port does not cut the connections in a tunnel."""

    def __init__(self, gossip: Records) -> None:
        self._gossip = gossip
        self._ports: dict[str, _Port] = {}
        self._opening = asyncio.Lock()
        self._contested: set[bytes] = set()
        """The hosts whose tunnel is being pinged because of a second one. It gets no new connections meanwhile."""
        self._doubled: set[bytes] = set()
        """The hosts whose current tunnel has outlived a second one."""
        self._carrying: set[Tunnel] = set()
        """The open tunnels, and the closed ones whose responses are still being read."""
        self.tunnels: dict[bytes, Tunnel] = {}
        self.is_stopping = False
        """Whether new connections are held, although their tunnels work."""

    @property
    def is_idle(self) -> bool:
        """Whether no connection is being carried."""
        return all(each.is_idle for each in self._carrying)

    async def accept(self, node_key: bytes, streams: Streams) -> None:
        """Run a member's tunnel until it closes. It replaces an earlier one only if that no longer answers."""
        node = digest(node_key)
        try:
            if self._gossip.is_member(node) and await self._make_room(node):
                await self._carry(node, Tunnel(streams))
        finally:
            streams[1].transport.abort()

    async def _make_room(self, node: bytes) -> bool:
        if node in self._contested:
            return False
        if (earlier := self.tunnels.get(node)) is None:
            return True
        self._contested.add(node)
        try:
            is_alive = await earlier.answers(ANSWER_S)
        finally:
            self._contested.remove(node)
        if not is_alive:
            earlier.close("the host dialed again")
            return True
        self._release(node)
        if node not in self._doubled:
            self._doubled.add(node)
            _log.warning("second tunnel refused: two daemons run from copies of one home", host=short(node))
        return False

    async def _carry(self, node: bytes, tunnel: Tunnel) -> None:
        self._carrying.add(tunnel)
        try:
            await self._run(node, tunnel)
            await tunnel.linger()
        finally:
            self._carrying.remove(tunnel)
            for gateway in tunnel.carries():
                tunnel.cut(gateway)

    async def _run(self, node: bytes, tunnel: Tunnel) -> None:
        self.tunnels[node], tunnel.on_ready = tunnel, partial(self._release, node)
        try:
            _log.info("tunnel opened", host=short(node))
            _log.info("tunnel closed", host=short(node), reason=await cancellable(tunnel.run()))
        finally:
            self._doubled.discard(node)
            if self.tunnels.get(node) is tunnel:
                del self.tunnels[node]

    def _ready(self, node: bytes) -> Tunnel | None:
        tunnel = self.tunnels.get(node)
        return tunnel if tunnel and tunnel.is_ready and not self.is_stopping and node not in self._contested else None

    def _connect(self, gateway: str, port: _Port) -> asyncio.Protocol:
        if tunnel := self._ready(port.node):
            return tunnel.protocol(gateway)
        stream = Stream(port.notice, gateway)
        if self._ports.get(gateway) is port and len(port.held) < MAX_STREAMS:
            port.held.add(stream)
        else:
            stream.refuse()
        return stream

    def _release(self, node: bytes) -> None:
        if tunnel := self._ready(node):
            for port in self._ports.values():
                while port.held and port.node == node:
                    tunnel.carry(port.held.pop())

    async def open_ports(self, gateways: Mapping[str, bytes]) -> dict[str, int]:
        """Return a port for each gateway whose host has a tunnel. `gateways` maps IDs to nodes. Raises OSError."""
        loop = asyncio.get_running_loop()
        async with self._opening:
            for gateway, node in gateways.items():
                if gateway not in self._ports and node in self.tunnels:
                    port = _Port(node)
                    connect = partial(self._connect, gateway, port)
                    port.server = await loop.create_server(connect, "127.0.0.1", 0, backlog=_BACKLOG)
                    self._ports[gateway] = port
        ports = ((key, port.server) for key, port in self._ports.items() if key in gateways)
        return {key: server.sockets[0].getsockname()[1] for key, server in ports if server}

    def update(self, wanted: Mapping[str, bytes]) -> None:
        """Close the ports of gateways that are not `wanted`, and the tunnels of former members."""
        for gateway in self._ports.keys() - wanted.keys():
            self._ports.pop(gateway).close()
        for node, tunnel in self.tunnels.items():
            if not self._gossip.is_member(node):
                tunnel.close("its membership ended")
