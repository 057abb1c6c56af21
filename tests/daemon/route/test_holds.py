"""Held hosts, through `route` and HAProxy on a real fleet."""

import asyncio
import gzip
import io
import json
import re
import socket
from functools import partial
from pathlib import Path
from types import SimpleNamespace

import pytest
from aiohttp.test_utils import make_mocked_request
from daemon.route.join_router import cluster_behind_nat
from daemon.route.routers import command, complete, router_of
from daemon.route.storing_fleet import ADAPTERS, SIZES, answers
from daemon.single import member_of
from local_fleet import free_port
from msgspec.structs import replace
from prometheus_client import generate_latest
from support.daemons.homes import STREAM
from support.timing import PATIENCE_S, until

import patchswarm
from daemon.route import reported, storing_fleet
from patchswarm import FleetStatus, Registration, RolloutError, ServedVersion
from patchswarm.daemon.gateway.access import Access
from patchswarm.daemon.gateway.constraint import Constraint
from patchswarm.daemon.gateway.errors import HoldRefusedError
from patchswarm.daemon.node.telemetry.fleet_metrics import FleetCollector
from patchswarm.daemon.route import forwarding, haproxy, holds, placement

pytestmark = pytest.mark.filterwarnings("ignore:Sending a large body directly")
GUIDE = Path(__file__).parents[3] / "docs" / "evaluation.md"
fleet = storing_fleet.fleet


@pytest.fixture
async def run(fleet, monkeypatch):
    """`trainee` and `teacher` are engines of the head, and `judge` is on a host that only dials out."""
    monkeypatch.setattr(holds, "RETURN_S", 0)
    names = ("trainee", "teacher", "judge")
    hosts = {name: await fleet.join(tunneled=name == "judge", wait_on_update_calls=True) for name in names}
    router = await fleet.router(max_lag=99)
    await router.using(3)

    async def step(version):
        await fleet.publish("qwen", version)
        return await fleet.client.wait_fleet("qwen", version, timeout_s=PATIENCE_S)

    async def who(headers=None, size=1, **constraint):
        """Return the engine that has run a request, and the weights that it has used."""
        before = {name: len(each.engine.generated) for name, each in hosts.items()}
        answer = await complete(router, headers, prompt="x" * size, weight_version=constraint)
        assert answer.status == 200, answer.body
        (name,) = (name for name, each in hosts.items() if len(each.engine.generated) > before[name])
        return name, int(answer.json()["choices"][0]["text"].split()[0])

    calls = {name: partial(asyncio.to_thread, getattr(patchswarm, name), router.url) for name in ("hold", "release")}
    return SimpleNamespace(router=router, client=fleet.client, step=step, who=who, **hosts, **calls)


def during_arrival(monkeypatch, wait):
    """Make the time that a hold leaves for the last training requests last as long as `wait` does."""

    def sleep(delay_s):
        return wait() if delay_s is holds.ARRIVAL_S else asyncio.sleep(delay_s)

    monkeypatch.setattr(holds, "asyncio", SimpleNamespace(**vars(asyncio) | {"sleep": sleep}))


