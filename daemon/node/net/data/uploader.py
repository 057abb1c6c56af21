"""Send the chunks and sealed blocks that one peer requested over data connections. Chunks fall back to TLS."""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections import deque
from collections.abc import Awaitable, Callable, Iterator
from typing import Any, Final, Protocol

from .....protocol.wire.messages import PIECE_BYTES, Message, Piece, Reason, Reject
from .....storage.chunk_store import ChunkFile
from ....runtime.threads import within
from .data_connection import DataConnection
from .priority import BLOCK_RATE, CHUNK_S, LEAST_RATE
from .stats import Meter

TLS_FALLBACK_S: Final = 2.0
"""How long chunks and blocks wait for a first data connection before they are sent over TLS."""

DRAIN_S: Final = 10.0
"""A peer that accepts no byte of a block for this long is disconnected."""

UNCONFIRMED_BYTES: Final = 16 * 1024 * 1024
"""The last bytes written to a data connection, up to this many, may not have arrived yet."""

MAX_SERVING: Final = 4096
"""The capacity of each of a peer's two upload queues."""


class Recipient(Protocol):
    """The peer that chunks are sent to."""

    number: int
    lanes: list[DataConnection]
    upload: Meter

    def send(self, message: Message) -> None:
        """Queue a control message."""

    async def drained(self) -> None:
        """Wait until the control connection has room."""


class Source(Protocol):
    """Provides the chunks to upload, and is told when they are sent."""

    async def open(self, name: bytes) -> ChunkFile | None:
        """Open a chunk's file for sending, once the upload limit allows. Returns None if the chunk is gone."""

    async def load(self, name: bytes) -> bytes | None:
        """Read a chunk's encrypted bytes, once the upload limit allows. Returns None if the chunk is gone."""

    def gives_way(self, peer: Recipient, name: bytes) -> bool:
        """Whether a chunk has low priority and may be throttled."""

    def chunk_left(self, peer: Recipient, name: bytes) -> None:
        """Report that a chunk was handed to the network for a peer, or could not be."""

    def count_sent(self, peer: Recipient, size_bytes: int) -> None:
        """Count chunk bytes sent to a peer."""


class _Unconfirmed:
    """The requests whose chunks were written to a connection last. A peer awaits no more than MAX_SERVING."""

    def __init__(self) -> None:
        self._sent: deque[tuple[int, int]] = deque()
        self._size_bytes = 0

    def add(self, request: int, size_bytes: int) -> None:
        while self._size_bytes > UNCONFIRMED_BYTES or len(self._sent) >= MAX_SERVING:
            self._size_bytes -= self._sent.popleft()[1]
        self._sent.append((request, size_bytes))
        self._size_bytes += size_bytes

    def __iter__(self) -> Iterator[int]:
        return (request for request, _ in self._sent)


def _last_use(connection: DataConnection) -> tuple[bool, float]:
    return connection.has_more, connection.began_at_s


