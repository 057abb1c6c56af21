"""Keep a tunnel from this host to every node that routes a stream of one of its gateways, or its main stream."""

from __future__ import annotations

import asyncio
import contextlib
import random
import ssl
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import partial, reduce
from typing import Final, NoReturn

import structlog

from ....protocol.backoff import doubled
from ....protocol.gossip.formats import main_stream
from ....protocol.ids import digest, short
from ...ipc.router_answers import is_frozen
from ...runtime.threads import cancellable, first
from ..net.driver import SwarmDriver
from ..pki import tls
from .group import EXTRA_FROM_S, EXTRA_TUNNELS, TunnelGroup
from .multiplexer import Tunnel
from .stream import Resources
from .traffic import Traffic

_log: Final = structlog.get_logger(__name__)

MAX_ROUTERS: Final = 32
_FIRST_RETRY_S: Final = 0.25
_LAST_RETRY_S: Final = 8.0
_FIRST_EXTRA_RETRY_S: Final = 2.0
_LAST_EXTRA_RETRY_S: Final = 60.0
_PROBE_S: Final = 2.0

Rights = Mapping[bytes, Callable[[frozenset[str]], bool]]
"""By node, whether it may control a gateway that follows these streams."""


@dataclass(frozen=True, slots=True)
class LocalGateway:
    """The address at which this daemon reaches a gateway, and the streams that the gateway follows."""

    address: tuple[str, int]
    streams: frozenset[str]
    is_loopback_only: bool
    guest_port: int = 0
    """The gateway's port for tunnels from nodes that may not control generation, or 0 to use the main port."""


