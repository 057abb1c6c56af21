"""LoRA adapters: a stream each, loaded under a stable name, replaced under it."""

import asyncio

import numpy as np
import pytest
from daemon.gateway.simulated import simulated
from safetensors.numpy import save_file
from support.timing import PATIENCE_S


@pytest.fixture
async def gateway(open_gateway, node, engine):
    running = await with_adapter(open_gateway, node, engine)
    await running.at(1)
    return running


def adapter_at(gateway, version):
    return gateway.until(
        lambda s: s.streams[1].applied and s.streams[1].applied.version == version and s.state == "idle"
    )


async def with_adapter(open_gateway, node, engine):
    await node.commit(1)
    await node.commit(11, stream="poet")
    gateway = await open_gateway(engine, adapters={"poet": "poet"})
    await adapter_at(gateway, 11)
    return gateway


async def test_an_adapter_is_loaded_under_its_name_and_replaced(gateway, node, engine):
    assert engine.adapters == {"poet": str(node.slots / "poet" / "v11")}
    await node.commit(12, stream="poet")
    await adapter_at(gateway, 12)
    assert engine.adapters == {"poet": str(node.slots / "poet" / "v12")}
    assert gateway.status.applied.version == 1


async def test_requests_for_the_adapter_name_its_versions_others_the_models(gateway, node):
    await node.announce(12, stream="poet")
    asked = asyncio.create_task(
        gateway.generate("/v1/completions", model="poet", weight_version={"min_version": 12, "wait_s": PATIENCE_S})
    )
    assert (await gateway.generate("/v1/completions", model="model")).json()["weight_version_end"] == 1
    await node.commit(12, stream="poet")
    assert (await asked).json()["weight_version_start"] == 12


async def test_an_adapter_that_an_earlier_gateway_loaded_is_replaced(open_gateway, node, engine):
    engine.adapters["poet"] = "/from/before"
    await with_adapter(open_gateway, node, engine)
    assert engine.adapters == {"poet": str(node.slots / "poet" / "v11")}


@simulated
async def test_a_failed_adapter_leaves_the_model_serving(gateway, node, engine):
    path = "/v1/load_lora_adapter" if engine.kind == "vllm" else "/load_lora_adapter"
    engine.faults[path] = ["refuse"] * 1000
    await node.commit(12, stream="poet")
    status = await gateway.until(lambda s: s.last_error is not None)
    assert not status.ready
    assert (await gateway.generate("/v1/completions", model="model")).json()["weight_version_end"] == 1
    asked = {"model": "poet", "weight_version": {"min_version": 11, "wait_s": 0}}
    assert (await gateway.generate("/v1/completions", **asked)).status == 409
    engine.faults.clear()
    await adapter_at(gateway, 12)


async def test_lora_path_names_the_adapter_on_sglangs_own_route(open_gateway, node, sglang):
    gateway = await with_adapter(open_gateway, node, sglang)
    answer = (await gateway.generate(lora_path="poet")).json()
    assert answer["meta_info"]["weight_version_end"] == 11
    assert set(answer["output_ids"]) == {11}


async def test_a_gateway_for_adapters_alone_notices_a_restart(open_gateway, node, engine):
    await node.commit(11, stream="poet")
    gateway = await open_gateway(engine, stream="", adapters={"poet": "poet"})
    await gateway.until(lambda s: s.moves)
    engine.adapters["poet"] = "/given/at/start-up"
    await gateway.until(lambda s: len(s.moves) == 2)
    assert engine.adapters == {"poet": str(node.slots / "poet" / "v11")}


async def test_a_header_or_a_form_that_names_the_adapter_selects_its_stream(open_gateway, node, vllm):
    gateway = await with_adapter(open_gateway, node, vllm)
    header = {"X-Amzn-SageMaker-Adapter-Identifier": "poet"}
    assert (await gateway.ask("/invocations", {"model": "model"}, headers=header)).json()["weight_version"] == "11"
    assert (await gateway.ask("/v1/completions", {"model": "model"}, headers=header)).json()["weight_version"] == "1"
    assert (await gateway.ask("/invocations", {"model": "poet"})).json()["weight_version"] == "11"
    assert vllm.headers[-1].items() >= header.items(), "vLLM reads only the header on this route"
    form = b'--b\r\nContent-Disposition: form-data; name="model"\r\n\r\npoet\r\n--b--\r\n'
    answer = await gateway.ask("/v1/audio/transcriptions", data=form, headers={"X-Weight-Version-Exact": "1"})
    assert (answer.status, answer.json()["applied"]) == (409, 11)


