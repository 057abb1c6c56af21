"""Find the daemon that a command talks to."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING

from ..home import Home

if TYPE_CHECKING:
    from ..local.client import Client


def client_of(home: Home, socket: Path | None) -> Client:
    """The client of the daemon on `socket`, or on the home's. Raises HomeError."""
    from ..local.client import Client

    if socket is None:
        from ..config.schema import Config

        home.check()
        socket = Config.load(home).local.socket
    return Client(socket)
