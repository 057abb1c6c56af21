"""What the ranks of a sharded stream run. Each holds some rows of every tensor, as under FSDP2."""

from __future__ import annotations

import time
from pathlib import Path
from typing import Any, NamedTuple

from patchswarm import Publisher
from patchswarm.daemon.ipc.schemas import PublishProgress, PublishResult

from .model import SHAPE, mapped, name_of

PRELOAD = ("torch.distributed.tensor", "patchswarm.daemon.trainer.publisher")


class Published(NamedTuple):
    """One rank's view of a publish."""

    result: PublishResult
    cpu_s: float
    copied_at: float
    """When the rank handed over its last bytes, in Unix seconds."""


def load(job: Any, stream: str, file: Path, count: int) -> None:
    """Take this rank's rows of the trainer's file, without copying them."""
    import torch
    from torch.distributed.device_mesh import init_device_mesh
    from torch.distributed.tensor import DTensor, Shard

    mesh = init_device_mesh("cpu", (job.world,))
    tensors = torch.from_numpy(mapped(file, count)).view(torch.bfloat16).reshape(count, *SHAPE)
    job.model = {
        name_of(number): DTensor.from_local(tensor.chunk(job.world)[job.rank], mesh, [Shard(0)])
        for number, tensor in enumerate(tensors)
    }
    job.publisher = Publisher(stream)


def publish(job: Any) -> Published:
    """Publish the model."""
    copied = []

    def progress(done: PublishProgress) -> None:
        if done.done_bytes == done.total_bytes:
            copied.append(time.time())

    began = time.process_time()
    job.publisher.publish_model(job.model, progress=progress)
    return Published(job.publisher.last, time.process_time() - began, copied[-1])
