"""Publish training steps, and check the deltas that a daemon gives for them."""

import asyncio
import contextlib
import os

import numpy as np
from msgspec.structs import replace
from safetensors import deserialize
from support.checkpoints import BITS, Tensor, model, stepped, write
from support.storage.deltas import as_numpy
from support.timing import PATIENCE_S

from patchswarm import apply_delta
from patchswarm.daemon.client.aio_client import AsyncClient
from patchswarm.daemon.config.schema import Stream

from ..single import head_of, member_of, short_path

STREAM = "qwen"


class Publishing:
    """A head that publishes one training step after the other, and what it published."""

    def __init__(self, head, root):
        self.head = head
        self.root = root
        self.random = np.random.default_rng(5)
        self.versions = []

    async def step(self, tensors=None):
        if tensors is None:
            tensors = stepped(self.versions[-1], self.random) if self.versions else model(1)
        self.versions.append(tensors)
        number = len(self.versions)
        side = {"trainer_state.json": b"x" * 100 * number}
        await self.head.publish(STREAM, write(self.root / f"c{number}", tensors, shards=2, side=side))
        return number


async def read(single, start, end):
    """A delta as an engine reads it: name to (indices, values)."""
    async with single.node.service.open_delta(STREAM, start, end) as opened:
        raw = await asyncio.to_thread(os.pread, opened.descriptor, opened.size_bytes + 1, 0)
        assert len(raw) == opened.size_bytes
        entries = {name: (entry["dtype"], bytes(entry["data"])) for name, entry in deserialize(raw)}
    return {
        name.removesuffix(".indices"): (
            np.frombuffer(data, np.int32),
            np.frombuffer(entries[name.removesuffix("indices") + "values"][1], np.uint16),
        )
        for name, (_, data) in entries.items()
        if name.endswith(".indices")
    }


def leads(delta, before, after):
    """Whether a delta, applied to one version's tensors, gives those of another."""
    for name, tensor in before.items():
        data = tensor.data.view(np.uint16).copy()
        if name in delta:
            indices, values = delta[name]
            data[indices] = values
        if not np.array_equal(data, after[name].data.view(np.uint16)):
            return False
    return True


def mixed():
    """A model with every dtype, and with packed weights."""
    random = np.random.default_rng(1)
    named = [(dtype, dtype) for dtype in BITS] + [("a.qweight", "I32"), ("a.weight_packed", "U8")]
    return model(1, layers=1, width=64) | {
        name: Tensor(dtype, (64, 48), random.integers(0, 2 if dtype == "BOOL" else 256, 384 * BITS[dtype], np.uint8))
        for name, dtype in named
    }


class Fleet:
    """A head, a member, and the versions that were published."""

    def __init__(self, head, member, client, root):
        self.head, self.member, self.client, self.root = head, member, client, root
        self.random = np.random.default_rng(5)
        self.versions = {}

    @property
    def replica(self):
        return self.member.node.replicas[STREAM]

    async def step(self, tensors=None, fraction=0.01):
        number = len(self.versions) + 1
        self.versions[number] = tensors or stepped(self.versions[number - 1], self.random, fraction)
        side = {"config.json": b"%4d" % number}
        await self.head.publish(STREAM, write(self.root / f"c{number}", self.versions[number], shards=2, side=side))
        assert await self.client.wait(STREAM, at_least=number, timeout_s=PATIENCE_S)

    def tensors(self, number):
        return {name: (each.dtype, each.shape, each.data.tobytes()) for name, each in self.versions[number].items()}

    def check(self, delta, start, end):
        """Check that a delta leads from one version to the other."""
        state = as_numpy(self.tensors(start))
        apply_delta(state, delta)
        assert (delta.start, delta.version) == (start, end)
        assert {n: each.tobytes() for n, each in state.items()} == {n: t[2] for n, t in self.tensors(end).items()}
        return state


@contextlib.asynccontextmanager
async def fleet_of(rebuild="on_demand", bands=1):
    with short_path() as root:
        async with head_of(root, min_interval_s=0.0) as head:
            head.config.stream[STREAM] = Stream(bands=bands)
            head.config = replace(head.config, storage=replace(head.config.storage, rebuild=rebuild))  # the member's
            async with member_of(head, root) as member, AsyncClient(member.config.local.socket) as ask:
                fleet = Fleet(head, member, ask, root)
                await fleet.step(mixed())
                fleet.replica.rebuilds.pending_share = 100.0
                yield fleet
