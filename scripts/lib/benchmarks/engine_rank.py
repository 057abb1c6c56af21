"""One of eight tensor-parallel ranks of a MoE, with the plugin's real worker and a loader like vLLM's.

Each line of input is a command of the plugin, or `"reload"` with a path.
Each line of output has the last reply, and the CPU seconds of each call.
"""

from __future__ import annotations

import json
import sys
import time
from collections.abc import Iterable
from types import SimpleNamespace
from typing import Any

import msgspec
import torch
import torch._dynamo  # an engine has it already, and tracing would otherwise import it

from patchswarm.daemon.engines import slices
from patchswarm.daemon.engines.checkpoint import MappedCheckpoint
from patchswarm.daemon.engines.placement.repacker import Repacker
from patchswarm.daemon.engines.worker import Worker

RANK, RANKS = 3, 8


class Experts(torch.nn.Module):
    """One layer's fused experts."""

    def __init__(self, w13: torch.Tensor, w2: torch.Tensor) -> None:
        super().__init__()
        self.w13 = torch.nn.Parameter(w13, requires_grad=False)
        self.w2 = torch.nn.Parameter(w2, requires_grad=False)

    def load(self, expert: int, projection: str, tensor: torch.Tensor) -> None:
        """Copy this rank's shard of one checkpoint tensor."""
        inner = self.w2.shape[2]
        if projection == "down_proj":
            self.w2.data[expert].copy_(tensor.narrow(1, RANK * inner, inner))
        else:
            half = self.w13.data[expert].narrow(0, inner * (projection == "up_proj"), inner)
            half.copy_(tensor.narrow(0, RANK * inner, inner))


class Model(torch.nn.Module):
    """Layers of experts, and one norm."""

    def __init__(self, layers: Iterable[Experts], hidden: int) -> None:
        super().__init__()
        self.layers, self.norm = torch.nn.ModuleList(layers), torch.nn.RMSNorm(hidden, dtype=torch.bfloat16)

    def load_weights(self, weights: Iterable[tuple[str, torch.Tensor]]) -> None:
        """Load checkpoint tensors by name."""
        layers: list[Any] = list(self.layers)
        for name, tensor in weights:
            if name == "final_norm.weight":
                self.norm.weight.data.copy_(tensor)
            else:
                _, layer, _, expert, projection, _ = name.split(".")
                layers[int(layer)].load(int(expert), projection, tensor)


class Swapper(Repacker):
    """Swaps the halves of w13 after loading, as vLLM does for FlashInfer's kernels on an H100."""

    def as_loaded(self, layer: torch.nn.Module) -> dict[str, torch.Tensor]:
        """Return the layer's parameters with the shapes that the loader fills."""
        own = layer.named_parameters(recurse=False)
        return {name: torch.nn.Parameter(each.to("meta"), requires_grad=False) for name, each in own}

    def process(self, layer: Any) -> None:
        """Swap the halves in place."""
        layer.w13.data.copy_(layer.w13.data.roll(layer.w13.shape[1] // 2, 1))


class MoeWorker(Worker):
    """The plugin's worker for a `Model`."""

    def __init__(self, layers: int, experts: int, hidden: int, inner: int) -> None:
        shapes = (experts, 2 * inner // RANKS, hidden), (experts, hidden, inner // RANKS)
        self._moe = Model((Experts(*(self.zeros(layer, each) for each in shapes)) for layer in range(layers)), hidden)
        super().__init__(self._moe)
        self.repacker = self._swapper = Swapper()

    def zeros(self, _layer: int, shape: tuple[int, ...]) -> torch.Tensor:
        """Allocate a parameter."""
        return torch.zeros(shape, dtype=torch.bfloat16)

    def reload(self, path: str, _names: object) -> None:
        """Load everything, because a step changes every layer."""
        self._moe.load_weights(MappedCheckpoint(path).items())
        for layer in self._moe.layers:
            self._swapper.process(layer)

    def refresh(self) -> None:
        """Do nothing, because the model has no derived weights."""


def run(worker: Any, command: dict[str, Any]) -> dict[str, Any]:
    calls_s, began_s = [], time.process_time()
    while True:
        called_s = time.process_time()
        if command["type"] == "reload":
            worker.reload(command["path"], None)
            reply = {}
        else:
            reply = msgspec.to_builtins(worker.handle(json.dumps(command)))
        calls_s.append(time.process_time() - called_s)
        if not reply.get("pending"):
            return {"reply": reply, "longest_s": max(calls_s), "cpu_s": time.process_time() - began_s}
        if command["type"] == "Stage":
            worker._staging[1].exception()  # noqa: SLF001 -- polling would add to the CPU time
        elif command["type"] != "Compare":
            command = {"type": "Continue"}


def main(kind: type[MoeWorker] = MoeWorker) -> None:
    """Serve the commands on standard input."""
    torch.set_num_threads(1)
    results, sys.stdout = sys.stdout, sys.stderr
    vars(slices)["time"] = SimpleNamespace(monotonic=time.process_time)  # other load must not shorten a slice
    worker = kind(*map(int, sys.argv[1:]))
    for line in sys.stdin:
        print(json.dumps(run(worker, json.loads(line))), file=results, flush=True)


if __name__ == "__main__":
    main()
