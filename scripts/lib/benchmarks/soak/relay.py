"""Carry connections on loopback through links that can fail."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import socket
import struct
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path
from typing import Final

from patchswarm.daemon.node.pki.tls import ALPN_TUNNELS

LOOPBACK: Final = "127.0.0.1"
_CHUNK_BYTES: Final = 65536
_SLOW_BYTES: Final = 4096
_SLOW_S: Final = 0.4
_CUT_EVERY: Final = 5
"""Chunks, counted over all of a link's connections and both directions."""

Address = int | Path
"""A port on loopback, or a Unix socket."""
Handler = Callable[[asyncio.StreamReader, asyncio.StreamWriter], Awaitable[None]]


class Link:
    """The connections of one kind, which fail together."""

    def __init__(self) -> None:
        self._way = ""
        self._passes = asyncio.Event()
        self._passes.set()
        self._chunks = itertools.count(1)
        self._writers: set[asyncio.StreamWriter] = set()
        self._route: tuple[Address, Address] | None = None
        self._server: asyncio.Server | None = None

    async def listen(self, address: Address, target: Address) -> None:
        """Lead connections from `address` to `target`."""
        self._route = address, target
        self._server = await serve(address, lambda reader, writer: self.carry(reader, writer, target))

    @contextlib.asynccontextmanager
    async def failing(self, way: str) -> AsyncIterator[None]:
        """Fail in one of the schedule's ways for the duration of the context."""
        self._way = way
        if way == "refuse":
            self.close()
        elif way == "reset":
            self._reset_all()
        elif way == "black hole":
            self._passes.clear()
        yield
        self._way = ""
        self._passes.set()
        if way == "refuse" and self._route:
            await self.listen(*self._route)

    def close(self) -> None:
        """Stop listening, and reset all connections."""
        if self._server:
            self._server.close()
        self._reset_all()

    def _reset_all(self) -> None:
        for writer in self._writers:
            _reset(writer)

    async def carry(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, target: Address, first: bytes = b""
    ) -> None:
        """Carry one connection to its end. `first` has been read from it already."""
        ends = [writer]
        self._writers.add(writer)
        try:
            await self._passes.wait()
            if self._way == "refuse":
                raise ConnectionRefusedError
            back, onward = await dial(target)
            ends.append(onward)
            self._writers.add(onward)
            onward.write(first)
            await asyncio.gather(self._pump(reader, onward), self._pump(back, writer))
        except OSError:
            _reset(writer)
        finally:
            self._writers.difference_update(ends)
            for each in ends:
                each.close()

    async def _pump(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Closing `writer` also ends the opposite pump, which reads from the same socket."""
        try:
            while data := await reader.read(_SLOW_BYTES if self._way == "slow" else _CHUNK_BYTES):
                await self._passes.wait()
                if self._way == "slow":
                    await asyncio.sleep(_SLOW_S)
                if self._way == "cut" and next(self._chunks) % _CUT_EVERY == 0:
                    writer.write(data[: len(data) // 2])
                    break
                writer.write(data)
                await writer.drain()
        except OSError:
            await self._passes.wait()
            _reset(writer)
        else:
            await self._passes.wait()
            writer.close()


async def dial(address: Address) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    """Connect to an address. Raises OSError."""
    if isinstance(address, Path):
        return await asyncio.open_unix_connection(address)
    return await asyncio.open_connection(LOOPBACK, address)


async def serve(address: Address, handler: Handler) -> asyncio.Server:
    """Listen at an address."""
    running: set[asyncio.Future[None]] = set()

    def accept(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        task = asyncio.ensure_future(handler(reader, writer))
        running.add(task)
        task.add_done_callback(running.discard)

    if isinstance(address, Path):
        return await asyncio.start_unix_server(accept, address, backlog=4096)
    return await asyncio.start_server(accept, LOOPBACK, address, backlog=4096)


async def serve_proxy(port: int, tunnel: Link, peers: Link) -> asyncio.Server:
    """Be a host's `node.proxy`. Tunnels and peer links go to the same port, so the TLS greeting tells them apart."""

    async def connect(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.closing(writer), contextlib.suppress(OSError, asyncio.IncompleteReadError):
            authority = (await reader.readuntil(b"\r\n\r\n")).split()[1]
            writer.write(b"HTTP/1.1 200 OK\r\n\r\n")
            header = await reader.readexactly(5)
            greeting = header + await reader.readexactly(int.from_bytes(header[3:]))
            link = tunnel if ALPN_TUNNELS.encode() in greeting else peers
            await link.carry(reader, writer, int(authority.rpartition(b":")[2]), greeting)

    return await serve(port, connect)


def _reset(writer: asyncio.StreamWriter) -> None:
    with contextlib.suppress(OSError):  # it is closed already
        writer.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    writer.transport.abort()
