"""One process publishes through shared memory."""

import asyncio
import contextlib
import os
import socket
from pathlib import Path

import numpy as np
import pytest
from daemon.nodes import make_head
from daemon.single import Single
from msgspec.structs import replace

from patchswarm import Client, Publisher
from patchswarm.daemon.ipc.errors import ForbiddenError, NotPublisherError
from patchswarm.daemon.ipc.messages import socket_path
from patchswarm.daemon.node.api import server as api_server
from patchswarm.daemon.node.tensor_socket import server
from patchswarm.daemon.node.tensor_socket.memory_source import MemorySource
from patchswarm.daemon.trainer.tensors.arrays import Cast, Raw, Reader
from patchswarm.daemon.trainer.tensors.description import export_tensors
from patchswarm.daemon.trainer.transport.channel import Channel
from patchswarm.daemon.trainer.transport.direct import DirectCheckpoint


def state():
    rng = np.random.default_rng(0)
    return {
        "large": rng.standard_normal((2200, 1001), np.float32),
        "permuted": rng.standard_normal((7, 50, 31), np.float32).transpose(2, 0, 1),
        "strided": np.arange(3000)[::3],
        "scalar": np.array(1.5, np.float32),
        "empty": np.zeros((0, 4), np.float32),
        "raw": Raw("BF16", (3,), b"abcdef"),
    }


def files(slot):
    return {file.path: (slot.path / file.path).read_bytes() for file in slot.layout.files}


@pytest.mark.extended
async def test_nothing_is_staged_and_the_files_equal_staged_ones(head, root, monkeypatch):
    client, options = Client(head.config.local.socket), {"shard_bytes": 1 << 20, "piece_bytes": 100_000}
    (root / "no-staging").touch()
    direct = Publisher("direct", client=client, staging=root / "no-staging", **options)
    await asyncio.to_thread(direct.publish, state(), dtype="float16")
    # As with a daemon of the first release. This one would restore a deleted socket.
    monkeypatch.setattr("patchswarm.daemon.trainer.transport.channel.socket_path", lambda api: api.with_name("none"))
    await asyncio.to_thread(Publisher("staged", client=client, **options).publish, state(), dtype="float16")

    assert files(await head.committed("direct", 1)) == files(await head.committed("staged", 1))


def test_a_range_may_begin_and_end_inside_an_element():
    tensors = state()
    del tensors["large"]
    checkpoint = DirectCheckpoint(export_tensors(tensors, Cast("float16")), Reader(64), 1 << 30)
    whole, pieces = (memoryview(bytearray(checkpoint.layout.size)) for _ in range(2))
    checkpoint.read_into(0, 0, whole)
    for at in reversed(range(0, len(pieces), 211)):
        checkpoint.read_into(0, at, pieces[at : at + 211])

    assert pieces == whole
    assert tensors["permuted"].astype(np.float16).tobytes() in bytes(whole)


@pytest.mark.extended
async def test_a_trainer_that_fails_midway_leaves_no_version_and_can_retry_at_once(head, monkeypatch):
    publisher, read_into = Publisher("s", client=Client(head.config.local.socket)), DirectCheckpoint.read_into

    def failing(self, file, offset, out):
        if offset >= 4 << 20:
            raise MemoryError
        read_into(self, file, offset, out)

    with monkeypatch.context() as patch:
        patch.setattr(DirectCheckpoint, "read_into", failing)
        with pytest.raises(MemoryError):
            await asyncio.to_thread(publisher.publish, state())

    assert await asyncio.to_thread(publisher.publish, state()) == 1


async def test_only_the_head_publishes(member):
    with pytest.raises(NotPublisherError, match="no publisher key"):
        await asyncio.to_thread(Publisher("s", client=Client(member.config.local.socket)).publish, state())


async def test_another_user_needs_the_right_to_publish(root, monkeypatch):
    made = make_head(root / "head")
    config = replace(made.config, local=replace(made.config.local, socket_rights=("read",)))
    monkeypatch.setattr(server, "_user", lambda _: os.geteuid() + 1)
    async with Single(made.home, config).running():
        assert socket_path(config.local.socket).stat().st_mode == config.local.socket.stat().st_mode
        with pytest.raises(ForbiddenError, match="socket_rights"):
            await asyncio.to_thread(Channel, config.local.socket, "s", 60)


async def test_a_socket_in_a_deep_folder_opens_although_a_thread_reuses_its_folders_descriptor(root, monkeypatch):
    made, listen = make_head(root / ("x" * 200)), api_server.listen_unix

    def listen_and_open(path, mode):
        listener = listen(path, mode)
        opened.enter_context(Path(os.devnull).open())  # noqa: SIM115
        return listener

    monkeypatch.setattr(api_server, "listen_unix", listen_and_open)
    with contextlib.ExitStack() as opened:
        async with Single(made.home, made.config).running():
            assert socket_path(made.config.local.socket).is_socket()
            await asyncio.to_thread(lambda: Channel(made.config.local.socket, "s", 60).close())
    assert not socket_path(made.config.local.socket).exists()


@pytest.mark.extended
@pytest.mark.parametrize("trainer_asks", [True, False], ids=["current trainer", "released trainer"])
async def test_a_step_reads_every_block_once_and_without_python(head, monkeypatch, trainer_asks):
    publisher, tensors = Publisher("s", client=Client(head.config.local.socket)), state()
    await asyncio.to_thread(publisher.publish, tensors)
    tensors["large"][::40, ::9] += 1
    tensors["large"][1000:1200] += 1  # too dense for a sparse record
    sizes, by_python, fill, read = [], [], DirectCheckpoint.read_into, MemorySource.read_into
    monkeypatch.setattr(DirectCheckpoint, "read_into", lambda *given: sizes.append(len(given[3])) or fill(*given))
    monkeypatch.setattr(MemorySource, "read_into", lambda *given: by_python.append(given) or read(*given))
    if not trainer_asks:
        receive = socket.recv_fds
        monkeypatch.setattr(socket, "recv_fds", lambda own, size, _: receive(own, size, 1))
    await asyncio.to_thread(publisher.publish, tensors)

    slot = await head.committed("s", 2)
    assert tensors["large"].tobytes() in b"".join(files(slot).values())
    assert sum(sizes) == slot.layout.size
    assert bool(by_python) is not trainer_asks


@pytest.mark.extended
@pytest.mark.parametrize(("dtype", "count"), [("F4", 4096), ("U8", 2048), ("BF16", 1024), ("I64", 256)])
async def test_a_small_tensor_whose_sparse_record_would_be_too_large_arrives_whole(head, dtype, count):
    publisher, rng = Publisher("s", client=Client(head.config.local.socket)), np.random.default_rng(0)
    for version in 1, 2:
        data = rng.bytes(2048)
        await asyncio.to_thread(publisher.publish, state() | {"small": Raw(dtype, (count,), data)})
        assert data in b"".join(files(await head.committed("s", version)).values())


async def test_a_trainer_that_fails_during_a_step_frees_the_encoder(head, monkeypatch):
    publisher = Publisher("s", client=Client(head.config.local.socket))
    await asyncio.to_thread(publisher.publish, state())
    with monkeypatch.context() as patch:
        patch.setattr(DirectCheckpoint, "read_into", lambda *_: 1 / 0)
        with pytest.raises(ZeroDivisionError):
            await asyncio.to_thread(publisher.publish, state())

    assert await asyncio.to_thread(publisher.publish, state()) == 2
