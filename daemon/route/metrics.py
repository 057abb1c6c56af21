"""Export a fleet's load for an autoscaler, and each host's traffic, from the router's existing data."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass

from prometheus_client import generate_latest
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily
from prometheus_client.metrics_core import Metric
from prometheus_client.registry import Collector

from ..ipc.fleet import FleetHost, FleetStatus
from ..telemetry.host_traffic import host_traffic
from .formats import Formats
from .haproxy import ServerStats, Stats


def render_metrics(stream: str, stats: Stats, fleet: FleetStatus | None, serving: int) -> bytes:
    """Return the metrics in Prometheus's text format. `serving` is the number of gateways that get requests."""
    whole = _Pool([stream], stats.servers, fleet.hosts if fleet else [], serving, stats.waiting, stats.refused)
    load = _load("patchswarm_route", ["stream"], [whole], "POST requests that this router answered with 503")
    return generate_latest(_Families([*load, *host_traffic("patchswarm_route", [fleet] if fleet else [])]))


def render_format_metrics(
    stream: str, stats: Stats, fleet: FleetStatus | None, serving: Mapping[str, int], formats: Formats
) -> bytes:
    """Return the same load for each format, if the stream has any. `serving` is by format.

    The requests that wait for any host are divided among the formats, in proportion to their serving hosts.
    A format without any counts as having one, or its pool would never be started.
    """
    shares = {name: serving.get(name) or 1 for name in formats.live}
    pools = []
    for name, own in formats.known.items():
        labels = [stream, name, "true" if own.stream == stream else "false"]
        servers = [each for each in stats.servers if each.format == name]
        hosts = [each for each in fleet.hosts if each.format == name] if fleet else []
        queued = sum(each.queued for each in servers) + formats.waiting[name]
        queued += stats.queued * shares[name] / sum(shares.values()) if name in shares else 0
        pools.append(_Pool(labels, servers, hosts, serving.get(name, 0), queued, formats.refused[name]))
    refused = "Requests that demanded a format, and that this router refused for lack of a host"
    return generate_latest(
        _Families(_load("patchswarm_route_format", ["stream", "format", "main"], pools, refused) if pools else ())
    )


@dataclass(frozen=True, slots=True)
class _Pool:
    """The hosts of a stream or of one format, and the requests that have not reached them."""

    labels: list[str]
    servers: Sequence[ServerStats]
    hosts: Sequence[FleetHost]
    serving: int
    queued: float
    refused: int

    def values(self) -> tuple[float, ...]:
        up = [each for each in self.servers if each.is_up]
        waiting = sum(each.report.waiting for each in up if each.report)
        running = sum(each.report.running if each.report else each.requests + each.retries for each in up)
        busy = min(sum(map(_busy, up)) / max(self.serving, 1), 1)
        held = sum(each.held_at is not None for host in self.hosts if host.online for each in host.gateways)
        return max(round(self.queued, 3), 0), waiting, running, busy, held, self.refused


class _Families(Collector):
    def __init__(self, families: Iterable[Metric]) -> None:
        self._families = families

    def collect(self) -> Iterable[Metric]:
        return self._families


def _load(prefix: str, labels: list[str], pools: list[_Pool], refused: str) -> Iterator[Metric]:
    gauge, counter = GaugeMetricFamily, CounterMetricFamily
    families = [
        kind(f"{prefix}_{name}", text, labels=labels)
        for kind, name, text in (
            (gauge, "queued_requests", "Requests that wait in this router"),
            (gauge, "engine_waiting_requests", "Requests that wait in engines"),
            (gauge, "engine_running_requests", "Requests that engines are running"),
            (gauge, "busy_ratio", "Mean use of the serving engines, from 0 to 1"),
            (gauge, "held_hosts", "Engines that are held at a version, which no other metric counts"),
            (counter, "refused_requests", refused),
        )
    ]
    hosts = gauge(f"{prefix}_hosts", "Engines by state", labels=[*labels, "state"])
    for pool in pools:
        for family, value in zip(families, pool.values(), strict=True):
            family.add_metric(pool.labels, value)
        states = Counter(state for host in pool.hosts for state in _states(host))
        unavailable = max(states["started"] - pool.serving, 0)
        for state, count in ("serving", pool.serving), ("loading", states["loading"]), ("unavailable", unavailable):
            hosts.add_metric([*pool.labels, state], count)
    yield from (*families, hosts)


def _busy(server: ServerStats) -> float:
    """Return an engine's load from 0 to 1: 1 if requests wait, and otherwise its KV cache usage.

    The KV cache is the one limit that both engines report. Without a report, any request counts as a full load.
    """
    if server.report is None:
        return min(server.requests + server.retries, 1)
    return 1 if server.report.waiting else server.report.cache_percent / 100


def _states(host: FleetHost) -> list[str]:
    """Return "loading" or "started" for each of a host's engines that is not held.

    A host that has no gateway yet counts as loading while it fetches its first version.
    """
    if not host.online or host.role != "rollout":
        return []
    if not host.gateways:
        return ["loading"] if host.committed is None and host.source == "report" else []
    free = (each for each in host.gateways if each.held_at is None)
    is_loading = (each.restarting or "no weights confirmed yet" in each.problem for each in free)
    return ["loading" if each else "started" for each in is_loading]
