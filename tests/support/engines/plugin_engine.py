"""The engine of `scripts/chaos/crash`: the vLLM stand-in, with the plugin's real workers on two ranks of a flat model.

A token is the SHA-256 of each tensor as the ranks hold it. For each line on its input, the program forks an engine with
zeros for weights and prints its process ID, and an empty line once that has ended. A restart thus imports nothing.

Files in the folder tell what the ranks do: `delta-RANK` exists from the staging of a relative delta to the end of its
commit, and `fetch-RANK` while a rank gets one from the daemon. `broken` grows with each such request that fails.
"""

import asyncio
import gc
import hashlib
import json
import os
import sys
import traceback
from pathlib import Path

import numba
import torch
import torch._dynamo  # the first trace of a model needs it

sys.path.insert(0, str(Path(__file__).parents[2]))

from daemon.engines.sharded_model import ModelWorker, layer
from daemon.gateway.drivers.contract_vllm import ContractVllm

from patchswarm.daemon.engines.plugin_protocol import Commit, Forget, Reload, Stage

RANKS = 2


class FlatModel(torch.nn.Module):
    def __init__(self, rank, elements):
        super().__init__()
        self.rank = rank
        for name, count in elements.items():
            self.add_module(name, layer(count // RANKS))

    def load_weights(self, weights):
        for name, tensor in weights:
            self.get_submodule(name).weight.copy_(tensor.chunk(RANKS)[self.rank])

    def reload(self, tensors):
        self.load_weights(tensors.items())


class ObservedWorker(ModelWorker):
    def __init__(self, model, folder):
        super().__init__(model)
        self._delta, self._fetch = (folder / f"{name}-{model.rank}" for name in ("delta", "fetch"))

    def _run(self, command):
        is_staging = isinstance(command, Stage) and command.relative
        if is_staging:
            self._delta.touch()
        try:
            return super()._run(command)
        except Exception:
            self._delta.unlink(missing_ok=True)
            raise
        finally:
            if isinstance(command, Stage | Commit | Reload | Forget) and not is_staging:
                self._delta.unlink(missing_ok=True)

    def _prepare(self, weights, check, command, cursor):
        if not command.relative:
            return super()._prepare(weights, check, command, cursor)
        self._fetch.touch()
        try:
            return super()._prepare(weights, check, command, cursor)
        except Exception:
            with self._fetch.with_name("broken").open("a") as file:
                file.write("x")
            raise
        finally:
            self._fetch.unlink()


class HashingEngine(ContractVllm):
    async def tokens(self, rid, count):
        async for _ in super().tokens(rid, count):
            hashes = {}
            for each in self.workers:
                for name, module in each.model.named_children():
                    hashes.setdefault(name, hashlib.sha256()).update(module.weight.view(torch.uint8).numpy())
            yield json.dumps({name: each.hexdigest() for name, each in hashes.items()})


async def serve(port, folder, elements):
    torch.set_num_threads(1)
    engine = HashingEngine()
    engine.port = port
    engine.workers = [ObservedWorker(FlatModel(rank, elements), folder) for rank in range(RANKS)]
    async with engine:
        print(os.getpid(), flush=True)
        await asyncio.Event().wait()


if __name__ == "__main__":
    numba.njit(lambda: None)()  # this imports what a kernel's first call would
    gc.freeze()
    for _ in sys.stdin:
        if os.fork() == 0:
            try:
                asyncio.run(serve(int(sys.argv[1]), Path(sys.argv[2]), json.loads(sys.argv[3])))
            finally:
                traceback.print_exc()
                os._exit(1)
        os.wait()
        print(flush=True)
