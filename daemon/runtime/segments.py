"""Keep TCP working on a path that silently drops packets below the MTU of both ends.

The kernel finds such a black hole only with a sysctl. TCP_MAXSEG needs no privilege, and since the handshake announces
it, either end limits both directions with it. It has no effect on a connection that is already open.
"""

from __future__ import annotations

import asyncio
import contextlib
import socket
from typing import Final

SMALL_BYTES: Final = 1220
"""The segment that fills the smallest MTU of IPv6, 1,280 bytes (RFC 8200, section 5)."""

_LARGEST_BYTES: Final = 32767

CAUSE: Final = "the path drops large packets (lower the MTU of either host to that of the path)"


def limit_segments(connection: socket.socket, *, small: bool = True) -> None:
    """Set whether a socket's future connections use small segments, or those that its MTU allows."""
    for size in (SMALL_BYTES,) if small else (_LARGEST_BYTES, 0):  # not every kernel takes 0 for "no limit"
        with contextlib.suppress(OSError):
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG, size)


async def connect(host: str, port: int, *, small: bool = True) -> socket.socket:
    """Return a non-blocking connection to the first of a host's addresses that accepts. Raises OSError."""
    loop = asyncio.get_running_loop()
    failure = OSError("the host name resolves to no address")
    try:  # an IP address must not wait for the resolver's threads
        found = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM, flags=socket.AI_NUMERICHOST)
    except socket.gaierror:
        found = await loop.getaddrinfo(host, port, type=socket.SOCK_STREAM)
    for family, kind, protocol, _, address in found:
        connection = None
        try:
            connection = socket.socket(family, kind, protocol)
            connection.setblocking(False)
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            if small:
                limit_segments(connection)
            await loop.sock_connect(connection, address)
        except BaseException as error:
            if connection is not None:
                connection.close()
            if not isinstance(error, OSError):
                raise
            failure = error
        else:
            return connection
    raise failure
