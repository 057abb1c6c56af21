"""One HTTP exchange with the daemon, over its unix socket or loopback TCP, with the standard library alone."""

from __future__ import annotations

import contextlib
import http.client
import math
import os
import select
import socket
import time
import urllib.parse
from collections.abc import Callable, Iterator, Mapping
from functools import partial
from pathlib import Path
from typing import Any, Final, TypeVar

import msgspec

from ..errors import BadInputError
from ..ipc.errors import ConnectionLostError, LocalError, NotRunningError, UnauthorizedError, UnavailableError
from ..ipc.job import job_header
from ..ipc.schemas import ANY_FORM, DESCRIPTOR, Problem
from ..ipc.text import check_text
from ..runtime import home_holder
from ..runtime.progress import limited_wait
from ..runtime.socket_path import connect_unix
from . import daemon_address

QUIET_S: Final = 5.0
"""In a long call, the daemon is probed after this much silence."""
PROBE_S: Final = 15.0
FROZEN_S: Final = 2 * PROBE_S
"""The least silence after which a daemon is given up. A stall of the caller can spoil only one probe."""
_CONNECT_S: Final = 5.0

T = TypeVar("T")


def stream_path(stream: str, *parts: str | int) -> str:
    """Return the URL path of a stream's resource. Each of `parts` is percent-encoded, except for its slashes."""
    check_text("the name", (stream, *parts))
    quoted = (urllib.parse.quote(str(part)) for part in parts)
    return "/".join(("/v1/streams", urllib.parse.quote(stream, safe=""), *quoted))


def error_of(status: int, body: bytes) -> LocalError:
    """The error that an answer with `status` stands for."""
    try:
        return LocalError.of(msgspec.json.decode(body, type=Problem))
    except msgspec.DecodeError:
        return LocalError(
            f"the daemon answered HTTP {status} without a reason",
            remedy="check that this address belongs to a patchswarm daemon",
        )


def decode(body: bytes, kind: type[T]) -> T:
    """Decode a JSON response as `kind`. Raises LocalError if it does not fit, as from another server or old daemon."""
    try:
        return msgspec.json.decode(body, type=kind)
    except msgspec.DecodeError as error:
        raise LocalError(
            f"the daemon answered something unexpected ({error})",
            remedy="check that the daemon and the client are the same release",
        ) from None


