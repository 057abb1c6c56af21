"""Send short requests and agent turns. As a program, it floods a port with short requests.

python -m benchmarks.route.client PORT
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import math
import sys
import time
from collections.abc import AsyncIterator, Iterable
from typing import Final

import uvloop
from aiohttp import ClientSession, ClientTimeout, TCPConnector

from .engine import PROMPT_TOKENS, TURNS, request_body

_BESIDE_S: Final = 0.05
_FLOOD: Final = 512


class Client:
    """Keeps its connections open. `size_bytes` counts the bodies in both directions."""

    def __init__(self, session: ClientSession) -> None:
        self.size_bytes = 0
        self.gateways: set[str] = set()
        self._session, self._short = session, request_body(20)
        self._turns = itertools.cycle([request_body(PROMPT_TOKENS, seed) for seed in range(TURNS)])

    async def short(self) -> float:
        """Send a short request, and return its seconds."""
        return await self._post(self._short)

    async def turn(self) -> float:
        """Send a turn, and return its seconds."""
        return await self._post(next(self._turns))

    async def shorts(self, count: Iterable[object], at_once: int) -> None:
        """Send a short request for each item of `count`."""
        left = iter(count)

        async def send() -> None:
            for _ in left:
                await self.short()

        await asyncio.gather(*(send() for _ in range(at_once)))

    async def burst(self, turns: int, limit_s: float = math.inf) -> tuple[float, float]:
        """Send turns at once, and a short request every 50 ms. Return the turns' MB/s, and the worst short one's s.

        The turns that are still running after `limit_s` are abandoned.
        """
        before_bytes, start_s, beside = self.size_bytes, time.monotonic(), []
        async with asyncio.TaskGroup() as tasks:
            running = {tasks.create_task(self.turn()) for _ in range(turns)}
            while running and time.monotonic() < start_s + limit_s:
                beside.append(tasks.create_task(self.short()))
                _, running = await asyncio.wait(running, timeout=_BESIDE_S)
            rate = (self.size_bytes - before_bytes) / (time.monotonic() - start_s) / 1e6
            for each in running:
                each.cancel()
        return rate, max(each.result() for each in beside)

    async def _post(self, body: bytes) -> float:
        start_s = time.monotonic()
        async with self._session.post("/generate", data=body, headers={"Content-Type": "application/json"}) as response:
            self.gateways.add(response.headers.get("X-Patchswarm-Gateway", ""))
            async for data in response.content.iter_any():
                self.size_bytes += len(data)
        self.size_bytes += len(body)
        return time.monotonic() - start_s


@contextlib.asynccontextmanager
async def connected(port: int) -> AsyncIterator[Client]:
    """Yield a client. Any status other than success raises aiohttp's error."""
    async with ClientSession(
        f"http://127.0.0.1:{port}",
        connector=TCPConnector(limit=0, keepalive_timeout=120),
        timeout=ClientTimeout(600),
        raise_for_status=True,
        read_bufsize=1 << 22,
    ) as session:
        yield Client(session)


async def _flood(port: int) -> None:
    async with connected(port) as client:
        await client.shorts(range(_FLOOD), _FLOOD)
        print("ready", flush=True)
        await client.shorts(itertools.count(), _FLOOD)


if __name__ == "__main__":
    uvloop.run(_flood(int(sys.argv[1])))
