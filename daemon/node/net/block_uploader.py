"""Upload 4 MiB blocks of a version's files.

One job in a thread reads a block into a buffer, verifies it, compresses it for a slow link, and encrypts it into
another. A data connection sends it from there. Without a key or such a connection, a block goes over TLS in pieces.
"""

from __future__ import annotations

import asyncio
import time
from collections import deque
from collections.abc import Awaitable, Callable, Coroutine
from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING, Final, NamedTuple, Protocol
from weakref import WeakSet

import structlog

from ....protocol.swarm.core import Swarm
from ....protocol.swarm.effects import ServeBlock
from ....protocol.wire.encryption import TAG_BYTES, unfilled
from ....protocol.wire.layout import BLOCK_BYTES
from ....protocol.wire.manifest import TRADING_REVISION
from ....protocol.wire.messages import PIECE_BYTES, BlockPiece, BlockReject, Reason
from .data.block_compression import compress_block, is_worthwhile
from .data.sealed_blocks import KEY_BYTES, frame_name, seal_block
from .data.uploader import DRAIN_S
from .dial_policy import is_loopback

if TYPE_CHECKING:
    from .data.chunk_io import ChunkIo
    from .data.priority import TrafficPriority
    from .peer import Peer

_log: Final = structlog.get_logger(__name__)

SENT_AT_ONCE: Final = 8
"""The blocks that uploads may hold in memory even under the lowest memory limit."""

SENT_EACH: Final = 2
"""The most blocks held for a peer that gets them over TLS."""

_WHOLE_BLOCK_RATE: Final = 16 << 20
"""Under a lower rate limit, in bytes per second, blocks go in pieces, because these can be paced."""


class Sealed(NamedTuple):
    """A verified block, encrypted with the key of its request."""

    body: memoryview


Block = bytes | Sealed

BlockingRead = Callable[[memoryview], bytes | memoryview | None]
"""Returns a verified block or None. It may put the block at the start of the buffer that it gets."""

RunRead = Callable[[BlockingRead], Awaitable[Block | None]]


async def copy_in_thread(read: BlockingRead) -> bytes | None:
    """Run a read in a thread, and return the block unencrypted."""
    return await asyncio.to_thread(_copy, read, unfilled(BLOCK_BYTES))


class ReadBlock(Protocol):
    """The source of the blocks that are uploaded."""

    async def __call__(
        self, manifest: bytes, block: int, /, *, pin: bool = True, run: RunRead = copy_in_thread
    ) -> Block | None:
        """Return a verified block, or None if no slot holds it. A block from a file is read through `run`."""


@dataclass(slots=True)
class _Requests:
    """The unanswered requests of one peer. Each that is being answered holds a block in memory."""

    waiting: deque[ServeBlock] = field(default_factory=deque)
    answering: int = 0


