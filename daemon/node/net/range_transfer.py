"""Download and upload parts of a block, for the versions that trainer nodes hold or need only in part.

A node sends only bytes that it has verified. The receiver cannot check a part against the digest table, so its caller
checks the data that it assembles from the parts.
"""

from __future__ import annotations

import asyncio
import time
from collections import deque
from collections.abc import Awaitable, Callable, Coroutine, Iterable
from dataclasses import dataclass, field
from itertools import count
from typing import TYPE_CHECKING, Final

import numpy as np
import structlog

from ....protocol.errors import ProtocolError
from ....protocol.swarm.block_transfer import BLOCKS_PER_PEER, LONGEST_S, SERVED_PER_PEER, SILENCE_S, SLOW_S, STALL_S
from ....protocol.wire.layout import BLOCK_BYTES
from ....protocol.wire.messages import MAX_BLOCK_RANGES, PIECE_BYTES, RangePiece, RangeRequest
from ....storage.errors import StorageError
from ....storage.patch.spans import Spans, coarse, merged, overlaps, size_of, without
from ...runtime.request_limit import RequestLimit
from ...runtime.threads import within
from .block_transfer import Body
from .block_uploader import SENT_AT_ONCE, SENT_EACH
from .data.uploader import DRAIN_S

if TYPE_CHECKING:
    from .data.chunk_io import ChunkIo
    from .data.priority import TrafficPriority
    from .peer import Peer

_log: Final = structlog.get_logger(__name__)

_MAX_PIECES: Final = 1 << 14
"""An answer ends after this many pieces, which bounds the memory that tiny ones take."""

_AHEAD_S: Final = SILENCE_S / 3
"""The requests in flight ask for at most what the peer has been sending in this time. A count would not do: small
answers are quick even on a slow link, and the large ones after them would time out."""


class BlockPart:
    """The ranges `wanted` of one block of a version, and their bytes that have arrived so far."""

    def __init__(self, manifest: bytes, number: int, wanted: Iterable[tuple[int, int]]) -> None:
        self.manifest = manifest
        self.number = number
        self.wanted = self.missing = merged(_spans(wanted))
        self._data = np.empty(BLOCK_BYTES, np.uint8).data  # only the pages that are written take memory

    def add(self, pieces: Iterable[tuple[int, Body]]) -> None:
        """Take (offset, bytes) pieces of the block."""
        spans = []
        for offset, data in pieces:
            if len(data) > PIECE_BYTES:  # numpy copies without the GIL
                np.copyto(np.asarray(self._data[offset : offset + len(data)]), np.frombuffer(data, np.uint8))
            else:
                self._data[offset : offset + len(data)] = data
            spans.append((offset, offset + len(data)))
        self.missing = without(self.missing, merged(_spans(spans)))

    def read(self, offset: int, size: int) -> memoryview | None:
        """Return a wanted range, or None unless all of it has come."""
        is_missing = len(overlaps(_spans([(offset, offset + size)]), self.missing)[0])
        return None if is_missing else self._data[offset : offset + size]

    def pieces(self) -> list[tuple[int, memoryview]]:
        """Return the wanted bytes that have come, cut to the size of a message."""
        return [
            (at, self._data[at : min(at + PIECE_BYTES, end)])
            for start, end in without(self.wanted, self.missing).tolist()
            for at in range(start, end, PIECE_BYTES)
        ]


def _spans(pairs: Iterable[tuple[int, int]]) -> Spans:
    return np.array(list(pairs), np.int64).reshape(-1, 2)


@dataclass(slots=True)
class _Answer:
    left_bytes: int
    pieces: list[tuple[int, Body]] = field(default_factory=list)
    ended: asyncio.Event = field(default_factory=asyncio.Event)


