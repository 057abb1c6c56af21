"""Stored responses and one adapter's trouble, with a gateway or a router of 0.3.0."""

import asyncio
import subprocess

import pytest
from compat.mixed_fleet import CURRENT, Service, reaches, until_status
from daemon.gateway.drivers.recorded import RecordedVllm
from daemon.route.routers import require_haproxy
from daemon.route.storing_fleet import CROWDED, StoringEngine, answers, fleet, respond, until_unready  # noqa: F401
from local_fleet import free_port
from support.released import FIFTH, FOURTH, SIXTH, THIRD, released_command
from support.timing import MS, PATIENCE_S, until

from daemon.gateway import host
from patchswarm import RolloutError, hold
from patchswarm.daemon.route import haproxy

require_haproxy()
pytestmark = pytest.mark.extended


async def both_serve_b(router, *gateways):
    return await answers(router, "b") == {(each.url, "1") for each in gateways}


@pytest.mark.slow
async def test_a_response_is_found_behind_a_released_gateway(fleet, site, head):  # noqa: F811
    engine = await site.enter(StoringEngine())
    options = ("--engine", "vllm", "--engine-url", engine.url, "--stream", "qwen", "--home", head.home_for_releases())
    old, _ = site.start(released_command(FOURTH), "gateway", *options)
    await fleet.join()
    router = await fleet.router()
    await router.using(2)
    last = await respond(old)
    for _ in range(4):
        last = await respond(router, last)
        assert last["host"] == engine.port


@pytest.mark.slow
async def test_a_released_router_keeps_a_host_whose_other_adapter_fails(fleet, site, head):  # noqa: F811
    troubled, sound = [await fleet.join(**CROWDED) for _ in range(2)]
    await troubled.until(lambda status: status.ready)
    troubled.engine.refused.add("a")
    await fleet.publish("a", 2)
    await until_unready(troubled, "a")
    router, _ = site.start(released_command(FOURTH), "route", "--stream", "b", "--home", head.home_for_releases())
    await until_status(router, 200, "/v1/completions", {"model": "a", "weight_version": {"min_version": 2}})
    await fleet.client.wait_fleet("b", 1, timeout_s=PATIENCE_S)
    await until(lambda: both_serve_b(router, troubled, sound))
    assert await answers(router, "a") == {(sound.url, "2")}


@pytest.mark.parametrize("release", [THIRD, FOURTH])
async def test_the_users_haproxy_may_keep_a_released_configuration(fleet, site, head, root, release):  # noqa: F811
    troubled, sound = [await fleet.join(**CROWDED, wait_on_update_calls=True, grace_s=0) for _ in range(2)]
    await troubled.until(lambda status: status.ready)
    socket, listen = root / "admin.sock", f"127.0.0.1:{free_port()}"
    line = ("route", "--stream", "b", "--home", head.home_for_releases(), "--haproxy-socket", socket)
    printing = [*released_command(release), *line, "--listen", listen, "--print-config"]
    config = await asyncio.to_thread(subprocess.check_output, printing, text=True)
    await haproxy.Haproxy(socket, None, await site.enter(haproxy._process(socket, config))).wait_until_started()
    service, router = Service(root / "route.log", *line), host.Gateway(f"http://{listen}", sound.session, None)
    service.start(CURRENT)
    try:
        await until_status(router, 200, "/v1/completions", {"model": "b"})
        troubled.engine.refused.add("a")
        await fleet.publish("a", 2)
        await until_unready(troubled, "a")
        await sound.until(lambda status: status.ready and status.streams[0].applied.version == 2)
        await fleet.client.wait_fleet("b", 1, timeout_s=PATIENCE_S)
        await until(lambda: both_serve_b(router, troubled, sound))
        assert await answers(router, "a") == {(sound.url, "2")}
        await sound.engine.allow(0)
        running = asyncio.create_task(router.ask("/v1/completions", {"model": "a", "prompt": "hi", "max_tokens": 2}))
        await sound.engine.until(lambda: sound.engine.running)
        await sound.stop()
        assert (await running).status == 503, "neither a partial result nor the status of an unready adapter"
    finally:
        await asyncio.to_thread(service.stop)


@pytest.mark.slow
async def test_a_released_router_avoids_a_contradicting_engine_and_a_released_gateway_serves(fleet, site, head, root):  # noqa: F811
    unchecked, refused = await site.enter(RecordedVllm()), await site.enter(RecordedVllm())
    where = ("--stream", "qwen", "--home", head.home_for_releases())
    site.start(released_command(FIFTH), "gateway", "--engine", "vllm", "--engine-url", unchecked.url, *where)
    router, _ = site.start(released_command(FIFTH), "route", *where)
    await until_status(router, 200, "/v1/completions", {"model": "model"})
    async with host.gateway(
        head.config.local.socket, engine="vllm", engine_url=refused.url, watch_s=500 * MS
    ) as gateway:
        await gateway.at(1)
        await until(lambda: reaches(fleet.client, 2))
        declared = {"logprobs_mode": "processed_logprobs"}
        await fleet.client.publish(root / "qwen1", stream="qwen", allow_incomplete=True, engine_settings=declared)
        await gateway.at(2)
        refused.generated.clear()
        await fleet.client.wait_fleet("qwen", 2, timeout_s=PATIENCE_S)
        assert {(await router.ask("/v1/completions", {"model": "model"})).status for _ in range(8)} == {200}
        (listed,) = (await fleet.client.fleet("qwen")).hosts
        assert (refused.generated, [each.settings for each in listed.gateways]) == ([], ["unchecked", "refused"])


@pytest.mark.slow
async def test_a_released_router_refuses_a_stream_and_a_released_gateway_is_held_in_one(fleet, site, head):  # noqa: F811
    engine, home = await site.enter(StoringEngine()), head.home_for_releases()
    await fleet.join(adapters={"a": "a"})
    options = ("--engine", "vllm", "--engine-url", engine.url, "--stream", "qwen", "--lora", "a=a", "--home", home)
    old, _ = site.start(released_command(SIXTH), "gateway", *options)
    old_router, _ = site.start(released_command(SIXTH), "route", "--stream", "qwen", "--home", home)
    await (router := await fleet.router()).using(2)
    await fleet.publish("a", 2)
    await fleet.client.wait_fleet("a", 2, hosts=1, timeout_s=PATIENCE_S)
    await until_status(old_router, 200, "/v1/completions", {"model": "a"})

    async def holds():
        return {each["stream"]: each["hold"] for each in (await old.ask("/patchswarm/status")).json()["streams"]}

    with pytest.raises(RolloutError, match="too old for `stream`"):
        await asyncio.to_thread(hold, old_router.url, old.url, 2, stream="a")
    with pytest.raises(RolloutError, match="for a version of a, add --stream"):
        await asyncio.to_thread(hold, router.url, old.url, 2)
    assert await holds() == {"qwen": None, "a": None}
    held = await asyncio.to_thread(hold, router.url, old.url, 1, stream="a")
    assert await holds() == {"qwen": None, "a": 1}
    assert (await router.ask("/v1/completions", {"model": "a"}, headers=held.headers)).json()["weight_version"] == "1"
    assert (await asyncio.to_thread(hold, old_router.url, old.url, 1)).reached
