"""Publish training steps, and check the deltas that a daemon gives for them."""

import asyncio
import contextlib
import os

import numpy as np
from daemon.single import Pair, head_of, short_path
from safetensors import deserialize
from support.checkpoints import BITS, Tensor, model
from support.storage.deltas import as_numpy

from patchswarm import apply_delta
from patchswarm.daemon.client.aio_client import AsyncClient
from patchswarm.daemon.config.schema import Stream

STREAM = "qwen"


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


def tensors_at(pair, number):
    return {name: (each.dtype, each.shape, each.data.tobytes()) for name, each in pair.versions[number].items()}


def check(pair, delta, start, end):
    """Check that a delta leads from one version to the other."""
    state = as_numpy(tensors_at(pair, start))
    apply_delta(state, delta)
    assert (delta.start, delta.version) == (start, end)
    assert {n: each.tobytes() for n, each in state.items()} == {n: t[2] for n, t in tensors_at(pair, end).items()}
    return state


@contextlib.asynccontextmanager
async def fleet_of(rebuild="on_demand", bands=1, **storage):
    with short_path() as root:
        async with head_of(root, min_interval_s=0.0) as head:
            head.config.stream[STREAM] = Stream(bands=bands)
            host = await head.add(rebuild=rebuild, **storage)
            fleet = Pair(head, host, root, fraction=0.01, side=lambda number: {"config.json": b"%4d" % number})
            fleet.client = await host.enter(AsyncClient(host.socket))
            await fleet.step(tensors=mixed())
            fleet.replica.rebuilds.pending_share = 100.0
            yield fleet
