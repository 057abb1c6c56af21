"""A small change stays a small patch in every weight format, and a large patch is explained."""

import numpy as np
import pytest
from safetensors.numpy import save_file
from support.storage.weight_formats import weights, write_gguf, write_one, write_ranks, write_torch
from support.streams import read_tree

from patchswarm.daemon.node.publish.chunk_sizing import MAX_JOB_BYTES, plan_sizes
from patchswarm.daemon.node.publish.result import publish_result
from patchswarm.storage.errors import StorageError

EXTRA = {"bias": np.ones(7, np.float32)}
RUNS = {
    "ranks": write_ranks,
    "ranks leave": lambda folder, step: write_ranks(folder, step, range(step, 3)),
    "gguf": write_gguf,
    "torch": write_torch,
    "gguf renamed": lambda folder, step: write_gguf(folder, step, f"step{step}", EXTRA if step == 1 else ()),
    "torch renamed": lambda folder, step: write_torch(folder, step, f"step{step}", EXTRA if step == 1 else ()),
    "one tensor renamed": lambda folder, step: write_one(folder, step, f"step-{9 + step}.pt"),
    "raw renamed": lambda folder, step: write_one(folder, step, f"global_step_{step}/weights.npy"),
    "renamed beside safetensors": lambda folder, step: write_one(write_ranks(folder, step, [0]), step, f"v{step}.pt"),
    "all": lambda folder, step: write_torch(write_gguf(write_ranks(folder, step), step), step),
}


@pytest.mark.extended
@pytest.mark.parametrize("run", RUNS)
async def test_one_percent_of_changed_values_costs_under_one_percent(head, member, root, run):
    for step in range(3):
        folder = RUNS[run](root / str(step), step)
        made = await head.publish("s", folder)
        assert read_tree((await member.committed("s", step + 1)).path) == read_tree(folder)
        assert not step or made.patch_bytes < 0.01 * made.full_bytes
        assert not made.warnings


@pytest.mark.parametrize(
    ("name", "tensors", "cause"),
    [
        ("optimizer", lambda step: weights(0, step + 1), "optimizer state"),
        ("masters", lambda step: {"w": np.random.default_rng(step).random(99_000, np.float32)}, "FP32 master"),
        ("renamed", lambda step: {f"{step}.{k}": v for k, v in weights(0).items()}, "unmatched tensors"),
        ("other", lambda step: weights(0, step + 1), "many values changed"),
    ],
)
async def test_a_large_step_names_the_file_and_the_cause(head, root, name, tensors, cause):
    for step in range(2):
        folder = write_ranks(root / str(step), step, [0])
        save_file(tensors(step), folder / f"{name}.safetensors")
        made = await head.publish("s", folder)
    (warning,) = publish_result(made).warnings
    assert f"comes from {name}.safetensors. Likely cause: {cause}" in warning


@pytest.mark.parametrize(("size", "share", "chunks"), [(2 << 30, 0.004, 64), (1 << 40, 1 / 32, 8192)])
def test_the_chunk_count_follows_the_patch_size(size, share, chunks):
    assert size // plan_sizes(size, share, 64, incremental=True)[0] == chunks
    assert plan_sizes(size, 1e-5, 64, incremental=True)[0] == MAX_JOB_BYTES


@pytest.mark.parametrize(
    ("limit", "message"),
    [
        ("daemon.node.publish.version_encoder.MAX_SNAPSHOT_BYTES", "--base"),
        ("storage.patch.encoder.MAX_CHUNKS", "more than 2 chunks"),
    ],
)
async def test_a_patch_over_the_chunk_limit_is_refused_and_leaves_nothing(head, root, monkeypatch, limit, message):
    monkeypatch.setattr(f"patchswarm.{limit}", 2)
    with pytest.raises(StorageError, match=message):
        await head.publish("s", write_ranks(root / "0", 0))
    assert head.store.names() == []
