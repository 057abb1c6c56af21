"""Wait for other processes, and ask servers that may not be up."""

import contextlib
import http.client
import json
import socket
import time
from collections.abc import Callable
from typing import Final, TypeVar

from patchswarm.daemon.ipc.errors import LocalError

T = TypeVar("T")
WAIT_S: Final = 180.0


def until(find: Callable[[], T | None], what: str, within_s: float = WAIT_S) -> T:
    """Return the first result that is true, also if a daemon is away for a time. Raises TimeoutError."""
    deadline_s, last = time.monotonic() + within_s, ""
    while time.monotonic() < deadline_s:
        try:
            if found := find():
                return found
        except LocalError as error:
            last = f": {error}"
        time.sleep(0.05)
    raise TimeoutError(f"timed out waiting until {what}{last}")


def request(
    port: int, path: str, body: object = None, new_socket: Callable[[], socket.socket] = socket.socket
) -> tuple[int, bytes]:
    """GET a path on loopback, or POST a body as JSON. Return the status, which is 0 without an answer, and the body."""
    connection = http.client.HTTPConnection("127.0.0.1", port)
    with contextlib.closing(connection), contextlib.suppress(OSError, http.client.HTTPException):
        connection.sock = new_socket()
        connection.sock.settimeout(WAIT_S)
        connection.sock.connect(("127.0.0.1", port))
        method, data = ("GET", None) if body is None else ("POST", json.dumps(body).encode())
        connection.request(method, path, data, {"Content-Type": "application/json"})
        response = connection.getresponse()
        return response.status, response.read()
    return 0, b""
