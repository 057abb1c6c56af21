"""Ranks turn boxes of any shape into the checkpoint's bytes. Here they are threads, and their link counts its bytes."""

import random
from collections import defaultdict
from itertools import pairwise

import numpy as np
import pytest

torch = pytest.importorskip("torch")

# ruff: noqa: E402
from support.engines.pretend_cuda import pretend_cuda
from support.ranks.rank_threads import Job, bytes_of, dtensor, export_of, shard, small_slabs

from patchswarm import BadTensorError, Shard
from patchswarm.daemon.trainer.export import fp8
from patchswarm.daemon.trainer.sharded.group import PeerFailedError
from patchswarm.daemon.trainer.tensors.arrays import Cast, Reader
from patchswarm.daemon.trainer.tensors.description import Export, Group, View

__all__ = ["small_slabs"]


def scattered(whole, ranks, rng):
    """Cut a tensor at random, and give each box to one or two ranks."""
    boxes = [[(0, size) for size in whole.shape]]
    for _ in range(rng.randrange(9) if whole.ndim else 0):
        box, axis = boxes.pop(rng.randrange(len(boxes))), rng.randrange(whole.ndim)
        middle = rng.randint(*box[axis])
        boxes += [[*box[:axis], each, *box[axis + 1 :]] for each in pairwise((box[axis][0], middle, box[axis][1]))]
    held = defaultdict(list)
    for box in boxes:
        for rank in rng.sample(range(ranks), rng.randint(1, 2)):
            held[rank].append(shard(whole, *box))
    return held


@pytest.mark.parametrize("seed", range(24))
def test_any_tiling_gives_the_bytes_of_an_ordinary_publish(seed):
    rng, weight = random.Random(seed), torch.randn(24, 40)
    weight[8:16, :8] = 0
    whole = {"w": weight, "cube": torch.randn(5, 9, 3).mT, "ids": torch.arange(33), "scalar": torch.tensor(1.5)}
    whole |= {"mask": np.arange(12).reshape(3, 4) % 3 == 0, "empty": torch.zeros(0, 3)}
    held = {name: scattered(each, 4, rng) for name, each in whole.items()}
    options = rng.choice(["bfloat16", "float16", None]), [None, 8, 4][seed % 3], seed % 2
    job = Job([export_of({name: held[name][rank] for name in whole}, *options) for rank in range(4)], (0, 0, 1, 2))
    expected = bytes_of(export_of(whole, *options))
    if seed % 4 < 2:
        job.copy(quantize=seed % 4)
        weight += 1
    assert job.run() == expected


@pytest.mark.parametrize("block", [None, 8])
def test_columns_stay_in_the_node_of_their_tensor_parallel_group(block):
    whole = torch.randn(256, 40)
    halves = [export_of({"w": shard(whole, (0, 256), each)}, block=block) for each in ((0, 20), (20, 40))]
    job = Job(halves * 4, (0, 0, 1, 1, 2, 2, 3, 3))
    assert job.run() == bytes_of(export_of({"w": whole}, block=block))
    assert job.between_nodes == 0
    assert max(job.supplied.values()) < 0.15 * job.supplied.total()
    assert job.largest <= 1024 + 64


def test_a_border_in_an_fp8_block_costs_one_number_per_block():
    whole = torch.randn(256, 512)
    job = Job([export_of({"w": shard(whole, rows)}, block=128) for rows in pairwise((0, 100, 128, 256))])
    assert job.run() == bytes_of(export_of({"w": whole}, block=128))
    assert job.sent == {(0, 1): 8 + 4 * 4, (1, 0): 8 + 4 * 4}


@pytest.mark.parametrize("block", [None, 4])
def test_one_rank_gathers_whole_tensors_in_order_and_in_the_published_dtype(block):
    whole = {"w": torch.randn(16, 64), "none": torch.zeros(0), "other": torch.randn(3)}
    exports = [{"w": shard(whole["w"], rows)} for rows in ((0, 6), (6, 16))]
    job = Job([export_of(exports[0], block=block), export_of(whole | exports[1], block=block)], gatherer=0)

    def gather(_, exchange):
        with exchange.running():
            return [(name, b"".join(Reader().pieces(name, each, Cast()))) for name, each in exchange.tensors()]

    first, second = (each.result() for each in job.each(gather))
    assert (first, second) == (list(bytes_of(export_of(whole, block=block)).items()), [])
    assert job.sent[1, 0] < 10 * 64 * 2 + 64


