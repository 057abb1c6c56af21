import asyncio
from types import SimpleNamespace

import pytest
from daemon.route.reported import host, selector
from msgspec.structs import replace
from structlog.testing import capture_logs

from patchswarm.daemon.ipc.fleet import FleetStatus, Tunnels
from patchswarm.daemon.route import workers
from patchswarm.daemon.route.workers import WorkerSelector
from patchswarm.protocol.wire.reports import gateway_id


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


@pytest.fixture
def clock(monkeypatch):
    now = SimpleNamespace(s=0.0)
    monkeypatch.setattr(workers, "time", SimpleNamespace(monotonic=lambda: now.s))
    return now


async def settle(chooser, clock, *hosts, works=lambda _: True, tunnels=(), rounds=4):
    """Run rounds of one second, with a daemon that opens the wanted ports and an HAProxy that checks its servers."""
    fleet = FleetStatus(stream="s", epoch=1, latest=9, hosts=list(hosts))
    for _ in range(rounds):
        known = chooser.gateways
        opened = {each.id: 1000 + int(each.node) for each in known if each.wants_tunnel}
        up = {worker for each in known if each.listed for worker in each.paths if works(worker)}
        chosen = await chooser.select(fleet, Tunnels(connected=list(map(str, tunnels)), ports=opened), up)
        await asyncio.sleep(0)  # lookups run in the background
        clock.s += 1
    return {each.port for each in chosen if works(each)}


@pytest.mark.parametrize(
    ("round_trip_s", "is_direct", "warnings"), [(0.15, True, 1), (0.15, False, 0), (0.002, True, 0), (None, True, 0)]
)
async def test_far_gateways_that_are_dialed_directly_cause_one_warning(clock, round_trip_s, is_direct, warnings):
    hosts = [replace(host(each), round_trip_s=round_trip_s) for each in (2, 3)]
    with capture_logs() as logged:
        assert len(await settle(selector(allowed=is_direct), clock, *hosts, tunnels=[2, 3])) == 2
    assert sum("a distant gateway is dialed directly" in each["event"] for each in logged) == warnings


async def test_a_tunnel_is_used_only_while_the_gateways_own_address_fails(clock):
    chooser = selector()
    assert await settle(chooser, clock, host(2), tunnels=[2]) == {2}
    assert await settle(chooser, clock, host(2), tunnels=[2], works=lambda worker: worker.tunnel) == {1002}
    assert await settle(chooser, clock, host(2), tunnels=[2]) == {2}
    assert chooser.wanted_tunnels() == []


async def test_hosts_with_the_same_private_address_are_told_apart_by_their_tunnels(clock):
    hosts = [host(node, url="http://192.168.1.2:9000") for node in (2, 3)]
    assert await settle(selector(), clock, *hosts, tunnels=[2, 3]) == {1002, 1003}


async def test_a_tunnel_does_not_lift_the_demand_for_tls_or_for_a_valid_url(clock):
    hosts = host(2), host(3, url="https://a;b"), host(4, url="https://127.0.0.1")
    assert await settle(selector(allowed=False, require_tls=True), clock, *hosts, tunnels=[2, 3, 4]) == {1004}


async def test_a_fresh_gateway_that_is_unreachable_does_not_displace_the_others(clock):
    chooser = selector()
    assert await settle(chooser, clock, host(2), host(3, 5), works=lambda worker: worker.port == 3) == {3}
    assert chooser.reached() == [each.id for each in chooser.gateways if each.node == "3"]


async def test_a_gateway_outlives_its_daemon_but_not_its_checks_or_its_membership(clock):
    chooser, gone = selector(), [replace(host(node, ready=False), online=False) for node in (2, 3, 4)]
    await settle(chooser, clock, host(2), host(3), host(4), host(5))
    assert await settle(chooser, clock, *gone[:2], replace(host(5), gateways=[])) == {2, 3}
    await settle(chooser, clock, *gone[:2], works=lambda worker: worker.port == 2, rounds=65)
    assert await settle(chooser, clock, *gone) == {2}
    restarted = replace(host(2), gateways=[])
    assert await settle(chooser, clock, restarted, rounds=1) == {2}
    assert await settle(chooser, clock, restarted) == set()


