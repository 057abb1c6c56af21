"""Export each host's round trip and rollout bytes to Prometheus, on the publishing node and on routers."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Final

from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily
from prometheus_client.metrics_core import Metric

from ..ipc.fleet import FleetStatus

_METRICS: Final = (
    (GaugeMetricFamily, "round_trip_seconds", "round_trip_s", "Round trip between a host and its router"),
    (CounterMetricFamily, "rollout_received_bytes", "rollout_received_bytes", "Requests that a host has received"),
    (CounterMetricFamily, "rollout_sent_bytes", "rollout_sent_bytes", "Responses that a host has sent"),
    (CounterMetricFamily, "tunnel_received_bytes", "tunnel_received_bytes", "Tunnels to a host, after compression"),
    (CounterMetricFamily, "tunnel_sent_bytes", "tunnel_sent_bytes", "Tunnels from a host, after compression"),
)


def host_traffic(prefix: str, fleets: Sequence[FleetStatus]) -> Iterator[Metric]:
    """Yield metrics whose names begin with `prefix`. Offline hosts and unknown values have no series."""
    for kind, name, field, text in _METRICS:
        family = kind(f"{prefix}_{name}", text, labels=["stream", "host", "node", "site"])
        for fleet in fleets:
            for host in {each.node: each for each in fleet.hosts}.values():  # one may serve several formats
                if host.online and (value := getattr(host, field)) is not None:
                    family.add_metric([fleet.stream, host.name, host.node[:10], host.site], value)
        yield family
