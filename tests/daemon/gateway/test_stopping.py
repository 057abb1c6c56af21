"""A gateway that is stopped or killed, and one whose daemon is."""

import asyncio
import contextlib
import resource
import signal

import aiohttp
import pytest
from local_fleet import COMMAND, clean_environment, free_port
from support.timing import MS, PATIENCE_S, until

from daemon.gateway import host
from patchswarm.daemon.ipc.errors import LeaseGoneError
from patchswarm.daemon.node.api.server import LocalConfig, serve_local


def complete(gateway, **body):
    return asyncio.create_task(gateway.ask("/v1/completions", {"prompt": "hi", "max_tokens": 4, **body}))


async def test_running_requests_finish_and_new_ones_go_elsewhere(gateway, node, sglang):
    await sglang.allow(0)
    running = [complete(gateway), complete(gateway, stream=True)]
    waiting = complete(gateway, weight_version={"min_version": 2, "wait_s": 600})
    await sglang.until(lambda: len(sglang.running) == 2)
    stopping = asyncio.create_task(gateway.stop())
    await gateway.until(lambda _: list(node.registered.values()) == [None])
    for answer in (await waiting, await complete(gateway)):
        assert (answer.status, answer.json()["error"]["type"]) == (503, "GatewayStopping")
    assert (await gateway.ask("/health?held=ok")).json() == {"ready": False, "reasons": ["the gateway is stopping"]}
    assert not stopping.done()
    await sglang.allow(None)
    await stopping
    assert (await running[0]).json()["weight_version_end"] == 1
    assert (await running[1]).events()[-1] == "[DONE]"


async def test_after_the_grace_period_requests_get_an_error_and_are_aborted(open_serving, engine):
    gateway = await open_serving(engine, grace_s=10 * MS)
    await engine.allow(0)
    whole = complete(gateway)
    async with gateway.session.post(f"{gateway.url}/v1/completions", json={"prompt": "hi", "stream": True}) as stream:
        await engine.until(lambda: len(engine.running) == 2)
        await gateway.stop()
        events = host.Answer(stream.status, stream.headers, await stream.read()).events()
    assert events[-1]["error"]["type"] == (await whole).json()["error"]["type"] == "GatewayStopping"
    await engine.until(lambda: not engine.running)


async def test_an_update_that_still_drains_is_abandoned(gateway, node, sglang):
    await sglang.allow(0)
    running = complete(gateway, weight_version={"max_version": 1})
    await sglang.until(lambda: sglang.running)
    await node.commit(2)
    await gateway.until(lambda now: now.state == "pausing")
    stopping = asyncio.create_task(gateway.stop())
    await node.until(lambda: node.log[-1] == "released qwen 2")
    await sglang.allow(None)
    await stopping
    assert ((await running).status, sglang.weights, sglang.paused) == (200, 1, False)


async def test_an_update_that_has_paused_the_engine_is_completed(gateway, node, sglang):
    sglang.faults["/update_weights_from_disk"] = ["wait"]
    await node.commit(2)
    await gateway.until(lambda now: now.state == "loading")
    stopping = asyncio.create_task(gateway.stop())
    await gateway.until(lambda now: not now.ready)
    sglang.go_on.set()
    await stopping
    assert (sglang.weights, sglang.paused, node.open_leases) == (2, False, 0)


async def test_a_load_that_outlasts_the_stop_leaves_the_engine_resumed(local, node, sglang, monkeypatch):
    monkeypatch.setattr("patchswarm.daemon.gateway.update.pause._LAST_RESUME_S", PATIENCE_S)
    sglang.faults["/update_weights_from_disk"] = ["hang"]
    await node.commit(1)
    async with host.gateway(local[1], engine_url=sglang.url) as gateway:
        await gateway.until(lambda now: now.state == "loading" and node.attachments)
        assert sglang.paused
    assert not sglang.paused
    await node.until(lambda: node.log[-1] == "expired qwen 1")  # not released: the engine may still read the files


async def test_a_task_that_fails_during_the_stop_leaves_the_engine_resumed(local, node, sglang, monkeypatch):
    async def fail_when_cancelled(_self):
        try:
            await asyncio.Event().wait()
        finally:
            raise ZeroDivisionError

    monkeypatch.setattr("patchswarm.daemon.gateway.update.pause._LAST_RESUME_S", PATIENCE_S)
    monkeypatch.setattr("patchswarm.daemon.gateway.update.checks.engine_health.EngineHealth.run", fail_when_cancelled)
    sglang.faults["/update_weights_from_disk"] = ["hang"]
    await node.commit(1)
    async with contextlib.AsyncExitStack() as running:
        gateway = await running.enter_async_context(host.gateway(local[1], engine_url=sglang.url))
        await gateway.until(lambda now: now.state == "loading" and node.attachments)
        assert sglang.paused
        with pytest.RaisesGroup(ZeroDivisionError, flatten_subgroups=True):
            await running.aclose()
    assert not sglang.paused


