"""A server that is cancelled while it starts leaves nothing behind in the event loop."""

import asyncio
from functools import partial

import pytest
from aiohttp import web

from patchswarm.daemon.node.api import server
from patchswarm.daemon.runtime.delivery import serve_http


@pytest.mark.parametrize("turns", range(1, 5))
@pytest.mark.parametrize("kind", ["local", "gateway"])
async def test_the_next_listener_with_the_same_descriptor_is_answered(root, kind, turns):
    async def serve():
        async with server.serving_unix(root / "socket", 0o600, start):
            await asyncio.Event().wait()

    def gateway(listener):
        return serve_http(web.Application(), [listener], None, asyncio.Event().wait)

    async with server._running(web.Application()) as runner:
        start = gateway if kind == "gateway" else partial(server._site, runner)
        first = asyncio.create_task(serve())
        for _ in range(turns):
            await asyncio.sleep(0)
        first.cancel()
        await asyncio.wait([first])
        async with server.serving_unix(root / "socket", 0o600, start):
            reader, writer = await asyncio.open_unix_connection(root / "socket")
            writer.write(b"GET / HTTP/1.0\r\n\r\n")
            assert b" 404 " in await reader.read()
            writer.close()
            await writer.wait_closed()