@pytest.mark.slow
async def test_an_evaluation_and_a_teacher_run_beside_training(run, head, monkeypatch):
    sessions = [{"X-Session-Id": str(number)} for number in range(3)]
    assert len({await run.who(each) for each in sessions}) == 3
    await run.hold(run.teacher.url, 1)
    await run.step(2)
    held = await run.hold(run.judge.url, 2)
    assert await run.hold(held.node[:10], 2) == held
    assert {await run.who(each) for each in sessions} == {("trainee", 2)}
    assert await run.who(min_version=2, max_version=2) == await run.who(exact_version=2) == ("trainee", 2)

    evaluation = await run.judge.engine.start_stalled(complete(run.router, held.headers))
    assert (await run.router.ask("/pause", {})).headers["X-Patchswarm-Gateways"] == "1/1"
    assert (await run.step(3)).total == 1
    await run.judge.engine.allow(None)
    assert (await evaluation).json()["choices"][0]["text"] == "2 2 "
    async with asyncio.timeout(PATIENCE_S):  # the paused host would keep any request that went there first
        await until(lambda: "2)" in run.router.haproxy._held_pattern)
        for size in SIZES[:2]:
            assert await run.who(size=size, exact_version=2) == ("judge", 2)
        for size in SIZES:
            assert await run.who(held.headers, size) == ("judge", 2)
            assert await run.who({"X-Weight-Version-Any-Of": "0, 1"}, size) == ("teacher", 1)
    await run.router.ask("/resume", {})
    monkeypatch.setattr(forwarding, "MAX_HELD_BYTES", 0)  # training does not pass through the router's process
    assert {await run.who(size=size, exact_version=3) for size in SIZES} == {("trainee", 3)}
    assert {await run.who(size=size, min_version=1, max_version=3) for size in SIZES} == {("trainee", 3)}
    packed = gzip.compress(json.dumps({"prompt": "x" * 999, "weight_version": {"exact_version": 1}}).encode())
    answer = await run.router.ask("/v1/completions", data=packed, headers={"Content-Encoding": "gzip"})
    assert answer.headers["X-Weight-Version"] == "1"

    table = await command("fleet", "--stream", "qwen", "--socket", head.config.local.socket)
    states = {line.partition(" ago")[2].strip() for line in table.splitlines()[1:]}
    assert states == {f"{run.teacher.url} held at 1, current", "held at 2"}
    assert "qwen: an engine is held at 1\n" in await command("status", "--socket", head.config.local.socket)
    assert (await run.client.wait_fleet("qwen", until="committed")).total == 1
    status = await run.client.fleet("qwen")
    metrics = generate_latest(FleetCollector(lambda: [status])).decode()
    assert re.findall(r"_(serving|held)_version\{.*\} (\d)", metrics) == [("serving", "3"), ("held", "2")]
    assert re.findall(r'state="(?:online|serving)".* (\d)', metrics) == ["1", "1"]
    scaling = (await run.router.ask("/patchswarm/router/metrics")).body.decode()
    assert re.findall(r"hosts\{.* (\d)", scaling) == ["2", "1", "0", "0"]  # held, serving, loading and unavailable

    exec(re.search(r"```python\n(.*?)```", GUIDE.read_text(), re.DOTALL)[1], guide := {})
    back = await asyncio.to_thread(guide["evaluate"], run.router.url, held.node, 1, {"prompt": "hi", "max_tokens": 1})
    assert back["choices"][0]["text"] == "1 "
    assert {await run.who(exact_version=1) for _ in range(30)} == {("teacher", 1), ("judge", 1)}
    assert len({await run.who(sessions[0], exact_version=1) for _ in range(8)}) == 1
    assert (await complete(run.router, weight_version={"exact_version": 2})).status == 409

    released = await command("release", held.node, "--endpoint", f"127.0.0.1:{free_port()},{run.router.url}")
    assert f"{held.host} follows the latest version of qwen\n" in released
    assert (await run.step(4)).total == 2
    assert {await run.who() for _ in range(4)} == {("trainee", 4), ("judge", 4)}


