"""A reader of parts of blocks cannot keep one of the few upload slots for long."""

import asyncio
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest

from patchswarm.daemon.node.net.block_uploader import SENT_AT_ONCE
from patchswarm.daemon.node.net.data.priority import TrafficPriority
from patchswarm.daemon.node.net.range_transfer import BlockPart, RangeTransfer
from patchswarm.protocol.swarm.block_transfer import SERVED_PER_PEER, SERVED_PER_TRADER, SILENCE_S
from patchswarm.protocol.wire.messages import PIECE_BYTES, RangePiece, RangeRequest


@pytest.mark.virtual_clock
@pytest.mark.parametrize(
    ("readers", "is_old", "pieces"), [(SENT_AT_ONCE - 1, False, 10), (SENT_AT_ONCE, False, 4), (SENT_AT_ONCE, True, 8)]
)
async def test_a_slow_answer_ends_early_only_if_all_slots_are_taken(readers, is_old, pieces):
    async def fill(part):
        part.add([(0, bytes(10 * PIECE_BYTES))])

    peers = {number: Mock(number=number, drained=lambda _: asyncio.sleep(SILENCE_S / 7.5)) for number in range(readers)}
    answers = []
    ranges = RangeTransfer(peers, SimpleNamespace(throttle_upload=AsyncMock()), TrafficPriority(), answers.append)
    ranges.fill, ranges.most_served = fill, lambda _: SERVED_PER_PEER if is_old else SERVED_PER_TRADER
    for peer in peers.values():
        ranges.serve(peer, RangeRequest(0, bytes(32), 0, ((0, 10 * PIECE_BYTES),)))
    await asyncio.gather(*answers)
    assert min(peer.send.call_count for peer in peers.values()) == pieces + 1  # an empty piece ends the answer
    assert not any(peer.close.called for peer in peers.values())


@pytest.mark.virtual_clock
@pytest.mark.parametrize(("answer_s", "got"), [(SILENCE_S / 2, 300), (0.1, 100)], ids=["cut short", "all that it has"])
async def test_the_rest_of_a_slow_answer_is_requested_again(answer_s, got):
    def send(request):
        for piece in RangePiece(request.request, request.ranges[0][0], bytes(100)), RangePiece(request.request):
            asyncio.get_running_loop().call_later(answer_s + (not piece.data) / 100, ranges.take, 1, piece)

    chunk_io = SimpleNamespace(upload_bytes=1 << 30, book_download=lambda _: 0)
    ranges = RangeTransfer({1: SimpleNamespace(send=send)}, chunk_io, TrafficPriority(), None)
    await ranges.gather(part := BlockPart(bytes(32), 0, [(0, 300)]), [1])
    assert sum(len(data) for _, data in part.pieces()) == got
