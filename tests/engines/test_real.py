"""Delta updates in real vLLM and SGLang. Run them with scripts/suites/engines."""

import asyncio
import base64
import pickle
import re

import pytest
import torch
from engines.generation import generation_requests, result_of
from real_engines import models

from patchswarm.daemon.engines import sglang_loader
from patchswarm.daemon.engines.refused_options import REFUSED, refusal, setting_name, vllm_options
from patchswarm.daemon.gateway.drivers import routes


async def verify(rig):
    return (await rig.ask("/patchswarm/verify", {})).json()


async def sglang_update(rig, body):
    assert (await rig.ask_engine("/begin_weight_update", {})).status == 200
    answer = await rig.ask_engine("/update_weights_from_tensor", body)
    assert (await rig.ask_engine("/end_weight_update", {})).status == 200
    return answer


async def corrupt(rig):
    """Change the engine's weights so that neither its label nor the plugin shows it."""
    call = {"vllm": ("/collective_rpc", {"method": "damage"}), "sglang": ("/weights_checker", {"action": "damage"})}
    answer = await rig.ask_engine(*call[rig.engine.kind])
    assert answer.status == 200, answer.body


async def overwrite(rig):
    """Give the engine other weights through its own routes, without changing its label."""
    if rig.engine.kind == "vllm":
        body = {"method": "reload_weights", "kwargs": {"weights_path": str(rig.checkpoints.other)}}
        answer = await rig.ask_engine("/collective_rpc", body)
    else:
        tensors = base64.b64encode(pickle.dumps([("model.norm.weight", torch.ones(models.HIDDEN))])).decode()
        answer = await sglang_update(rig, {"serialized_named_tensors": [tensors], "flush_cache": False})
    assert answer.status == 200, answer.body


class TestLayouts:
    SETUPS = ("dense", "lora", "moe", "fp8", "tp2")

    async def test_deltas_equal_a_fresh_engine(self, rig, setup):
        first = await rig.output(1)
        assert first != rig.fresh
        for checkpoint in (rig.checkpoints.middle, rig.checkpoints.final):
            report = await rig.update(checkpoint)
            assert (report.method, report.loads) == ("delta", 1), report
        assert await rig.output(3) == rig.fresh
        result = await verify(rig)
        assert result["match"]
        assert len(result["ranks"]) == (2 if "tp2" in setup else 1)
        # On a CPU, SGLang pads KV heads instead of replicating them, so its second rank has no attention weights.
        for rank in result["ranks"][: 1 if setup == "sglang-tp2" else None]:
            assert rank["checked"] + rank["unchecked"] == len(models.read_tensors(rig.checkpoints.final))
            assert rank["unchecked"] == 0 or setup.endswith("-fp8")
        await rig.update(rig.checkpoints.first)
        assert await rig.output(4) == first  # so the full reload of version 1 was right too


class TestRequantizingKernel:
    SETUPS = ("requantizing",)

    async def test_scales_that_stop_being_powers_of_two_are_classified_again(self, rig):
        assert (await rig.update(rig.checkpoints.middle)).method == "delta"
        assert (await verify(rig))["ranks"][0]["unchecked"] == 0
        report = await rig.update(rig.checkpoints.final)
        assert (report.method, report.loads) == ("full", 1), report
        assert "weight_scale_inv" in report.reason
        assert await rig.output(3) == rig.fresh
        assert (await verify(rig))["ranks"][0]["unchecked"] > 0
        assert "Publish power-of-two FP8 scales" in rig.engine.log.read_text()
        assert (await rig.update(rig.checkpoints.middle)).checked  # its full reload shows that they are kept again
        assert (await verify(rig))["ranks"][0]["unchecked"] == 0
        assert (await rig.update(rig.checkpoints.final)).method == "full"
        assert await rig.output(5) == rig.fresh


class TestCachingKernel:
    SETUPS = ("caching",)

    async def test_a_hidden_copy_is_found_reloaded_and_remembered_across_a_restart(self, rig):
        async def step(name):
            report = await rig.update(getattr(rig.checkpoints, name))
            assert (report.method, report.loads) == ("delta", 1), report
            return report.checked

        await rig.output(1)
        assert await step("final")
        assert await rig.output(2) == rig.fresh
        await rig.until(lambda status: "model.layers.0.mlp.down_proj" in status.stale_modules)
        assert [await step("middle"), await step("final")] == [True, False]
        assert await rig.output(4) == rig.fresh
        moves = len(rig.gateway.status.moves)
        rig.engine.stop()
        rig.engine.start()
        await asyncio.to_thread(rig.engine.wait_ready)
        await rig.until(lambda status: len(status.moves) > moves)
        assert [await step("first"), await step("final")] == [False, False]
        assert await rig.output(6) == rig.fresh


