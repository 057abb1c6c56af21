"""An engine follows steps that rearrange the files, and catches up by bounded deltas. Daemons and workers are real."""

import contextlib
import json

import pytest

pytest.importorskip("torch")

from daemon.engines.sharded_model import ModelWorker
from daemon.gateway.plugin_host import PluginHost
from msgspec.structs import replace
from safetensors.torch import save_file
from support.checkpoints import files_of
from support.timing import PATIENCE_S, until

from daemon.gateway import host
from patchswarm.daemon.config.units import Size
from patchswarm.daemon.gateway.admission import AdmissionGate
from patchswarm.daemon.gateway.core.state import GatewayState
from patchswarm.daemon.gateway.update.switch import VersionSwitch

pytestmark = pytest.mark.extended


class Rearranging(PluginHost):
    async def publish(self, version, side=None):
        folder, tensors, shards = self.root / str(version), self.weights(version), 1 + version % 3
        folder.mkdir()
        places = {name: f"part{(at + version) % shards}.safetensors" for at, name in enumerate(tensors)}
        for file in set(places.values()):
            own = {name: each for name, each in tensors.items() if places[name] == file}
            save_file(own, folder / file, {"log": "step, " * version})
        index = {"model.safetensors.index.json": {"weight_map": places}} if shards > 1 else {}
        files = {"config.json": {"rms_norm_eps": 0.1}, "metrics.json": [0.5] * version} | index | (side or {})
        for name, value in files.items():
            (folder / name).write_text(json.dumps(value))
        await self.head.publish(host.STREAM, folder, version=version)


@contextlib.asynccontextmanager
async def fleet_of(root, vllm, rebuild="on_demand", limit_bytes=0):
    async with Rearranging.running(root, vllm, rebuild=rebuild, max_delta_bytes=Size(limit_bytes)) as fleet:
        await fleet.commit(1)
        await fleet.start()
        await fleet.serving(1)
        yield fleet


ONE_STEP = 4000
"""A limit that leaves no room for a second step."""


@pytest.mark.parametrize("rebuild", ["on_demand", "each_step"])
async def test_rearranged_files_cost_no_reload_but_a_new_tokenizer_or_config_is_noticed(root, vllm, rebuild):
    async with fleet_of(root, vllm, rebuild) as fleet:
        for version in 2, 3, 5:
            move = await fleet.step(version)
            assert (move.method, move.relative, move.files_reason) == ("delta", rebuild == "on_demand", "")
            await fleet.member.node.service.wait(host.STREAM, version, PATIENCE_S)
            assert (await fleet.gateway.ask("/patchswarm/verify", {})).json()["match"]
        move = await fleet.step(6, {"tokenizer.json": {}})
        assert (move.method, "tokenizer.json" in move.files_reason) == ("delta", rebuild == "on_demand")
        await fleet.publish(7, {"config.json": {"rms_norm_eps": 0.25}})
        assert "rms_norm_eps" in (await fleet.gateway.until(lambda status: status.last_error)).last_error
        fleet.assert_holds(6)


@pytest.mark.parametrize("rebuild", ["on_demand", "each_step"])
async def test_a_version_that_changes_a_frozen_tensor_is_refused_before_any_write(root, vllm, rebuild, monkeypatch):
    """Version 5 changes `packed`, and only the last rank keeps its first value."""

    def why_frozen(worker, name):
        return "it is kept" if (worker, name) == (vllm.workers[1], "packed") else ""

    monkeypatch.setattr(ModelWorker, "why_frozen", why_frozen)
    async with fleet_of(root, vllm, rebuild) as fleet:
        assert (await fleet.step(4)).method == "delta"
        await fleet.publish(5)
        status = await fleet.gateway.until(lambda status: status.last_error)
        assert "it changes 'packed', but it is kept" in status.last_error
        assert status.ready
        fleet.assert_holds(4)
        fleet.weights = lambda _version: Rearranging.weights(3)
        assert (await fleet.step(6)).method == "delta"


@pytest.mark.parametrize("rebuild", ["on_demand", "each_step"])
async def test_absolute_deltas_are_taken_in_stages_within_the_limit(root, vllm, rebuild, monkeypatch):
    monkeypatch.setattr(GatewayState, "sums_problem", "the plugin is too old")
    async with fleet_of(root, vllm, rebuild, ONE_STEP) as fleet:
        await fleet.miss(2, 3, 4)
        await fleet.start()
        await fleet.serving(4)
        assert fleet.moves() == [(2, "delta"), (3, "delta"), (4, "delta")]


async def test_an_engine_whose_drains_outlast_a_delta_catches_up_under_one_drain(root, vllm, monkeypatch):
    """Two steps arrive during the first drain, and a delta covers one."""
    async with fleet_of(root, vllm, limit_bytes=ONE_STEP) as fleet:
        await fleet.miss(2, 3, 4)
        drain, record, coming, held = AdmissionGate._drain, VersionSwitch.record, [5, 6], []

        async def slow_drain(gate, *given):
            held.append(gate.state.holds_requests)
            while coming:
                await fleet.publish(version := coming.pop(0))
                await fleet.gateway.until(lambda status, version=version: version in status.streams[0].held)
            await drain(gate, *given)

        monkeypatch.setattr(AdmissionGate, "_drain", slow_drain)
        monkeypatch.setattr(VersionSwitch, "record", lambda self, move: record(self, replace(move, drained_s=600.0)))
        await fleet.start()
        await until(lambda: len(held) > 1)
        assert (await fleet.gateway.generate("/v1/completions")).status == 200
        assert fleet.moves() == [(version, "delta") for version in range(2, 7)]
        await fleet.step(7)
        assert held == [False, True, True, True, True, False]


@pytest.mark.slow
@pytest.mark.timeout(900)
async def test_an_engine_catches_up_with_two_hundred_steps_without_files(root, vllm, monkeypatch):
    async with fleet_of(root, vllm, limit_bytes=10_000) as fleet:
        before, record, moves = fleet.slot_files(), VersionSwitch.record, []
        await fleet.miss(*range(2, 202))
        monkeypatch.setattr(VersionSwitch, "record", lambda self, move: (moves.append(move), record(self, move)))
        await fleet.start()
        await until(lambda: moves and moves[-1].version == 201, 600)
        fleet.assert_holds(201)
        assert (len(moves) > 5, {move.relative for move in moves}, fleet.slot_files()) == (True, {True}, before)
        async with fleet.member.node.service.open_version(host.STREAM, 201) as opened:
            assert files_of(opened.path) == files_of(root / "201")
