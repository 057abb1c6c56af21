"""An engine whose workers stop answering is soon out of service. One that is only slow loses nothing."""

import asyncio

import pytest
from daemon.gateway.simulated import simulated
from support.timing import takes, until

from patchswarm.daemon.engines.plugin_protocol import Commit, Compare, Continue, Describe, Inspect, Reload
from patchswarm.daemon.gateway.access import ATTEMPTS_HEADER
from patchswarm.daemon.gateway.drivers.base import EngineGoneError, EngineHungError
from patchswarm.daemon.gateway.drivers.limits import STALL_S, EngineLimits, Work, work_of
from patchswarm.daemon.gateway.drivers.vllm import VllmEngine
from patchswarm.daemon.gateway.update.supervised import SupervisedUpdater

LOADS = {"sglang": "/update_weights_from_disk", "vllm": "/collective_rpc"}
COMPLETE = "/v1/completions"


def loads(engine):
    return sum(path == LOADS[engine.kind] and body.get("method") != "__dir__" for path, body in engine.calls)


async def begin_slow_load(node, engine):
    engine.faults[LOADS[engine.kind]] = ["wait"]
    await node.commit(2)
    await until(lambda: loads(engine) == 2)
    engine.workers_free.clear()


def end_slow_load(engine):
    engine.go_on.set()
    engine.workers_free.set()


@simulated
@pytest.mark.parametrize("doing", ["polling", "holding the lock", "draining"])
async def test_frozen_workers_end_the_requests_and_cost_no_reload(open_serving, node, engine, doing):
    gateway = await open_serving(engine)
    running = await engine.start_stalled(gateway.generate(COMPLETE, weight_version={"exact_version": 1}))
    if doing == "holding the lock":
        await gateway.updater.context.engine_lock.acquire()
    elif doing == "draining":
        await node.commit(2)
        await gateway.until(lambda status: status.state == "pausing")
    engine.workers_free.clear()
    with takes(1.5 * STALL_S, 1.5 * STALL_S + 5):  # the next ping and the next look come on top
        answer = await running
    assert (answer.status, answer.json()["error"]["type"]) == (503, "EngineUnavailable")
    health = await gateway.ask("/health?held=ok")
    assert health.status == 503
    assert "did not answer within 25 s (--stall-timeout)" in health.json()["reasons"][0]
    await asyncio.sleep(STALL_S)  # a reload that began now would pass for a slow one, and hide the stall
    assert (gateway.updater.limits.loading_s, (await gateway.ask("/health?held=ok")).status) == (0, 503)
    engine.workers_free.set()
    await engine.allow(None)
    await until(lambda: not gateway.updater.limits.overdue)
    version = 2 if doing == "draining" else 1
    await gateway.at(version)
    await gateway.until(lambda status: status.ready)
    assert (await gateway.generate(COMPLETE)).json()["weight_version_end"] == version == loads(engine)


@simulated
async def test_an_engine_that_dies_while_the_lock_is_held_is_noticed(open_serving, engine):
    gateway = await open_serving(engine, stall_timeout_s=1.0)
    async with gateway.updater.context.engine_lock:
        await engine.stop()
        await gateway.until(lambda status: "no answer" in str(status.faults))


@simulated
async def test_a_load_beyond_its_limit_is_sent_once_keeps_its_lease_and_raises_the_limit(open_serving, node, engine):
    gateway = await open_serving(engine, load_timeout_s=10)
    limits = gateway.updater.limits
    await begin_slow_load(node, engine)
    with takes(10, 11):
        held = await gateway.generate(COMPLETE)
    assert held.status == 503
    assert "--load-timeout" in held.json()["error"]["message"]
    assert (await gateway.ask("/health?held=ok")).status == 503
    await asyncio.sleep(50 - limits.loading_s)
    assert (node.open_leases, engine.waiting.count("/update_weights_from_disk")) == (1, 0)
    end_slow_load(engine)
    assert (await gateway.at(2)).moves[-1].loads == 1
    await gateway.until(lambda status: status.ready)
    assert loads(engine) == 2
    assert limits.load_s == pytest.approx(3 * 50)


@simulated
async def test_a_load_within_the_limit_of_a_slow_start_is_no_fault(open_serving, node, engine):
    gateway = await open_serving(engine, load_timeout_s=10)
    limits = gateway.updater.limits
    limits.measured(1800)
    assert limits.load_s == 5400
    await begin_slow_load(node, engine)
    held = asyncio.create_task(gateway.generate(COMPLETE))
    await asyncio.sleep(2 * STALL_S)
    assert (await gateway.ask("/health?held=ok")).status == 200
    assert "new requests are held" in (await gateway.ask("/health")).json()["reasons"][0]
    end_slow_load(engine)
    assert (await held).json()["weight_version_start"] == 2


@simulated
async def test_a_router_gets_its_request_back_from_a_long_load(open_serving, node, engine):
    gateway = await open_serving(engine, load_timeout_s=60)
    await begin_slow_load(node, engine)
    with takes(60 / 3):
        answer = await gateway.ask(COMPLETE, {}, headers={ATTEMPTS_HEADER: "4"})
    assert (answer.status, answer.json()["error"]["type"]) == (503, "UpdatePending")
    end_slow_load(engine)


@simulated
async def test_calls_that_wait_behind_a_load_get_their_whole_limit_after_it():
    limits = EngineLimits()
    async with limits.waiting("poll", Work.STEP):
        async with limits.waiting("reload", Work.LOAD):
            await asyncio.sleep(2 * STALL_S)
            assert limits.overdue == ""
        await asyncio.sleep(STALL_S - 0.1)
        assert limits.overdue == ""
        await asyncio.sleep(0.2)
        assert limits.overdue.startswith("poll did not answer")


@pytest.mark.parametrize(
    ("command", "sliced", "work"),
    [
        (Describe(), True, Work.STEP),
        (Continue(), True, Work.STEP),
        (Compare("path", "pass"), True, Work.STEP),
        (Commit("m", reload=False), True, Work.STEP),
        (Inspect("path", sliced=True), True, Work.STEP),
        (Inspect("path", sliced=True), False, Work.LOAD),
        (Commit("m", reload=True), True, Work.LOAD),
        (Commit("m", reload=False, check=True), True, Work.LOAD),
        (Reload("path"), True, Work.LOAD),
    ],
)
def test_only_commands_that_may_read_the_whole_model_get_the_load_limit(command, sliced, work):
    assert work_of(command, sliced=sliced) is work


@simulated
async def test_a_driver_without_a_gateway_gives_up_after_its_limit(vllm):
    vllm.faults["/weight_info"] = ["hang"]
    async with VllmEngine(vllm.url, load_timeout_s=60) as driver:
        with takes(60), pytest.raises(EngineHungError, match="GET /weight_info did not answer"):
            await driver.running()


async def test_no_call_stays_open_or_begins_once_the_engine_is_being_stopped(open_serving, vllm):
    gateway = await open_serving(vllm)
    updater = gateway.updater
    async with updater.context.engine_lock:
        vllm.workers_free.clear()
        call = asyncio.create_task(updater.context.engine.probe_plugin())
        await until(lambda: vllm.waiting)
        poll = asyncio.create_task(updater.monitor.look())
        await asyncio.sleep(0)
        SupervisedUpdater.engine_stopped(updater, "a restart")
        with pytest.raises(EngineGoneError, match=r"^the engine is being replaced$"):
            await call
        with pytest.raises(EngineGoneError, match="being replaced"):
            await updater.context.engine.resume()
    await poll
    await until(lambda: not vllm.waiting)
    assert gateway.status.reasons[0] == "the engine is not available: a restart"
