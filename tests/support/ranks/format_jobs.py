"""What ranks run that publish several formats, of which none is quantized."""

import contextlib
import gc
import weakref
from unittest import mock

import torch

from patchswarm import Publisher, Shard
from patchswarm.daemon.trainer.errors import ShardedPublishError
from patchswarm.daemon.trainer.export.model_export import ModelExporter
from patchswarm.daemon.trainer.sharded.publisher import _Publish


def start(job, stream, formats):
    job.publisher = Publisher(stream, formats=formats)


def _rows(job, step):
    return {"w": Shard(torch.full((2, 4), float(step)), (2 * job.world, 4), (2 * job.rank, 0))}


def publish(job, step, timeout_s=60):
    return job.publisher.publish_model(_rows(job, step), label=f"step {step}", timeout_s=timeout_s)


def publish_alone(job, step):
    """Publish from rank 0 only, as a program does that registers a base."""
    return job.rank or job.publisher.publish({"w": torch.full((2 * job.world, 4), float(step))})


def publish_despite_failure(job, step, stream, timeout_s):
    """Let rank 1 fail after the last phase of one format's first half, and go on to its next step."""
    begin = _Publish.begin

    def failing(self):
        begin(self)
        if job.rank and self._publisher.stream == stream:
            raise MemoryError

    with mock.patch.object(_Publish, "begin", failing), contextlib.suppress(MemoryError):
        return publish(job, step, timeout_s)
    return publish(job, step + 1, timeout_s)


def publish_late(job, step, timeout_s):
    """Let rank 1 be late for the first format's second half. Return the formats that this rank has tried."""
    finish, tried = _Publish.finish, []

    def late(self):
        if job.rank and not tried:
            torch.distributed.barrier()
        tried.append(self._publisher.stream)
        return finish(self)

    with mock.patch.object(_Publish, "finish", late), contextlib.suppress(ShardedPublishError):
        publish(job, step, timeout_s)
    if not job.rank:
        torch.distributed.barrier()
    return tried


def keeps_what_it_read(job, step):
    """Return whether a background publish holds the state dict, of which it may need only an adapter."""
    read, seen, finish = ModelExporter.read, [], _Publish.finish

    def noting(*arguments, **options):
        seen.append(weakref.ref(found := read(*arguments, **options)))
        return found

    def looking(self):
        gc.collect()
        job.is_kept = any(each() for each in seen)
        return finish(self)

    with mock.patch.object(ModelExporter, "read", noting), mock.patch.object(_Publish, "finish", looking):
        job.publisher.publish_model_async(_rows(job, step), timeout_s=60)
        job.publisher.flush()
    return job.is_kept
