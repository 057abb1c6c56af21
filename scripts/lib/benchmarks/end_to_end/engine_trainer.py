"""Hold a model's tensors as a trainer does, and publish its steps with patchswarm or for vLLM's `sparse_disk`.

The latter needs vLLM's Python. Each line of input is "step" or "publish", and each line of output a patch's size.
"""

from __future__ import annotations

import importlib
import itertools
import os
import sys
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import numpy as np
import torch
from numpy.typing import NDArray
from safetensors.torch import load_file

import patchswarm

_PIECE = 1 << 19

Tensors = dict[str, torch.Tensor]


def with_patchswarm(tensors: Tensors, model: Path, socket: str) -> Callable[[], int]:
    publisher = patchswarm.Publisher("policy", client=patchswarm.Client(socket), side_files=model)

    def publish() -> int:
        publisher.publish(tensors)
        assert publisher.last is not None
        return publisher.last.patch_bytes

    return publish


def with_sparse_disk(tensors: Tensors, _model: Path, folder: str) -> Callable[[], int]:
    """Find the changes, which vLLM leaves to the trainer: in cache-sized pieces, on all cores, copying only those.

    With torch's `nonzero`, this would take several times as long on a CPU.
    """
    backend = importlib.import_module("vllm.distributed.weight_transfer.sparse_disk_engine")
    bits = {name: tensor.view(-1).view(torch.int16).numpy() for name, tensor in tensors.items()}
    previous: dict[str, NDArray[np.int16]] = {}
    versions, pool = itertools.count(1), ThreadPoolExecutor(len(os.sched_getaffinity(0)))

    def diff(name: str) -> object:
        new, old, tensor = bits[name], previous[name], tensors[name]
        pieces = (slice(at, at + _PIECE) for at in range(0, new.size, _PIECE))
        indices = np.concatenate([np.flatnonzero(new[each] != old[each]) + each.start for each in pieces])
        old[indices] = values = new[indices]
        changes = {
            "indices": torch.from_numpy(indices.astype(np.int32)),
            "values": torch.from_numpy(values).view(tensor.dtype),
        }
        return backend.SparseWeightPatch(name=name, full_shape=tuple(tensor.shape), **changes)

    def publish() -> int:
        if not previous:
            previous.update((name, each.copy()) for name, each in bits.items())
            return 0
        patches = list(pool.map(diff, tensors))
        return int(backend.save_sparse_patches(patches, folder, next(versions)).stat().st_size)

    return publish


def step(tensors: Tensors, share: float, random: np.random.Generator) -> None:
    """Move a share of each tensor's elements, and at least one, by one unit in the last place."""
    for _, tensor in sorted(tensors.items()):
        bits = tensor.view(-1).view(torch.int16).numpy()
        bits[random.integers(bits.size, size=max(1, round(share * bits.size)))] ^= 1


def main() -> None:
    side, model, place, share = sys.argv[1:]
    answers, sys.stdout = sys.stdout, sys.stderr
    tensors = {name: tensor.clone() for name, tensor in load_file(Path(model, "model.safetensors")).items()}
    publish = (with_patchswarm if side == "patchswarm" else with_sparse_disk)(tensors, Path(model), place)
    random = np.random.default_rng(0)
    print(0, file=answers, flush=True)
    for line in sys.stdin:
        if line == "step\n":
            step(tensors, float(share), random)
        print(publish() if line == "publish\n" else 0, file=answers, flush=True)


if __name__ == "__main__":
    main()