class TunnelDialer:
    """The host's ends of its tunnels. `gateways` returns those that routers may reach, by gateway ID."""

    def __init__(
        self,
        driver: SwarmDriver,
        gateways: Callable[[], Mapping[str, LocalGateway]],
        rights: Callable[[], Rights],
        is_elsewhere: Callable[[bytes], bool],
        resources: Resources,
    ) -> None:
        self._is_elsewhere = is_elsewhere
        self._resources = resources
        self._driver = driver
        self._gossip = driver.view.records
        self._registered = gateways
        self._addresses_of: dict[str, tuple[str, int]] = {}
        """The addresses of the gateways that tunnels have led to, for as long as they have connections."""
        self._probes: dict[str, asyncio.Task[None]] = {}
        self.is_draining = False
        """Whether the tunnels take no new connections, and close when the open ones have ended."""
        self._rights = rights
        self._entitled: Rights = {}
        self._trusted: dict[bytes, set[frozenset[str]]] = {}
        """By router, the streams of each gateway that it has reached on the main port instead of the guest port."""
        self._tasks: dict[bytes, asyncio.Task[None]] = {}
        self._dialed: dict[bytes, tuple[bytes, tuple[str, ...]]] = {}
        """Each router's incarnation and addresses when its task began."""
        self.tunnels: dict[bytes, TunnelGroup] = {}
        self._closed = Traffic()
        """The total traffic of the closed tunnels."""
        self.failures: dict[bytes, str] = {}
        """Why the last dial of a router failed."""

    def update(self, tasks: asyncio.TaskGroup) -> bool:
        """Dial new routers and leave former ones, once their requests have ended. Returns whether any is wanted."""
        streams = {stream for each in self._gateways().values() for stream in self._routed_as(each)}
        nodes = self._gossip.lively() if streams else {}
        routers = (node for node, record in nodes.items() if not streams.isdisjoint(record.routing))
        wanted = {node for node in routers if node != self._driver.node}
        self._entitled = self._rights() if wanted or self._tasks else {}
        self._watch_unregistered(tasks)
        for node in list(self._tasks):
            if tunnel := self.tunnels.get(node):
                tunnel.set_draining(self.is_draining)
            if tunnel and not all(self._has_right(node, each) for each in self._trusted.get(node, ())):
                tunnel.close("its right to control generation ended")  # open connections would keep it
            is_unused = node not in wanted and (tunnel is None or tunnel.is_idle)
            # A router that has restarted or moved is dialed at once, whatever the back-off has reached.
            is_back = node in wanted and self._dialed[node] != (nodes[node].incarnation, nodes[node].addresses)
            if not self._gossip.is_member(node) or is_unused or (is_back and tunnel is None):
                self._tasks.pop(node).cancel()
                del self._dialed[node]
                self.failures.pop(node, None)
        new = sorted(wanted - self._tasks.keys(), key=lambda node: (node not in self._entitled, node))
        for node in new[: MAX_ROUTERS - len(self._tasks)]:
            self._tasks[node] = tasks.create_task(self._keep(node))
            self._dialed[node] = nodes[node].incarnation, nodes[node].addresses
        return bool(streams or self._tasks)

    def traffic(self) -> Traffic:
        """Return what all tunnels have carried, including the closed ones."""
        return reduce(Traffic.plus, (each.traffic for each in self.tunnels.values()), self._closed)

    def draining_gateways(self) -> int:
        """Return how many gateways have left the registry, but still have connections in a tunnel."""
        return len({each for tunnel in self.tunnels.values() for each in tunnel.carries()} - self._registered().keys())

    def _gateways(self) -> Mapping[str, LocalGateway]:
        return {} if self.is_draining else self._registered()

    def _routed_as(self, gateway: LocalGateway) -> frozenset[str]:
        """Return the streams whose routers may reach a gateway."""
        return gateway.streams | {main_stream(self._gossip, each) for each in gateway.streams}

    def _watch_unregistered(self, tasks: asyncio.TaskGroup) -> None:
        """Probe unregistered gateways that still have connections. Routers cannot check whether these have frozen."""
        self._probes = {gateway: task for gateway, task in self._probes.items() if not task.done()}
        for gateway in self._addresses_of.keys() - self._gateways().keys() - self._probes.keys():
            if any(gateway in tunnel.carries() for tunnel in self.tunnels.values()):
                self._probes[gateway] = tasks.create_task(self._probe(gateway))
            else:
                del self._addresses_of[gateway]

    async def _probe(self, gateway: str) -> None:
        if await is_frozen(*self._addresses_of[gateway]):
            _log.warning("a gateway is frozen, so its requests are aborted", port=self._addresses_of[gateway][1])
            for tunnel in self.tunnels.values():
                tunnel.cut(gateway)
        await asyncio.sleep(_PROBE_S)

    async def _keep(self, node: bytes) -> None:
        failures = 0
        while True:
            try:
                streams = await self._dial(node)
            except ConnectionError as error:
                if node not in self.failures:
                    _log.info("cannot open a tunnel", router=short(node), reason=str(error))
                self.failures[node] = str(error)
            else:
                self.failures.pop(node, None)
                group = self.tunnels[node] = TunnelGroup(self._open(node, streams))
                try:
                    reason = await cancellable(self._run(node, group))
                except Exception:  # a bug that a member triggers must end this tunnel, not the node
                    _log.exception("tunnel failed", router=short(node))
                else:
                    if group.first.was_answered:
                        failures = 0
                        _log.info("tunnel closed", router=short(node), reason=reason)
                finally:
                    self._closed = self._closed.plus(self.tunnels.pop(node).traffic)
                    self._trusted.pop(node, None)
            await asyncio.sleep(doubled(_FIRST_RETRY_S, failures, _LAST_RETRY_S) * random.uniform(0.5, 1))  # noqa: S311
            failures += 1

    async def _run(self, node: bytes, group: TunnelGroup) -> str:
        count = EXTRA_TUNNELS if group.first.is_packed else 0  # an earlier release takes no extra ones
        return await first(group.run(), *(self._keep_extra(node, group) for _ in range(count)))

    async def _keep_extra(self, node: bytes, group: TunnelGroup) -> NoReturn:
        """Retry slowly, because all dials to one address share a limit that the first tunnel may need."""
        failures = 0
        while True:
            await group.first.until_round_trip(EXTRA_FROM_S)
            with contextlib.suppress(ConnectionError):
                streams = await self._dial(node, self._driver.extra_tunnel_tls)
                opened_s = time.monotonic()
                await group.run_extra(self._open(node, streams))
                if time.monotonic() > opened_s + _LAST_EXTRA_RETRY_S:
                    failures = 0
            await asyncio.sleep(doubled(_FIRST_EXTRA_RETRY_S, failures, _LAST_EXTRA_RETRY_S))
            failures += 1

    def _open(self, node: bytes, streams: tls.Streams) -> Tunnel:
        resources = self._resources.share(node)
        is_packed = tls.protocol_of(streams) != tls.ALPN_TUNNEL
        locate, crosses_sites = partial(self._locate, node), self._is_elsewhere(node)
        return Tunnel(streams, resources, locate, is_packed=is_packed, crosses_sites=crosses_sites)

    async def _dial(self, node: bytes, context: ssl.SSLContext | None = None) -> tls.Streams:
        """Connect to a router's daemon and check its key. Raises ConnectionError with the cause for each address."""
        reasons, context = [], context or self._driver.tunnel_tls
        for address in self._driver.addresses_of(node):
            try:
                reader, writer = await self._driver.handshaker.dial_policy.dial(address, context)
            except (OSError, ValueError) as error:
                reasons.append(f"{address}: {str(error) or 'no answer'}")
                continue
            session = writer.get_extra_info("ssl_object")
            member = tls.classify(session) if session else None
            if isinstance(member, tls.TunnelEnd) and digest(member.node_key) == node:
                return reader, writer
            writer.transport.abort()
            reasons.append(f"{address}: another node answers there")
        raise ConnectionError("; ".join(reasons) or "it advertises no address")

    def _locate(self, node: bytes, gateway: str) -> tuple[str, int] | None:
        local, record = self._gateways().get(gateway), self._gossip.nodes.get(node)
        if local is None or record is None or self._routed_as(local).isdisjoint(record.routing):
            return None
        self._addresses_of[gateway] = local.address
        if not self._has_right(node, local.streams):
            return local.address[0], local.guest_port or local.address[1]
        self._trusted.setdefault(node, set()).add(local.streams)
        return local.address

    def _has_right(self, node: bytes, streams: frozenset[str]) -> bool:
        return node in self._entitled and self._entitled[node](streams)
