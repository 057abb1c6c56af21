"""The router's own routes in front of real gateways, while hosts lag, die and join."""

import asyncio
import contextlib
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest
from daemon.gateway.drivers.contract_engine import write_weights
from daemon.gateway.drivers.contract_sglang import ContractSglang
from daemon.gateway.drivers.contract_vllm import ContractVllm
from daemon.route.routers import TOKEN, api_of, complete, router_of
from daemon.single import member_of
from local_fleet import free_port
from msgspec.structs import replace
from structlog.testing import capture_logs
from support.system.certificates import write_certificate
from support.timing import MS, PATIENCE_S

from daemon.gateway import host
from daemon.route import reported
from patchswarm import FleetStatus
from patchswarm.daemon.client.aio_client import AsyncClient
from patchswarm.daemon.gateway.access import BOUND_HEADER, STREAM_HEADER, Access, server_tls
from patchswarm.daemon.ipc.schemas import LastError
from patchswarm.daemon.route import fan_out
from patchswarm.daemon.route.api import Target
from patchswarm.daemon.route.haproxy import RouterError
from patchswarm.daemon.route.main import _serve_api, _Syncer
from patchswarm.daemon.route.workers import Worker


class ReportedHosts:
    """Hosts by name. What the fleet reports of each is `serving`, which tests set."""

    def __init__(self, root, stack):
        self.root, self.stack, self.hosts = root, stack, {}

    async def start(self, ca_file=None):
        self.router = await self.stack.enter_async_context(api_of(self.targets, ca_file=ca_file))

    async def join(self, name, version=1, label="step_0", **access):
        (self.root / name).mkdir()
        node, socket = await self.stack.enter_async_context(host.daemon(self.root / name))
        await node.commit(version, label=label)
        engine = await self.stack.enter_async_context(ContractSglang())
        gateway = await self.stack.enter_async_context(
            host.gateway(socket, engine_url=engine.url, wait_on_update_calls=True, access=Access(**access))
        )
        await gateway.at(version)
        port, tls = int(gateway.url.rpartition(":")[2]), "tls" in access
        worker = Worker(f"http{'s' * tls}://localhost:{port}", "localhost", "127.0.0.1", port, tls)
        self.hosts[name] = SimpleNamespace(
            node=node, engine=engine, gateway=gateway, worker=worker, serving=(1, version), fresh=True
        )
        return self.hosts[name]

    async def join_with_adapter(self, name):
        (self.root / name).mkdir()
        node, socket = await self.stack.enter_async_context(host.daemon(self.root / name))
        await node.commit(1)
        await node.commit(1, stream="lora", label="step_1")
        engine = await self.stack.enter_async_context(ContractVllm())
        settings = {
            "engine": "vllm",
            "engine_url": engine.url,
            "adapters": {"r8": "lora"},
            "wait_on_update_calls": True,
        }
        gateway = await self.stack.enter_async_context(host.gateway(socket, **settings))
        await gateway.until(lambda status: status.ready)
        worker = Worker(gateway.url, "127.0.0.1", "127.0.0.1", int(gateway.url.rpartition(":")[2]), tls=False)
        self.hosts[name] = SimpleNamespace(node=node, gateway=gateway, worker=worker, serving=(1, 1), fresh=True)
        return self.hosts[name]

    def add_dead_host(self):
        worker = Worker("http://gone", "gone", "127.0.0.1", free_port(), tls=False)
        self.hosts["dead"] = SimpleNamespace(worker=worker, serving=(1, 1), fresh=True)

    def targets(self):
        return {
            name: Target(each.worker, each.fresh and self.router.api.admits(name, each.serving), each.serving)
            for name, each in self.hosts.items()
        }

    @property
    def listed(self):
        return [name for name, each in self.targets().items() if each.listed]


@pytest.fixture
async def fleet(root):
    async with contextlib.AsyncExitStack() as stack:
        fleet = ReportedHosts(root, stack)
        await fleet.start()
        yield fleet


async def test_the_router_is_its_only_worker_whatever_is_registered(fleet):
    ask, url = fleet.router.ask, fleet.router.url
    assert (await ask("/workers", {"url": url, "worker_type": "regular"})).status == 200
    assert "gets no requests" in (await ask("/add_worker?url=http://elsewhere:1", method="POST")).json()["message"]
    (worker,) = (await ask("/workers")).json()["workers"]
    assert (worker["url"], worker["is_healthy"]) == (url, False)
    assert (await ask(f"/workers/{worker['id']}", method="DELETE")).status == 200
    assert (await ask(f"/remove_worker?url={url}", method="POST")).status == 200
    assert (await ask("/list_workers")).json() == {"urls": [url]}
    for body, text in ({}, "url"), ({"url": url, "worker_type": "prefill"}, "prefill"):
        refused = await ask("/workers", body)
        assert (refused.status, text in refused.json()["error"]["message"]) == (400, True)
    assert (await ask("/pause_generation", {})).json()["error"]["type"] == "NoGateway"


