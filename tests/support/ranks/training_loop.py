"""Ranks that keep a publisher from `Publisher.for_training`."""

import logging

import torch

from patchswarm import Client, Publisher, Shard


def start(job, sockets, formats, log):
    logging.getLogger("patchswarm").addHandler(logging.FileHandler(log))
    job.publisher = Publisher.for_training("s", client=Client(sockets[job.rank]), formats=formats)


def step(job, array):
    rows = len(array) // job.world
    own = Shard(torch.from_numpy(array[job.rank * rows :][:rows]), array.shape, (job.rank * rows, 0))
    version = job.publisher.publish_model({"w": own})
    return version, job.publisher.wait_fleet(until="committed").version