class BlockUploader:
    """Answers block requests within the rate and memory limits of `chunk_io`."""

    def __init__(self, swarm: Swarm, chunk_io: ChunkIo, priority: TrafficPriority) -> None:
        self.read: ReadBlock = _no_block
        """Reads a block from a slot. Set by the node."""
        self.count_sent: Callable[[Peer, int], None] = lambda _peer, _size_bytes: None
        self.sending: Callable[[], None] = lambda: None
        """Called before a block goes to a data connection."""
        self.spawn: Callable[[Coroutine[object, object, None]], object] = asyncio.ensure_future
        self._swarm = swarm
        self._chunk_io = chunk_io
        self._priority = priority
        self._room = max(SENT_AT_ONCE, chunk_io.upload_bytes // BLOCK_BYTES)
        self._requests: dict[Peer, _Requests] = {}
        self._throttled = asyncio.Lock()
        self._fast: WeakSet[Peer] = WeakSet()  # the peers whose links take blocks too fast for compression to pay

    @property
    def is_busy(self) -> bool:
        """Whether any request is being answered."""
        return bool(self._requests)

    def serve(self, peer: Peer, request: ServeBlock) -> None:
        """Answer a request in the background, as soon as there is room for its block."""
        requests = self._requests.get(peer) or self._requests.setdefault(peer, _Requests())
        requests.waiting.append(request)
        if self._has_room(peer, requests):
            self.spawn(self._answer(self._begin(peer)))

    def _has_room(self, peer: Peer, requests: _Requests) -> bool:
        """Whether a peer gets another block. It must hold fewer than are free, so a slow peer cannot take them all."""
        if not requests.waiting or requests.answering >= self._room:
            return False
        if requests.answering < SENT_EACH:
            return True
        most = len(peer.lanes) + self._chunk_io.block_threads.count
        return requests.answering < most and self._may_seal(peer, requests.waiting[0].key)

    def _begin(self, peer: Peer) -> tuple[Peer, ServeBlock]:
        requests = self._requests[peer] = self._requests.pop(peer)  # behind the others
        requests.answering += 1
        self._room -= 1
        return peer, requests.waiting.popleft()

    def _next(self) -> tuple[Peer, ServeBlock] | None:
        """Begin a request of the peer that holds the fewest blocks, if there is room for any."""
        chosen, fewest = None, self._room
        for peer, requests in self._requests.items():
            if requests.answering < fewest and self._has_room(peer, requests):
                chosen, fewest = peer, requests.answering
        return None if chosen is None else self._begin(chosen)

    async def _answer(self, begun: tuple[Peer, ServeBlock] | None) -> None:
        """Answer requests one after another while there are any, which costs less than a task for each."""
        while begun is not None:
            peer, asked = begun
            try:
                await self.send(peer, asked.request, asked.manifest, asked.block, pin=asked.pin, key=asked.key)
            except Exception:
                # `send` handles the errors of connections, so this is a bug. The peer's request times out and goes to
                # another holder, and the requests behind it must not be left waiting.
                _log.exception("a block could not be sent")
            requests = self._requests[peer]
            requests.answering -= 1
            self._room += 1
            if not requests.answering and not requests.waiting:
                del self._requests[peer]
            begun = self._next()
            while begun is not None and (another := self._next()) is not None:
                self.spawn(self._answer(another))

    async def send(
        self, peer: Peer, request: int, manifest: bytes, block: int, *, pin: bool = True, key: bytes = b""
    ) -> None:
        """Send a requested block now, or a reject if no slot holds it. `key` is that of the request."""
        is_served = False

        async def turn() -> None:
            nonlocal is_served
            if self._priority.is_pausing:
                await self._priority.let_steps_pass()
            if self._chunk_io.limits.upload:
                async with self._throttled:  # or a patch would wait for all the blocks that are booked
                    await self._chunk_io.throttle_upload(size)
            self.sending()
            is_served = True  # now, because the peer's next request may arrive before the sending thread has returned
            self._swarm.blocks.served(peer.number)

        try:
            if key:
                await peer.uploader.first_connection()
            await self._priority.let_steps_pass()
            began_s, compress = time.monotonic(), self._compresses(peer)
            read = partial(self._read, peer, manifest, block, pin=pin, compress=compress)
            data, read_s = await read(key if self._may_seal(peer, key) else b""), time.monotonic()
            if isinstance(data, Sealed):
                size = len(data.body) - TAG_BYTES
                if await peer.uploader.send_block(frame_name(key), data.body, turn):
                    self.count_sent(peer, size)
                else:
                    data = await read(b"")
            if data is None:
                peer.send(BlockReject(request, Reason.MISSING))
                return
            if isinstance(data, bytes):
                await self._send_pieces(peer, request, data)
            if is_worthwhile(read_s - began_s, time.monotonic() - read_s, was_compressed=compress):
                self._fast.discard(peer)
            else:
                self._fast.add(peer)
        except TimeoutError:
            peer.close()  # it is not reading, and holds memory that others need
        except OSError:
            pass  # the connection is closed, and its requests with it
        finally:
            if not is_served:
                self._swarm.blocks.served(peer.number)

    def _may_seal(self, peer: Peer, key: bytes) -> bool:
        return len(key) == KEY_BYTES and bool(peer.lanes) and not is_slow(self._chunk_io.limits.upload)

    def _compresses(self, peer: Peer) -> bool:
        """Whether a peer's next block is compressed. Raises OSError if the peer is gone."""
        if peer in self._fast or is_loopback(peer.remote[0]):
            return False
        state = self._swarm.peers.get(peer.number)
        return state is not None and state.speaks(TRADING_REVISION)

    async def _read(
        self, peer: Peer, manifest: bytes, block: int, key: bytes, *, pin: bool, compress: bool
    ) -> Block | None:
        """Return a verified block, sealed if there is a key. Raises OSError if the peer is gone."""

        async def run(read: BlockingRead) -> Block | None:
            if peer.is_closed:  # so are the threads, if this node is stopping
                return None
            take = partial(self._chunk_io.buffers.take, BLOCK_BYTES + TAG_BYTES)
            read = partial(_compressed, read) if compress else read
            job = partial(_seal, key, read, take(), take()) if key else partial(_copy, read, take())
            return await self._chunk_io.block_threads.do(job)

        if peer.is_closed:
            raise ConnectionResetError("the connection is gone")
        data = await self.read(manifest, block, pin=pin, run=run)
        return await run(lambda _: data) if key and isinstance(data, bytes) else data

    async def _send_pieces(self, peer: Peer, request: int, data: bytes) -> None:
        for offset in range(0, len(data), PIECE_BYTES):
            piece = data[offset : offset + PIECE_BYTES]
            await self._priority.give_way(len(piece))
            await self._chunk_io.throttle_upload(len(piece))
            peer.send(BlockPiece(request, offset, len(data), piece))
            self.count_sent(peer, len(piece))
            await peer.drained(DRAIN_S)


def is_slow(rate_limit: float) -> bool:
    """Whether blocks go over TLS in pieces under this rate limit."""
    return 0 < rate_limit < _WHOLE_BLOCK_RATE


def _compressed(read: BlockingRead, buffer: memoryview) -> bytes | memoryview | None:
    data = read(buffer)
    return None if data is None else compress_block(data)


def _seal(key: bytes, read: BlockingRead, plain: memoryview, buffer: memoryview) -> Sealed | None:
    data = read(plain)
    return None if data is None else Sealed(seal_block(key, data, buffer))


def _copy(read: BlockingRead, buffer: memoryview) -> bytes | None:
    data = read(buffer)
    return None if data is None else bytes(data)


async def _no_block(_manifest: bytes, _block: int, **_: object) -> None:
    return None