class DaemonAddress:
    """Where a daemon answers: a unix socket's path, or "http://HOST:PORT" with a bearer token. None finds it."""

    def __init__(self, address: Path | str | None, token: str) -> None:
        self._is_found, self._token = not address, token
        address, token = daemon_address.find_daemon(address), token.strip()  # a token file ends with a newline
        if not (token.isascii() and token.isprintable()):
            raise BadInputError("the token is not one line of ASCII text; pass the contents of the home's file 'token'")
        self.path: Path | None = Path(address)
        """The unix socket, or None for TCP."""
        self.origin = "http://localhost"
        self.headers = {"Accept": "application/json"} | ({"Authorization": f"Bearer {token}"} if token else {})
        self._host, self._port = "localhost", 0
        if isinstance(address, str):
            try:
                url = urllib.parse.urlsplit(address)
                self._host, self._port = url.hostname or "", url.port or 0
            except ValueError:  # a malformed port or IPv6 address
                url = None
            if url is None or url.scheme != "http" or not self._host or not self._port:
                raise BadInputError(f"{address!r} is not a daemon address; give a socket's path or http://HOST:PORT")
            self.path, self.origin = None, f"http://{url.netloc}"

    def here(self) -> DaemonAddress:
        """Find the daemon again in this process, if the address was found by another one, perhaps on another node."""
        if not vars(self).get("_is_found") or self.path is None:  # earlier releases did not record it
            return self
        hint = str(self.path) if os.access(self.path.parent, os.F_OK) else None
        address = DaemonAddress(daemon_address.find_daemon(hint=hint), self._token)
        address._is_found = True
        return address

    def __str__(self) -> str:
        return self.origin if self.path is None else str(self.path)

    @contextlib.contextmanager
    def exchange(
        self,
        method: str,
        path: str,
        *,
        query: Mapping[str, object] | None = None,
        body: msgspec.Struct | None = None,
        timeout_s: float | None,
        descriptors: list[int] | None = None,
        is_working: Callable[[], bool] | None = None,
        frozen_s: float = FROZEN_S,
    ) -> Iterator[http.client.HTTPResponse]:
        """Send one request and yield the response with its body unread.

        `timeout_s` bounds each wait for bytes, and None waits while the daemon is alive. Raises LocalError: the
        daemon's own reason for an answer that is not 2xx, NotRunningError, ConnectionLostError or UnauthorizedError.
        With `descriptors`, the daemon may answer with an open file. It is added to the list, and the caller closes it.
        `is_working` is asked after each `timeout_s` without bytes, and says whether to wait on.
        `frozen_s` is as for `wait_while_alive`.
        """
        given = {name: str(value) for name, value in (query or {}).items() if value is not None}
        target = path + ("?" + urllib.parse.urlencode(given) if given else "")
        data = None if body is None else msgspec.json.encode(body)
        headers = self.headers if data is None else {**self.headers, "Content-Type": "application/json", **job_header()}
        if descriptors is not None:
            headers = {**headers, DESCRIPTOR: ANY_FORM}
        connection = http.client.HTTPConnection(self._host, self._port or None)
        connection.sock = link = self._connect()
        try:
            link.settimeout(timeout_s)
            link.descriptors = descriptors
            if timeout_s is None:
                is_ready = waiter(link, select.POLLIN)
                link.wait = partial(self.wait_while_alive, is_ready, frozen_s, needs_disk=method != "GET")
            elif is_working is not None:
                link.wait = partial(_await_answer, waiter(link, select.POLLIN), timeout_s, is_working)
            with limited_wait():
                connection.request(method, target, body=data, headers=headers)
                response = connection.getresponse()
            if not 200 <= response.status < 300:
                raise error_of(response.status, response.read())
            yield response
        except TimeoutError:
            raise ConnectionLostError(f"{self}: the daemon did not answer for {timeout_s} s") from None
        except (http.client.HTTPException, ConnectionError) as error:
            raise ConnectionLostError(f"{self}: the daemon disconnected during its response ({error!r})") from None
        finally:
            connection.close()

    @limited_wait()
    def wait_while_alive(
        self,
        is_ready: Callable[[float], object],
        frozen_s: float,
        timeout_s: float | None = None,
        *,
        needs_disk: bool,
        renews: bool = False,
    ) -> None:
        """Call `is_ready(wait_s)` until it is true.

        Raises ConnectionLostError if the daemon fails its probes for `frozen_s`, or TimeoutError after `timeout_s`.
        With `renews`, that time begins anew at each probe that it passes.
        """
        until_s = math.inf if timeout_s is None else time.monotonic() + timeout_s
        quiet_s = min(QUIET_S, timeout_s / 4) if renews and timeout_s else QUIET_S
        wait_s, silent_s = quiet_s, 0.0
        while not is_ready(max(0.0, min(wait_s, until_s - time.monotonic()))):
            if (began_s := time.monotonic()) >= until_s:
                raise TimeoutError
            if silent_s >= frozen_s:
                raise self.frozen(silent_s)
            if self._answers(needs_disk, min(PROBE_S, until_s - began_s)):
                wait_s, silent_s = quiet_s, 0.0
                if renews and timeout_s is not None:
                    until_s = time.monotonic() + timeout_s
            else:  # a full backlog fails a probe at once
                wait_s, silent_s = began_s + PROBE_S - time.monotonic(), silent_s + PROBE_S

    def _answers(self, needs_disk: bool, timeout_s: float) -> bool:
        try:
            with self.exchange("GET", "/healthz", query={"disk": "true" if needs_disk else None}, timeout_s=timeout_s):
                return True
        except LocalError as error:
            return self.shows_life(error)

    def shows_life(self, error: LocalError) -> bool:
        """Return whether a failed probe still shows a live daemon. Raises ConnectionLostError if its disk is stuck.

        A refusal is an answer too, as from an earlier release. Without a socket, the call's own connection will tell.
        """
        if isinstance(error, UnavailableError):
            raise ConnectionLostError(f"{self}: {error.detail}", remedy=error.remedy) from None
        if isinstance(error, NotRunningError):
            return not isinstance(error.__context__, BlockingIOError | TimeoutError)  # its backlog is full
        return not isinstance(error, ConnectionLostError)

    def frozen(self, silent_s: float) -> ConnectionLostError:
        """Return the error for a daemon that has failed its probes."""
        return ConnectionLostError(
            f"{self}: the daemon is frozen: it answered nothing for {silent_s:g} s", remedy="resume or restart it"
        )

    def refused(self, error: OSError) -> LocalError:
        """Return the LocalError that explains a failed connection attempt."""
        if isinstance(error, PermissionError):
            return UnauthorizedError(
                f"{self}: no permission to use this socket", remedy="run as its owner or in its group"
            )
        reason = error.strerror or str(error) or type(error).__name__
        if self.path and (machine := home_holder.other_machine(self.path.parent)) not in {"", os.uname().nodename}:
            return NotRunningError(
                f"{self}: no daemon answers here ({reason}), and this home was last used on another machine, {machine}",
                remedy=f"run this there, or {home_holder.REMEDY}",
            )
        if self.path and isinstance(error, FileNotFoundError) and not os.access(self.path.parent, os.F_OK):
            return NotRunningError(
                f"{self}: no daemon answers here, and the folder {self.path.parent} does not exist",
                remedy=f"check PATCHSWARM_HOME and PATCHSWARM_SOCKET, or {NotRunningError.remedy}",
            )
        return NotRunningError(f"{self}: no daemon answers here ({reason})")

    def _connect(self) -> _Socket:
        try:
            if self.path is not None:
                return _connect_unix(self.path)
            connection = socket.create_connection((self._host, self._port), _CONNECT_S)
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            return _Socket(fileno=connection.detach())
        except OSError as error:
            raise self.refused(error) from None


