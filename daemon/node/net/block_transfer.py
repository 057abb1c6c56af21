"""Download and verify 4 MiB blocks of a version's files.

Blocks travel encrypted on data connections. Without one, and from older peers, they come over TLS in pieces.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Hashable, Iterable
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING, Final, NamedTuple

import msgspec
from bitarray import bitarray

from ....protocol.errors import ProtocolError
from ....protocol.ids import digest
from ....protocol.swarm.block_trade import BlockTrade
from ....protocol.swarm.block_transfer import SILENCE_S
from ....protocol.swarm.core import Swarm
from ....protocol.wire.encryption import TAG_BYTES
from ....protocol.wire.layout import BLOCK_BYTES
from ....protocol.wire.messages import BlockPiece, BlockRequest
from ....storage.verify import DIGEST_BYTES
from ...runtime.threads import finish, within
from .block_uploader import BlockUploader, is_slow
from .data.block_compression import decompress_block
from .data.sealed_blocks import Awaited, BlockKeys, open_block

if TYPE_CHECKING:
    from .data.chunk_io import ChunkIo
    from .data.data_connection import DataConnection
    from .data.priority import TrafficPriority
    from .peer import Peer

LOOK_S: Final = 0.5
"""Interval at which a download checks whether any peer is left to ask."""

BATCH_BLOCKS: Final = 4
BATCH_S: Final = 0.025
"""Blocks are collected up to this count and time, and then verified in one job, which saves wake-ups."""

Body = bytes | bytearray | memoryview
Store = Callable[[int, Body], object]
"""Takes a verified block and its number. It may block, and runs in several threads at once."""


class _Arrival(NamedTuple):
    """An unverified block from peer `number`. Without a key and a connection, it came over TLS."""

    number: int
    asked: Awaited
    block: int
    body: Body
    connection: DataConnection | None


@dataclass(slots=True, eq=False)
class _Job:
    """One download. A request stays open until its block is stored, which bounds the memory."""

    digests: bytes
    store: Store
    left: set[int] = field(default_factory=set)
    batch: list[_Arrival] = field(default_factory=list)
    """The blocks that have not been handed to a thread yet."""
    batch_due: asyncio.TimerHandle | None = None
    checking: set[asyncio.Future[list[bool | None]]] = field(default_factory=set)
    changed: asyncio.Event = field(default_factory=asyncio.Event)
    """Set when the download may have ended."""
    error: BaseException | None = None

    def keep(self, arrival: _Arrival, buffer: memoryview | None) -> bool | None:
        """Store a block if its hash matches, and return whether it did. None means that it could not be decrypted."""
        key = arrival.asked.key
        data = open_block(key, memoryview(arrival.body), buffer) if key else arrival.body
        if data is None:
            return None
        if not self._matches(arrival.block, data):
            data = decompress_block(data)
            if data is None or not self._matches(arrival.block, data):
                return False
        self.store(arrival.block, data)
        return True

    def _matches(self, block: int, data: Body) -> bool:
        return self.digests.startswith(digest(data), DIGEST_BYTES * block)

    def take_batch(self) -> list[_Arrival]:
        """Return the blocks that have collected, and begin a new batch."""
        if self.batch_due is not None:
            self.batch_due.cancel()
        batch, self.batch, self.batch_due = self.batch, [], None
        return batch

    async def wait(self) -> None:
        """Wait for a change or for LOOK_S. Raises what `store` has raised."""
        await within(LOOK_S, self.changed.wait())
        self.changed.clear()
        if self.error is not None:
            raise self.error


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
        self._jobs: dict[Hashable, _Job] = {}
        self._pieces: dict[tuple[int, int], bytearray] = {}
        self._suppliers: dict[int, _Supplier] = {}

    async def fetch(
        self, manifest: bytes, numbers: Iterable[int], digests: bytes, *, pin: bool = False
    ) -> dict[int, bytes]:
        """Return verified blocks of a version, leaving out those that no peer serves."""
        got: dict[int, bytes] = {}

        def keep(block: int, data: Body) -> None:
            got[block] = bytes(data)

        await self.fetch_into(manifest, numbers, digests, keep, pin=pin)
        return got

    async def fetch_into(
        self,
        manifest: bytes,
        numbers: Iterable[int],
        digests: bytes,
        store: Store,
        *,
        pin: bool = False,
        within_site: bool = False,
        trade: BlockTrade | None = None,
    ) -> None:
        """Pass verified blocks to `store` until all have come or every peer has refused. Raises what `store` raises.

        With `pin`, peers are asked to keep the version meanwhile. With `within_site`, only peers of this node's site
        are asked. With `trade`, only its partners are: those at this site, or else those at other sites.
        """
        blocks, job = self._swarm.blocks, _Job(digests, store, set(numbers))
        async with self._running(job, job):
            blocks.want(manifest, job.left, self._now(), pin=pin, within_site=within_site, key=job, trade=trade)
            self._run_effects()
            while not job.left <= blocks.unobtainable(job):
                await job.wait()

    def begin_trade(self, stream: str, manifest: bytes, have: bitarray, window: int) -> BlockTrade:
        """Offer the blocks of a partial copy to other joiners, until `end_trade`."""
        trade = self._swarm.blocks.begin_trade(stream, manifest, have, window, self._now())
        self._run_effects()
        return trade

    def end_trade(self, stream: str) -> None:
        """Stop trading a stream's blocks."""
        self._swarm.blocks.end_trade(stream, self._now())
        self._run_effects()

    async def fetch_picked(self, trade: BlockTrade, digests: bytes, store: Store) -> None:
        """Pass the blocks that a trade picks to `store`, until cancelled. Raises what `store` raises."""
        async with self._running(trade, job := _Job(digests, store)):
            self._swarm.blocks.want(
                trade.manifest, (), self._now(), pin=False, within_site=True, key=trade, trade=trade
            )
            self._run_effects()
            while True:
                await job.wait()

    def request(self) -> None:
        """Send the requests and announcements that are due."""
        self._swarm.blocks.request(self._now())
        self._run_effects()

    @asynccontextmanager
    async def _running(self, key: Hashable, job: _Job) -> AsyncIterator[None]:
        """Accept a download's blocks. When the context ends, no thread is storing one any more."""
        self._jobs[key] = job
        try:
            yield
        finally:
            del self._jobs[key]
            job.take_batch()
            self._swarm.blocks.unwant(key)
            if job.checking:
                await finish(asyncio.wait(job.checking))

    def is_receiving(self, stream: str, asked_before_s: float) -> bool:
        """Whether a block of a stream that was requested before that time is still arriving."""
        return self._swarm.blocks.is_receiving(stream, asked_before_s, self._now())

    def refused(self) -> None:
        """Wake the downloads after a peer has refused a block."""
        for job in self._jobs.values():
            job.changed.set()

    def with_key(self, peer: Peer, request: BlockRequest) -> BlockRequest:
        """Return a request with a key if its block may come on a data connection."""
        supplier = self._suppliers.setdefault(peer.number, _Supplier())
        # Only the dialer hears of every connection. The other end would not notice one that loses a block as it opens.
        has_connection = peer.lanes or (peer.address is not None and peer.uploader.expects_connection)
        if not has_connection or self._now() < supplier.tls_until_s or is_slow(self._chunk_io.limits.download):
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

    def connection_lost(self, number: int, others: Iterable[DataConnection] = ()) -> None:
        """Ask a peer again, over TLS, for the blocks that may have been lost with one of its data connections.

        Those that are arriving on the `others` are not.
        """
        if supplier := self._suppliers.get(number):
            supplier.tls_until_s = self._now() + SILENCE_S
            for request in supplier.keys.requests(but={frame[0] for each in others if (frame := each.incoming)}):
                self._swarm.blocks.request_again(number, request, self._now())
            self._run_effects()

    def check_sealed(self, number: int, connection: DataConnection, asked: Awaited, sealed: memoryview) -> None:
        """Have a block that came on a data connection decrypted, verified and stored."""
        self._swarm.blocks.note_progress(number, self._now())
        if job := self._add_to_batch(number, asked, sealed, connection):
            # A batch waits only while more blocks are on their way than it has, so the connections stay busy.
            if len(job.batch) >= min(BATCH_BLOCKS, self._swarm.blocks.count_coming(number, asked.request)):
                self._check_batch(job)
            elif job.batch_due is None:
                job.batch_due = asyncio.get_running_loop().call_later(BATCH_S, self._check_batch, job)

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
        if job := self._add_to_batch(number, Awaited(request, b""), body, None):
            await asyncio.wait([self._check_batch(job)])

    def _add_to_batch(self, number: int, asked: Awaited, body: Body, connection: DataConnection | None) -> _Job | None:
        """Return the block's download, or None if its request has been closed."""
        blocks, size_bytes = self._swarm.blocks, len(body) - (TAG_BYTES if asked.key else 0)
        self.count_received(number, size_bytes)
        pending = blocks.pending_block(number, asked.request)
        if pending is None or (job := self._jobs.get(blocks.download_of(number, asked.request))) is None:
            return None
        blocks.received(number, asked.request)
        blocks.hold_off(self._now() + self._chunk_io.book_download(size_bytes))
        job.batch.append(_Arrival(number, asked, pending[1], body, connection))
        return job

    def _check_batch(self, job: _Job) -> asyncio.Future[list[bool | None]]:
        batch = job.take_batch()
        buffers = [self._chunk_io.buffers.take(len(each.body)) if each.asked.key else None for each in batch]
        checking = asyncio.get_running_loop().run_in_executor(None, list, map(job.keep, batch, buffers))
        job.checking.add(checking)
        checking.add_done_callback(partial(self._checked, job, batch))
        return checking

    def _checked(self, job: _Job, batch: list[_Arrival], checking: asyncio.Future[list[bool | None]]) -> None:
        job.checking.discard(checking)
        if checking.cancelled():
            return
        if (error := checking.exception()) is not None:
            job.error = error
            job.changed.set()
            return
        for (number, asked, block, _, connection), is_good in zip(batch, checking.result(), strict=True):
            if is_good is not None:
                if is_good and block in job.left:
                    job.left.remove(block)
                    if not job.left:
                        job.changed.set()
                self._swarm.blocks.arrived(number, asked.request, self._now(), good=is_good)
            elif connection is not None:
                connection.close()  # anyone on the path could have done this, so the peer is not blamed
                self.connection_lost(number)
                self._swarm.blocks.request_again(number, asked.request, self._now())
        self._run_effects()

    def peer_lost(self, number: int) -> None:
        """Drop the partial blocks of a closed connection."""
        self._suppliers.pop(number, None)
        for key in [key for key in self._pieces if key[0] == number]:
            del self._pieces[key]