async def test_the_engines_settings_come_from_a_host_that_has_the_route(fleet):
    await fleet.join_with_adapter("vllm")
    assert (await fleet.router.ask("/get_server_info")).status == 404
    await fleet.join("sglang")
    assert (await fleet.router.ask("/get_server_info")).json()["tp_size"] == 1


async def test_an_abort_reaches_every_living_host_and_the_loads_add_up(fleet, monkeypatch):
    for limit in ("UNLISTED_S", "_REPORT_S"):
        monkeypatch.setattr(fan_out, limit, PATIENCE_S)
    hosts = [await fleet.join(name) for name in "ab"]
    hosts[1].fresh = False  # it gets no new requests, but still runs one
    fleet.add_dead_host()
    requests = []
    for each in hosts:
        await each.engine.allow(0)
        requests.append(asyncio.create_task(each.gateway.generate()))
        await each.engine.until(lambda engine=each.engine: engine.running)

    async def loads():
        return [each["num_running_reqs"] for each in (await fleet.router.ask("/v1/loads")).json()["loads"]]

    assert await loads() == [1, 1]
    answer = await fleet.router.ask("/abort_request", {"abort_all": True})
    assert (answer.status, answer.headers["X-Patchswarm-Gateways"]) == (200, "2/3")
    assert [(await each).json()["meta_info"]["finish_reason"]["type"] for each in requests] == ["abort"] * 2
    assert await loads() == [0, 0]


async def test_a_pause_that_only_a_minority_accepts_succeeds_with_a_warning(fleet):
    await fleet.join("a")
    fleet.add_dead_host()
    fleet.hosts["also dead"] = fleet.hosts["dead"]
    with capture_logs() as logged:
        answer = await fleet.router.ask("/pause", {})
    assert (answer.status, answer.headers["X-Patchswarm-Gateways"]) == (200, "1/3")
    warnings = [(each["event"], each["confirmed"]) for each in logged if each["log_level"] == "warning"]
    assert warnings == [("not every gateway confirmed a call", "only a minority, 1 of 3")]


async def test_no_host_answers_with_old_weights_after_the_trainers_update(fleet, monkeypatch):
    quick, slow = await fleet.join("quick"), await fleet.join("slow")
    fleet.add_dead_host()
    assert (await fleet.router.ask("/pause", {})).status == 200
    held = [asyncio.create_task(each.gateway.generate()) for each in (quick, slow)]
    update = asyncio.create_task(fleet.router.ask("/update_weights", {"weight_dir": "/run/step_1"}))
    assert not (await asyncio.wait([update, *held], timeout=200 * MS))[0]
    late = await fleet.join("late")
    assert fleet.listed == ["quick", "slow"]  # the others are not known to hold requests
    with monkeypatch.context() as patch:
        patch.setattr(fan_out, "STRAGGLER_S", 100 * MS)
        await quick.node.commit(2, label="step_1")
        assert (await update).json()["version"] == 2
    assert (await fleet.router.ask("/resume", {})).status == 200
    assert fleet.listed == ["quick"]
    assert (await held[0]).json()["meta_info"]["weight_version"] == "1"
    assert (await held[1]).status == 503  # HAProxy sends it to another host
    for each in (slow, late, fleet.hosts["dead"]):
        each.serving = (1, 2)
    assert fleet.listed == ["quick", "slow", "late"]  # "dead" may still be paused


@pytest.mark.extended
async def test_an_update_does_not_wait_for_a_host_that_has_left(fleet, monkeypatch):
    monkeypatch.setattr(fan_out, "STRAGGLER_S", 2 * PATIENCE_S)
    staying, _ = await fleet.join("staying"), await fleet.join("leaving")
    update = asyncio.create_task(fleet.router.ask("/update_weights", {"weight_dir": "step_1"}))
    await staying.node.commit(2, label="step_1")
    assert not (await asyncio.wait([update], timeout=200 * MS))[0]
    del fleet.hosts["leaving"]
    assert (await asyncio.wait_for(update, PATIENCE_S)).status == 200


