"""Requests outlast a NAT's reset, a daemon's restart, a frozen gateway and a copy of their host's home."""

import asyncio
import contextlib
import time
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer
from daemon.gateway.drivers.contract_vllm import ContractVllm
from daemon.route.routers import complete, router_of, served_by
from daemon.route.tunneled import gateway_of, restarted, serving
from daemon.single import member_of
from support.daemons.copied_home import copy_of, said
from support.timing import MS, PATIENCE_S, until

from daemon.gateway import host
from patchswarm.daemon.client.aio_client import AsyncClient
from patchswarm.daemon.gateway.access import ID_HEADER
from patchswarm.daemon.ipc import router_answers as answers
from patchswarm.daemon.ipc.fleet import Registration, ServedVersion, Tunnels
from patchswarm.daemon.node.pki import copies, renewal
from patchswarm.daemon.node.tunnel import acceptor, dialer
from patchswarm.daemon.route import outages
from patchswarm.daemon.route.workers import Gateway, Worker
from patchswarm.protocol.wire.reports import gateway_id


def tunnels_of(node):
    return node.node._routing._dialer.tunnels


@contextlib.contextmanager
def cut_off(*nodes):
    """Reset these nodes' connections, and let their dials wait until the block ends."""
    with pytest.MonkeyPatch.context() as patch:
        is_open = asyncio.Event()
        for node in nodes:
            policy = node.driver.handshaker.dial_policy

            async def dial(*arguments, dial=policy.dial):
                await is_open.wait()
                return await dial(*arguments)

            patch.setattr(policy, "dial", dial)
            for tunnel in tunnels_of(node).values():
                tunnel.close("reset")
            node.driver.swarm.disconnect("reset", time.monotonic())
            node.driver.flush()
        yield
        is_open.set()


@pytest.fixture
def held(monkeypatch):
    """The number of requests that wait in the router for a tunnel."""
    routers, start = [], outages.Outages.__init__
    monkeypatch.setattr(outages.Outages, "__init__", lambda self: routers.append(self) or start(self))
    return lambda: sum(len(each._held) for each in routers)


@pytest.mark.extended
async def test_requests_go_to_a_working_host_or_wait_for_the_redial_but_not_for_ever(fleet, root, held, monkeypatch):
    endpoint = await fleet.router()
    async with member_of(fleet.head, root) as first, gateway_of(first, fleet):
        await serving(fleet)
        request = await fleet.engine.start_stalled(complete(endpoint))
        async with (
            ContractVllm() as engine,
            member_of(fleet.head, root, "second") as second,
            host.gateway(second.config.local.socket, engine="vllm", engine_url=engine.url),
        ):
            await fleet.client.wait_fleet("qwen", 1, hosts=2, timeout_s=PATIENCE_S)
            with cut_off(first):
                assert (await request).status == 200
                assert len(engine.generated) == 1
                await fleet.engine.allow(None)
                running = await engine.start_stalled(complete(endpoint, {"X-Session-Id": "s"}))
                with cut_off(second):
                    await until(lambda: held() == 1)
                    new = [asyncio.create_task(complete(endpoint, prompt=each)) for each in ("hi", "long " * 40_000)]
                    await until(lambda: held() == 3)
                    await engine.allow(None)
            assert [each.status for each in await asyncio.gather(running, *new)] == [200] * 3
            assert (await served_by(endpoint, {"X-Session-Id": "s"})).endswith(".tunnel")

            with cut_off(first, second):
                request = asyncio.create_task(complete(endpoint))
                await until(held)
                monkeypatch.setattr(outages, "WAIT_S", 0.0)
                assert (await request).json()["error"]["type"] == "NoGateway"


