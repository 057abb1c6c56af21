"""A request that was running when an engine or a gateway failed is repeated at most twice."""

import asyncio
import json

import aiohttp
import pytest
from aiohttp import test_utils, web
from daemon.route.routers import RELAYED, complete, require_haproxy
from local_fleet import free_port

from patchswarm.daemon.gateway.errors import EngineFailedError, EngineUnavailableError, GatewayStoppingError
from patchswarm.daemon.route.haproxy import RouterConfig, run_haproxy
from patchswarm.daemon.route.workers import Worker

require_haproxy()

ERRORS = {
    "R": EngineFailedError("the engine exited"),
    "o": EngineUnavailableError("the engine is not responding (Server disconnected)"),  # as 0.2.0 says it
    "c": EngineUnavailableError("the engine is not responding (Cannot connect to host 127.0.0.1:1)"),
    "s": GatewayStoppingError("the gateway is stopping"),
}


@pytest.mark.parametrize(
    "settings",
    [{}, {"haproxy_version": RELAYED}, {"retry_buffer_bytes": 65536, "balance": "roundrobin"}],
    ids=["two processes", "relayed", "one process"],
)
async def test_only_attempts_that_ran_count_against_the_three_runs(settings):
    script = []

    async def answer(request):
        """One letter for each attempt: one of ERRORS, "x" for a gateway that dies, or "." for success."""
        await request.read()
        step = "." if request.path == "/health" else script.pop(0)
        if step == "x":
            request.transport.abort()
        if error := ERRORS.get(step):
            return web.Response(status=503, text=json.dumps(error.body, separators=(",", ":")), headers=error.headers)
        return web.json_response({})

    app = web.Application()
    app.router.add_route("*", "/{path}", answer)
    config = RouterConfig(listen=("127.0.0.1", free_port()), **settings)
    async with test_utils.TestServer(app) as server, run_haproxy(config) as haproxy, aiohttp.ClientSession() as session:
        await haproxy.sync([Worker("", "a.example.test", "127.0.0.1", server.port, tls=False)])
        for size in (100, min(200_000, config.retry_buffer_bytes // 2)):
            for steps, status, is_final in (
                ("RxscscscR", 500, True),
                ("RRR", 500, True),
                ("xxx", 500, True),
                ("ooo", 500, True),
                ("sRscxscsc.", 200, False),
                ("scscscscsc", 503, False),
                ("RxscscscsR", 503, True),
                ("scscscscsx", 502, False),
            ):
                script[:] = steps + "."
                async with session.post(f"http://127.0.0.1:{config.listen[1]}/generate", data=bytes(size)) as response:
                    body = await response.json(content_type=None)
                assert (steps, response.status, script) == (steps, status, ["."])
                assert response.headers.getall("X-Should-Retry", []) == ["false"] * is_final
                if status == 500:
                    assert (body["error"]["type"], body["error"]["retryable"]) == ("EngineFailedRepeatedly", False)


@pytest.mark.extended
async def test_a_request_that_kills_every_engine_that_runs_it_kills_three_of_five(site):
    gateways = [await site.gateway(1) for _ in range(5)]
    _, client = await site.router(gateways)

    async def die(engine):
        await engine.allow(0)
        await engine.until(lambda: engine.running)
        await engine.stop()

    deaths = [asyncio.create_task(die(each.engine)) for each in gateways]
    answer = await complete(client)
    assert (answer.status, answer.json()["error"]["type"]) == (500, "EngineFailedRepeatedly")
    assert sorted(len(each.engine.generated) for each in gateways) == [0, 0, 1, 1, 1]
    for each, death in zip(gateways, deaths, strict=True):
        death.cancel()
        await each.engine.allow(None)
    assert (await complete(client)).status == 200


@pytest.mark.extended
async def test_requests_that_shared_a_failed_engine_part(site):
    first, *others = [await site.gateway(1) for _ in range(3)]
    haproxy, client = await site.router([first])
    await first.engine.allow(0)
    requests = asyncio.gather(*(complete(client) for _ in range(40)))
    await first.engine.until(lambda: len(first.engine.running) == 40)
    await haproxy.sync([each.worker for each in (first, *others)])
    await first.engine.stop()
    assert {each.status for each in await requests} == {200}
    assert all(each.engine.generated for each in others)
