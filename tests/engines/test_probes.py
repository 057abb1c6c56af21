"""The gateway's probes stay out of a real engine's log, and do not disturb an update."""

import asyncio
import re

import aiohttp
import pytest
from real_engines import models

from patchswarm.daemon.engines import probe_log
from patchswarm.daemon.engines.plugin_protocol import METHOD, Continue, Inspect, Stage
from patchswarm.daemon.gateway.drivers.base import NO_PLUGIN, EngineRefusedError, Load
from patchswarm.daemon.gateway.drivers.sglang import SglangEngine
from patchswarm.daemon.gateway.drivers.vllm import VllmEngine
from patchswarm.daemon.gateway.version_policy import Applied

from .conftest import KEY

SETUPS = ("vllm-dense", "sglang-lora")
DRIVERS = {"vllm": VllmEngine, "sglang": SglangEngine}


def driver_of(rig, *keys):
    return DRIVERS[rig.engine.kind](rig.engine.url, load_timeout_s=240, keys=keys)


async def test_the_log_has_requests_and_failed_probes_only(rig):
    async with driver_of(rig, KEY) as driver, driver_of(rig) as keyless:
        await driver.probe_plugin()
        size = rig.engine.log.stat().st_size
        await asyncio.gather(driver.running(), driver.condition(), driver.ping(), driver.adapter_path("poet"))
        await rig.ask("/v1/models")
        with pytest.raises(EngineRefusedError):
            await (keyless.adapter_path("poet") if rig.engine.kind == "vllm" else keyless.call_plugin(Continue()))
    logged = re.findall(r'"\w+ (\S+) HTTP/1.1" (\d+)', rig.engine.log.read_bytes()[size:].decode())
    refused = "/v1/models" if rig.engine.kind == "vllm" else "/weights_checker"
    assert logged == [("/v1/models", "200"), (f"{refused}?patchswarm=probe", "401")]


async def test_polls_and_adapter_loads_may_run_beside_every_slice(rig, tmp_path, monkeypatch):
    adapter = Load("", str(models.write_adapter(tmp_path / "adapter", seed=1)), Applied(1, 1, ""), None, "beside")
    call_plugin, slices = DRIVERS[rig.engine.kind].call_plugin, []

    async def call(engine, command):
        if not isinstance(command, Inspect | Stage | Continue):
            return await call_plugin(engine, command)
        slices.append(type(command))
        beside = other.load(adapter, full=False), other.condition()
        return (await asyncio.gather(call_plugin(engine, command), *beside))[0]

    async with driver_of(rig, KEY) as other:
        with monkeypatch.context() as patch:
            patch.setattr(type(other), "call_plugin", call)
            moves = [await rig.update(each) for each in (rig.checkpoints.middle, rig.checkpoints.final)]
            assert (await rig.ask("/patchswarm/verify", {})).json()["match"]
        assert [(move.method, move.loads) for move in moves] == [("delta", 1)] * 2
        assert slices.count(Stage) >= 2
        assert rig.gateway.status.stale_modules == []
        assert await rig.output(3) == rig.fresh
        await other.call("POST", "/v1" * (other.name == "vllm") + "/unload_lora_adapter", {"lora_name": "beside"})


class TestWithoutThePlugin:
    SETUPS = ("vllm-noplugin", "sglang-noplugin")

    async def test_the_mark_changes_no_status_and_a_missing_plugin_is_no_failure(self, rig):
        bodies = {"/collective_rpc": {"method": "__dir__"}, "/weights_checker": {"action": METHOD}}
        for key in "wrong", KEY:
            async with aiohttp.ClientSession(rig.engine.url, headers={"Authorization": f"Bearer {key}"}) as session:
                for method, path in map(str.split, probe_log._ROUTES):
                    statuses = []
                    for each in path, probe_log.marked(method, path):
                        async with session.request(method, each, json=bodies.get(path)) as response:
                            statuses.append(response.status)
                    assert statuses[0] == statuses[1] < 500, path
        async with driver_of(rig, KEY) as driver:
            assert await driver.probe_plugin() == NO_PLUGIN