@pytest.mark.slow
@pytest.mark.parametrize("path", ["/pause", "/abort_requests", "/update_weights_from_disk"])
async def test_a_trainers_call_waits_for_the_redial(fleet, root, monkeypatch, path):
    waits, redial = [], outages.Outages.redial
    monkeypatch.setattr(outages.Outages, "redial", lambda self: waits.append(self) or redial(self))
    await fleet.head.publish("qwen", root / "v1", label="weight_v000002")
    endpoint = await fleet.router(has_api=True)
    async with member_of(fleet.head, root) as member, gateway_of(member, fleet, wait_on_update_calls=True):
        await serving(fleet)
        with cut_off(member):
            call = asyncio.create_task(endpoint.ask(path, {"weight_version": "2"} if "update" in path else {}))
            await until(lambda: waits and waits[0].is_waiting)
        assert (await call).headers["X-Patchswarm-Gateways"] == "1/1", (await call).body


@pytest.mark.slow
async def test_requests_wait_through_a_restart_of_either_daemon(fleet, root, held):
    endpoint = await fleet.router()
    async with member_of(fleet.head, root) as member, gateway_of(member, fleet), contextlib.AsyncExitStack() as stack:
        await serving(fleet)
        for node in (member, fleet.head):
            running = await fleet.engine.start_stalled(complete(endpoint))
            stopping = asyncio.create_task(node.stop())
            await until(lambda node=node: node.node._routing._is_stopping)
            new = asyncio.create_task(complete(endpoint))
            await until(held)
            await fleet.engine.allow(None)
            assert (await running).status == 200
            await stopping
            await stack.enter_async_context(restarted(node))
            assert (await new).status == 200


@pytest.mark.extended
@pytest.mark.parametrize("path", ["direct", "tunnel"])
async def test_the_requests_of_a_frozen_gateway_go_elsewhere(fleet, root, monkeypatch, path):
    """Behind the tunnel, it has deregistered before it freezes, so the router can no longer ask it."""
    monkeypatch.setattr(outages, "_LOOK_S", 100 * MS)
    thawed, arrived, probes = asyncio.Event(), asyncio.Event(), []

    async def is_frozen(*address):
        probes.append(address)
        try:
            # A stall of this process must not make the other gateway miss the shortened limit.
            return await answers.is_frozen(*address) and address[1] == frozen.port
        finally:
            probes.remove(address)

    for module in outages, dialer:
        monkeypatch.setattr(module, "is_frozen", is_frozen)

    async def answer(request):
        if request.path != "/health":
            arrived.set()
            await asyncio.Event().wait()
        await thawed.wait()
        return web.Response(headers={ID_HEADER: gateway_id(member.identity.node_id, url).hex()})

    thawed.set()
    endpoint = await fleet.router(allows=lambda _: path == "direct")
    async with (
        RawTestServer(answer) as frozen,
        member_of(fleet.head, root) as member,
        AsyncClient(member.config.local.socket) as client,
    ):
        url = f"http://127.0.0.1:{frozen.port}"
        served = {"qwen": ServedVersion(epoch=1, version=1)}
        await client.register_gateway("frozen", Registration(url=url, streams=served, ttl_s=300))
        await serving(fleet)
        request = asyncio.create_task(complete(endpoint))
        await arrived.wait()
        async with gateway_of(member, fleet) as other:
            await other.at(1)
            await serving(fleet)
            if path == "tunnel":
                await client.register_gateway("frozen", None)
                await until(lambda: len(member.node._routing._dialer._probes) == 1)
                await until(lambda: len(fleet.head.node._routing._acceptor._ports) == 1)
            await until(lambda: not probes)  # one that has begun keeps the long limit
            assert not request.done()
            monkeypatch.setattr(answers, "FROZEN_S", 1000 * MS)  # any sooner, a stall would pass for a freeze
            thawed.clear()
            assert (await request).json()["weight_version"] == "1"


