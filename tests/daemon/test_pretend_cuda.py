"""The trainer's and the engine's code on a pretend CUDA device: right bytes, and transfers that follow only size."""

import asyncio
import sys
import zlib
from unittest import mock

import pytest

torch = pytest.importorskip("torch")

# ruff: noqa: E402, F811
import msgspec
import numpy as np
from daemon.engines.sharded_model import Model, ModelWorker, checkpoint, save
from daemon.on_cuda import Experts, client  # noqa: F401
from safetensors.torch import load_file
from support.storage.deltas import as_numpy, as_torch, delta_between, every_dtype

from daemon.engines import repacking
from patchswarm import Publisher, apply_delta
from patchswarm.daemon.compat.sharded import holdings_of
from patchswarm.daemon.compat.weight_map import WeightMapMembers
from patchswarm.daemon.engines.placement.device_memory import Memory
from patchswarm.daemon.engines.placement.parameter_patcher import WeightMap
from patchswarm.daemon.engines.plugin_protocol import Commit, Inspect, Loaded, Reload, Stage, Verify
from patchswarm.daemon.errors import BadInputError
from patchswarm.daemon.trainer.errors import BadTensorError
from patchswarm.daemon.trainer.sharded.exchange import samples_of
from patchswarm.daemon.trainer.sharded.parts import Parts
from patchswarm.daemon.trainer.sharded.sender import Sender, SendPlan
from patchswarm.daemon.trainer.tensors.arrays import Cast, Reader
from patchswarm.daemon.trainer.tensors.description import export_tensors
from patchswarm.daemon.trainer.transport.checkpoint import plan_checkpoint
from patchswarm.protocol.sharding.records import BATCH_BYTES, Mode


def bits(tensors):
    return {name: tensor.cpu().reshape(-1).view(torch.uint8).tolist() for name, tensor in tensors.items()}


def published(client, stream):
    with client.lease(stream) as lease:
        return bits({k: v for file in lease.path.glob("*.safetensors") for k, v in load_file(file).items()})


def test_the_device_refuses_mixed_operands_and_reads_that_come_too_early(cuda):
    there, pinned = torch.ones(4).cuda(), torch.zeros(4, pin_memory=True)
    assert (there[1:] * 2).device == torch.device("cuda", 0)
    with pytest.raises(RuntimeError, match="same device"):
        there.index_select(0, torch.tensor([1]))
    with pytest.raises(TypeError, match="to numpy"):
        there.numpy()
    alias = pinned.numpy()
    with cuda.counting() as traffic:
        pinned.copy_(there, non_blocking=True)
        with pytest.raises(RuntimeError, match="before its non-blocking copy"):
            pinned.numpy()
        assert not alias.any()
        assert there.sum().item() == 4
    assert (pinned.tolist(), traffic.downloads, traffic.uploads) == ([1] * 4, 2, 0)


def test_no_access_may_leave_its_allocation(cuda):
    tensors = [cuda.adopt(torch.from_numpy(each)) for each in np.arange(32, dtype=np.uint8).reshape(4, 8)]
    del tensors[2]
    (span,) = Memory(tensors, {tensors[0].device}).spans
    assert span.index_select(0, torch.tensor([7, 8, 31]).cuda()).tolist() == [7, 8, 31]
    assert span[8:16].cpu().tolist() == list(range(8, 16))
    for access in span[7:9].cpu, span[7:9].clone, lambda: span.index_select(0, torch.tensor([16]).cuda()):
        with pytest.raises(RuntimeError, match="not inside one allocation"):
            access()


def test_each_device_has_its_own_tensors_and_stream(cuda):
    with torch.cuda.device(1):
        second = torch.ones(4, device="cuda")
    with pytest.raises(RuntimeError, match="cuda:0 and cuda:1"):
        second.add(second.cuda())
    pinned = second.to("cpu", non_blocking=True)
    torch.cuda.synchronize()
    with pytest.raises(RuntimeError, match="before its non-blocking copy"):
        pinned.numpy()
    torch.cuda.current_stream(second.device).synchronize()
    assert pinned.tolist() == [1] * 4


def test_only_listed_operations_and_dtypes_run(cuda):
    for dtype, operation in (torch.int64, torch.mm), (torch.uint64, torch.mul), (torch.float32, torch.kron):
        host = torch.ones(2, 2, dtype=dtype)
        operation(host, host)
        with pytest.raises(NotImplementedError):
            operation(host.cuda(), host.cuda())