@pytest.mark.extended
@pytest.mark.parametrize("cause", ["disk", "another router", "another engine"])
async def test_an_update_does_not_wait_for_hosts_that_say_that_they_cannot_get_the_version(fleet, monkeypatch, cause):
    monkeypatch.setattr("patchswarm.daemon.route.api._VOTE_S", 0)
    healthy, *others = hosts = [await fleet.join(name) for name in "abc"]
    listing = [reported.host(number, url=each.gateway.url) for number, each in enumerate(hosts)]
    selector = reported.selector()

    async def report():
        await selector.select(FleetStatus(stream=host.STREAM, epoch=1, latest=9, hosts=listing))

    await report()
    syncer = _Syncer(Mock(socket=None), host.STREAM, selector, None)
    async with api_of(syncer._targets) as router:
        update = asyncio.create_task(router.ask("/update_weights", {"weight_dir": "step_1"}))
        await healthy.node.commit(2, label="step_1")
        await healthy.gateway.at(2)
        for number, each in enumerate(listing[1:], 1):
            gateways = [replace(each.gateways[0], reachable=cause != "another router")]
            gateways += [replace(gateways[0], url="", ready=False)] if cause == "another engine" else []
            listing[number] = replace(each, problem=cause, gateways=gateways)
        await report()
        if cause != "disk":
            assert not (await asyncio.wait([update], timeout=700 * MS))[0]
            for each in others:
                await each.node.commit(2, label="step_1")
        answer = await asyncio.wait_for(update, PATIENCE_S)
        assert answer.headers["X-Patchswarm-Gateways"] == ("1/3" if cause == "disk" else "3/3")


@pytest.mark.extended
async def test_a_host_that_is_stuck_without_a_word_delays_only_one_update(fleet, monkeypatch):
    healthy, _ = await fleet.join("healthy"), await fleet.join("stuck")
    for step, limit_s in (1, 100 * MS), (2, 2 * PATIENCE_S):
        monkeypatch.setattr(fan_out, "STRAGGLER_S", limit_s)
        await healthy.node.commit(step + 1, label=f"step_{step}")
        answer = await asyncio.wait_for(fleet.router.ask("/update_weights", {"weight_dir": f"step_{step}"}), PATIENCE_S)
        assert (answer.json()["version"], fleet.listed) == (step + 1, ["healthy"])


@pytest.mark.extended
@pytest.mark.parametrize("is_reported", [True, False])
async def test_a_stuck_host_declines_an_adapters_update_and_then_its_requests(fleet, monkeypatch, is_reported):
    monkeypatch.setattr(fan_out, "_REMIND_S", 0)
    healthy, stuck = [await fleet.join_with_adapter(name) for name in "ab"]
    routed, status = {STREAM_HEADER: host.STREAM}, stuck.node.status

    async def update(step, limit_s=2 * PATIENCE_S):
        monkeypatch.setattr(fan_out, "STRAGGLER_S", limit_s)
        await healthy.node.commit(step, stream="lora", label=f"step_{step}")
        call = fleet.router.ask("/load_lora_adapter", {"lora_name": "r8", "lora_path": f"step_{step}"})
        return (await asyncio.wait_for(call, PATIENCE_S)).headers["X-Patchswarm-Gateways"]

    if is_reported:
        await stuck.node.announce(3, stream="lora")
        error = LastError(at=0, detail="the disk is full")
        stuck.node.status = lambda stream: replace(status(stream), last_error=error)
    else:
        assert await update(2, 100 * MS) == "1/2"
    assert (await fleet.router.ask("/pause", {})).status == 200
    held = asyncio.create_task(complete(stuck.gateway, routed, model="r8"))
    assert not (await asyncio.wait([held], timeout=100 * MS))[0]
    assert await update(3) == "1/2"
    assert (await fleet.router.ask("/resume", {})).status == 200
    assert (await held).status == 503
    for headers in routed, routed | {BOUND_HEADER: "true"}:
        assert "lacks version 3" in (await complete(stuck.gateway, headers, model="r8")).json()["error"]["message"]
    assert (await complete(stuck.gateway, routed)).status == 200

    stuck.node.status = status
    await stuck.node.commit(3, stream="lora", label="step_3")
    await stuck.gateway.until(lambda status: status.ready)
    assert (await complete(stuck.gateway, routed, model="r8")).headers["X-Weight-Version"] == "3"
    waiting = asyncio.create_task(update(4))
    assert not (await asyncio.wait([waiting], timeout=300 * MS))[0], "a host that is only slower is waited for"
    await stuck.node.commit(4, stream="lora", label="step_4")
    assert await waiting == "2/2"


@pytest.mark.parametrize("fault", ["refuses", "hangs"])
async def test_a_call_goes_on_with_the_last_sync_if_haproxys_state_cannot_be_read(fleet, monkeypatch, fault):
    async def up(_workers):
        if fault == "hangs":
            await asyncio.Event().wait()
        raise RouterError("no answer")

    monkeypatch.setattr("patchswarm.daemon.route.main._RECHECK_S", 10 * MS)
    only, selector = await fleet.join("only"), reported.selector()
    status = FleetStatus(stream=host.STREAM, epoch=1, latest=9, hosts=[reported.host(1, url=only.gateway.url)])
    await selector.select(status, up=await selector.select(status))
    syncer = _Syncer(Mock(socket=None), host.STREAM, selector, None)
    syncer._caller.node = ""  # no daemon signs its calls
    syncer.router = Mock(up=AsyncMock(side_effect=up))
    async with _serve_api(syncer.api) as port, asyncio.timeout(PATIENCE_S):
        router = host.Gateway(f"http://127.0.0.1:{port}", fleet.router.session, None)
        for count in 1, 2:  # the first failure leaves no lock behind
            answer = await router.ask("/abort_request", {"abort_all": True})
            assert (answer.status, only.engine.count("/abort_request")) == (200, count)
            assert syncer.router.up.await_count == count
            assert [each.listed for each in syncer._targets().values()] == [True]


