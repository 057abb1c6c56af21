"""Updates under the defaults of an engine's release: its reload mode, KV cache, CUDA graphs and optimizations."""

import shutil

import msgspec
import pytest
from real_engines import models
from real_engines.install import VERSIONS, device
from real_engines.launch import serve_with
from support.daemons.serving import Serve

from patchswarm.daemon.engines.plugin_protocol import METHOD, Reload
from patchswarm.daemon.engines.release_range import numbers
from patchswarm.daemon.errors import Exit


async def call(rig, method, **kwargs):
    return (await rig.ask_engine("/collective_rpc", {"method": method, "kwargs": kwargs})).json()["results"][0]


class TestDefaults:
    SETUPS = ("defaults",)

    async def test_a_gpu_runs_graphs_on_the_default_cache_and_updates_equal_a_fresh_engine(self, rig):
        on_gpu, first = device() == "cuda", await rig.output(1)
        assert first != rig.fresh
        for version, name, expected in [(2, "final", rig.fresh), (3, "first", first), (4, "final", rig.fresh)]:
            report = await rig.update(getattr(rig.checkpoints, name))
            assert (report.method, report.loads) == ("delta", 1), report
            assert await rig.output(version) == expected
        assert (await rig.ask("/patchswarm/verify", {})).json()["match"]
        assert rig.gateway.status.stale_modules == []

        info = (await rig.ask_engine("/server_info?config_format=json")).json()
        if rig.engine.kind == "sglang":
            await rig.output(4, max_tokens=100)  # it logs every 40th step
            assert (info["max_total_tokens"] is None) == on_gpu
            assert f"{device()} graph: {on_gpu}" in rig.engine.log.read_text()
        else:
            cache, compilation = (info["vllm_config"][f"{name}_config"] for name in ("cache", "compilation"))
            assert (cache["kv_cache_memory_bytes"] is None) == bool(compilation["cudagraph_capture_sizes"]) == on_gpu
            if on_gpu and numbers(VERSIONS["vllm"]) >= (0, 35):
                assert cache["enable_extensible_kv_cache"]


class TestReloadModes:
    SETUPS = ("vllm-dense-fp8-defaults",)

    async def test_a_partial_reload_reads_only_the_changed_module_also_after_a_failed_reload(self, rig, tmp_path):
        tensors, layer = models.read_tensors(rig.checkpoints.final), "model.layers.1.mlp"
        module = sorted(name for name in tensors if name.startswith((f"{layer}.gate_proj", f"{layer}.up_proj")))
        other = models.read_tensors(rig.checkpoints.other)
        changed = models.write_variant(rig.checkpoints.final, tmp_path / "a", tensors | {n: other[n] for n in module})
        unfit = tensors | {"model.layers.1.self_attn.o_proj.weight": tensors["model.norm.weight"].clone()}
        lacking = {name: tensor for name, tensor in tensors.items() if name not in module}
        proof = (await rig.ask("/patchswarm/verify", {})).json()["ranks"]
        for number, broken in enumerate((lacking, unfit)):
            before, moves = await rig.output(1), len(rig.gateway.status.moves)
            folder = models.write_variant(rig.checkpoints.final, tmp_path / str(number), broken)
            await call(rig, METHOD, message=msgspec.json.encode(Reload(str(folder))).decode())
            await rig.until(lambda status, moves=moves: len(status.moves) > moves)
            assert await rig.output(1) == before
            assert (await rig.ask("/patchswarm/verify", {})).json()["ranks"] == proof

        await rig.update(rig.checkpoints.final)
        await rig.update(changed)
        assert await rig.output(3) != rig.fresh
        await call(rig, "loaded_names")
        report = await rig.update(rig.checkpoints.final)
        assert (report.method, report.loads, report.checked) == ("delta", 1, False), report
        assert (await call(rig, "loaded_names"))["names"] == module
        assert await rig.output(4) == rig.fresh

        await rig.update(changed)
        await rig.restart_gateway(update="full")
        await rig.until(lambda status: status.ready)
        assert (await rig.update(rig.checkpoints.final)).method == "full"
        assert set((await call(rig, "loaded_names"))["names"]) == tensors.keys()
        assert await rig.output(6) == rig.fresh


class TestAdapters:
    SETUPS = ("vllm-dense",)

    async def test_an_adapter_whose_files_are_gone_survives_a_reload(self, rig, tmp_path):
        folder = models.write_adapter(tmp_path / "adapter", seed=1)
        await rig.ask_engine("/v1/load_lora_adapter", {"lora_name": "kept", "lora_path": str(folder)})
        before = await rig.output(None, model="kept")
        assert before != await rig.output(1)
        shutil.rmtree(folder)
        reload = msgspec.json.encode(Reload(str(rig.checkpoints.first))).decode()
        assert "error" not in await call(rig, METHOD, message=reload)
        await rig.until(lambda status: len(status.moves) == 2)
        assert await rig.output(None, model="kept") == before
        await rig.ask_engine("/v1/unload_lora_adapter", {"lora_name": "kept"})


class TestForbiddenReloads:
    SETUPS = ("sglang-served",)

    @pytest.mark.real_start
    async def test_serve_turns_the_optimization_off_or_names_it_if_the_user_wants_it(self, setup, head, root):
        first = models.write_model(root / "first")
        await head.publish("qwen", first)
        arguments, environment = serve_with(setup.split("-")[0], root)
        arguments = ["--home", root / "none", "--stream", "qwen", "--socket", head.config.local.socket, *arguments]
        environment |= {"XDG_CACHE_HOME": str(root / "cache"), "LIKE_KIMI_K3": "1"}
        async with Serve(root, arguments, environment, 900) as serve:
            await serve.serving(1, starts=0)
            await head.publish("qwen", models.write_step(first, root / "second", seed=1))
            assert (await serve.serving(2))["moves"][-1]["method"] == "delta"
        async with Serve(root, arguments, environment | {"SGLANG_K3_SHARDED_MOE": "1"}, 900) as serve:
            assert await serve.ended() == Exit.ENGINE
        assert "SGLANG_K3_SHARDED_MOE=0" in serve.log.splitlines()[-1]
        assert serve.log.count('"starting sglang on version 2') == 1
