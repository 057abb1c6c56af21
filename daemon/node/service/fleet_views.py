"""Convert host states to API responses and error messages."""

from __future__ import annotations

from bisect import bisect_right
from collections import Counter
from collections.abc import Iterable, Sequence
from typing import Final

from ....protocol.gossip.fleet_table import HostState, RouterState, Source
from ....protocol.gossip.formats import Member
from ....protocol.ids import short
from ....protocol.text import shorten
from ....protocol.wire.reports import MAX_TEXT, RELOAD, RESTART, GatewayReport, Order, Role, TrafficReport
from ...config.units import format_names
from ...ipc.fleet import BarrierResult, FleetGateway, FleetHost, Until, host_name, printable
from ...ipc.schemas import StreamFormat
from .fleet_settings import FleetSettings, summary

_NAMED: Final = 20


def shortened(problem: str, limit: int = MAX_TEXT) -> str:
    """Fit a problem into a report. A long one keeps its end, which has the cause."""
    return shorten(problem.encode(errors="replace").decode(), limit)


def stream_formats(members: Iterable[Member]) -> list[StreamFormat]:
    """Describe a stream's formats."""
    return [
        StreamFormat(name=each.name, stream=each.stream, version=each.latest.version, dropped=each.is_dropped)
        for each in members
    ]


def fleet_hosts(
    hosts: Iterable[HostState],
    published: Sequence[Order],
    routers: Sequence[RouterState] = (),
    settings: FleetSettings | None = None,
) -> list[FleetHost]:
    """Describe hosts, sorted by site and name. `published` lists the stream's versions in ascending order."""
    settings = settings or FleetSettings()
    return in_order(_host(each, published, routers, settings) for each in hosts)


def in_order(hosts: Iterable[FleetHost]) -> list[FleetHost]:
    """Sort hosts by site and name."""
    return sorted(hosts, key=lambda each: (each.site, each.name, each.node))


def _host(
    host: HostState, published: Sequence[Order], routers: Sequence[RouterState], settings: FleetSettings
) -> FleetHost:
    def lag(order: Order | None) -> int | None:
        if order and host.format and order[1] < published[-1][1]:
            order = published[-1][0], order[1]  # formats share their numbers, but change their epochs one by one
        return None if order is None else len(published) - bisect_right(published, order)

    def is_ready(gateway: GatewayReport) -> bool:
        return host.online and not gateway.problem and gateway.serving is not None

    def missed_by(gateway: GatewayReport) -> RouterState | None:
        return next((each for each in routers if not each.reaches(host.node, gateway.url)), None)

    report, serving = host.report, host.serving if host.online else None
    loads = [each.load_ms for each in report.gateways if each.load_ms is not None and serving == report.committed]
    stages = {
        "publish": report.publish_ms,
        "download": report.download_ms,
        "rebuild": report.rebuild_ms,
        "load": max(loads, default=None),
    }
    gateways = (*report.gateways, *report.aside)
    problems = [report.problem, *(each.problem for each in gateways)]
    problems += [_unreachable(router) for each in report.gateways if is_ready(each) and (router := missed_by(each))]
    verdicts = [settings.of(each) for each in gateways]
    unreported = [settings.of(None)] if host.source is Source.RECORD and report.role is Role.ROLLOUT else []
    traffic = host.traffic or TrafficReport()
    rollouts, tunnels = traffic.rollouts or (None, None), traffic.tunnels or (None, None)
    return FleetHost(
        name=host.name or next(iter(host.record.addresses), short(host.node)),
        node=host.node.hex(),
        site=host.record.site,
        role="rollout" if report.aside and report.role is Role.WORKER else report.role.name.lower(),
        online=host.online,
        source=host.source.value,
        last_contact_s=round(host.age_s, 3),
        epoch=report.committed[0] if report.committed else None,
        committed=report.committed[1] if report.committed else None,
        lag=lag(report.committed),
        serving=serving[1] if serving else None,
        gateways=[
            FleetGateway(
                url=each.url,
                ready=is_ready(each),
                serving=each.serving[1] if each.serving else None,
                lag=lag(each.serving),
                problem=each.problem,
                method=each.method if each.serving and each.method != RELOAD else "",
                reachable=missed_by(each) is None if routers and each.url else None,
                restarting=host.online and each.serving is None and each.method == RESTART,
                reloading=host.online and each.method == RELOAD,
                held_at=each.held_at,
                settings=verdict,
                settings_note=note,
            )
            for each, (verdict, note) in zip(gateways, verdicts, strict=True)
        ],
        problem=next(filter(None, problems), ""),
        seconds={stage: ms / 1000 for stage, ms in stages.items() if ms is not None},
        release="older" if host.release == "" else host.release,
        held_at=host.held_at,
        warning=next((note for verdict, note in verdicts + unreported if note and verdict != "refused"), ""),
        awaited_folder=host.call.folder if host.call and not lag(host.call.latest) else "",
        round_trip_s=host.round_trip_s(routers),
        rollout_received_bytes=rollouts[0],
        rollout_sent_bytes=rollouts[1],
        tunnel_received_bytes=tunnels[0],
        tunnel_sent_bytes=tunnels[1],
        failure=report.failure,
        format=host.format,
        dropped=host.is_dropped,
    )


def _unreachable(router: RouterState) -> str:
    text = f"gateway not reachable from the router on {router.name or short(router.node)}"
    return text if router.record.addresses else text + ", whose node has no address for tunnels: set its node.advertise"


def timeout_message(result: BarrierResult, latest: int | None) -> str:
    """Say why a barrier did not open, and name the stragglers. Control characters from hosts are escaped."""
    verb = "serve" if result.until == "serving" else "have committed"
    text = (
        f"timed out: {result.reached} of {result.total} hosts {verb} version {result.version} of {result.stream}, "
        f"{result.required} required"
    )
    if latest is None or latest < result.version:
        text += "; nothing is published in this stream" if latest is None else f"; the latest version is {latest}"
    if not (result.total or result.refused):
        text += "; no rollout host that follows it is online"
    if behind := Counter(each.format for each in result.stragglers if each.format):
        text += "; behind by format: " + ", ".join(f"{count} in {name}" for name, count in sorted(behind.items()))
    if result.stragglers:
        text += "; stragglers: " + format_names([_straggler(each, result.until) for each in result.stragglers], _NAMED)
    return printable("; ".join([text, *summary(result.refused)]))


def _straggler(host: FleetHost, until: Until) -> str:
    facts = [host.site, f"committed {'nothing' if host.committed is None else host.committed}"]
    if host.source == "pending":
        facts.append("no report yet")
    elif until == "serving":
        if host.source == "record":
            facts.append("engine unknown: it or its peers run an older release")
        elif not host.gateways:
            facts.append("no gateway")
        else:
            facts.append(f"serving {'nothing' if host.serving is None else host.serving}")
    return host_name(host, *facts, host.failure or host.problem)
