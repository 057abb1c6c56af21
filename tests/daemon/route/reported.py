"""Hosts as a fleet reports them, and a selector that chooses among them."""

from patchswarm.daemon.client.fleet import FleetGateway, FleetHost
from patchswarm.daemon.route.workers import WorkerSelector


def host(port, lag=0, *, ready=True, url="", source="report"):
    gateway = FleetGateway(url=url or f"http://127.0.0.1:{port}", ready=ready, serving=9 - lag, lag=lag)
    fields = {"name": "", "site": "", "role": "rollout", "online": True, "last_contact_s": 0}
    return FleetHost(node=str(port), source=source, gateways=[gateway] if source == "report" else [], **fields)


def selector(*, allowed=True, require_tls=False):
    return WorkerSelector("1", lambda _: allowed, max_lag=1, require_tls=require_tls)
