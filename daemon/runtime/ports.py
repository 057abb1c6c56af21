"""Check that a port is free before starting something that would bind it much later, or report it badly."""

from __future__ import annotations

import errno
import socket

from ..errors import InUseError


def require_free(host: str, port: int, option: str) -> None:
    """Raise InUseError, naming `option`, if another program listens there. Other errors are left to the real bind."""
    try:
        family, _, _, _, address = socket.getaddrinfo(
            None if host == "*" else host, port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE
        )[0]
        with socket.socket(family) as probe:
            probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            probe.bind(address)
    except OSError as error:
        if error.errno == errno.EADDRINUSE:
            raise InUseError(f"{host}:{port} is in use by another program", remedy=f"choose another {option}") from None
