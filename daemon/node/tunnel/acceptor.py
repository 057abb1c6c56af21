"""Admit hosts' tunnels on a router's node, and offer their gateways on loopback ports. Workers carry the bytes.

A port outlives its tunnel for as long as a router asks for it, and new connections wait in its queue meanwhile. HAProxy
would otherwise use up a request's attempts on closed ports, before the router has heard of the loss.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import socket
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from dataclasses import dataclass
from functools import partial
from typing import Final

import structlog

from ....protocol.ids import digest, short
from ...runtime.threads import within
from ..net.driver import SwarmDriver
from ..pki.identity import NODE_CERTIFICATE, NODE_KEY
from .channel import (
    BACKLOG,
    Admit,
    Adopt,
    Alive,
    Channel,
    Close,
    Drain,
    Greeting,
    Message,
    Offer,
    Probe,
    Report,
    Withdraw,
)
from .pool import WorkerPool
from .stream import REFUSAL

_log: Final = structlog.get_logger(__name__)

ANSWER_S: Final = 2.0
"""How long a host's tunnel has to answer a ping, before a second one of that host replaces it."""
_REFUSE_S: Final = 2.0


@dataclass(frozen=True, slots=True)
class _Port:
    node: bytes
    listening: socket.socket


class AcceptedTunnel:
    """The daemon's handle on a tunnel that a worker runs."""

    def __init__(self, channel: Channel) -> None:
        self._channel = channel
        self._answered = asyncio.Event()
        self.state = Report()
        self.reason = ""
        """Why the tunnel has closed or is closing; empty while it is open."""

    @property
    def is_ready(self) -> bool:
        """Whether the host takes new connections."""
        return self.state.is_ready and not self.reason

    def tell(self, message: Message, *sockets: socket.socket) -> None:
        """Send the worker a message. A tunnel that would miss one is cut."""
        try:
            self._channel.post(message, *sockets)
        except OSError:
            self._channel.hang_up()

    def close(self, reason: str) -> None:
        """Cut the tunnel."""
        if not self.reason:
            self.reason = reason
            self.tell(Close(reason))

    async def answers(self, within_s: float) -> bool:
        """Have the host pinged, and return whether it answers in time."""
        if not self.reason:
            self._answered.clear()
            self.tell(Probe(within_s))
            await within(2 * within_s, self._answered.wait())
        return self._answered.is_set() and not self.reason

    async def run(self) -> str:
        """Follow the worker's reports until the tunnel has closed, and return why it did."""
        while not self.state.reason and await self._hear():
            pass
        self.reason = self.reason or self.state.reason or "its worker has ended"
        self._answered.set()
        return self.reason

    async def linger(self) -> None:
        """After `run`, wait until the router's clients have read the data that has arrived."""
        while await self._hear():
            pass

    async def _hear(self) -> bool:
        try:
            message, _ = await self._channel.receive()
        except OSError:
            return False
        if isinstance(message, Report):
            self.state = message
        elif isinstance(message, Alive):
            self._answered.set()
        return True


