"""Accept connections on the peer port and tell TLS from data connections by their first byte.

Unauthenticated connections are limited. At the limit, the address with the most connections loses its oldest one, so a
client that holds connections open displaces only itself.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import socket
import ssl
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from functools import partial
from typing import Final

import structlog

from ....protocol.wire.data_frames import MAGIC, PREAMBLE_BYTES
from ...config.units import parse_address
from ...errors import InUseError, reason
from ...runtime.segments import limit_segments
from ...runtime.threads import readable
from ..pki import tls as tls_setup

_log: Final = structlog.get_logger(__name__)

FIRST_BYTES_S: Final = 10.0
"""The time that an incoming connection has to send its preamble or finish its TLS handshake."""

MAX_HALF_OPEN: Final = 256
"""The most incoming connections that may be unauthenticated at a time."""

_TLS_HANDSHAKE: Final = 0x16  # RFC 8446, section 5.1: ContentType handshake
_MAX_RECORD_BYTES: Final = 5 + 2**14

Control = Callable[[asyncio.StreamReader, asyncio.StreamWriter], Awaitable[None]]
Plain = Callable[[socket.socket, bytes], Awaitable[None]]
Greet = Callable[[socket.socket, bytes], AbstractAsyncContextManager[Callable[[], Awaitable[None]]]]
"""Authenticates a connection whose ClientHello is still unread, and yields a function that runs it."""


class PendingHandshakes:
    """The unauthenticated connections, one task each."""

    def __init__(self) -> None:
        self._pending: dict[asyncio.Timeout, str] = {}  # values are source addresses; oldest first

    def __len__(self) -> int:
        return len(self._pending)

    @asynccontextmanager
    async def place(self, host: str, *, among: int, limit_s: float | None = None) -> AsyncIterator[None]:
        """Admit a connection, of which at most `among` may be pending.

        Raises TimeoutError after `limit_s` or on eviction.
        """
        async with asyncio.timeout(limit_s) as timeout:
            self._pending[timeout] = host
            if len(self._pending) > among:
                self._evict_one()
            try:
                yield
            finally:
                self._pending.pop(timeout, None)

    def _evict_one(self) -> None:
        ((most, _),) = Counter(self._pending.values()).most_common(1)  # ties go to the earliest
        oldest = next(each for each, host in self._pending.items() if host == most)
        del self._pending[oldest]
        with contextlib.suppress(RuntimeError):  # its timeout is already firing
            oldest.reschedule(asyncio.get_running_loop().time())


def bind(address: str) -> socket.socket:
    """Return a listening socket. Raises InUseError if the port is taken or the address is not this host's."""
    host, port = parse_address(address)
    try:
        family, kind, proto, _, where = socket.getaddrinfo(
            host, port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE
        )[0]
        listening = socket.socket(family, kind, proto)
        try:
            listening.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            limit_segments(listening)  # for peers of earlier releases, which do not ask for that
            listening.bind(where)
            listening.listen(512)
            listening.setblocking(False)
        except BaseException:
            listening.close()
            raise
    except OSError as error:
        if error.errno == errno.EADDRINUSE:
            raise InUseError(
                f"{address} is in use by another program: stop it, or set node.listen to a free port"
            ) from None
        raise InUseError(f"cannot listen on {address}: {reason(error)}") from None
    return listening


class Listener:
    """Accepts until cancelled. `control` receives TLS connections, and `data` receives data connections.

    While `tunnels` returns a function, that receives the tunnels before their handshake. A TLS session could not move
    to another process after it.
    """

    def __init__(
        self,
        listening: socket.socket,
        tls: ssl.SSLContext,
        control: Control,
        data: Plain,
        tunnels: Callable[[], Greet | None] = lambda: None,
    ) -> None:
        self._tunnels = tunnels
        self._listening = listening
        self._tls = tls
        self._control = control
        self._data = data
        self._half_open = PendingHandshakes()

    async def run(self) -> None:
        """Accept until cancelled; then every connection it accepted is closed too."""
        with self._listening:
            self._listening.setblocking(False)
            async with asyncio.TaskGroup() as tasks:
                while True:
                    try:  # not `sock_accept`, which drops a connection that arrives together with the cancellation
                        accepted, _ = self._listening.accept()
                    except BlockingIOError:
                        await readable(self._listening)
                        continue
                    except OSError as error:
                        # Out of descriptors, or the peer was gone already: neither ends the listener.
                        _log.warning("accept failed", reason=str(error))
                        await asyncio.sleep(0.1)
                        continue
                    tasks.create_task(self._serve(accepted))
                    await asyncio.sleep(0)  # a task that is cancelled before its start would not close the connection

    async def _serve(self, accepted: socket.socket) -> None:
        try:
            accepted.setblocking(False)
            accepted.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            host = str(accepted.getpeername()[0])
            async with contextlib.AsyncExitStack() as stack:
                async with self._half_open.place(host, among=MAX_HALF_OPEN, limit_s=FIRST_BYTES_S):
                    if await _peek(accepted) != _TLS_HANDSHAKE:
                        run: Callable[[], Awaitable[None]]
                        run = partial(self._data, accepted, await _read_exactly(accepted, PREAMBLE_BYTES))
                    elif self._tunnels() and (hello := await _tunnel_hello(accepted)) and (greet := self._tunnels()):
                        run = await stack.enter_async_context(greet(accepted, hello))
                    else:
                        run = partial(self._control, *await tls_setup.answer(accepted, self._tls))
                await run()
        except (OSError, TimeoutError, EOFError) as error:
            # A port scan, a non-member or a broken path (ssl.SSLError is an OSError), so not worth a warning.
            _log.debug("connection refused", reason=str(error) or type(error).__name__)
            accepted.close()
        except asyncio.CancelledError:
            accepted.close()
            raise
        except Exception:
            # A bug triggered by a client must end only this connection, not the node.
            _log.exception("connection handler failed")
            accepted.close()


async def _tunnel_hello(connection: socket.socket) -> bytes:
    """Return a ClientHello that offers a tunnel, without consuming it, or else nothing. The handshake confirms that."""
    pause_s = 0.001
    while True:
        start = connection.recv(_MAX_RECORD_BYTES, socket.MSG_PEEK)
        if len(start) >= min(5 + int.from_bytes(start[3:5]), _MAX_RECORD_BYTES):  # RFC 8446, section 5.1
            return start if tls_setup.ALPN_TUNNELS.encode() in start else b""
        await asyncio.sleep(pause_s := min(2 * pause_s, 0.25))  # the socket is readable already, so no event comes


async def _peek(connection: socket.socket) -> int:
    """Return the first byte without consuming it. Raises EOFError if it is absent or starts no known protocol."""
    await readable(connection)
    first = connection.recv(1, socket.MSG_PEEK)
    if not first:
        raise EOFError("closed before the first byte")
    if first[0] not in (_TLS_HANDSHAKE, MAGIC[0]):
        raise EOFError(f"begins with byte {first[0]}: neither TLS nor a data connection")
    return first[0]


async def _read_exactly(connection: socket.socket, size: int) -> bytes:
    loop = asyncio.get_running_loop()
    data = b""
    while len(data) < size:
        more = await loop.sock_recv(connection, size - len(data))
        if not more:
            raise EOFError("closed within the preamble")
        data += more
    return data
