"""One of eight ranks of the synthetic model, whose layers share the memory of the first PERIOD layers.

Each layer has addresses of its own, and all their pages are mapped before the first command. Layers that share memory
get the same changes, so every value that the plugin reads or writes is the true one.
"""

from __future__ import annotations

import mmap
import os
from functools import cache
from math import prod

import torch

from benchmarks import engine_rank
from patchswarm.daemon.engines.checkpoint import MappedCheckpoint
from patchswarm.storage import linux

from .synthetic import PERIOD


@cache
def _memory(_layer: int, shape: tuple[int, ...]) -> int:
    descriptor = linux.memfd_create("parameter")
    os.posix_fallocate(descriptor, 0, 2 * prod(shape))
    mmap.mmap(descriptor, 0, mmap.MAP_SHARED | mmap.MAP_POPULATE).close()  # later mappings find the pages zeroed
    return descriptor


@cache
def _zeros(path: str) -> MappedCheckpoint:
    """Map a version of zeros with all tensors at one place, so that calibration does not fill the page cache."""
    checkpoint = MappedCheckpoint(path)
    checkpoint.places = dict.fromkeys(checkpoint.places, min(checkpoint.places.values()))
    return checkpoint


class AliasedWorker(engine_rank.MoeWorker):
    """A worker that starts with the version of zeros."""

    def __init__(self, layers: int, experts: int, hidden: int, inner: int) -> None:
        super().__init__(layers, experts, hidden, inner)
        self._moe.norm.weight.data.zero_()

    def zeros(self, layer: int, shape: tuple[int, ...]) -> torch.Tensor:
        """Map a parameter."""
        mapping = mmap.mmap(_memory(layer % PERIOD, shape), 0, mmap.MAP_SHARED | mmap.MAP_POPULATE)
        return torch.frombuffer(mapping, dtype=torch.bfloat16).view(shape)

    def open(self, path: str) -> MappedCheckpoint:
        """Map the version of zeros, which is the only one that has files."""
        return _zeros(path)


if __name__ == "__main__":
    engine_rank.main(AliasedWorker)
