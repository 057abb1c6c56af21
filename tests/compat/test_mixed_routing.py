"""Stored responses and one adapter's trouble, with a gateway or a router of 0.3.0."""

import pytest
from compat.test_control_rights import site, until_status  # noqa: F401
from daemon.route.test_placement import ADAPTERS, StoringEngine, answers, fleet, respond, until_unready  # noqa: F401
from daemon.single import head_of
from support.released import FOURTH, released_command

pytestmark = pytest.mark.extended


@pytest.fixture
async def head(root):
    async with head_of(root) as node:
        yield node


async def test_a_response_is_found_behind_a_released_gateway(fleet, site, head):  # noqa: F811
    engine = await site.enter(StoringEngine())
    options = ("--engine", "vllm", "--engine-url", engine.url, "--stream", "qwen", "--home", head.home.root)
    old, _ = site.start(released_command(FOURTH), "gateway", *options)
    await fleet.join()
    router = await fleet.router()
    await router.using(2)
    last = await respond(old)
    for _ in range(4):
        last = await respond(router, last)
        assert last["host"] == engine.port


async def test_a_released_router_keeps_a_host_whose_other_adapter_fails(fleet, site, head):  # noqa: F811
    troubled, sound = [await fleet.join(**ADAPTERS) for _ in range(2)]
    troubled.engine.refused.add("a")
    await fleet.publish("a", 2)
    await until_unready(troubled, "a")
    router, _ = site.start(released_command(FOURTH), "route", "--stream", "b", "--home", head.home.root)
    await until_status(router, 200, "/v1/completions", {"model": "a", "weight_version": {"min_version": 2}})
    await fleet.client.wait_fleet("b", 1, timeout_s=20)
    assert await answers(router, "b") == {(troubled.url, "1"), (sound.url, "1")}
    assert await answers(router, "a") == {(sound.url, "2")}
