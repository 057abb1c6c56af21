"""Ranks that quantize their own shards like a served checkpoint give the bytes of one process."""

import json
import random
import shutil
import threading
from concurrent.futures import ThreadPoolExecutor
from itertools import pairwise
from types import SimpleNamespace

import pytest

torch = pytest.importorskip("torch")

# ruff: noqa: E402
from safetensors.torch import save_file
from support.engines.pretend_cuda import pretend_cuda
from support.ranks.rank_threads import Job, bytes_of, dtensor, export_of, shard, small_slabs
from support.trainers.fp8_bases import block_by_block
from workloads.quantized_checkpoints import write_quantized

from patchswarm import BadTensorError
from patchswarm.daemon.trainer.export.reference import Reference
from patchswarm.daemon.trainer.sharded.handover import hand_over
from patchswarm.daemon.trainer.tensors.description import Export, Group

__all__ = ["small_slabs"]

QUERY, KEY, DRAFT = (f"model.layers.{each}_proj.weight" for each in ("0.attn.q", "0.attn.k", "1.attn.o"))


@pytest.fixture
def whole():
    return {name: torch.randn(12, 96).bfloat16() for name in (QUERY, KEY, DRAFT)} | {"norm": torch.ones(3).bfloat16()}


@pytest.fixture
def served(whole, tmp_path):
    (plain := tmp_path / "plain").mkdir()
    save_file(whole, plain / "model.safetensors")
    (plain / "config.json").write_text(json.dumps({"num_hidden_layers": 1}))
    return lambda name: Reference(write_quantized(plain, tmp_path / name, name))


def tiles(tensor, ranks, rng, axis=-1):
    """Cut a tensor in its first dimension, and in another at multiples of 8. Give each part to one or two ranks."""
    held = [[] for _ in range(ranks)]
    for rows in pairwise(sorted({0, len(tensor), rng.randrange(len(tensor))})):
        for columns in pairwise(sorted({0, tensor.shape[axis], *rng.sample(range(8, tensor.shape[axis], 8), 2)})):
            for rank in rng.sample(range(ranks), rng.randint(1, 2)):
                held[rank].append(shard(tensor, rows, columns))
    return held


@pytest.mark.extended
@pytest.mark.parametrize("quantize", [None, False, True])
@pytest.mark.parametrize("name", ["fp8_compressed", "mxfp8", "nvfp4", "nvfp4_compressed", "mxfp4", "int4"])
def test_shards_that_cut_groups_and_outgrow_a_global_scale(whole, served, name, quantize):
    reference, rng = served(name), random.Random(f"{name} {quantize}")
    trained = {key: each.float() + 0.01 * torch.randn(each.shape) for key, each in whole.items() if key != DRAFT}
    trained[KEY][rng.randrange(12), rng.randrange(96)] = 9
    held = {key: tiles(trained[key], 3, rng) for key in (QUERY, KEY)}
    own = [{key: each[rank] for key, each in held.items()} | {"norm": trained["norm"]} for rank in range(3)]
    job = Job([reference.applied_to(export_of(each)) for each in own], (0, 0, 1))
    if quantize is not None:
        job.copy(quantize)
    assert job.run() == bytes_of(reference.applied_to(export_of(trained)))


@pytest.mark.extended
@pytest.mark.parametrize("name", ["fp8", "mxfp8", "nvfp4", "mxfp4", "int4"])
def test_shards_on_a_device_are_quantized_there(whole, served, name):
    reference = served(name)
    with pretend_cuda():
        held = {key: tiles(whole[key].cuda(), 2, random.Random(3)) for key in (QUERY, KEY)}
        own = [{key: each[rank] for key, each in held.items()} for rank in (0, 1)]
        job = Job([reference.applied_to(export_of(each)) for each in own])
        job.copy(quantize=True)
        written = job.run()
    assert written == bytes_of(reference.applied_to(export_of({key: whole[key] for key in held})))


@pytest.mark.extended
def test_a_draft_layer_that_one_rank_trains_is_not_taken_from_the_served_checkpoint(whole, served):
    reference, trained = served("nvfp4"), {name: 2 * each for name, each in whole.items()}
    stages = [{QUERY: trained[QUERY]}, {name: trained[name] for name in (KEY, DRAFT, "norm")}]
    job = Job([reference.applied_to(export_of(each)) for each in stages])
    assert job.run() == bytes_of(reference.applied_to(export_of(trained)))


def test_the_output_of_a_conversion_counts_for_the_global_scale(whole, served):
    pytest.importorskip("torch.distributed.tensor")
    reference, (a, b) = served("nvfp4"), (3 * whole[QUERY]).chunk(2)
    plain = export_of({QUERY: torch.cat([a, b]), KEY: whole[KEY]})

    def export(rank):
        inputs = {"a": dtensor(a, rank, 0), "b": dtensor(b, rank, 1)}
        joined = Group(inputs, [QUERY], lambda each: [(QUERY, torch.cat([each["a"], each["b"]]))])
        groups = [joined, Group.unchanged(KEY, dtensor(whole[KEY], rank, 1))]
        return reference.applied_to(Export(groups, plain.specs, plain.cast, {}))

    assert Job([export(0), export(1)]).run() == bytes_of(reference.applied_to(plain))


