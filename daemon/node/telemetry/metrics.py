"""Export Prometheus metrics. Counters and gauges are read at scrape time."""

from __future__ import annotations

import shutil
from collections.abc import Iterable, Mapping
from typing import Final

from prometheus_client import CollectorRegistry, Histogram, generate_latest
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, InfoMetricFamily
from prometheus_client.metrics_core import Metric
from prometheus_client.registry import Collector

from .... import __version__
from ..net.driver import SwarmDriver
from ..replica.replica import Replica
from .timeline import TimelineEvent

_BUCKETS_S: Final = (0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1, 2.5, 5, 10, 25, 50, 100, 250, 500, 1000)


class Metrics:
    """The metrics of one node, in a registry of their own: several nodes may live in one process."""

    def __init__(self, driver: SwarmDriver, replicas: Mapping[str, Replica]) -> None:
        self._driver = driver
        self._replicas = replicas
        self._registry = CollectorRegistry()
        self._stages = Histogram(
            "patchswarm_stage_seconds",
            "Seconds from the previous event in a version's timeline to this one",
            ["stream", "stage"],
            buckets=_BUCKETS_S,
            registry=self._registry,
        )
        self._registry.register(self)

    def observe(self, stream: str, moment: TimelineEvent, since_s: float) -> None:
        """Record the time between a version's event and its previous one. This is an `Observer` of `Timelines`."""
        if since_s > 0:
            self._stages.labels(stream, moment.value).observe(since_s)

    def add(self, collector: Collector) -> None:
        """Export another collector's metrics too."""
        self._registry.register(collector)

    def text(self) -> bytes:
        """Return all metrics in Prometheus's text format 0.0.4."""
        return generate_latest(self._registry)

    def describe(self) -> Iterable[Metric]:
        """Return no metrics, so that the registry does not call `collect` at registration."""
        return ()

    def collect(self) -> Iterable[Metric]:
        """Yield the current metrics for a scrape."""
        yield InfoMetricFamily("patchswarm", "This daemon", {"version": __version__})
        yield from self._traffic()
        yield from self._peers()
        yield from self._versions()
        yield from self._places()

    def _traffic(self) -> Iterable[Metric]:
        tally = self._driver.peers.stats
        for name, help_text, by_scope in (
            ("received", "Encrypted bytes fetched from peers", tally.received_bytes),
            ("sent", "Encrypted bytes sent to peers", tally.sent_bytes),
        ):
            counter = CounterMetricFamily(f"patchswarm_{name}_bytes", help_text, labels=["scope"])
            for scope, size in by_scope.items():
                counter.add_metric([scope], size)
            yield counter
        duplicates = self._driver.view.duplicate_bytes
        yield CounterMetricFamily("patchswarm_duplicate_bytes", "Duplicate bytes fetched", duplicates)
        failures = CounterMetricFamily(
            "patchswarm_chunk_failures", "Chunks that failed verification or could not be stored", labels=["why"]
        )
        failures.add_metric(["damaged"], tally.damaged_chunks)
        failures.add_metric(["no_room"], tally.unstored_chunks)
        yield failures

    def _peers(self) -> Iterable[Metric]:
        view = self._driver.view
        gauge = GaugeMetricFamily("patchswarm_peers", "Other nodes that this one knows", labels=["state"])
        connected = sum(1 for _ in view.connected())
        gauge.add_metric(["connected"], connected)
        gauge.add_metric(["known"], max(len(view.online()) - 1, connected))
        yield gauge

    def _versions(self) -> Iterable[Metric]:
        version = _gauge("version", "Newest committed version; 0 before the first")
        head = _gauge("head_version", "Newest announced version; 0 before the first")
        lag = _gauge("lag_versions", "Announced versions that are not committed here")
        lag_s = _gauge("lag_seconds", "Seconds since the oldest uncommitted version was announced")
        proven = _gauge("proven", "1 when the newest files were verified against their signed hashes")
        failed = _gauge("failed_timestamp_seconds", "When something last went wrong with the stream; 0 for never")
        for stream, replica in self._replicas.items():
            current = replica.newest() or replica.slots.overwritten()
            header = self._driver.view.records.head_header(stream)
            behind = self._driver.view.lag(stream, (current.epoch, current.version) if current else None)
            version.add_metric([stream], current.version if current else 0)
            head.add_metric([stream], header.version if header else 0)
            lag.add_metric([stream], behind.versions)
            lag_s.add_metric([stream], behind.seconds)
            is_proven = bool(current and current.proven)
            if replica.pending.steps and (files := replica.pending.base()):  # a pending version is never verified
                is_proven = files.proven and not files.withdrawn
            proven.add_metric([stream], float(is_proven))
            failed.add_metric([stream], replica.failures.last.at if replica.failures.last else 0)
        yield from (version, head, lag, lag_s, proven, failed)

    def _places(self) -> Iterable[Metric]:
        slots = GaugeMetricFamily("patchswarm_slots", "Slots by state", labels=["stream", "state"])
        leases = _gauge("leases", "Leases that hold slots")
        free = _gauge("disk_free_bytes", "Free bytes in the slot directory")
        pending = _gauge("pending_steps", "Pending steps: committed, but not yet applied to the files")
        for stream, replica in self._replicas.items():
            pending.add_metric([stream], len(replica.pending.steps))
            held = replica.slots.slots()
            for state, count in (
                ("committed", sum(not slot.twin and not slot.withdrawn for slot in held)),
                ("twin", sum(slot.twin for slot in held)),
                ("withdrawn", sum(slot.withdrawn for slot in held)),
            ):
                slots.add_metric([stream, state], count)
            leases.add_metric([stream], replica.slots.leases.count())
            free.add_metric([stream], shutil.disk_usage(replica.slots.directory).free)
        yield from (slots, leases, free, pending)


def _gauge(name: str, help_text: str) -> GaugeMetricFamily:
    return GaugeMetricFamily(f"patchswarm_{name}", help_text, labels=["stream"])