@pytest.mark.extended
async def test_moves_fail_no_training_request_and_refusals_name_their_cause(run, monkeypatch):
    await run.step(2)
    sent = {}
    during_arrival(monkeypatch, lambda: asyncio.wait(list(sent.values())))

    async def train(size):
        while not moving.done():
            sent[size] = asyncio.create_task(complete(run.router, prompt="x" * size, weight_version={"min_version": 2}))
            answer = await sent[size]
            assert answer.status == 200, answer.body
            assert answer.json()["choices"][0]["text"] == "2 2 "

    moving = asyncio.gather(run.hold(run.judge.url, 1), run.hold(run.teacher.url, 1))
    for outcome in await asyncio.gather(moving, *map(train, SIZES), return_exceptions=True):
        assert not isinstance(outcome, Exception), outcome

    served = {"qwen": ServedVersion(epoch=1, version=2)}  # like an older gateway, an engine has no route for holds
    await run.client.register_gateway("old", Registration(url=run.judge.engine.url, streams=served, problem="old"))
    for name, version, message in (
        (run.trainee.url, 2, "would leave no host for training"),
        ("gpu-77", 2, "has no host 'gpu-77'; give a name"),
        (moving.result()[0].host, 2, "names 2 hosts; give one of the node IDs"),
        (run.judge.engine.url, 2, "too old to be held"),
        (run.judge.url, 0, "version 0"),
        (run.judge.url, -1, "version"),
        (run.teacher.url, 9, "held at version 9, but its engine has not followed after 0 s"),
    ):
        with pytest.raises(RolloutError, match=message):
            await run.hold(name, version, timeout_s=0)
    with pytest.raises(RolloutError, match="give the address of 'patchswarm route'"):
        await asyncio.to_thread(patchswarm.hold, run.trainee.url, "gpu-7", 1)
    assert (await complete(run.router, {"X-Patchswarm-Held": "true"})).status == 400
    assert await run.who(exact_version=1) == ("judge", 1)
    assert await run.who(exact_version=2) == ("trainee", 2)  # which the teacher serves too, on its way to 9

    await run.client.register_gateway("old", None)
    await run.judge.stop()
    assert (await run.step(3)).total == 1
    assert (await complete(run.router, weight_version={"exact_version": 1, "wait_s": 0})).status == 503
    forced = await command("hold", run.trainee.url, "--version", 3, "--force", "--endpoint", run.router.url)
    assert " is held at version 3 of qwen\n" in forced
    assert await run.who(exact_version=3) == ("trainee", 3)
    for line, version in ((("hold", "--version", 3), 3), (("release",), None)):
        printed = await command(*line, run.trainee.url, "--json", "--endpoint", run.router.url)
        told = json.loads(printed)
        assert (told["version"], told["reached"]) == (version, True)


@pytest.mark.extended
async def test_a_hold_waits_until_haproxy_has_dropped_that_host_whatever_else_it_refuses(fleet, monkeypatch):
    await fleet.join()
    odd = (await fleet.join()).url.removeprefix("http://")
    router = await fleet.router()
    send, refused, arrivals = router.haproxy._send, [f"add server {haproxy.DIRECT}/{odd} "], []

    async def refusing(line):
        return "No." if line.startswith(tuple(refused)) else await send(line)

    async def state():
        """Return whether HAProxy uses the judge, and its hold."""
        is_used = (await router.haproxy.servers()).get(judge.url.removeprefix("http://"), False)
        return is_used, (await judge.ask("/patchswarm/hold")).json()["version"]

    async def arrive():
        arrivals.append(await state())

    monkeypatch.setattr(router.haproxy, "_send", refusing)
    during_arrival(monkeypatch, arrive)
    judge = await fleet.join()
    await router.using(2)

    refused.append(f"disable server {haproxy.BACKEND}/")
    answer = await router.ask("/patchswarm/router/hold", {"host": judge.url, "version": 1})
    assert answer.status == 503, answer.body
    assert "out of HAProxy's server list yet" in answer.json()["error"]["message"]
    assert await state() == (True, None)
    await router.using(2)
    assert {(await complete(router, prompt="x" * SIZES[-1])).status for _ in range(2)} == {200}

    refused.pop()
    await asyncio.to_thread(patchswarm.hold, router.url, judge.url, 1, timeout_s=PATIENCE_S)
    assert (arrivals, await state()) == ([(False, None)], (False, 1))


@pytest.mark.extended
async def test_two_holds_at_once_do_not_take_the_last_two_hosts(fleet, monkeypatch):
    first, second = [await fleet.join() for _ in range(2)]
    router, waiting, answered = await fleet.router(), [second], []
    await router.using(2)

    async def hold_the_other():
        if waiting:
            answered.append(await router.ask("/patchswarm/router/hold", {"host": waiting.pop().url, "version": 1}))

    during_arrival(monkeypatch, hold_the_other)
    await asyncio.to_thread(patchswarm.hold, router.url, first.url, 1, timeout_s=PATIENCE_S)
    assert b"would leave no host for training" in answered[0].body
    assert [(await each.ask("/patchswarm/hold")).json()["version"] for each in (first, second)] == [1, None]


