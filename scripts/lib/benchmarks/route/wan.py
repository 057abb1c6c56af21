"""Time agent turns over a link of the WAN lab: 1 Gbit/s, packets of 1,500 bytes, and the kernel's default buffers."""

from __future__ import annotations

import asyncio
import contextlib
import re
import time
from collections.abc import Awaitable, Callable
from statistics import median
from typing import Final, TypeVar

import uvloop
from local_fleet import free_port
from wanlab.lab import running
from wanlab.plan import HEAD, MBIT, Host, Plan, Site

from .client import connected
from .engine import PROMPT_TOKENS, request_body, tcp_socket
from .fleet import Figures, Fleet, module
from .turns import AT_ONCE, FIRST, RATE, TURN, WORST

T = TypeVar("T")
CONNECTIONS: Final = (1, 4, 32)
IDLE_S: Final = 8.0
_LIMIT_S: Final = 10.0
"""Ends a burst. Repeats end a little earlier, so none follows a burst that was cut short."""
_RATE: Final = 1000 * MBIT


class _Plain:
    """Turns over plain TCP connections to the engine. Those that share a connection are pipelined."""

    def __init__(self, connections: list[tuple[asyncio.StreamReader, asyncio.StreamWriter]]) -> None:
        self._connections, self._size_bytes, body = connections, 0, request_body(PROMPT_TOKENS)
        self._request = b"POST /generate HTTP/1.1\r\nContent-Length: %d\r\n\r\n%b" % (len(body), body)

    async def turn(self) -> float:
        start_s = time.monotonic()
        await self._exchange(*self._connections[0], 1)
        return time.monotonic() - start_s

    async def burst(self) -> float:
        self._size_bytes, start_s, turns = 0, time.monotonic(), max(1, AT_ONCE // len(self._connections))
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(_LIMIT_S):
                await asyncio.gather(*(self._exchange(*each, turns) for each in self._connections))
        return self._size_bytes / (time.monotonic() - start_s) / 1e6

    async def _exchange(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, turns: int) -> None:
        writer.write(self._request * turns)
        for _ in range(turns):
            left = int(re.findall(rb"Length: (\d+)", await reader.readuntil(b"\r\n\r\n"))[0])
            while left:
                size = len(await reader.readexactly(min(left, 1 << 16)))
                left, self._size_bytes = left - size, self._size_bytes + size
            self._size_bytes += len(self._request)


async def _repeat(measure: Callable[[], Awaitable[T]], times: int) -> list[T]:
    end_s, found = time.monotonic() + 0.9 * _LIMIT_S, list[T]()
    while len(found) < times and time.monotonic() < end_s:
        found.append(await measure())
    return found


async def _single_turns(turn: Callable[[], Awaitable[float]]) -> Figures:
    first_s, *later_s = await _repeat(turn, 6)
    if not later_s:  # the link is too slow for more
        return {FIRST: first_s}
    await asyncio.sleep(IDLE_S)
    return {FIRST: first_s, TURN: median(later_s), f"one after {IDLE_S:g} s without any, s": await turn()}


async def _connect(address: tuple[str, int], algorithm: str) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    (connection := tcp_socket(algorithm)).setblocking(False)
    await asyncio.get_running_loop().sock_connect(connection, address)
    return await asyncio.open_connection(sock=connection, limit=1 << 22)


async def _plain(address: tuple[str, int], algorithm: str, connections: int) -> Figures:
    opened = await asyncio.gather(*(_connect(address, algorithm) for _ in range(connections)))
    plain = _Plain(opened)
    figures = await _single_turns(plain.turn) if connections == 1 else {}
    figures[RATE] = (await _repeat(plain.burst, 2))[-1]
    for _, writer in opened:
        writer.transport.abort()
    return figures


async def _tunnel(port: int) -> Figures:
    async with connected(port) as client:
        await client.short()
        figures = await _single_turns(client.turn)
        figures[RATE], figures[WORST] = (await _repeat(lambda: client.burst(AT_ONCE, _LIMIT_S), 2))[-1]
    return figures


def measure(round_trip_s: float, loss: float, congestion: str) -> dict[str, Figures]:
    """Return the figures by path. `congestion` is the daemons' setting. With "auto", plain TCP uses BBR."""
    sites = Site("a", _RATE, _RATE), Site("b", _RATE, _RATE)
    hosts = Host(HEAD, "a", 4 * _RATE, 4 * _RATE), Host("host", "b", 4 * _RATE, 4 * _RATE)
    plan, found = Plan(sites, hosts, {("a", "b"): round_trip_s / 2}, loss, mtu=1500), {}
    with running(plan, sysctls={}) as lab, contextlib.ExitStack() as stack:
        (head, host), fleet = lab.hosts.values(), Fleet(stack, congestion=congestion)
        algorithm, port = lab.congestion if congestion == "auto" else congestion, free_port()
        fleet.run("engine", [*host.enter, *module("engine", host.address, port, algorithm)])
        for count in CONNECTIONS:
            found[f"{count} x {algorithm}"] = head.call(uvloop.run, _plain((host.address, port), algorithm, count))
        fleet.add_head(f"{head.address}:{free_port()}", head.enter)
        fleet.add_host(free_port(), enter=host.enter)
        with fleet.routing() as port:
            found["tunnel"] = head.call(uvloop.run, _tunnel(port))
    return found
