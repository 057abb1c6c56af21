"""Identify the process at the other end of a Unix socket."""

from __future__ import annotations

import socket
import struct
from typing import Final

_UCRED: Final = struct.Struct("3i")
"""struct ucred of unix(7)."""


def peer_credentials(connection: socket.socket) -> tuple[int, ...]:
    """Return the peer's process, user and group. The process is 0 if it is in another PID namespace."""
    return _UCRED.unpack(connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _UCRED.size))
