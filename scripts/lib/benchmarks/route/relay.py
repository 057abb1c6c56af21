"""Add a round trip to connections on loopback, with no limit on the rate or on the bytes under way.

    python -m benchmarks.route.relay SECONDS PORT:TARGET...

Connecting takes no time. A port without a target is an HTTP proxy, for `node.proxy`.
"""

from __future__ import annotations

import asyncio
import contextlib
import sys
from collections import deque
from functools import partial
from typing import Final

import uvloop

_READ_BYTES: Final = 1 << 22


async def _pump(delay_s: float, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    loop, under_way = asyncio.get_running_loop(), deque[bytes]()  # timers that are due together fire in any order

    def deliver() -> None:
        if not writer.is_closing():
            writer.write(under_way.popleft())

    with contextlib.suppress(OSError):
        while data := await reader.read(_READ_BYTES):
            under_way.append(data)
            loop.call_later(delay_s, deliver)
    await asyncio.sleep(delay_s + 0.002)
    writer.close()


async def _carry(delay_s: float, target: str, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    with contextlib.closing(writer), contextlib.suppress(OSError, asyncio.IncompleteReadError):
        if not target:
            target = (await reader.readuntil(b"\r\n\r\n")).split()[1].rpartition(b":")[2].decode()
            writer.write(b"HTTP/1.1 200 OK\r\n\r\n")
        back, onward = await asyncio.open_connection("127.0.0.1", int(target), limit=_READ_BYTES)
        await asyncio.gather(_pump(delay_s, reader, onward), _pump(delay_s, back, writer))


async def _serve(round_trip_s: float, routes: list[str]) -> None:
    servers = []
    for port, target in (each.split(":") for each in routes):
        carry = partial(_carry, round_trip_s / 2, target)
        servers.append(await asyncio.start_server(carry, "127.0.0.1", int(port), limit=_READ_BYTES, backlog=4096))
    print("ready", flush=True)
    await servers[0].serve_forever()


if __name__ == "__main__":
    uvloop.run(_serve(float(sys.argv[1]), sys.argv[2:]))
