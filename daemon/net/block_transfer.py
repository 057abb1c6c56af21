"""Download, verify and upload 4 MiB blocks of a version's files."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Iterable
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final, Protocol
from weakref import WeakKeyDictionary, WeakValueDictionary

from ...protocol.errors import ProtocolError
from ...protocol.ids import digest
from ...protocol.swarm.core import Swarm
from ...protocol.wire.messages import PIECE_BYTES, BlockPiece, BlockReject, Reason
from ...storage.verify import DIGEST_BYTES

if TYPE_CHECKING:
    from .chunk_io import ChunkIo
    from .peer import Peer
    from .priority import TrafficPriority

LOOK_S: Final = 0.5
"""Interval at which a download checks whether any peer is left to ask."""

SENT_AT_ONCE: Final = 8
"""The most blocks read for uploads at a time, which bounds their memory."""

SENT_EACH: Final = 2
"""The same limit per peer, so that one slow peer cannot block the others."""

DRAIN_S: Final = 10.0
"""A peer that does not accept a piece of a block within this time is disconnected."""


class ReadBlock(Protocol):
    """The source of the blocks that are uploaded."""

    async def __call__(self, manifest: bytes, block: int, /, *, pin: bool = True) -> bytes | None:
        """Return a verified block, or None if no slot holds it."""


@dataclass(slots=True)
class _Job:
    """One download. A request stays open until its block leaves the queue, which bounds it."""

    digests: bytes
    verified: asyncio.Queue[tuple[int, int, int, bytes] | None] = field(default_factory=asyncio.Queue)
    """(connection, request, block, data), or None to have the download check whether any peer is left."""


class BlockTransferDriver:
    """Transfers blocks within the rate limits of `chunk_io`. `run_effects` runs the protocol core's effects."""

    def __init__(
        self,
        swarm: Swarm,
        chunk_io: ChunkIo,
        priority: TrafficPriority,
        run_effects: Callable[[], None],
        now: Callable[[], float],
    ) -> None:
        self.read: ReadBlock = _no_block
        """Reads a block from a slot. Set by the node."""
        self._swarm = swarm
        self._chunk_io = chunk_io
        self._priority = priority
        self._run_effects = run_effects
        self._now = now
        self._jobs: dict[bytes, _Job] = {}
        self._pieces: dict[tuple[int, int], bytearray] = {}
        self._sending = asyncio.Semaphore(SENT_AT_ONCE)
        self._sending_each: WeakKeyDictionary[Peer, asyncio.Semaphore] = WeakKeyDictionary()
        self._download_locks: WeakValueDictionary[bytes, asyncio.Lock] = WeakValueDictionary()

    async def fetch(self, manifest: bytes, numbers: Iterable[int], digests: bytes) -> dict[int, bytes]:
        """Return verified blocks of a version, leaving out those that no peer serves."""
        got: dict[int, bytes] = {}

        async def keep(block: int, data: bytes) -> None:
            got[block] = data

        await self.download(manifest, numbers, digests, keep, pin=False)
        return got

    async def download(
        self,
        manifest: bytes,
        numbers: Iterable[int],
        digests: bytes,
        consume: Callable[[int, bytes], Awaitable[None]],
        *,
        pin: bool,
    ) -> int:
        """Pass verified blocks to `consume(number, data)` until all have come or every peer has refused.

        Returns how many came. With `pin`, peers are asked to keep the version meanwhile.
        """
        blocks, left, count = self._swarm.blocks, set(numbers), 0
        async with self._download_locks.setdefault(manifest, asyncio.Lock()):
            job = self._jobs[manifest] = _Job(digests)
            try:
                blocks.want(manifest, left, self._now(), pin=pin)
                self._run_effects()
                while not left <= blocks.unobtainable(manifest):
                    arrival = None
                    with contextlib.suppress(TimeoutError):
                        async with asyncio.timeout(LOOK_S):
                            arrival = await job.verified.get()
                    if arrival is not None:
                        number, request, block, data = arrival
                        self._close(number, request, good=True)
                        if block in left:
                            await consume(block, data)
                            left.remove(block)
                            count += 1
            finally:
                del self._jobs[manifest]
                blocks.unwant(manifest)
        return count

    def refused(self) -> None:
        """Wake the downloads after a peer has refused a block."""
        for job in self._jobs.values():
            if job.verified.empty():
                job.verified.put_nowait(None)

    def _close(self, number: int, request: int, *, good: bool) -> None:
        self._swarm.blocks.arrived(number, request, self._now(), good=good)
        self._run_effects()

    def take(self, number: int, piece: BlockPiece) -> bytearray | None:
        """Add a piece of a block received on connection `number`. Returns the block once complete, for `check`.

        Raises ProtocolError if the pieces are out of order.
        """
        asked = self._swarm.blocks.pending_block(number, piece.request)
        if asked is None:
            self._pieces.pop((number, piece.request), None)
            return None  # the request was closed meanwhile
        self._swarm.blocks.note_progress(number, self._now())
        key = (number, piece.request)
        body = self._pieces.setdefault(key, bytearray())
        if piece.offset != len(body) or len(body) + len(piece.data) > piece.size:
            raise ProtocolError(f"pieces of block {asked[1]} are out of order")
        body += piece.data
        return self._pieces.pop(key) if len(body) == piece.size else None

    async def check(self, number: int, request: int, body: bytearray) -> None:
        """Verify a received block and pass it to its download."""
        asked = self._swarm.blocks.pending_block(number, request)
        job = self._jobs.get(asked[0]) if asked is not None else None
        if asked is None:
            return
        if job is None:  # the download has ended; just close the request
            self._swarm.blocks.arrived(number, request, self._now(), good=True)
            return
        block = asked[1]
        name = await asyncio.to_thread(digest, body)
        good = name == job.digests[DIGEST_BYTES * block : DIGEST_BYTES * (block + 1)]
        self._swarm.blocks.hold_off(self._now() + self._chunk_io.book_download(len(body)))
        if good and self._jobs.get(asked[0]) is job:
            job.verified.put_nowait((number, request, block, bytes(body)))
        else:
            self._close(number, request, good=good)

    async def send(self, peer: Peer, request: int, manifest: bytes, block: int, *, pin: bool = True) -> None:
        """Send a requested block in pieces, or a reject if no slot holds it."""
        each = self._sending_each.setdefault(peer, asyncio.Semaphore(SENT_EACH))
        try:
            async with each, self._sending:
                data = await self.read(manifest, block, pin=pin)
                if data is None:
                    peer.send(BlockReject(request, Reason.MISSING))
                    return
                for offset in range(0, len(data), PIECE_BYTES):
                    piece = data[offset : offset + PIECE_BYTES]
                    await self._priority.give_way(len(piece))
                    await self._chunk_io.throttle_upload(len(piece))
                    peer.send(BlockPiece(request, offset, len(data), piece))
                    async with asyncio.timeout(DRAIN_S):
                        await peer.drained()
        except TimeoutError:
            peer.close()  # it is not reading, and holds an upload slot that others need
        except OSError:
            pass  # the connection is closed, and its requests with it
        finally:
            self._swarm.blocks.served(peer.number)

    def peer_lost(self, number: int) -> None:
        """Drop the partial blocks of a closed connection."""
        for key in [key for key in self._pieces if key[0] == number]:
            del self._pieces[key]


async def _no_block(_manifest: bytes, _block: int, **_: bool) -> bytes | None:
    return None
