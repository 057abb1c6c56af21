"""Balancing by load: real HAProxy with stand-in hosts, and the balancer's decisions over time."""

import asyncio
from dataclasses import replace
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest
from aiohttp import test_utils
from benchmarks.balance import Host, routed
from daemon.route.routers import require_haproxy
from local_fleet import free_port
from support.timing import MS, PATIENCE_S, until

from patchswarm.daemon.gateway.load import LoadReport
from patchswarm.daemon.route import balancer, steering
from patchswarm.daemon.route.balancer import FIRST_LIMIT, UNLIMITED, Balancer
from patchswarm.daemon.route.haproxy import ServerStats, Stats
from patchswarm.daemon.route.main import _Syncer


@pytest.fixture
def haproxy(monkeypatch):
    require_haproxy()
    monkeypatch.setattr("patchswarm.daemon.route.haproxy._CHECK", "check inter 50ms rise 1 fall 2")


def stalled(**settings):
    host = Host(**settings)
    host.released.clear()
    return host


def send(router, count, **options):
    return asyncio.gather(*(router.post(**options) for _ in range(count)))


async def step_until(router, condition):
    async def step():
        if not (is_met := condition()):
            await router.step()
        return is_met

    await until(step)


@pytest.mark.extended
@pytest.mark.usefixtures("haproxy")
@pytest.mark.parametrize("size_bytes", [100, 70_000])
async def test_a_burst_waits_in_the_router_for_the_host_that_is_free_first(size_bytes):
    fast, slow = stalled(slots=8), stalled(slots=8)
    async with routed([fast, slow]) as (router,):
        burst = send(router, 200, size_bytes=size_bytes)
        await until(lambda: fast.received + slow.received == 2 * FIRST_LIMIT)
        await step_until(router, lambda: router.steering.stats.waiting == 200 - 2 * FIRST_LIMIT)
        async with router.session.get("/models") as response:  # it does not wait behind them
            assert response.status == 200
        fast.released.set()
        await until(lambda: fast.received == 200 - FIRST_LIMIT)
        slow.released.set()
        assert (set(await burst), slow.received) == ({200}, FIRST_LIMIT)


@pytest.mark.extended
@pytest.mark.usefixtures("haproxy")
@pytest.mark.parametrize("rule", ["leastconn", "roundrobin"])
async def test_the_other_rules_let_no_request_wait(rule):
    hosts = stalled(slots=8), stalled(slots=8)
    async with routed(hosts, balance=rule) as (router,):
        burst = send(router, 140)
        await until(lambda: [each.received for each in hosts] == [70, 70])
        for each in hosts:
            each.released.set()
        assert set(await burst) == {200}


@pytest.mark.extended
@pytest.mark.usefixtures("haproxy")
async def test_queued_requests_are_shared_out_before_an_abort_and_end_when_no_host_is_left(monkeypatch):
    monkeypatch.setattr(steering, "_NOBODY_S", 200 * MS)
    monkeypatch.setattr(steering, "_OPEN_S", PATIENCE_S)
    hosts = stalled(slots=8), stalled(slots=8)
    async with routed(hosts) as (router,):
        first = send(router, 140)
        await until(lambda: sum(each.received for each in hosts) == 2 * FIRST_LIMIT)
        await step_until(router, lambda: router.steering.stats.waiting == 12)
        await router.steering.release(router.haproxy)
        await until(lambda: [each.received for each in hosts] == [70, 70])
        monkeypatch.setattr(steering, "_OPEN_S", 200 * MS)
        await router.steering.release(router.haproxy)
        await step_until(router, lambda: all(each.limit < 70 for each in router.steering.stats.servers))
        second = send(router, 5)
        await step_until(router, lambda: router.steering.stats.waiting == 5)
        router.workers = []
        await step_until(router, second.done)
        assert await second == [503] * 5
        await router.step()
        assert router.steering.stats.refused == 5
        for each in hosts:
            each.released.set()
        assert set(await first) == {200}


@pytest.mark.extended
@pytest.mark.usefixtures("haproxy")
async def test_a_host_that_fails_at_once_gets_no_more_than_its_share_and_then_rests(monkeypatch):
    monkeypatch.setattr(balancer, "_FIRST_REST_S", 600_000 * MS)
    monkeypatch.setattr(balancer, "_LAST_REST_S", 600_000 * MS)
    good, bad = stalled(), Host(status=500)
    async with routed([good, bad]) as (router,):
        await router.step()  # failures count from here
        first = send(router, 10)
        await step_until(router, lambda: [each.weight for each in router.steering.stats.servers].count(0))
        await until(lambda: good.received + bad.received == 10)
        failed, second = bad.received, send(router, 10)
        await until(lambda: good.received + bad.received == 20)
        good.released.set()
        assert (set(await second), (await first).count(500), bad.received) == ({200}, failed, failed)