class PeerUploader:
    """One peer's upload queues. The three `run_*` methods drain them as tasks of that peer."""

    def __init__(self, source: Source, peer: Recipient) -> None:
        self._source = source
        self._peer = peer
        self._began_s = time.monotonic()
        self._plain: asyncio.Queue[tuple[int, bytes]] = asyncio.Queue(MAX_SERVING)
        self._secure: asyncio.Queue[tuple[int, bytes]] = asyncio.Queue(MAX_SERVING)
        self._queued: dict[int, bytes] = {}  # requests in either queue that were not withdrawn
        self._busy = asyncio.Event()  # set while a chunk awaits a data connection, or there is none
        self._busy.set()
        self._has_connected = asyncio.Event()
        self._is_stopping = False
        self._sending_count = 0  # chunks being written to a socket
        self._idle = asyncio.Event()
        self._idle.set()
        self._with_block: set[DataConnection] = set()
        self._blocks: deque[asyncio.Future[None]] = deque()  # those that wait for a connection

    def serve(self, request: int, name: bytes, *, secure: bool) -> None:
        """Queue a chunk for upload. Rejects the request if the queue is full or this node is stopping."""
        if self._is_stopping:
            self._peer.send(Reject(request, Reason.STOPPING))
            self._source.chunk_left(self._peer, name)
            return
        queue = self._secure if secure else self._plain
        if queue.full() or request in self._queued:
            self._peer.send(Reject(request, Reason.BUSY))
            self._source.chunk_left(self._peer, name)
        else:
            queue.put_nowait((request, name))
            self._queued[request] = name
            self._busy.set()

    def withdraw(self, request: int) -> None:
        """Reject a request whose chunk is still queued. An upload that has started continues."""
        name = self._queued.pop(request, None)
        if name is not None:  # its queue entry is skipped later
            self._peer.send(Reject(request, Reason.BUSY))
            self._source.chunk_left(self._peer, name)

    def reject_all(self) -> None:
        """Reject all queued and future requests, because this node is stopping."""
        self._is_stopping = True
        for queue in (self._plain, self._secure):
            while not queue.empty():
                request, name = queue.get_nowait()
                if self._queued.pop(request, None) is not None:
                    self.serve(request, name, secure=False)

    async def finish(self) -> None:
        """Wait until all started uploads have been written to their sockets."""
        await self._idle.wait()

    @property
    def expects_connection(self) -> bool:
        """Whether the peer is so new that its first data connection may still be opening."""
        return not (self._peer.lanes or self._has_connected.is_set()) and self._opening_s() > 0

    async def first_connection(self) -> None:
        """Wait while `expects_connection` holds."""
        if self.expects_connection:
            await within(self._opening_s(), self._has_connected.wait())

    def _opening_s(self) -> float:
        return self._began_s + TLS_FALLBACK_S - time.monotonic()

    async def send_block(self, name: bytes, sealed: memoryview, turn: Callable[[], Awaitable[None]]) -> bool:
        """Send a sealed block on the next free data connection, once `turn()` has returned.

        A connection takes one block at a time, so that a chunk waits behind no more than that. Returns False if there
        is no connection or it has closed. Raises TimeoutError if the peer does not read.
        """
        self._busy.set()
        lanes, enqueue = self._peer.lanes, self._blocks.append
        while lanes and self._with_block.issuperset(lanes):
            enqueue(woken := asyncio.get_running_loop().create_future())
            await woken
            enqueue = self._blocks.appendleft  # it keeps its place if another block was faster
        connection = min((each for each in lanes if each not in self._with_block), key=_last_use, default=None)
        if connection is None:
            self._wake_block()
            return False
        self._with_block.add(connection)
        try:
            self._wake_block()  # the pool may have grown
            await turn()
            self._peer.upload.add(len(sealed), time.monotonic())
            slow_rate = max(BLOCK_RATE // (len(lanes) or 1), LEAST_RATE)
            return await connection.send_bytes(name, sealed, slow_rate, DRAIN_S)
        finally:
            self._with_block.remove(connection)
            self._wake_block()

    def _wake_block(self) -> None:
        """Wake the first waiting block if a connection is free, or none is left."""
        while self._blocks and not (self._peer.lanes and self._with_block.issuperset(self._peer.lanes)):
            if not (woken := self._blocks.popleft()).cancelled():
                woken.set_result(None)
                return

    @property
    def has_backlog(self) -> bool:
        """Whether chunks or blocks are waiting for a data connection."""
        return not self._plain.empty() or bool(self._blocks)

    async def wait_for_work(self) -> None:
        """Wait until something awaits a data connection, or there is none. This spares idle peers periodic wakeups."""
        if self._peer.lanes and not self.has_backlog and not self._with_block:
            self._busy.clear()
            await self._busy.wait()

    def connection_closed(self) -> None:
        """Wake `wait_for_work`, because a data connection has closed."""
        self._busy.set()

    async def run_connection(self, connection: DataConnection) -> None:
        """Upload over one data connection until it closes.

        The last chunks written to a broken connection may not have arrived, so their requests are all rejected. The
        peer ignores the rejects for chunks that it has, and requests the others again.
        """
        self._has_connected.set()
        unconfirmed = _Unconfirmed()
        gone = asyncio.ensure_future(connection.gone.wait())
        try:
            while connection in self._peer.lanes:
                await connection.ready()  # a chunk stays queued, and can be withdrawn, until it can be sent
                request, name = await self._next(gone)
                if name is None:
                    break
                if self._queued.pop(request, None) is not None:
                    await self._over_connection(connection, request, name, unconfirmed)
        finally:
            gone.cancel()
        for request in unconfirmed if not self._is_stopping else ():  # on shutdown, the Bye ends all requests
            self._peer.send(Reject(request, Reason.BUSY))

    async def run_secure(self) -> None:
        """Upload the chunks that are queued for TLS."""
        while True:
            request, name = await self._secure.get()
            if self._queued.pop(request, None) is None:
                continue
            with self._handing_over():
                sealed = await self._source.load(name)
                self._answer(request, None if sealed is None else len(sealed))
                if sealed is not None:
                    await self._over_tls(request, sealed)
            self._source.chunk_left(self._peer, name)

    async def run_tls_fallback(self) -> None:
        """Move chunks to TLS while there is no data connection. Some firewalls let only TLS through."""
        while True:
            await self.wait_for_work()
            await asyncio.sleep(TLS_FALLBACK_S / 4)
            if self._peer.lanes or self._opening_s() > 0:
                continue
            while not self._plain.empty() and not self._secure.full():
                self._secure.put_nowait(self._plain.get_nowait())

    async def _over_connection(
        self, connection: DataConnection, request: int, name: bytes, unconfirmed: _Unconfirmed
    ) -> None:
        with self._handing_over():
            chunk = await self._source.open(name)
            self._answer(request, None if chunk is None else chunk.size)
            self._source.chunk_left(self._peer, name)  # reported at the start, so that the next waiting peer is served
            if chunk is not None:
                unconfirmed.add(request, chunk.size)
                slow_rate = max(int(chunk.size / CHUNK_S / len(self._peer.lanes or [connection])), LEAST_RATE)
                connection.slow_rate = slow_rate if self._source.gives_way(self._peer, name) else 0
                with contextlib.closing(chunk):
                    await connection.send(name, chunk)

    @contextlib.contextmanager
    def _handing_over(self) -> Iterator[None]:
        """Count an upload as in progress while the context lasts."""
        self._sending_count += 1
        self._idle.clear()
        try:
            yield
        finally:
            self._sending_count -= 1
            if not self._sending_count:
                self._idle.set()

    async def _next(self, gone: asyncio.Future[Any]) -> tuple[int, bytes | None]:
        """Return the next (request, chunk name), with None as the name once the connection has closed."""
        if not self._plain.empty():
            return self._plain.get_nowait()
        getting = asyncio.ensure_future(self._plain.get())
        try:
            await asyncio.wait((getting, gone), return_when=asyncio.FIRST_COMPLETED)
            return getting.result() if getting.done() else (0, None)
        finally:
            getting.cancel()

    def _answer(self, request: int, size: int | None) -> None:
        """Count a chunk that is about to be sent, or reject its request as missing if `size` is None."""
        if size is None:
            self._peer.send(Reject(request, Reason.MISSING))
        else:
            self._peer.upload.add(size, time.monotonic())
            self._source.count_sent(self._peer, size)

    async def _over_tls(self, request: int, sealed: bytes) -> None:
        for offset in range(0, len(sealed), PIECE_BYTES):
            self._peer.send(Piece(request, offset, len(sealed), sealed[offset : offset + PIECE_BYTES]))
            await self._peer.drained()
