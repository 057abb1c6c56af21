"""One router for all formats of a stream: real HAProxy with stand-in hosts, and then with real daemons and gateways."""

import asyncio
import gzip
import json
import subprocess
from dataclasses import replace
from functools import partial
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from daemon.gateway.drivers.contract_engine import write_weights
from daemon.route.mixed_hosts import mixed_fleet
from daemon.route.reported import samples_of
from daemon.route.routers import api_of, complete, router_of
from daemon.route.storing_fleet import StoringEngine, respond
from msgspec import structs
from support.released import SIXTH, released_command
from support.timing import MS, PATIENCE_S, until

import patchswarm
from daemon.gateway import host
from daemon.route import reported
from patchswarm import AsyncClient, FleetStatus, RolloutError
from patchswarm.daemon.gateway.constraint import Constraint
from patchswarm.daemon.gateway.load import LoadReport
from patchswarm.daemon.ipc.schemas import StreamFormat
from patchswarm.daemon.route import balancer, fan_out, formats, haproxy, holds, main
from patchswarm.daemon.route.config import BODY_HEADER, DEMAND_HEADER, METRICS_PATH, PREFER_HEADER
from patchswarm.daemon.route.haproxy import ServerStats, Stats
from patchswarm.daemon.route.metrics import render_format_metrics
from patchswarm.daemon.route.workers import Worker
from patchswarm.protocol.gossip.formats import tags_of
from patchswarm.protocol.wire.manifest import Format

pytestmark = pytest.mark.filterwarnings("ignore:Sending a large body directly")
SIZES = (1, 200_000, 4_000_000)
"""For the endpoint's buffer, for the retry buffer, and for neither."""
FP8 = {PREFER_HEADER: "FP8"}


@pytest.fixture(autouse=True)
def _quick(monkeypatch):
    monkeypatch.setattr(main, "SYNC_S", 50 * MS)
    monkeypatch.setattr(formats, "_POLL_S", 100 * MS)


async def metrics(fleet, name):
    async with fleet.session.get(METRICS_PATH) as response:
        samples = samples_of(await response.text())
    own = (each for each in samples if each.name == f"patchswarm_route_{name}")
    return {each.labels.get("format"): each.value for each in own if each.labels.get("state", "serving") == "serving"}


@pytest.mark.extended
@pytest.mark.parametrize("own", [False, True])
async def test_a_demand_reaches_one_host_in_a_hundred_and_no_other(root, own):
    async with mixed_fleet({"bf16": 98, "fp8": 1, "int4": 1}, printed_in=root if own else None) as fleet:
        assert await fleet.formats({DEMAND_HEADER: "FP8"}, SIZES) == {"fp8"}
        assert fleet.asked == 0
        assert await fleet.formats(None, SIZES, formats=["fp8"]) == {"fp8"}
        assert await fleet.formats({PREFER_HEADER: "bf16"}, SIZES, formats=["int4"]) == {"int4"}
        assert await fleet.formats({DEMAND_HEADER: "fp8, int4"}, SIZES * 8) == {"fp8", "int4"}
        assert await fleet.formats({DEMAND_HEADER: "int4, fp8"} | FP8, SIZES * 2) == {"fp8"}
        packed = gzip.compress(json.dumps({"weight_version": {"formats": ["fp8"]}}).encode())
        async with fleet.session.post("/generate", data=packed, headers={"Content-Encoding": "gzip"}) as response:
            assert response.status == 200
        assert sum(each.received for each in fleet.of("bf16")) == 0


