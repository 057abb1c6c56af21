"""Report on the head which version of a stream would survive the loss of machines."""

from __future__ import annotations

from collections.abc import Callable, Iterable

from prometheus_client.core import GaugeMetricFamily
from prometheus_client.metrics_core import Metric
from prometheus_client.registry import Collector

from ....protocol.chain.durability import MIRROR
from ...ipc.schemas import Durability
from ..net.view import View


def durability(view: View, stream: str) -> Durability | None:
    """Return the versions of a published stream that would survive a loss of machines, or None before the first."""
    if (latest := view.records.head_header(stream)) is None:
        return None
    holdings = view.holdings(stream)
    orders = holdings.newest_order(), holdings.newest_after_one_loss(), holdings.only(view.node, MIRROR).newest_order()
    now, one, hosts = (order[1] if order else None for order in orders)
    patches = () if now == latest.version else view.records.patches_to(stream, latest.digest)
    left = (view.patches[each.attempt].missing_bytes() for each in patches if view.fetch_cost(each) is not None)
    return Durability(available=now, after_one_loss=one, after_hosts_lost=hosts, awaited_bytes=min(left, default=None))


class DurabilityCollector(Collector):
    """Exports `durability` for the streams that `owns` selects."""

    def __init__(self, view: View, owns: Callable[[str], bool]) -> None:
        self._view = view
        self._owns = owns

    def collect(self) -> Iterable[Metric]:
        """Return the current values."""
        text = "Newest version that would survive a loss of machines; -1 for none"
        gauge = GaugeMetricFamily("patchswarm_durable_version", text, labels=["stream", "loss"])
        for stream in filter(self._owns, self._view.records.streams):
            if state := durability(self._view, stream):
                losses = {"none": state.available, "one_machine": state.after_one_loss, "hosts": state.after_hosts_lost}
                for loss, version in losses.items():
                    gauge.add_metric([stream, loss], -1 if version is None else version)
        return [gauge]
