"""A daemon and a model for tests on the pretend CUDA device."""

import pytest
import torch
from daemon.engines.sharded_model import layer
from daemon.single import head_of

from patchswarm import Client


@pytest.fixture
async def client(root, cuda):  # after the device, so that the event loop's threads have it
    async with head_of(root) as head:
        yield Client(head.config.local.socket)


class Experts(torch.nn.ModuleList):
    """Holds half of the columns of each tensor, in a parameter of its own."""

    def __init__(self, count):
        super().__init__(layer(4, 4) for _ in range(count))

    def load_weights(self, weights):
        for name, tensor in weights:
            self[int(name)].weight.copy_(tensor[:, 4:])

    def reload(self, tensors):
        self.load_weights(tensors.items())
