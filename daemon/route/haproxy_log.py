"""Pass HAProxy's messages on to the router's log, each at a suitable level.

HAProxy prints a warning for every change of a server's state, also for the changes that the router has ordered. Those
are logged at debug level. A failed health check, and any message that is not known here, stays a warning or an error.
"""

from __future__ import annotations

import asyncio
import re
import socket
import struct
from typing import Final

import structlog

_log: Final = structlog.get_logger(__name__)

LEAVING_S: Final = 1.5
"""How long the warning for a failed check waits. A gateway that stops may fail one before the router has removed it."""
_LINE: Final = re.compile(r"(?:\[([A-Z]+)\] +\(\d+\) : (?:CLI : )?)?(.*)", re.DOTALL)
_FAILED: Final = re.compile(r"Server [^/ ]+/(\S+) is DOWN, reason: (.*?)(?:, check duration: |$)")
_REMOVED: Final = re.compile(r"Server [^/ ]+/(\S+) was DOWN and now enters maintenance")
_ROUTINE: Final = re.compile(
    r"Server \S+ (is UP|remains in forced|is going DOWN for maintenance|is DOWN, changed from CLI|is DOWN \(leaving"
    r"|enters drain|was DOWN and now enters)"
    r"|^(Paused|Pausing|Stopping) (frontend|backend|proxy) |^Proxy \S+ stopped |^soft-stop "
    r"|changed its (IP|port)|has no server available!$"  # the line before that one has the cause
)


def log_sockets() -> tuple[socket.socket, socket.socket]:
    """Return both ends of HAProxy's standard error.

    If the router stops reading, HAProxy drops lines and keeps serving.
    """
    ours, theirs = socket.socketpair()
    theirs.setsockopt(socket.SOL_SOCKET, socket.SO_SNDTIMEO, struct.pack("ll", 0, 1000))  # rounded up to a timer tick
    ours.setblocking(False)
    return ours, theirs


class HaproxyLog:
    """Logs the standard error of one HAProxy process."""

    def __init__(self) -> None:
        self._failed: dict[str, asyncio.TimerHandle] = {}
        """The warnings that are due unless the server is removed first, by its name."""

    async def copy(self, output: socket.socket) -> None:
        """Log each line until the process has closed its end."""
        rest = b""
        try:
            while data := await asyncio.get_running_loop().sock_recv(output, 65536):
                *lines, rest = (rest + data).split(b"\n")
                for line in lines:
                    self.note(line.decode(errors="replace").strip())
            self.note(rest.decode(errors="replace").strip())
        finally:
            for warning in self._failed.values():
                warning.cancel()

    def note(self, line: str) -> None:
        """Log one line."""
        parts = _LINE.fullmatch(line)
        assert parts is not None
        level, text = parts.groups()
        if failed := _FAILED.search(text):
            if failed[1] not in self._failed:
                loop = asyncio.get_running_loop()
                self._failed[failed[1]] = loop.call_later(LEAVING_S, self._warn, failed[1], failed[2])
        elif (removed := _REMOVED.search(text)) and (warning := self._failed.pop(removed[1], None)):
            warning.cancel()
        if failed or level == "NOTICE" or not text or _ROUTINE.search(text):
            _log.debug(f"haproxy: {text}")
        elif level == "ALERT":
            _log.error(f"haproxy: {text}")
        else:
            _log.warning(f"haproxy: {text}")

    def _warn(self, server: str, reason: str) -> None:
        del self._failed[server]
        _log.warning("gateway failed its health check", server=server, reason=reason)
