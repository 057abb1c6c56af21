"""Tensors that are copied from the served checkpoint arrive unchanged, whatever their dtype and shape."""

import asyncio
import json

import pytest

torch = pytest.importorskip("torch")

# ruff: noqa: E402
from daemon.single import head_of
from safetensors.torch import save_file
from support.daemons.trainer_head import tensors_of
from support.ranks.rank_threads import Job, export_of, shard
from workloads.quantized_checkpoints import read_tensors, write_quantized

from patchswarm import Client, Publisher
from patchswarm.daemon.trainer.export.reference import Reference
from patchswarm.protocol.dtypes import TORCH

WEIGHT = "model.layers.0.self_attn.q_proj.weight"


@pytest.fixture
def weight():
    return torch.randn(4, 128, generator=torch.Generator().manual_seed(0)).bfloat16()


@pytest.fixture
def served(weight, tmp_path):
    (plain := tmp_path / "plain").mkdir()
    save_file({WEIGHT: weight}, plain / "model.safetensors")
    (plain / "config.json").write_text(json.dumps({"num_hidden_layers": 1}))
    tensors = read_tensors(served := write_quantized(plain, tmp_path / "served", "fp8_ue8m0"))
    tensors |= {name.replace(".0.", ".1."): each.clone() for name, each in tensors.items()}
    tensors |= {f"mtp.{name}": torch.arange(16).byte().view(getattr(torch, name)) for name in TORCH.values()}
    tensors |= {"model.layers.0.self_attn.k_scale": torch.tensor(0.3), "model.rotary_emb.inv_freq": torch.rand(3)}
    tensors |= {"visual.patches": torch.rand(8, 3, 2, 2, 2).bfloat16(), "visual.empty": torch.ones(0, 4)}
    save_file(tensors, served / "model.safetensors")
    return served


@pytest.mark.extended
async def test_from_one_process_to_a_real_daemon(root, weight, served, tmp_path):
    async with head_of(root) as head:  # only a real daemon reads tensors without staging
        publisher = Publisher("s", client=Client(head.config.local.socket), staging=tmp_path / "staging")
        ways = [(each, {WEIGHT: weight}) for each in (publisher.publish_model, publisher.publish_model_async)]
        ways += [(publisher.publish, {WEIGHT: weight}), (publisher.publish, tmp_path / "plain")]
        for version, (publish, source) in enumerate(ways, 1):
            await asyncio.to_thread(publish, source, quantize_like=served)
            await asyncio.to_thread(publisher.flush)
            assert tensors_of((await head.committed("s", version)).path) == tensors_of(served)


@pytest.mark.parametrize("gatherer", [None, 1])
@pytest.mark.parametrize("quantize", [None, False, True])
def test_from_several_ranks(weight, served, quantize, gatherer):
    exports = [Reference(served).applied_to(export_of({WEIGHT: shard(weight, rows)})) for rows in ((0, 1), (1, 4))]
    job = Job(exports, gatherer=gatherer)
    if quantize is not None:
        job.copy(quantize)
    assert job.run() == {name: data for name, (_, _, data) in tensors_of(served).items()}
