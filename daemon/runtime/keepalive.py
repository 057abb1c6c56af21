"""Notice that the machine at the other end of a TCP connection has lost power.

A generation or a publish may be silent for hours, so no read timeout can tell. The kernel of a live machine answers
keepalive probes however busy its process is, and that of a rebooted one resets the connection.
"""

from __future__ import annotations

import contextlib
import socket
from typing import Any, Final

CONNECT_S: Final = 10.0
SOCKET_OPTIONS: Final = (
    (socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1),
    (socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, 5),
    (socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, 3),
    (socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, 20_000),  # also for unacknowledged data, which suppresses probes
)


def keep_alive(transport: Any) -> None:
    """Set the options on the socket of an asyncio transport or stream."""
    if transport is not None and (connection := transport.get_extra_info("socket")) is not None:
        with contextlib.suppress(OSError):  # it has closed, which the next read reports
            for option in SOCKET_OPTIONS:
                connection.setsockopt(*option)