@pytest.mark.slow
async def test_a_call_needs_the_control_right_and_outlasts_the_heads_restart(root):
    async with cluster_behind_nat(root) as cluster, router_of(cluster.head, STREAM) as router:
        await cluster.publish({"weights.txt": b"2"}, allow_incomplete=True)
        name = cluster.host.config.node.name or socket.gethostname()
        hold = partial(asyncio.to_thread, patchswarm.hold, host=name, version=1, force=True, timeout_s=PATIENCE_S)
        async with (
            member_of(cluster.head, root, "other", listen=f"127.0.0.1:{free_port()}") as other,
            router_of(other, STREAM) as unentitled,
        ):
            await unentitled.using(1)
            with pytest.raises(RolloutError, match="patchswarm control grant"):
                await hold(unentitled.url)
        await router.using(1)
        await cluster.stop("head")
        call = asyncio.create_task(hold(router.url))
        await cluster.start("head")
        assert (await complete(router, (await call).headers)).json()["choices"][0]["text"] == "1 1 "


@pytest.mark.slow
async def test_a_host_with_a_held_adapter_still_serves_the_others(fleet):
    judge, _ = [await fleet.join(**ADAPTERS) for _ in range(2)]
    router = await fleet.router("a")
    await router.using(2)
    await fleet.publish("a", 2)
    await fleet.client.wait_fleet("a", 2, timeout_s=PATIENCE_S)
    held = await asyncio.to_thread(patchswarm.hold, router.url, judge.url, 1)
    await router.using(2, kept=1)
    assert {version for _, version in await answers(router, "a")} == {"2"}
    assert len(set(await answers(router, "b"))) == 2
    assert (await complete(router, held.headers, model="a")).json()["choices"][0]["text"] == "1 1 "


@pytest.mark.slow
async def test_an_adapter_is_held_through_the_router_of_its_base(fleet, monkeypatch):
    monkeypatch.setattr(holds, "RETURN_S", 0)
    judge, trainee = [await fleet.join(tunneled=bool(at), adapters={"a": "a", "b": "b"}) for at in (1, 0)]
    router = await fleet.router()
    await router.using(2)
    hold = partial(asyncio.to_thread, patchswarm.hold, router.url)

    async def step(version):
        await fleet.publish("a", version)
        return (await fleet.client.wait_fleet("a", version, timeout_s=PATIENCE_S)).total

    assert [await step(2), await step(3)] == [2, 2]
    held = await hold(judge.url, 2, stream="a")
    assert (held.stream, held.version, held.reached) == ("a", 2, True)
    assert await step(4) == 1
    assert await answers(router, "a", SIZES * 3) == {(trainee.url, "4")}
    assert [len(await answers(router, name)) for name in ("b", "model")] == [2, 2]
    for through in router, await fleet.router():  # the second has seen no call
        await through.using(2)
        for size in SIZES:
            answer = await complete(through, held.headers, model="a", prompt="x" * size)
            assert answer.json()["choices"][0]["text"] == "2 2 "
    with pytest.raises(RolloutError, match="would leave no host for training"):
        await hold(trainee.url, 4, stream="a")
    assert (await hold(trainee.url, 1, stream="b")).reached

    assert "It is still held in a." in await command("release", judge.url, "--endpoint", router.url)
    released = await command("release", judge.url, "--stream", "a", "--endpoint", router.url)
    assert " follows the latest version of a\n" in released
    line = ("hold", judge.url, "--stream", "a", "--version", 5, "--future", "--no-wait", "--endpoint", router.url)
    assert " is held at version 5 of a, but does not serve it yet" in await command(*line)
    assert [await step(5), await step(6)] == [1, 1]
    assert (await hold(judge.url, 5, stream="a")).reached