class TunnelAcceptor:
    """The router's ends of the tunnels, one per host. Closing a port does not cut the connections in a tunnel."""

    def __init__(self, driver: SwarmDriver, is_elsewhere: Callable[[bytes], bool], pool: WorkerPool) -> None:
        self._driver = driver
        self._gossip = driver.view.records
        self._is_elsewhere = is_elsewhere
        self._pool = pool
        self._ports: dict[str, _Port] = {}
        self._contested: set[bytes] = set()
        """The hosts whose tunnel is being pinged because of a second one."""
        self._doubled: set[bytes] = set()
        """The hosts whose current tunnel has outlived a second one."""
        self._carrying: set[AcceptedTunnel] = set()
        """The open tunnels, and the closed ones whose responses are still being read."""
        self._refusing: set[asyncio.Task[None]] = set()
        self._is_draining = False
        self.tunnels: dict[bytes, AcceptedTunnel] = {}

    @property
    def is_idle(self) -> bool:
        """After `drain`, whether no connection is being carried."""
        return all(each.state.is_drained for each in self._carrying)

    @property
    def has_ports(self) -> bool:
        """Whether requests may still wait in a port, or for their refusal."""
        return bool(self._ports or self._refusing)

    def drain(self) -> None:
        """Stop feeding new connections into the tunnels. They wait in their ports' queues."""
        self._is_draining = True
        for tunnel in self._carrying:
            tunnel.tell(Drain())

    @contextlib.asynccontextmanager
    async def greet(
        self, tasks: asyncio.TaskGroup, connection: socket.socket, hello: bytes
    ) -> AsyncIterator[Callable[[], Awaitable[None]]]:
        """Have a worker authenticate a connection, and yield a function that runs its tunnel. Raises OSError."""
        identity = self._driver.identity
        certificate, key = (os.fsencode(identity.keys / each) for each in (NODE_CERTIFICATE, NODE_KEY))
        order = Adopt(identity.ca_der, certificate, key, self._driver.renewal.ends_at)
        with self._pool.adopted(order, connection, hello, tasks) as channel:
            greeting, _ = await channel.receive()
            assert isinstance(greeting, Greeting)
            yield partial(self._accept, greeting, AcceptedTunnel(channel))

    async def _accept(self, greeting: Greeting, tunnel: AcceptedTunnel) -> None:
        """Run a member's tunnel until it closes. It replaces an earlier one only if that no longer answers."""
        node = digest(greeting.node_key)
        if greeting.is_extra:
            return
        if self._gossip.is_member(node) and await self._make_room(node) and self._gossip.is_member(node):
            self._carrying.add(tunnel)
            try:
                await self._run(node, tunnel)
                await tunnel.linger()
            finally:
                self._carrying.remove(tunnel)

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
        elif node not in self._doubled:
            self._doubled.add(node)
            _log.warning("second tunnel refused: two daemons run from copies of one home", host=short(node))
        return not is_alive

    async def _run(self, node: bytes, tunnel: AcceptedTunnel) -> None:
        self.tunnels[node] = tunnel
        try:
            tunnel.tell(Admit(crosses_sites=self._is_elsewhere(node)))
            if self._is_draining:
                tunnel.tell(Drain())
            for gateway, port in self._ports.items():
                if port.node == node:
                    tunnel.tell(Offer(gateway), port.listening)
            _log.info("tunnel opened", host=short(node))
            _log.info("tunnel closed", host=short(node), reason=await tunnel.run())
        finally:
            self._doubled.discard(node)
            if self.tunnels.get(node) is tunnel:
                del self.tunnels[node]

    def open_ports(self, gateways: Mapping[str, bytes]) -> dict[str, int]:
        """Return a port for each gateway whose host has a tunnel. `gateways` maps IDs to nodes. Raises OSError."""
        for gateway, node in gateways.items():
            if gateway not in self._ports and (tunnel := self.tunnels.get(node)):
                port = self._ports[gateway] = _Port(node, socket.create_server(("127.0.0.1", 0), backlog=BACKLOG))
                port.listening.setblocking(False)
                tunnel.tell(Offer(gateway), port.listening)
        return {key: port.listening.getsockname()[1] for key, port in self._ports.items() if key in gateways}

    def update(self, wanted: Mapping[str, bytes], tasks: asyncio.TaskGroup) -> None:
        """Close the ports of gateways that are not `wanted`, and the tunnels of former members."""
        for gateway in self._ports.keys() - wanted.keys():
            port = self._ports.pop(gateway)
            if tunnel := self.tunnels.get(port.node):
                tunnel.tell(Withdraw(gateway))
            with port.listening, contextlib.suppress(OSError):
                for _ in range(BACKLOG + 1):
                    self._refusing.add(task := tasks.create_task(_refuse(port.listening.accept()[0])))
                    task.add_done_callback(self._refusing.discard)
        for node, tunnel in self.tunnels.items():
            if not self._gossip.is_member(node):
                tunnel.close("its membership ended")

    def close(self) -> None:
        """Close all ports."""
        while self._ports:
            self._ports.popitem()[1].listening.close()


async def _refuse(connection: socket.socket) -> None:
    """Answer a request that has waited in a port, and read it to its end so that the answer is not lost."""
    with connection, contextlib.suppress(OSError):
        connection.setblocking(False)
        connection.send(REFUSAL)
        connection.shutdown(socket.SHUT_WR)
        async with asyncio.timeout(_REFUSE_S):
            while await asyncio.get_running_loop().sock_recv(connection, 1 << 16):
                pass