@pytest.mark.extended
async def test_a_demand_that_cannot_be_met_waits_and_is_refused_and_a_wrong_name_gets_the_right_ones():
    async with mixed_fleet({"bf16": 1, "fp8": 1}) as fleet:
        (fp8,) = fleet.of("fp8")
        fp8.is_listed = False
        await fleet.using(1)
        for size in SIZES:
            for ask in partial(fleet.post, {DEMAND_HEADER: "fp4"}), partial(fleet.post, None, formats=["fp4", "bf16"]):
                wrong = await ask(size)
                assert (wrong.status, "name one of bf16, fp8" in wrong.body["error"]["message"]) == (400, True)
            for ask in partial(fleet.post, {DEMAND_HEADER: "fp8"}), partial(fleet.post, None, formats=["fp8"]):
                refused = await ask(size)
                assert (refused.status, refused.body["error"]["type"]) == (503, "FormatUnavailable")
                assert "Retry-After" in refused.headers
        assert await metrics(fleet, "format_refused_requests_total") == {"bf16": 0, "fp8": 6}
        began_s = asyncio.get_running_loop().time()
        assert (await fleet.post(formats=["fp8"], wait_s=0.3)).status == 503
        assert asyncio.get_running_loop().time() - began_s >= 0.3
        waiting = asyncio.gather(*(fleet.post(None, size, formats=["fp8"], wait_s=600) for size in SIZES))

        async def are_counted():
            return await metrics(fleet, "format_queued_requests") == {"bf16": 0, "fp8": 3}

        await until(are_counted)
        fp8.is_listed = True
        assert {each.host for each in await waiting} == {fp8}
        fleet.dropped.add("fp8")
        await fleet.using(1)
        assert "fp8 was dropped after version 1" in (await fleet.post(formats=["fp8"])).body["error"]["message"]
        assert fleet.of("bf16")[0].received == 0
        assert await fleet.formats(FP8, SIZES) == {"bf16"}


@pytest.mark.extended
@pytest.mark.parametrize("balance", ["load", "roundrobin"])
async def test_ordinary_requests_wishes_and_sessions_stay_on_the_fast_path(balance):
    async with mixed_fleet({"bf16": 3, "fp8": 3}, balance=balance) as fleet:
        assert await fleet.formats(None, SIZES[:2] * 6) == {"bf16", "fp8"}
        assert await fleet.formats({PREFER_HEADER: "unknown"}) == {"bf16", "fp8"}
        assert {(await fleet.post(FP8, size)).host for size in SIZES[:2] * 25} == set(fleet.of("fp8"))
        for home, (session, *_) in (await fleet.sessions("fp8", 4)).items():
            for size in SIZES:
                for more in {}, FP8, {DEMAND_HEADER: "bf16,fp8"}:
                    assert (await fleet.post(session | more, size)).host is home
                assert (await fleet.post(session, size, formats=["fp8"])).host is home
        assert fleet.asked == 0
        assert await fleet.formats(session, SIZES, formats=["bf16"]) == {"bf16"}
        assert await fleet.formats(session) == {"bf16"}
        assert await fleet.formats(session | FP8) == {"fp8"}


@pytest.mark.extended
async def test_large_bodies_are_read_only_while_they_may_hide_a_demand(monkeypatch):
    monkeypatch.setattr(formats, "_FIRST_BODIES", 2)
    async with mixed_fleet({"bf16": 2, "fp8": 1}) as fleet:
        ((session,),) = (await fleet.sessions("fp8", 1)).values()
        await fleet.formats(None, SIZES[-1:] * 2)
        await fleet.using(3)
        await fleet.formats(None, SIZES[-1:] * 2)
        assert fleet.asked == 2
        missed = await fleet.post(session, SIZES[-1], formats=["bf16"])
        assert (missed.status, missed.body["error"]["type"]) == (503, "WrongFormat")
        assert await fleet.formats(session, SIZES[-1:], formats=["bf16"]) == {"bf16"}
        assert await fleet.formats(None, SIZES[-1:] * 4, formats=["fp8"]) == {"fp8"}


