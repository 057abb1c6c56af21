"""A head, `route` and two hosts for trainers' tests. The stand-in engines' logprobs name the weights that they hold."""

import asyncio
import base64
import contextlib
import io
import zlib
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest
from aiohttp import web
from daemon.gateway.drivers.contract_vllm import ContractVllm
from daemon.route.routers import require_haproxy
from daemon.single import EACH_STEP, head_of, member_of, short_path
from local_fleet import COMMAND, free_port

from daemon.gateway import host
from patchswarm import Client, Publisher

torch, safetensors = pytest.importorskip("torch"), pytest.importorskip("safetensors.torch")


def fingerprint(embedding):
    """Return a log-probability, exact in FP32, that identifies a version."""
    return -5 - zlib.crc32(embedding.detach().bfloat16().view(torch.uint8).numpy()) % 2**20 / 2**20


class TokenVllm(ContractVllm):
    """A token follows from its position, and its experts are that position and the engine's port."""

    async def collective_rpc(self, request):
        body = await request.json()
        if body["method"] != "reload_weights":
            return await super().collective_rpc(request)
        tensors = safetensors.load_file(Path(body["kwargs"]["weights_path"]) / "model.safetensors")
        self.weights = fingerprint(tensors["model.embed_tokens.weight"])
        return web.json_response({"results": [None, None]})

    async def completions(self, request):
        self.remember(request, body := await request.json())
        rid, prompt = f"cmpl-{request.headers.get('X-Request-Id', len(self.generated))}-0", len(body["prompt"])
        logprobs = [weights async for weights in self.tokens(rid, body["max_tokens"])]
        rows = range(body.get("routed_experts_prompt_start", 0), prompt + len(logprobs) - 1)
        np.save(experts := io.BytesIO(), np.array([[[row, self.port % 2**15]] for row in rows], np.int16))
        choice = {
            "token_ids": [70 + (prompt + index) % 20 for index in range(len(logprobs))],
            "text": str(body["seed"]),
            "logprobs": {"token_logprobs": logprobs},
            "routed_experts": base64.b64encode(experts.getvalue()).decode(),
            "finish_reason": "abort" if rid in self.aborted else "length",
        }
        return web.json_response({"choices": [choice]})


@contextlib.asynccontextmanager
async def routed_fleet(make_engine, east, west):
    """`east` and `west` are the settings of the two gateways. `routed` waits for the router to use both."""
    require_haproxy()
    async with contextlib.AsyncExitStack() as stack:
        root = stack.enter_context(short_path())
        head = await stack.enter_async_context(head_of(root))
        fleet = SimpleNamespace(endpoint=f"127.0.0.1:{free_port()}", home=head.home.root)
        fleet.publisher = Publisher("qwen", client=Client(head.config.local.socket))
        line = ("route", "--stream", "qwen", "--listen", fleet.endpoint, "--max-lag", "99", "--home", head.home.root)
        route = await asyncio.create_subprocess_exec(COMMAND, *line, stderr=asyncio.subprocess.PIPE)
        stack.push_async_callback(route.communicate)
        stack.callback(route.terminate)
        for name, settings in (("east", east), ("west", west)):
            socket = (await stack.enter_async_context(member_of(head, root, name, **EACH_STEP))).config.local.socket
            engine = await stack.enter_async_context(make_engine())
            gateway = await stack.enter_async_context(
                host.gateway(socket, engine="vllm", engine_url=engine.url, **settings)
            )
            address = gateway.url.removeprefix("http://")
            setattr(
                fleet, name, SimpleNamespace(client=Client(socket), engine=engine, gateway=gateway, address=address)
            )

        async def routed():
            for _ in range(2):
                while b"gateway added" not in (entry := await route.stderr.readline()):
                    assert entry

        fleet.routed = routed
        yield fleet
