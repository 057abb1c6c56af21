"""Download and verify 4 MiB blocks of a version's files.

Within a site, blocks travel encrypted on data connections. Otherwise, and with older peers, they go over TLS in pieces.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final
from weakref import WeakValueDictionary

import msgspec

from ....protocol.errors import ProtocolError
from ....protocol.ids import digest
from ....protocol.swarm.block_transfer import SILENCE_S
from ....protocol.swarm.core import Swarm
from ....protocol.wire.layout import BLOCK_BYTES
from ....protocol.wire.messages import BlockPiece, BlockRequest
from ....storage.verify import DIGEST_BYTES
from ...runtime.threads import within
from .block_uploader import BlockUploader, is_slow
from .data.sealed_blocks import Awaited, BlockKeys, open_block

if TYPE_CHECKING:
    from .data.chunk_io import ChunkIo
    from .data.data_connection import DataConnection
    from .data.priority import TrafficPriority
    from .peer import Peer

LOOK_S: Final = 0.5
"""Interval at which a download checks whether any peer is left to ask."""

Body = bytes | bytearray | memoryview


@dataclass(slots=True)
class _Job:
    """One download. A request stays open until its block leaves the queue, which bounds it."""

    digests: bytes
    verified: asyncio.Queue[tuple[int, int, int, Body] | None] = field(default_factory=asyncio.Queue)
    """(connection, request, block, data), or None to have the download check whether any peer is left."""


@dataclass(slots=True)
class _Supplier:
    """The state of the blocks that one peer sends on data connections."""

    keys: BlockKeys = field(default_factory=BlockKeys)
    arriving: set[tuple[bytes, int]] = field(default_factory=set)
    """The frames that were arriving at the last look, with their bytes so far."""
    tls_until_s: float = 0.0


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
        self.uploader = BlockUploader(swarm, chunk_io, priority)
        self.count_received: Callable[[int, int], None] = lambda _connection, _size_bytes: None
        self._swarm = swarm
        self._chunk_io = chunk_io
        self._run_effects = run_effects
        self._now = now
        self._jobs: dict[bytes, _Job] = {}
        self._pieces: dict[tuple[int, int], bytearray] = {}
        self._suppliers: dict[int, _Supplier] = {}
        self._download_locks: WeakValueDictionary[bytes, asyncio.Lock] = WeakValueDictionary()

    async def fetch(
        self, manifest: bytes, numbers: Iterable[int], digests: bytes, *, pin: bool = False
    ) -> dict[int, bytes]:
        """Return verified blocks of a version, leaving out those that no peer serves."""
        got: dict[int, bytes] = {}

        async def keep(block: int, data: Body) -> None:
            got[block] = bytes(data)

        await self.download(manifest, numbers, digests, keep, pin=pin)
        return got

    async def download(
        self,
        manifest: bytes,
        numbers: Iterable[int],
        digests: bytes,
        consume: Callable[[int, Body], Awaitable[None]],
        *,
        pin: bool,
        within_site: bool = False,
    ) -> int:
        """Pass verified blocks to `consume(number, data)` until all have come or every peer has refused.

        Returns how many came. With `pin`, peers are asked to keep the version meanwhile. With `within_site`, only
        peers of this node's site are asked.
        """
        blocks, left, count = self._swarm.blocks, set(numbers), 0
        async with self._download_locks.setdefault(manifest, asyncio.Lock()):
            job = self._jobs[manifest] = _Job(digests)
            try:
                blocks.want(manifest, left, self._now(), pin=pin, within_site=within_site)
                self._run_effects()
                while not left <= blocks.unobtainable(manifest):
                    arrival = await within(LOOK_S, job.verified.get())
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

    def with_key(self, peer: Peer, request: BlockRequest) -> BlockRequest:
        """Return a request for a peer at this site, with a key if its block may come on a data connection."""
        supplier = self._suppliers.setdefault(peer.number, _Supplier())
        if not peer.lanes or self._now() < supplier.tls_until_s or is_slow(self._chunk_io.limits.download):
            return request
        return msgspec.structs.replace(request, key=supplier.keys.issue(request.request))

    def expects(self, number: int, name: bytes, size: int) -> bool:
        """Whether a frame on a data connection of peer `number` answers a block request."""
        return number in self._suppliers and self._suppliers[number].keys.expects(name, size)

    def awaits_frames(self, number: int) -> bool:
        """Whether a block is due on the data connections of peer `number`."""
        asked = self._suppliers[number].keys.requests() if number in self._suppliers else ()
        return any(self._swarm.blocks.pending_block(number, request) for request in asked)

    def answered_by(self, number: int, name: bytes) -> Awaited | None:
        """Return the request that a complete frame answers, for `check_sealed`, or None if it is not a block."""
        return self._suppliers[number].keys.take(name) if number in self._suppliers else None

    def note_progress(self, peer: Peer) -> None:
        """Extend the deadlines of a peer's requests if more of a block has arrived since the last call."""
        if supplier := self._suppliers.get(peer.number):
            before = supplier.arriving
            frames = filter(None, (connection.incoming for connection in peer.lanes))
            supplier.arriving = {frame for frame in frames if supplier.keys.expects(frame[0], BLOCK_BYTES)}
            if supplier.arriving - before:
                self._swarm.blocks.note_progress(peer.number, self._now())

    def connection_lost(self, number: int) -> None:
        """Ask a peer again, over TLS, for the blocks that may have been lost with one of its data connections."""
        if supplier := self._suppliers.get(number):
            supplier.tls_until_s = self._now() + SILENCE_S
            for request in supplier.keys.requests():
                self._swarm.blocks.request_again(number, request, self._now())
            self._run_effects()

    async def check_sealed(self, number: int, connection: DataConnection, asked: Awaited, sealed: memoryview) -> None:
        """Decrypt a block that came on a data connection, and go on as `check` does."""
        self._swarm.blocks.note_progress(number, self._now())
        if self._swarm.blocks.pending_block(number, asked.request) is None:
            return
        self._swarm.blocks.received(number, asked.request)
        body = await asyncio.to_thread(open_block, asked.key, sealed)
        if body is not None:
            await self.check(number, asked.request, body)
            return
        connection.close()  # anyone on the path could have done this, so the peer is not blamed
        self.connection_lost(number)
        self._swarm.blocks.request_again(number, asked.request, self._now())
        self._run_effects()

    def take(self, number: int, piece: BlockPiece) -> bytearray | None:
        """Add a piece of a block received on connection `number`. Returns the block once complete, for `check`.

        Raises ProtocolError if the pieces are out of order.
        """
        self._swarm.blocks.note_progress(number, self._now())
        asked = self._swarm.blocks.pending_block(number, piece.request)
        if asked is None:
            self._pieces.pop((number, piece.request), None)
            return None  # the request was closed meanwhile
        if not piece.offset and number in self._suppliers:
            self._suppliers[number].keys.forget(piece.request)
        key = (number, piece.request)
        body = self._pieces.setdefault(key, bytearray())
        if piece.offset != len(body) or len(body) + len(piece.data) > piece.size:
            raise ProtocolError(f"pieces of block {asked[1]} are out of order")
        body += piece.data
        return self._pieces.pop(key) if len(body) == piece.size else None

    async def check(self, number: int, request: int, body: bytearray | memoryview) -> None:
        """Verify a received block and pass it to its download."""
        self.count_received(number, len(body))
        asked = self._swarm.blocks.pending_block(number, request)
        job = self._jobs.get(asked[0]) if asked is not None else None
        if asked is None:
            return
        if job is None:  # the download has ended; just close the request
            self._swarm.blocks.arrived(number, request, self._now(), good=True)
            return
        self._swarm.blocks.received(number, request)
        block = asked[1]
        name = await asyncio.to_thread(digest, body)
        good = name == job.digests[DIGEST_BYTES * block : DIGEST_BYTES * (block + 1)]
        self._swarm.blocks.hold_off(self._now() + self._chunk_io.book_download(len(body)))
        if good and self._jobs.get(asked[0]) is job:
            job.verified.put_nowait((number, request, block, body))
        else:
            self._close(number, request, good=good)

    def peer_lost(self, number: int) -> None:
        """Drop the partial blocks of a closed connection."""
        self._suppliers.pop(number, None)
        for key in [key for key in self._pieces if key[0] == number]:
            del self._pieces[key]