@pytest.mark.extended
async def test_a_clients_demands_leave_the_large_bodies_of_others_on_the_fast_path(monkeypatch):
    monkeypatch.setattr(formats, "_FIRST_BODIES", 1)
    async with mixed_fleet({"bf16": 2, "fp8": 1}) as fleet:
        ((session,),) = (await fleet.sessions("fp8", 1)).values()
        for number, size in enumerate(reversed(SIZES), 2):
            async with fleet.client_at(f"127.0.0.{number}"):
                assert BODY_HEADER not in (await fleet.post(None, size, formats=["fp8"])).headers
                await fleet.using(3)
                assert await fleet.formats(None, SIZES[-1:] * 3, formats=["fp8"]) == {"fp8"}
                asked = fleet.asked
                assert await fleet.formats(session, SIZES[-1:], formats=["fp8"]) == {"fp8"}
                assert (await fleet.post(session, SIZES[-1], formats=["typo"])).status == 503
                for headers in None, session:
                    async with fleet.client_at("127.0.0.1"):
                        await fleet.formats(headers, SIZES[-1:])
                assert fleet.asked == asked
                assert (await fleet.post(session, SIZES[-1], formats=["typo"])).status == 400


@pytest.mark.extended
@pytest.mark.parametrize("fault", ["dies", "refuses", "lags", "falls behind", "leaves", "changes its format"])
async def test_a_session_stays_on_its_format_without_its_host_and_leaves_with_the_last(fault):
    async def strike(hosts):
        if fault in {"lags", "falls behind"}:
            fleet.versions = dict.fromkeys(fleet.versions, fleet.versions["bf16"] + (1 if fault == "lags" else 2))
            for each in set(sound) - set(hosts):
                each.version = fleet.versions["bf16"]
            await fleet.syncer.sync()
        for each in hosts:
            sound.remove(each)
            each.status, each.is_listed = (
                503 if fault == "refuses" else 200,
                fault not in {"leaves", "changes its format"},
            )
            await (each.kill() if fault == "dies" else asyncio.sleep(0))
        if fault in {"falls behind", "leaves", "changes its format"}:
            await fleet.using(len(sound))
        if fault == "changes its format":
            await until(lambda: has_servers(len(sound)))
            for each in hosts:
                each.format, each.is_listed = "bf16", True
            sound.extend(hosts)
            await fleet.using(len(sound))

    async def has_servers(count):
        return len(await fleet.haproxy.servers()) == count

    async def turns():
        answers = await asyncio.gather(*(fleet.post(each, min_version=fleet.versions["bf16"]) for each in sessions))
        assert {each.status for each in answers} == {200}
        return {each.host.format for each in answers}

    async with mixed_fleet({"bf16": 12, "fp8": 2}) as fleet:
        sound, homes = list(fleet.hosts), await fleet.sessions("fp8", 24)
        sessions, (first, last) = [each for own in homes.values() for each in own], fleet.of("fp8")
        await strike([first])
        assert await turns() == await turns() == {"fp8"}
        assert await fleet.formats(FP8, min_version=last.version) == {"fp8"}
        await strike([last])
        assert await turns() == {"bf16"}
        assert await fleet.formats(FP8, (1,), min_version=fleet.versions["bf16"]) == {"bf16"}


@pytest.mark.extended
async def test_a_session_waits_for_a_version_that_its_format_is_loading():
    async with mixed_fleet({"bf16": 2, "fp8": 1}) as fleet:
        ((fp8, (session,)),) = (await fleet.sessions("fp8", 1)).items()
        fleet.versions = {"bf16": 2, "fp8": 2}
        for each in fleet.of("bf16"):
            each.version = 2
        await fleet.using(3)
        turn = asyncio.create_task(fleet.post(session, min_version=2, wait_s=2000 * MS))
        await until(lambda: fleet.asked)
        fp8.version = 2
        assert (await turn).host is fp8