@pytest.mark.extended
@pytest.mark.usefixtures("haproxy")
async def test_a_resting_host_takes_the_queue_when_it_is_the_last(monkeypatch):
    monkeypatch.setattr(balancer, "_FIRST_REST_S", 600_000 * MS)
    monkeypatch.setattr(balancer, "_LAST_REST_S", 600_000 * MS)
    monkeypatch.setattr("patchswarm.daemon.gateway.load._FAILURE_S", 0)
    full, resting = stalled(slots=8), Host(status=500)
    async with routed([full, resting]) as (router,):
        await router.step()  # failures count from here
        await router.haproxy.sync([resting.worker])
        assert await send(router, 3) == [500] * 3
        await router.haproxy.sync(router.workers)
        await step_until(router, lambda: [each.weight for each in router.steering.stats.servers].count(0))
        resting.status, requests = 200, send(router, FIRST_LIMIT + 5)
        await step_until(router, lambda: router.steering.stats.queued == 5)
        router.workers = [resting.worker]
        await step_until(router, lambda: resting.received == 3 + 5)
        full.released.set()
        assert set(await requests) == {200}


@pytest.mark.extended
@pytest.mark.usefixtures("haproxy")
async def test_a_request_reaches_the_one_host_that_takes_it_although_the_others_are_idle(monkeypatch):
    monkeypatch.setattr("patchswarm.daemon.gateway.load._FAILURE_S", 0)
    hosts = [stalled(), *(Host(status=503) for _ in range(7))]
    async with routed(hosts) as (router,):
        requests = send(router, 30)
        await until(lambda: hosts[0].received == 30 or requests.done())
        hosts[0].released.set()
        assert set(await requests) == {200}


@pytest.mark.usefixtures("haproxy")
async def test_a_call_that_neither_waits_nor_is_retried_avoids_a_host_that_is_down():
    async with routed([Host()], retry_buffer_bytes=16384) as (router,):
        dead = replace(router.workers[0], port=free_port())
        await router.haproxy.sync([*router.workers, dead], unproven=[dead])
        for _ in range(4):
            async with router.session.post("/tokenize", data=bytes(30_000)) as response:
                assert response.status == 200


@pytest.mark.extended
@pytest.mark.usefixtures("haproxy")
async def test_some_sessions_leave_an_overloaded_host_and_stay_away(monkeypatch):
    old, new = Host(slots=2), Host()
    sessions = [{"Trajectory": str(number)} for number in range(12)]

    async def places():
        found = []
        for headers in sessions:
            before = new.received
            await router.post(headers)
            found.append(new.received > before)
        return found

    async with routed([old, new], session_header="Trajectory", balance="leastconn") as (router,):
        await router.haproxy.sync([old.worker])
        assert not any(await places())
        await router.step()
        assert not any(await places())  # an idle host alone is no reason
        old.released.clear()
        running = asyncio.gather(*(router.post(each) for each in sessions))
        await until(lambda: old.requests == 12)
        monkeypatch.setattr(balancer, "_MOVE_EVERY_S", 0.0)
        router.steering._balancer._moves_due_s = 0.0
        await step_until(router, lambda: router.steering._balancer._leaving)
        turns = []
        for count, headers in enumerate(sessions, old.received + 1):
            turns.append(asyncio.create_task(router.post(headers)))
            await until(lambda count=count: old.received + new.received == count)
        await asyncio.gather(*turns[:3])
        old.released.set()  # these late answers must not bring the sessions back
        await asyncio.gather(running, *turns)
        assert await places() == [True] * 3 + [False] * 9
        ids = {each.name: each.id for each in router.steering.stats.servers}
        await router.haproxy.steer({}, {}, {ids[f"127.0.0.1:{new.worker.port}"]: 100})
        assert await places() == [True] * 3 + [False] * 9  # they have just moved


@pytest.mark.usefixtures("haproxy")
async def test_a_gateway_sees_the_session_of_a_custom_header():
    seen = []

    class Recording(Host):
        async def answer(self, request):
            seen.append((request.method, request.headers))
            return await super().answer(request)

    host = Recording()
    async with routed([host], session_header="Trajectory") as (router,):
        for headers in {"Trajectory": "a"}, {"Trajectory": "a"}, {"Trajectory": "b"}, {}:
            await router.post(headers)
    a, again, b, none = (headers.get("X-Patchswarm-Session") for method, headers in seen if method == "POST")
    assert (a == again, len({a, b, none}), none) == (True, 3, None)


async def test_only_calls_that_abort_empty_the_queue():
    syncer = _Syncer(Mock(socket=None), "qwen", Mock(me="", gateways=[]), None)
    syncer.router, syncer._steering = AsyncMock(), AsyncMock()
    syncer.extend(app := syncer.api.application())
    async with test_utils.TestClient(test_utils.TestServer(app)) as client:
        for path, body, releases in (
            ("/abort_request", {"rid": "a"}, 1),
            ("/pause", {}, 1),
            ("/pause_generation", {}, 1),
            ("/pause?mode=keep", {}, 0),
            ("/pause_generation", {"mode": "in_place"}, 0),
            ("/pause_generation", {"mode": "unknown"}, 0),
            ("/resume", {}, 0),
        ):
            syncer._steering.reset_mock()
            async with client.post(path, json=body) as response:
                assert (path, response.status, syncer._steering.release.await_count) == (path, 503, releases)


