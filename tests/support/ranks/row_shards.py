"""Ranks that publish their rows of some arrays, each time as a trainer that has just started."""

import torch

from patchswarm import Client, Publisher, Shard


def _own_rows(job, arrays):
    shards = {}
    for name, array in arrays.items():
        first, end = (len(array) * rank // job.world for rank in (job.rank, job.rank + 1))
        shards[name] = Shard(torch.from_numpy(array[first:end]).view(torch.bfloat16), array.shape, (first, 0))
    return shards


def publish_formats(job, sockets, arrays, stream, **options):
    publisher = Publisher(stream, client=Client(sockets[job.rank]), retry_s=120, **options)
    publisher.publish_model(_own_rows(job, arrays), timeout_s=120)
    return publisher.results


def publish(job, sockets, arrays, side_files, timeout_s, shard_bytes=300_000, retry_s=None):
    options = {"side_files": side_files, "shard_bytes": shard_bytes, "retry_s": retry_s}
    publisher = Publisher("s", client=Client(sockets[job.rank]), **options)
    publisher.publish_model(_own_rows(job, arrays), timeout_s=timeout_s)
    return publisher.last