@pytest.mark.extended
async def test_the_sessions_of_an_overloaded_host_move_within_their_format(monkeypatch):
    monkeypatch.setattr(balancer, "_MOVE_EVERY_S", 100 * MS)
    async with mixed_fleet({"bf16": 6, "fp8": 2}) as fleet:
        busy, sessions = max((await fleet.sessions("fp8", 24)).items(), key=lambda each: len(each[1]))
        busy.released.clear()
        running = asyncio.gather(*(fleet.post(each) for each in sessions))
        await until(lambda: any(fleet.syncer._steering.plan.moves.values()))
        await fleet.using(8)
        (idle,) = set(fleet.of("fp8")) - {busy}
        before, later = idle.received, asyncio.gather(*(fleet.post(each) for each in sessions))
        await until(lambda: idle.received > before)
        busy.released.set()
        assert {each.host for each in await running + await later} == {busy, idle}
        assert fleet.asked == 0


@pytest.mark.extended
@pytest.mark.parametrize("trouble", ["lacks the number", "refuses", "dies"])
async def test_one_host_serves_while_the_format_of_all_others_is_in_trouble(trouble):
    async with mixed_fleet({"bf16": 40, "fp8": 1}) as fleet:
        fleet.versions["fp8"] = fleet.of("fp8")[0].version = 2
        await fleet.using(41)
        for each in fleet.of("bf16"):
            each.status = 503 if trouble == "refuses" else 200
            await (each.kill() if trouble == "dies" else asyncio.sleep(0))
        least = 2 if trouble == "lacks the number" else 1
        answers = await asyncio.gather(*(fleet.post(min_version=least) for _ in range(20)))
        assert {(each.status, each.host) for each in answers} == {(200, *fleet.of("fp8"))}


@pytest.mark.extended
async def test_requests_and_sessions_leave_a_format_whose_engines_all_fail(monkeypatch):
    monkeypatch.setattr(balancer, "_FIRST_REST_S", 600)
    monkeypatch.setattr(balancer, "_LAST_REST_S", 600)
    async with mixed_fleet({"bf16": 1, "fp8": 3}) as fleet:
        sessions = [each for own in (await fleet.sessions("fp8", 3)).values() for each in own]
        for each in fleet.of("fp8"):
            each.status = 500

        async def is_left_out():
            await fleet.post()
            return fleet.syncer._formats.failing

        await until(is_left_out)
        await fleet.using(4)
        for headers in None, FP8, *sessions:
            assert await fleet.formats(headers) == {"bf16"}
        assert (await fleet.post({DEMAND_HEADER: "fp8"})).status == 500


@pytest.mark.extended
async def test_a_gateway_of_an_earlier_release_serves_sessions_among_formats():
    async with mixed_fleet({"bf16": 1, "fp8": 1}) as fleet:
        fleet.of("bf16")[0].is_old = True
        ((session,),) = (await fleet.sessions("bf16", 1)).values()
        assert await fleet.formats(session) == {"bf16"}
        assert fleet.of("bf16")[0].received == 1 + 1 + 8
        assert (await fleet.post({DEMAND_HEADER: "bf16"})).status == 400


@pytest.mark.extended
async def test_sessions_are_served_at_once_by_hosts_whose_version_is_from_before_the_formats():
    async with mixed_fleet({"bf16": 1, "fp8": 1}) as fleet:
        ((bf16, (session,)),) = (await fleet.sessions("bf16", 1)).items()
        bf16.predates_formats, bf16.received = True, 0
        assert await fleet.formats(session) == {"bf16"}
        assert bf16.received == 1 + 8


async def test_waiting_demands_share_one_look_at_the_hosts():
    usable = Mock(return_value=[])
    known = formats.Formats("s", usable)
    known.known = {"a": StreamFormat(name="a", stream="s", version=1)}
    wants = formats.Wants(Constraint(formats=("a",), wait_s=600))
    waiting = asyncio.gather(*(known.choose(wants, 0, 1) for _ in range(100)))
    await until(lambda: known.waiting["a"] == 100)
    usable.return_value = [SimpleNamespace(format="a", listed=True, serving=(1, 1), newest=(1, 1))]
    known.refresh()
    assert (await waiting, usable.call_count) == (["a"] * 100, 2)


