"""Bind and connect to Unix sockets in folders of any depth, although an address has room for only 107 bytes."""

from __future__ import annotations

import contextlib
import os
import socket
from pathlib import Path
from typing import Final, cast

MAX_PATH_BYTES: Final = 107
"""The longest path that fits a sockaddr_un on Linux, which has 108 bytes with the final zero."""


class SocketPath(os.PathLike[str]):
    """A socket's path, which `os.fspath` shortens if necessary by a descriptor of its folder."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._folder: int | None = None

    def __fspath__(self) -> str:
        """Return the address. Raises OSError if the folder cannot be opened."""
        if len(os.fsencode(self._path)) <= MAX_PATH_BYTES:
            return os.fspath(self._path)
        self.close()  # the folder may have been made anew
        self._folder = os.open(self._path.parent, os.O_PATH | os.O_DIRECTORY)
        return f"/proc/self/fd/{self._folder}/{self._path.name}"

    def __str__(self) -> str:
        return str(self._path)

    def close(self) -> None:
        """Release the folder. Sockets that are bound or connected stay so."""
        if self._folder is not None:
            os.close(self._folder)
            self._folder = None

    __del__ = close


def connect_unix(connection: socket.socket, path: Path) -> None:
    """Connect a Unix socket. Raises OSError."""
    with contextlib.closing(SocketPath(path)) as address:
        connection.connect(os.fspath(address))


def connector_path(path: Path) -> str:
    """Return the `path` for aiohttp's UnixConnector, whose event loop calls `os.fspath` for each connection."""
    return cast("str", SocketPath(path))
