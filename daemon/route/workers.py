"""Select the gateways that should get requests, and resolve their addresses."""

from __future__ import annotations

import asyncio
import ipaddress
import re
import socket
import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

import structlog

from ..client.fleet import FleetStatus

_log: Final = structlog.get_logger(__name__)

_URL: Final = re.compile(r"(https?)://(?:([\w.-]+)|\[([0-9a-fA-F:.]+)\])(?::(\d{1,5}))?/?", re.ASCII)
"""Strict, because hosts choose their own URLs and parts of them go into the router's commands."""
_RESOLVE_EVERY_S: Final = 30.0
_RESOLVE_TIMEOUT_S: Final = 5.0

AddressFilter = Callable[[ipaddress.IPv4Address | ipaddress.IPv6Address], bool]


@dataclass(frozen=True, slots=True)
class Worker:
    """A gateway with its checked address."""

    url: str
    host: str
    ip: str
    port: int
    tls: bool


class WorkerSelector:
    """Turns fleet listings into worker lists.

    A gateway qualifies if it is ready and at most `max_lag` versions behind the freshest usable one, so a publish
    never empties the list. `allows` filters the addresses of nodes other than `me`.
    """

    def __init__(self, me: str, allows: AddressFilter, *, max_lag: int, require_tls: bool) -> None:
        self._me = me
        self._allows = allows
        self._max_lag = max_lag
        self._require_tls = require_tls
        self._resolved: dict[tuple[str, str], Worker | None] = {}  # by (node, URL)
        self._resolved_s = 0.0
        self._chosen: set[tuple[str, Worker]] = set()

    async def select(self, fleet: FleetStatus) -> set[Worker]:
        """Return the workers. A host whose report is pending, as after a restart of this daemon, keeps its place."""
        lags = {(host.node, each.url): each.lag or 0 for host in fleet.hosts for each in host.gateways if each.ready}
        due = [key for key in lags if key not in self._resolved]
        if time.monotonic() > self._resolved_s + _RESOLVE_EVERY_S:
            due, self._resolved_s = list(lags), time.monotonic()
        self._resolved.update(zip(due, await asyncio.gather(*(self._resolve(*key) for key in due)), strict=True))
        self._resolved = {key: self._resolved[key] for key in lags}
        usable = {(key[0], worker): lags[key] for key, worker in self._resolved.items() if worker}
        limit = min(usable.values(), default=0) + self._max_lag
        pending = {host.node for host in fleet.hosts if host.source == "pending"}
        self._chosen = {each for each in self._chosen if each[0] in pending}
        self._chosen |= {each for each, lag in usable.items() if lag <= limit}
        return {worker for _, worker in self._chosen}

    async def _resolve(self, node: str, url: str) -> Worker | None:
        try:
            return await self._check(node, url)
        except ValueError as error:
            _log.warning("gateway skipped", node=node[:10], url=ascii(url), reason=str(error))
            return None
        except OSError as error:
            _log.warning("cannot resolve a gateway", node=node[:10], url=url, reason=str(error) or "timed out")
            return self._resolved.get((node, url))

    async def _check(self, node: str, url: str) -> Worker:
        match = _URL.fullmatch(url)
        if match is None or not 0 < int(match[4] or 80) < 65536:
            raise ValueError("its address is not http[s]://HOST:PORT: set its --advertise")
        tls, host = match[1] == "https", match[2] or match[3]
        if self._require_tls and not tls:
            raise ValueError("--ca-file requires https: give the gateway --tls-cert")
        port = int(match[4] or (443 if tls else 80))
        async with asyncio.timeout(_RESOLVE_TIMEOUT_S):
            found = await asyncio.get_running_loop().getaddrinfo(host, port, type=socket.SOCK_STREAM)
        for *_, address in sorted(found):  # IPv4 first
            ip = ipaddress.ip_address(address[0])
            ip = getattr(ip, "ipv4_mapped", None) or getattr(ip, "sixtofour", None) or ip
            if self._allows(ip) or (node == self._me and ip.is_loopback):
                return Worker(url, host, str(address[0]), port, tls)
        raise ValueError(
            "its address is loopback, link-local or reserved: set its --listen, or node.dial_networks here"
        )