@pytest.mark.slow
@pytest.mark.parametrize("counts", [{"": 2}, {"bf16": 2, "fp8": 1}])
async def test_a_released_configuration_serves_and_never_ignores_a_demand(root, monkeypatch, counts):
    def render(config, socket):
        line = ("route", "--stream", "qwen", "--haproxy-socket", socket, "--listen", f"127.0.0.1:{config.listen[1]}")
        return subprocess.check_output([*released_command(SIXTH), *line, "--print-config"], text=True)

    monkeypatch.setattr(haproxy.RouterConfig, "render", render)
    async with mixed_fleet(counts, printed_in=root) as fleet:
        assert await fleet.formats(None, SIZES * 2) == set(counts)
        for size in SIZES:
            answer = await fleet.post(None, size, formats=["fp8"])
            assert answer.host.format == "fp8" if answer.host else answer.body["error"]["type"] == "WrongFormat"
        assert len(fleet.syncer._failures) == len(counts) - 1, "it warns only if there are formats"


@pytest.mark.extended
async def test_the_formats_metrics_add_up_to_the_streams():
    async with mixed_fleet({"bf16": 1, "fp8": 2}) as fleet:
        for each in fleet.hosts:
            each.released.clear()
        fleet.syncer._steering._balancer.plan = lambda stats, *_: balancer.BalancePlan(
            limits={each.name: 2 for each in stats.servers}
        )
        await fleet.using(3)
        requests = [asyncio.create_task(fleet.post()) for _ in range(6 + 9)]
        await until(lambda: fleet.syncer._steering.stats.queued == 9)
        requests += [asyncio.create_task(fleet.post({DEMAND_HEADER: "bf16"})) for _ in range(5)]

        async def is_counted():
            return await metrics(fleet, "format_engine_running_requests") == {"bf16": 2, "fp8": 4}

        await until(is_counted)
        await until(lambda: fleet.syncer._steering.stats.waiting == 14)
        assert await metrics(fleet, "format_queued_requests") == {"bf16": 3 + 5, "fp8": 6}
        assert await metrics(fleet, "queued_requests") == {None: 14}
        assert await metrics(fleet, "format_hosts") == {"bf16": 1, "fp8": 2}
        for each in fleet.hosts:
            each.released.set()
        assert {each.status for each in await asyncio.gather(*requests)} == {200}


def test_a_format_without_hosts_has_a_share_of_the_queue_and_the_first_is_marked():
    known = formats.Formats("s", list)
    known.known = {name: StreamFormat(name=name, stream=own, version=1) for name, own in (("a", "s"), ("b", "s.b"))}
    samples = samples_of(render_format_metrics("s", Stats(queued=8), None, {"a": 3}, known).decode())
    queued = (each for each in samples if each.name == "patchswarm_route_format_queued_requests")
    assert [(each.labels["main"], each.value) for each in queued] == [("true", 6), ("false", 2)]


def test_no_session_moves_for_an_idle_host_of_another_format():
    loads = ("bf16", 0), ("fp8", 40), ("fp8", 40)
    servers = [
        ServerStats(name=str(number), id=number, format=name, requests=count, report=LoadReport(1, count, count, 0))
        for number, (name, count) in enumerate(loads)
    ]
    for own, moved in (servers, set()), ([replace(each, format="") for each in servers], {1, 2}):
        planner, stats = balancer.Balancer(), Stats(balance="load", servers=tuple(own))
        planner.plan(stats, 0)
        assert planner.plan(stats, 5).moves.keys() == moved


