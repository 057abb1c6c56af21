"""Report this host's state to observers, and answer fleet queries and barriers."""

from __future__ import annotations

import asyncio
import socket
import time
from collections.abc import Callable, Iterator, Mapping
from typing import Final

import msgspec

from ....protocol.errors import MessageError
from ....protocol.gossip.barrier import Arrivals, AwaitedRouters, Quorum, recheck_s, tally
from ....protocol.gossip.fleet_table import HostState, RouterState, Source
from ....protocol.gossip.formats import Member, main_stream
from ....protocol.gossip.merged_fleet import GAP_S, Span
from ....protocol.gossip.report_tree import LocalHost
from ....protocol.ids import check_stream_name
from ....protocol.wire.reports import (
    MAX_FAILURE,
    MAX_GATEWAYS,
    MAX_ROUND_TRIPS,
    ROUTER_ID_BYTES,
    GatewayReport,
    Order,
    Role,
    StreamReport,
    TrafficReport,
    gateway_id,
)
from ...config.schema import Config
from ...ipc.errors import BarrierTimeoutError, InvalidRequestError, SettingsRefusedError, UnknownStreamError
from ...ipc.fleet import (
    BarrierResult,
    Controllers,
    FleetHost,
    FleetStatus,
    FleetTurns,
    Registration,
    RouterRegistration,
    Tunnels,
    Turn,
    Until,
    Vouches,
)
from ...ipc.schemas import HoldInfo
from ...runtime.threads import within
from ..net.driver import SwarmDriver
from ..pki.identity import Identity
from ..publish.stalls import DiskProbe
from ..replica.replica import Replica
from ..telemetry.timeline import Timelines
from ..tunnel.dialer import LocalGateway
from .control_rights import ControlRights, controllers
from .fleet_settings import REFUSED_S, FleetSettings, all_refuse, refusing, summary
from .fleet_views import fleet_hosts, in_order, shortened, stream_formats, timeout_message
from .gateway_registry import GatewayRegistry
from .routing import Routing
from .served_streams import ServedStreams
from .stall_watch import StallWatch
from .vouches import Vouching

_FIRST_ROUND_S: Final = 2.0
"""How long the first query of a stream waits for all hosts to answer."""
_POLL_S: Final = 0.2
"""Hosts going offline and node records cause no report, so a barrier also checks at this interval."""
_EXPIRY_S: Final = 2.0


