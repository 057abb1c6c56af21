"""Make a tiny model's versions, and write and read checkpoints without the product's code."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Final

import numpy as np
from numpy.typing import NDArray

Weights = dict[str, NDArray[np.float16]]
Tree = dict[str, bytes]
"""The contents of a checkpoint's files, or of its tensors, by name."""
_TENSORS: Final = 6
_COLUMNS: Final = 64


class Model:
    """The trainer's weights. Each step replaces `weights` with new arrays."""

    def __init__(self, seed: int, size_bytes: int) -> None:
        self._random = random = np.random.default_rng(abs(seed))
        shape = size_bytes // (2 * _TENSORS * _COLUMNS), _COLUMNS
        self.weights: Weights = {
            f"layers.{number}.weight": random.normal(0, 0.02, shape).astype(np.float16) for number in range(_TENSORS)
        }

    def step(self, share: float) -> None:
        """Change a share of the elements. The larger the share is, the further they move."""
        self.weights = {name: each.copy() for name, each in self.weights.items()}
        for each in self.weights.values():
            bits = each.reshape(-1).view(np.uint16)
            places = self._random.integers(0, bits.size, int(bits.size * share))
            bits[places] ^= self._random.integers(1, 4 + int(share * 1020), places.size, np.uint16)

    def reshape(self) -> None:
        """Take a row from one tensor."""
        name = list(self.weights)[self._random.integers(_TENSORS)]
        self.weights = self.weights | {name: self.weights[name][:-1]}


def checkpoint(weights: Weights) -> Tree:
    """Return the files of a checkpoint with two shards."""
    files, places = {"config.json": b'{"model_type": "tiny"}'}, {}
    for number in (0, 1):
        path, header, data = f"model-0000{number + 1}-of-00002.safetensors", {}, b""
        for name, each in list(weights.items())[number::2]:
            header[name] = {"dtype": "F16", "shape": each.shape, "data_offsets": (len(data), len(data) + each.nbytes)}
            places[name], data = path, data + each.tobytes()
        text = json.dumps(header).encode()
        text += b" " * (-len(text) % 8)
        files[path] = len(text).to_bytes(8, "little") + text + data
    return files | {"model.safetensors.index.json": json.dumps({"weight_map": places}).encode()}


def read(folder: Path) -> Tree:
    """Return a checkpoint's files, without those that a slot adds."""
    return {path.name: path.read_bytes() for path in sorted(folder.glob("[!.]*"))}


def tensors(files: Tree) -> Weights:
    """Return a copy of a checkpoint's tensors, or none if its files are malformed."""
    found: Weights = {}
    try:
        for data in (data for path, data in files.items() if path.endswith(".safetensors")):
            start = 8 + int.from_bytes(data[:8], "little")
            for name, entry in json.loads(data[8:start]).items():
                if name != "__metadata__":
                    first, end = entry["data_offsets"]
                    found[name] = np.frombuffer(data[start + first : start + end], "<f2").reshape(entry["shape"]).copy()
    except (ValueError, KeyError):
        return {}
    return found


def are_equal(one: Weights, other: Weights) -> bool:
    """Return whether two models have the same bits."""
    return one.keys() == other.keys() and all(one[name].tobytes() == other[name].tobytes() for name in one)
