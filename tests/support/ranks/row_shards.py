"""Ranks that publish their rows of some arrays, each time as a trainer that has just started."""

import torch

from patchswarm import Client, Publisher, Shard


def publish(job, sockets, arrays, side_files, timeout_s, shard_bytes=300_000, retry_s=None):
    shards = {}
    for name, array in arrays.items():
        first, end = (len(array) * rank // job.world for rank in (job.rank, job.rank + 1))
        shards[name] = Shard(torch.from_numpy(array[first:end]).view(torch.bfloat16), array.shape, (first, 0))
    options = {"side_files": side_files, "shard_bytes": shard_bytes, "retry_s": retry_s}
    publisher = Publisher("s", client=Client(sockets[job.rank]), **options)
    publisher.publish_model(shards, timeout_s=timeout_s)
    return publisher.last
