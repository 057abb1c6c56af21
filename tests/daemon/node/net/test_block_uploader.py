"""Block uploads: a peer that stops reading blocks no other peer, and is disconnected. Memory stays bounded."""

import asyncio
from types import SimpleNamespace

import pytest
from support.timing import MS, until

from patchswarm.daemon.config.schema import Limits
from patchswarm.daemon.node.net.block_uploader import SENT_AT_ONCE, SENT_EACH, BlockUploader
from patchswarm.daemon.node.net.data.chunk_io import ChunkIo
from patchswarm.daemon.node.net.data.priority import TrafficPriority
from patchswarm.daemon.node.net.data.sealed_blocks import open_block
from patchswarm.daemon.node.net.data.stats import Meter
from patchswarm.daemon.node.net.data.uploader import TLS_FALLBACK_S, PeerUploader
from patchswarm.protocol.swarm.effects import ServeBlock
from patchswarm.protocol.wire.layout import BLOCK_BYTES
from patchswarm.protocol.wire.messages import PIECE_BYTES

BLOCK = bytes(3 * PIECE_BYTES)
KEY = bytes(range(32))


class Lane:
    """A data connection that takes a frame for each release of `room`."""

    has_more, began_at_s = False, 0.0

    def __init__(self):
        self.got, self.room, self.is_open = [], asyncio.Semaphore(0), True

    async def send_bytes(self, _name, body, *_):
        self.got.append(bytes(open_block(KEY, body)))
        await self.room.acquire()
        return self.is_open


class Taker:
    """A peer as the driver sees it."""

    remote = "127.0.0.1", 7340

    def __init__(self, number, *, takes=True, lanes=0, is_new=False):
        self.number, self.takes, self.lanes = number, takes, [Lane() for _ in range(lanes)]
        self.got, self.is_closed = [], False
        self.upload, self.uploader = Meter(), PeerUploader(None, self)
        self.uploader._began_s -= 0 if is_new else TLS_FALLBACK_S

    def send(self, message):
        self.got.append(message)

    async def drained(self, patience_s):
        if not self.takes:
            await asyncio.wait_for(asyncio.Event().wait(), patience_s)

    def close(self):
        self.is_closed = True


@pytest.fixture
async def driver():
    served, left, reads, tasks = [], [], [], []

    async def throttle_upload(size):
        left.append(size)

    async def read(_manifest, block, *, run, **_):
        reads.append(block)
        return await run(lambda _: BLOCK) if block >= 0 else 1 / 0

    chunk_io = ChunkIo(None, Limits(), 4 * 32 * BLOCK_BYTES, list)
    chunk_io.throttle_upload, chunk_io.block_threads.count = throttle_upload, 2
    driver = BlockUploader(SimpleNamespace(blocks=SimpleNamespace(served=served.append)), chunk_io, TrafficPriority())
    driver.read, driver.spawn = read, lambda work: tasks.append(asyncio.create_task(work))
    driver.served, driver.left, driver.reads = served, left, reads
    yield driver
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)
    chunk_io.close()


def ask(driver, peer, blocks):
    for number in blocks:
        driver.serve(peer, ServeBlock(peer.number, number, bytes(32), number, key=KEY))


async def test_a_peer_that_stops_reading_blocks_no_other_peer(driver):
    deaf, honest = Taker(1, takes=False), Taker(2)
    ask(driver, deaf, range(2 * SENT_AT_ONCE))
    ask(driver, honest, range(3))
    await until(lambda: len(honest.got) == 9 and len(deaf.got) == SENT_EACH)


async def test_stalled_peers_with_many_connections_leave_room_within_the_memory_limit(driver):
    for number in range(4):
        ask(driver, Taker(number, lanes=16), range(64))
    await until(lambda: len(driver.reads) == 16 + 8 + 4 + 2)
    ask(driver, honest := Taker(9), range(3))
    await until(lambda: len(honest.got) == 9)
    assert len(driver.reads) == 30 + 3


async def test_each_connection_takes_one_block_at_a_time_and_a_backlog_asks_for_more(driver):
    ask(driver, peer := Taker(1, lanes=2), range(8))
    await until(lambda: peer.uploader.has_backlog)
    assert [lane.got for lane in peer.lanes] == [[BLOCK], [BLOCK]]
    assert driver.served == [1, 1], "the peer may ask for more as soon as it has a block"
    peer.lanes.append(Lane())
    peer.lanes[0].room.release()
    await until(lambda: [len(lane.got) for lane in peer.lanes] == [2, 1, 1])
    for lane in 8 * peer.lanes:
        lane.room.release()
    await until(lambda: not driver.is_busy)
    assert (sum(len(lane.got) for lane in peer.lanes), len(driver.served), peer.got) == (8, 8, [])


async def test_blocks_go_over_tls_when_the_last_connection_closes(driver):
    ask(driver, peer := Taker(1, lanes=1), range(5))
    await until(lambda: peer.uploader.has_backlog)
    lane = peer.lanes.pop()
    lane.is_open = False
    lane.room.release()
    await until(lambda: not driver.is_busy)
    assert (b"".join(piece.data for piece in peer.got), len(driver.served)) == (5 * BLOCK, 5)


@pytest.mark.virtual_clock
async def test_the_first_blocks_wait_for_a_data_connection_that_is_opening(driver):
    ask(driver, peer := Taker(1, is_new=True), [0])
    await asyncio.sleep(20 * MS)
    peer.lanes.append(Lane())
    peer.uploader._has_connected.set()
    await until(lambda: peer.got or peer.lanes[0].got)
    assert not peer.got


async def test_a_read_that_fails_does_not_hold_up_the_requests_behind_it(driver):
    ask(driver, peer := Taker(1), [-1, -2, -3, 0])
    await until(lambda: not driver.is_busy)
    assert (len(peer.got), len(driver.served)) == (3, 4)


async def test_no_block_is_read_for_a_peer_that_is_gone(driver):
    ask(driver, peer := Taker(1, lanes=1), range(5))
    peer.close()
    await until(lambda: not driver.is_busy)
    assert driver.reads == []


@pytest.mark.extended
@pytest.mark.virtual_clock
async def test_a_peer_that_stops_reading_is_disconnected(driver):
    await driver.send(deaf := Taker(1, takes=False), 0, bytes(32), 0)
    assert deaf.is_closed
    assert driver.served == [1]


async def test_every_piece_counts_against_the_upload_limit(driver):
    for block in range(2):
        await driver.send(Taker(1), block, bytes(32), block)
    assert driver.left == 6 * [PIECE_BYTES]


@pytest.mark.virtual_clock
async def test_blocks_are_compressed_while_sending_takes_far_longer_than_preparing(driver):
    async def read(_manifest, _block, *, run, **_):
        await asyncio.sleep(0.01)
        return await run(lambda _: BLOCK)

    peer, compressed = Taker(1, lanes=1), []
    peer.remote, driver.read = ("192.0.2.1", 7340), read
    driver._swarm.peers = {1: SimpleNamespace(speaks=lambda _: True)}
    for sent_s in 0.1, 0.02, 0.1, 0.3, 0.1, 0.1:
        asyncio.get_running_loop().call_later(0.01 + sent_s, peer.lanes[0].room.release)
        await driver.send(peer, 0, bytes(32), 0, key=KEY)
        compressed.append(peer.lanes[0].got[-1] != BLOCK)
    assert compressed == [True, True, False, False, True, True]
