"""Decide which gossiped addresses this node may dial.

Members advertise their own addresses, so one member could point the fleet at loopback services, a cloud metadata
server or a third party. An address that is not in the local configuration is resolved once, checked, dialed by the
checked IP address, and rate limited. A proxy gets the name instead, because this host may be unable to resolve it.
"""

from __future__ import annotations

import asyncio
import ipaddress
import socket
import ssl
import time
from collections import OrderedDict
from collections.abc import Callable
from typing import Final

from ...config.schema import Node
from ...config.units import parse_address
from ..pki import tls

BURST: Final = 32
"""Dials allowed to one host in a burst, followed by one every EVERY_S. Several nodes may share an address."""

EVERY_S: Final = 2.0
MAX_HOSTS: Final = 4096
"""The most hosts whose dials are counted. The least recently dialed one is forgotten first."""

MAX_ADDRESSES: Final = 16
"""Addresses of one gossiped name that are tried."""

METADATA: Final = frozenset(
    ipaddress.ip_address(each) for each in ("169.254.169.254", "fd00:ec2::254", "100.100.100.200", "192.0.0.192")
)
"""The addresses of cloud metadata services, which hand out credentials."""

DIAL_TIMEOUT_S: Final = 4.0
STAGGER_S: Final = 0.25
"""Delay before the next address of a name is tried."""

_LOOKUP_S: Final = 1.0
"""How long a name that goes to a proxy is looked up here, to check its addresses."""

Address = ipaddress.IPv4Address | ipaddress.IPv6Address


class ReachError(OSError):
    """The policy forbids dialing an address."""


class DialPolicy:
    """Filters and rate limits outgoing connections according to the `[node]` configuration."""

    def __init__(self, node: Node, clock: Callable[[], float] = time.monotonic) -> None:
        own = [parse_address(address)[0] for address in (*node.addresses, *((node.listen,) if node.listen else ()))]
        seeds = [parse_address(address)[0] for address in node.seeds]
        self.has_proxy = bool(node.proxy)
        self._node = node
        self.configured = frozenset(node.seeds)
        """The addresses that the operator has given, to which no rule applies."""
        self.unlimited: frozenset[str] = frozenset()
        """The issuers' addresses. They have no rate limit, which a trainer's retries in an outage would exhaust."""
        self._networks = tuple(ipaddress.ip_network(each) for each in node.dial_networks)
        self._on_loopback = any(is_loopback(host) for host in (*own, *seeds))
        self._clock = clock
        self._dialled: OrderedDict[str, tuple[float, float]] = OrderedDict()  # host -> (tokens left, when)

    async def dial(self, address: str, context: ssl.SSLContext) -> tls.Streams:
        """Open a TLS connection to a member's HOST:PORT, through the proxy if there is one.

        Raises OSError, which includes ReachError and TimeoutError, or ValueError.
        """
        places = await self.resolve_all(address)  # the resolver has its own, longer timeouts
        connected = asyncio.Event()
        try:
            async with asyncio.timeout(DIAL_TIMEOUT_S + STAGGER_S * (len(places) - 1)):
                return await tls.dial_first(places, context, STAGGER_S, self._node.proxy_for(address), connected.set)
        except TimeoutError:
            if connected.is_set():
                raise TimeoutError(f"no answer within {DIAL_TIMEOUT_S:g} s, {tls.SILENT}") from None
            raise

    async def resolve(self, address: str) -> tuple[str, int]:
        """Return the first result of `resolve_all`."""
        return (await self.resolve_all(address))[0]

    async def resolve_all(self, address: str) -> list[tuple[str, int]]:
        """Return every (IP address, port) that may be dialed for HOST:PORT, in the resolver's order.

        An address that is dialed through a proxy is returned as it is. Raises ReachError if there is none, another
        OSError if the name does not resolve, or ValueError.
        """
        if self._node.proxy_for(address) is None:
            return await self._look_up(address)
        host, port = parse_address(address)
        if address not in self.configured:
            try:
                async with asyncio.timeout(_LOOKUP_S):
                    await self._look_up(address)
            except (socket.gaierror, TimeoutError):
                if address not in self.unlimited:
                    self._count(host.lower())
        return [(host, port)]

    async def _look_up(self, address: str) -> list[tuple[str, int]]:
        host, port = parse_address(address)
        found = await asyncio.get_running_loop().getaddrinfo(host, port, type=socket.SOCK_STREAM)
        places = list(dict.fromkeys(str(each[4][0]) for each in found))
        if address in self.configured:
            return [(place, port) for place in places]
        allowed = []
        refusal = ReachError(f"{address} is a loopback, link-local or reserved address: allow it in node.dial_networks")
        for place in places[:MAX_ADDRESSES]:
            ip = _plain(ipaddress.ip_address(place.partition("%")[0]))
            if self.allows(ip):
                try:
                    if not (ip.is_loopback or address in self.unlimited):  # loopback may host many nodes
                        self._count(str(ip))
                    allowed.append((place, port))
                except ReachError as error:
                    refusal = error
        if not allowed:
            raise refusal
        return allowed

    def allows(self, ip: Address) -> bool:
        """Whether a gossiped address may be dialed."""
        if any(ip in network for network in self._networks):
            return True
        if ip.is_loopback:
            return self._on_loopback
        return not (ip in METADATA or ip.is_link_local or ip.is_multicast or ip.is_unspecified or ip.is_reserved)

    def _count(self, host: str) -> None:
        """Count one dial against a host's limit. Raises ReachError if that is used up."""
        now_s = self._clock()
        left, at_s = self._dialled.pop(host, (float(BURST), now_s))
        left = min(float(BURST), left + (now_s - at_s) / EVERY_S)
        if left < 1:
            self._dialled[host] = left, now_s
            raise ReachError(f"{host} was dialled too often")
        self._dialled[host] = left - 1, now_s
        while len(self._dialled) > MAX_HOSTS:
            self._dialled.popitem(last=False)


def _plain(ip: Address) -> Address:
    """Return the IPv4 address embedded in an IPv6 one, or else the address itself."""
    if isinstance(ip, ipaddress.IPv6Address):
        return ip.ipv4_mapped or ip.sixtofour or ip
    return ip


def is_loopback(host: str) -> bool:
    """Return whether a host is "localhost" or a loopback address. Names are not resolved."""
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return host == "localhost"