class Simulation:
    """Gives a balancer one new report of each server at a time, and applies its plans."""

    def __init__(self, servers):
        self.balancer, self.now_s, self.queued = Balancer(), 0.0, 0
        self.servers = [ServerStats(name=str(number), id=number, report=LoadReport(0)) for number in range(servers)]
        self.step()

    def set(self, number, running=None, waiting=0, others=0, **fields):
        server = replace(self.servers[number], **fields)
        if running is not None:
            report = LoadReport(int(self.now_s), server.requests + others, running, waiting)
            server = replace(server, report=report)
        self.servers[number] = server

    def step(self, seconds=1.0):
        self.now_s += seconds
        plan = self.balancer.plan(Stats(balance="load", servers=tuple(self.servers), queued=self.queued), self.now_s)
        for number, each in enumerate(self.servers):
            self.set(
                number, limit=plan.limits.get(each.name, each.limit), weight=plan.weights.get(each.name, each.weight)
            )
        return plan


@pytest.mark.parametrize(("slots", "sequences", "limit"), [(8, 1, 12), (1000, 1, 1250), (160, 8, 25)])
def test_a_limit_settles_a_little_above_what_the_engine_runs(slots, sequences, limit):
    fleet = Simulation(1)
    for _ in range(8):
        requests = fleet.servers[0].limit
        running = min(requests * sequences, slots)
        fleet.set(0, running, requests * sequences - running, requests=requests)
        fleet.step()
    assert fleet.servers[0].limit == limit


@pytest.mark.parametrize("reported", [0, 8])
def test_a_report_from_before_a_burst_raises_no_limit(reported):
    fleet = Simulation(1)
    fleet.set(0, requests=FIRST_LIMIT, report=LoadReport(1, reported, reported))
    fleet.step()
    assert fleet.servers[0].limit == FIRST_LIMIT


def test_requests_that_wait_in_the_gateway_for_a_version_do_not_keep_others_out():
    fleet = Simulation(1)
    for serial in 1, 2:
        fleet.set(0, requests=FIRST_LIMIT, report=LoadReport(serial))
        fleet.step()
    assert fleet.servers[0].limit == 2 * FIRST_LIMIT


def test_routers_share_an_engine_and_a_short_wait_lowers_no_limit():
    fleet = Simulation(1)
    for limit in (FIRST_LIMIT, 20):
        fleet.set(0, 32, 96, others=64, requests=64)
        fleet.step()
        assert fleet.servers[0].limit == limit


def test_nothing_queues_while_one_gateway_reports_no_load():
    fleet = Simulation(2)
    fleet.set(1, report=None)
    assert fleet.step().limits == {"0": UNLIMITED, "1": UNLIMITED}


def test_a_failing_host_rests_longer_each_time_and_is_tried_with_one_request():
    fleet = Simulation(2)
    fleet.queued = 100
    fleet.set(1, requests=FIRST_LIMIT)
    for rest_s in (1, 2, 4, 8, 16, 16):
        fleet.set(0, failed=fleet.servers[0].failed + 3)
        assert fleet.step().weights == {"0": 0}
        assert fleet.step(rest_s - 0.5).weights == {}
        assert (fleet.step(0.5).weights, fleet.servers[0].limit) == ({"0": 1}, 1)
    fleet.set(0, succeeded=1)
    assert fleet.step().limits == {"0": FIRST_LIMIT}


def test_bad_requests_take_at_most_half_of_the_hosts_out_and_none_once_all_fail():
    fleet = Simulation(5)
    for number in range(4):
        fleet.set(number, failed=100)
    assert list(fleet.step().weights.values()) == [0, 0]
    fleet.set(4, failed=100)
    assert list(fleet.step(0.1).weights.values()) == [1, 1]


def test_one_idle_host_draws_no_more_sessions_than_it_has_room_for():
    fleet = Simulation(1000)
    for number in range(1, 1000):
        fleet.set(number, 80, 20, requests=100)
    assert fleet.step().moves == {}  # it may be a moment's wait
    assert 0 < sum(fleet.step().moves.values()) <= 50
    fleet.set(0, 60, requests=60)
    assert set(fleet.step().moves.values()) == {0}


async def test_queued_requests_are_refused_once_no_gateway_has_been_up_or_expected_for_a_while(monkeypatch):
    monkeypatch.setattr(steering, "time", clock := SimpleNamespace(monotonic=lambda: 0))
    pilot, router, limit_s = steering.Steering(), AsyncMock(), steering._NOBODY_S

    async def refuses(now_s, *, queued=1, expects_tunnels=False):
        clock.monotonic, router.stats.return_value = lambda: now_s, Stats(balance="load", queued=queued)
        await pilot.step(router, expects_tunnels=expects_tunnels)
        return router.refuse_queued.await_args.kwargs["refuse"]

    assert [await refuses(limit_s), await refuses(limit_s + 0.5)] == [False, True]
    assert [await refuses(100, expects_tunnels=True), await refuses(100 + limit_s)] == [False, False]
    assert [await refuses(200, queued=0), await refuses(200 + limit_s), await refuses(300)] == [False, False, True]
