"""Export the gateway's status to Prometheus. `/metrics` belongs to the engine, so these have a route of their own."""

from __future__ import annotations

from collections.abc import Iterator

from prometheus_client import generate_latest
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily
from prometheus_client.metrics_core import Metric
from prometheus_client.registry import Collector

from ...protocol.wire.manifest import Phase
from .status import Status


def render_metrics(status: Status) -> bytes:
    """Return the metrics in Prometheus's text format."""
    return generate_latest(_StatusCollector(status))


class _StatusCollector(Collector):
    def __init__(self, status: Status) -> None:
        self._status = status

    def collect(self) -> Iterator[Metric]:
        status, info = self._status, self._status.verification
        yield GaugeMetricFamily("patchswarm_gateway_ready", "1 if the gateway is ready", status.ready)
        streams = GaugeMetricFamily("patchswarm_gateway_stream_ready", "1 if the stream is ready", labels=["stream"])
        for each in status.streams:
            streams.add_metric([each.stream], not status.health({"stream": each.stream}))
        yield streams
        if status.turn:
            text = "1 while the engine serves an old version until it may restart"
            yield GaugeMetricFamily("patchswarm_gateway_restart_waiting", text, status.turn.phase is Phase.WAITING)
        if status.applied:
            yield GaugeMetricFamily(
                "patchswarm_gateway_version", "Version that the engine serves", status.applied.version
            )
        if info is None:
            return
        gauge, counter = GaugeMetricFamily, CounterMetricFamily
        for kind, name, text, value in (
            (gauge, "period_seconds", "Time within which every element is compared; 0 if off", info.period_s),
            (gauge, "completed_timestamp_seconds", "When a pass last completed; 0 if none has", info.completed_at or 0),
            (gauge, "duration_seconds", "Duration of that pass", info.duration_s),
            (gauge, "elements", "Elements that it compared, on all ranks", info.elements),
            (gauge, "unchecked_tensors", "Most tensors that it could not compare on one rank", info.unchecked),
            (counter, "passes", "Completed passes", info.passes),
            (counter, "mismatches", "Passes that found a difference", info.mismatches),
        ):
            yield kind(f"patchswarm_gateway_verify_{name}", text, value)