class FleetService:
    """Implements `api.routes.fleet.FleetBackend`. Call its methods on the event loop.

    `owns` returns whether this node publishes a stream.
    """

    def __init__(
        self,
        driver: SwarmDriver,
        identity: Identity,
        config: Config,
        replicas: Mapping[str, Replica],
        timelines: Timelines,
        owns: Callable[[str], bool],
        disk: DiskProbe | None = None,
    ) -> None:
        self._driver = driver
        self._gossip = driver.view.records
        self._tree = driver.reports
        self._replicas = replicas
        self._timelines = timelines
        self._owns = owns
        self._stalls = StallWatch(driver, disk or DiskProbe())
        self._is_head = identity.publisher_key is not None
        node = config.node
        host = node.addresses[0].rpartition(":")[0] if node.addresses else socket.gethostname()
        self._gateways = GatewayRegistry(host, self._since_commit_ms)
        self.served = ServedStreams()
        self.stored_holds: Callable[[str], list[HoldInfo]] = lambda _stream: []
        self._publishes: dict[str, tuple[Order, int]] = {}
        self._updated = asyncio.Event()
        self._subscribed_s = 0.0
        self._refusals: dict[str, tuple[Order, float]] = {}  # stream -> a version that all hosts refuse, and since when
        self._gaps_s: dict[str, dict[Member, float]] = {}  # stream -> since when a format lacks the newest step
        self._awaited_routers = AwaitedRouters()
        self._arrivals: dict[tuple[str, Until, bool], Arrivals] = {}
        self._rights = ControlRights(driver, identity)
        self._vouching = Vouching(driver, driver.catalog)
        self.routing = Routing(driver, config, self._tunneled if node.tunnel else dict, self.changed)
        name = node.name or socket.gethostname()
        self._tree.local = LocalHost(
            identity.node_key,
            name,
            self._describe,
            self._wake,
            self.routing.reached,
            self._gateways.call,
            self._traffic,
        )

    # -- this host ------------------------------------------------------------------------------------------

    async def run(self) -> None:
        """Keep the engines and the delta checks in this node's record current, until cancelled."""
        while True:
            await self._vouching.refresh(self._gateways.checks())
            await asyncio.sleep(_EXPIRY_S)
            self._driver.set_engines(self._gateways.engines())

    def changed(self, stream: str) -> None:
        """Send a stream's new state to its observers."""
        self._tree.changed(stream, time.monotonic())
        self._driver.flush()

    def published(self, stream: str, version: Order, duration_s: float) -> None:
        """Record how long a publish on this node took."""
        self._publishes = {name: each for name, each in self._publishes.items() if name in self._replicas}
        self._publishes[stream] = version, _ms(duration_s)
        self.changed(stream)

    def register(self, name: str, registration: Registration | None) -> None:
        """Register a local gateway, or remove it with None. Raises InvalidRequestError."""
        before, affected = self.served.latest(), self._gateways.put(name, registration)
        self.served.put(name, registration)
        for stream in affected if self.served.latest() == before else {*affected, *self._replicas}:
            self.changed(stream)
        self._driver.set_engines(self._gateways.engines())
        self.routing.wake()

    async def is_running(self, name: str) -> bool:
        """Return whether a local gateway still runs, which takes a few seconds to tell."""
        return await self._gateways.is_running(name)

    async def register_router(self, name: str, router: RouterRegistration | None) -> Tunnels:
        """Register a local router, or remove it with None. Raises InvalidRequestError or UnavailableError."""
        if router is None:
            self.routing.remove(name)
            return Tunnels()
        self.served.begin()
        tunnels = await self.routing.put(name, router)
        signed_key = self._rights.vouch(bytes.fromhex(router.key)) if router.key else b""
        return msgspec.structs.replace(tunnels, cluster=self._rights.cluster, signed_key=signed_key)

    def controllers(self) -> Controllers:
        """List the nodes that may control generation."""
        return self._rights.status()

    async def set_controller(self, node: str, *, granted: bool) -> None:
        """Grant the right to control generation, or withdraw it. Raises InvalidRequestError or ForbiddenError."""
        await self._rights.change(node, granted=granted)

    def vouches(self) -> Vouches:
        """List the results of delta checks for which an issuer vouches."""
        return self._vouching.status()

    async def set_witness(self, witness: str, *, granted: bool) -> None:
        """Name a witness of delta checks, or withdraw it. Raises InvalidRequestError or ForbiddenError."""
        await self._vouching.change(witness, granted=granted)

    def problems(self) -> list[str]:
        """Return what is wrong with this host's gateways and tunnels."""
        return [*self._gateways.problems(), *self.routing.problems()]

    def _tunneled(self) -> dict[str, LocalGateway]:
        return {gateway_id(self._driver.node, url).hex(): each for url, each in self._gateways.local().items()}

    def _describe(self, stream: str) -> StreamReport:
        local, replica = self._gateways.of(stream), self._replicas.get(stream)
        gateways = tuple(each for each in local if not each.is_aside)
        aside = tuple(each for each in local if each.is_aside)
        if not local and self._expects_gateway(stream):  # training does not wait for a held engine that is down
            held = {each.version for each in self.stored_holds(stream) if each.version is not None}
            aside = tuple(GatewayReport("", None, "no gateway", held_at=each) for each in sorted(held)[:MAX_GATEWAYS])
        if self._owns(stream) or (self._is_head and stream not in self._gossip.streams):
            role = Role.PUBLISHER
        elif not (local or self._driver.view.follows(stream)):
            return StreamReport(stream, Role.NONE)
        else:
            role = Role.ROLLOUT if gateways or (not aside and self._expects_gateway(stream)) else Role.WORKER
        current = replica.newest() if replica else None
        committed = current.order if current else None
        moments = self._moments(stream, committed)
        is_timed = {"complete", "committed"} <= moments.keys()
        rebuild_s = moments["committed"] - moments["complete"] if is_timed else 0.0
        problem = ""
        if replica and committed != Span(self._gossip, stream, alone=True).latest:
            problem = failure.detail if (failure := replica.failures.last) else self._driver.peers.chunk_io.problem
            if not (problem or role is Role.PUBLISHER or self._driver.view.is_seeding(stream)):
                problem = self._stalls.problem(replica, committed, rebuild_s)
        report = StreamReport(
            stream,
            role,
            committed,
            gateways,
            shortened(problem or self._gateways.refusal(stream)),
            aside=aside,
            failure=shortened(problem or self._gateways.failure(stream), MAX_FAILURE),
        )
        version, publish_ms = self._publishes.get(stream, (None, None))
        if version == committed or not is_timed:
            return msgspec.structs.replace(report, publish_ms=publish_ms if version == committed else None)
        # A version is announced when its publish ends, so the stages add up although the download starts earlier.
        download_ms = _ms(moments["complete"] - moments.get("announced", min(moments.values())))
        return msgspec.structs.replace(report, download_ms=download_ms, rebuild_ms=_ms(rebuild_s))

    def _traffic(self) -> TrafficReport | None:
        if self._gateways.is_unused:
            return None
        # A host that routers dial directly keeps its tunnels too. One without them may still be a router's peer.
        known_s = {each.node: each.path.srtt_s for each in self._driver.view.connected()} | {self._driver.node: 0.0}
        known_s |= {node: each.round_trip_s for node, each in self.routing.traffic().items() if each.round_trip_s}
        round_trips_us = tuple(
            (node[:ROUTER_ID_BYTES], round(seconds * 1e6))
            for node, seconds in known_s.items()
            if seconds is not None and (record := self._gossip.nodes.get(node)) and record.routing
        )
        dialed = self.routing.dialed_traffic()
        tunnels = (dialed.wire_received_bytes, dialed.wire_sent_bytes) if dialed.received_bytes else None
        return TrafficReport(self._gateways.traffic, tunnels, round_trips_us[:MAX_ROUND_TRIPS])

    def _expects_gateway(self, stream: str) -> bool:
        """Return whether this host should have a gateway for the stream, rather than doing another job."""
        if self._gateways.has_worker():
            return False
        if self.served.may_return(stream):
            return True
        if served := self.served.latest():
            return stream in served
        own = self._driver.view.own_record
        return not (own and own.routing)

    def _moments(self, stream: str, version: Order | None) -> dict[str, float]:
        return next((each.moments for each in self._timelines.of(stream) if (each.epoch, each.version) == version), {})

    def _since_commit_ms(self, stream: str, version: Order) -> int | None:
        committed_at = self._moments(stream, version).get("committed")
        return None if committed_at is None else _ms(time.time() - committed_at)

    # -- the fleet ------------------------------------------------------------------------------------------

    async def status(self, stream: str) -> FleetStatus:
        """List the hosts of a stream and its formats. Raises UnknownStreamError."""
        known, own = self._streams(), self._driver.view.own_record
        # Before the first publish, a router already needs the gateways, for their other streams.
        is_routed = own is not None and stream in own.routing
        awaiting = self._observe(Span(self._gossip, stream)) if stream not in known and is_routed else []
        if stream not in known and not any(each.report.gateways for each in awaiting):
            raise UnknownStreamError(
                f"the cluster has no stream {stream[:80]!r}; it has: {', '.join(known) or 'none yet'}",
                remedy="check the name, or publish its first version",
            )
        while self._is_first_round(hosts := self._observe(span := Span(self._gossip, stream))):
            await self._next_update(len(hosts), _POLL_S)
        return self._status(span, hosts)

    async def barrier(
        self, stream: str, version: int | None, quorum: Quorum, until: Until, timeout_s: float, *, alone: bool = False
    ) -> BarrierResult:
        """Wait until a quorum has `version` or a later one, in the latest version's epoch.

        None means the latest version. The stream need not exist yet. The hosts of its formats count too, unless it is
        asked for `alone`. Raises BarrierTimeoutError, SettingsRefusedError or InvalidRequestError.
        """
        try:
            check_stream_name(stream)
        except MessageError as error:
            raise InvalidRequestError(str(error), remedy="") from None
        deadline_s = time.monotonic() + timeout_s
        if version is None:
            version = (Span(self._gossip, stream, alone=alone).latest or (0, 0))[1]
        while True:
            span = Span(self._gossip, stream, alone=alone)
            hosts, target = span.counted(self._observe(span)), (span.epoch, version)
            routers = self._awaited_routers.of(stream, self._routers(stream), time.monotonic())
            is_published = span.latest is not None and target <= span.latest
            arrivals = self._arrivals_of(span, until) if is_published else None
            count = tally(hosts, target, quorum, until, routers, arrivals=arrivals, now_s=time.monotonic())
            is_met = count.met and not (quorum.share == 1 and span.awaits_format(version))
            if until == "serving" and not count.met and is_published:
                for each, order in span.awaited(version):
                    self._tree.await_version(each, order, time.monotonic())
            left_s = deadline_s - time.monotonic()
            is_futile = until == "serving" and self._is_refused(span, hosts, target)
            if is_met or is_futile or (left_s <= 0 and not self._is_first_round(hosts)):
                break
            await self._next_update(len(hosts), left_s if 0 < left_s < _POLL_S else _POLL_S)
        gaps = {member.name: problem for member, problem in span.gaps(version).items()}

        def explained(host: FleetHost) -> FleetHost:
            why = count.left_out.get(bytes.fromhex(host.node), "")
            if why or not is_met:
                why = gaps.get(host.format, why)
            return msgspec.structs.replace(host, problem=host.problem or why)

        result = BarrierResult(
            stream=stream,
            version=version,
            until=until,
            required=count.required,
            reached=len(count.reached),
            total=len(count.reached) + len(count.stragglers),
            stragglers=list(map(explained, fleet_hosts(count.stragglers, span.published(), routers))),
            refused=fleet_hosts(refusing(hosts), span.published()) if until == "serving" else [],
        )
        if is_met:
            return result
        if is_futile:
            why = "; ".join([f"no host can serve version {version} of {stream}", *summary(result.refused)])
            raise SettingsRefusedError(why, **msgspec.to_builtins(result))
        message = timeout_message(result, span.latest[1] if span.latest else None)
        raise BarrierTimeoutError(message + self._hints(span, hosts, version), **msgspec.to_builtins(result))

    def _hints(self, span: Span, hosts: list[HostState], version: int) -> str:
        """Return further possible causes of a barrier's timeout, to append to its message."""
        known = self._streams()
        text = f"; the cluster has only {', '.join(known)}" if known and span.stream not in known else ""
        if held := sum(each.online and each.held_at is not None for each in hosts):
            text += f"; held hosts do not count, and there {'is' if held == 1 else 'are'} {held}"
        if dropped := [each.name for each in span.members if each.is_dropped and each.name]:
            text += f"; the hosts of dropped formats do not count: {', '.join(dropped)}"
        if span.awaits_format(version):
            text += f"; the trainer has named a new format, in which version {version} is not published yet"
        return text

    def _arrivals_of(self, span: Span, until: Until) -> Arrivals:
        if (key := (span.stream, until, bool(span.members))) not in self._arrivals:
            known = self._streams()
            self._arrivals = {other: each for other, each in self._arrivals.items() if other[0] in known}
        return self._arrivals.setdefault(key, Arrivals())

    def _is_refused(self, span: Span, hosts: list[HostState], target: Order) -> bool:
        """Return whether all hosts have refused the latest version for a while.

        The time spans calls, because a barrier arrives as many short polls.
        """
        stream, latest = span.stream, span.latest
        before = self._refusals.pop(stream, None)
        if latest is None or not all_refuse(hosts, latest):
            return False
        _, since_s = self._refusals[stream] = before if before and before[0] == latest else (latest, time.monotonic())
        return target <= latest and time.monotonic() >= since_s + REFUSED_S

    def turns(self, stream: str) -> FleetTurns:
        """List a stream's engines from the node records. Every engine asks, which would be too many observers."""
        nodes = {
            node.hex(): [Turn(**msgspec.structs.asdict(each)) for each in record.engines if each.stream == stream]
            for node, record in self._driver.view.online().items()
        }
        nodes = {node: each for node, each in nodes.items() if each}
        # A barrier makes all engines reload at once, which takes the same right as pausing them.
        entitled = [node for node, each in controllers(self._gossip).items() if each.controls({stream})]
        awaited = self._tree.awaited(stream, [self._driver.node, *entitled])
        return FleetTurns(nodes=nodes, lag_s=self._driver.record_lag_s, awaited=awaited)

    def owned(self) -> list[FleetStatus]:
        """List the hosts of the streams published here, without waiting.

        Only the publisher exports fleet metrics: a scrape of every host must not make every host an observer.
        """
        owned = [stream for stream in self._streams() if self._owns(stream)]
        mains = (each for each in owned if (main := main_stream(self._gossip, each)) == each or main not in owned)
        return [self._status(span := Span(self._gossip, each), self._observe(span)) for each in mains]

    def _streams(self) -> list[str]:
        return sorted(stream for stream in self._gossip.streams if not self._gossip.is_deleted(stream))

    def _status(self, span: Span, hosts: list[HostState]) -> FleetStatus:
        epoch, latest = span.latest or (None, None)
        published, routers = span.published(), self._routers(span.stream)
        groups = self._by_format(span, hosts)
        listed = in_order(each for own, settings in groups for each in fleet_hosts(own, published, routers, settings))
        formats, warnings = stream_formats(span.members), summary(listed)
        return FleetStatus(
            stream=span.stream, epoch=epoch, latest=latest, hosts=listed, warnings=warnings, formats=formats
        )

    def _by_format(self, span: Span, hosts: list[HostState]) -> Iterator[tuple[list[HostState], FleetSettings]]:
        """Yield each format's hosts and settings. The formats of a step declare the same, so any manifest does."""
        heads = list(filter(None, map(self._gossip.head, span.streams)))  # only those that this node follows
        newest = {each.name: each.latest.version for each in span.members} or {"": (span.latest or (0, 0))[1]}
        for name, version in newest.items():
            same = [each for each in heads if each.version == version and (span.members or each.epoch == span.epoch)]
            declared = next((each.engine_settings for each in (*same, *heads)), "")
            own = [each for each in hosts if each.format == name]
            yield own, FleetSettings(own, declared, is_latest=bool(same))

    def _routers(self, stream: str) -> list[RouterState]:
        """Return the routers that must reach a gateway: this node's own if it has any, or else all of the stream's.

        Other routers therefore cannot delay a barrier on a node that has its own.
        """
        routers = self._tree.routers(stream, self._driver.view.online(), time.monotonic())
        return [each for each in routers if each.node == self._driver.node] or routers

    def _observe(self, span: Span) -> list[HostState]:
        now_s, online = time.monotonic(), self._driver.view.online()
        for stream in span.streams:
            if stream not in self._tree.observed:
                self._subscribed_s = now_s
            self._tree.observe(stream, now_s)
        self._driver.flush()
        hosts = {stream: self._tree.hosts(stream, online, now_s) for stream in span.streams}
        return span.merge(hosts, self._lasting_gaps(span, now_s) if span.members else {})

    def _lasting_gaps(self, span: Span, now_s: float) -> dict[Member, str]:
        """Return the newest step's `Span.gaps` that have lasted longer than an ordinary publish needs to close them."""
        before, gaps = self._gaps_s.pop(span.stream, {}), span.gaps(span.latest[1]) if span.latest else {}
        if gaps:
            self._gaps_s[span.stream] = {each: before.get(each, now_s) for each in gaps}
        return {each: problem for each, problem in gaps.items() if now_s >= before.get(each, now_s) + GAP_S}

    def _is_first_round(self, hosts: list[HostState]) -> bool:
        is_new = time.monotonic() < self._subscribed_s + _FIRST_ROUND_S
        return is_new and any(host.source is Source.PENDING for host in hosts)

    async def _next_update(self, hosts: int, timeout_s: float) -> None:
        updated = self._updated
        await asyncio.sleep(recheck_s(hosts))
        await within(timeout_s, updated.wait())

    def _wake(self) -> None:
        self._updated.set()
        self._updated = asyncio.Event()


def _ms(seconds: float) -> int:
    return max(round(seconds * 1000), 0)