async def test_vllm_is_not_given_an_adapter_whose_names_it_would_skip(open_gateway, node, vllm):
    gateway = await with_adapter(open_gateway, node, vllm)
    name = "base_model.model.model.layers.0.q_proj.lora_A.weight"
    for version, prefix in enumerate(["_orig_mod.", "module.", "base_model.model.", ""], start=12):
        (folder := node.slots / "poet" / f"v{version}").mkdir()
        save_file({prefix + name: np.ones(1)}, folder / "adapter_model.safetensors")
        await node.commit(version, stream="poet")
        if prefix:
            await gateway.until(lambda s, refused=f"version {version} cannot": refused in (s.last_error or ""))
            assert vllm.adapters["poet"].endswith("v11")
    await adapter_at(gateway, 15)


@pytest.mark.extended
async def test_the_first_load_waits_for_requests_on_the_start_up_weights(open_gateway, node, sglang):
    await node.commit(11, stream="poet")
    gateway = await open_gateway(sglang, adapters={"poet": "poet"})
    await gateway.until(lambda s: s.moves)
    running = await sglang.start_stalled(gateway.generate())
    await node.commit(1)
    await gateway.until(lambda s: s.state == "pausing" or s.applied)
    await sglang.allow(None)
    answer = (await running).json()
    assert (answer["output_ids"], answer["meta_info"]["weight_version"]) == ([0] * 4, "default")


@pytest.fixture
async def two(open_gateway, node, engine):
    """Serves two adapters, and has a request running on `critic` that gets no token yet."""
    for version, stream in (1, "qwen"), (21, "critic"), (11, "poet"):
        await node.commit(version, stream=stream)
    gateway = await open_gateway(engine, adapters={"critic": "critic", "poet": "poet"})
    await gateway.until(lambda s: s.ready and s.state == "idle")
    gateway.request = await engine.start_stalled(gateway.generate("/v1/completions", model="critic"))
    return gateway


async def test_a_version_that_the_engine_refuses_ends_no_other_adapters_request(two, node, engine):
    engine.faults["/v1/load_lora_adapter" if engine.kind == "vllm" else "/load_lora_adapter"] = ["refuse"] * 1000
    await node.commit(12, stream="poet")
    status = await two.until(lambda s: s.last_error)
    assert [bool(each.reasons) for each in status.streams] == [False, False, True]
    refused = await two.generate("/v1/completions", model="poet")
    assert refused.status == 503
    assert "adapter poet is not loaded: loading version 12 failed" in refused.json()["error"]["message"]
    await engine.allow(None)
    assert (await two.request).json()["weight_version"] == "21"


async def test_an_adapter_that_waits_for_a_long_request_delays_no_other_stream(two, node, engine):
    await node.commit(22, stream="critic")
    await two.until(lambda s: s.state == "pausing")
    await node.commit(12, stream="poet")
    await node.commit(2)
    await two.until(lambda s: [each.applied.version for each in s.streams] == [2, 21, 12])
    await engine.allow(None)
    assert (await two.request).json()["weight_version_end"] == 21
    await two.until(lambda s: s.streams[1].applied.version == 22)


@simulated
async def test_an_adapters_retry_leaves_the_embeddings_of_a_running_request(open_gateway, node, vllm):
    gateway = await with_adapter(open_gateway, node, vllm)
    await vllm.allow(0)
    image = [{"role": "user", "content": [{"type": "image_url", "image_url": {"url": "data:,"}}]}]
    request = asyncio.create_task(gateway.generate("/v1/completions", model="model", messages=image))
    await vllm.until(lambda: vllm.running)
    vllm.faults["/v1/load_lora_adapter"] = ["refuse"] * 3
    await node.commit(12, stream="poet")
    await adapter_at(gateway, 12)
    await vllm.allow(None)
    assert ((await request).status, vllm.count("/reset_encoder_cache")) == (200, 0)


@pytest.mark.extended
async def test_a_doubt_about_an_adapter_ends_its_requests_and_reloads_it_alone(open_gateway, node, vllm):
    await node.commit(1)
    await node.commit(11, stream="poet")
    gateway = await open_gateway(vllm, adapters={"poet": "poet"})
    await gateway.until(lambda status: status.ready and status.state == "idle")
    running = await vllm.start_stalled(gateway.generate("/v1/completions", model="poet"))
    node.cast_doubt(11, "poet")
    assert (await running).status == 503
    status = await gateway.until(lambda status: len(status.moves) == 3)
    assert [move.stream for move in status.moves] == ["qwen", "poet", "poet"]