def test_a_format_that_is_loading_a_version_rests_but_keeps_its_sessions():
    for loading, failing in ((), {"fp8"}), ({"fp8"}, set()):
        planner = balancer.Balancer()
        for second in range(12):
            good = ServerStats(name="good", id=1, format="bf16", succeeded=second)
            bad = [ServerStats(name=str(number), id=number, format="fp8", failed=9 * second) for number in (2, 3, 4)]
            plan = planner.plan(Stats(balance="load", servers=(good, *bad)), second, loading)
        assert (plan.weights, plan.failing) == (dict.fromkeys("234", 0), failing)
        assert plan.avoided == ({2, 3, 4} if failing else set())


async def test_a_format_keeps_its_hosts_above_the_floor_when_it_begins_another_epoch():
    listed = [StreamFormat(name="fp8", stream="s.fp8", version=10)]
    hosts = [structs.replace(reported.host(1), format="fp8", epoch=2)]
    fleet, selector = FleetStatus(stream="s", epoch=3, latest=10, hosts=hosts, formats=listed), reported.selector()
    assert await selector.select(fleet, admits=lambda _, serving: serving >= (3, 9))
    assert not await selector.select(fleet, admits=lambda _, serving: serving >= (3, 10))


@pytest.mark.extended
async def test_an_update_call_compares_numbers_and_outwaits_no_format_that_lacks_its_version(monkeypatch):
    monkeypatch.setattr(fan_out, "STRAGGLER_S", 100 * MS)
    answers = {"new": {"stream": "qwen", "epoch": 1, "version": 5}, "dropped": {"stream": "qwen", "version": 2}}

    async def send(target, *_):
        if target.node not in answers:
            await asyncio.Event().wait()
        return fan_out.Reply(200, "application/json", json.dumps(answers[target.node]).encode())

    target = partial(fan_out.Target, Worker("http://a", "a", "127.0.0.1", 1, tls=False))
    targets = {name: target(listed=True, serving=(3, 4), node=name, newest=(3, 4)) for name in "abc"}
    targets["new"] = target(listed=True, serving=(3, 4), node="new", newest=(3, 5))
    targets["dropped"] = target(listed=False, serving=(3, 2), node="dropped", newest=(3, 2), dropped=True)
    monkeypatch.setattr(fan_out.FanOut, "_exchange", lambda *_: asyncio.sleep(0))
    async with api_of(lambda: targets) as router:
        router.api.fan_out.send = send
        assert (await router.ask("/update_weights_from_disk", {"model_path": "step_5"})).status == 200
        assert [router.api.admits("a", (3, version)) for version in (4, 5)] == [False, True]


@pytest.fixture
async def run(head, root, monkeypatch):
    """A head with step 1 in two formats, and its router."""
    monkeypatch.setattr(holds, "GOSSIP_S", 0)
    monkeypatch.setattr(holds, "ARRIVAL_S", 0)
    streams, client = {"bf16": "qwen", "fp8": "qwen.fp8"}, await head.enter(AsyncClient(head.config.local.socket))

    async def publish(step, names=tuple(streams), only=None):
        for name in only or names:
            own = Format(name, name != "bf16", step.to_bytes(8, "big"), tags_of(names))
            weights = write_weights(root / f"{name}{step}", step)
            await head.publish(streams[name], weights, format=own, label=f"step_{step}")

    async def join(name, node=head, **adapters):
        engine = await head.enter(StoringEngine())
        settings = {"engine": "vllm", "engine_url": engine.url, "watch_s": 500 * MS, "wait_on_update_calls": True}
        gateway = await head.enter(
            host.gateway(node.config.local.socket, stream=streams[name], adapters=adapters, **settings)
        )
        gateway.engine = engine
        return gateway

    async def served(headers=None, sizes=(1,) * 6, **fields):
        answers = [await complete(router, headers, prompt="x" * size, **fields) for size in sizes]
        assert [each.body for each in answers if each.status != 200] == []
        return {(each.json()["weight_format"], each.json()["weight_version_start"]) for each in answers}

    async def using(count, version):
        await router.using(count)
        await client.wait_fleet("qwen", version, timeout_s=PATIENCE_S)
        await router.syncer._steer(router.haproxy, 0)

    await publish(1)
    router = await head.enter(router_of(head))
    return SimpleNamespace(router=router, publish=publish, join=join, served=served, using=using)


