"""A `vllm` program for `patchswarm check`: the stand-in's routes, the plugin's real workers, and logprobs from weights.

`--fault` names what goes wrong. tests/engines/test_check.py runs the command on the real engines.
"""

import argparse
import asyncio
import os
import random
import sys
from pathlib import Path

parser = argparse.ArgumentParser(allow_abbrev=False)
for name in ("command", "model", "--port", "--fault", "--api-key"):
    parser.add_argument(name)
given = parser.parse_known_args()[0]
if given.fault == "start":
    print(*(f"(Worker {rank}) patchswarm: chose A, because B" for rank in (0, 1)), sep="\n", file=sys.stderr)
    sys.exit(f"ValueError: no kernel for {given.model}/config.json with {given.api_key}")
sys.path.insert(0, str(Path(__file__).parents[2]))

# ruff: noqa: E402 -- a failed start need not import torch
import torch
from aiohttp import web
from daemon.engines.sharded_model import MappedCheckpoint, ModelWorker, layer

from daemon.gateway.drivers import contract_vllm


class Model(torch.nn.Module):
    def __init__(self, rank):
        super().__init__()
        self.rank, self.matrix, self.other = rank, layer(32, 64), layer(64, 64)
        self.reload(MappedCheckpoint(given.model))
        self.last_request = torch.zeros(4)
        if given.fault == "noise":
            self.uninitialised = torch.rand(8)
        if given.fault == "derived":  # not even a reload makes it again
            self.matrix.doubled = 2 * self.matrix.weight

    def load_weights(self, weights):
        for name, tensor in weights:
            if name == "matrix.weight":
                self.matrix.weight.copy_(tensor.chunk(2)[self.rank])
            elif name == "other.weight":
                self.other.weight.copy_(tensor.exp() if given.fault == "noise" else tensor)

    def reload(self, tensors):
        self.load_weights(tensors.items())
        self.captured = self.matrix.weight.float().numpy()

    def forward(self):
        self.last_request += 1
        if given.fault == "ahead":  # each pass uses the copy that the one before has fetched
            current = self.matrix.weight.float().numpy()
            used, self.fetched = getattr(self, "fetched", current), current
            return float(abs(used).sum())
        return float(abs(self.captured if given.fault == "captured" else self.matrix.weight.float().numpy()).sum())


class Engine(contract_vllm.ContractVllm):
    tuning = random.random()

    def routes(self, app):
        super().routes(app)
        app.router.add_get("/health", self.is_paused)

    async def resume(self, request):
        if (given.fault, self.label) == ("flip", "3") and self.count("/resume") < 3:
            self.ranks[1].matrix.weight.view(torch.int16)[5, 7] ^= 1
        if (given.fault, self.label) == ("crash", "3"):
            os._exit(1)
        return await super().resume(request)

    async def completions(self, request):
        count = (await request.json())["max_tokens"]
        await asyncio.sleep(0.02)
        await self.until(lambda: not self.paused)
        total = sum(model() for model in self.ranks)
        noise = 1e-3 * (given.fault == "noise")
        logprobs = [-total + noise * (self.tuning + random.random()) for _ in range(count)]
        return web.json_response({"choices": [{"logprobs": {"tokens": ["a"] * count, "token_logprobs": logprobs}}]})


async def main():
    torch.set_num_threads(1)
    engine = Engine(given.model, given.api_key)
    engine.port = int(given.port)
    engine.ranks = [Model(rank) for rank in range(2)]
    engine.workers = [] if given.fault == "no-plugin" else [ModelWorker(each, given.model) for each in engine.ranks]
    contract_vllm.read_weights = lambda path: [each.reload(MappedCheckpoint(path)) for each in engine.ranks]
    async with engine:
        await asyncio.Event().wait()


asyncio.run(main())