@pytest.mark.slow
async def test_a_copy_of_a_home_stands_by_says_so_and_takes_over(fleet, root, monkeypatch):
    monkeypatch.setattr(renewal, "TURN_S", 50 * MS)
    monkeypatch.setattr(copies, "BEAT_S", 200 * MS)
    endpoint = await fleet.router()
    async with member_of(fleet.head, root) as member, gateway_of(member, fleet) as gateway:
        await serving(fleet)
        (tunnel,), name = tunnels_of(member).values(), await served_by(endpoint)
        await fleet.engine.allow(1)
        body = {"model": "model", "prompt": "hi", "max_tokens": 5, "stream": True}
        async with (
            fleet.session.post(f"{endpoint.url}/v1/completions", json=body) as stream,
            ContractVllm() as engine,
            copy_of(member, root / "copy", seeds=member.config.node.seeds).running() as copy,
            host.gateway(copy.config.local.socket, engine="vllm", engine_url=engine.url),
        ):
            await until(lambda: "this one serves" in said(member) and "this one gets no weights" in said(copy))
            assert "stop this daemon, delete its home, and join again" in said(copy)
            await fleet.engine.allow(None)
            assert (await stream.read()).endswith(b"data: [DONE]\n\n")
            await serving(fleet)
            refusals = copy.driver.swarm._next_number + 2
            while copy.driver.swarm._next_number < refusals:
                copy.driver._announce_record()
                (listed,) = (each for each in (await fleet.client.fleet("qwen")).hosts if each.role == "rollout")
                assert [(each.url, each.ready) for each in listed.gateways] == [(gateway.url, True)]
                assert await served_by(endpoint) == name
                await asyncio.sleep(100 * MS)
            assert list(tunnels_of(member).values()) == [tunnel]

            monkeypatch.setattr(copies, "GONE_S", 0.0)
            copy.driver.renewal.copies._gone_at_s = 0.0
            with cut_off(member):  # as if its machine had died
                await until(lambda: "this one serves" in said(copy))
                monkeypatch.setattr(copies, "GONE_S", PATIENCE_S)

                async def reaches_the_copy():
                    await complete(endpoint)
                    return engine.generated

                await until(reaches_the_copy)


@pytest.mark.extended
async def test_a_second_tunnel_replaces_the_first_only_if_that_is_dead(fleet, root, monkeypatch):
    monkeypatch.setattr(acceptor, "ANSWER_S", PATIENCE_S)
    await fleet.router()
    async with member_of(fleet.head, root) as member, gateway_of(member, fleet):
        await serving(fleet)
        ((router, first),) = tunnels_of(member).items()
        own = member.node._routing._dialer
        second = own._open(router, await own._dial(router))
        await second.run()
        assert not second.was_answered
        assert list(tunnels_of(member).values()) == [first]

        monkeypatch.setattr(acceptor, "ANSWER_S", 200 * MS)
        first.first._writer.transport.pause_reading()  # the NAT has forgotten it
        third = own._open(router, await own._dial(router))
        running = asyncio.create_task(third.run())
        await until(lambda: third.was_answered)
        third.close("done")
        await running


async def test_the_watch_of_a_second_haproxy_does_not_spin():
    watch = outages.Outages()
    for _ in range(2):
        async with watch.watching(AsyncMock()):
            assert not watch._noted.is_set(), "its loop would never yield, and the whole router would hang"


@pytest.fixture
def is_waiting(monkeypatch):
    """Return a function that shows one `Outages` the tunneled hosts "1" and "2" at a time, and returns its verdict."""
    watch, clock = outages.Outages(), SimpleNamespace()
    monkeypatch.setattr(outages, "time", clock)

    def note(now_s, connected="", *, draining="", listed="12"):
        clock.monotonic = lambda: now_s
        path = Worker("http://gateway:1", "gateway", "127.0.0.1", 1, tls=False, tunnel="ab")
        gateways = [Gateway(node, path.url, node, ready=True, listed=True, working={path}) for node in listed]
        watch.note(gateways, Tunnels(connected=list(connected), draining=list(draining)))
        return watch.is_waiting

    assert not note(100, "12")
    return note


