"""The calls that slime (commit 624b824) and prime-rl (commit 559b447) send to their engines."""

import asyncio
import json
from unittest.mock import AsyncMock

import pytest
from daemon.gateway.simulated import simulated
from support.timing import MS

from patchswarm.daemon.gateway.admission import AdmissionGate
from patchswarm.daemon.gateway.core import events
from patchswarm.daemon.gateway.proxy.trainer_numbers import TrainerNumbers
from patchswarm.daemon.gateway.version_policy import Applied


@simulated
async def test_slimes_sequence_returns_once_its_version_is_served(open_gateway, node, sglang):
    await node.commit(7, label="weight_v000000")
    gateway = await open_gateway(sglang, wait_on_update_calls=True)
    assert (await gateway.ask("/pull_weights", {"source_dir": "/shared", "target_version": 0})).json()["version"] == 7
    assert (await gateway.ask("/pause_generation", {})).status == 200
    assert (await gateway.ask("/flush_cache")).status == 200
    body = {"model_path": "/local", "weight_version": "1"}
    update = asyncio.create_task(gateway.ask("/update_weights_from_disk", body))
    held = asyncio.create_task(gateway.generate())
    assert not (await asyncio.wait([update, held], timeout=10))[0]
    await node.commit(8, label="weight_v000001")
    assert (await update).json()["success"]
    assert sglang.weights == 8
    assert (await gateway.ask("/continue_generation", {})).status == 200
    assert (await held).json()["output_ids"] == [8] * 4
    assert (await gateway.ask("/get_weight_version")).json() == {"weight_version": "1"}
    assert (await gateway.ask("/update_weights_from_tensor", {})).status == 403


@simulated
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
    assert not (await asyncio.wait([restarted], timeout=10))[0]
    await node.commit(4, label="step_1")
    assert await restarted == 4


@simulated
async def test_only_the_last_call_is_reported_and_only_once_it_has_lasted(open_gateway, node, vllm, monkeypatch):
    monkeypatch.setattr("patchswarm.daemon.gateway.registration._register", register := AsyncMock())
    await node.commit(4, label="step_4")
    gateway = await open_gateway(vllm, wait_on_update_calls=True)
    await gateway.at(4)
    old = asyncio.create_task(gateway.ask("/update_weights", {"weight_dir": "step_2"}))

    async def reported(after_s):
        assert not (await asyncio.wait([old], timeout=after_s))[0]
        return [each.folder for each in register.call_args.args[2].calls]

    assert await reported(2) == []
    assert await reported(5) == ["step_2"]
    assert (await gateway.ask("/update_weights", {"weight_dir": "step_4"})).status == 200
    assert await reported(5) == []
    await node.commit(5, label="step_2")
    assert (await old).json()["version"] == 5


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
    gateway = await open_gateway(vllm, wait_on_update_calls=True, load_timeout_s=50 * MS)
    answer = await gateway.ask("/update_weights", body)
    assert answer.status == status
    assert text in answer.json()["error"]["message"]


@simulated
async def test_a_call_that_times_out_says_what_keeps_the_engine_behind(open_serving, vllm):
    gateway = await open_serving(vllm, wait_on_update_calls=True, load_timeout_s=5)

    async def message():
        return (await gateway.ask("/update_weights", {"weight_dir": "step_2"})).json()["error"]["message"]

    assert "publishes to this stream" in await message()
    gateway.updater.notes.append(lambda: "version 2 needs a restart, and waits for its turn")
    assert "and waits for its turn; try again" in await message()
    gateway.updater.gate.dispatch(events.stopped("starting vllm on version 2"))
    assert "starting vllm on version 2; try again" in await message()


async def test_every_field_that_a_trainer_reads_has_its_number(open_gateway, node, sglang):
    await node.commit(7, label="weight_v000002")
    gateway = await open_gateway(sglang, wait_on_update_calls=True)
    await gateway.at(7)
    answer = await gateway.generate(weight_version={"exact_version": 7})
    meta = answer.json()["meta_info"]
    assert (meta["weight_version"], meta["weight_version_start"], answer.headers["X-Weight-Version"]) == ("2", 7, "7")
    *events, _done = (await gateway.generate(stream=True)).events()
    assert [each["meta_info"]["weight_version"] for each in events] == ["2"] * 4
    chat = (await gateway.generate("/v1/chat/completions", messages=[], return_meta_info=True)).json()
    assert [each["weight_version"] for each in (chat, chat["metadata"], chat["choices"][0]["meta_info"])] == ["2"] * 3
    assert (await gateway.ask("/model_info")).json()["weight_version"] == "2"
    await node.commit(8, label="release candidate")
    await gateway.at(8)
    assert (await gateway.generate()).json()["meta_info"]["weight_version"] == "8"


async def test_without_the_option_a_label_changes_no_number(open_gateway, node, sglang):
    await node.commit(7, label="weight_v000002")
    gateway = await open_gateway(sglang)
    await gateway.at(7)
    assert (await gateway.generate()).json()["meta_info"]["weight_version"] == "7"


def test_token_spans_are_renumbered_and_what_the_model_wrote_is_not():
    gate, start = AdmissionGate(), Applied(1, 7, "m", "step_0")
    gate.dispatch(events.followed("qwen"))
    for applied in start, Applied(1, 8, "m", "step_1"):
        gate.dispatch(events.confirmed("qwen", applied))
    numbers = TrainerNumbers(gate, "qwen")

    def rewritten(path, body):
        return json.loads(numbers.rewrite(json.dumps(body, separators=(",", ":")).encode(), path, start))

    text, spans = '"weight_version":"7"', [{"version": "7", "start": 0}, {"version": "8", "start": 3}]
    assert rewritten("/generate", {"text": text, "weight_versions": spans}) == {
        "text": text,
        "weight_versions": [{"version": "0", "start": 0}, {"version": "1", "start": 3}],
    }
    message = {"input": {"weight_version": "7"}, "weight_version": "7", "weight_version_start": 7}
    assert rewritten("/v1/messages", message) == message | {"weight_version": "0"}
