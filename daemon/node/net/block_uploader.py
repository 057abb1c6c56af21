"""Upload 4 MiB blocks of a version's files."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import TYPE_CHECKING, Final, Protocol
from weakref import WeakKeyDictionary

from ....protocol.swarm.block_transfer import SILENCE_S
from ....protocol.swarm.core import Swarm
from ....protocol.wire.messages import PIECE_BYTES, BlockPiece, BlockReject, Reason
from .data.priority import BLOCK_RATE
from .data.sealed_blocks import KEY_BYTES, frame_name, seal_block

if TYPE_CHECKING:
    from .data.chunk_io import ChunkIo
    from .data.priority import TrafficPriority
    from .peer import Peer

SENT_AT_ONCE: Final = 8
"""The most blocks read for uploads at a time, which bounds their memory."""

SENT_EACH: Final = 2
"""The same limit per peer, so that one slow peer cannot block the others."""

DRAIN_S: Final = 10.0
"""A peer that does not accept a piece of a block within this time is disconnected."""

_WHOLE_BLOCK_RATE: Final = 16 << 20
"""Under a lower rate limit, in bytes per second, blocks go in pieces, because these can be paced."""


class ReadBlock(Protocol):
    """The source of the blocks that are uploaded."""

    async def __call__(self, manifest: bytes, block: int, /, *, pin: bool = True) -> bytes | None:
        """Return a verified block, or None if no slot holds it."""


class BlockUploader:
    """Answers block requests within the rate limits of `chunk_io`."""

    def __init__(self, swarm: Swarm, chunk_io: ChunkIo, priority: TrafficPriority) -> None:
        self.read: ReadBlock = _no_block
        """Reads a block from a slot. Set by the node."""
        self.count_sent: Callable[[Peer, int], None] = lambda _peer, _size_bytes: None
        self._swarm = swarm
        self._chunk_io = chunk_io
        self._priority = priority
        self._sending = asyncio.Semaphore(SENT_AT_ONCE)
        self._sending_each: WeakKeyDictionary[Peer, asyncio.Semaphore] = WeakKeyDictionary()

    async def send(
        self, peer: Peer, request: int, manifest: bytes, block: int, *, pin: bool = True, key: bytes = b""
    ) -> None:
        """Send a requested block, or a reject if no slot holds it. `key` is that of the request."""
        each = self._sending_each.setdefault(peer, asyncio.Semaphore(SENT_EACH))
        try:
            async with each, self._sending:
                data = await self.read(manifest, block, pin=pin)
                if data is None:
                    peer.send(BlockReject(request, Reason.MISSING))
                    return
                if len(key) == KEY_BYTES and await self._send_sealed(peer, key, data):
                    self.count_sent(peer, len(data))
                    return
                for offset in range(0, len(data), PIECE_BYTES):
                    piece = data[offset : offset + PIECE_BYTES]
                    await self._priority.give_way(len(piece))
                    await self._chunk_io.throttle_upload(len(piece))
                    peer.send(BlockPiece(request, offset, len(data), piece))
                    self.count_sent(peer, len(piece))
                    async with asyncio.timeout(DRAIN_S):
                        await peer.drained()
        except TimeoutError:
            peer.close()  # it is not reading, and holds an upload slot that others need
        except OSError:
            pass  # the connection is closed, and its requests with it
        finally:
            self._swarm.blocks.served(peer.number)

    async def _send_sealed(self, peer: Peer, key: bytes, data: bytes) -> bool:
        """Send a block on a data connection. Returns False if there is none to use. Raises TimeoutError."""
        if not peer.lanes or is_slow(self._chunk_io.limits.upload):
            return False
        sealed = await asyncio.to_thread(seal_block, key, data)
        await self._chunk_io.throttle_upload(len(data))
        connection = min(peer.lanes, key=lambda each: each.has_more, default=None)
        if connection is None:
            return False
        clock = asyncio.get_running_loop().time
        async with asyncio.timeout(SILENCE_S) as limit:  # it may have to wait for a chunk first
            slow_rate = BLOCK_RATE // min(len(peer.lanes), SENT_EACH)
            return await connection.send_bytes(
                frame_name(key), sealed, slow_rate, lambda: limit.reschedule(clock() + DRAIN_S)
            )


def is_slow(rate_limit: float) -> bool:
    """Whether blocks go over TLS in pieces under this rate limit."""
    return 0 < rate_limit < _WHOLE_BLOCK_RATE


async def _no_block(_manifest: bytes, _block: int, **_: bool) -> bytes | None:
    return None
