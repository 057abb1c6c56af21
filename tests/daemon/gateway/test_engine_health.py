"""An engine that cannot generate is out of service until it can. A bad request, a queue or a pause is no such fault."""

import asyncio
from types import SimpleNamespace

import pytest
from aiohttp import web
from daemon.gateway.drivers.contract_sglang import ContractSglang
from daemon.gateway.drivers.contract_vllm import ContractVllm
from daemon.gateway.simulated import simulated
from support.timing import takes, until

from daemon.gateway import host
from patchswarm.daemon.gateway.access import STREAM_HEADER
from patchswarm.daemon.gateway.core import events
from patchswarm.daemon.gateway.core.state import Pause
from patchswarm.daemon.gateway.drivers.limits import STALL_S

pytestmark = simulated

COMPLETE = "/v1/completions"


def ailing(base):
    """Return an engine with a /health. The prompt "poison" earns a 500 even when it is healthy."""

    class Ailing(base):
        def __init__(self):
            super().__init__()
            self.ills = SimpleNamespace(health=200, health_s=0.0, requests=200, needs_top_k=False)
            self.responsive = asyncio.Event()
            self.responsive.set()
            self.checks = 0

        def routes(self, app):
            @web.middleware
            async def ail(request, handler):
                await self.responsive.wait()
                if request.path == "/health":
                    self.checks += 1
                    await asyncio.sleep(self.ills.health_s)
                    return web.Response(status=self.ills.health)
                if request.path in {COMPLETE, "/generate"}:
                    status = 500 if "poison" in await request.text() else self.ills.requests
                    if self.ills.needs_top_k and not all(map((await request.json()).get, ("top_k", "temperature"))):
                        status = 500
                    if status != 200 and (await request.json()).get("stream"):
                        return web.Response(text='data: {"error": {"code": 500}}\n\n', content_type="text/event-stream")
                    if status != 200:
                        return web.json_response({"error": {"message": "CUDA error"}}, status=status)
                return await handler(request)

            super().routes(app)
            app.middlewares.append(ail)

    return Ailing()


@pytest.fixture(params=[ContractVllm, ContractSglang], ids=["vllm", "sglang"])
async def engine(request):
    async with ailing(request.param) as running:
        yield running


@pytest.fixture
async def gateway(open_serving, engine):
    return await open_serving(engine)


async def test_a_failing_health_check_ends_the_requests_and_costs_no_reload(gateway, engine):
    request = await engine.start_stalled(gateway.generate(COMPLETE))
    engine.ills.health = 503
    await gateway.until(lambda status: "GET /health answered 503" in str(status.faults))
    with takes(STALL_S / 2 - 0.1, STALL_S / 2 + 1):
        assert (await request).json()["error"]["type"] == "EngineUnavailable"
    assert (await gateway.ask("/health?held=ok")).status == 503
    engine.ills.health = 200
    await engine.allow(None)
    assert len((await gateway.until(lambda status: status.ready)).moves) == 1
    assert (await gateway.generate(COMPLETE)).status == 200


async def test_an_idle_engine_is_asked_unless_that_would_make_it_generate(gateway, engine):
    engine.ills.health = 503
    if engine.kind == "sglang":
        await asyncio.sleep(STALL_S)
        assert not engine.checks
        request = await engine.start_stalled(gateway.generate(COMPLETE))
    await gateway.until(lambda status: "GET /health answered 503" in str(status.faults))
    if engine.kind == "sglang":
        await engine.allow(None)
        await request


@pytest.mark.parametrize(("health", "stream"), [(200, False), (200, True), (500, False)])
async def test_an_engine_that_fails_every_request_is_out_from_the_first_and_still_updated(
    gateway, node, engine, health, stream
):
    engine.ills.health, engine.ills.requests = health, 500
    first = await gateway.generate(COMPLETE, stream=stream)
    assert first.status == (200 if stream else 503)
    (fault,) = (await gateway.until(lambda status: status.faults)).faults
    assert ("cannot generate one token" in fault and "CUDA error" in fault) or (health, engine.kind) == (500, "vllm")
    await node.commit(2)
    assert not (await gateway.at(2)).ready
    engine.ills.health = engine.ills.requests = 200
    await gateway.until(lambda status: status.ready)
    assert (await gateway.generate(COMPLETE)).json()["weight_version"] == "2"


async def test_a_greedy_request_does_not_disable_an_engine_that_returns_sampling_masks(gateway, engine):
    engine.ills.needs_top_k = engine.kind == "vllm"
    assert (await gateway.generate(COMPLETE, temperature=0)).status == (500 if engine.ills.needs_top_k else 200)
    assert (await gateway.generate(COMPLETE, temperature=1, top_k=20)).status == 200


async def test_bad_requests_keep_their_500_and_the_engine_stays_in_service_even_if_it_is_busy(gateway, engine):
    answers = await asyncio.gather(*(gateway.generate(COMPLETE, prompt="poison") for _ in range(20)))
    assert {(each.status, each.json()["error"]["message"]) for each in answers} == {(500, "CUDA error")}
    assert engine.generated
    request = await engine.start_stalled(gateway.generate(COMPLETE))
    with takes(5):  # the probe's token waits in the queue
        assert (await gateway.generate(COMPLETE, prompt="poison")).status == 500
    assert gateway.status.ready
    await engine.allow(None)
    assert (await request).status == 200


