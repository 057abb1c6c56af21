"""Let a process that stops wait until its clients have the responses that it has written.

A response's tail lies in the transport, which ends with the process, and then in the kernel. The kernel's megabytes
end with the container or the machine, and are also dropped if the client sends anything after the close.
Nothing reports that these buffers are empty, so they are polled. The caller sets the time limit.
"""

from __future__ import annotations

import asyncio
import contextlib
import fcntl
import select
import socket
import ssl
import sys
import termios
from collections.abc import AsyncIterator, Awaitable, Callable, Collection
from pathlib import Path
from typing import Final

from aiohttp import web

_POLL_S: Final = 0.05
_BYTES_ACKED: Final = slice(120, 128)
"""Where struct tcp_info (linux/tcp.h) has tcpi_bytes_acked."""
_BACKLOG: Final = 4096
_SHUTDOWN_S: Final = 1.0
_TLS_CLOSE_S: Final = 3600.0
"""A TLS transport drops what it has not sent this long after its close. The default is 30 s."""
_FIN_QUEUED: Final = frozenset({"04", "09", "0B"})
"""FIN_WAIT1, LAST_ACK and CLOSING in /proc/net/tcp. The FIN counts as one byte of the queue."""


@contextlib.asynccontextmanager
async def serve_http(
    app: web.Application,
    listeners: Collection[socket.socket],
    tls: ssl.SSLContext | None,
    written: Callable[[], Awaitable[None]],
) -> AsyncIterator[Callable[[], Awaitable[None]]]:
    """Serve during the context. Yields a function that waits for `written`, and then until the clients have it all."""
    runner = web.AppRunner(app, handler_cancellation=True, access_log=None, shutdown_timeout=_SHUTDOWN_S)
    await runner.setup()
    server, ports = runner.server, {each.getsockname()[1] for each in listeners}
    assert server is not None
    close_s = _TLS_CLOSE_S if tls else None

    async def delivered() -> None:
        await written()
        await _until_flushed(server.connections)
        await until_acknowledged(ports)

    async with contextlib.AsyncExitStack() as stack:
        stack.push_async_callback(runner.cleanup)
        for each in listeners:
            accepting = await asyncio.get_running_loop().create_server(
                server, sock=each, backlog=_BACKLOG, ssl=tls, ssl_shutdown_timeout=close_s, start_serving=False
            )
            stack.push_async_callback(_close, accepting)  # first, because the start can be cancelled
            await accepting.start_serving()
        yield delivered


async def until_acknowledged(ports: Collection[int]) -> None:
    """Wait until the kernel's send queue has been empty once for each connection at these local ports.

    That includes the sockets of other processes, and closed ones. Later connections do not prolong the wait.
    """
    waiting = await asyncio.to_thread(_sending, ports)
    while waiting:
        await _pause()
        waiting &= await asyncio.to_thread(_sending, ports)


async def _close(server: asyncio.AbstractServer) -> None:
    """Stop accepting, and close the server one turn of the event loop later.

    The standard loop leaks a connection that it has accepted in the turn before the close. uvloop does not.
    """
    with contextlib.closing(server):
        if isinstance(server, asyncio.Server):
            for each in server.sockets:
                server.get_loop().remove_reader(each)
            await asyncio.sleep(0)


async def _pause() -> None:
    await asyncio.sleep(_POLL_S)


async def _until_flushed(connections: Collection[web.RequestHandler]) -> None:
    """Wait until the connections' transports have flushed all their data.

    A TLS transport hides the buffer below it. That buffer is empty if a turn of the loop adds nothing to an idle
    socket.
    """
    while True:
        before = {each: _delivered_bytes(each.transport) for each in connections}
        for _ in range(2):  # the first resumes this task before the loop writes
            await asyncio.sleep(0)
        connections = [each for each, was in before.items() if was is None or was != _delivered_bytes(each.transport)]
        if not connections:
            return
        await _pause()


def _delivered_bytes(transport: asyncio.Transport | None) -> int | None:
    """Return how much the client has acknowledged, None if more is on its way, or 0 if there is no way to tell."""
    if transport is None or (connection := transport.get_extra_info("socket")) is None:
        return 0
    if transport.get_write_buffer_size():
        return None
    with contextlib.suppress(OSError, ValueError):  # the socket has just closed, or a sandbox lacks the ioctl
        writable = select.poll()
        writable.register(connection.fileno(), select.POLLOUT)
        if not writable.poll(0):
            return None
        if int.from_bytes(fcntl.ioctl(connection.fileno(), termios.TIOCOUTQ, bytes(4)), sys.byteorder):
            return None
    with contextlib.suppress(OSError):
        info = connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _BYTES_ACKED.stop)
        return int.from_bytes(info[_BYTES_ACKED], sys.byteorder)
    return 0


def _sending(ports: Collection[int]) -> set[tuple[str, str]]:
    """Return both addresses of each connection that has unacknowledged data."""
    found, endings = set(), tuple(f":{port:04X}" for port in ports)
    for table in ("tcp", "tcp6"):
        with contextlib.suppress(OSError), Path("/proc/net", table).open(encoding="ascii") as rows:
            for row in rows:
                _, local, remote, state, queues, _ = row.split(maxsplit=5)
                if local.endswith(endings) and int(queues.partition(":")[0], 16) > (state in _FIN_QUEUED):
                    found.add((local, remote))
    return found
