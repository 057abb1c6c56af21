"""A fleet whose engines store responses and load adapters, so that only some can serve a request."""

import json
import uuid
from types import SimpleNamespace

import pytest
from aiohttp import web
from daemon.gateway.drivers.contract_engine import write_weights
from daemon.gateway.drivers.contract_vllm import ContractVllm
from daemon.route.routers import complete, router_of
from support.timing import MS, PATIENCE_S

from daemon.gateway import host
from patchswarm import AsyncClient
from patchswarm.daemon.gateway.adapter_names import public_name
from patchswarm.daemon.gateway.update.checks import monitor

SIZES = (1, 200_000, 1_500_000)
"""For the endpoint's buffer, for the retry buffer, and for neither."""
ADAPTERS = {"stream": "", "adapters": {"a": "a", "b": "b"}}
CROWDED = ADAPTERS | {"room": 2}
"""A new version must replace the one that is served."""


class StoringEngine(ContractVllm):
    """Names its port in each answer. tests/engines/test_stored_state.py checks the real engines' rules for IDs."""

    def routes(self, app):
        self.stored, self.lookups, self.refused = set(), 0, set()
        for path in ("/v1/responses/{id}", "/v1/responses/{id}/cancel", "/open_session", "/close_session", "/generate"):
            app.router.add_route("*", path, self.respond)
        app._client_max_size = 2 * max(SIZES)
        super().routes(app)

    def cached(self, result, *more):
        return self.respond if result == "output" else super().cached(result, *more)

    async def respond(self, request):
        body = json.loads(await request.content.read() or "{}")
        self.lookups += request.method == "GET"
        needed = request.match_info.get("id") or body.get("previous_response_id")
        needed = body["session_id"] if "close" in request.path else body.get("session_params", {}).get("id", needed)
        if needed and needed not in self.stored:
            return self._error("not found", 404)
        self.stored.add(name := body.get("request_id") or body.get("session_id") or f"resp_{uuid.uuid4().hex}")
        answer = {"id": name, "host": self.port, "size": len(body.get("input", ""))}
        if not body.get("stream"):
            return web.json_response(answer)
        response = await self.sse(request)
        async for _ in self.tokens(name, 2):
            await self.event(response, answer)
        return response

    async def load_lora_adapter(self, request):
        if public_name((await request.json())["lora_name"]) in self.refused:
            return self._error("the rank is too large")
        return await super().load_lora_adapter(request)


@pytest.fixture
async def fleet(head, root, monkeypatch):
    # The gateways share one event loop. If it runs late, they all refuse requests until they have checked the engines.
    monkeypatch.setattr(monitor, "_LATE_S", PATIENCE_S)

    async def publish(stream, version):
        await head.publish(stream, write_weights(root / f"{stream}{version}", version))

    async def join(*, tunneled=False, room=16, **settings):
        for stream in "ab":
            if stream in settings.get("adapters", ()) and not (root / f"{stream}1").exists():
                await publish(stream, 1)
        node, engine = await head.add() if tunneled else head, await head.enter(StoringEngine())
        engine.adapter_room = room
        settings = {"engine": "vllm", "engine_url": engine.url, "watch_s": 500 * MS} | settings
        gateway = await head.enter(host.gateway(node.config.local.socket, **settings))
        gateway.engine = engine
        return gateway

    await publish("qwen", 1)
    return SimpleNamespace(
        publish=publish,
        join=join,
        router=lambda *args, **options: head.enter(router_of(head, *args, **options)),
        client=await head.enter(AsyncClient(head.config.local.socket)),
    )


async def respond(client, previous=None, size=1, headers=None, **fields):
    body = {"model": "model", "input": "x" * size, "previous_response_id": previous and previous["id"], **fields}
    answer = await client.ask("/v1/responses", body, headers=headers)
    assert answer.status == 200, answer.body
    result = answer.events()[-1] if fields.get("stream") else answer.json()
    assert result["size"] == size
    return result


async def answers(router, adapter, sizes=(1,) * 8):
    """Return the gateways and versions that answer."""
    found = [await complete(router, model=adapter, prompt="x" * size) for size in sizes]
    assert [each.body for each in found if each.status != 200] == []
    return {(f"http://{each.headers['X-Patchswarm-Gateway']}", each.json()["weight_version"]) for each in found}


async def until_unready(gateway, stream):
    await gateway.until(lambda status: any(each.stream == stream and each.reasons for each in status.streams))
