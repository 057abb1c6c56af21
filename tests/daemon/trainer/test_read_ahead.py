"""A blocking publish copies a thread's next block from the device while the daemon encodes the one before."""

import asyncio

import pytest

torch = pytest.importorskip("torch")

# ruff: noqa: E402, F811
from daemon.on_cuda import client  # noqa: F401
from safetensors.torch import load_file

from patchswarm import Publisher
from patchswarm.daemon.trainer.errors import BadTensorError
from patchswarm.daemon.trainer.tensors.arrays import Cast, Reader
from patchswarm.daemon.trainer.tensors.description import export_tensors
from patchswarm.daemon.trainer.transport import direct

BLOCK = 1024


@pytest.fixture
def state(monkeypatch):
    monkeypatch.setattr(direct, "BLOCK_BYTES", BLOCK)
    return {f"w{number}": torch.randn(10, 70).t() for number in range(6)}


def reading(tensors, piece_bytes=4 * BLOCK):
    checkpoint = direct.DirectCheckpoint(export_tensors(tensors, Cast("float16")), Reader(piece_bytes), 1 << 30)

    def read(block):
        out = bytearray(min(BLOCK, checkpoint.layout.size - block * BLOCK))
        checkpoint.read_into(0, block * BLOCK, memoryview(out))
        return out

    return read


def test_the_next_copy_is_under_way_when_a_block_is_handed_over(cuda, state):
    read, expected = reading({name: each.cuda() for name, each in state.items()}), reading(state)
    for _ in range(2):
        with cuda.counting() as traffic:
            for block in range(8):
                assert read(block) == expected(block)
                assert (traffic.downloads, len(cuda._delayed)) == (block + 2, 1)
            assert read(8) == expected(8)
            assert (traffic.downloads, len(cuda._delayed)) == (9, 0)


def test_threads_get_a_bounded_number_of_blocks_ahead_and_none_twice(cuda, state, monkeypatch):
    monkeypatch.setattr(direct, "_MAX_AHEAD", 2)
    read, expected, ahead = reading({name: each.cuda() for name, each in state.items()}), reading(state), []
    with cuda.counting() as traffic:
        for count, block in enumerate([0, 3, 6, 1, 4, 7, 2, 5, 8], 1):
            assert read(block) == expected(block)
            ahead.append(traffic.downloads - count)
    assert ahead == [1, 2, 2, 2, 2, 2, 1, 0, 0]


@pytest.mark.parametrize(("can_pin", "piece_bytes"), [(True, 4 * BLOCK), (True, 100), (False, 4 * BLOCK)])
def test_host_tensors_small_buffers_and_pageable_memory_give_the_same_bytes(cuda, state, can_pin, piece_bytes):
    cuda.can_pin = can_pin
    mixed = {name: each if name == "w2" else each.cuda() for name, each in state.items()}
    assert list(map(reading(mixed, piece_bytes), range(9))) == list(map(reading(state), range(9)))
    mixed["w4"][0, 0] = 1e6
    with pytest.raises(BadTensorError, match="'w4' has values beyond"):
        list(map(reading(mixed, piece_bytes), range(9)))


@pytest.mark.extended
async def test_the_daemon_asks_for_the_blocks_that_were_copied_ahead(client, cuda, monkeypatch):
    under_way, read_into = [], direct.DirectCheckpoint.read_into
    monkeypatch.setattr(
        direct.DirectCheckpoint, "read_into", lambda *given: read_into(*given) or under_way.append(len(cuda._delayed))
    )

    def publish():
        publisher, weight = Publisher("s", client=client), torch.zeros(6 << 20).cuda()
        for _ in range(2):
            under_way.clear()
            weight[::1000] += 1
            with cuda.counting() as traffic:
                publisher.publish({"w": weight})
            assert traffic.downloaded_bytes == weight.nbytes
            assert any(under_way)
        with client.lease("s") as lease:
            assert torch.equal(load_file(lease.path / "model.safetensors")["w"], weight.cpu())

    await asyncio.to_thread(publish)