@pytest.mark.parametrize("can_pin", [True, False])
def test_a_reader_packs_tensors_that_their_owner_reuses_at_once(cuda, can_pin):
    cuda.can_pin, reader, sizes, found = can_pin, Reader(16), [3, 0, 16, 1, 50, 2], {}
    scratch = torch.empty(50, dtype=torch.uint8, device="cuda")
    with cuda.counting() as traffic, reader.batch():
        for size in sizes:
            out = found[size] = bytearray()
            reader.read("x", scratch[:size].fill_(size), Cast(), lambda _, piece, out=out: out.extend(piece))
    assert found == {size: bytes([size] * size) for size in sizes}
    assert traffic.downloads == -(-sum(sizes) // 16)


WAYS = {
    "shared memory": lambda publisher, state, **options: publisher.publish(state, **options),
    "staged": lambda publisher, state, **options: publisher.publish_async(state, **options).result(),
    "streamed": lambda publisher, state, **options: publisher.publish(iter(state.items()), **options),
}


@pytest.mark.extended
@pytest.mark.parametrize("way", WAYS)
async def test_a_publish_makes_as_many_transfers_for_many_tensors_as_for_few(client, cuda, root, way):
    def transfers(count):
        publisher = Publisher(f"s{count}", client=client, staging=root / "staging")
        state = {f"w{number}": torch.randn(8, 512 // count).cuda(1).t() for number in range(count)}
        with torch.inference_mode():  # what this allocates must be usable outside it
            WAYS[way](publisher, state, dtype="float16")
        state["w0"] += 1
        with cuda.counting() as traffic:
            WAYS[way](publisher, state, dtype="float16")
        assert published(client, f"s{count}") == bits({name: each.half() for name, each in state.items()})
        state["w1"][0, 0] = 1e6
        with pytest.raises(BadTensorError, match="'w1' has values beyond"):
            WAYS[way](publisher, state, dtype="float16")
        return traffic.transfers

    assert 0 < await asyncio.to_thread(transfers, 64) <= await asyncio.to_thread(transfers, 2)


@pytest.mark.extended
async def test_so_does_a_model_that_is_converted_and_quantized(client, cuda, root):
    hf_models = pytest.importorskip("support.trainers.hf_models")

    def transfers(layers):
        model = hf_models.load(hf_models.save_base(root / f"base{layers}", "mixtral", num_hidden_layers=layers))
        Publisher(f"host{layers}", client=client).publish_model(model, fp8_block=8)
        publisher = Publisher(f"device{layers}", client=client)
        publisher.publish_model(model.cuda(1), fp8_block=8)
        assert published(client, f"device{layers}") == published(client, f"host{layers}")
        hf_models.step(model)
        with cuda.counting() as traffic:
            publisher.publish_model(model, fp8_block=8)
        return traffic.transfers

    assert 0 < await asyncio.to_thread(transfers, 3) <= await asyncio.to_thread(transfers, 1)


@pytest.mark.extended
def test_a_rank_of_a_sharded_publish_makes_one_transfer_for_each_batch(cuda):
    state = {f"w{number}": torch.randn(4, 8) for number in range(50)}

    def sent(tensors):
        export, reader, filled = export_tensors(tensors, Cast("bfloat16")), Reader(), []
        channel = mock.Mock(buffers=[memoryview(bytearray(BATCH_BYTES)) for _ in range(8)])
        channel.send = lambda _message: filled.append([zlib.crc32(each) for each in channel.buffers])
        holdings, layout = holdings_of(export), plan_checkpoint(export, export.specs, 1 << 30).layout
        plan = SendPlan(layout, holdings, [1] * len(holdings), with_files=False)
        Sender(channel, plan, reader, None).send(next(iter(Mode)), holdings, export.specs, {})
        return samples_of(Parts(export), reader), filled

    there = {name: each.cuda(1) for name, each in state.items()}
    with cuda.counting() as traffic:
        assert sent(there) == sent(state)
    assert traffic.transfers == 2


@pytest.mark.parametrize("dim", [0, 1])
def test_apply_delta_makes_four_transfers(cuda, dim):
    old, new = ({n: t for n, t in every_dtype(1, steps).items() if t[1] == (16, 24)} for steps in (0, 1))
    dims = dict.fromkeys(old, dim)

    def shard(tensors):
        return {name: each.chunk(2, dim)[1] for name, each in as_torch(tensors).items() if "F4" not in name}

    held, delta = (
        {name: each.cuda(1).t().contiguous().t() for name, each in shard(old).items()},
        delta_between(old, new),
    )
    options = {"rank": 1, "world": 2, "shard_dims": dims, "base": as_numpy(old), "ignore_missing": True}
    with cuda.counting() as traffic:
        written = apply_delta(held, delta, **options)
    assert written == apply_delta(shard(old), delta, **options)
    assert bits(held) == bits(shard(new))
    assert traffic.transfers <= 4
    with pytest.raises(BadInputError, match="does not hold version 1"):
        apply_delta(held, delta, **options)


class Rank:
    """Drives one worker as the gateway does."""

    def __init__(self, model, client, folder, stream):
        self.worker, self.client, self.folder, self.stream = ModelWorker(model), client, folder, stream
        self.version = None

    def send(self, command):
        reply = self.worker.handle(msgspec.json.encode(command).decode())
        assert not reply.error
        return reply

    def stage(self, tensors):
        """Publish a version. Load the first, and stage any other."""
        old, self.path = self.version, str(save(self.folder / f"{self.stream}-{id(tensors)}", tensors))
        Publisher(self.stream, client=self.client).publish(self.path)
        new = self.version = self.client.version(self.stream)
        if old is None:
            return [
                self.send(each) for each in (Inspect(self.path), Reload(self.path), Loaded(self.path, new.manifest))
            ]
        ends = {"start": old.version, "start_manifest": old.manifest, "end": new.version, "manifest": new.manifest}
        command = Stage(attempt="", socket=str(self.client.socket), stream=self.stream, path=self.path, **ends)
        self.send(command)
        self.worker._staging[1].result()
        return self.send(command)


@pytest.mark.extended
async def test_every_layout_is_patched_reloaded_and_verified_on_the_device(client, cuda, root):
    def update():
        rank, versions = Rank(Model(1, checkpoint(9)).cuda(1), client, root, "s"), [checkpoint(n) for n in range(3)]
        rank.stage(versions[0])
        for tensors, check in zip(versions[1:], (True, False), strict=True):
            reload = rank.stage(tensors).repacked > 0
            rank.send(Commit(rank.version.manifest, reload=reload, check=check))
            assert rank.worker.model.bits() == Model(1, tensors).bits()
        assert rank.send(Verify(rank.path)).mismatched == ()
        rank.worker.model.experts.weight[2, 11, 15] += 1
        assert rank.send(Verify(rank.path)).mismatched == ("experts",)

    await asyncio.to_thread(update)


@pytest.mark.extended
@pytest.mark.parametrize("layout", ["halves swapped", "nibbles of words", "exponents"])
def test_a_repacked_layout_is_learned_written_and_verified_on_the_device(cuda, layout):
    dtype, convert = repacking.MOVES[layout]
    old, new = repacking.checkpoint(0, dtype), repacking.checkpoint(1, dtype)
    engine = repacking.Engine(convert, old).cuda(1)
    weights = WeightMap(engine, old, engine)
    assert (weights.calibrate(old), weights.repacked) == ([], set())
    assert weights.verify(new).mismatched
    for elements in WeightMapMembers.everything(weights, new):
        elements.write()
    assert engine.bits() == repacking.Engine(convert, new).bits()
    assert weights.verify(new).mismatched == ()


@pytest.mark.extended
@pytest.mark.parametrize("device", ["cpu", "cuda"])
async def test_a_pause_takes_as_many_transfers_and_python_calls_for_many_tensors_as_for_few(client, cuda, root, device):
    def costs(count):
        rank, calls = Rank(Experts(count).to(device), client, root, f"s{count}"), []
        rank.worker.plan_refresh = lambda: rank.worker.refresh
        old, new = ({str(number): torch.randn(4, 8).bfloat16() for number in range(count)} for _ in range(2))
        rank.stage(old)
        with cuda.counting() as staging:
            rank.stage(new)
        with cuda.counting() as pause:
            sys.setprofile(lambda _frame, event, _value: calls.append(event))
            rank.send(Commit(rank.version.manifest, reload=False))
            sys.setprofile(None)
        assert all(torch.equal(each.weight.cpu(), new[str(n)][:, 4:]) for n, each in enumerate(rank.worker.model))
        with cuda.counting() as verification:
            assert rank.send(Verify(rank.path)).mismatched == ()
        assert (staging.transfers, verification.downloaded_bytes) == (0, 8 * count * (device == "cuda"))
        return pause.transfers, verification.transfers, len(calls)

    few, many = [await asyncio.to_thread(costs, count) for count in (2, 100)]
    assert many[:2] == few[:2]
    assert many[2] < few[2] + 50
