"""Export each host's committed and served version, and its traffic, to Prometheus."""

from __future__ import annotations

from collections.abc import Callable, Iterable

from msgspec.structs import replace
from prometheus_client.core import GaugeMetricFamily
from prometheus_client.metrics_core import Metric
from prometheus_client.registry import Collector

from ...ipc.fleet import FleetHost, FleetStatus
from ...telemetry.host_traffic import host_traffic


class FleetCollector(Collector):
    """Collects the streams that `fleets()` returns. Offline hosts are counted but have no series of their own."""

    def __init__(self, fleets: Callable[[], Iterable[FleetStatus]]) -> None:
        self._fleets = fleets

    def collect(self) -> Iterable[Metric]:
        """Return the current values."""
        labels = ("host", "node", "site")
        counts = _gauge(
            "hosts", "Rollout hosts: online, offline (`departed`), committed or serving the latest", "state"
        )
        committed = _gauge("committed_version", "Version that a host has committed", *labels)
        serving = _gauge("serving_version", "Oldest version that a host's engines serve", *labels)
        contact = _gauge("last_contact_seconds", "Time since the last contact with a host", *labels)
        ready = _gauge("gateway_ready", "1 if a gateway is ready", *labels, "url")
        held = _gauge("held_version", "Version at which a host is held", *labels)
        by_format = _gauge("format_hosts", "Rollout hosts of one format, by the same states", "format", "state")
        newest = _gauge("format_version", "Latest version of a format that is not dropped", "format")
        fleets = list(self._fleets())
        for fleet in fleets:
            hosts = [host for host in fleet.hosts if host.role != "publisher" or host.gateways]
            online = [host for host in hosts if host.online]
            if online and all(host.source == "pending" for host in online):
                continue  # the first scrape only subscribes
            for state, count in _states(_by_node([each for each in hosts if not each.dropped])).items():
                counts.add_metric([fleet.stream, state], count)
            for own in fleet.formats:
                for state, count in _states([each for each in hosts if each.format == own.name]).items():
                    by_format.add_metric([fleet.stream, own.name, state], count)
                if not own.dropped:
                    newest.add_metric([fleet.stream, own.name], own.version)
            for host in _by_node(online):
                if host.source == "pending":  # its name is not known yet
                    continue
                values = [fleet.stream, host.name, host.node[:10], host.site]
                for gauge, value in (
                    (committed, host.committed),
                    (serving, host.serving) if host.held_at is None else (held, host.held_at),
                    (contact, host.last_contact_s),
                ):
                    if value is not None:
                        gauge.add_metric(values, value)
                for url, is_ready in {each.url: each.ready for each in host.gateways}.items():
                    ready.add_metric([*values, url], is_ready)
        formats = [each for each in (by_format, newest) if each.samples]
        return counts, committed, serving, contact, ready, held, *formats, *host_traffic("patchswarm_fleet", fleets)


def _states(hosts: list[FleetHost]) -> dict[str, int]:
    free = [host for host in hosts if host.online and host.held_at is None]
    lags = [{each.lag for each in host.gateways if each.held_at is None} for host in free]
    return {
        "online": len(free),
        "departed": sum(not host.online for host in hosts),
        "committed": sum(host.lag == 0 for host in free),
        "serving": lags.count({0}),
    }


def _by_node(hosts: list[FleetHost]) -> list[FleetHost]:
    """Return each node once. One with engines in several formats has its oldest version, and all of its gateways."""
    nodes: dict[str, FleetHost] = {}
    for host in sorted(hosts, key=lambda each: (each.held_at is not None, each.serving or 0, each.committed or 0)):
        first = nodes.get(host.node)
        nodes[host.node] = replace(first, gateways=[*first.gateways, *host.gateways]) if first else host
    return [nodes[each] for each in dict.fromkeys(host.node for host in hosts)]


def _gauge(name: str, help_text: str, *labels: str) -> GaugeMetricFamily:
    return GaugeMetricFamily(f"patchswarm_fleet_{name}", help_text, labels=["stream", *labels])
