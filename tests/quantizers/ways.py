"""Publish the same weights in each way, to a stream that is named after the way."""

from itertools import pairwise, product

import torch
import transformers
from torch.distributed.fsdp import fully_shard
from workloads.quantized_checkpoints import read_tensors
from workloads.rank_pool import Raised

from patchswarm import Client, Publisher, Shard
from patchswarm.daemon.errors import BadInputError

WAYS = ("blocking", "background", "sharded", "folder")


def load(folder, dtype=torch.float32):
    (name,) = transformers.AutoConfig.from_pretrained(folder).architectures
    return getattr(transformers, name).from_pretrained(folder, dtype=dtype)


class Trainer:
    def __init__(self, socket, ranks, staging):
        self.client, self._ranks = Client(socket), ranks
        self._publishers = {way: Publisher(way, client=self.client, staging=staging) for way in WAYS}

    def publish(self, way, model, folder, served):
        """Publish a model, which `folder` holds too. Return the result."""
        if way in ("sharded", "fsdp"):
            first, second = self._ranks.attempt(_publish_part, self.client.socket, way, folder, served)
            if isinstance(first, Raised):
                assert "BadInputError" in first.classes, first.trace + second.trace
                assert first.message == second.message
                raise BadInputError(first.message)
            assert first == second
            return first
        publisher = self._publishers[way]
        if way == "blocking":
            publisher.publish_model(model, quantize_like=served)
        elif way == "background":
            publisher.publish_model_async(model, quantize_like=served)
            publisher.flush()
        else:
            publisher.publish(folder, quantize_like=served)
        return publisher.last

    def lease(self, result):
        self.client.wait(result.stream, at_least=result.version, timeout_s=60)
        return self.client.lease(result.stream, result.version)

    def read(self, result):
        """Return the tensors and the configuration of a version, as the daemon has rebuilt it."""
        with self.lease(result) as lease:
            return read_tensors(lease.path), configuration(lease.path)


def configuration(folder):
    return {
        name: (folder / name).read_bytes()
        for name in ("config.json", "hf_quant_config.json")
        if (folder / name).exists()
    }


def _publish_part(job, socket, way, folder, served):
    """Run on each rank. A stream's first version blocks, and the next ones are published in the background."""
    if getattr(job, "socket", None) != socket:
        job.socket, job.publishers = socket, {}
    publisher = job.publishers.setdefault(way, Publisher(way, client=Client(socket)))
    if way == "fsdp":
        model = fully_shard(load(folder))
    else:
        model = {name: _shards(each, job.rank) for name, each in read_tensors(folder).items()}
    publish = publisher.publish_model_async if publisher.last else publisher.publish_model
    publish(model, quantize_like=served, timeout_s=120)
    publisher.flush()
    return publisher.last


def _shards(whole, rank):
    """Return one colour of an uneven chessboard. Its cuts go through blocks and groups, but not packed bytes."""
    if not whole.ndim:
        return whole
    cuts = [size // 48 * 16 + 8 if size > 8 else 1 for size in whole.shape]
    cuts[0] = len(whole) // 3 | 1
    runs = [enumerate(pairwise((0, cut, size))) for cut, size in zip(cuts, whole.shape, strict=True)]
    boxes = [[slice(*run) for _, run in box] for box in product(*runs) if sum(side for side, _ in box) % 2 == rank]
    return [Shard(whole[tuple(box)], whole.shape, [each.start for each in box]) for box in boxes]