class TestFp8View:
    SETUPS = ("blockfp8",)

    async def test_the_engine_computes_nearly_what_the_bf16_model_does_in_transformers(self, rig):
        transformers = pytest.importorskip("transformers")
        tokens = list(range(10, 74))
        body = {"model": "model", "prompt": tokens, "max_tokens": 1, "echo": True, "logprobs": 0}
        served = (await rig.ask("/v1/completions", body)).json()["choices"][0]["logprobs"]["token_logprobs"][1:-1]
        bf16 = rig.checkpoints.first.with_name("first")
        with torch.no_grad():
            logits = transformers.AutoModelForCausalLM.from_pretrained(bf16)(torch.tensor([tokens])).logits[0]
        expected = logits.float().log_softmax(-1)[range(len(tokens) - 1), tokens[1:]]
        assert (torch.tensor(served) - expected).abs().mean() < 0.1 * expected.std()


ABSENT_OPTIONS = {
    "1.0.1": {"enable-megakernel", "enable-npu-megakernel", "enable-xpu-monokernel"}
    | {"activation-monitors", "cp-decode-attn-mode", "model-forward-backend"},
    "1.0.2": {"enable-nvidia-megakernel"},
}
"""The refused options that a release of SGLang lacks."""


class TestPlugin:
    SETUPS = ("dense",)

    async def test_every_route_is_classified(self, rig):
        paths = (await rig.ask_engine("/openapi.json")).json()["paths"]
        table = routes.VLLM if rig.engine.kind == "vllm" else routes.SGLANG
        assert "/update_weight_version" in paths
        assert [path for path in paths if table.kind(path) is None] == []

    async def test_the_engine_reveals_the_options_that_are_refused(self, rig):
        info = (await rig.ask_engine("/server_info?config_format=json")).json()
        settings = vllm_options(info["vllm_config"]) if rig.engine.kind == "vllm" else info
        known = {option for option in REFUSED if setting_name(option) in settings}
        of_vllm = {"enable-elastic-ep", "engram-config.disk_offload", "engram-config.peer_group_size"}
        common = {"enable-eplb", "offload-group-size", "load-format"}
        of_sglang = REFUSED.keys() - of_vllm - ABSENT_OPTIONS.get(info.get("version"), set())
        assert known == (common | {"enable-elastic-ep"} if rig.engine.kind == "vllm" else of_sglang)
        assert refusal(settings.get) == ""

    async def test_weights_that_somebody_else_has_loaded_are_replaced(self, rig):
        before = await rig.output(1)
        await overwrite(rig)
        await rig.until(lambda status: len(status.moves) == 2)
        assert rig.gateway.status.verification.mismatches == 0
        assert await rig.output(1) == before

    async def test_a_delta_onto_wrong_weights_ends_in_a_full_reload(self, rig):
        await corrupt(rig)
        report = await rig.update(rig.checkpoints.final)
        assert (report.method, report.loads) == ("full", 2), report
        assert re.search(r"differs.*after the delta", report.reason)
        assert await rig.output(2) == rig.fresh

    async def test_verify_finds_and_repairs_wrong_weights(self, rig):
        before = await rig.output(1)
        await corrupt(rig)
        assert not (await verify(rig))["match"]
        await rig.until(lambda status: len(status.moves) == 2)
        assert await rig.output(1) == before

    async def test_continuous_verification_does_so_by_itself(self, rig):
        before = await rig.output(1)
        await rig.restart_gateway(verify_period_s=1)
        await rig.until(lambda status: status.verification.passes)
        await corrupt(rig)
        await rig.until(lambda status: status.moves)
        assert rig.gateway.status.verification.mismatches == 1
        assert await rig.output(1) == before

    @pytest.mark.parametrize("discarding", [False, True])
    async def test_a_sleeping_engine_is_not_ready_and_is_not_woken_by_an_update(self, rig, discarding):
        if rig.engine.kind == "vllm":
            sleep, wake = (f"/sleep?level={1 + discarding}", {}), "/wake_up"
        else:
            sleep = "/release_memory_occupation", {"tags": ["kv_cache", *["weights"] * discarding]}
            wake = "/resume_memory_occupation"
        assert (await rig.ask_engine(*sleep)).status == 200
        await rig.until(lambda status: "asleep" in str(status.reasons))
        await rig.head.publish("qwen", rig.checkpoints.final)
        await rig.until(lambda status: 2 in status.streams[0].held and status.state == "fetching")
        assert (await rig.ask("/v1/completions", {"prompt": "a"})).status == 503
        await rig.restart_gateway()
        await rig.until(lambda status: "asleep" in str(status.reasons))
        assert rig.gateway.status.moves == []
        assert (await rig.ask_engine(wake, {})).status == 200
        await rig.until(lambda status: status.moves)
        assert await rig.output(2) == rig.fresh
        assert rig.gateway.status.moves[-1].method == ("full" if discarding else "delta")

    async def test_a_running_request_continues_through_a_delta(self, rig):
        body = {"model": "model", "prompt": "Go", "max_tokens": 1000, "n": 4, "ignore_eos": True, "stream": True}
        headers = {"Authorization": f"Bearer {rig.engine.key}"}
        async with rig.gateway.session.post(f"{rig.gateway.url}/v1/completions", json=body, headers=headers) as stream:
            await stream.content.readline()
            assert (await rig.update(rig.checkpoints.final)).method == "delta"
            rest = await stream.content.read()
        assert b'"weight_version_start":1,"weight_version_end":2' in rest
        assert rest.count(b'"finish_reason":"length"') == 4
        assert await rig.output(2) == rig.fresh

    async def test_the_recipe_without_a_gateway_survives_a_repeated_delta(self, rig):
        await rig.restart_gateway(engine="openai")  # leaves the engine alone
        await rig.head.node.service.lease("qwen", 1, 600)
        await rig.head.publish("qwen", rig.checkpoints.final)
        socket = str(rig.head.config.local.socket)
        if rig.engine.kind == "vllm":
            await rig.transfer(1, 2)
            assert (await rig.ask_engine("/start_weight_update", {})).status == 200
            repeated = await rig.ask_engine("/update_weights", {"update_info": {"start": 1, "end": 2}})
        else:
            update = sglang_loader.request("qwen", 1, 2, socket=socket)
            assert (await sglang_update(rig, update)).status == 200
            repeated = await sglang_update(rig, update)
        assert repeated.status >= 400
        label = await rig.ask_engine("/weight_info" if rig.engine.kind == "vllm" else "/model_info")
        assert label.json()["weight_version"] == "2"
        assert await rig.output(None) == rig.fresh


