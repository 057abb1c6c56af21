"""Transfer bytes between processes over a plain socket, a data connection or TLS."""

from __future__ import annotations

import asyncio
import ssl
from collections.abc import AsyncIterator, Callable, Iterable
from contextlib import asynccontextmanager
from typing import Protocol

from patchswarm.daemon.net.data.congestion import unshared
from patchswarm.daemon.net.data.data_connection import DataConnection
from patchswarm.protocol.wire.data_frames import DataFrameCodec
from patchswarm.protocol.wire.framing import FrameDecoder, encode_frame
from patchswarm.protocol.wire.messages import PIECE_BYTES, Piece, decode_message, encode_message
from patchswarm.storage.chunk_store import ChunkFile

HOST = "127.0.0.1"
_KEY = bytes(32)
_READ_BYTES = 256 * 1024


class Control(Protocol):
    """The receiving end, as far as it can be held up."""

    def pause_reading(self) -> None:
        """Read no more for now."""

    def resume_reading(self) -> None:
        """Read on."""


Received = Callable[[Control, bytes, bytearray | memoryview], None]
"""Takes a chunk's name and its bytes."""


class LaneSender:
    """Sends chunks from their files."""

    def __init__(self, lane: DataConnection) -> None:
        self._lane = lane

    async def send(self, name: bytes, chunk: ChunkFile) -> None:
        """Send a chunk once there is room for it."""
        if not await self._lane.send(name, chunk):
            raise ConnectionError("the lane broke")

    async def close(self) -> None:
        """Close when all has left."""
        await self._lane.finish()


class StreamSender:
    """Sends chunks from memory, each in the frames that `frames(name, sealed)` makes of it."""

    def __init__(self, writer: asyncio.StreamWriter, frames: Callable[[bytes, bytes], Iterable[bytes]]) -> None:
        self._writer = writer
        self._frames = frames

    async def send(self, name: bytes, sealed: bytes) -> None:
        """Send a chunk once there is room for it."""
        for frame in self._frames(name, sealed):
            self._writer.write(frame)
            await self._writer.drain()

    async def close(self) -> None:
        """Close when all has left."""
        self._writer.close()
        await self._writer.wait_closed()


def _pieces(name: bytes, sealed: bytes) -> Iterable[bytes]:
    """A chunk in pieces, as control connections carry it; its number there is its name."""
    request = int.from_bytes(name[:4], "big")
    for offset in range(0, len(sealed), PIECE_BYTES):
        piece = Piece(request, offset, len(sealed), sealed[offset : offset + PIECE_BYTES])
        yield encode_frame(encode_message(piece))


def _lane(
    expected: Callable[[bytes], int | None],
    received: Callable[[DataConnection, bytes, memoryview], None],
    closed: Callable[[DataConnection], None],
    *,
    dialler: bool,
) -> DataConnection:
    return DataConnection(DataFrameCodec(_KEY, dialler=dialler), unshared(), expected, received, closed)


async def connect(kind: str, port: int, context: ssl.SSLContext) -> LaneSender | StreamSender:
    """The sending end of a channel of this kind: "plain", "tls" (both plain copies), "lane" or "pieces" (over TLS).

    "feed" is a lane to whoever reads it, but sent from memory: in long runs, as a network card leaves what it gets,
    and not page by page, as what is sent from a file gets to a reader on the same host.
    """
    if kind == "lane":
        _, lane = await asyncio.get_running_loop().create_connection(
            lambda: _lane(lambda _: None, lambda *_: None, lambda _: None, dialler=True), HOST, port
        )
        return LaneSender(lane)
    _, writer = await asyncio.open_connection(HOST, port, ssl=context if kind in ("tls", "pieces") else None)
    if kind == "pieces":
        return StreamSender(writer, _pieces)
    if kind == "feed":
        codec = DataFrameCodec(_KEY, dialler=True)
        return StreamSender(writer, lambda name, sealed: (codec.header(name, len(sealed)), sealed))
    return StreamSender(writer, lambda _, sealed: (sealed,))


class _Hold:
    """Holds up a reader of pieces."""

    def __init__(self) -> None:
        self.released = asyncio.Event()
        self.released.set()

    def pause_reading(self) -> None:
        self.released.clear()

    def resume_reading(self) -> None:
        self.released.set()


class _Discard(asyncio.BufferedProtocol):
    """Takes bytes into one buffer and forgets them."""

    def __init__(self, size: int, ended: asyncio.Event) -> None:
        self._buffer = bytearray(size)
        self._ended = ended

    def get_buffer(self, sizehint: int) -> bytearray:
        del sizehint
        return self._buffer

    def buffer_updated(self, nbytes: int) -> None:
        pass

    def connection_lost(self, exc: Exception | None) -> None:
        del exc
        self._ended.set()


@asynccontextmanager
async def listening(
    kind: str, size: int, context: ssl.SSLContext, received: Received
) -> AsyncIterator[tuple[int, asyncio.Event]]:
    """The receiving end: its port, and an event that is set when its one connection has ended.

    Chunks of `size` bytes go to `received`; the plain copies forget what comes.
    """
    ended = asyncio.Event()
    loop = asyncio.get_running_loop()
    if kind == "lane":
        server = await loop.create_server(
            lambda: _lane(lambda _: size, received, lambda _: ended.set(), dialler=False), HOST, 0
        )
    elif kind == "pieces":

        async def read(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            await _read_pieces(reader, received)
            writer.close()
            ended.set()

        server = await asyncio.start_server(read, HOST, 0, ssl=context)
    else:
        secure = context if kind == "tls" else None
        server = await loop.create_server(lambda: _Discard(size, ended), HOST, 0, ssl=secure)
    async with server:
        yield server.sockets[0].getsockname()[1], ended


async def _read_pieces(reader: asyncio.StreamReader, received: Received) -> None:
    """What `Peer` does with pieces; the request's number is the beginning of the name."""
    decoder, hold = FrameDecoder(), _Hold()
    body = bytearray()
    while data := await reader.read(_READ_BYTES):
        for frame in decoder.feed(data):
            piece = decode_message(frame)
            assert isinstance(piece, Piece)
            body += piece.data
            if len(body) == piece.size:
                received(hold, piece.request.to_bytes(4, "big"), body)
                body = bytearray()
        await hold.released.wait()
