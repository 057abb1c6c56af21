"""End the requests that wait for a frozen router, whose kernel still answers keepalives.

A generation may be silent for hours, so the router is judged by probes on a connection of their own. A thread sends
them, because a trainer's event loop may be blocked, and some callers have none.

A full router accepts no connection, and so looks frozen to a new one. The probes therefore connect ahead of the
requests, and stay connected. While their connection has never been answered, the answers to requests also count as a
sign that the router works.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import os
import socket
import ssl
import threading
import time
from collections.abc import AsyncIterator, Callable, Iterator
from concurrent.futures import Future, wait
from typing import Final
from urllib.parse import urlsplit

from ..ipc.router_answers import FROZEN_S, FROZEN_STEPS, HAPROXY_PROBE, ROUTE_PROBE
from ..runtime.keepalive import CONNECT_S, SOCKET_OPTIONS
from ..runtime.threads import within

PROBE_S: Final = 5.0
_AFRESH_STEPS: Final = 5
_HEAD_START_S: Final = 1.0
"""How long requests wait for the probes to connect."""
_FULL_FACTOR: Final = 60
"""The multiple of FROZEN_S for which a router may be silent after it has closed the probes' connection.

In that state, only rollouts can show that it works. The limit doubles each time that it is reached, because a longer
rollout would otherwise be cut at every attempt.
"""


class RouterFrozenError(ConnectionError):
    """A router has answered nothing for FROZEN_S or more."""

    def __init__(self, silent_s: float) -> None:
        super().__init__(f"the router is frozen: it has answered nothing for {silent_s:.0f} s")


class RouterWatch:
    """Probes one router while it has requests of this process, or is frozen."""

    def __init__(self, url: str, target: str) -> None:
        self._url = parts = urlsplit(url)
        # A gateway refuses an unknown stream by itself, without its engine. A router knows probes by it.
        headers = f"Host: {parts.netloc.rpartition('@')[2]}\r\nX-Patchswarm-Stream: -"
        self._probe, self._haproxy_probe = (
            f"HEAD {parts.path}{each} HTTP/1.1\r\n{headers}\r\n\r\n".encode() for each in (target, HAPROXY_PROBE)
        )
        self._lock = threading.Lock()
        self._cuts: set[Callable[[], object]] = set()
        self._is_running = self._is_frozen = self._is_full = False
        self._is_accepted = False
        """Whether the probes' present connection has been answered. Until then, it may wait in the router's backlog."""
        self._silent_steps = self._verdict_s = 0.0
        self._full_factor = _FULL_FACTOR
        self._connected: Future[None] = Future()
        """Completes once the thread has tried to connect."""

    @classmethod
    def of(cls, url: str, *, needs_route: bool) -> RouterWatch:
        """Return this process's watch of a router. Without `needs_route`, an answer from its HAProxy suffices."""
        return _watch(os.getpid(), url, ROUTE_PROBE if needs_route else HAPROXY_PROBE)

    def note_answer(self) -> None:
        """Count any response as a sign that the router works, unless the probes can tell.

        A successful block does this too.
        """
        if not self._is_accepted:
            self._silent_steps = 0.0

    def suspicion(self) -> RouterFrozenError | None:
        """Return the error for a request that cannot wait longer, if the router is silent but may just be full."""
        return RouterFrozenError(self._silent_s) if self._is_full and self._silent_steps >= FROZEN_STEPS else None

    @property
    def _silent_s(self) -> float:
        return self._silent_steps * FROZEN_S / FROZEN_STEPS

    @contextlib.contextmanager
    def cutting(self, cut: Callable[[], object]) -> Iterator[None]:
        """Call `cut` from another thread if the router freezes in the block. Raises RouterFrozenError if it has."""
        with self._watching(cut):
            wait([self._connected], _HEAD_START_S)
            yield

    @contextlib.contextmanager
    def _watching(self, cut: Callable[[], object]) -> Iterator[None]:
        with self._lock:
            if self._is_frozen:
                raise RouterFrozenError(self._verdict_s)
            self._cuts.add(cut)
            if not self._is_running:
                self._is_full, self._silent_steps, self._connected = False, 0.0, Future()
                self._connected.set_running_or_notify_cancel()  # so that no request can cancel it
                threading.Thread(target=self._run, name="patchswarm-router-watch", daemon=True).start()
                self._is_running = True
        try:
            yield
            self.note_answer()
        finally:
            with self._lock:
                self._cuts.discard(cut)

    @contextlib.asynccontextmanager
    async def cancelling(self) -> AsyncIterator[None]:
        """Cancel the block if the router is frozen, and raise RouterFrozenError."""
        loop, limit, is_open = asyncio.get_running_loop(), asyncio.timeout(None), True

        def expire() -> None:
            if is_open and self._is_frozen and not limit.expired():
                limit.reschedule(loop.time())

        try:
            with self._watching(functools.partial(loop.call_soon_threadsafe, expire)):
                async with limit:
                    if not self._connected.done():
                        await within(_HEAD_START_S, asyncio.wrap_future(self._connected))
                    yield
        except TimeoutError:
            if limit.expired():
                raise RouterFrozenError(self._verdict_s) from None
            raise
        finally:
            is_open = False

    def _run(self) -> None:
        while True:
            self._is_accepted = False
            try:
                with self._connect() as connection:
                    while self._rest():
                        if not self._is_kept(connection):
                            break
                    else:
                        return
            except OSError as error:
                self._is_accepted = False
                if isinstance(error, TimeoutError) and not error.errno:  # a frozen router's backlog fills up
                    self._note_silence(CONNECT_S * FROZEN_STEPS / FROZEN_S)
                else:  # the requests notice a lost connection by themselves
                    self._is_frozen, self._silent_steps = False, 0.0
                if not self._rest():
                    return

    def _connect(self) -> socket.socket:
        url, is_tls = self._url, self._url.scheme == "https"
        with contextlib.ExitStack() as stack:
            address = url.hostname, url.port or (443 if is_tls else 80)
            try:
                connection = stack.enter_context(socket.create_connection(address, CONNECT_S))
            finally:
                if not self._connected.done():
                    self._connected.set_result(None)
            for option in SOCKET_OPTIONS:
                connection.setsockopt(*option)
            if is_tls:
                tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
                tls.check_hostname, tls.verify_mode = False, ssl.CERT_NONE  # a probe carries no token
                # The first probe does the handshake, which a full or frozen router leaves unanswered too.
                connection = tls.wrap_socket(connection, server_hostname=url.hostname, do_handshake_on_connect=False)
            connection.settimeout(FROZEN_S / FROZEN_STEPS)
            stack.pop_all()
        return connection

    def _rest(self) -> bool:
        """Wait for the next probe, and return whether any request needs it."""
        time.sleep(PROBE_S)
        with self._lock:
            self._is_frozen = False  # or it would last, since a frozen router gets no requests
            self._is_running = is_needed = bool(self._cuts)
        return is_needed

    def _is_kept(self, connection: socket.socket) -> bool:
        """Probe the router, and return whether the connection stays open."""
        # HAProxy is asked first, because a frozen `route` must not pass for a wait in the backlog.
        first = self._probe if self._is_accepted or self._is_full else self._haproxy_probe
        for probe in dict.fromkeys((first, self._probe)):
            answer = self._ask(connection, probe)
            # A full router closes this connection if it is of 0.5.0, or has too many of them.
            self._is_full = b"connection: close" in answer.lower()
            if self._is_full or not answer:
                return False
            self._is_accepted = True
        return True

    def _ask(self, connection: socket.socket, probe: bytes) -> bytes:
        """Return the start of the answer to a probe, however long that takes, or b"" if the connection has failed."""
        unsent, waits = probe, 0
        while True:
            try:
                while unsent:
                    unsent = unsent[connection.send(unsent) :]
                answer = connection.recv(65536)
            except TimeoutError as error:
                if error.errno:  # from the keepalives
                    raise
                waits += 1
                if not (self._is_frozen and waits % _AFRESH_STEPS == 1 and self._answers_afresh()):
                    self._note_silence(1)
                    continue
                answer = b""
            self._is_frozen, self._silent_steps = False, 0.0
            return answer

    def _answers_afresh(self) -> bool:
        """Probe on a new connection, which a load balancer gives to another router."""
        with contextlib.suppress(OSError), self._connect() as connection:
            connection.sendall(self._probe)
            return bool(connection.recv(1))
        return False

    def _note_silence(self, steps: float) -> None:
        """Cut all requests once the router has been silent for too long."""
        self._silent_steps += steps
        with self._lock:
            if not self._is_frozen:
                if self._silent_steps < FROZEN_STEPS * (self._full_factor if self._is_full else 1):
                    return
                self._is_frozen, self._verdict_s = True, self._silent_s
                if self._is_full and self._cuts:
                    self._full_factor *= 2
            for cut in self._cuts:
                with contextlib.suppress(OSError, RuntimeError):  # its socket or its event loop has closed
                    cut()


@functools.cache
def _watch(_pid: int, url: str, target: str) -> RouterWatch:
    """Return this process's watch. A forked process lacks its parent's threads, so it needs its own."""
    return RouterWatch(url, target)
