"""Real ranks publish two formats, while their job moves to other nodes and their head is replaced."""

import asyncio
import json

import numpy as np
import pytest
from daemon.node.formats.runs import BOTH, FP8, stream_of
from daemon.single import STREAM
from support.streams import read_tree
from workloads.rank_pool import RankPool

pytest.importorskip("torch")

import torch
from safetensors.torch import load_file, save
from support.ranks import row_shards

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600), pytest.mark.usefixtures("rank_server", "patient_peers")]

NAME, SHAPE = "model.layers.0.mlp.up_proj.weight", (1024, 512)


class Job:
    def __init__(self, run, ranks):
        self.run, self.ranks, self.random = run, ranks, np.random.default_rng(0)
        self.weights = self.random.integers(0x3000, 0x3E00, SHAPE, np.int16)
        tensors = {NAME: torch.zeros(SHAPE, dtype=torch.float8_e4m3fn), f"{NAME}_scale_inv": torch.ones(8, 4)}
        config = {"quantization_config": {"quant_method": "fp8", "weight_block_size": [128, 128]}}
        self.reference = run.folder({"config.json": json.dumps(config).encode(), "model.safetensors": save(tensors)})

    async def step(self, names, version):
        """Require a step in both formats, and return the files that the hosts get."""
        self.weights = self.weights + 16 * (self.random.random(SHAPE) < 0.002).astype(np.int16)
        sockets = [self.run.nodes[name].socket for name in names]
        options = {"formats": {"bf16": None, "fp8": self.reference}}
        results, _ = await asyncio.to_thread(
            self.ranks.run, row_shards.publish_formats, sockets, {NAME: self.weights}, STREAM, **options
        )
        assert {name: each.version for name, each in results.items()} == dict.fromkeys(BOTH, version)
        assert version == 1 or all(0 < each.patch_bytes < each.full_bytes / 20 for each in results.values())
        paths = [(await self.run.nodes[name].committed(stream_of(name), version)).path for name in BOTH]
        plain, quantized = (load_file(next(path.glob("*.safetensors")))[NAME] for path in paths)
        assert plain.view(torch.int16).numpy().tobytes() == self.weights.tobytes()
        assert quantized.dtype == torch.float8_e4m3fn
        return list(map(read_tree, paths))


@pytest.fixture
async def job(root, run):
    for name in BOTH:
        await run.host(name)
    with RankPool([root] * 2) as ranks:
        yield Job(run, ranks)


async def test_steps_go_on_after_a_requeue_a_restore_and_a_rollback(run, job):
    for name in "ab":
        await run.trainer(name, "job 1")
    await job.step("ab", 1)
    second = await job.step("ab", 2)
    for name in "ab":
        await run.hand_off(name)
        await run.stop(name)

    for name in "cd":
        await run.trainer(name, "job 2")
    file = await run.backup()
    await job.step("cd", 3)
    await run.restore(file)
    await job.step("cd", 4)

    assert (await asyncio.to_thread(run.client().rollback, STREAM, 2)).version == 5
    assert [read_tree((await run.nodes[name].committed(stream_of(name), 5)).path) for name in BOTH] == second
    await job.step("dc", 6)
    assert run.head.snapshots(STREAM) == run.head.snapshots(FP8) == [1]


async def test_a_node_without_a_token_follows_the_formats_that_it_has_a_share_of(run, job):
    await run.host("member", STREAM)
    await job.step(["head", "member"], 1)
    await run.stop("member")
    member = await run.start("member")
    assert run.followed("member") == [STREAM, FP8]
    assert member.driver.view.is_seeding(FP8)
    await job.step(["head", "member"], 2)
