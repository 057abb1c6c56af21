"""Quantizing takes launches and waits by the batch, in bounded device memory, and its late checks name the tensor."""

import asyncio
from functools import partial

import numpy as np
import pytest

torch = pytest.importorskip("torch")

# ruff: noqa: E402, F811
from benchmarks.step.launches import FORMATS, count_publish, export_of
from daemon.on_cuda import client  # noqa: F401
from safetensors.torch import save_file
from support.daemons.trainer_head import tensors_of
from support.engines.launch_counter import Counts, counted_cuda
from support.engines.pretend_cuda import pretend_cuda
from support.ranks.rank_threads import Job, bytes_of, shard
from torch.multiprocessing.reductions import StorageWeakRef
from workloads.quantized_checkpoints import write_like, write_quantized

from patchswarm import BadTensorError, Publisher
from patchswarm.daemon.trainer.quantization import blocks
from patchswarm.daemon.trainer.sharded import exchange, quantized_cuts
from patchswarm.daemon.trainer.sharded.exchange import Buffer
from patchswarm.daemon.trainer.sharded.schedule import Cut
from patchswarm.daemon.trainer.tensors import description
from patchswarm.daemon.trainer.tensors.arrays import Reader
from patchswarm.daemon.trainer.tensors.boxes import Box

pytestmark = pytest.mark.extended

QUANTIZED = [name for name, make in FORMATS.items() if make]


def weights(count, rows=8, columns=128):
    return {f"layers.{number}.o_proj": torch.randn(rows, columns).bfloat16() for number in range(count)}


def on_device(tensors):
    return {name: each.cuda() for name, each in tensors.items()}


def test_the_counter_counts_kernels_copies_and_waits_but_no_views():
    with counted_cuda() as counter:
        there, here = torch.ones(130, 4).cuda(), torch.ones(4)
        with counter.counting() as views:
            there[1:].view(-1).unsqueeze(0), there.new_empty(3), here + 1
        with counter.counting() as joining:
            torch.cat(there.unbind())
        with counter.counting() as moving:
            (there + here.cuda()).cpu()
    assert (views, joining, moving) == (Counts(), Counts(3, 0), Counts(3, 2))


@pytest.mark.parametrize("name", QUANTIZED)
def test_many_shards_take_as_many_launches_and_waits_as_few(name):
    with counted_cuda() as counter:
        few, many = (count_publish(counter, on_device(weights(count)), FORMATS[name]()) for count in (2, 20))
    assert many == few
    assert all(0 < each.launches < 120 and 0 < each.waits <= 2 for each in many.values())


def test_a_background_copy_waits_once_for_four_pieces():
    whole = weights(32)
    with counted_cuda() as counter:
        job = Job([export_of(on_device(whole), None)])

        def waits(_, own):
            own._reader = Reader(2 * whole["layers.0.o_proj"].nbytes)
            with counter.counting() as counted:
                own.copy_into(Buffer(), quantize=True)
            return counted.waits

        assert [each.result() for each in job.each(waits)] == [4]
        assert job.run() == bytes_of(export_of(whole, None))


@pytest.mark.parametrize("can_pin", [True, False])
@pytest.mark.parametrize("name", ["block FP8", "NVFP4"])
def test_device_memory_does_not_grow_with_the_model(monkeypatch, name, can_pin):
    monkeypatch.setattr(blocks, "_DEVICE_ELEMENTS", at_once := 4 * 8 * 128)
    whole = weights(80)
    with pretend_cuda() as cuda:
        job = Job([export_of(on_device(whole), FORMATS[name]())])
        cuda.can_pin, cuda.limit_bytes = can_pin, 24 * at_once
        written = job.run()
    assert written == bytes_of(export_of(whole, FORMATS[name]()))


def test_a_large_gathered_weight_is_freed_before_the_next_is_gathered(monkeypatch):
    monkeypatch.setattr(description, "_LARGE_ELEMENTS", 8 * 128)
    export, copies = export_of(weights(3), FORMATS["block FP8"]()), []

    def gather(tensor):
        assert all(each.expired() for each in copies)
        copies.append(StorageWeakRef((copy := tensor.clone()).untyped_storage()))
        return copy

    assert len(dict(export.outputs(export.groups, gather))) == 2 * len(copies) == 6


