"""A preempted host under the trainer recipes of 0.2.0 and 0.3.0, with routers and gateways of either release."""

import asyncio
import shutil

import pytest
from compat.mixed_fleet import CURRENT, reaches, until_status
from daemon.gateway.drivers.contract_engine import write_weights
from daemon.gateway.drivers.contract_sglang import ContractSglang
from daemon.single import head_of
from support.released import FOURTH, THIRD, released_command
from support.timing import until

from daemon.gateway import host
from patchswarm import AsyncClient

pytestmark = [pytest.mark.extended, pytest.mark.skipif(not shutil.which("haproxy"), reason="needs HAProxy")]
MIXED = ((THIRD, None), (FOURTH, None), (None, FOURTH))


@pytest.mark.parametrize(
    ("router", "gateway"), [(None, None), *(pytest.param(*each, marks=pytest.mark.slow) for each in MIXED)]
)
async def test_only_a_client_that_asks_gets_a_partial_result(site, root, router, gateway):
    head = await site.enter(head_of(root))
    write_weights(root / "v1", 1)
    await head.publish("qwen", root / "v1")

    def start(release, *line):
        program = released_command(release) if release else CURRENT
        return site.start(program, *line, "--stream", "qwen", "--home", head.home_for_releases())

    first, second = [await site.enter(ContractSglang()) for _ in range(2)]
    options = ("--engine", "sglang", "--engine-url", first.url, "--update-calls", "wait", "--grace", "0")
    (_, preempted), (endpoint, _) = start(gateway, "gateway", *options), start(router, "route")
    body = {"prompt": "hi", "max_tokens": 9}
    await until_status(endpoint, 200, "/v1/completions", body)
    await first.allow(0)
    asked = ({}, {"X-Patchswarm-Partial": "false"}, {"X-Patchswarm-Partial": "true"})
    answers = asyncio.gather(*(endpoint.ask("/v1/completions", body, headers=each) for each in asked))
    await first.until(lambda: len(first.running) == 3)
    socket = head.config.local.socket
    async with host.gateway(socket, engine_url=second.url, wait_on_update_calls=True), AsyncClient(socket) as client:
        await until(lambda: reaches(client, 2))
        await asyncio.to_thread(preempted.stop)
        choices = [each.json()["choices"][0] for each in await answers]
    assert [(each["finish_reason"], each["text"]) for each in choices] == [*[("length", "1 " * 9)] * 2, ("abort", "")]
