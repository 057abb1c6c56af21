"""What other requests see while an update waits for a long one, and the limits on a request's time."""

import asyncio
import errno
import json
import socket

import aiohttp
import pytest
from daemon.gateway.simulated import simulated
from support.timing import MS

from patchswarm.daemon.gateway import status
from patchswarm.daemon.gateway.proxy import proxy, request

ROUTED = {"X-Patchswarm-Attempts": "10"}
NO_TOKENS = {"text": "hi", "sampling_params": {"max_new_tokens": 0}}


@pytest.fixture
async def draining(open_serving, node, sglang):
    """Opens a gateway whose update to version 2 waits for a request that needs version 1."""
    tasks = []

    async def start(**settings):
        gateway = await open_serving(sglang, **settings)
        await sglang.allow(0)
        tasks.append(asyncio.create_task(gateway.generate(rid="long", weight_version={"max_version": 1})))
        await sglang.until(lambda: "long" in sglang.running)
        await node.commit(2)
        await gateway.until(lambda now: now.state == "pausing")
        return gateway

    yield start
    await sglang.allow(None)
    assert [(await task).json()["output_ids"] for task in tasks] == [[1] * 4]


@pytest.mark.parametrize("constraint", [{}, {"min_version": 1, "wait_s": 0}, {"any_of": [1, 2]}, {"max_version": 2}])
async def test_requests_that_both_versions_satisfy_go_on(draining, constraint, monkeypatch):
    monkeypatch.setattr(status, "_HOLDING_S", 0)
    gateway = await draining()
    answer = await gateway.generate(**NO_TOKENS, weight_version=constraint)
    assert (answer.status, answer.headers["X-Weight-Version"], gateway.status.state) == (200, "1", "pausing")
    assert (await gateway.ask("/health")).status == 200


async def test_a_request_for_the_next_version_is_told_what_delays_it(draining):
    gateway = await draining()
    answer = await gateway.generate(weight_version={"min_version": 2, "wait_s": 0})
    assert (answer.status, answer.json()["retryable"]) == (409, True)
    assert "version 2 waits for 1 running request(s), for at most " in answer.json()["message"]


async def test_a_request_for_the_old_version_is_sent_elsewhere_at_once(draining):
    gateway = await draining()
    body = {"text": "hi", "weight_version": {"exact_version": 1, "wait_s": 600}}
    answer = await gateway.ask("/generate", body)
    assert (answer.status, answer.json()["retryable"]) == (409, False)
    assert "is being superseded" in answer.json()["message"]
    assert (await gateway.ask("/generate", body, headers=ROUTED)).status == 503


async def test_a_drain_that_holds_every_request_shows_in_health(draining, node, monkeypatch):
    monkeypatch.setattr(status, "_HOLDING_S", 0)
    gateway = await draining(quiesce=True)
    health = await gateway.ask("/health")
    assert (health.status, "new requests are held" in health.json()["reasons"][0]) == (503, True)
    assert (await gateway.ask("/health?held=ok")).status == 200
    error = (await gateway.generate(weight_version={"min_version": 1, "wait_s": 0})).json()["error"]
    assert (error["type"], error["code"], "waits for 1 running" in error["message"]) == ("UpdatePending", 503, True)


async def test_a_request_without_a_cache_key_during_the_drain_still_gets_its_flush(draining, sglang):
    gateway = await draining()
    assert (await gateway.ask("/v1/embeddings", {"input": "hi"})).headers["X-Weight-Version"] == "1"
    sglang.calls.clear()
    await sglang.allow(None)
    await gateway.at(2)
    assert [path for path, _ in sglang.calls][:2] == ["/flush_cache", "/pause_generation"]


async def test_the_engine_is_watched_during_the_drain(gateway, node, sglang):
    long = await sglang.start_stalled(gateway.generate(weight_version={"max_version": 1}))
    await node.commit(2)
    await gateway.until(lambda now: now.state == "pausing")
    sglang.label = "somebody else's"
    await gateway.at(2)
    assert (await long).json()["error"]["type"] == "EngineUnavailable"


