"""Ranks hand their buffers to the encoding threads, with or without the event loop."""

import asyncio
import contextlib
import socket

import pytest
from support.ranks.socket_ranks import BATCH, LAYOUT, steps
from support.timing import MS

from patchswarm.daemon.ipc import messages as m
from patchswarm.daemon.ipc.errors import InvalidRequestError, UnavailableError
from patchswarm.daemon.node.sharded.run_queue import RunQueue
from patchswarm.daemon.node.tensor_socket.connection import Connection
from patchswarm.daemon.trainer.transport.channel import Channel
from patchswarm.protocol.sharding.records import Mode


@contextlib.contextmanager
def started(head, mode=Mode.SNAPSHOT):
    """Yield two ranks on the head, with four batches each."""
    with Channel(head.config.local.socket, "s", 60) as one, Channel(head.config.local.socket, "s", 60) as other:
        granted = one.call(m.Begin(LAYOUT, "", [head.driver.node]), m.Granted)
        for rank, channel in enumerate((one, other)):
            batches = [[(0, number * BATCH, BATCH)] for number in range(4 * rank, 4 * rank + 4)]
            channel.call(m.Join(granted, LAYOUT, batches), m.Joined)
        for channel in (one, other):
            channel.send(m.Start(mode))
        yield one, other


@pytest.mark.parametrize("way", ["queue", "released rank", "closed queue"])
async def test_only_runs_that_miss_the_queue_reach_the_event_loop(head, monkeypatch, way):
    relayed, put = [], RunQueue.put
    monkeypatch.setattr(RunQueue, "put", lambda *arguments: relayed.append(1) or put(*arguments))

    def publish(data, mode):
        with started(head, mode) as ranks:
            for rank, channel in enumerate(ranks):
                for first in (0, 2):
                    for buffer in (0, 1):
                        channel.buffers[buffer][:BATCH] = data[(4 * rank + first + buffer) * BATCH :][:BATCH]
                    if first and way == "closed queue":
                        channel._queue[0].close()
                    assert channel.call(m.Filled(0, 2, None if way == "released rank" else first), m.Freed).buffer == 0
                assert (channel.receive(m.Encoded).counts is None) == (rank == 0)
            return ranks[0].call(m.Commit([ranks[0].call(m.Seal([0]), m.Sealed).part]), m.Done).result

    for mode, data in zip((Mode.SNAPSHOT, Mode.INCREMENTAL), steps(), strict=False):
        result = await asyncio.to_thread(publish, data, mode)
        assert ((await head.committed("s", result.version)).path / "weights").read_bytes() == data
    assert result.patch_bytes < len(data) / 20
    assert len(relayed) == {"queue": 0, "released rank": 8, "closed queue": 4}[way]


@pytest.mark.extended
@pytest.mark.parametrize("run", [m.Filled(0, 5, 0), m.Filled(0, 2**63), m.Filled(1000, 1, 0), m.Filled(1000)])
async def test_a_run_that_does_not_fit_fails_every_rank_of_the_node(head, run):
    def publish():
        with started(head) as ranks:
            ranks[1].send(run)
            for channel in ranks:
                with pytest.raises(InvalidRequestError, match="had not announced, or one outside its free buffers"):
                    channel.receive(m.Freed)

    await asyncio.to_thread(publish)


@pytest.mark.extended
@pytest.mark.parametrize("fault", [lambda queue: queue.send(b""), lambda queue: queue.shutdown(socket.SHUT_WR)])
async def test_a_rank_that_ends_a_thread_early_fails_every_rank_at_once(head, fault):
    def publish():
        with started(head) as ranks:
            fault(ranks[1]._queue[0])
            for channel in ranks:
                with pytest.raises(InvalidRequestError, match="empty message"):
                    channel.receive(m.Freed)

    await asyncio.to_thread(publish)


async def test_a_silent_rank_is_given_up(head, monkeypatch):
    async def expire(self, kind):
        if kind is m.Filled:
            self.timeout_s = 10 * MS
        return await receive(self, kind)

    def publish():
        with started(head) as ranks, pytest.raises(UnavailableError, match="sent nothing"):
            ranks[0].receive(m.Freed)

    receive = Connection.receive
    monkeypatch.setattr(Connection, "receive", expire)
    await asyncio.to_thread(publish)
