"""Updates of a MoE and its draft on a device that vLLM's KV cache fills, as real_engines/full_gpu.py pretends."""

import asyncio
import re

import pytest
from engines.conftest import first_output
from real_engines.install import device
from support.timing import until

from daemon.gateway import host

SETUPS = ("full-gpu",)
pytestmark = pytest.mark.skipif(device() != "cpu", reason="on a GPU, test_releases.py has the real cache")


async def state(rig, refusals=0):
    body = {"method": "device_state", "kwargs": {"refusals": str(refusals)}}
    return (await rig.ask_engine("/collective_rpc", body)).json()["results"][0]


async def test_reloads_and_probes_borrow_the_cache_and_a_worker_that_cannot_return_it_exits(rig):
    assert "too little free memory to probe" in rig.engine.log.read_text()
    await state(rig, refusals=2)  # vLLM's own two attempts to map the cache
    checked = await rig.update(rig.checkpoints.middle)
    assert (checked.method, checked.checked, checked.loads) == ("delta", True, 1)
    before = await state(rig)
    assert before == {"loans": before["loans"] or None, "mapped": True, "capped": True}
    plain = await rig.update(rig.checkpoints.final)
    assert (plain.reason, plain.checked, plain.loads) == ("the engine has the plugin", False, 1)
    assert await state(rig) == before
    assert await asyncio.to_thread(first_output, rig.engine, rig.setup) == rig.fresh
    assert not re.search("ERROR:patchswarm|Failed to load weights", rig.engine.log.read_text())

    await state(rig, refusals=100)
    await rig.restart_gateway(update="full")
    await rig.head.publish(host.STREAM, rig.checkpoints.first)
    await until(lambda: rig.engine.process.poll() is not None, 120)
    assert "the KV cache did not get its memory back" in rig.engine.log.read_text()