@pytest.mark.slow
async def test_a_mistaken_hold_is_refused_and_leaves_nothing_held(fleet, monkeypatch):
    monkeypatch.setattr(holds, "RETURN_S", 0)
    monkeypatch.setattr(holds, "GOSSIP_S", 0)
    judge = await fleet.join(adapters={"a": "a"})
    await (router := await fleet.router()).using(1)
    for stream, version in ("a", 2), ("unserved", 1):
        await fleet.publish(stream, version)
    for version, stream, message in (
        (2, None, "stream qwen has no version 2: its latest is 1; for a version of a, add --stream"),
        (2, "qwen", "stream qwen has no version 2: its latest is 1; to wait for that version, add --future"),
        (3, "a", "stream a has no version 3: its latest is 2"),
        (0, "a", "cannot be held at version 0"),
        (1, "poet", "the cluster has no stream 'poet'; it has: a, qwen, unserved"),
        (1, "unserved", "does not serve stream unserved"),
        (1, "../a", "stream"),
    ):
        with pytest.raises(RolloutError, match=message):
            await asyncio.to_thread(patchswarm.hold, router.url, judge.url, version, stream=stream, force=True)
        assert [each["hold"] for each in (await judge.ask("/patchswarm/status")).json()["streams"]] == [None, None]
    assert await answers(router, "model") == {(judge.url, "1")}
    for stream in "poet", "a", "..":
        headers = {"X-Patchswarm-Held": "true", "X-Patchswarm-Held-Stream": stream}
        answer = await complete(router, headers, weight_version={"exact_version": 1, "wait_s": 0})
        assert (answer.status, b"no host is held at" in answer.body) == (503, True)


@pytest.mark.slow
async def test_a_future_version_of_a_base_needs_no_flag_unless_it_is_plainly_an_adapters(fleet):
    judge = await fleet.join(adapters={"a": "a"})
    await (router := await fleet.router()).using(1)
    await fleet.publish("a", 4)
    for version in 9, 4:
        held = await asyncio.to_thread(patchswarm.hold, router.url, judge.url, version, force=True, wait=False)
        assert (held.stream, held.version, held.reached) == ("qwen", version, False)
        await fleet.publish("qwen", 2 if version == 9 else 3)
        await judge.at(2)


@pytest.mark.slow
async def test_a_hold_waits_for_news_of_an_adapter_and_is_not_refused_once_it_stands(fleet, monkeypatch):
    monkeypatch.setattr(holds, "GOSSIP_S", 6)
    judge = await fleet.join(adapters={"a": "a"})
    await (router := await fleet.router()).using(1)
    hold = partial(asyncio.to_thread, patchswarm.hold, router.url, judge.url, force=True, wait=False)
    early = asyncio.ensure_future(hold(2))
    await asyncio.sleep(0.5)
    await fleet.publish("a", 2)
    with pytest.raises(RolloutError, match="for a version of a"):
        await early
    assert (await hold(3)).version == 3
    await fleet.publish("a", 3)
    assert (await hold(3)).version == 3


@pytest.mark.slow
async def test_an_adapter_that_a_pattern_has_just_found_is_held_and_not_its_base(fleet):
    judge = await fleet.join(adapter_patterns=("sweep-*",))
    await (router := await fleet.router()).using(1)
    hold = partial(asyncio.to_thread, patchswarm.hold, router.url, judge.url, force=True)
    for version in 1, 2:
        await fleet.publish("sweep-1", version)
        await fleet.client.wait_fleet("sweep-1", version, timeout_s=PATIENCE_S)
    with pytest.raises(RolloutError, match="for a version of sweep-1"):
        await hold(2)
    held = await hold(1, stream="sweep-1")
    assert (await complete(router, held.headers, model="sweep-1")).json()["choices"][0]["text"] == "1 1 "


async def test_among_a_thousand_hosts_no_claim_takes_the_trainers_requests():
    def held(port, version):
        host = reported.host(port, 9 - version)
        return replace(host, gateways=[replace(host.gateways[0], held_at=version)])

    hosts = [held(1, 3), held(2, 8), reported.host(3), *(reported.host(port, 1) for port in range(4, 1003))]
    status, selector = FleetStatus(stream="s", epoch=1, latest=9, hosts=hosts), reported.selector()
    assert {each.port for each in await selector.select(status)} <= set(range(3, 1003))
    known = holds.Holds("s", selector, None, None, None)
    known.note(status)
    assert known.passed == [3]
    assert [each.node for each in known.named_by(Constraint(exact_version=3), b"", 0)] == ["1"]
    assert not known.named_by(Constraint(min_version=3, max_version=8), b"", 0)
    prefers = partial(known.prefers_others, Constraint(exact_version=8))
    assert [prefers(0, is_passed=False), prefers(1, is_passed=True), prefers(4, is_passed=True)] == [True, False, True]