def waiter(connection: socket.socket, events: int) -> Callable[[float], object]:
    """Return a function that waits up to so many seconds for these events of `select.poll`, and returns them."""
    poll = select.poll()
    poll.register(connection, events)
    return lambda wait_s: poll.poll(wait_s * 1000)


def _await_answer(is_ready: Callable[[float], object], timeout_s: float, is_working: Callable[[], bool]) -> None:
    while not is_ready(timeout_s):
        if not is_working() and not is_ready(0):
            raise TimeoutError


def read_json(response: http.client.HTTPResponse, kind: type[T]) -> T:
    """Read the whole response and decode it as `kind`."""
    return decode(b"{}" if response.status == 204 else response.read(), kind)


class _Socket(socket.socket):
    """Calls `wait` before each read, and keeps the `descriptors` of a response, which a plain read would discard."""

    descriptors: list[int] | None = None
    wait: Callable[[], None] | None = None

    def recv_into(self, buffer: Any, nbytes: int = 0, flags: int = 0) -> int:
        """Receive bytes as `socket.recv_into` does."""
        if self.wait is not None:
            self.wait()
        if self.descriptors is None:
            return super().recv_into(buffer, nbytes, flags)
        wanted = memoryview(buffer)[: nbytes or None]
        size, messages, _, _ = self.recvmsg_into([wanted], socket.CMSG_LEN(4), flags | socket.MSG_CMSG_CLOEXEC)
        for level, kind, data in messages:
            if (level, kind) == (socket.SOL_SOCKET, socket.SCM_RIGHTS):
                self.descriptors.extend(memoryview(data).cast("i"))
        return size


def _connect_unix(path: Path) -> _Socket:
    connection = _Socket(socket.AF_UNIX)
    try:
        connection.settimeout(_CONNECT_S)
        connect_unix(connection, path)
    except BaseException:
        connection.close()
        raise
    return connection
