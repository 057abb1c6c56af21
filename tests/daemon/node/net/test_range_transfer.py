"""A reader of parts of blocks cannot keep one of the few upload slots for long."""

import asyncio
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest

from patchswarm.daemon.node.net.data.priority import TrafficPriority
from patchswarm.daemon.node.net.range_transfer import RangeTransfer
from patchswarm.protocol.swarm.block_transfer import SILENCE_S
from patchswarm.protocol.wire.messages import PIECE_BYTES, RangeRequest


@pytest.mark.virtual_clock
@pytest.mark.parametrize(("piece_s", "is_closed"), [(SILENCE_S / 20, False), (SILENCE_S / 7, True)])
async def test_a_reader_that_trickles_is_disconnected(piece_s, is_closed):
    async def fill(part):
        part.add([(0, bytes(10 * PIECE_BYTES))])

    peer, answers = Mock(number=1, drained=lambda _: asyncio.sleep(piece_s)), []
    ranges = RangeTransfer({1: peer}, SimpleNamespace(throttle_upload=AsyncMock()), TrafficPriority(), answers.append)
    ranges.fill = fill
    ranges.serve(peer, RangeRequest(0, bytes(32), 0, ((0, 10 * PIECE_BYTES),)))
    await answers[0]
    assert peer.close.called is is_closed
    assert (peer.send.call_count == 11) is not is_closed
