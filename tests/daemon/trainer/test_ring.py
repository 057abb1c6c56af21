"""A device copies straight into shared memory, or else through pinned buffers. The trainer notices neither."""

import asyncio
import zlib
from unittest import mock

import pytest

torch = pytest.importorskip("torch")

# ruff: noqa: E402
from daemon.single import head_of
from safetensors.torch import load_file
from support.engines.pretend_cuda import DEVICES, pretend_cuda
from support.ranks.rank_threads import Job, bytes_of, export_of, shard

from patchswarm import BadTensorError, Client, Publisher
from patchswarm.daemon.compat.sharded import holdings_of
from patchswarm.daemon.node.tensor_socket import server
from patchswarm.daemon.trainer.sharded.sender import Sender, SendPlan
from patchswarm.daemon.trainer.tensors.arrays import Cast, Reader
from patchswarm.daemon.trainer.tensors.ring import Ring
from patchswarm.daemon.trainer.transport.checkpoint import plan_checkpoint
from patchswarm.protocol.sharding.records import BATCH_BYTES, Mode

SIZE = 1 << 18
NEEDS_GPU = pytest.mark.skipif(not torch.cuda.is_available(), reason="needs a GPU")


@pytest.fixture(params=["pretend", pytest.param("real", marks=NEEDS_GPU)])
def pretence(request):
    """The pretend device, or None on a real one."""
    if request.param == "real":
        yield None
    else:
        with pretend_cuda() as device:
            yield device


def arrives(ring, device="cuda"):
    weight = torch.randn(SIZE // 4)
    Reader().read_into("w", weight.to(device), Cast(), memoryview(ring))
    return ring[:] == weight.numpy().tobytes()


async def test_one_process_publishes_through_a_ring_that_is_registered_once(pretence, root, monkeypatch):
    monkeypatch.setattr(server, "MAX_BUFFERS", 2)

    def publish(client):
        publisher, rings = Publisher("s", client=client), set()
        state = {"w": torch.zeros(2048, 2100).cuda(), "norm": torch.ones(7).cuda(), "host": torch.ones(3)}
        for _ in range(2):
            state["w"][::9, ::7] += 1
            publisher.publish(state, dtype="bfloat16")
            rings.update(publisher._publish_stages.sender._mappings.values())
        assert [ring.takes_downloads for ring in rings] == [True]
        with client.lease("s") as lease:
            found = load_file(lease.path / "model.safetensors")
            assert all(torch.equal(found[name], each.cpu().bfloat16()) for name, each in state.items())
        assert not pretence or pretence.traffic.direct_bytes >= 2 * found["w"].nbytes

    async with head_of(root) as head:
        await asyncio.to_thread(publish, Client(head.config.local.socket))


def test_a_rank_hands_over_only_buffers_whose_copies_have_ended(pretence):
    state = {"a": torch.randn(5), "w": torch.randn(1100, 2048), "z": torch.randn(300, 300).t()}

    def sent(tensors):
        export, filled, ring = export_of(tensors), [], Ring(-1, 2 * BATCH_BYTES)
        channel = mock.Mock(buffers=[memoryview(ring)[:BATCH_BYTES], memoryview(ring)[BATCH_BYTES:]])
        channel.send = lambda _message: filled.append(zlib.crc32(ring))
        holdings, layout = holdings_of(export), plan_checkpoint(export, export.specs, 1 << 30).layout
        plan = SendPlan(layout, holdings, [1] * len(holdings), with_files=False)
        Sender(channel, plan, Reader(), None).send(Mode.INCREMENTAL, holdings, export.specs, {})
        return filled, ring.takes_downloads

    assert sent({name: each.cuda() for name, each in state.items()}) == (sent(state)[0], True)
    assert not pretence or pretence.traffic.direct_bytes == (state["w"].nbytes + state["z"].nbytes) // 2


def test_columns_go_straight_into_the_outbox(pretence):
    whole = torch.randn(512, 512)
    job = Job([export_of({"w": shard(whole.cuda(), (0, 512), each)}) for each in ((0, 256), (256, 512))], (0, 0))
    assert job.run() == bytes_of(export_of({"w": whole}))
    assert not pretence or pretence.traffic.direct_bytes == whole.nbytes // 4


@pytest.mark.skipif(bool(torch.version.hip), reason="relies on CUDA's refusal to register memory twice")
def test_a_failed_registration_does_not_reach_the_trainers_next_kernel(pretence):
    ring, runtime, there = Ring(-1, SIZE), torch.cuda.cudart(), torch.ones(4).cuda()
    address = torch.frombuffer(ring, dtype=torch.uint8).data_ptr()
    assert not int(runtime.cudaHostRegister(address, SIZE, 0))
    try:
        assert arrives(ring)
        assert (ring.takes_downloads, there.sum().item()) == (False, 4)
        assert int(runtime.cudaHostRegister(address, SIZE, 0))  # as it would on the trainer's own thread
        with pytest.raises(RuntimeError, match="CUDA error"):
            there.sum()
    finally:
        runtime.cudaHostUnregister(address)


@pytest.mark.parametrize("fault", [{}, {"register_error": 1}, {"reaches_registered": False}])
def test_a_ring_is_tried_once_on_its_tensors_device_and_unregistered_when_it_is_dropped(cuda, fault):
    vars(cuda).update(fault)
    ring = Ring(-1, SIZE)
    assert [arrives(ring, "cuda:1"), arrives(ring, "cuda:0")] == [True, True]
    assert (cuda.registrations, cuda.traffic.direct_bytes) == ([DEVICES[1]], 0 if fault else 2 * SIZE)
    del ring
    assert not cuda.registered


def test_no_copy_is_in_flight_after_an_error(cuda):
    reader, out, weight = Reader(), memoryview(Ring(-1, SIZE)), torch.full((SIZE // 2,), 1e6).cuda()

    def interrupted():
        with reader.batch():
            reader.read_into("w", weight, Cast("bfloat16"), out)
            assert cuda._delayed
            raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        interrupted()
    assert not cuda._delayed
    with pytest.raises(BadTensorError, match="'w' has values beyond"):
        reader.read_into("w", weight, Cast("float16"), out)
    assert not cuda._delayed