def test_a_rank_takes_over_a_conversion_and_a_draft_layer_after_the_served_checkpoint_is_deleted(whole, served):
    pytest.importorskip("torch.distributed.tensor")
    references, plain = [first := served("int4"), Reference(first.directory)], export_of({QUERY: whole[QUERY]})
    expected, barrier, results = bytes_of(Reference(first.directory).applied_to(plain)), threading.Barrier(2), [0, 0]

    def export(rank):
        group = Group({"a": dtensor(whole[QUERY], rank, 0)}, [QUERY], lambda each: [(QUERY, each["a"])])
        return references[rank].applied_to(Export([group], plain.specs, plain.cast, {}))

    def prepare(rank, exchange):
        def phase(_, work, decide):
            barrier.wait(60)
            results[rank] = work()
            barrier.wait(60)
            return decide(results)

        group = SimpleNamespace(phase=phase, scatter=lambda *arguments: phase(*arguments)[rank])
        hand_over(group, exchange.read_served, export(rank).quantization.served.whole)

    for gatherer in (0, 1):
        job = Job([export(0), export(1)], gatherer=gatherer)
        with ThreadPoolExecutor(2) as pool:
            list(pool.map(prepare, (0, 1), job.exchanges))
        assert job.run() == expected
        shutil.rmtree(first.directory, ignore_errors=True)


@pytest.mark.extended
@pytest.mark.parametrize("gatherer", [None, 0])
def test_stacked_experts_are_quantized_where_they_are(served, gatherer):
    folder, experts = served("mxfp4").directory, torch.randn(3, 64, 10)
    stacked = {"experts.down_proj_blocks": (3, 10, 2, 16), "experts.down_proj_scales": (3, 10, 2)}
    save_file({name: torch.zeros(each).byte() for name, each in stacked.items()}, folder / "model.safetensors")
    reference, held = Reference(folder), tiles(experts, 2, random.Random(1), axis=1)
    job = Job([reference.applied_to(export_of({"experts.down_proj": each})) for each in held], gatherer=gatherer)
    assert job.run() == bytes_of(reference.applied_to(export_of({"experts.down_proj": experts})))


@pytest.mark.extended
def test_stacked_experts_in_block_fp8_equal_those_that_are_stored_one_by_one(served):
    folder, experts = served("fp8").directory, torch.randn(2, 256, 200).bfloat16()
    values, scales = map(
        torch.stack, zip(*(block_by_block(each, 128, power_of_two=True) for each in experts), strict=True)
    )
    stored = {"experts.down_proj": values, "experts.down_proj_scale_inv": scales}
    save_file(stored, folder / "model.safetensors")
    reference, held = Reference(folder), tiles(experts, 2, random.Random(1), axis=1)
    job = Job([reference.applied_to(export_of({"experts.down_proj": each})) for each in held])
    whole = reference.applied_to(export_of({"experts.down_proj": experts}))
    assert job.run() == bytes_of(whole) == bytes_of(export_of(stored, dtype=None))


@pytest.mark.extended
def test_a_stack_that_is_sharded_by_expert_is_split_where_it_is(whole, served, tmp_path):
    pytest.importorskip("torch.distributed.tensor")
    stack = torch.randn(2, 8, 32).bfloat16()
    halves = {"gate": stack[:, :4], "up": stack[:, 4:]}
    single = {
        f"model.layers.0.experts.{n}.{key}_proj.weight": each[n].clone() for key, each in halves.items() for n in (0, 1)
    }
    save_file(single, tmp_path / "plain" / "model.safetensors")
    reference, name = served("nvfp4"), "model.layers.0.experts.gate_up_proj"
    plain = export_of({name: stack})
    exports = [Export([Group.unchanged(name, dtensor(stack, rank, 0))], plain.specs, plain.cast, {}) for rank in (0, 1)]
    job = Job(list(map(reference.applied_to, exports)))
    assert job.run() == bytes_of(reference.applied_to(export_of(single)))
    assert not job.sent


def test_ranks_with_different_served_checkpoints_are_refused(whole, served, tmp_path):
    first = served("nvfp4")
    save_file({name: 1.5 * each for name, each in whole.items()}, tmp_path / "plain" / "model.safetensors")
    second = Reference(write_quantized(tmp_path / "plain", tmp_path / "other", "nvfp4"))
    with pytest.raises(BadTensorError, match="ranks 0 and 1 do not quantize like the same checkpoint"):
        Job([each.applied_to(export_of(whole)) for each in (first, second)])


def test_a_border_within_a_packed_element_is_refused(whole, served):
    halves = [export_of({QUERY: shard(whole[QUERY], (0, 12), each)}) for each in ((0, 44), (44, 96))]
    with pytest.raises(BadTensorError, match=r"q_proj.weight' has a shard at \[0:12, 0:44\], which splits 8 packed"):
        Job(list(map(served("int4").applied_to, halves)))


def test_a_value_that_is_not_finite_stops_every_rank(whole, served):
    reference = served("nvfp4")
    whole[QUERY][0, 90] = torch.inf
    halves = [export_of({QUERY: shard(whole[QUERY], (0, 12), each)}) for each in ((0, 48), (48, 96))]
    first, second = Job(list(map(reference.applied_to, halves))).attempt()
    assert "rank 1 failed" in str(first)
    assert "NaN or infinite" in str(second)
