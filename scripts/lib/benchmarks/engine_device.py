"""Count what a verification pass moves off a device. It is the tests' pretend one, so there are no times."""

from __future__ import annotations

import importlib
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any, NamedTuple

import numpy as np
import torch
from measuring.targets import Target

from patchswarm.daemon.engines.checks.comparison import Comparison
from patchswarm.daemon.engines.placement.parameter_patcher import WeightMap
from patchswarm.daemon.engines.placement.repacker import Repacker
from patchswarm.daemon.engines.proof import Verdict, combine
from patchswarm.daemon.engines.relative import RelativeMap, SumPass
from patchswarm.daemon.ipc.schemas import TensorSums
from patchswarm.protocol.codec.hashing.element_sum import range_sums

RANKS = 2
COLUMNS = 96
"""A rank's columns of each tensor. With 2,048 rows, that is an eighth of a matrix of one of Qwen3-30B-A3B's experts."""
PASSES = "files", "signed sums"


class Layout(NamedTuple):
    """The dtypes of a checkpoint and of its parameters, and what the engine does after loading them."""

    source: torch.dtype
    loaded: torch.dtype
    convert: Callable[[torch.Tensor], torch.Tensor] = torch.clone


def _pair_rows(weight: torch.Tensor) -> torch.Tensor:
    packed = weight.view(torch.uint8)
    nibbles = torch.stack([packed & 15, packed >> 4], -1).flatten(2)
    return (nibbles[:, ::2] | nibbles[:, 1::2] << 4).view(torch.int32)


def _tile(weight: torch.Tensor) -> torch.Tensor:
    return weight.view(len(weight), -1, 16, COLUMNS // 16, 16).transpose(2, 3).contiguous()


LAYOUTS = {
    "BF16": Layout(torch.bfloat16, torch.bfloat16),
    "BF16, transposed": Layout(torch.bfloat16, torch.bfloat16, lambda weight: weight.mT.contiguous()),
    "BF16, widened": Layout(torch.bfloat16, torch.float32),
    "FP32, narrowed and kept": Layout(torch.float32, torch.bfloat16),
    "FP32, repeated": Layout(torch.float32, torch.float32, lambda weight: weight.repeat_interleave(2, 1)),
    "FP8, tiled": Layout(torch.float8_e4m3fn, torch.float8_e4m3fn, _tile),
    "4 bits, nibbles moved": Layout(torch.uint8, torch.uint8, _pair_rows),
}


class Model(torch.nn.Module, Repacker):
    """One rank's columns of some experts, in one parameter on the device."""

    def __init__(self, layout: Layout, rank: int, tensors: Mapping[str, torch.Tensor]) -> None:
        torch.nn.Module.__init__(self)
        Repacker.__init__(self)
        self._layout, self._rank, self._shape = layout, rank, (len(tensors), len(tensors["0"]), COLUMNS)
        self.experts: Any = torch.nn.Module()
        self.experts.weight = self._parameter("cuda")
        self.load_weights(tensors.items())
        self.process(self.experts)

    def _parameter(self, device: str) -> torch.Tensor:
        zeros = torch.zeros(self._shape, dtype=self._layout.loaded, device=device)
        return torch.nn.Parameter(zeros, requires_grad=False)

    def load_weights(self, weights: Iterable[tuple[str, torch.Tensor]]) -> None:
        """Copy this rank's shards."""
        for name, tensor in weights:
            self.experts.weight.data[int(name)].copy_(tensor.narrow(1, self._rank * COLUMNS, COLUMNS))

    def as_loaded(self, module: torch.nn.Module) -> dict[str, torch.Tensor]:
        """Return the parameter as the loader fills it."""
        return {"weight": self._parameter("meta")} if module is self.experts else {}

    def process(self, module: Any) -> None:
        """Convert the parameter to the layout."""
        module.weight.data = self._layout.convert(module.weight.data)


def _signed(tensors: Mapping[str, torch.Tensor]) -> TensorSums:
    bits = {name: 4 if each.dtype == torch.uint8 else 8 * each.itemsize for name, each in tensors.items()}
    sums = range_sums(np.array([(each.data_ptr(), 0, each.nbytes, bits[name]) for name, each in tensors.items()]))
    named = {name: f"{each:016x}" for name, each in zip(tensors, sums.tolist(), strict=True)}
    return TensorSums(stream="", epoch=0, version=0, manifest="", sums=named, element_bits=bits)


def measure(layout: Layout, experts: int = 16, rows: int = 2048) -> dict[str, float]:
    """Return a rank's figures by name. Exits unless each pass accepts the right weights and finds one wrong bit."""
    tensors = {str(number): (255 * torch.rand(rows, RANKS * COLUMNS)).to(layout.source) for number in range(experts)}
    with importlib.import_module("support.engines.pretend_cuda").pretend_cuda() as cuda:
        models = [Model(layout, rank, tensors) for rank in range(RANKS)]
        models[1].learned = models[0].learned
        maps = [WeightMap(model, tensors, model) for model in models]
        if any(each.calibrate(tensors) or each.repacked for each in maps):
            raise SystemExit("error: the plugin would reload the experts instead of patching them")
        ranks, signed = [RelativeMap(each, tensors) for each in maps], _signed(tensors)

        def matches(kind: str) -> bool:
            if kind == "files":
                return not any(Comparison("").advance(each, tensors, sliced=False).mismatched for each in maps)
            replies = [SumPass(each, signed).advance() for each in ranks]
            return combine(replies) == Verdict() and not any(each.mismatched for each in replies)

        held = models[0].experts.weight.data.view(torch.uint8).view(-1)
        figures: dict[str, float] = {"bytes held": len(held)}
        for kind in PASSES:
            with cuda.counting() as traffic:
                if not matches(kind):
                    raise SystemExit(f"error: a pass against {kind} refused the right weights")
            figures[f"{kind}: bytes downloaded"] = traffic.downloaded_bytes / RANKS
            figures[f"{kind}: downloads"] = traffic.downloads / RANKS
        held[-4] ^= 1
        if any(map(matches, PASSES)):
            raise SystemExit("error: a pass missed a wrong bit")
    return figures


def targets_of(layout: str, figures: Mapping[str, float]) -> Iterator[Target]:
    for kind in PASSES:
        share = figures[f"{kind}: bytes downloaded"] / figures["bytes held"]
        yield Target(f"{layout}: downloaded by a pass against {kind}", 100 * share, 0.1, unit="%")
