"""Hosts as a fleet reports them, a selector that chooses among them, and the samples of metrics."""

from prometheus_client.parser import text_string_to_metric_families

from patchswarm.daemon.ipc.fleet import FleetGateway, FleetHost
from patchswarm.daemon.route.workers import WorkerSelector


def host(port, lag=0, *, ready=True, url="", source="report"):
    gateway = FleetGateway(url=url or f"http://127.0.0.1:{port}", ready=ready, serving=9 - lag, lag=lag)
    fields = {"name": "", "site": "", "role": "rollout", "online": True, "last_contact_s": 0}
    return FleetHost(node=str(port), source=source, gateways=[gateway] if source == "report" else [], **fields)


def selector(*, allowed=True, require_tls=False):
    return WorkerSelector("1", lambda _: allowed, max_lag=1, require_tls=require_tls)


def samples_of(text):
    return [sample for family in text_string_to_metric_families(text) for sample in family.samples]
