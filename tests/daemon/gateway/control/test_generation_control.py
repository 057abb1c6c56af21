"""Abort, pause and resume through a gateway. tests/engines/test_trainers.py repeats the main cases on real engines."""

import asyncio
from functools import partial

import pytest
from daemon.gateway.simulated import simulated
from support.timing import takes

from patchswarm.daemon.gateway.access import Access

KEY = "the-engines-admin-key"


@pytest.fixture
def trainers(open_serving):
    """Open a gateway that serves a trainer's calls, with its engine at version 1."""
    return partial(open_serving, wait_on_update_calls=True)


async def running(gateway, engine, **body):
    """Start a request, and return its task once it has made two of its four tokens."""
    await engine.allow(2)
    path = "/generate" if engine.kind == "sglang" else "/v1/completions"
    task = asyncio.create_task(gateway.generate(path, max_tokens=4, **body))
    await engine.until(lambda: 2 in engine.running.values())
    return task


async def waiting(gateway, path="/generate", **body):
    """Start a request, and return its task once it waits at the gateway."""
    task = asyncio.create_task(gateway.generate(path, **body))
    await gateway.ask("/patchswarm/status")
    assert not (await asyncio.wait([task], timeout=0.1))[0]
    return task


def outcome(answer):
    return answer.json()["output_ids"], answer.json()["meta_info"]["finish_reason"]["type"]


async def test_an_abort_gets_the_admin_key_and_no_other_call_does(open_serving, sglang):
    sglang.key = KEY
    gateway = await open_serving(sglang, engine_keys=(KEY,))
    mine, other = await running(gateway, sglang, rid="mine"), await waiting(gateway, rid="other")
    await sglang.until(lambda: "other" in sglang.running)
    assert (await gateway.ask("/abort_request", {"rid": "mine", "finished_reason": {}})).status == 200
    assert sglang.calls[-1] == ("/abort_request", {"rid": "mine"})
    assert outcome(await mine) == ([1, 1], "abort")
    assert not other.done()
    assert (await gateway.ask("/abort_request", {"abort_all": True})).status == 200
    assert not sglang.running
    assert outcome(await other) == ([], "abort")
    assert (await gateway.ask("/flush_cache")).status == 401
    refused = await gateway.ask("/pause_generation", {})
    assert (refused.status, b"--update-calls wait" in refused.body) == (403, True)


@pytest.mark.parametrize("path", ["/pause", "/resume", "/abort_requests"])
async def test_a_caller_that_may_not_generate_may_not_control_generation(trainers, vllm, path):
    vllm.key = KEY
    gateway = await trainers(vllm, engine_keys=(KEY,))
    calls = len(vllm.calls)
    for headers in ({}, {"Authorization": "Bearer another"}):
        assert (await gateway.ask(path, {}, headers=headers)).status == 401
    assert [path for path, _ in vllm.calls[calls:] if path != "/collective_rpc"] == []
    assert (await gateway.ask("/is_paused")).json() == {"is_paused": False}
    assert (await gateway.ask(path, {}, headers={"Authorization": f"Bearer {KEY}"})).status == 200


async def test_an_abort_from_a_caller_without_the_api_key_carries_only_its_own_key(trainers, sglang):
    sglang.key = KEY
    gateway = await trainers(sglang, engine_keys=(KEY,))
    sglang.faults["/v1/models"] = ["unauthorized"] * 2
    assert (await gateway.ask("/abort_request", {"abort_all": True})).status == 401
    assert not sglang.count("/abort_request")
    admin = {"Authorization": f"Bearer {KEY}"}
    assert (await gateway.ask("/abort_request", {"abort_all": True}, headers=admin)).status == 200


async def test_an_abort_needs_the_gateways_token(trainers, sglang):
    gateway = await trainers(sglang, access=Access(token="a-token-of-sixteen-characters"))
    assert (await gateway.ask("/abort_request", {"abort_all": True})).status == 401
    assert not sglang.count("/abort_request")


