"""Block uploads: a peer that stops reading blocks no other peer, and is disconnected."""

import asyncio
from types import SimpleNamespace

import pytest
from support.timing import PATIENCE_S

from patchswarm.daemon.node.net.block_uploader import SENT_AT_ONCE, SENT_EACH, BlockUploader
from patchswarm.daemon.node.net.data.priority import TrafficPriority
from patchswarm.protocol.wire.messages import PIECE_BYTES

BLOCK = bytes(3 * PIECE_BYTES)


class Taker:
    """A peer as the driver sees it."""

    def __init__(self, number, *, takes=True):
        self.number, self.takes = number, takes
        self.got, self.is_closed, self.lanes = [], False, []

    def send(self, message):
        self.got.append(message)

    async def drained(self):
        if not self.takes:
            await asyncio.Event().wait()

    def close(self):
        self.is_closed = True


@pytest.fixture
def driver():
    served, left = [], []

    async def throttle_upload(size):
        left.append(size)

    core = SimpleNamespace(blocks=SimpleNamespace(served=served.append))
    driver = BlockUploader(core, SimpleNamespace(throttle_upload=throttle_upload, upload_bytes=0), TrafficPriority())

    async def read(_manifest, _block, **_):
        return BLOCK

    driver.read = read
    driver.served, driver.left = served, left
    return driver


async def send_all(driver, peer, count):
    await asyncio.gather(*(driver.send(peer, number, bytes(32), number) for number in range(count)))


async def test_a_peer_that_stops_reading_blocks_no_other_peer(driver):
    deaf, honest = Taker(1, takes=False), Taker(2)
    holding = asyncio.create_task(send_all(driver, deaf, 2 * SENT_AT_ONCE))
    await asyncio.sleep(0)
    async with asyncio.timeout(PATIENCE_S):
        await send_all(driver, honest, 3)
    assert len(honest.got) == 9
    assert len(deaf.got) == SENT_EACH
    holding.cancel()


@pytest.mark.extended
@pytest.mark.virtual_clock
async def test_a_peer_that_stops_reading_is_disconnected(driver):
    deaf = Taker(1, takes=False)
    await send_all(driver, deaf, 1)
    assert deaf.is_closed
    assert driver.served == [1]


async def test_every_piece_counts_against_the_upload_limit(driver):
    await send_all(driver, Taker(1), 2)
    assert driver.left == 6 * [PIECE_BYTES]
