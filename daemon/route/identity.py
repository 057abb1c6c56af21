"""Identify the server at a gateway's address.

Another server may have taken the address, or have it in the router's network.
"""

from __future__ import annotations

from typing import Final

import aiohttp

from ..config.units import format_address
from ..gateway.access import ID_HEADER
from .workers import Worker

_TIMEOUT_S: Final = 5.0


async def identify(worker: Worker) -> str | None:
    """Return the ID in the answer to a health check, "" if it has none, or None if there is no answer.

    This guards against accidents, not against attackers. It sends no token, so the certificate is not checked.
    """
    url = f"{'https' if worker.tls else 'http'}://{format_address(worker.ip, worker.port)}/health"
    named = {"Host": worker.url.partition("://")[2].rstrip("/")}
    try:
        async with (
            aiohttp.ClientSession(timeout=aiohttp.ClientTimeout(_TIMEOUT_S), headers=named) as session,
            session.get(
                url, ssl=False, allow_redirects=False, server_hostname=worker.host if worker.tls else None
            ) as response,
        ):
            return response.headers.get(ID_HEADER, "")
    except (aiohttp.ClientError, TimeoutError):
        return None
