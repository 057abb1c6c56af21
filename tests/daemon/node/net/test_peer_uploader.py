"""What a broken data connection tells the peer to request again."""

import asyncio
from types import SimpleNamespace

import pytest

from patchswarm.daemon.node.net.data.stats import Meter
from patchswarm.daemon.node.net.data.uploader import MAX_SERVING, PeerUploader


@pytest.mark.parametrize(("size", "count", "rejected"), [(4 << 20, 9, 5), (100, MAX_SERVING + 50, MAX_SERVING)])
async def test_only_chunks_that_may_be_in_flight_are_remembered(size, count, rejected):
    messages, requests, gone = [], iter(range(count)), asyncio.Event()

    def nothing(*_):
        pass

    async def chunk(*_):
        return SimpleNamespace(size=size, close=nothing)

    async def ready():
        if (request := next(requests, None)) is None:
            gone.set()
        else:
            uploader.serve(request, b"name", secure=False)

    connection = SimpleNamespace(gone=gone, ready=ready, send=chunk)
    source = SimpleNamespace(open=chunk, gives_way=nothing, chunk_left=nothing, count_sent=nothing)
    uploader = PeerUploader(source, SimpleNamespace(lanes=[connection], upload=Meter(), send=messages.append))
    await uploader.run_connection(connection)
    assert [each.request for each in messages] == list(range(count - rejected, count))
