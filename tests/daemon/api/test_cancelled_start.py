"""A server that is cancelled while it starts leaves nothing behind in the event loop."""

import asyncio

import pytest
from aiohttp import web

from patchswarm.daemon.api import server


@pytest.mark.parametrize("turns", range(1, 5))
async def test_the_next_listener_with_the_same_descriptor_is_answered(root, turns):
    async def serve():
        with server.listen_unix(root / "socket", 0o600) as listener:
            async with server._site(runner, listener):
                await asyncio.Event().wait()

    async with server._running(web.Application()) as runner:
        first = asyncio.create_task(serve())
        for _ in range(turns):
            await asyncio.sleep(0)
        first.cancel()
        await asyncio.wait([first])
        async with server._site(runner, server.listen_unix(root / "socket", 0o600)):
            reader, writer = await asyncio.open_unix_connection(root / "socket")
            writer.write(b"GET / HTTP/1.0\r\n\r\n")
            assert b" 404 " in await reader.read()
            writer.close()
            await writer.wait_closed()
