"""HTTP on a unix socket: what `curl --unix-socket` does."""

import http.client
import socket
from pathlib import Path

from support.timing import PATIENCE_S


def unix_connection(path: Path) -> http.client.HTTPConnection:
    connection = http.client.HTTPConnection("localhost")
    connection.sock = socket.socket(socket.AF_UNIX)
    connection.sock.settimeout(PATIENCE_S)
    connection.sock.connect(str(path))
    return connection
