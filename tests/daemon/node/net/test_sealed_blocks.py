"""Within a site, blocks travel encrypted on data connections, and fall back to TLS where those fail."""

import asyncio
import contextlib
from types import SimpleNamespace

import numpy as np
import pytest
from daemon.single import head_of, member_of, short_path
from support.timing import MS, PATIENCE_S, until

from patchswarm.daemon.config.schema import Limits
from patchswarm.daemon.node.net import block_transfer, block_uploader
from patchswarm.daemon.node.net.block_uploader import _seal
from patchswarm.daemon.node.net.connection_pool import ConnectionPool
from patchswarm.daemon.node.net.data.data_connection import DataConnection
from patchswarm.daemon.node.net.data.sealed_blocks import BlockKeys, frame_name, open_block
from patchswarm.daemon.node.net.data.uploader import PeerUploader
from patchswarm.protocol.ids import digest
from patchswarm.protocol.wire.layout import BLOCK_BYTES

BLOCKS = [np.random.default_rng(size).bytes(size) for size in (BLOCK_BYTES, 1, 100_000, 5_000, 70_000, 3)]
DIGESTS = b"".join(map(digest, BLOCKS))


@pytest.mark.parametrize("case", ["same site", "other site", "low limit", "altered", "cut"])
async def test_every_block_arrives_by_the_way_that_suits(monkeypatch, case):
    frames, send = [], DataConnection.send_bytes

    async def read(_manifest, block, **_):
        return BLOCKS[block]

    async def send_bytes(self, name, body, *rest):
        frames.append(bytes(body))
        if case == "cut":
            self.close()
            return True  # as if the kernel had taken it before the connection broke
        body[0] ^= case == "altered"
        return await send(self, name, body, *rest)

    monkeypatch.setattr(DataConnection, "send_bytes", send_bytes)
    with short_path() as root:
        async with head_of(root) as head, member_of(head, root, site=site_for(head, case)) as host:
            serving, asking = head.driver.peers, host.driver.peers
            serving.blocks.uploader.read = read
            if case == "low limit":
                serving.chunk_io.set_limits(Limits(upload=block_uploader._WHOLE_BLOCK_RATE - 1))
            await until(lambda: serving.data_connections() and asking.data_connections())
            async with asyncio.timeout(20_000 * MS):  # far less than a request's own timeout
                assert await asking.blocks.fetch(bytes(32), range(len(BLOCKS)), DIGESTS) == dict(enumerate(BLOCKS))
    assert bool(frames) is (case != "low limit")
    assert not any(block[:64] in frame for frame in frames for block in BLOCKS if len(block) > 64)
    if case == "same site":
        assert sorted(map(len, frames)) == sorted(len(block) + 16 for block in BLOCKS)


@contextlib.asynccontextmanager
async def fetching(read):
    """Yield the block driver of a host whose only peer answers with `read`, and the sizes of the batches it checks."""
    with short_path() as root:
        async with head_of(root) as head, member_of(head, root, site=head.config.node.site) as host:
            head.driver.peers.blocks.uploader.read, blocks, sizes = read, host.driver.peers.blocks, []
            check = blocks._check_batch
            blocks._check_batch = lambda job: sizes.append(len(job.batch)) or check(job)
            await until(lambda: head.driver.peers.data_connections() and host.driver.peers.data_connections())
            async with asyncio.timeout(PATIENCE_S):
                yield blocks, sizes


@pytest.mark.parametrize("wrong", [None, 1, 2])
async def test_blocks_are_checked_in_batches_each_for_itself_and_the_last_does_not_wait(monkeypatch, wrong):
    async def read(_manifest, block, **_):
        return b"wrong" if block == wrong else BLOCKS[block]

    monkeypatch.setattr(block_transfer, "BATCH_S", 2 * PATIENCE_S)
    async with fetching(read) as (blocks, sizes):
        got = await blocks.fetch(bytes(32), [1, 2, 3], DIGESTS)
    assert (got, sizes) == ({number: BLOCKS[number] for number in (1, 2, 3) if number != wrong}, [2, 1])


async def test_a_block_is_stored_although_those_behind_it_are_late():
    async def read(_manifest, block, **_):
        if block != 1:
            await is_stored.wait()
        return BLOCKS[block]

    is_stored, loop = asyncio.Event(), asyncio.get_running_loop()
    async with fetching(read) as (blocks, sizes):
        await blocks.fetch_into(bytes(32), [1, 2, 3], DIGESTS, lambda *_: loop.call_soon_threadsafe(is_stored.set))
    assert (sizes[0], sum(sizes)) == (1, 3)


async def test_a_block_that_is_arriving_is_not_requested_again_when_another_connection_closes():
    async def read(*_, **__):
        await asyncio.Event().wait()

    async with fetching(read) as (blocks, _):
        task = asyncio.create_task(blocks.fetch(bytes(32), [1, 2], DIGESTS))
        await until(lambda: blocks._suppliers)
        ((number, supplier),) = blocks._suppliers.items()
        (name, arriving), (_, other) = supplier.keys._awaited.items()
        blocks.connection_lost(number, [SimpleNamespace(incoming=(name, 1))])
        still_open = [bool(blocks._swarm.blocks.pending_block(number, each.request)) for each in (arriving, other)]
        task.cancel()
        await asyncio.wait([task])
    assert still_open == [True, False]


def site_for(head, case):
    return "elsewhere" if case == "other site" else head.config.node.site


def test_only_one_frame_of_a_block_s_size_is_accepted_for_a_request():
    keys = BlockKeys()
    name = frame_name(keys.issue(7))
    assert [keys.expects(name, size) for size in (16, 17, BLOCK_BYTES + 16, BLOCK_BYTES + 17)] == [0, 1, 1, 0]
    assert not keys.expects(bytes(32), 100)
    assert keys.take(name).request == 7
    assert not keys.expects(name, 100)


def test_keys_of_unanswered_requests_do_not_pile_up():
    keys = BlockKeys()
    for request in range(1000):
        keys.issue(request)
    keys.forget(999)
    assert keys.requests() == list(range(744, 999))


def test_sealing_and_opening_leave_their_input_unchanged():
    """cryptography 51 refuses to work in place."""

    def read(buffer):
        buffer[:7] = b"weights"
        return buffer[:7]

    key, plain = bytes(range(32)), memoryview(bytearray(64))
    sealed = _seal(key, read, plain, memoryview(bytearray(64))).body
    sent = bytes(sealed)
    assert (open_block(key, sealed), sealed, plain[:7]) == (b"weights", sent, b"weights")
    assert open_block(bytes(32), sealed) is None


async def test_no_block_is_lost_on_a_data_connection_that_only_its_dialer_takes_for_open(monkeypatch):
    async def accept(_pool, connection, _preamble):  # a firewall that completes the handshake and passes only TLS
        swallowed.enter_context(connection)

    async def read(_manifest, block, **_):
        return BLOCKS[block]

    monkeypatch.setattr(ConnectionPool, "accept", accept)
    monkeypatch.setattr(PeerUploader, "_opening_s", lambda _: 1.0)
    with contextlib.ExitStack() as swallowed, short_path() as root:
        async with head_of(root) as head, member_of(head, root, site=head.config.node.site) as host:
            host.driver.peers.blocks.uploader.read = read
            await until(lambda: host.driver.peers.data_connections() and head.driver.view.connected())
            async with asyncio.timeout(20_000 * MS):
                assert await head.driver.peers.blocks.fetch(bytes(32), [3], DIGESTS) == {3: BLOCKS[3]}
