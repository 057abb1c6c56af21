"""Blocks are compressed for peers that understand it, while the link is the bottleneck."""

import asyncio

import numpy as np
import pytest
import zstandard
from daemon.single import head_of, member_of, short_path
from support.timing import until

from patchswarm.daemon.config.schema import Limits
from patchswarm.daemon.node.net import block_uploader
from patchswarm.daemon.node.net.data.block_compression import compress_block, decompress_block
from patchswarm.protocol.ids import digest
from patchswarm.protocol.wire.layout import BLOCK_BYTES
from patchswarm.protocol.wire.manifest import REVISION

RANDOM = np.random.default_rng(0)
BF16 = (0.02 * RANDOM.standard_normal(BLOCK_BYTES // 2, np.float32)).view(np.uint16)[1::2].tobytes()
NOISE = RANDOM.bytes(50_000)


@pytest.mark.parametrize("block", [BF16, BF16[:-1], BF16[1:-1]], ids=["whole", "odd size", "odd start"])
def test_weights_shrink_by_a_third_and_come_back(block):
    frame = compress_block(block)
    assert len(frame) < 0.7 * len(block)
    assert decompress_block(frame) == block


@pytest.mark.parametrize("block", [NOISE, b"x"], ids=["noise", "one byte"])
def test_a_block_that_does_not_shrink_stays_as_it_is(block):
    assert compress_block(block) is block


def test_only_a_whole_frame_of_at_most_one_block_is_decompressed():
    too_large, no_size = zstandard.compress(bytes(BLOCK_BYTES + 1)), zstandard.ZstdCompressor(write_content_size=False)
    for frame in b"x", NOISE, compress_block(BF16)[:-1], too_large, no_size.compress(NOISE), zstandard.compress(b""):
        assert decompress_block(frame) is None


@pytest.mark.parametrize("case", ["data connection", "TLS", "older peer", "same machine", "wrong block"])
async def test_blocks_arrive_whole(monkeypatch, case):
    blocks = [BF16[:1_000_000], NOISE, compress_block(BF16[:100_000])]  # a file may itself be such a frame

    async def read(_manifest, block, *, run, **_):
        return await run(lambda _: bytes(100_000) if case == "wrong block" else blocks[block])

    monkeypatch.setattr(block_uploader, "is_worthwhile", lambda *_, **__: True)
    if case != "same machine":
        monkeypatch.setattr(block_uploader, "is_loopback", lambda _: False)
    if case == "older peer":
        monkeypatch.setattr(block_uploader, "TRADING_REVISION", REVISION + 1)
    with short_path() as root:
        async with head_of(root) as head, member_of(head, root) as host:
            serving, asking, sizes = head.driver.peers, host.driver.peers, []
            serving.blocks.uploader.read, asking.blocks.count_received = read, lambda _, size: sizes.append(size)
            if case == "TLS":
                serving.chunk_io.set_limits(Limits(upload=block_uploader._WHOLE_BLOCK_RATE - 1))
            await until(lambda: serving.data_connections() and asking.data_connections())
            await until(lambda: all(peer.record for node in (head, host) for peer in node.driver.view.connected()))
            got = await asyncio.wait_for(asking.blocks.fetch(bytes(32), range(3), b"".join(map(digest, blocks))), 60)
    assert got == ({} if case == "wrong block" else dict(enumerate(blocks)))
    assert (max(sizes) < 700_000) is (case not in ("older peer", "same machine"))