def identifying(answers):
    """Return a selector that gets the first of `answers` when it asks who is at an address. It dials nothing."""

    async def identify(_worker):
        return answers[0]

    return WorkerSelector("1", lambda _: True, max_lag=1, require_tls=False, identify=identify)


def id_of(node, url):
    return gateway_id(bytes.fromhex(str(node).zfill(64)), url).hex()


@pytest.mark.parametrize("ip", ["192.168.1.2", "1.2.3.4"], ids=["private", "public"])
@pytest.mark.parametrize("stranger", ["ab" * 8, ""], ids=["with an ID", "without one"])
@pytest.mark.parametrize("sign", ["its host goes offline", "it fails a check"])
async def test_a_server_that_takes_over_an_address_is_dropped_although_it_passes_checks(clock, ip, stranger, sign):
    owner = host(2, url=f"http://{ip}:9000")
    answers = [id_of(2, owner.gateways[0].url)]
    chooser = identifying(answers)
    assert await settle(chooser, clock, owner) == {9000}
    answers.insert(0, stranger)
    if "check" in sign:
        await settle(chooser, clock, owner, works=lambda _: False, rounds=1)
        assert await settle(chooser, clock, owner, rounds=1) == set()
    else:
        owner = replace(owner, online=False)
    assert await settle(chooser, clock, owner, rounds=2) == set()
    answers.pop(0)
    assert await settle(chooser, clock, owner) == {9000}


@pytest.mark.parametrize("online", [True, False])
async def test_an_address_that_falls_silent_before_it_passed_a_check_must_be_identified_again(clock, online):
    owner = host(2, url="http://192.168.1.2:9000")
    answers = [id_of(2, owner.gateways[0].url)]
    chooser = identifying(answers)
    await settle(chooser, clock, owner, works=lambda _: False, rounds=1)
    answers.insert(0, None)
    await settle(chooser, clock, replace(owner, online=online), works=lambda _: False, rounds=3)
    answers[0] = "ab" * 8
    for _ in range(3):
        assert await settle(chooser, clock, replace(owner, online=online), rounds=1) == set()
    answers.pop(0)
    assert await settle(chooser, clock, owner) == {9000}


@pytest.mark.parametrize("was_ready", [True, False])
async def test_a_gateway_that_was_too_busy_to_give_its_id_is_asked_again_as_soon_as_it_works(clock, was_ready):
    url, answers = "http://192.168.1.2:9000", [None]
    chooser = identifying(answers)
    await settle(chooser, clock, host(2, url=url, ready=was_ready), rounds=2)
    answers[0] = id_of(2, url)
    await settle(chooser, clock, host(2, url=url), rounds=2)
    assert [each.was_identified for each in chooser.gateways] == [True]


@pytest.mark.parametrize("wildcard", ["0.0.0.0", "[::]"])
async def test_a_gateway_that_listens_on_a_wildcard_is_recognized_at_its_hosts_address(clock, wildcard):
    chooser = identifying([id_of(2, f"http://{wildcard}:9000")])
    assert await settle(chooser, clock, host(2, url="http://192.168.1.2:9000"), tunnels=[2]) == {9000}


async def test_restarting_gateways_are_listed_only_while_no_ready_one_works(clock):
    down = host(1, ready=False)
    restarting = replace(host(2), gateways=[replace(host(2, ready=False).gateways[0], serving=None, restarting=True)])
    chooser = selector()
    assert await ports(chooser, down, restarting, host(3, 5)) == {3}
    assert await ports(chooser, down, restarting) == {2}
    assert chooser.reached() == []
    await settle(chooser, clock, restarting, host(4), works=lambda worker: worker.port == 2)
    assert {each.worker.port for each in chooser.gateways if each.listed} == {2, 4}
    fleet = FleetStatus(stream="s", epoch=1, latest=9, hosts=[restarting])
    assert await chooser.select(fleet, admits=lambda *_: False) == set()
