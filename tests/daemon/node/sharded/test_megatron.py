"""Real megatron-core and megatron-bridge on four gloo ranks of two nodes, with daemons. Run scripts/suites/megatron.

Each version follows a step of Megatron's own schedule and optimizer. The reference is a gather that the tests write.
"""

import json
import os
import shutil

import pytest

if not os.environ.get("PATCHSWARM_TEST_MEGATRON"):
    pytest.skip("needs megatron-core and megatron-bridge: run scripts/suites/megatron", allow_module_level=True)

import torch
import transformers
from safetensors.torch import load_file, save_file
from support.ranks import megatron_jobs as jobs
from workloads.rank_pool import RankPool

from patchswarm.daemon.trainer.quantization.block_fp8 import quantize

pytestmark = pytest.mark.timeout(600)


@pytest.fixture(scope="module")
def bases(tmp_path_factory):
    root = tmp_path_factory.mktemp("bases")
    sizes = {"vocab_size": 101, "hidden_size": 64, "intermediate_size": 96, "num_hidden_layers": 4}
    sizes |= {"num_attention_heads": 8, "max_position_embeddings": 64}
    experts = {"num_experts": 4, "num_experts_per_tok": 2, "moe_intermediate_size": 32, "head_dim": 16}
    configs = {
        "dense": transformers.Qwen2Config(tie_word_embeddings=True, num_key_value_heads=4, **sizes),
        "moe": transformers.Qwen3MoeConfig(num_key_value_heads=2, **experts, **sizes),
    }
    for name, config in configs.items():
        transformers.AutoModelForCausalLM.from_config(config, dtype=torch.bfloat16).save_pretrained(root / name)
    return root


@pytest.fixture
def ranks(cluster):
    """Rank 0 is not on the head."""
    with RankPool([cluster.trainers[node].home for node in (1, 1, 0, 0)], ["support.ranks.megatron_jobs"]) as pool:
        yield pool


def step(cluster, ranks, publish=jobs.publish, **options):
    """Train, publish and compare the host's tensors with the reference. Return rank 0's answer."""
    ranks.run(jobs.train)
    answers = ranks.run(publish, **options)
    assert len({each[0].manifest for each in answers}) == 1
    ranks.run(jobs.save, folder := cluster.folder())
    cluster.check_result(answers[0][0], reference=folder)
    return answers[0]


@pytest.mark.parametrize(
    ("stream", "kind", "layout"),
    [
        ("pipeline", "dense", {"tp": 2, "pp": 2}),
        ("virtual", "dense", {"tp": 2, "pp": 2, "vp": 2}),
        ("overlap", "dense", {"tp": 2, "use_distributed_optimizer": True, "overlap_param_gather": True}),
        ("experts", "moe", {"tp": 2, "pp": 2, "ep": 2}),
        ("expert-tp", "moe", {"tp": 2, "ep": 2, "etp": 2}),
        ("split-groups", "moe", {"tp": 4, "ep": 4}),
    ],
)
def test_hosts_get_the_hugging_face_checkpoint_without_a_gather(cluster, ranks, bases, stream, kind, layout):
    ranks.run(jobs.start, stream, bases / kind, **layout)
    for background in (False, False, True):
        result, gathers = step(cluster, ranks, background=background)
        assert (gathers, result.warnings) == (0, [])
    assert 0 < result.changed_fraction < 1
    with cluster.host.client.lease(stream) as lease:
        _, report = transformers.AutoModelForCausalLM.from_pretrained(lease.path, output_loading_info=True)
    assert not any(report.values())


def test_an_fp32_base_does_not_widen_a_bf16_model(cluster, ranks, bases):
    model = transformers.AutoModelForCausalLM.from_pretrained(bases / "dense", dtype=torch.float32)
    model.save_pretrained(fp32 := cluster.folder())
    ranks.run(jobs.start, "fp32", bases / "dense", tp=2, pp=2)
    assert step(cluster, ranks, jobs.publish_with_base, base=fp32)[0].warnings == []
    with cluster.host.client.lease("fp32") as lease:
        assert json.loads((lease.path / "config.json").read_text())["dtype"] == "bfloat16"