@pytest.mark.parametrize("name", QUANTIZED)
def test_a_late_check_names_the_tensor_before_a_background_publish_has_copied_it(name):
    whole = weights(5)
    whole["layers.3.o_proj"][6, 7] = torch.nan
    with pretend_cuda():
        halves = [{key: shard(each.cuda(), rows) for key, each in whole.items()} for rows in ((0, 4), (4, 8))]
        job = Job([export_of(each, FORMATS[name]()) for each in halves])
        errors = [each.exception() for each in job.each(lambda _, own: own.copy_into(Buffer(), quantize=True))]
    assert isinstance(errors[1], BadTensorError)
    assert "tensor 'layers.3.o_proj' has NaN or infinite values" in str(errors[1])


@pytest.mark.parametrize("name", ["block FP8", "NVFP4"])
def test_an_exchange_gives_the_same_bytes_after_a_run_that_took_none_and_after_the_copy(name):
    whole = weights(3)
    expected = bytes_of(export_of(whole, FORMATS[name]()))

    def take_nothing(_, own):
        with own.running():
            pass

    with pretend_cuda():
        columns = (0, 40), (40, 128)
        parts = [{key: shard(each.cuda(), (0, 8), own) for key, each in whole.items()} for own in columns]
        job = Job([export_of(each, FORMATS[name]()) for each in parts])
        for before in (lambda: [each.result() for each in job.each(take_nothing)], partial(job.copy, True), tuple):
            before()
            job.supplied.clear()
            assert job.run() == expected


def test_values_that_are_needed_long_after_their_scales_are_quantized_again(monkeypatch):
    whole, form = weights(3), FORMATS["INT4"]()
    expected = bytes_of(export := export_of(whole, form))
    values = {Cut(name, Box.whole((8, 16))): each.view(8, 16, 8) for name, each in whole.items()}
    order = [*(Cut(f"{name}_scale", Box.whole((8, 4))) for name in whole), *values]
    quantized, parts = export.quantization.quantized, []
    monkeypatch.setattr(export.quantization, "quantized", lambda each: quantized(parts.append(p) or p for p in each))
    for ahead, count in ((1000, 3), (50, 6)):
        monkeypatch.setattr(quantized_cuts, "_AHEAD_ELEMENTS", ahead)
        parts.clear()
        cuts = quantized_cuts.QuantizedCuts(export.quantization, {name: name for name in whole}, values, {})
        found = {cut.name: bytes(each.data) for cut, each in cuts.in_order(order)}
        assert (found, len(parts)) == (expected, count)


@pytest.mark.parametrize("is_background", [False, True])
async def test_one_process_quantizes_small_weights_together_and_commits_no_bad_one(client, root, is_background):
    def counts(count):
        (plain := root / f"plain{count}").mkdir()
        (plain / "config.json").write_text("{}")
        save_file(whole := {f"{key}.weight": each for key, each in weights(count).items()}, plain / "model.safetensors")
        served = write_quantized(plain, root / f"served{count}", "nvfp4")
        publisher = Publisher(f"s{count}", client=client, staging=root / "staging")
        publish = (lambda *a, **k: publisher.publish_async(*a, **k).result()) if is_background else publisher.publish
        with counted_cuda() as counter:
            publish(state := on_device(whole), quantize_like=served)
            with counter.counting() as counted:
                publish(state, quantize_like=served)
            state["layers.1.o_proj.weight"][0, 0] = torch.inf
            with pytest.raises(BadTensorError, match=r"'layers.1.o_proj.weight' has NaN or infinite values"):
                publish(state, quantize_like=served)
        with client.lease(f"s{count}") as lease:
            assert lease.version == 2
            assert tensors_of(lease.path) == tensors_of(write_like(plain, root / f"like{count}", served))
        return counted

    assert Counts() != await asyncio.to_thread(counts, 20) == await asyncio.to_thread(counts, 2)


def test_merged_peaks_cross_nodes_in_the_transfers_that_a_released_rank_expects(monkeypatch):
    monkeypatch.setattr(exchange, "_APART_BYTES", 100)

    def transfers(sizes):
        message = np.zeros(exchange._message_bytes(sizes), np.uint8)
        return list(map(len, exchange._transfers(message, exchange._values_in(message, sizes))))

    sizes = [4, 12, 100, 4, 60, 36, 28, 204, 100, 96, 4]
    assert transfers(merged := exchange._merged(sizes)) == transfers(sizes)
    assert len(merged) < len(sizes)
