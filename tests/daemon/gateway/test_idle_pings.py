"""Without the plugin, each ping makes vLLM's workers spin. So they are pinged often only under traffic."""

import asyncio

import pytest
from daemon.gateway.simulated import simulated
from support.timing import until

from patchswarm.daemon.engines.plugin_protocol import Reply
from patchswarm.daemon.gateway.core import events
from patchswarm.daemon.gateway.drivers.base import Condition
from patchswarm.daemon.gateway.drivers.limits import STALL_S
from patchswarm.daemon.gateway.drivers.vllm import VllmEngine

pytestmark = simulated

PING_S = STALL_S / 10


@pytest.fixture
async def gateway(open_serving, vllm):
    running = await open_serving(vllm)
    await asyncio.sleep(5 * PING_S)
    vllm.calls.clear()
    return running


async def test_workers_are_pinged_during_a_request_and_not_before_or_after(gateway, vllm):
    await asyncio.sleep(5 * PING_S)
    assert vllm.count("/collective_rpc") == 0
    await vllm.allow(0)
    request = asyncio.create_task(gateway.generate("/v1/completions"))
    await until(lambda: vllm.count("/collective_rpc") >= 3)
    await vllm.allow(None)
    assert (await request).status == 200
    await asyncio.sleep(5 * PING_S)
    vllm.calls.clear()
    await asyncio.sleep(5 * PING_S)
    assert vllm.count("/collective_rpc") == 0


async def test_a_request_between_two_pings_counts_as_traffic(gateway, vllm):
    await gateway.generate("/v1/completions", max_tokens=1)
    await until(lambda: ("/collective_rpc", {"method": "__dir__"}) in vllm.calls)


async def test_a_worker_that_freezes_without_traffic_is_still_found(gateway, vllm):
    vllm.workers_free.clear()
    await until(lambda: vllm.waiting, 2 * 2 * STALL_S)  # two limits for each of its two workers
    await asyncio.sleep(STALL_S - 0.1)
    assert not gateway.status.faults
    await asyncio.sleep(1.2)
    assert "a worker did not answer" in str(gateway.status.faults)


async def test_the_workers_of_all_replicas_count_as_spinning(vllm):
    vllm.replicas = 4
    async with VllmEngine(vllm.url, load_timeout_s=60) as engine:
        await engine.probe_plugin()
        assert engine.spinners == 8


async def test_with_the_plugin_pings_replace_the_polls_that_the_engine_lock_holds_up(gateway, vllm):
    context, worker = gateway.updater.context, Reply(manifest=gateway.updater.state.model.applied.manifest)
    async with context.engine_lock:
        context.gate.dispatch(events.described("vllm", Condition(workers=(worker,))))
        await until(lambda: vllm.count("/collective_rpc") >= 3)
