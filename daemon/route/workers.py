"""Select the gateways that should get requests, and the path to each: its own address, or a tunnel."""

from __future__ import annotations

import asyncio
import contextlib
import ipaddress
import math
import re
import socket
import time
from collections import Counter
from collections.abc import Awaitable, Callable
from collections.abc import Set as AbstractSet
from dataclasses import dataclass, field
from typing import Final

import structlog

from ...protocol.wire.reports import MAX_REACHED, Order, gateway_id
from ..ipc.fleet import FleetHost, FleetStatus, GatewayName, Tunnels

_log: Final = structlog.get_logger(__name__)

_HOST: Final = r"[A-Za-z0-9_][A-Za-z0-9_.-]{0,252}"
_URL: Final = re.compile(rf"(https?)://(?:({_HOST})|\[([0-9a-fA-F:.]+)\])(?::(\d{{1,5}}))?/?", re.ASCII)
"""Matches a gateway's URL. It is strict, because hosts choose their URLs and parts of them go into HAProxy commands."""
_RESOLVE_EVERY_S: Final = 30.0
_RESOLVE_AGAIN_S: Final = 5.0
_RESOLVE_WAIT_S: Final = 0.5
"""How long one selection waits for names. A slower lookup goes on in the background."""
_FALLBACK_S: Final = 0.6
"""How long a gateway's own address may fail its check before the tunnel is tried as well."""
_SUSPECT_S: Final = 0.5
"""The interval at which a gateway's identity is checked while another server may be taking over its address."""
_FAR_S: Final = 0.05
_WARN_S: Final = 5.0
_VANISHED_S: Final = 60.0
"""How long a gateway whose daemon is gone may fail its check before it is forgotten."""
_RETURN_S: Final = 3.0
"""How long a gateway has to register again after its daemon is back."""
_NEWEST: Final = (2**63, 0)
"""An order that is later than every version."""

AddressFilter = Callable[[ipaddress.IPv4Address | ipaddress.IPv6Address], bool]


def is_host(text: str) -> bool:
    """Return whether `text` is a host name or an IP address, and so is safe in HAProxy's configuration."""
    return bool(re.fullmatch(_HOST, text)) or ("%" not in text and _is_ip(text))


def _is_ip(text: str) -> bool:
    try:
        ipaddress.ip_address(text)
    except ValueError:
        return False
    return True


def _order(fleet: FleetStatus, host: FleetHost, version: int | None) -> Order | None:
    """Return the sort key of a host's version. Formats share version numbers, even if their epochs differ."""
    if version is None:
        return None
    is_shared = bool(fleet.formats) and version < (fleet.latest or 0)
    return (fleet.epoch if is_shared else host.epoch) or 0, version


@dataclass(frozen=True, slots=True)
class Worker:
    """A path to a gateway. With `tunnel`, the gateway's ID, `ip` and `port` are those of the tunnel's local end."""

    url: str
    host: str
    ip: str
    port: int
    tls: bool
    tunnel: str = ""

    def __post_init__(self) -> None:
        is_address = is_host(self.ip) and _is_ip(self.ip) and 0 < self.port < 65536
        if not (is_address and is_host(self.host) and re.fullmatch(r"[0-9a-f]*", self.tunnel)):
            raise ValueError("its address is not http[s]://HOST:PORT: set its --advertise")

    @property
    def is_named(self) -> bool:
        """Whether the URL has a host name rather than an IP address."""
        return not _is_ip(self.host)