async def test_a_request_stops_waiting_for_a_dead_held_host_once_the_others_are_back():
    other, held = reported.host(1), reported.host(2)
    held = replace(held, gateways=[replace(held.gateways[0], held_at=9, url="")])
    known = holds.Holds("s", selector := reported.selector(), None, None, None)

    async def report(*hosts):
        await selector.select(status := FleetStatus(stream="s", epoch=1, latest=9, hosts=list(hosts)))
        known.note(status)

    await report(held)
    request = make_mocked_request("POST", "/v1/completions", {"X-Weight-Version-Exact": "9"})
    waiting = forwarding.HeldRequest(request, io.BytesIO())
    placing = asyncio.create_task(placement.Placement("s", selector, None, known)._to_held(waiting, 0, is_passed=False))
    await asyncio.sleep(0)
    assert not placing.done()
    await report(held, other)
    assert await asyncio.wait_for(placing, 10) is None


@pytest.mark.extended
async def test_a_caller_without_the_token_learns_nothing_of_the_hosts(fleet, monkeypatch):
    monkeypatch.setattr(holds, "RETURN_S", 0)
    gateway = await fleet.join(access=Access(token="t" * 32))
    await (router := await fleet.router()).using(1)
    calls = [("/patchswarm/router/hold", {"host": name, "version": 1}) for name in (gateway.url, "gpu-77")]
    known, unknown = [await router.ask(*each) for each in calls]
    assert (known.status, unknown.status, known.body) == (401, 401, unknown.body)
    assert [(await router.ask(*each, headers={"X-Api-Key": "t" * 32})).status for each in calls] == [409, 404]


async def holds_of(*engines):
    """Return the `Holds` of hosts "1", "2" and so on. Each engine is the version that it serves, and its hold."""
    hosts = [reported.host(port, 9 - serving) for port, (serving, _) in enumerate(engines, 1)]
    hosts = [
        replace(host, gateways=[replace(host.gateways[0], held_at=hold)])
        for host, (_, hold) in zip(hosts, engines, strict=True)
    ]
    known = holds.Holds("s", selector := reported.selector(), None, None, None)
    await selector.select(status := FleetStatus(stream="s", epoch=1, latest=9, hosts=hosts))
    known.note(status)
    return known


async def test_a_held_host_gets_requests_once_it_serves_its_version_and_attempts_take_turns():
    known = await holds_of((3, 3), (4, 3), (3, 3), (4, 4))
    orders = [[each.node for each in known.named_by(Constraint(exact_version=3), b"", made)] for made in (1, 2)]
    assert sorted(orders) == [["1", "3"], ["3", "1"]]


async def test_the_least_busy_held_host_comes_first_unless_a_session_has_its_own():
    known = await holds_of((3, 3), (3, 3))
    named = partial(known.named_by, Constraint(exact_version=3), attempt=0)
    own = named(b"session")
    for busy, idle in own, own[::-1]:
        with known.running(busy):
            assert (named(b""), named(b"session")) == ([idle, busy], own)
    assert not known._requests


async def test_the_others_get_a_named_version_while_most_can_serve_it_and_later_while_any_can():
    known = await holds_of((8, 8), (9, 9), (8, None), (9, None), (9, None))
    assert known.passed == [8]
    prefers = partial(known.prefers_others, Constraint(exact_version=8), is_passed=False)
    assert [prefers(holds._HELD_ATTEMPTS - 1), prefers(holds._HELD_ATTEMPTS)] == [False, True]


async def test_a_host_that_is_held_or_about_to_be_does_not_count_as_left_for_training():
    known = await holds_of((9, None), (9, 9), (9, None))
    first, _, third = (each.id for each in known._selector.gateways)
    known._require_other(reported.host(1), [first])
    with holds._counted(known._leaving, [third]), pytest.raises(HoldRefusedError, match="no host for training"):
        known._require_other(reported.host(1), [first])
