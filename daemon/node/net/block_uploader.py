"""Upload 4 MiB blocks of a version's files.

One job in a thread reads a block into a buffer, verifies it and encrypts it there. A data connection sends it from that
buffer. Without a key or such a connection, a block goes over TLS in pieces.
"""

from __future__ import annotations

import asyncio
from collections import Counter, deque
from collections.abc import Awaitable, Callable
from contextlib import ExitStack
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Final, Protocol

from ....protocol.swarm.core import Swarm
from ....protocol.wire.encryption import TAG_BYTES, unfilled
from ....protocol.wire.layout import BLOCK_BYTES
from ....protocol.wire.messages import PIECE_BYTES, BlockPiece, BlockReject, Reason
from .data.sealed_blocks import KEY_BYTES, frame_name, seal_block
from .data.uploader import DRAIN_S

if TYPE_CHECKING:
    from .data.chunk_io import ChunkIo
    from .data.priority import TrafficPriority
    from .peer import Peer

SENT_AT_ONCE: Final = 8
"""The blocks that uploads may hold in memory even under the lowest memory limit."""

SENT_EACH: Final = 2
"""The most blocks held for a peer that gets them over TLS."""

_WHOLE_BLOCK_RATE: Final = 16 << 20
"""Under a lower rate limit, in bytes per second, blocks go in pieces, because these can be paced."""


@dataclass(frozen=True, slots=True)
class Sealed:
    """A verified block, encrypted with the key of its request."""

    body: memoryview


Block = bytes | Sealed

BlockingRead = Callable[[memoryview], bytes | memoryview | None]
"""Returns a verified block or None. It may put the block at the start of the buffer that it gets."""

RunRead = Callable[[BlockingRead], Awaitable[Block | None]]


async def copy_in_thread(read: BlockingRead) -> bytes | None:
    """Run a read, and return the block as it is."""
    return await asyncio.to_thread(_copy, read, unfilled(BLOCK_BYTES))


class ReadBlock(Protocol):
    """The source of the blocks that are uploaded."""

    async def __call__(
        self, manifest: bytes, block: int, /, *, pin: bool = True, run: RunRead = copy_in_thread
    ) -> Block | None:
        """Return a verified block, or None if no slot holds it. One from a file is what `run` makes of it."""


class _Shares:
    """Divides `count` places for blocks among peers.

    A peer gets another only while it holds fewer than are free, so that a slow one always leaves some to the others.
    """

    def __init__(self, count: int) -> None:
        self._free = count
        self._held: Counter[int] = Counter()
        self._waiting: dict[int, deque[tuple[int, asyncio.Future[None]]]] = {}

    async def acquire(self, peer: int, most: int) -> None:
        """Wait for a place, and until the peer holds fewer than `most`."""
        turn = asyncio.get_running_loop().create_future()
        self._waiting.setdefault(peer, deque()).append((most, turn))
        self._grant()
        try:
            await turn
        except asyncio.CancelledError:
            if not turn.cancelled():
                self.release(peer)
            raise

    def release(self, peer: int) -> None:
        """Give back a place."""
        self._free += 1
        self._held[peer] -= 1
        if not self._held[peer]:
            del self._held[peer]
        self._grant()

    def _grant(self) -> None:
        while True:
            able = (peer for peer, turns in self._waiting.items() if self._held[peer] < min(self._free, turns[0][0]))
            if (peer := min(able, key=self._held.__getitem__, default=None)) is None:
                return
            turns = self._waiting.pop(peer)
            _, turn = turns.popleft()
            if turns:
                self._waiting[peer] = turns  # behind the others
            if not turn.cancelled():
                self._free -= 1
                self._held[peer] += 1
                turn.set_result(None)


