"""Which of a far host's tunnels a request takes."""

import asyncio
import contextlib

import pytest
from daemon.node.tunnel.links import linked

from patchswarm.daemon.node.tunnel.group import TunnelGroup


@pytest.mark.virtual_clock
async def test_small_requests_share_the_first_tunnel_unless_it_has_just_brought_a_large_response():
    async with contextlib.AsyncExitStack() as stack:
        links = [await stack.enter_async_context(linked()) for _ in range(3)]
        group = TunnelGroup(links[0].router)
        group._tunnels += [each.router for each in links[1:]]

        async def ask(size_bytes, times):
            """Return how many of these requests each tunnel brings."""
            before = [each.requests.qsize() for each in links]
            for _ in range(times):
                _, client_out = await links[0].dial()
                client_out.write(bytes(size_bytes))
                await asyncio.sleep(0.1)
            return [each.requests.qsize() - was for each, was in zip(links, before, strict=True)]

        assert await ask(100_000, 4) == [0, 2, 2]
        assert await ask(100, 4) == [4, 0, 0]
        (await links[0].requests.get())[1].write(bytes(100_000))
        await asyncio.sleep(1)
        assert await ask(100, 4) == [0, 2, 2]
        await asyncio.sleep(30)
        assert await ask(100, 1) == [1, 0, 0]
        links[1].host.set_draining(True)
        links[2].host.close("reset")
        await asyncio.sleep(1)
        assert await ask(100_000, 1) == [1, 0, 0]
