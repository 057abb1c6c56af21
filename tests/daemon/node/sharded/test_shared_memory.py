"""A rank gets its shared memory again, and nobody else does."""

import asyncio
import os
from types import SimpleNamespace
from unittest import mock

import pytest
from daemon.single import member_of
from support.ranks.socket_ranks import Ranks, steps
from support.timing import until

from patchswarm.daemon.node.tensor_socket import server, shared_memory
from patchswarm.daemon.node.tensor_socket.shared_memory import SpareMemory
from patchswarm.daemon.trainer.transport import channel
from patchswarm.daemon.trainer.transport.channel import Channel


@pytest.mark.extended
async def test_the_memory_of_a_sharded_publish_is_offered_again_but_never_to_two_connections(head, root):
    socket, data, mappings = head.config.local.socket, next(steps()), {}

    def run(other):
        with Ranks([socket, other], data) as ranks:
            ranks.commit()
        with Channel(socket, "s", 60, mappings) as first, Channel(socket, "s", 60) as second:
            assert (bytes(first.memory[:64]), bytes(second.memory[:64])) == (data[:64], bytes(64))
        (mapping,) = mappings.values()
        with Channel(socket, "s", 60, mappings) as again:
            assert again.memory.obj is mapping

    async with member_of(head, root, "trainer", site=head.config.node.site) as member:
        await asyncio.to_thread(run, member.config.local.socket)


@pytest.mark.extended
async def test_processes_whose_ids_the_daemon_cannot_see_get_their_own_memory_again(head, monkeypatch):
    monkeypatch.setattr(server, "peer_credentials", lambda _: (0, os.getuid(), 0))
    monkeypatch.setattr(shared_memory.SharedMemory, "is_worth_keeping", property(bool, lambda *_: None), raising=False)

    def connect(pid):
        with mock.patch.object(channel, "os", SimpleNamespace(**vars(os) | {"getpid": lambda: pid})):
            return Channel(head.config.local.socket, "s", 60)

    def run():
        with connect(1) as first, connect(2) as second:
            first.memory[0], second.memory[0] = 1, 2
        with connect(1) as first, connect(2) as second:
            assert (first.memory[0], second.memory[0]) == (1, 2)

    await asyncio.to_thread(run)


async def test_spare_memory_is_displaced_by_another_client_and_expires(monkeypatch):
    spare = SpareMemory(1)

    def used_by(client):
        memory = spare.take(client)
        assert not memory.buffers[0][0]
        memory.buffers[0][0], memory.is_worth_keeping = 1, True
        spare.give_back(client, memory)
        return memory

    first = used_by("a")
    monkeypatch.setattr(shared_memory, "KEEP_S", 0)
    second = used_by("b")
    assert (first.close.alive, os.fstat(second.descriptor).st_size) == (False, len(second.buffers[0]))
    await until(lambda: not second.close.alive)