@dataclass(slots=True)
class Gateway:
    """The selector's state for one gateway."""

    node: str
    url: str
    id: str
    ready: bool = False
    restarting: bool = False
    reloading: bool = False
    serving: Order | None = None
    lag: int = 0
    is_stuck: bool = False
    is_starved: bool = False
    held_at: int | None = None
    direct: Worker | None = None
    problem: str = ""
    """Why `direct` is None."""
    paths: list[Worker] = field(default_factory=list)
    """The paths in use or on trial, with the gateway's own address first."""
    working: set[Worker] = field(default_factory=set)
    """The paths that passed their last check."""
    listed: bool = False
    was_listed: bool = False
    wants_tunnel: bool = False
    direct_ok_s: float = 0.0
    any_ok_s: float = 0.0
    vanished_s: float = -math.inf
    """When its host was last seen offline, or without a report."""
    was_warned_of: bool = False
    is_doubtful: bool = False
    """Whether the gateway's address is private, and the gateway has not been identified there."""
    answered_as: str | None = None
    was_identified: bool = False
    """Whether the gateway was ever identified at its address. If so, any other answer comes from another server."""
    is_displaced: bool = False
    """Whether the gateway must be identified at its address before it gets requests there."""
    looked_up_s: float = 0.0
    lookup: asyncio.Task[None] | None = None
    lookup_due_s: float = 0.0
    streams: dict[str, bool] = field(default_factory=dict)
    """Whether each of its adapters' streams is ready. It is empty unless the gateway has several streams."""
    serves_any: bool = False
    survey_due_s: float = 0.0
    is_kept: bool = False
    """Whether the gateway gets requests only for other streams than the router's."""
    format: str = ""
    newest: Order | None = None
    """The latest version of its format, if the stream has formats."""
    is_dropped: bool = False
    """Whether the trainer no longer publishes its format."""
    own_ids: list[str] = field(init=False)
    """The IDs with which the gateway may answer. If it listens on a wildcard, only its daemon knows the URL's host."""

    def __post_init__(self) -> None:
        urls = (self.url, *(re.sub(r"(?<=://).*(?=:\d+$)", each, self.url) for each in ("0.0.0.0", "[::]")))  # noqa: S104
        self.own_ids = [gateway_id(bytes.fromhex(self.node.zfill(64)), url).hex() for url in urls]

    @property
    def is_identified(self) -> bool:
        """Whether the last identification found this gateway at its address."""
        return self.answered_as in self.own_ids

    @property
    def is_used(self) -> bool:
        """Whether the gateway is a server in HAProxy."""
        return self.listed or self.is_kept

    @property
    def is_suspect(self) -> bool:
        """Whether another server may be taking over the gateway's address."""
        is_failing = self.is_used and self.direct in self.paths and self.direct not in self.working
        return self.was_identified and (self.is_displaced or is_failing or self.vanished_s > -math.inf)

    @property
    def worker(self) -> Worker | None:
        """The best path. It has a tunnel only after its own address has failed."""
        return next((each for each in self.paths if each in self.working), next(reversed(self.paths), None))