def test_grouped_experts(cluster, ranks, bases):
    ranks.run(jobs.start, "grouped", bases / "moe", tp=2, ep=2, etp=2)
    assert step(cluster, ranks, jobs.publish_grouped)[1] == 0


def test_fused_experts_stay_local_beside_norms_that_the_bridge_computes(cluster, ranks, bases):
    ranks.run(jobs.start, "unusual", bases / "moe", tp=2, ep=2, etp=2)
    ranks.run(jobs.use_unusual_bridge)
    for background in (False, True):
        assert step(cluster, ranks, jobs.publish_grouped, background=background)[1] == 0


def test_a_conversion_that_cannot_be_traced_is_run_by_the_bridge(cluster, ranks, bases):
    ranks.run(jobs.start, "untraced", bases / "moe", tp=2, pp=2, ep=2)
    for _ in range(2):
        assert step(cluster, ranks, jobs.publish_untraced)[1] > 0


def test_fp8_equals_quantizing_the_gathered_model(cluster, ranks, bases):
    """The blocks of 32 cross the borders between ranks, and between query groups."""
    ranks.run(jobs.start, "fp8", bases / "moe", tp=2, pp=2, etp=2)
    for background in (False, True):
        ranks.run(jobs.train)
        result, gathers = ranks.run(jobs.publish, background=background, fp8_block=32)[0]
        ranks.run(jobs.save, folder := cluster.folder())
        expected = load_file(folder / "model.safetensors")
        for name in [name for name in expected if name.endswith("_proj.weight")]:
            expected[name], expected[f"{name}_scale_inv"] = quantize(expected[name], 32)
        (folder := cluster.folder()).mkdir()
        save_file({name: each.contiguous() for name, each in expected.items()}, folder / "model.safetensors")
        cluster.check_result(result, reference=folder)
        assert gathers == 0

    with cluster.host.client.lease("fp8") as lease:
        assert json.loads((lease.path / "config.json").read_text())["quantization_config"]["quant_method"] == "fp8"
        shutil.copytree(lease.path, quantized := cluster.folder())
    for each in ranks.attempt(jobs.publish_with_base, quantized):
        assert "the base checkpoint is quantized" in each.message
    cluster.check_result(ranks.run(jobs.publish_with_base, quantized, fp8_block=32)[0][0], reference=folder)


def test_a_missing_or_wrong_base_is_named_on_every_rank(cluster, ranks, bases):
    ranks.run(jobs.start, "wrong", bases / "dense", tp=2, pp=2)
    config = transformers.AutoConfig.from_pretrained(bases / "dense", intermediate_size=128)
    transformers.AutoModelForCausalLM.from_config(config).save_pretrained(wider := cluster.folder())
    for base, problem in ((None, "side_files="), (bases / "moe", "cannot convert"), (wider, "in the base checkpoint")):
        for each in ranks.attempt(jobs.publish_with_base, base):
            assert "BadInputError" in each.classes
            assert problem in each.message


@pytest.mark.parametrize("name", ["slime", "miles"])
def test_the_frameworks_own_updater_and_conversion_publish_from_shards(cluster, ranks, bases, name):
    if not (checkout := os.environ.get(f"PATCHSWARM_{name.upper()}")):
        pytest.skip(f"{name} is not on PyPI: name a checkout in PATCHSWARM_{name.upper()}")
    ranks.run(jobs.start, name, bases / "moe", tp=2, **{"ep": 2, "etp": 2} if name == "miles" else {"pp": 2, "ep": 2})
    ranks.run(jobs.start_framework, name, checkout)
    for version, number in enumerate((1, 2, 1), 1):
        if version == 3:
            ranks.run(jobs.restart_framework)
        result, gathers, calls, metrics = step(cluster, ranks, jobs.update_weights)
        assert (result.version, gathers) == (version, 0)
        assert cluster.host.client.version(name).label == f"weight_v{number:06}"
        assert calls == [
            ("pull_weights", number),
            ("pause_generation", None),
            ("flush_cache", None),
            ("update_weights_from_disk", str(number)),
            ("continue_generation", None),
        ]
        assert metrics["perf/update_weights_wire_bytes"] == result.patch_bytes
    assert not any((bases / f"{name}-deltas").iterdir())
    for _ in range(2 * (name == "miles")):
        assert step(cluster, ranks, jobs.update_as_protocol)[1] == 0
