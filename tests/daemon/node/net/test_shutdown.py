"""A daemon that stops during transfers finishes its current uploads, and its peers continue elsewhere."""

import asyncio
import inspect

import numpy as np
import pytest
from daemon.nodes import free_port
from daemon.single import STREAM, head_of, member_of
from support.checkpoints import files_of, model, write
from support.timing import PATIENCE_S, takes, until

from patchswarm.daemon.config.schema import Limits
from patchswarm.daemon.node.net import peers
from patchswarm.protocol.wire.messages import Bye

MIB = 1 << 20


def listen():
    return f"127.0.0.1:{free_port()}"


def note_messages(node):
    """Record every control message that a node receives from now on."""
    heard, take = [], node.driver.peers.message

    def message(peer, said):
        heard.append(said)
        take(peer, said)

    node.driver.peers.message = message
    return heard


@pytest.mark.slow
async def test_a_download_from_a_relay_that_stops_continues_and_fetches_nothing_twice(root, tmp_path, monkeypatch):
    """tests/protocol/swarm/test_core.py checks how soon it continues, in virtual time."""
    monkeypatch.setattr(peers, "LEAVE_S", PATIENCE_S)  # a busy machine must not cut the hand-over short
    directory = write(tmp_path / "1", model(), side={"big.bin": np.random.default_rng(5).bytes(96 * MIB)})
    async with head_of(root) as head, member_of(head, root, "relay", site="b", listen=listen()) as relay:
        published = await head.publish(STREAM, directory)
        await relay.committed(STREAM, 1)
        head.driver.peers.chunk_io.set_limits(Limits(upload=32 * MIB))
        relay.driver.peers.chunk_io.set_limits(Limits(upload=8 * MIB))
        async with member_of(head, root, "receiver", site="b", listen=listen()) as receiver:
            got, heard = receiver.driver.peers.stats.received_bytes, note_messages(receiver)
            await until(lambda: got["site"] > 2 * MIB)
            await relay.stop()
            await until(lambda: Bye("stopping") in heard)
            slot = await receiver.committed(STREAM, 1)
            assert got["site"] < published.patch_bytes, "the relay stopped in the middle"
            assert sum(got.values()) <= published.patch_bytes + MIB, "the chunks in flight arrived"
            assert files_of(slot.path) == files_of(directory)


@pytest.mark.extended
@pytest.mark.virtual_clock
async def test_a_node_without_transfers_stops_at_once(head, member):
    await until(lambda: head.driver.peers.by_number and member.driver.peers.by_number)
    heard = note_messages(head)
    with takes(0, peers.LEAVE_S / 4):
        await member.stop()
    await until(lambda: Bye("stopping") in heard and not head.driver.peers.by_number)


@pytest.mark.extended
@pytest.mark.virtual_clock
async def test_after_its_bye_a_node_lets_the_peer_close_first(head, member):
    """Otherwise a peer that is writing would find the connection reset and never read the Bye."""
    closed = []

    def note_close(name, node):
        (peer,) = node.driver.peers.by_number.values()
        close = peer.close

        def noted():
            closed.append(name)
            close()

        peer.close = noted

    await until(lambda: head.driver.peers.by_number and member.driver.peers.by_number)
    note_close("head", head)
    note_close("member", member)
    await member.stop()
    assert closed[0] == "head"


@pytest.mark.extended
@pytest.mark.virtual_clock
async def test_a_peer_that_stops_reading_does_not_delay_shutdown(tmp_path, head, member):
    directory = write(tmp_path / "1", model(), side={"big.bin": np.random.default_rng(5).bytes(64 * MIB)})
    member.driver.peers.chunk_io.set_limits(Limits(download=64 * 1024))  # reads next to nothing
    await head.publish(STREAM, directory)
    await until(lambda: sum(head.driver.peers.stats.sent_bytes.values()) > 0)
    await head.stop()
    assert not head.driver.peers.by_number
    assert sum(member.driver.peers.stats.received_bytes.values()) < 32 * MIB, "it waited for the peer"


@pytest.mark.extended
async def test_a_stopping_node_neither_dials_nor_accepts(head, member):
    await until(lambda: head.driver.peers.by_number and member.driver.peers.by_number)
    await head.driver.leave()
    await until(lambda: not member.driver.peers.by_number)
    async with asyncio.timeout(PATIENCE_S):
        await member.driver.handshaker.dial(head.config.node.listen)  # returns when the connection has ended
    assert not head.driver.peers.by_number
    assert not member.driver.peers.by_number


async def test_work_that_is_spawned_as_the_daemon_stops_is_closed(head):
    """An open coroutine would be reported as never awaited, whenever the garbage collector finds it."""
    work, before = asyncio.sleep(PATIENCE_S), asyncio.all_tasks()
    head.driver._spawn(work)
    (task,) = asyncio.all_tasks() - before
    task.cancel()
    await asyncio.wait([task])
    assert inspect.getcoroutinestate(work) == inspect.CORO_CLOSED
