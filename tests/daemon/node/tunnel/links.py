"""Two ends of a tunnel on loopback, with a plain TCP server in place of the gateway."""

import asyncio
import contextlib
from collections import deque
from functools import partial
from types import SimpleNamespace

from patchswarm.daemon.node.tunnel.multiplexer import Tunnel
from patchswarm.daemon.node.tunnel.stream import Resources
from patchswarm.daemon.node.tunnel.windows import Budget


def delay(writer, delay_s, wire):
    """Let each write take this long to arrive, and append it to `wire`."""
    write, waiting = writer.write, deque()

    def arrive():
        data = waiting.popleft()
        if not writer.is_closing():
            write(data)

    def later(data):
        wire.extend(data)
        waiting.append(data)
        asyncio.get_running_loop().call_later(delay_s, arrive)

    writer.write = later


@contextlib.asynccontextmanager
async def linked(*, round_trip_s=None, limit_bytes=2**29, congestion="auto", budget=None, **options):
    async with contextlib.AsyncExitStack() as stack:

        def closing(streams):
            stack.callback(lambda: streams[1].transport.abort())  # noqa: PLW0108 -- a dropped writer would close
            return streams

        async def listen():
            accepted = asyncio.Queue()
            server = await asyncio.start_server(lambda *s: accepted.put_nowait(closing(s)), "127.0.0.1", backlog=512)
            stack.callback(server.close)
            return server.sockets[0].getsockname(), accepted

        (gateway, requests), (peer, dialed) = await listen(), await listen()
        host_streams, router_streams = closing(await asyncio.open_connection(*peer)), await dialed.get()
        wire, gateways = bytearray(), {"known": gateway, "dead": ("127.0.0.1", 0)}
        budget = budget or Budget(limit_bytes)
        if round_trip_s is not None:
            for _, writer in host_streams, router_streams:
                delay(writer, round_trip_s / 2, wire)
        host = Tunnel(host_streams, Resources(Budget(limit_bytes), congestion), gateways.get, **options)
        router = Tunnel(router_streams, Resources(budget, congestion), **options)
        runs = [asyncio.create_task(each.run()) for each in (host, router)]
        stack.push_async_callback(asyncio.gather, *runs)
        stack.callback(host.close, "done")

        async def dial(name="known"):
            server = await asyncio.get_running_loop().create_server(partial(router.protocol, name), "127.0.0.1")
            stack.callback(server.close)
            return closing(await asyncio.open_connection(*server.sockets[0].getsockname()))

        async def connect():
            client = await dial()
            client[1].write(b"?")  # a stream begins with its first byte
            gateway = await requests.get()
            assert await gateway[0].readexactly(1) == b"?"
            return client, gateway

        ends = {"host": host, "router": router, "runs": runs, "raw": host_streams[1]}
        yield SimpleNamespace(**ends, dial=dial, connect=connect, requests=requests, wire=wire, budget=budget)
