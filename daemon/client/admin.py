"""Tell the local daemon of a change that a command has made to the cluster's keys or records."""

from __future__ import annotations

from pathlib import Path
from typing import Final, Literal

from ..ipc.schemas import Accepted, ObjectRequest
from .connection import DaemonAddress, read_json

_TIMEOUT_S: Final = 30.0


def spread(socket: Path, kind: Literal["stream", "revocation"], data: bytes) -> bool:
    """Have the daemon on `socket` gossip a CA-signed record, and return whether it was new. Raises LocalError."""
    body = ObjectRequest(kind=kind, data=data)
    with DaemonAddress(socket, "").exchange("POST", "/v1/objects", body=body, timeout_s=_TIMEOUT_S) as response:
        return read_json(response, Accepted).new


def save_state(socket: Path) -> None:
    """Have the daemon on this socket write the head's state to its mirror. Raises LocalError."""
    with DaemonAddress(socket, "").exchange("POST", "/v1/node/save", timeout_s=_TIMEOUT_S):
        pass
