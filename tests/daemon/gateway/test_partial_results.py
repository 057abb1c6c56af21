"""A preempted request returns the tokens that it has, if its client can continue it."""

import asyncio
from functools import partial

import pytest
from support.timing import MS, PATIENCE_S

from patchswarm.daemon.gateway import admission
from patchswarm.daemon.gateway.core import events
from patchswarm.daemon.gateway.proxy.router_stop import SECRET_HEADER, TAG_HEADER, tag_of

PARTIAL = {"X-Patchswarm-Partial": "true"}


@pytest.fixture(autouse=True)
def _patient_aborts(monkeypatch):
    for name in "admission.PARTIAL_S", "proxy.partial_results.PARTIAL_S", "server._ANSWER_S":
        monkeypatch.setattr(f"patchswarm.daemon.gateway.{name}", PATIENCE_S)


@pytest.fixture
def opened(open_serving, engine):
    return partial(open_serving, engine)


async def start(gateway, engine, headers=None, **fields):
    """Return the task of a request that has made two of its nine tokens."""
    before = len(engine.running)
    await engine.allow(0)
    body = {"prompt": "hi", "max_tokens": 9, **fields}
    task = asyncio.create_task(gateway.ask("/v1/completions", body, headers=headers))
    await engine.until(lambda: len(engine.running) > before)
    if not before:
        await engine.allow(2)
        await engine.until(lambda: engine.allowed == 0)
    return task


def outcome(answer):
    """Return the finish reason and the last version, or the error's type."""
    last = (
        answer.json() if "json" in answer.headers["Content-Type"] else [e for e in answer.events() if e != "[DONE]"][-1]
    )
    return (
        last["error"]["type"] if "error" in last else (last["choices"][0]["finish_reason"], last["weight_version_end"])
    )


@pytest.mark.parametrize("waits", [False, True])
async def test_a_stop_returns_the_tokens_to_those_who_want_them(opened, engine, waits):
    gateway = await opened(grace_s=0, wait_on_update_calls=waits)
    whole, stream = await start(gateway, engine, PARTIAL), await start(gateway, engine, PARTIAL, stream=True)
    silent, refusing = await start(gateway, engine), await start(gateway, engine, {"X-Patchswarm-Partial": "False"})
    await gateway.stop()
    assert outcome(await whole) == outcome(await stream) == ("abort", 1)
    assert (await whole).json()["choices"][0]["text"] == "1 1 "
    assert outcome(await silent) == (("abort", 1) if waits else "GatewayStopping")
    assert outcome(await refusing) == "GatewayStopping"


async def test_a_stop_with_many_requests_takes_no_call_for_each(open_serving, sglang):
    gateway = await open_serving(sglang, grace_s=0)
    running = [await start(gateway, sglang, PARTIAL) for _ in range(40)]
    await gateway.stop()
    assert {outcome(await each) for each in running} == {("abort", 1)}
    assert sglang.count("/abort_request") < 10


@pytest.mark.parametrize("alone", [False, True])
async def test_an_abort_reaches_each_of_vllms_api_servers(open_serving, vllm, alone):
    vllm.replicas = vllm.api_servers = 8
    gateway = await open_serving(vllm)
    own = await start(gateway, vllm, PARTIAL | {TAG_HEADER: tag_of("secret")})
    other = None if alone else await start(gateway, vllm)
    await gateway.ask("/health", headers={SECRET_HEADER: "secret"})
    assert outcome(await own) == ("abort", 1)
    await vllm.allow(None)
    assert alone or outcome(await other) == ("length", 1)


async def test_an_engine_that_does_not_abort_leaves_the_error(opened, engine, monkeypatch):
    monkeypatch.setattr(admission, "PARTIAL_S", 50 * MS)
    gateway = await opened(grace_s=0)
    running = await start(gateway, engine, PARTIAL)
    engine.aborted = type("Deaf", (list,), {"__contains__": lambda *_: False})()
    await gateway.stop()
    assert ((await running).status, outcome(await running)) == (503, "GatewayStopping")


async def test_an_update_that_cannot_wait_longer_preempts_only_what_it_would_break(opened, engine, node):
    gateway = await opened(drain_s=10 * MS)
    bound = await start(gateway, engine, PARTIAL, weight_version={"exact_version": 1})
    free = await start(gateway, engine, PARTIAL)
    await node.commit(2)
    await gateway.at(2)
    await engine.allow(None)
    assert (outcome(await bound), outcome(await free)) == (("abort", 1), ("length", 2))


async def test_a_router_that_stops_gets_its_own_tokens_and_ends_nobody_elses_request(opened, engine):
    gateway = await opened()
    own = await start(gateway, engine, PARTIAL | {TAG_HEADER: tag_of("secret")})
    other = await start(gateway, engine, PARTIAL)
    await gateway.ask("/health", headers={SECRET_HEADER: "secret"})
    assert outcome(await own) == ("abort", 1)
    await engine.allow(None)
    assert outcome(await other) == ("length", 1)


async def test_an_id_that_another_request_has_too_is_not_aborted(open_serving, vllm, monkeypatch):
    monkeypatch.setattr(admission, "PARTIAL_S", 50 * MS)
    gateway = await open_serving(vllm)
    victim = await start(gateway, vllm, {"X-Request-Id": "7"})
    headers = PARTIAL | {"X-Request-Id": "7", TAG_HEADER: tag_of("secret")}
    copy = asyncio.create_task(gateway.ask("/v1/completions", {"prompt": "hi"}, headers=headers))
    await vllm.until(lambda: len(vllm.generated) == 2)
    await gateway.ask("/health", headers={SECRET_HEADER: "secret"})
    assert (outcome(await copy), vllm.aborted, victim.done()) == ("GatewayStopping", [], False)
    victim.cancel()


async def test_a_restart_of_the_engine_preempts_after_its_drain(opened, engine):
    gateway = await opened()
    partial, plain = await start(gateway, engine, PARTIAL), await start(gateway, engine)
    await gateway.updater.gate.take_down("the config has changed", 0)
    assert (outcome(await partial), outcome(await plain)) == (("abort", 1), "EngineUnavailable")


async def test_tokens_of_doubtful_weights_are_never_returned(opened, engine):
    gateway = await opened()
    running = await start(gateway, engine, PARTIAL)
    gateway.updater.gate.dispatch(events.lost("qwen", "its files were damaged"))
    assert outcome(await running) == "EngineUnavailable"


async def test_a_malformed_header_is_refused(gateway):
    answer = await gateway.ask("/generate", {"text": "hi"}, headers={"X-Patchswarm-Partial": "maybe"})
    assert answer.status == 400
    assert "X-Patchswarm-Partial is 'maybe'" in answer.json()["error"]["message"]
