"""SGLang's watchdog spares a long pause and a long reload with running requests, and still kills a hung scheduler."""

import asyncio
import contextlib

import aiohttp
from engines.conftest import probe
from support.timing import until

SETUPS = ("watchdog",)
TOKENS = 200
LONG_S = 24
"""The watchdog looks twice in its timeout of 10 s, so it fires after 20 s at the latest."""


async def paused_request(rig):
    start = len(rig.engine.log.read_text())
    request = asyncio.create_task(rig.ask("/v1/completions", probe(max_tokens=TOKENS, logprobs=None)))
    await until(lambda: "Prefill batch" in rig.engine.log.read_text()[start:], 60)
    assert (await rig.ask_engine("/pause_generation", {"mode": "in_place"})).status == 200
    return request


async def test_only_a_hung_scheduler_is_killed(rig):
    slow = rig.engine.log.with_name("slow-reload")
    slow.write_text(str(LONG_S))
    request = await paused_request(rig)
    await asyncio.sleep(LONG_S)
    assert not request.done()
    report = await rig.update(rig.checkpoints.final)
    assert (report.checked, report.loads, report.paused_s > LONG_S) == (True, 1, True)
    assert (await request).json()["usage"]["completion_tokens"] == TOKENS
    assert await rig.output(2) == rig.fresh
    assert "watchdog timeout" not in rig.engine.log.read_text()

    request = await paused_request(rig)
    hang = asyncio.create_task(rig.ask_engine("/weights_checker", {"action": "hang"}))
    await until(lambda: "watchdog timeout" in rig.engine.log.read_text(), 60)
    for task in request, hang:
        task.cancel()
        with contextlib.suppress(asyncio.CancelledError, aiohttp.ClientError):
            await task