@pytest.mark.parametrize(
    ("fleet_state", "limit_s"),
    [({}, outages.WAIT_S), ({"draining": "12"}, outages.DRAIN_WAIT_S), ({"listed": ""}, outages._UNLISTED_S)],
    ids=["lost", "stopping", "unlisted"],
)
def test_a_lost_tunnel_is_awaited_up_to_its_limit(is_waiting, fleet_state, limit_s):
    assert [is_waiting(100 + each, **fleet_state) for each in (1, limit_s - 0.5, limit_s)] == [True, True, False]


def test_the_first_host_that_is_back_waits_only_briefly_for_the_others(is_waiting):
    assert is_waiting(110)
    assert [is_waiting(110 + outages._SETTLE_S + each, "1") for each in (-0.5, 0)] == [True, False]


def test_the_wait_ends_as_soon_as_every_host_is_back(is_waiting):
    assert [is_waiting(110), is_waiting(110.5, "12")] == [True, False]


def test_only_gateways_in_use_that_are_down_or_being_checked_are_probed_for_a_freeze():
    backend, first = outages.BACKEND, outages._FIRST_ID
    rows = [
        "# pxname,svname,sid,status,check_status,scur,addr",
        f"{backend},down,{first},DOWN,L7TOUT,1,127.0.0.1:1",
        f"{backend}_other,down,{first},UP,,1,127.0.0.1:1",
        f"{backend},checked,{first + 1},UP,* L7OK,1,127.0.0.1:2",
        f"{backend},healthy,{first + 2},UP,L7OK,1,127.0.0.1:3",
        f"{backend},idle,{first + 3},DOWN,L7TOUT,0,127.0.0.1:4",
        f"{backend},awaited,{first + 4},UP,* L7OK,0,127.0.0.1:6",
        f"{backend},redial,{first - 1},MAINT,,1,127.0.0.1:5",
    ]
    found = outages._suspects("\n".join(rows))
    assert found.keys() == {(backend, "down"), (f"{backend}_other", "down"), (backend, "checked"), (backend, "awaited")}


@pytest.mark.virtual_clock
async def test_a_gateway_that_was_found_alive_is_probed_again_and_cut_once_it_freezes(monkeypatch):
    backend, cut = outages.BACKEND, asyncio.Event()

    async def send(command):
        if f"shutdown sessions server {backend}/busy" in command:
            cut.set()
        return ""

    monkeypatch.setattr(outages, "_suspects", lambda _: {} if cut.is_set() else {(backend, "busy"): "127.0.0.1:1"})
    monkeypatch.setattr(outages, "is_frozen", AsyncMock(side_effect=[False, True]))
    async with outages.Outages().watching(SimpleNamespace(_send=send)):
        await asyncio.wait_for(cut.wait(), 10 * outages._LOOK_S)
    assert outages.is_frozen.await_count == 2


@pytest.mark.extended
async def test_a_call_reaches_a_gateway_whose_tunnel_came_back_between_two_syncs(fleet, root, monkeypatch):
    accepted = fleet.head.node._routing._acceptor.tunnels
    async with (
        router_of(fleet.head) as router,
        member_of(fleet.head, root) as member,
        gateway_of(member, fleet, wait_on_update_calls=True),
    ):
        await router.using(1)
        sync = router.syncer.sync
        monkeypatch.setattr(router.syncer, "sync", AsyncMock())  # only this test syncs
        await sync()
        with cut_off(member):
            await until(lambda: not accepted)
            await sync()
        await until(lambda: any(each.is_ready for each in accepted.values()))
        await sync()
        assert [bool(each.worker.tunnel) for each in router.syncer._targets().values()] == [True]
        assert (await router.ask("/abort_requests", {})).headers["X-Patchswarm-Gateways"] == "1/1"
