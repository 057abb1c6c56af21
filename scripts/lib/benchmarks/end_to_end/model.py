"""Make a sharded BF16 checkpoint of Gaussian weights, and change it in place."""

from __future__ import annotations

from pathlib import Path

import numpy as np
from workloads.trainer import Tensor, write_safetensors

SHARDS = 8


class Model:
    """A checkpoint of `size` bytes, with one tensor in each of its files."""

    def __init__(self, directory: Path, size: int) -> None:
        self.directory = directory
        self.size = size
        self._elements = size // 2 // SHARDS
        for shard in range(SHARDS):
            values = np.random.default_rng(shard).standard_normal(self._elements, np.float32) * np.float32(0.02)
            bits = (values.view(np.uint32) >> 16).astype(np.uint16)
            tensor = Tensor("BF16", (self._elements,), bits.view(np.uint8))
            write_safetensors(directory / f"model-{shard:05}.safetensors", {f"layers.{shard}.weight": tensor}, {})

    def step(self, share: float, seed: int) -> None:
        """Move an evenly drawn `share` of the values up or down by one unit in the last place."""
        for shard, path in enumerate(sorted(self.directory.iterdir())):
            random = np.random.default_rng((seed, shard))
            weights = np.memmap(path, np.uint16, "r+", offset=path.stat().st_size - 2 * self._elements)
            places = random.geometric(share, int(self._elements * share)).cumsum()
            places = places[places < self._elements]
            weights[places] += random.choice(np.array([1, 0xFFFF], np.uint16), len(places))