async def test_the_first_update_after_a_restart_drains_nothing(local, node, sglang):
    await node.commit(1)
    async with host.gateway(local[1], engine_url=sglang.url) as gateway:
        await gateway.at(1)
        await gateway.ask("/v1/embeddings", {"input": "hi"})
    async with host.gateway(local[1], engine_url=sglang.url) as gateway:
        await gateway.at(1)
        assert sglang.cache == {}
        await sglang.allow(0)
        running = complete(gateway)
        await sglang.until(lambda: sglang.running)
        await node.commit(2)
        await gateway.at(2)
        await sglang.allow(None)
        assert (await running).json()["weight_version_end"] == 2


async def test_a_pause_that_a_killed_gateway_left_is_ended_even_if_the_weights_are_unknown(open_gateway, sglang):
    sglang.label, sglang.paused = "7", True
    gateway = await open_gateway(sglang)
    await gateway.until(lambda now: not gateway.updater.state.unavailable and len(now.reasons) == 1)
    assert (await gateway.generate()).status == 200


@pytest.mark.extended
@pytest.mark.parametrize("voided", [False, True])
async def test_a_version_stays_served_if_the_daemon_dies_during_its_load(tmp_path, sglang, voided, monkeypatch):
    node, config = host.MemoryDaemon(tmp_path / "slots"), LocalConfig(socket=tmp_path / "api.sock")
    sglang.faults["/update_weights_from_disk"] = ["wait"]
    await node.commit(1)
    async with host.gateway(config.socket, engine_url=sglang.url) as gateway:
        async with serve_local(node, config):
            await gateway.until(lambda now: now.state == "loading")
            node.down = True
        sglang.go_on.set()
        await gateway.at(1)
        assert ((await gateway.ask("/health")).status, (await gateway.generate()).json()["output_ids"]) == (
            200,
            [1] * 4,
        )
        release = node.release

        async def release_voided(*_):
            node.release = release
            raise LeaseGoneError("lease lease-1 on version 1 was voided")

        monkeypatch.setattr(node, "release", release_voided if voided else release)
        async with serve_local(node, config):
            await node.until(lambda: "released qwen 1" in node.log)
            assert sglang.count("/update_weights_from_disk") == 1 + voided


@contextlib.asynccontextmanager
async def process(socket, engine, *arguments):
    """The command, with a soft limit of 128 open files."""
    port = free_port()
    line = [COMMAND, "gateway", "--engine-url", engine.url, "--stream", host.STREAM, "--listen", f"127.0.0.1:{port}"]
    line += ["--socket", socket, "--home", socket.with_name("none"), *arguments]
    child = await asyncio.create_subprocess_exec("prlimit", "--nofile=128:", *line, env=clean_environment())
    try:
        async with aiohttp.ClientSession(connector=aiohttp.TCPConnector(limit=0)) as session:
            yield child, host.Gateway(f"http://127.0.0.1:{port}", session, None)
    finally:
        with contextlib.suppress(ProcessLookupError):
            child.kill()
        await child.wait()


@pytest.mark.extended
async def test_the_command_raises_its_file_limit_and_a_second_signal_ends_the_grace_period(local, node, sglang):
    await node.commit(1)
    async with process(local[1], sglang, "--grace", "1h", "--drain", "1h", "--read-timeout", "1h") as (child, gateway):

        async def health_is(status):
            return (await gateway.ask("/health")).status == status

        await node.until(lambda: "released qwen 1" in node.log)
        await until(lambda: health_is(200))
        assert resource.prlimit(child.pid, resource.RLIMIT_NOFILE)[0] > 128
        await sglang.allow(0)
        running = [complete(gateway) for _ in range(70)]
        await sglang.until(lambda: len(sglang.running) == 70)
        child.send_signal(signal.SIGTERM)
        await until(lambda: health_is(503))
        assert not any(task.done() for task in running)
        child.send_signal(signal.SIGINT)
        assert {(await task).json()["error"]["type"] for task in running} == {"GatewayStopping"}
        await child.wait()
    await sglang.until(lambda: not sglang.running)
