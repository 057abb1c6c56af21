"""A generic server's open connection shows that it has not restarted. These tests use real sockets."""

import contextlib
import math
import time

import pytest
from aiohttp import web
from local_fleet import free_port

from patchswarm.daemon.gateway.drivers import openai


@contextlib.asynccontextmanager
async def serving(port, status=200, *, closes=False):
    async def models(_):
        response = web.json_response({"data": []}, status=status)
        if closes:
            response.force_close()
        return response

    app = web.Application()
    app.router.add_get("/v1/models", models)
    await (runner := web.AppRunner(app)).setup()
    try:
        await web.TCPSite(runner, "127.0.0.1", port).start()
        yield
    finally:
        await runner.cleanup()


@pytest.mark.parametrize("case", ["same", "restarts", "closes", "proxy without a server"])
async def test_only_an_answer_on_an_older_connection_rules_out_a_restart(case, monkeypatch):
    monkeypatch.setattr(openai, "_KEPT_S", math.inf)
    port = free_port()
    engine = openai.OpenAiEngine(f"http://127.0.0.1:{port}", load_timeout_s=60, reload_path="/weights")
    async with contextlib.AsyncExitStack() as server, engine:
        await server.enter_async_context(serving(port, 502 if "proxy" in case else 200, closes=case == "closes"))
        await engine.running()
        from_s = time.monotonic()
        if case == "restarts":
            await server.aclose()
            await server.enter_async_context(serving(port))
        await engine.running()
        assert engine.may_hide_restart(from_s, time.monotonic()) == (case != "same")
