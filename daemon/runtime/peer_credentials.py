"""Identify the process at the other end of a Unix socket."""

from __future__ import annotations

import re
import socket
import struct
from pathlib import Path
from typing import Final

_UCRED: Final = struct.Struct("3i")
"""struct ucred of unix(7)."""
_OUR_COMMAND: Final = re.compile(
    rb"(?:[^\0]*python[\d.]*\0(?:-[A-Za-z]+\0)*)?(?:[^\0]*/)?patchswarm(?:\.daemon)?\0([a-z][a-z-]{1,15})\0"
)
"""The start of our command line, with or without an interpreter and its flags."""


def peer_credentials(connection: socket.socket) -> tuple[int, ...]:
    """Return the peer's process, user and group. The process is 0 if it is in another PID namespace."""
    return _UCRED.unpack(connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _UCRED.size))


def describe_process(pid: int) -> str:
    """Name a process by its program and ID. Of its arguments, which may be secret, only our subcommand is shown."""
    try:
        ours = _OUR_COMMAND.match(Path(f"/proc/{pid}/cmdline").read_bytes())
        name = b"patchswarm " + ours[1] if ours else Path(f"/proc/{pid}/comm").read_bytes().strip()
    except OSError:
        return f"process {pid}"
    return f"{name.decode(errors='replace')} (process {pid})"
