"""A trainer of synthetic BF16 weights whose ranks are a real torch.distributed job, which can move to other nodes."""

from __future__ import annotations

import contextlib
import json
import math
import random
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Final

import numpy as np
import xxhash
from local_fleet import Node
from numpy.typing import NDArray

from patchswarm import Publisher, Shard
from patchswarm.daemon.ipc.schemas import PublishResult

from .rank_pool import RankPool
from .trainer import read_safetensors

CHANGED: Final = 0.0015
TENSORS, COLUMNS = 8, 1024
_PRELOAD: Final = ("torch.distributed.tensor", "patchswarm.daemon.trainer.publisher", __name__)


def entropy_bytes(changed: int, elements: int) -> float:
    """Return the information in a change of random elements by plus or minus one. No lossless patch is smaller."""
    choices = math.lgamma(elements + 1) - math.lgamma(changed + 1) - math.lgamma(elements - changed + 1)
    return (choices / math.log(2) + changed) / 8


def digest_of(folder: Path) -> str:
    """Return the XXH3 of a checkpoint's tensors, in the order of their names."""
    tensors = {name: each for file in folder.glob("*.safetensors") for name, each in read_safetensors(file)[0].items()}
    return xxhash.xxh3_64_hexdigest(b"".join(tensors[name].data.tobytes() for name in sorted(tensors)))


def flip_bit(node: Node, stream: str, chance: random.Random) -> None:
    """Flip one bit of the weights in a node's slot. Raises IndexError or FileNotFoundError during a rebuild."""
    path = chance.choice(sorted((node.home / "slots" / stream).glob("v*/*.safetensors")))
    before = path.stat()
    path.chmod(0o600)
    with path.open("r+b") as file:
        at = file.seek(chance.randrange(before.st_size // 8, before.st_size))
        (value,) = file.read(1)
        file.seek(at)
        file.write(bytes([value ^ 1]))
    path.chmod(before.st_mode)


class ShardedTrainer(contextlib.ExitStack):
    """Keeps the weights in `folder`, where the ranks map them. Leaving the context kills the ranks."""

    def __init__(self, folder: Path, stream: str, mib: int, seed: int) -> None:
        super().__init__()
        self.size_bytes = mib << 20
        self.version = 0
        self.truth: dict[int, str] = {}
        """Each version's `digest_of`."""
        self.least_bytes = 0.0
        """The sum of `entropy_bytes` over all versions after the first."""
        self.files = 2
        """How many files the next version has. An odd number also reverses the tensors' order."""
        self.nodes: list[Node] = []
        self._folder, self._stream = folder, stream
        self._random = np.random.default_rng(seed)
        self._steps: dict[int, list[tuple[int, int]]] = {}
        """For each version, the seed and the direction of the steps that lead to it from the one before."""
        (folder / "base").mkdir(parents=True)
        (folder / "base" / "config.json").write_text("{}")
        self.log_metrics()
        self._weights = np.memmap(folder / "weights", np.uint16, "w+", shape=self.size_bytes // 2)
        self._weights[:] = (self._random.standard_normal(len(self._weights), np.float32) * 0.02).view(np.uint32) >> 16

    def start(self, nodes: Sequence[Node]) -> None:
        """Kill the job, and start one with a rank on each of `nodes`."""
        self.close()
        self.nodes = list(nodes)
        self._ranks = self.enter_context(RankPool([node.home for node in nodes], _PRELOAD))

    def log_metrics(self) -> None:
        """Make a file beside the weights grow."""
        with (self._folder / "base" / "metrics.json").open("a") as file:
            print(json.dumps({"step": self.version}), file=file)

    def train(self) -> None:
        """Move CHANGED of the elements to a neighbouring value."""
        self._move(int(self._random.integers(1 << 62)), 1)

    def rewind(self, version: int) -> None:
        """Return to the weights of an earlier version."""
        later = [step for number, steps in self._steps.items() if number > version for step in steps]
        for seed, direction in later:
            self._move(seed, -direction)

    def publish(self) -> PublishResult:
        """Publish the weights as they are. Raises RuntimeError."""
        label = f"step {self.version} {self._random.integers(1 << 32):08x}"
        result: PublishResult = self._ranks.run(_publish, self._folder, self._stream, self.files, label)[0]
        self.record(result.version)
        return result

    def step(self) -> PublishResult:
        """Train and publish."""
        self.train()
        return self.publish()

    def roll_back(self, head: Node, version: int) -> PublishResult:
        """Have the head publish an earlier version again, and go on from its weights. Raises LocalError."""
        self.rewind(version)
        result = head.client.rollback(self._stream, version)
        self.record(result.version)
        return result

    def record(self, version: int) -> None:
        """Note that the new versions up to this one have the current weights."""
        if self.version and (steps := self._steps.get(self.version + 1)):
            places, moves = map(np.concatenate, zip(*(self._changes(*step) for step in steps), strict=True))
            changed = np.count_nonzero(np.bincount(np.unique(places, return_inverse=True)[1], moves))
            self.least_bytes += entropy_bytes(int(changed), len(self._weights))
        self.truth |= dict.fromkeys(range(self.version + 1, version + 1), xxhash.xxh3_64_hexdigest(self._weights.data))
        self.version = version

    def made(self, label: range, token: str) -> bool:
        """Return whether an answer came from the weights that it is labelled with."""
        return token in map(self.truth.get, label)

    def is_on(self, node: Node) -> bool:
        """Return whether a node's files of the newest version have the trainer's weights. Raises LocalError."""
        with node.client.lease(self._stream, self.version) as lease:
            return digest_of(lease.path) == self.truth[self.version]

    def _move(self, seed: int, direction: int) -> None:
        places, moves = self._changes(seed, direction)
        self._weights[places] += moves.astype(np.uint16)
        self._steps.setdefault(self.version + 1, []).append((seed, direction))

    def _changes(self, seed: int, direction: int) -> tuple[NDArray[np.int64], NDArray[np.int64]]:
        chance = np.random.default_rng(seed)
        places = np.cumsum(chance.geometric(CHANGED, int(2 * CHANGED * len(self._weights)))) - 1
        places = places[places < len(self._weights)]
        return places, direction * (2 * chance.integers(2, size=len(places)) - 1)


def _publish(job: Any, folder: Path, stream: str, files: int, label: str) -> PublishResult | None:
    """Publish a rank's rows of every tensor, as FSDP2 divides them."""
    import torch

    if getattr(job, "files", None) != files:
        weights = np.memmap(folder / "weights", np.int16, "r+")
        tensors = torch.from_numpy(weights).view(torch.bfloat16).view(TENSORS, -1, COLUMNS)
        rows = -(-tensors.shape[1] // job.world)
        job.files, job.shards = files, {}
        for number in sorted(range(TENSORS), reverse=bool(files % 2)):
            part = tensors[number, job.rank * rows : (job.rank + 1) * rows]
            job.shards[f"w{number}"] = Shard(part, tuple(tensors.shape[1:]), (job.rank * rows, 0))
        shard_bytes = -(-TENSORS // files) * weights.nbytes // TENSORS
        job.publisher = Publisher(stream, side_files=folder / "base", shard_bytes=shard_bytes)
    publisher: Publisher = job.publisher
    publisher.publish_model(job.shards, label=label, timeout_s=180)
    return publisher.last