class TestOffloading:
    SETUPS = ("offloaded",)

    async def test_updates_reach_the_weights_of_cpu_offload_gb(self, rig):
        first = await rig.output(1)
        assert first != rig.fresh
        for version, checkpoint, expected in ((2, "final", rig.fresh), (3, "first", first), (4, "final", rig.fresh)):
            assert (await rig.update(getattr(rig.checkpoints, checkpoint))).method == "delta"
            assert await rig.output(version) == expected


class TestAdapters:
    SETUPS = ("vllm-dense", "sglang-lora")

    async def test_an_adapter_has_its_own_versions_and_survives_base_updates(self, rig, tmp_path):
        one, two = (models.write_adapter(tmp_path / str(seed), seed=seed) for seed in (1, 2))
        await rig.restart_gateway(adapters={"poet": "poems"})
        assert (await rig.update(one, "poems")).method == "adapter"
        first = await rig.output(1, model="poet")
        assert first != await rig.output(1)
        await rig.update(two, "poems")
        second = await rig.output(2, model="poet" if rig.engine.kind == "vllm" else "model:poet")
        assert second != first
        assert (await rig.update(rig.checkpoints.final)).method == "delta"
        assert await rig.output(2) == rig.fresh
        assert await rig.output(2, model="poet") not in (second, rig.fresh)
        await rig.update(rig.checkpoints.first)
        await rig.update(one, "poems")
        assert await rig.output(3, model="poet") == first

    async def test_every_route_uses_the_weights_that_its_label_names(self, rig, tmp_path):
        one = models.write_adapter(tmp_path / "one", seed=1)
        await rig.restart_gateway(adapters={"poet": "poems"})
        await rig.update(models.write_adapter(tmp_path / "two", seed=2), "poems")
        await rig.update(one, "poems")
        requests = generation_requests(rig.engine.kind, "Hello")
        if rig.engine.kind == "sglang":
            del requests["/v1/responses"]
            requests["/v1/score"] = {"query": "Hello", "items": ["a"], "label_token_ids": [1, 2]}
        for path, body in requests.items():
            base, poet = [await rig.ask(f"{path}/", body | {"model": name}) for name in ("model", "poet")]
            assert [each.headers["X-Weight-Version"] for each in (base, poet)] == ["1", "2"], path
            assert result_of(base.json()) != result_of(poet.json()), path
        if rig.engine.kind == "vllm":
            headers = {"Authorization": f"Bearer {rig.engine.key}", "X-Amzn-SageMaker-Adapter-Identifier": "poet"}
            chat = requests["/invocations"]
            answer = (await rig.gateway.ask("/invocations", chat, headers=headers)).json()
            expected = (await rig.ask("/v1/chat/completions", chat | {"model": "poet"})).json()
            assert (answer["weight_version"], result_of(answer)) == ("2", result_of(expected))
