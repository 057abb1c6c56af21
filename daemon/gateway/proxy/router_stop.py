"""Let a stopping router end its own requests cleanly. HAProxy could only cut them off, without an error event.

The router tags each request with the hash of a secret, and reveals the secret to end them, so no other member can.
It does that in a health check, which needs no token and which a gateway of an earlier release answers without effect.
"""

from __future__ import annotations

import asyncio
from typing import Final

from aiohttp import web
from aiohttp.typedefs import Handler, Middleware

from ....protocol.ids import digest
from ..admission import AdmissionGate
from ..errors import GatewayStoppingError

TAG_HEADER: Final = "X-Patchswarm-Router"
SECRET_HEADER: Final = "X-Patchswarm-Router-Stopped"  # noqa: S105 -- its name


def tag_of(secret: str) -> str:
    """Return the tag on the requests of the router that holds `secret`."""
    return digest(secret.encode(errors="replace")).hex()[:32]


def router_stop(gate: AdmissionGate) -> Middleware:
    """Return the middleware that remembers each request's tag, and ends the requests of a router that has stopped."""
    tags: dict[asyncio.Task[object] | None, str | None] = {}

    @web.middleware
    async def track(request: web.Request, handler: Handler) -> web.StreamResponse:
        if secret := request.headers.get(SECRET_HEADER):
            tag = tag_of(secret)
            theirs = [each for each in gate.running if tags.get(each.task) == tag]
            gate.preempt(theirs, GatewayStoppingError("the router stopped before this request had finished"))
        task = asyncio.current_task()
        tags[task] = request.headers.get(TAG_HEADER)
        try:
            return await handler(request)
        finally:
            del tags[task]

    return track