@pytest.mark.slow
async def test_an_adapter_is_served_in_the_format_that_a_request_asks_for(run, head, root):
    await head.publish("a", write_weights(root / "a1", 1))
    gateways = [await run.join(name, a="a") for name in ("bf16", "fp8", "fp8", "fp8")]
    await run.using(4, 1)
    for each in gateways:
        await each.until(lambda status: status.ready)
    for each in gateways[1:3]:
        each.engine.adapter_room, each.engine.refused = 2, {"a"}
    await head.publish("a", write_weights(root / "a2", 2))
    await until(lambda: [each.status.streams[-1].applied.version for each in gateways[::3]] == [2, 2])
    wanted = {"model": "a", "weight_version": {"min_version": 2, "wait_s": 1}}
    assert await run.served(FP8, **wanted) == {("fp8", 2)}
    assert await run.served({DEMAND_HEADER: "bf16"}, **wanted) == {("bf16", 2)}
    held = await asyncio.to_thread(patchswarm.hold, run.router.url, gateways[3].url, 2, stream="a")
    assert await run.served(held.headers, model="a") == {("fp8", 2)}
    assert await run.served(FP8, **wanted) == {("bf16", 2)}


@pytest.mark.slow
async def test_real_gateways_of_two_formats_share_one_router(run, head):
    router, publish, served = run.router, run.publish, run.served
    bf16, near, far = await run.join("bf16"), await run.join("fp8"), await run.join("fp8", await head.add())
    hold, release = (partial(asyncio.to_thread, each, router.url) for each in (patchswarm.hold, patchswarm.release))
    await run.using(3, 1)
    assert await served() == {("bf16", 1), ("fp8", 1)}
    assert await served(None, (1, 1_500_000), weight_version={"formats": ["bf16"]}) == {("bf16", 1)}
    began = await respond(router, headers=FP8)
    assert (await respond(router, began, headers={PREFER_HEADER: "bf16"}))["host"] == began["host"] != bf16.engine.port

    assert (await router.ask("/pause?mode=keep", {})).headers["X-Patchswarm-Gateways"] == "3/3"
    paused = asyncio.gather(served(FP8, (1,)), served({DEMAND_HEADER: "bf16"}, (1,)))
    await publish(2)
    assert (await router.ask("/update_weights", {"weight_dir": "step_2"})).status == 200
    assert not paused.done()
    assert (await router.ask("/resume", {})).status == 200
    assert await paused == [{("fp8", 2)}, {("bf16", 2)}]

    held = await hold(far.url, 2)
    await publish(3, only=["bf16"])
    await bf16.at(3)
    with pytest.raises(RolloutError, match="serves the format fp8, which has no version 3: its latest is 2"):
        await hold(far.url, 3)
    assert await served(FP8, (1,), weight_version={"min_version": 3, "wait_s": 0}) == {("bf16", 3)}
    await publish(4, ["bf16"])
    await bf16.at(4)
    await router.using(1)
    assert await served(FP8) == {("bf16", 4)}
    assert await served(held.headers) == {("fp8", 2)}
    assert await served(weight_version={"exact_version": 2, "formats": ["fp8"]}) == {("fp8", 2)}
    refused = await complete(router, held.headers, weight_version={"formats": ["bf16"], "wait_s": 0})
    assert "no host is held" in refused.json()["error"]["message"]

    await publish(5)
    assert (await release(far.url)).stream == "qwen"
    await run.using(3, 5)
    session = {"X-Session-Id": "s"}
    home = (await respond(router, headers=session | FP8))["host"]
    await (near if home == near.engine.port else far).stop()
    assert await served(session) == {("fp8", 5)}
