"""Keep a released function of the client that `daemon_address.find_daemon` has replaced."""

from __future__ import annotations

from pathlib import Path

from ..client.daemon_address import find_daemon


def default_socket() -> Path:
    """Return the socket that `Client()` uses."""
    return Path(find_daemon())
