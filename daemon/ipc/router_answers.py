"""Answer for a gateway that a request did not reach, and find out whether one still answers at all."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable
from typing import Final

import msgspec

FROZEN_S: Final = 30.0
"""A gateway or a router that answers nothing for this long has frozen. A burst of requests causes shorter delays."""
FROZEN_STEPS: Final = 30
"""FROZEN_S is counted in this many intervals, so that a stall of the waiting process uses up only one."""
ROUTE_PROBE: Final = "/workers"
"""`route` answers a HEAD of this at once."""
HAPROXY_PROBE: Final = "/workers?haproxy"
"""HAProxy answers this probe itself. As configured by 0.5.0 or earlier, it passes the probe on to `route`."""


def no_gateway(message: str) -> bytes:
    """Return a whole HTTP response with the router's 503 `NoGateway`."""
    return unavailable("NoGateway", message)


def unavailable(kind: str, message: str) -> bytes:
    """Return a whole HTTP response with a 503 of the router whose error type is `kind`."""
    body = msgspec.json.encode({"error": {"type": kind, "message": message, "code": 503, "retryable": True}})
    head = "HTTP/1.1 503 Service Unavailable\r\nContent-Type: application/json\r\nRetry-After: 1\r\nConnection: close"
    return f"{head}\r\nContent-Length: {len(body)}\r\n\r\n".encode() + body


def is_no_gateway(status: int, body: bytes) -> bool:
    """Return whether a response is one of `no_gateway`."""
    return status == 503 and body.startswith(b'{"error":{"type":"NoGateway"')


async def is_frozen(host: str, port: int) -> bool:
    """Return whether a server leaves a health check unanswered for FROZEN_S. A TLS server answers by closing."""

    async def ask() -> None:
        with contextlib.suppress(OSError):
            reader, writer = await asyncio.open_connection(host, port)
            with contextlib.closing(writer):
                writer.write(b"GET /health HTTP/1.0\r\n\r\n")
                await reader.read(1)

    return await is_unanswered(ask())


async def is_unanswered(probe: Awaitable[object]) -> bool:
    """Return whether a probe lasts for FROZEN_S. Its result or error is dropped."""
    asking = asyncio.ensure_future(probe)
    try:
        for _ in range(FROZEN_STEPS):
            if (await asyncio.wait([asking], timeout=FROZEN_S / FROZEN_STEPS))[0]:
                return False
        return True
    finally:
        asking.cancel()
        await asyncio.gather(asking, return_exceptions=True)