class BlockUploader:
    """Answers block requests within the rate and memory limits of `chunk_io`."""

    def __init__(self, swarm: Swarm, chunk_io: ChunkIo, priority: TrafficPriority) -> None:
        self.read: ReadBlock = _no_block
        """Reads a block from a slot. Set by the node."""
        self.count_sent: Callable[[Peer, int], None] = lambda _peer, _size_bytes: None
        self.sending: Callable[[], None] = lambda: None
        """Called before a block goes to a data connection."""
        self._swarm = swarm
        self._chunk_io = chunk_io
        self._priority = priority
        self._shares = _Shares(max(SENT_AT_ONCE, chunk_io.upload_bytes // BLOCK_BYTES))
        self._throttled = asyncio.Lock()
        self._requests = 0

    @property
    def is_busy(self) -> bool:
        """Whether any request is being answered."""
        return self._requests > 0

    async def send(
        self, peer: Peer, request: int, manifest: bytes, block: int, *, pin: bool = True, key: bytes = b""
    ) -> None:
        """Send a requested block, or a reject if no slot holds it. `key` is that of the request."""
        read = partial(self._read, peer, manifest, block, pin=pin)
        counted = ExitStack()  # among the peer's open requests
        counted.callback(self._swarm.blocks.served, peer.number)
        self._requests += 1
        try:
            most = len(peer.lanes) + self._chunk_io.block_threads.count if self._may_seal(peer, key) else SENT_EACH
            await self._shares.acquire(peer.number, most)
            try:
                data = await read(key if self._may_seal(peer, key) else b"")
                if isinstance(data, Sealed):
                    if await self._send_sealed(peer, key, data, counted.close):
                        return
                    data = await read(b"")
                if isinstance(data, bytes):
                    await self._send_pieces(peer, request, data)
                else:
                    peer.send(BlockReject(request, Reason.MISSING))
            finally:
                self._shares.release(peer.number)
        except TimeoutError:
            peer.close()  # it is not reading, and holds memory that others need
        except OSError:
            pass  # the connection is closed, and its requests with it
        finally:
            self._requests -= 1
            counted.close()

    def _may_seal(self, peer: Peer, key: bytes) -> bool:
        return len(key) == KEY_BYTES and bool(peer.lanes) and not is_slow(self._chunk_io.limits.upload)

    async def _read(self, peer: Peer, manifest: bytes, block: int, key: bytes, *, pin: bool) -> Block | None:
        """Return a verified block, sealed if there is a key. Raises OSError if the peer is gone."""

        async def run(read: BlockingRead) -> Block | None:
            if peer.is_closed:  # so are the threads, if this node is stopping
                return None
            buffer = self._chunk_io.buffers.take(BLOCK_BYTES + TAG_BYTES)
            job = partial(_seal, key, read, buffer) if key else partial(_copy, read, buffer)
            return await self._chunk_io.block_threads.do(job)

        await self._priority.let_steps_pass()
        if peer.is_closed:
            raise ConnectionResetError("the connection is gone")
        data = await self.read(manifest, block, pin=pin, run=run)
        return await run(lambda _: data) if key and isinstance(data, bytes) else data

    async def _send_sealed(self, peer: Peer, key: bytes, block: Sealed, served: Callable[[], None]) -> bool:
        """Send a block on a data connection. Returns False if there is none to use. Raises TimeoutError."""
        size = len(block.body) - TAG_BYTES

        async def turn() -> None:
            await self._priority.let_steps_pass()
            async with self._throttled:  # or a patch would wait for all the blocks that are booked
                await self._chunk_io.throttle_upload(size)
            served()  # now, because the peer's next request may arrive before the thread that sends has returned
            self.sending()

        is_sent = await peer.uploader.send_block(frame_name(key), block.body, turn)
        if is_sent:
            self.count_sent(peer, size)
        return is_sent

    async def _send_pieces(self, peer: Peer, request: int, data: bytes) -> None:
        for offset in range(0, len(data), PIECE_BYTES):
            piece = data[offset : offset + PIECE_BYTES]
            await self._priority.give_way(len(piece))
            await self._chunk_io.throttle_upload(len(piece))
            peer.send(BlockPiece(request, offset, len(data), piece))
            self.count_sent(peer, len(piece))
            async with asyncio.timeout(DRAIN_S):
                await peer.drained()


def is_slow(rate_limit: float) -> bool:
    """Whether blocks go over TLS in pieces under this rate limit."""
    return 0 < rate_limit < _WHOLE_BLOCK_RATE


def _seal(key: bytes, read: BlockingRead, buffer: memoryview) -> Sealed | None:
    data = read(buffer)
    return None if data is None else Sealed(seal_block(key, data, buffer))


def _copy(read: BlockingRead, buffer: memoryview) -> bytes | None:
    data = read(buffer)
    return None if data is None else bytes(data)


async def _no_block(_manifest: bytes, _block: int, **_: object) -> None:
    return None