@simulated
async def test_a_short_wait_does_not_refuse_a_satisfied_request_during_the_load(gateway, node, sglang):
    sglang.faults["/update_weights_from_disk"] = ["wait"]
    await node.commit(2)
    await gateway.until(lambda now: now.state == "loading")
    asked = asyncio.create_task(gateway.generate(weight_version={"min_version": 1, "wait_s": 0}))
    late = await gateway.generate(weight_version={"min_version": 2, "wait_s": 0.05})
    assert "version 2 is being loaded" in late.json()["message"]
    sglang.go_on.set()
    assert (await asked).json()["output_ids"] == [2] * 4


async def test_a_read_timeout_does_not_mark_the_engine_down(open_serving, sglang, monkeypatch):
    gateway = await open_serving(sglang, read_timeout_s=50 * MS)
    doubts = []
    monkeypatch.setattr(gateway.updater.monitor, "mistrust", doubts.append)
    await sglang.allow(0)
    assert ((await gateway.ask("/generate", {"text": "hi"}, headers=ROUTED)).status, doubts) == (504, [])


async def test_running_out_of_files_does_not_mark_the_engine_down(gateway, monkeypatch):
    real = aiohttp.ClientSession._request

    async def limited(session, method, url, **options):
        if str(url).endswith("/generate") and not str(url).startswith(gateway.url):
            raise aiohttp.ClientOSError(errno.EMFILE, "Too many open files")
        return await real(session, method, url, **options)

    doubts = []
    monkeypatch.setattr(gateway.updater.monitor, "mistrust", doubts.append)
    monkeypatch.setattr(aiohttp.ClientSession, "_request", limited)
    assert ((await gateway.generate()).json()["error"]["type"], doubts) == ("TooManyRequests", [])


async def test_a_client_that_does_not_read_cannot_hold_up_an_update(open_serving, node, sglang, monkeypatch):
    monkeypatch.setattr(request, "_LAST_EVENT_S", 50 * MS)
    gateway = await open_serving(sglang, drain_s=0)
    body = {"text": "hi", "stream": True, "rid": "r" * 100_000, "weight_version": {"max_version": 1}}
    data = json.dumps(body | {"sampling_params": {"max_new_tokens": 300}}).encode()  # every event repeats the ID
    with socket.create_connection(("127.0.0.1", int(gateway.url.rpartition(":")[2]))) as client:
        head = b"POST /generate HTTP/1.1\r\nHost: x\r\nContent-Length: %d\r\n\r\n" % len(data)
        await asyncio.to_thread(client.sendall, head + data)
        await sglang.until(lambda: sglang.running.get(body["rid"], 0) > 50)
        await asyncio.sleep(200 * MS)  # until the buffers are full
        await node.commit(2)
        await gateway.at(2)


async def test_other_work_runs_between_the_labelling_of_large_answers(open_serving, vllm, monkeypatch):
    gateway, loop, stamp = await open_serving(vllm), asyncio.get_running_loop(), proxy.stamp
    monkeypatch.setattr(proxy, "_LARGE_BYTES", 1)
    order = []

    def note(*arguments):
        order.append("label")
        loop.call_soon(order.append, "other work")
        return stamp(*arguments)

    monkeypatch.setattr(proxy, "stamp", note)
    await vllm.allow(0)
    body = {"model": "model", "prompt": "hi", "max_tokens": 1}
    requests = [asyncio.create_task(gateway.ask("/v1/completions", body)) for _ in range(6)]
    await vllm.until(lambda: len(vllm.running) == 6)
    await vllm.allow(None)
    assert [each.json()["weight_version"] for each in await asyncio.gather(*requests)] == ["1"] * 6
    assert order == ["label", "other work"] * 6