@pytest.mark.parametrize("why", ["a pause", "a load", "a long forward pass"])
async def test_a_health_check_that_fails_from_waiting_is_no_fault(gateway, node, engine, why, monkeypatch):
    updater, verdicts, diagnosed = gateway.updater, [], events.diagnosed
    monkeypatch.setattr(events, "diagnosed", lambda fault, why: verdicts.append(why) or diagnosed(fault, why))
    request = await engine.start_stalled(gateway.generate(COMPLETE))
    engine.ills.health, engine.ills.health_s = 503, 8.0
    updater.health.suspect()
    await until(lambda: engine.checks)
    if why == "a pause":
        updater.gate.dispatch(events.held("trainer", Pause("trainer", keep_cache=True)))
    elif why == "a load":
        engine.faults = {"/collective_rpc": ["wait"], "/update_weights_from_disk": ["wait"]}
        await node.commit(2)
        await until(lambda: updater.limits.loading_s)
    if why == "a long forward pass":
        await until(lambda: engine.checks > 2, STALL_S)
    else:
        engine.ills.health_s = 0.0
        assert await updater.health.diagnose() == ""
        await asyncio.sleep(STALL_S)
    assert not any(verdicts)
    engine.go_on.set()
    request.cancel()


@pytest.mark.parametrize("kind", ["vllm", "openai"])
async def test_an_engine_that_accepts_connections_and_hangs_loses_its_requests_and_returns(local, node, kind):
    await node.commit(1)
    async with (
        ailing(ContractVllm) as engine,
        host.gateway(local[1], engine=kind, engine_url=engine.url) as gateway,
    ):
        await until(lambda: not gateway.updater.context.gate.blocked)
        request = await engine.start_stalled(gateway.generate(COMPLETE))
        engine.responsive.clear()
        with takes(1.5 * STALL_S, 1.5 * STALL_S + 5):  # the next probe and the next look come on top
            assert "(--stall-timeout)" in (await request).json()["error"]["message"]
        engine.responsive.set()
        await engine.allow(None)
        await until(lambda: not gateway.updater.context.gate.blocked)
        assert (await gateway.generate(COMPLETE)).status == 200


WAITS = {"min_version": 1, "wait_s": 20}


@pytest.mark.parametrize("asked", [WAITS, {"min_version": 1}, {"exact_version": 1}])
async def test_a_request_that_may_wait_outlasts_a_new_gateways_first_check(open_gateway, node, engine, asked):
    await node.commit(1)
    await node.commit(2)
    engine.responsive.clear()
    gateway = await open_gateway(engine)
    asyncio.get_running_loop().call_later(3, engine.responsive.set)
    with takes(3, 4):
        answer = await gateway.generate(COMPLETE, weight_version=asked)
    assert answer.status == 200
    assert answer.json()["weight_version"] == ("1" if "exact_version" in asked else "2")


@pytest.mark.parametrize(("asked", "waits_s"), [({}, 0), ({"wait_s": 2}, 0), ({"min_version": 1, "wait_s": 2}, 2)])
async def test_the_first_check_holds_a_request_no_longer_than_it_may_wait(open_gateway, engine, asked, waits_s):
    engine.responsive.clear()
    gateway = await open_gateway(engine)
    with takes(waits_s):
        answer = await gateway.generate(COMPLETE, weight_version=asked)
    assert answer.status == 503
    assert answer.json()["error"]["message"].endswith("the engine has not been checked yet; try again")


async def test_a_first_check_that_hangs_ends_the_wait_with_its_cause(open_gateway, engine):
    engine.responsive.clear()
    gateway = await open_gateway(engine)
    with takes(STALL_S, STALL_S + 2):
        answer = await gateway.generate(COMPLETE, weight_version={"min_version": 1, "wait_s": 100})
    assert answer.status == 503
    assert "(--stall-timeout)" in answer.json()["error"]["message"]


async def test_a_first_check_that_fails_ends_the_wait_with_its_cause(local):
    async with host.gateway(local[1], engine_url="http://127.0.0.1:1") as gateway:
        with takes(0, 1):
            answer = await gateway.generate(COMPLETE, weight_version=WAITS)
    assert answer.status == 503
    assert "checked yet" not in answer.json()["error"]["message"]
    assert "127.0.0.1:1" in answer.json()["error"]["message"]


async def test_a_routed_request_does_not_wait_through_the_first_check_for_a_missing_adapter(open_gateway, node, engine):
    await node.commit(1)
    engine.responsive.clear()
    gateway = await open_gateway(engine, adapters={"poet": "poet"})
    asyncio.get_running_loop().call_later(3, engine.responsive.set)
    body = {"model": "poet", "prompt": "hi", "weight_version": WAITS}
    with takes(0):
        answer = await gateway.ask(COMPLETE, body, headers={STREAM_HEADER: "poet"})
    assert answer.status == 503
    assert "stream poet: no weights confirmed yet" in answer.json()["error"]["message"]
