"""A gateway reads the load of both real engines."""

import asyncio
from functools import partial

from engines.conftest import probe
from support.timing import until

from patchswarm.daemon.gateway.load import LOAD_HEADER, LoadReport

SETUPS = ("dense",)
REQUESTS = 24
"""More than vLLM's batch, and than SGLang's KV cache holds."""


async def test_the_load_is_reported_while_requests_wait_in_the_engine(rig):
    async def reported(condition):
        report = LoadReport.parse((await rig.gateway.ask("/health")).headers[LOAD_HEADER])
        return condition(report) and report

    await rig.update(rig.checkpoints.final)
    bodies = (probe(max_tokens=900, logprobs=None) for _ in range(REQUESTS))
    requests = [asyncio.create_task(rig.ask("/v1/completions", body)) for body in bodies]
    try:
        busy = await until(
            partial(reported, lambda now: now.running and now.waiting and now.running + now.waiting == REQUESTS)
        )
        print(busy)
        assert busy.requests == REQUESTS
        await until(partial(reported, lambda now: now.cache_percent > 0))
    finally:
        for each in requests:
            each.cancel()
    await until(partial(reported, lambda now: now == LoadReport(now.serial)))