async def test_a_new_host_that_is_ahead_of_prime_rls_call_answers_it(fleet):
    await fleet.join("old", label="step_1")
    assert (await fleet.router.ask("/update_weights", {"weight_dir": "step_1"})).json()["version"] == 1
    del fleet.hosts["old"]
    await fleet.join("new", version=3, label="step_3")
    assert (await fleet.router.ask("/update_weights", {"weight_dir": "step_2"})).json()["version"] == 3


async def test_calls_carry_only_the_callers_token_and_go_only_to_trusted_hosts(fleet, tmp_path):
    good, untrusted = write_certificate(tmp_path / "good"), write_certificate(tmp_path / "untrusted")
    await fleet.start(ca_file=good[0])
    trusted = await fleet.join("trusted", token=TOKEN, tls=server_tls(*good))
    other = await fleet.join("other", token=TOKEN, tls=server_tls(*untrusted))
    assert (await fleet.router.ask("/abort_request", {"abort_all": True})).status == 401
    headers = {"Authorization": f"Bearer {TOKEN}"}
    assert (await fleet.router.ask("/abort_request", {"abort_all": True}, headers=headers)).status == 200
    assert (trusted.engine.count("/abort_request"), other.engine.count("/abort_request")) == (1, 0)


async def test_no_call_without_the_token_changes_the_routers_state_or_renews_its_pause(fleet):
    only = await fleet.join("only", token=TOKEN)
    assert (await fleet.router.ask("/pause", {}, headers={"X-Api-Key": TOKEN})).status == 200
    before, calls = dict(vars(fleet.router.api)), len(only.engine.calls)
    local = ("/workers", "/list_workers", "/add_worker", "/remove_worker")  # these report or ignore the one worker
    for route in fleet.router.api.application().router.routes():
        if not (path := route.resource.canonical).startswith(local):
            method = route.method.replace("*", "POST")
            answer = await fleet.router.ask(path, {"weight_dir": "step_0"} if method == "POST" else None, method=method)
            assert answer.status == 401, path
    assert (vars(fleet.router.api), len(only.engine.calls)) == (before, calls)


@pytest.mark.slow
async def test_slime_steps_through_haproxy_while_dial_out_hosts_come_and_go(head, root):
    async with contextlib.AsyncExitStack() as stack:
        enter = stack.enter_async_context
        client, router = await enter(AsyncClient(head.config.local.socket)), await enter(router_of(head))

        async def publish(number):
            await head.publish(host.STREAM, write_weights(root / str(number), number), label=f"weight_v{number:06d}")

        async def join(name, hosts):
            life = await enter(contextlib.AsyncExitStack())
            member = await life.enter_async_context(member_of(head, root, name))
            engine = await life.enter_async_context(ContractSglang(key=TOKEN))
            settings = {"engine_url": engine.url, "engine_keys": (TOKEN,), "wait_on_update_calls": True}
            await life.enter_async_context(host.gateway(member.config.local.socket, **settings))
            await client.wait_fleet(host.STREAM, 1, hosts=hosts, timeout_s=PATIENCE_S)
            return life

        async def step(number, hosts):
            assert (await router.ask("/pause_generation", {})).headers["X-Patchswarm-Gateways"].startswith(f"{hosts}/")
            await publish(number)
            for path, body in (
                ("/update_weights_from_disk", {"weight_version": str(number)}),
                ("/continue_generation", {}),
            ):
                assert (await router.ask(path, body)).status == 200
            await check(number, hosts)

        async def check(number, hosts):
            used = set()
            while len(used) < hosts:
                answer = await router.generate()
                assert answer.json()["meta_info"]["weight_version"] == str(number)
                assert answer.json()["output_ids"] == [number] * 4
                used.add(answer.headers["X-Patchswarm-Gateway"])
            assert all(each.endswith(".tunnel") for each in used)

        await publish(10)
        first = await join("first", 1)
        await step(11, 1)
        await join("second", 2)
        await check(11, 2)
        await step(12, 2)
        await first.aclose()
        assert (await router.ask("/abort_request", {"abort_all": True})).status == 200
        await step(0, 1)  # the trainer has restarted
