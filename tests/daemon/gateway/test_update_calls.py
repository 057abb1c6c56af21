"""The calls that slime (commit 624b824) and prime-rl (commit 559b447) send to their engines."""

import asyncio

import pytest


async def test_slimes_sequence_returns_once_its_version_is_served(open_gateway, node, sglang):
    await node.commit(7, label="weight_v000000")
    gateway = await open_gateway(sglang, wait_on_update_calls=True)
    assert (await gateway.ask("/pull_weights", {"source_dir": "/shared", "target_version": 0})).json()["version"] == 7
    assert (await gateway.ask("/pause_generation", {})).status == 200
    assert (await gateway.ask("/flush_cache")).status == 200
    body = {"model_path": "/local", "weight_version": "1"}
    update = asyncio.create_task(gateway.ask("/update_weights_from_disk", body))
    assert (await gateway.generate()).status == 200  # the engine is not paused
    assert not update.done()
    await node.commit(8, label="weight_v000001")
    assert (await update).json()["success"]
    assert sglang.weights == 8
    assert (await gateway.ask("/continue_generation", {})).status == 200
    assert (await gateway.ask("/get_weight_version")).json() == {"weight_version": "1"}
    assert (await gateway.ask("/update_weights_from_tensor", {})).status == 403


async def test_prime_rl_may_skip_steps_but_never_gets_an_earlier_runs_weights(open_gateway, node, vllm):
    gateway = await open_gateway(vllm, wait_on_update_calls=True)

    async def update(step):
        assert (await gateway.ask("/pause?mode=keep&clear_cache=false", method="POST")).status == 200
        answer = await gateway.ask("/update_weights", {"weight_dir": f"/run/broadcasts/step_{step}"})
        assert (await gateway.ask("/resume", method="POST")).status == 200
        return answer.json()["version"]

    await node.commit(1, label="step_1")
    assert await update(1) == 1
    await node.commit(3, label="step_3")
    assert await update(2) == await update(2) == 3
    restarted = asyncio.create_task(update(1))
    assert not (await asyncio.wait([restarted], timeout=0.2))[0]
    await node.commit(4, label="step_1")
    assert await restarted == 4


async def test_an_adapter_call_waits_for_the_adapters_stream(open_gateway, node, vllm):
    gateway = await open_gateway(vllm, stream="", adapters={"r8": "lora"}, wait_on_update_calls=True)
    await node.commit(5, stream="lora", label="step_2")
    assert (await gateway.ask("/load_lora_adapter", {"lora_name": "r8", "lora_path": "/b/step_2/"})).json()[
        "version"
    ] == 5


@pytest.mark.parametrize(
    ("body", "status", "text"),
    [
        ({"weight_dir": None}, 400, "filesystem transport"),
        ({"weight_dir": 3}, 400, "weight_dir"),
        ({"lora_name": "r8", "lora_path": "step_1"}, 400, "--lora r8="),
        ({"weight_dir": "step_1"}, 503, "'step_1' is not served"),
    ],
)
async def test_a_call_that_cannot_be_met_says_why(open_gateway, vllm, body, status, text):
    gateway = await open_gateway(vllm, wait_on_update_calls=True, load_timeout_s=0.05)
    answer = await gateway.ask("/update_weights", body)
    assert answer.status == status
    assert text in answer.json()["error"]["message"]
