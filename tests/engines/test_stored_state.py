"""A real engine's stored responses and sessions, through a router whose other host has none of them."""

import asyncio
import json
import re

from daemon.route.routers import router_of
from daemon.route.storing_fleet import StoringEngine
from engines.conftest import HEADERS

from daemon.gateway import host

SETUPS = ("storing",)
BODY = {"model": "model", "input": "The weights are", "max_output_tokens": 16}


async def test_what_the_engine_has_stored_is_found_through_the_router(rig):
    async with (
        StoringEngine(rig.checkpoints.final) as other,
        host.gateway(rig.head.config.local.socket, engine="vllm", engine_url=other.url),
        router_of(rig.head) as router,
    ):
        await router.using(2)

        async def ask(path, body=None):
            answer = await router.ask(path, body, headers=HEADERS)
            assert answer.status == 200, answer.body
            assert rig.gateway.url.endswith(answer.headers["X-Patchswarm-Gateway"])
            if body and body.get("stream"):
                return json.loads(re.findall(rb"(?m)^data: ({.*)", answer.body)[-1])["response"]
            return answer.json() if answer.body else None

        for chosen in {}, {"request_id": "resp_mine"}:
            last = (await rig.ask("/v1/responses", BODY | chosen)).json()
            for fields in {}, {"stream": True}, {"background": True}:
                before, last = last, await ask("/v1/responses", BODY | fields | {"previous_response_id": last["id"]})
                while (last := await ask(f"/v1/responses/{last['id']}"))["status"] in {"queued", "in_progress"}:  # noqa: ASYNC110
                    await asyncio.sleep(0.1)
                assert last["usage"]["input_tokens"] > before["usage"]["input_tokens"]
            if not chosen:
                assert not other.lookups, "the engine keeps the ID that the gateway gives it"
        long = (await rig.ask("/v1/responses", BODY | {"background": True, "max_output_tokens": 400})).json()
        assert (await ask(f"/v1/responses/{long['id']}/cancel", {}))["status"] == "cancelled"

        if rig.engine.kind == "sglang":
            session, turn, lengths = (await rig.ask("/open_session", {"capacity_of_str_len": 999})).json(), None, []
            for _ in range(3):
                body = {"text": "The weights", "sampling_params": {"max_new_tokens": 2}}
                meta = (await ask("/generate", body | {"session_params": {"id": session, "rid": turn}}))["meta_info"]
                turn, lengths = meta["id"], [*lengths, meta["prompt_tokens"]]
            assert lengths[0] < lengths[1] < lengths[2]
            await ask("/close_session", {"session_id": session})