@dataclass(slots=True)
class _Link:
    """The open requests of one connection, in both directions."""

    asking: RequestLimit
    answers: dict[int, _Answer] = field(default_factory=dict)
    sending: asyncio.Semaphore = field(default_factory=lambda: asyncio.Semaphore(SENT_EACH))
    served: int = 0
    received_bytes: int = 0
    slow_until_s: float = 0.0
    skipped_until_s: float = 0.0
    heard_s: float = 0.0
    is_patient: bool = False
    """Whether the peer has answered a request after its timeout, which shows that it is slow and not stalled."""


class RangeTransfer:
    """Transfers parts of blocks within the rate limits of `chunk_io`. `peers` are the connected ones, by number."""

    def __init__(
        self,
        peers: dict[int, Peer],
        chunk_io: ChunkIo,
        priority: TrafficPriority,
        spawn: Callable[[Coroutine[object, object, None]], None],
    ) -> None:
        self.fill: Callable[[BlockPart], Awaitable[None]] = lambda _part: asyncio.sleep(0)
        """Adds the verified bytes that this node can supply. Set by the node."""
        self.from_share: Callable[[bytes, int], Iterable[tuple[int, Body]]] = lambda _manifest, _block: ()
        """Returns the pieces of a block that this trainer node's share has. It blocks. Set by the node."""
        self.can_spare: Callable[[int, bytes], bool] = lambda _connection, _manifest: False
        """Whether another peer than this one could supply a version."""
        self.most_served: Callable[[int], int] = lambda _connection: SERVED_PER_PEER
        """How many requests either end of a connection accepts at a time."""
        self.count_received: Callable[[int, int], None] = lambda _connection, _size_bytes: None
        self.count_sent: Callable[[Peer, int], None] = lambda _peer, _size_bytes: None
        self._peers = peers
        self._chunk_io = chunk_io
        self._priority = priority
        self._spawn = spawn
        self._links: dict[int, _Link] = {}
        self._requests = count()
        self._sending = asyncio.Semaphore(SENT_AT_ONCE)

    async def gather(self, part: BlockPart, connections: Iterable[int]) -> None:
        """Fill a part from this node's share, and then from each of these peers in turn, the slow ones last."""
        await asyncio.to_thread(lambda: part.add(self.from_share(part.manifest, part.number)))
        queue = deque((number, False) for number in connections)
        while queue:
            number, is_put_off = queue.popleft()
            if len(part.missing) and number in self._peers:
                link = self._link(number)
                async with link.asking.turn(size_of(part.missing)):
                    if is_put_off or asyncio.get_running_loop().time() >= link.slow_until_s:
                        await self._ask_to_end(number, link, part)
                    else:
                        queue.append((number, True))

    def _link(self, number: int) -> _Link:
        if number not in self._links:
            most = self.most_served(number) // 2  # the peer may still count as many that were given up here
            self._links[number] = _Link(RequestLimit(BLOCKS_PER_PEER, 0, most))
        return self._links[number]

    async def _ask_to_end(self, number: int, link: _Link, part: BlockPart) -> None:
        """Ask a peer, and again for the rest after each slow answer, because a busy peer cuts those short."""
        clock = asyncio.get_running_loop().time
        ends_s = clock() + (SILENCE_S if self.can_spare(number, part.manifest) else LONGEST_S)
        while True:
            began_s, missing_bytes = clock(), size_of(part.missing)
            await self._ask(number, link, part)
            if not (0 < size_of(part.missing) < missing_bytes and began_s + SLOW_S < clock() < ends_s):
                return

    async def _ask(self, number: int, link: _Link, part: BlockPart) -> None:
        clock = asyncio.get_running_loop().time
        if number not in self._peers or clock() < link.skipped_until_s:
            return
        request, spans = next(self._requests) % 2**31, coarse(part.missing, MAX_BLOCK_RANGES)
        answer = link.answers[request] = _Answer(size_of(spans))
        asked_s, before_bytes = clock(), link.received_bytes
        try:
            self._peers[number].send(RangeRequest(request, part.manifest, part.number, tuple(spans.tolist())))
            is_spare = self.can_spare(number, part.manifest)
            silence_s = STALL_S if is_spare and not link.is_patient else SILENCE_S
            longest_s = SILENCE_S if is_spare else LONGEST_S  # unlike a slow block, a slow part is not asked twice
            with link.asking.measuring(size_of(spans)):
                while not answer.ended.is_set():
                    ends_s = min(max(asked_s, link.heard_s) + silence_s, asked_s + longest_s)
                    if clock() >= ends_s:
                        link.skipped_until_s = clock() + LONGEST_S
                        break
                    await within(ends_s - clock(), answer.ended.wait())
        finally:
            del link.answers[request]
        if came_bytes := link.received_bytes - before_bytes:
            ahead_bytes = came_bytes * _AHEAD_S / max(clock() - asked_s, 1e-6)
            link.asking.memory_bytes = min(int(ahead_bytes), self._chunk_io.upload_bytes)
        if clock() > asked_s + SLOW_S:
            link.slow_until_s = clock() + LONGEST_S
        part.add(answer.pieces)
        await asyncio.sleep(self._chunk_io.book_download(size_of(spans) - answer.left_bytes))

    def take(self, number: int, piece: RangePiece) -> bool:
        """Add a piece to its answer, and return whether it was awaited. Raises ProtocolError for too many bytes."""
        if (link := self._links.get(number)) is None:
            return False
        link.heard_s = asyncio.get_running_loop().time()
        if link.skipped_until_s:
            link.skipped_until_s, link.slow_until_s, link.is_patient = 0.0, link.skipped_until_s, True
        answer = link.answers.get(piece.request)
        if answer is None or answer.ended.is_set():
            return False
        if len(piece.data) > min(answer.left_bytes, BLOCK_BYTES - piece.offset):
            raise ProtocolError("the pieces of a block exceed the ranges that were requested")
        answer.left_bytes -= len(piece.data)
        link.received_bytes += len(piece.data)
        answer.pieces.append((piece.offset, piece.data))
        self.count_received(number, len(piece.data))
        if not piece.data or len(answer.pieces) >= _MAX_PIECES:
            answer.ended.set()
        return True

    def serve(self, peer: Peer, request: RangeRequest) -> None:
        """Answer a request in the background. A peer with too many open requests gets an empty answer."""
        link = self._link(peer.number)
        if link.served >= self.most_served(peer.number):
            peer.send(RangePiece(request.request))
        else:
            link.served += 1
            self._spawn(self._send(peer, link, request))

    async def _send(self, peer: Peer, link: _Link, request: RangeRequest) -> None:
        try:
            async with link.sending, self._sending:
                part = BlockPart(request.manifest, request.block, request.ranges)
                try:
                    await self.fill(part)
                except (OSError, StorageError, ProtocolError) as error:  # without an answer, the peer would wait
                    _log.debug("parts of a block cannot be read", block=request.block, reason=str(error))
                # The slot must be free before a waiting reader gives up, after SILENCE_S. A reader of 0.5.0 or earlier
                # never asks for the rest of an answer, so it gets all the time for which it waits.
                asks_again = self.most_served(peer.number) > SERVED_PER_PEER
                due_s = time.monotonic() + (SILENCE_S / 2 if asks_again else SILENCE_S)
                for offset, data in part.pieces():
                    if self._sending.locked() and time.monotonic() > due_s:
                        break  # or a few readers that trickle would hold all the slots
                    await self._priority.give_way(len(data))
                    await self._chunk_io.throttle_upload(len(data))
                    peer.send(RangePiece(request.request, offset, bytes(data)))
                    self.count_sent(peer, len(data))
                    await peer.drained(DRAIN_S)
            peer.send(RangePiece(request.request))
        except OSError:  # the connection is closed, or the peer is not reading and holds a slot that others need
            peer.close()
        finally:
            link.served -= 1

    def peer_lost(self, number: int) -> None:
        """End the requests of a closed connection."""
        if link := self._links.pop(number, None):
            for answer in link.answers.values():
                answer.ended.set()