class WorkerSelector:
    """Turns fleet listings into worker lists.

    A gateway qualifies if it is ready and at most `max_lag` versions behind the freshest usable one, so a publish
    never empties the list. While none of those works, the ones whose engines are restarting qualify too, because they
    hold the requests that ask to wait. A gateway that does not qualify is kept while it can serve another stream.
    One that reloads in its turn would hold every request, so it is left out while another one works. A held one
    never qualifies.

    `allows` filters the addresses of nodes other than `me`. `identify` returns the ID
    of the gateway that answers on a path, "" for any other server, or None if nothing answers.
    """

    def __init__(
        self,
        me: str,
        allows: AddressFilter,
        *,
        max_lag: int,
        require_tls: bool,
        identify: Callable[[Worker], Awaitable[str | None]] | None = None,
    ) -> None:
        self._identify = identify
        self.me = me
        self._allows = allows
        self._max_lag = max_lag
        self._require_tls = require_tls
        self._gateways: dict[tuple[str, str], Gateway] = {}  # by (node, URL)
        self._has_warned_of_distance = False
        self.leaving: Counter[str] = Counter()
        """By gateway, the number of running calls that set a hold on it. It counts as held meanwhile."""

    @property
    def gateways(self) -> list[Gateway]:
        """All gateways as of the last selection, the unready and lagging ones too."""
        return list(self._gateways.values())

    async def select(
        self,
        fleet: FleetStatus,
        tunnels: Tunnels | None = None,
        up: AbstractSet[Worker] | None = None,
        admits: Callable[[str, Order | None], bool] = lambda _gateway, _serving: True,
    ) -> set[Worker]:
        """Return the workers. `up` holds those of the last selection that pass their checks; None stands for all."""
        now_s = time.monotonic()
        self._update(fleet, now_s)
        urls = Counter(each.url for host in fleet.hosts if host.online for each in host.gateways)
        await self._resolve(now_s, urls)
        tunnels = tunnels or Tunnels()
        connected = set(tunnels.connected)
        for gateway in self._gateways.values():
            if gateway.is_used and up is not None:
                has_failed = gateway.direct in gateway.working and gateway.direct not in up
                gateway.is_displaced |= has_failed and gateway.was_identified
                gateway.working = {each for each in gateway.paths if each in up}
            port = tunnels.ports.get(gateway.id, 0) if gateway.node in connected else None
            self._choose_paths(gateway, port, now_s, is_ambiguous=urls[gateway.url] > 1)
            if up is None:
                gateway.working = set(gateway.paths)
            self._watch(gateway, now_s)
        free = {key: each for key, each in self._gateways.items() if each.held_at is None and not each.is_dropped}
        free = {key: each for key, each in free.items() if each.id not in self.leaving}
        usable = {key: each for key, each in free.items() if each.ready and admits(each.id, each.serving)}
        has_choice = any(each.working and not each.reloading for each in usable.values())
        aside = {key for key, each in self._gateways.items() if each.reloading and has_choice}
        usable = {key: each for key, each in usable.items() if key not in aside}
        limit = min((each.lag for each in usable.values() if each.working), default=math.inf) + self._max_lag
        for key, gateway in self._gateways.items():
            stands_in = limit == math.inf and key in free and gateway.restarting and admits(gateway.id, None)
            gateway.listed = stands_in or (key in usable and gateway.lag <= limit)
            # The model's trouble reaches the adapters, so a gateway names its stream only if the settings are at fault.
            has_others = fleet.stream in gateway.streams and gateway.serves_any and key not in aside
            has_others &= not gateway.is_dropped
            gateway.is_kept = not gateway.listed and has_others and admits(gateway.id, _NEWEST)
            gateway.was_listed |= gateway.listed and gateway.ready
        return {worker for each in self._gateways.values() if each.is_used for worker in each.paths}

    def floor(self) -> Order:
        """Return the version of the router's stream below which the kept gateways must refuse requests for it."""
        if not any(each.is_kept for each in self._gateways.values()):
            return 0, 0
        return min((each.serving for each in self._gateways.values() if each.listed and each.serving), default=_NEWEST)

    def unproven(self) -> set[Worker]:
        """Return the workers that must pass a check before they get requests."""
        return {worker for each in self._gateways.values() for worker in each.paths if worker not in each.working}

    def reached(self) -> list[str]:
        """Return the IDs of the ready gateways that pass their checks, or are left out only because they lag."""
        ready = [each for each in self._gateways.values() if each.ready]
        if not any(each.listed and each.working for each in ready):
            ready = [each for each in ready if each.held_at is not None and each.working]
        return sorted(each.id for each in ready if each.working or (each.paths and not each.was_listed))[:MAX_REACHED]

    def wanted_tunnels(self) -> list[GatewayName]:
        """Return the gateways that need a tunnel's port."""
        wanted = [GatewayName(node=each.node, url=each.url) for each in self._gateways.values() if each.wants_tunnel]
        return wanted[:MAX_REACHED]

    def _update(self, fleet: FleetStatus, now_s: float) -> None:
        """Update the known gateways from the fleet's list, and drop those that have deregistered.

        A gateway whose daemon is absent is kept while it passes its checks.
        """
        earlier, self._gateways = self._gateways, {}
        absent = {host.node for host in fleet.hosts if not host.online or host.source == "pending"}
        for host in fleet.hosts:
            # Otherwise, the host's problem may be that of one engine, or of another router.
            is_stuck = bool(host.problem) and all(each.ready and each.reachable is not False for each in host.gateways)
            for each in host.gateways:
                key = host.node, each.url
                gateway = earlier.get(key)
                if gateway is None and (host.node in absent or not each.url):
                    continue
                if gateway is None:
                    name = gateway_id(bytes.fromhex(host.node.zfill(64)), each.url).hex()
                    gateway = Gateway(*key, name, direct_ok_s=now_s, any_ok_s=now_s)
                gateway.lag, gateway.is_stuck = each.lag or 0, is_stuck
                gateway.is_starved = is_stuck and bool(host.lag)
                if host.node not in absent:
                    if each.ready and not gateway.ready and gateway.is_doubtful and gateway.lookup_due_s < math.inf:
                        gateway.lookup_due_s = now_s  # it may have been too busy starting to give its ID
                    gateway.ready, gateway.restarting, gateway.vanished_s = each.ready, each.restarting, -math.inf
                    if each.held_at != gateway.held_at:
                        gateway.survey_due_s = 0.0
                    gateway.reloading, gateway.held_at = each.reloading, each.held_at
                    gateway.format, gateway.serving = host.format, _order(fleet, host, each.serving)
                    self._gateways[key] = gateway
                    self._note_distance(gateway, host.round_trip_s or 0)
        members = {host.node for host in fleet.hosts}
        for key, gateway in earlier.items():
            if gateway.node in absent:
                gateway.vanished_s = now_s
            is_away = gateway.node in members and now_s - gateway.vanished_s < _RETURN_S
            if is_away and (gateway.ready or gateway.is_kept) and now_s - gateway.any_ok_s < _VANISHED_S:
                self._gateways[key] = gateway
        formats = {each.name: each for each in fleet.formats}
        for gateway in self._gateways.values():
            own = formats.get(gateway.format)
            gateway.newest = (fleet.epoch or 0, own.version) if own else None
            gateway.is_dropped = own is not None and own.dropped

    def _choose_paths(self, gateway: Gateway, port: int | None, now_s: float, *, is_ambiguous: bool) -> None:
        """Choose a gateway's paths: its own address, a tunnel, or both.

        `port` is None if the host has no tunnel, and 0 until the daemon has opened one for this gateway.
        """
        try:
            tls, host, _ = self._parse(gateway.url)
        except ValueError:
            return
        tunnel = Worker(gateway.url, host, "127.0.0.1", port, tls, gateway.id) if port else None
        # Several hosts with one URL have a private or loopback address, which leads to at most one of them.
        is_unsafe = (is_ambiguous or gateway.is_doubtful) and port is not None
        direct = None if is_unsafe or gateway.is_displaced else gateway.direct
        if direct in gateway.working:
            gateway.wants_tunnel, gateway.direct_ok_s = False, now_s
        elif direct is None or (gateway.is_used and now_s - gateway.direct_ok_s > _FALLBACK_S):
            gateway.wants_tunnel = True
        elif not gateway.is_used:
            gateway.direct_ok_s = now_s
        gateway.wants_tunnel &= port is not None
        gateway.paths = [each for each in (direct, tunnel if gateway.wants_tunnel else None) if each]
        gateway.working &= set(gateway.paths)

    def _note_distance(self, gateway: Gateway, round_trip_s: float) -> None:
        """Warn of the first far gateway that is dialed directly. TCP starts slowly on each request's connection."""
        if round_trip_s >= _FAR_S and gateway.direct in gateway.working and not self._has_warned_of_distance:
            self._has_warned_of_distance = True
            _log.warning(
                "a distant gateway is dialed directly, so large requests take many round trips",
                url=ascii(gateway.url),
                round_trip_s=round_trip_s,
                remedy="let distant gateways listen on loopback, so that their tunnels are used",
            )

    def _watch(self, gateway: Gateway, now_s: float) -> None:
        is_needed = gateway.listed or gateway.held_at is not None
        if gateway.working or not (gateway.is_kept or (is_needed and gateway.ready)):
            gateway.any_ok_s, gateway.was_warned_of = now_s, False
        elif now_s - gateway.any_ok_s > _WARN_S and not gateway.was_warned_of:
            gateway.was_warned_of = True
            _log.warning(
                "gateway not reachable",
                node=gateway.node[:10],
                url=ascii(gateway.url),
                reason=gateway.problem or "it fails the health check",
                tunnel="fails the health check" if gateway.wants_tunnel else "none",
            )

    async def _resolve(self, now_s: float, urls: Counter[str]) -> None:
        """Resolve the gateway addresses that are due or suspect, and check who answers there.

        A gateway of an earlier release accepts any stream's requests, so only its ID shows that it is the wrong one.
        """
        started = []
        for gateway in self._gateways.values():
            is_due = now_s >= gateway.lookup_due_s
            is_nameless = gateway.is_doubtful and gateway.answered_as is None and gateway.direct in gateway.working
            if is_due or ((gateway.is_suspect or is_nameless) and now_s >= gateway.looked_up_s + _SUSPECT_S):
                gateway.lookup_due_s = gateway.looked_up_s = math.inf
                gateway.lookup = asyncio.create_task(self._look_up(gateway, is_shared=urls[gateway.url] > 1))
                started += [gateway.lookup] if is_due else []
        if started:
            await asyncio.wait(started, timeout=_RESOLVE_WAIT_S)

    async def _look_up(self, gateway: Gateway, *, is_shared: bool) -> None:
        again_s = _RESOLVE_EVERY_S
        try:
            gateway.direct, gateway.problem = await self._check(gateway.node, gateway.url), ""
        except ValueError as error:
            gateway.direct, gateway.problem = None, str(error)
        except OSError as error:  # the last address stays
            gateway.problem, again_s = f"cannot resolve its name: {error}", _RESOLVE_AGAIN_S
        is_private = gateway.direct is not None and not ipaddress.ip_address(gateway.direct.ip).is_global
        # Several hosts with one public URL are behind a load balancer, where any of them may answer.
        if self._identify and (direct := gateway.direct) and (is_private or not is_shared):
            gateway.is_doubtful = is_private and not gateway.is_identified
            if (answer := await self._identify(direct)) is not None:  # a busy gateway stays what it was
                is_new, gateway.answered_as = answer != gateway.answered_as, answer
                if is_new and answer and gateway.was_identified and not gateway.is_identified:
                    _log.warning("another gateway answers at its address", node=gateway.node[:10], url=gateway.url)
                gateway.was_identified |= gateway.is_identified
                gateway.is_doubtful = is_private and not gateway.is_identified
                gateway.is_displaced = not gateway.is_identified and (
                    gateway.was_identified or (is_private and bool(answer))
                )
            elif gateway.was_identified and direct not in gateway.working:
                gateway.is_displaced = True  # it may have died before `select` saw it pass a check
            if gateway.is_doubtful or gateway.is_displaced:
                again_s = _RESOLVE_AGAIN_S
                gateway.problem = "another gateway answers at its address" if answer else gateway.problem
        else:
            gateway.is_doubtful = gateway.is_displaced = gateway.was_identified = False
            gateway.answered_as = None
        gateway.looked_up_s = time.monotonic()
        gateway.lookup_due_s = gateway.looked_up_s + again_s

    def _parse(self, url: str) -> tuple[bool, str, int]:
        """Return whether a URL is https, its host and its port. Raises ValueError."""
        match = _URL.fullmatch(url)
        if match is None or not 0 < int(match[4] or 80) < 65536 or not is_host(match[2] or match[3]):
            raise ValueError("its address is not http[s]://HOST:PORT: set its --advertise")
        tls = match[1] == "https"
        if self._require_tls and not tls:
            raise ValueError("--ca-file requires https: give the gateway --tls-cert")
        return tls, match[2] or match[3], int(match[4] or (443 if tls else 80))

    async def _check(self, node: str, url: str) -> Worker:
        tls, host, port = self._parse(url)
        addresses = [host]
        if not _is_ip(host):
            found = await asyncio.get_running_loop().getaddrinfo(host, port, type=socket.SOCK_STREAM)
            addresses = [str(address[0]) for *_, address in sorted(found)]  # IPv4 first
        for address in addresses:
            with contextlib.suppress(ValueError):
                ip = ipaddress.ip_address(address)
                ip = getattr(ip, "ipv4_mapped", None) or getattr(ip, "sixtofour", None) or ip
                if self._allows(ip) or (node == self.me and ip.is_loopback):
                    return Worker(url, host, address, port, tls)
        raise ValueError(
            "its address is loopback, link-local or reserved: set its --listen, or node.dial_networks here"
        )
