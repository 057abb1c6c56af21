"""A `vllm` program for `patchswarm serve`: the vLLM stand-in, with the plugin's real workers on two ranks.

It loads any checkpoint of BF16 matrices, and a token is the XXH3 of them all. The file of `--journal` gets a JSON line
for its start, each reload and each delta. It does not finish loading while the file of `--hold` exists.
"""

import argparse
import asyncio
import json
import os
import time
from pathlib import Path

import torch
import xxhash
from daemon.engines.sharded_model import ModelWorker, layer
from daemon.gateway.drivers.contract_vllm import ContractVllm
from support.engines.plugin_engine import RANKS, FlatModel

from patchswarm.daemon.engines import worker
from patchswarm.daemon.engines.checkpoint import MappedCheckpoint


async def serve(given):
    def note(event, value):
        with given.journal.open("a") as file:
            print(json.dumps([event, value]), file=file)

    def fetch(*arguments, real=worker.fetch_delta, **options):
        delta = real(*arguments, **options)
        note("relative" if delta.relative else "absolute", delta.body.size)
        if delta.version > delta.start + 1:
            note("catch-up", delta.body.size)
        return delta

    class Worker(ModelWorker):
        identity = "the stand-in"

        def reload(self, path, names):
            if self.model.rank == 0:
                note("reload", 1)
            super().reload(path, names)

    class Engine(ContractVllm):
        def routes(self, app):
            super().routes(app)
            app.router.add_get("/health", self.is_paused)

        async def tokens(self, rid, count):
            async for _ in super().tokens(rid, count):
                total = xxhash.xxh3_64()
                for parts in zip(*(each.model.parameters() for each in self.workers), strict=True):
                    for part in parts:
                        total.update(part.view(torch.uint8).numpy())
                yield total.hexdigest()

    worker.fetch_delta = fetch
    note("start", os.getpid())
    engine = Engine(given.model)
    engine.port = given.port
    engine.workers = [Worker(load(given, rank), given.model) for rank in range(RANKS)]
    async with engine:
        await asyncio.Event().wait()


def load(given, rank):
    """The first rank loads before the hold and the second after it, so files that change meanwhile are noticed."""
    while rank and given.hold.exists():
        time.sleep(0.02)
    model, tensors = FlatModel(rank, {}), MappedCheckpoint(given.model)
    for name in sorted(tensors):
        model.add_module(name, layer(*tensors[name].chunk(RANKS)[rank].shape))
    model.reload(tensors)
    return model


def main():
    parser = argparse.ArgumentParser(allow_abbrev=False)
    parser.add_argument("command")
    parser.add_argument("model")
    parser.add_argument("--port", type=int)
    parser.add_argument("--journal", type=Path)
    parser.add_argument("--hold", type=Path)
    torch.set_num_threads(1)
    asyncio.run(serve(parser.parse_known_args()[0]))