@simulated
async def test_an_abort_also_ends_the_requests_that_wait_at_the_gateway(trainers, sglang):
    gateway = await trainers(sglang)
    await gateway.ask("/pause_generation", {})
    named, plain = await waiting(gateway, rid="named"), await waiting(gateway)
    streamed, chat = await waiting(gateway, stream=True), await waiting(gateway, "/v1/chat/completions")
    await gateway.ask("/abort_request", {"rid": "named"})
    assert outcome(await named) == ([], "abort")
    assert not plain.done()
    await gateway.ask("/abort_request", {"abort_all": True})
    assert outcome(await plain) == ([], "abort")
    event, done = (await streamed).events()
    assert (event["meta_info"]["finish_reason"]["type"], done) == ("abort", "[DONE]")
    assert ((await chat).status, (await chat).json()["error"]["type"]) == (499, "RequestAborted")
    assert not sglang.generated


async def test_a_pause_aborts_by_default(trainers, sglang):
    gateway = await trainers(sglang)
    request = await running(gateway, sglang)
    assert (await gateway.ask("/pause_generation", {})).status == 200
    assert not sglang.running
    assert outcome(await request) == ([1, 1], "abort")


@simulated
@pytest.mark.parametrize(("mode", "flushed"), [("retract", True), ("in_place", False)])
async def test_a_frozen_request_goes_on_after_the_resume_with_the_new_weights(trainers, node, sglang, mode, flushed):
    gateway = await trainers(sglang)
    request = await running(gateway, sglang)
    sglang.cache["a prefix"] = 1
    await gateway.ask("/pause_generation", {"mode": mode})
    await sglang.allow(None)
    await node.commit(2)
    await gateway.at(2)
    assert (sglang.paused, list(sglang.running.values()), not sglang.cache) == (True, [2], flushed)
    await gateway.ask("/continue_generation", {})
    assert outcome(await request) == ([1, 1, 2, 2], "length")


@simulated
async def test_vllms_modes(trainers, vllm):
    gateway = await trainers(vllm)
    request = await running(gateway, vllm)
    await gateway.ask("/pause?mode=keep&clear_cache=false", {})
    assert ("/pause", {"mode": "keep", "clear_cache": "false"}) in vllm.calls
    assert not (await asyncio.wait([request], timeout=3))[0]  # the gateway has looked at the paused engine
    assert vllm.paused
    assert gateway.status.ready
    drained = asyncio.create_task(gateway.ask("/pause?mode=wait", {}))
    assert not (await asyncio.wait([drained], timeout=0.1))[0]
    await vllm.allow(2)
    assert (await drained).status == 200
    assert (await request).json()["choices"][0]["finish_reason"] == "length"
    await gateway.ask("/resume", {})
    request = await running(gateway, vllm)
    await gateway.ask("/pause", {})
    assert (await request).json()["choices"][0]["finish_reason"] == "abort"


@simulated
async def test_a_pause_expires_but_not_while_the_trainer_waits_for_an_update(trainers, node, sglang):
    gateway = await trainers(sglang, pause_timeout_s=30)
    frozen = await running(gateway, sglang)
    update = await waiting(gateway, "/pull_weights", target_version=1)
    await gateway.ask("/pause_generation", {"mode": "retract"})
    held = asyncio.create_task(gateway.generate(weight_version={"min_version": 1, "wait_s": 0}))
    await sglang.allow(None)
    assert not (await asyncio.wait([frozen, held], timeout=45))[0]
    await node.commit(2, label="weight_v000001")
    assert (await update).status == 200
    with takes(30):
        assert outcome(await held) == ([2] * 4, "length")
    assert outcome(await frozen) == ([1, 1, 2, 2], "length")


@pytest.mark.parametrize(
    ("path", "body", "text"),
    [
        ("/pause_generation", {"mode": "keep"}, "mode"),
        ("/pause?mode=retract", {}, "mode"),
        ("/pause?clear_cache=perhaps", {}, "clear_cache"),
        ("/abort_request", {"rid": 3}, "rid"),
    ],
)
async def test_a_malformed_call_is_refused_and_pauses_nothing(trainers, sglang, path, body, text):
    gateway = await trainers(sglang)
    answer = await gateway.ask(path, body)
    assert (answer.status, text in answer.json()["error"]["message"]) == (400, True)
    assert (await gateway.generate()).status == 200
