"""Read streams of the token engine's timestamped tokens, and measure how old they are on arrival."""

from __future__ import annotations

import asyncio
import json
import re
import time
from dataclasses import dataclass
from typing import cast

import numpy as np

from .fleet import Figures, Meter

RAMP_S = 1.0
"""Streams begin one after the other; tokens count from a little later on, when all of them run."""
_MADE = re.compile(rb'"made_ns":(\d+)')


@dataclass(frozen=True)
class Load:
    """Concurrent streams, the tokens per second of each, and how long they are measured."""

    streams: int
    rate: float
    seconds: float

    @property
    def tokens(self) -> int:
        """Tokens per stream: enough for the first to run until the last has had its time."""
        return max(2, round(self.rate * (1.5 * RAMP_S + self.seconds)))


class Reader(asyncio.Protocol):
    """One stream's client: notes how old each token is when it comes in."""

    def __init__(self, request: bytes, tokens: list[tuple[int, int]]) -> None:
        self._request = request
        self._tokens = tokens
        self.ended = asyncio.get_running_loop().create_future()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Ask."""
        self._transport = cast("asyncio.Transport", transport)  # uvloop's own, which is none by name
        self._transport.write(self._request)

    def data_received(self, data: bytes) -> None:
        """Note when the tokens in it were made, and when they came."""
        now_ns = time.monotonic_ns()
        self._tokens += [(int(made), now_ns) for made in _MADE.findall(data)]
        if b"[DONE]" in data:
            self._transport.close()

    def connection_lost(self, exc: Exception | None) -> None:
        """Tell that it has ended."""
        if not self.ended.done():
            self.ended.set_result(exc)


@dataclass(frozen=True)
class Round:
    """The median age of a round's tokens, and the CPU seconds per token."""

    p50_ms: float
    cpu_s: Figures


async def round_of(port: int, meter: Meter, load: Load) -> Round:
    """Stream one round through `port`."""
    body = json.dumps(
        {
            "model": "m",
            "prompt": "x",
            "stream": True,
            "max_tokens": load.tokens,
            "weight_version": {"min_version": 0},
        }
    ).encode()
    request = (
        b"POST /v1/completions HTTP/1.1\r\nHost: bench\r\nContent-Type: application/json\r\n"
        b"Content-Length: %d\r\n\r\n%b" % (len(body), body)
    )
    loop = asyncio.get_running_loop()
    tokens: list[tuple[int, int]] = []
    readers = []
    for _ in range(load.streams):
        _, reader = await loop.create_connection(lambda: Reader(request, tokens), "127.0.0.1", port)
        readers.append(reader)
        await asyncio.sleep(RAMP_S / load.streams)
    await asyncio.sleep(RAMP_S / 4)
    from_ns = time.monotonic_ns()
    meter.reset()
    await asyncio.sleep(load.seconds)
    until_ns, used_s = time.monotonic_ns(), meter.read()
    await asyncio.wait_for(asyncio.gather(*(reader.ended for reader in readers)), 60 + 4 * load.seconds)
    expected = load.streams * load.tokens
    if len(tokens) != expected:
        raise SystemExit(f"error: {len(tokens)} tokens of {expected} came through port {port}")
    ages = [came - made for made, came in tokens if from_ns <= made < until_ns]
    ages = ages or [came - made for made, came in tokens]  # a stall can outlast a very short round
    return Round(float(np.median(ages)) / 1e6, {name: each / len(ages) for name, each in used_s.items()})
