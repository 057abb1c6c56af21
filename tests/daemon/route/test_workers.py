import pytest

from patchswarm.daemon.client.fleet import FleetGateway, FleetHost, FleetStatus
from patchswarm.daemon.route.workers import WorkerSelector


def host(port, lag=0, *, ready=True, url="", source="report"):
    gateway = FleetGateway(url=url or f"http://127.0.0.1:{port}", ready=ready, serving=9 - lag, lag=lag)
    fields = {"name": "", "site": "", "role": "rollout", "online": True, "last_contact_s": 0}
    return FleetHost(node=str(port), source=source, gateways=[gateway] if source == "report" else [], **fields)


def selector(*, allowed=True, require_tls=False):
    return WorkerSelector("1", lambda _: allowed, max_lag=1, require_tls=require_tls)


async def ports(chooser, *hosts):
    return {each.port for each in await chooser.select(FleetStatus(stream="s", epoch=1, latest=9, hosts=list(hosts)))}


async def test_freshness_is_relative_to_the_freshest_ready_gateway():
    assert await ports(selector(), host(1, 0, ready=False), host(2, 3), host(3, 4), host(4, 5)) == {2, 3}


async def test_a_host_keeps_its_place_while_its_report_is_pending():
    chooser = selector()
    await ports(chooser, host(1), host(2))
    assert await ports(chooser, host(1, source="pending"), host(2, source="record")) == {1}


@pytest.mark.parametrize(
    "url", ["http://127.0.0.1;x", "http://127.0.0.1:99999", "http://127.0.0.1:2/v1", "127.0.0.1\n"]
)
async def test_a_malformed_address_does_not_affect_the_others(url):
    assert await ports(selector(), host(2, url=url), host(3, 5)) == {3}


async def test_other_hosts_loopback_and_plain_http_can_be_excluded():
    assert await ports(selector(allowed=False), host(1), host(2)) == {1}
    assert await ports(selector(require_tls=True), host(1), host(2, url="https://127.0.0.1")) == {443}
