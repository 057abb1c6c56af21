"""Track the routers on this host, and run the tunnels between routers and gateways."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Mapping
from functools import partial
from typing import Final

from ....protocol.ids import short
from ....protocol.wire.manifest import MAX_ROUTING
from ....protocol.wire.reports import REACHED_ID_BYTES, gateway_id
from ...config.schema import Config
from ...errors import reason
from ...ipc.errors import InvalidRequestError, UnavailableError
from ...ipc.fleet import RouterRegistration, Tunnels
from ...runtime.threads import within
from ..net.driver import SwarmDriver
from ..tunnel.acceptor import TunnelAcceptor
from ..tunnel.channel import Setup
from ..tunnel.dialer import LocalGateway, Rights, TunnelDialer
from ..tunnel.pool import WorkerPool
from ..tunnel.stream import Resources
from ..tunnel.traffic import Traffic
from ..tunnel.windows import Budget
from .control_rights import controllers

_POLL_S: Final = 0.25
_TTL_S: Final = 10.0
_LET_GO_S: Final = 1.0
"""How long routers get to stop using their ports, when the daemon stops."""


class Routing:
    """Tracks this host's routers and tunnels.

    `gateways` returns the local gateways that tunnels may reach. `changed` is called when the set of gateways that a
    router reaches changes.
    """

    def __init__(
        self,
        driver: SwarmDriver,
        config: Config,
        gateways: Callable[[], Mapping[str, LocalGateway]],
        changed: Callable[[str], None],
    ) -> None:
        self._driver = driver
        self._gateways = gateways
        self._changed = changed
        limit_bytes, congestion = int(config.storage.memory_limit), config.limits.congestion
        resources = Resources(Budget(limit_bytes), congestion)
        self._dialer = TunnelDialer(driver, gateways, self._rights, self._is_elsewhere, resources)
        self._pool = WorkerPool(Setup(limit_bytes, congestion, config.log.level, config.log.format))
        self._acceptor = TunnelAcceptor(driver, self._is_elsewhere, self._pool)
        self._routers: dict[str, RouterRegistration] = {}
        self._expires_s: dict[str, float] = {}
        self._wanted: dict[str, dict[str, bytes]] = {}  # router -> gateway ID -> node
        self._wake = asyncio.Event()
        self._is_stopping = False
        self._tasks: asyncio.TaskGroup | None = None

    async def run(self) -> None:
        """Keep the tunnels until cancelled."""
        async with asyncio.TaskGroup() as tasks:
            self._tasks = tasks
            try:
                while True:
                    self._wake.clear()
                    for name in [name for name, at_s in self._expires_s.items() if at_s < time.monotonic()]:
                        self.remove(name)
                    self._take_tunnels()
                    wanted = {key: node for each in self._wanted.values() for key, node in each.items()}
                    self._acceptor.update(wanted, tasks)
                    self._dialer.is_draining = self._is_stopping or self._driver.renewal.copies.stands_by
                    is_busy = self._dialer.update(tasks) or self._routers or self._acceptor.tunnels
                    await within(_POLL_S if is_busy else 8 * _POLL_S, self._wake.wait())
            finally:
                self._tasks = self._driver.greet_tunnel = None
                self._acceptor.close()

    def traffic(self) -> dict[bytes, Traffic]:
        """Return what each open tunnel has carried, by the node at its other end. A router's figures lag by 2 s."""
        accepted = {node: each.state.traffic for node, each in self._acceptor.tunnels.items()}
        return {node: each.traffic for node, each in self._dialer.tunnels.items()} | accepted

    def dialed_traffic(self) -> Traffic:
        """Return what all of this host's tunnels to routers have carried, including the closed ones."""
        return self._dialer.traffic()

    def wake(self) -> None:
        """Look for routers now, because a gateway has registered."""
        self._wake.set()

    def draining_gateways(self) -> int:
        """Return how many stopped gateways still have responses on their way to a router."""
        return self._dialer.draining_gateways()

    def stop_accepting(self) -> None:
        """Take no more connections into tunnels."""
        self._is_stopping = True
        self._acceptor.drain()
        self.wake()

    async def drain(self, grace_s: float) -> None:
        """After `stop_accepting`, wait up to `grace_s` for the open connections to end."""
        began_s = time.monotonic()
        while time.monotonic() < began_s + grace_s:
            if time.monotonic() > began_s + _LET_GO_S:
                self._wanted.clear()
                self.wake()
            is_idle = self._acceptor.is_idle and all(each.is_idle for each in self._dialer.tunnels.values())
            if is_idle and not (any(self._wanted.values()) or self._acceptor.has_ports):
                return
            await asyncio.sleep(0.05)

    def problems(self) -> list[str]:
        """Return why this node's routers get no tunnels, and why it has none to other routers."""
        return [*([self._pool.problem] if self._pool.problem and self._routers else []), *self._dial_problems()]

    def _dial_problems(self) -> list[str]:
        """Return why routers could not be dialed, if this node has no address or a gateway on loopback."""
        own = self._driver.view.own_record
        on_loopback = any(each.is_loopback_only for each in self._gateways().values())
        if own and own.addresses and not on_loopback:
            return []
        failures = (each for each in self._dialer.failures.items() if self._driver.view.is_online(each[0]))
        return [f"no tunnel to the router on node {short(node)}: {why}" for node, why in failures]

    async def put(self, name: str, router: RouterRegistration) -> Tunnels:
        """Register a router and open the ports that it asks for. Raises InvalidRequestError or UnavailableError."""
        if self._is_stopping:
            if not router.tunnels:
                self._wanted.pop(name, None)
                self.wake()
            return Tunnels()
        if name not in self._routers and len(self._routers) >= MAX_ROUTING:
            raise InvalidRequestError(f"this node already has {MAX_ROUTING} routers", remedy="stop one of them")
        before, self._routers[name] = self._routers.get(name), router
        self._expires_s[name] = time.monotonic() + _TTL_S
        nodes = ((bytes.fromhex(each.node), each.url) for each in router.tunnels)
        wanted = self._wanted[name] = {gateway_id(node, url).hex(): node for node, url in nodes}
        if before != router:
            self._announce({router.stream, (before or router).stream})
            self.wake()
        try:
            ports = self._acceptor.open_ports(wanted)
        except OSError as error:
            raise UnavailableError(f"cannot open a loopback port for a tunnel: {reason(error)}") from None
        tunnels = self._acceptor.tunnels.items()
        connected = [node.hex() for node, each in tunnels if each.is_ready]
        draining = [node.hex() for node, each in tunnels if each.state.was_answered and not each.is_ready]
        return Tunnels(connected=connected, ports=ports, draining=draining)

    def remove(self, name: str) -> None:
        """Forget a router."""
        if router := self._routers.pop(name, None):
            del self._expires_s[name]
            self._wanted.pop(name, None)
            self._announce({router.stream})

    def reached(self, stream: str) -> bytes | None:
        """Return the gateways that all of this host's routers reach, as in a RouterReport; None without a router."""
        each = [set(router.reached) for router in self._routers.values() if router.stream == stream]
        if not each:
            return None
        return b"".join(bytes.fromhex(gateway)[:REACHED_ID_BYTES] for gateway in sorted(set.intersection(*each)))

    def _rights(self) -> Rights:
        return {node: each.controls for node, each in controllers(self._driver.view.records).items()}

    def _is_elsewhere(self, node: bytes) -> bool:
        own, other = self._driver.view.own_record, self._driver.view.records.nodes.get(node)
        return bool(own and other and own.site != other.site)

    def _take_tunnels(self) -> None:
        """Accept tunnels while this node has a router. Other nodes start no tunnel workers."""
        tasks = self._tasks
        self._driver.greet_tunnel = partial(self._acceptor.greet, tasks) if tasks and self._routers else None

    def _announce(self, streams: set[str]) -> None:
        self._take_tunnels()
        self._driver.set_routing(tuple(sorted({each.stream for each in self._routers.values()})))
        for stream in streams:
            self._changed(stream)