@pytest.mark.parametrize("dim", [0, 1, 2])
@pytest.mark.parametrize(
    "split",
    [
        lambda x: [half for expert in x for half in expert.chunk(2)],
        lambda x: [x.mT],
        lambda x: list(x.view(18, 4).chunk(2)),
        lambda x: [x[..., ::2], x[..., 1::2]],
    ],
    ids=["experts", "transposed", "reshaped", "interleaved"],
)
def test_views_of_a_dtensor_are_cut_from_its_shards_or_else_converted_by_one_rank(split, dim):
    pytest.importorskip("torch.distributed.tensor")
    whole = torch.randn(3, 6, 4)
    outputs = {f"t{number}": each for number, each in enumerate(split(whole))}
    views = {name: View(each.storage_offset(), tuple(each.shape), each.stride()) for name, each in outputs.items()}
    plain = export_of(outputs)
    job = Job(
        [
            Export([Group.of_views("x", dtensor(whole, rank, dim), views)], plain.specs, plain.cast, {})
            for rank in (0, 1)
        ]
    )
    assert job.run() == bytes_of(plain)
    if dim == 0 and outputs["t0"].shape[-1] != 2:
        assert not job.sent


@pytest.mark.parametrize("quantize", [None, False, True])
def test_a_conversion_of_several_tensors_gets_them_after_the_cast_and_is_quantized_whole(quantize):
    pytest.importorskip("torch.distributed.tensor")
    a, b = torch.randn(2, 12, 16)
    plain, choice = export_of({"w": torch.cat([a, b])}), fp8.Choice(8, False, frozenset({"w"}), {}, [])

    def export(rank):
        inputs = {"a": dtensor(a, rank, 0), "b": dtensor(b, rank, 1)}
        group = Group(inputs, ["w"], lambda whole: [("w", torch.cat([whole["a"], whole["b"]]))])
        return choice.applied_to(Export([group], plain.specs, plain.cast, {}))

    job = Job([export(0), export(1)])
    if quantize is not None:
        job.copy(quantize)
    assert job.run() == bytes_of(choice.applied_to(plain))
    assert job.sent.total() == 8 + 12 * 16 * 2


@pytest.mark.parametrize("block", [None, 8])
@pytest.mark.parametrize("copies", [False, True])
def test_shards_on_a_device_give_the_same_bytes(block, copies):
    whole = torch.randn(24, 40)
    with pretend_cuda() as cuda:
        held = scattered(whole.cuda(), 3, random.Random(5))
        job = Job([export_of({"w": held[rank]}, block=block) for rank in range(3)])
        if copies:
            job.copy(quantize=True)
        with cuda.counting() as traffic:
            written = job.run()
    assert written == bytes_of(export_of({"w": whole}, block=block))
    assert (traffic.transfers == 0) == copies


def test_a_rank_that_fails_keeps_none_waiting_and_lets_none_use_its_bytes():
    whole = torch.randn(64, 40)
    whole[0, -1] = 1e6
    first, second = Job(
        [export_of({"w": shard(whole, (0, 64), each)}, "float16") for each in ((0, 20), (20, 40))]
    ).attempt()
    assert isinstance(first, PeerFailedError)
    assert "'w' has values beyond" in str(second)


WHOLE = torch.arange(48.0).view(8, 6)


@pytest.mark.parametrize(
    ("shards", "message"),
    [
        (
            [shard(WHOLE, (0, 5)), shard(WHOLE, (4, 8))],
            r"'w' overlap: \[0:5, 0:6\] on rank 0 and \[4:8, 0:6\] on rank 1",
        ),
        ([shard(WHOLE, (0, 8), (0, 2)), shard(WHOLE, (0, 8), (3, 6))], r"'w' leave a gap.*\[0:8, 2:3\].*ranks 0, 1"),
        ([shard(WHOLE, (0, 0))] * 2, r"'w' leave a gap: no rank holds \[0:8, 0:6\]"),
        ([shard(WHOLE, (0, 4)), Shard(WHOLE[4:], (9, 6), (4, 0))], r"'w' is BF16 \[8, 6\] on rank 0 but .* on rank 1"),
        ([shard(WHOLE), shard(WHOLE + 1)], "'w' has different values on ranks 0 and 1"),
        ([Shard(WHOLE, (7, 6), (0, 0))], r"'w' has the shape \[7, 6\], but a shard at \[0:8, 0:6\]"),
        ([Shard(WHOLE, (8, 6), (0,))], "same number of dimensions"),
        ([Shard(WHOLE, (8, 6), (0, -1))], r"offsets=\(0, -1\)"),
        ([Shard(WHOLE, 48, (0, 0))], "shape=48"),
        ([Shard([1], (1,), (0,))], "a shard that is list, not a tensor"),
        ([[shard(WHOLE), shard(WHOLE)]], "twice"),
        ([[shard(WHOLE, (0, 4)), shard(WHOLE.half(), (4, 8))]], "both torch.float32 and torch.float16"),
    ],
)
def test_a_mistake_names_the_tensor_and_the_ranks(shards, message):
    with pytest.raises(BadTensorError, match=message):
        Job([export_of({"w": each}) for each in shards])
