"""Export a fleet's load for an autoscaler, and each host's traffic, from what the router knows already."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator

from prometheus_client import generate_latest
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily
from prometheus_client.metrics_core import Metric
from prometheus_client.registry import Collector

from ..ipc.fleet import FleetHost, FleetStatus
from ..telemetry.host_traffic import host_traffic
from .haproxy import ServerStats, Stats


def render_metrics(stream: str, stats: Stats, fleet: FleetStatus | None, serving: int) -> bytes:
    """Return the metrics in Prometheus's text format. `serving` is the number of gateways that get requests."""
    return generate_latest(_FleetCollector(stream, stats, fleet, serving))


class _FleetCollector(Collector):
    def __init__(self, stream: str, stats: Stats, fleet: FleetStatus | None, serving: int) -> None:
        self._stream, self._stats, self._serving = stream, stats, serving
        self._fleets, self._hosts = ([fleet], fleet.hosts) if fleet else ([], [])

    def collect(self) -> Iterator[Metric]:
        stats, up = self._stats, [each for each in self._stats.servers if each.is_up]
        reports = [each.report for each in up if each.report]
        running = sum(each.report.running if each.report else each.requests + each.retries for each in up)
        busy = min(sum(map(_busy, up)) / max(self._serving, 1), 1)
        held = sum(each.held_at is not None for host in self._hosts if host.online for each in host.gateways)
        gauge, counter = GaugeMetricFamily, CounterMetricFamily
        for kind, name, text, value in (
            (gauge, "queued_requests", "Requests that wait in this router", stats.waiting),
            (gauge, "engine_waiting_requests", "Requests that wait in engines", sum(each.waiting for each in reports)),
            (gauge, "engine_running_requests", "Requests that engines are running", running),
            (gauge, "busy_ratio", "Mean use of the serving engines, from 0 to 1", busy),
            (gauge, "held_hosts", "Engines that are held at a version, which no other metric counts", held),
            (counter, "refused_requests", "POST requests that this router answered with 503", stats.refused),
        ):
            family = kind(f"patchswarm_route_{name}", text, labels=["stream"])
            family.add_metric([self._stream], value)
            yield family
        states = Counter(state for host in self._hosts for state in _states(host))
        unavailable = max(states["started"] - self._serving, 0)
        hosts = gauge("patchswarm_route_hosts", "Engines by state", labels=["stream", "state"])
        for state, count in ("serving", self._serving), ("loading", states["loading"]), ("unavailable", unavailable):
            hosts.add_metric([self._stream, state], count)
        yield hosts
        yield from host_traffic("patchswarm_route", self._fleets)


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
