"""Run one peer's control connection and own its data connections."""

from __future__ import annotations

import asyncio
import contextlib
import time
from typing import Final, Protocol

import structlog

from ....protocol.errors import ProtocolError
from ....protocol.ids import short
from ....protocol.swarm.message_limit import MessageLimit
from ....protocol.swarm.request_window import MAX_STALL_S
from ....protocol.wire.framing import FrameDecoder, encode_frame
from ....protocol.wire.messages import (
    PIECE_BYTES,
    BlockPiece,
    Lossy,
    Message,
    Nudge,
    Piece,
    RangePiece,
    RangeRequest,
    Renew,
    Renewed,
    Stray,
    Widen,
    decode_message,
    encode_message,
)
from ....protocol.wire.messages import Lane as LaneOffer
from ...runtime.segments import SMALL_BYTES
from ...runtime.threads import within
from .data.congestion import Reading, read, unshared
from .data.data_connection import DataConnection
from .data.pool_size import PoolSizer
from .data.stats import Meter
from .data.uploader import PeerUploader, Source

_log: Final = structlog.get_logger(__name__)

REOFFER_S: Final = 5.0
"""A peer that has had no data connection for this long is offered another."""

MAX_QUEUED_BYTES: Final = 4 * 1024 * 1024
"""The most control bytes queued for a peer. One that stops reading is disconnected."""

GROWTH_S: Final = 0.2
"""Interval between checks whether more data connections would raise throughput."""

SECOND_CONNECTION_S: Final = 1.0
"""On a lossy path, how long the dialing side waits for the offer of a second data connection before asking for it."""

HANG_UP_S: Final = 0.5
"""How long to wait for the peer to close the connection after a Bye."""

_READ_BYTES: Final = 256 * 1024
_MESSAGES_PER_TURN: Final = 64
"""The most messages of one peer that are handled before yielding to the event loop."""


class PeerOwner(Source, Protocol):
    """The callbacks through which a peer reports what it receives. In names, `lane` means a data connection."""

    def message(self, peer: Peer, message: Message) -> None:
        """Handle a control message."""

    def lane_offered(self, peer: Peer, offer: LaneOffer) -> None:
        """Handle the peer's offer of a data connection."""

    def offer_lane(self, peer: Peer) -> None:
        """Offer the peer another data connection, if the limit allows."""

    def path_is_lossy(self, peer: Peer) -> None:
        """Handle the peer's report of a lossy path between its site and another."""

    def packet_strayed(self, peer: Peer) -> None:
        """Handle the peer's report of a stray packet loss on the way here."""

    def renewal(self, peer: Peer, message: Renew | Renewed) -> None:
        """Handle a certificate renewal message."""

    def piece_of(self, peer: Peer, request: int) -> tuple[bytes, int] | None:
        """Return the (name, size) of the chunk of a pending request, or None."""

    def block_piece(self, peer: Peer, piece: BlockPiece) -> None:
        """Handle a piece of a block."""

    def range_message(self, peer: Peer, message: RangeRequest | RangePiece) -> bool:
        """Handle a message about parts of a block. Return False for a piece that nobody awaits."""

    def chunk_came(self, peer: Peer, lane: DataConnection | None, name: bytes, body: bytearray | memoryview) -> None:
        """Handle a chunk's unverified bytes. `lane` is its data connection, or None for TLS."""


class Peer:
    """One connected peer. `number` identifies its connection in the protocol core."""

    def __init__(
        self, owner: PeerOwner, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, address: str | None
    ) -> None:
        self.number = -1
        self.address = address
        self.lanes: list[DataConnection] = []
        self.congestion = unshared()
        """The congestion state of the path, shared with the other peers at its site."""
        self.upload = Meter()
        self.violated_protocol = False
        self.is_narrow = False
        """Whether new data connections use small segments, because the path seems to drop larger ones."""
        self.has_stalled = False
        """Whether the control connection has stopped passing data in one direction."""
        self.since_s = time.monotonic()
        self._progress = 0, self.since_s  # the bytes received, and when more came or none were awaited
        self._owner = owner
        self._reader = reader
        self._writer = writer
        self.host = address or str((writer.get_extra_info("peername") or ("",))[0])
        """The peer's address, for messages."""
        self._tasks = asyncio.TaskGroup()
        self.uploader = PeerUploader(owner, self)
        self._pieces: dict[int, bytearray] = {}
        self._message_limit = MessageLimit(time.monotonic())
        self._received_bytes = 0  # over TLS and over closed data connections
        self._read_bytes = 0  # of the control connection
        self._heard_bytes = 0
        self._closed = asyncio.Event()

    @property
    def remote(self) -> tuple[str, int]:
        """The peer's IP address and port. Raises OSError if the connection has closed."""
        name = self._writer.get_extra_info("peername")
        if not name:
            raise ConnectionResetError("the connection is gone")
        return str(name[0]), int(name[1])

    @property
    def is_closed(self) -> bool:
        """Whether the connection has ended."""
        return self._closed.is_set()

    @property
    def received_bytes(self) -> int:
        """Chunk bytes received from the peer so far, including partial chunks."""
        return self._received_bytes + sum(connection.received_bytes for connection in self.lanes)

    def has_sent_more(self) -> bool:
        """Return whether any byte has arrived on any connection since the last call."""
        before, self._heard_bytes = self._heard_bytes, self._read_bytes + self.received_bytes
        return self._heard_bytes > before

    def arriving(self) -> list[tuple[bytes, int]]:
        """Return the name and the bytes so far of each chunk or other frame that is on its way in."""
        asked = ((self._owner.piece_of(self, request), body) for request, body in self._pieces.items())
        frames = filter(None, (connection.incoming for connection in self.lanes))
        return [*frames, *((chunk[0], len(body)) for chunk, body in asked if chunk)]

    def read(self) -> Reading | None:
        """Return the control connection's TCP statistics, or None if it has closed."""
        return read(self._writer.get_extra_info("socket"))

    async def run(self) -> None:
        """Read and serve until either side closes. Protocol and connection errors are logged, not raised."""
        try:
            async with self._tasks:
                self._tasks.create_task(self.uploader.run_secure())
                self._tasks.create_task(self.uploader.run_tls_fallback())
                self._tasks.create_task(self._grow_pool())
                try:
                    await self._read()
                finally:
                    self.close()
        except* EOFError:
            _log.debug("connection closed by the peer", peer=self.number)
        except* ProtocolError as errors:
            self.violated_protocol = True
            _log.warning("peer violated the protocol", peer=self.number, reason=str(errors.exceptions[0]))
        except* OSError as errors:
            _log.debug("connection lost", peer=self.number, reason=str(errors.exceptions[0]))
        except* Exception:
            # A bug triggered by a peer's message must end only this connection, not the node.
            _log.exception("peer handler failed", peer=self.number)
        finally:
            self.close()

    def send(self, message: Message) -> None:
        """Queue a control message. Closes the connection if the queue exceeds MAX_QUEUED_BYTES."""
        if self._writer.is_closing():
            return
        self._message_limit.charge_reply(message, time.monotonic())
        self._write(message)
        if self._writer.transport.get_write_buffer_size() > MAX_QUEUED_BYTES:
            _log.warning("send queue overflowed, closing the connection", peer=self.number)
            self.close()

    def _write(self, message: Message) -> None:
        self._writer.write(encode_frame(encode_message(message)))

    async def finish(self) -> None:
        """Wait until the peer has received all uploads in progress and closed its data connections."""
        await self.uploader.finish()
        await asyncio.gather(*(connection.finish() for connection in self.lanes))

    def close(self) -> None:
        """Close the control and data connections, which makes `run` return."""
        self._closed.set()
        for connection in list(self.lanes):
            connection.close()
        self._writer.transport.abort()

    async def flush(self) -> None:
        """Wait a moment for queued messages to leave."""
        with contextlib.suppress(TimeoutError, OSError):
            async with asyncio.timeout(0.5):
                await self._writer.drain()

    async def hung_up(self) -> None:
        """Wait briefly for the peer to close the connection, as it does after a Bye.

        Closing first while the peer is still writing would reset the connection and discard what it has not read.
        """
        await within(HANG_UP_S, self._closed.wait())

    async def drained(self, patience_s: float | None = None) -> None:
        """Wait until the network has taken what was sent. Raises OSError once the connection is gone.

        Raises TimeoutError if the peer acknowledges less than a piece in `patience_s`. Room comes much later than that
        on a slow link, because the buffers hold megabytes.
        """
        least_bytes = 0
        while True:
            reading = self.read() or Reading(0.0, 0.0, 0)
            if reading.has_ended:  # uvloop's TLS drops all writes then, and reports it only when its buffer is empty
                self.close()
            if self.is_closed:
                raise ConnectionResetError("the connection is gone")
            if reading.acked_bytes < least_bytes:
                raise TimeoutError
            least_bytes = reading.acked_bytes + PIECE_BYTES
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(patience_s):
                    return await self._writer.drain()

    def add_connection(self, connection: DataConnection) -> None:
        """Add an open data connection and start uploading on it. Closes it if the peer is already gone."""
        if self._closed.is_set():
            connection.close()
            return
        upload = self.uploader.run_connection(connection)
        try:
            self._tasks.create_task(upload)
        except RuntimeError:  # the task group is shutting down
            upload.close()
            connection.close()
            return
        self.lanes.append(connection)

    def remove_connection(self, connection: DataConnection) -> None:
        """Remove a closed data connection."""
        if connection in self.lanes:
            self.lanes.remove(connection)
            self._received_bytes += connection.received_bytes
            self.uploader.connection_closed()
            self.is_narrow |= self._may_be_narrow() and not connection.has_received_large  # the peer may have seen it

    def use_small_segments(self) -> None:
        """Replace the data connections. Chunks go over TLS until there is a new one."""
        if not self.is_narrow:
            _log.warning(
                "large packets do not seem to pass; check the MTU of both hosts and of the path",
                address=self.host,
                segment_bytes=SMALL_BYTES,
            )
        self.is_narrow = True
        for connection in list(self.lanes):
            connection.reset()

    def check_arrivals(self, now_s: float, *, are_due: bool) -> None:
        """Use small segments if requests stall before any large frame has come. Earlier releases do not notice that."""
        if not self.lanes or not self._may_be_narrow() or not are_due or self.received_bytes != self._progress[0]:
            self._progress = self.received_bytes, now_s
        elif now_s - self._progress[1] > MAX_STALL_S:
            self.use_small_segments()

    def _may_be_narrow(self) -> bool:
        return not self.is_narrow and not any(connection.has_received_large for connection in self.lanes)

    # -- reading --------------------------------------------------------------------------------------------

    async def _read(self) -> None:
        decoder = FrameDecoder()
        while data := await self._reader.read(_READ_BYTES):
            self._read_bytes += len(data)
            for count, body in enumerate(decoder.feed(data), 1):
                if not count % _MESSAGES_PER_TURN:
                    await asyncio.sleep(0)
                message = decode_message(body)
                now_s = time.monotonic()
                self._message_limit.charge(message, now_s)
                self._dispatch(message)
                wait_s = self._message_limit.wait_s(now_s)
                if wait_s:
                    await asyncio.sleep(wait_s)
        raise EOFError

    def _dispatch(self, message: Message) -> None:
        match message:
            case LaneOffer():
                self._owner.lane_offered(self, message)
            case Widen():
                self._owner.offer_lane(self)
            case Lossy():
                self._owner.path_is_lossy(self)
            case Stray():
                self._owner.packet_strayed(self)
            case Nudge():
                pass  # an empty message that peers of revision 0 send on lossy paths
            case Renew() | Renewed():
                self._owner.renewal(self, message)
            case Piece():
                self._add_piece(message)
            case BlockPiece():
                self._owner.block_piece(self, message)
            case RangeRequest() | RangePiece():
                if not self._owner.range_message(self, message):
                    self._message_limit.charge_unrequested(time.monotonic())
            case _:
                self._owner.message(self, message)

    def _add_piece(self, piece: Piece) -> None:
        asked = self._owner.piece_of(self, piece.request)
        if asked is None:
            self._message_limit.charge_unrequested(time.monotonic())
            return  # the request was closed meanwhile
        name, size = asked
        if piece.request not in self._pieces:
            for request in [request for request in self._pieces if self._owner.piece_of(self, request) is None]:
                del self._pieces[request]  # its request was closed before the last piece
        body = self._pieces.setdefault(piece.request, bytearray())
        if piece.size != size or piece.offset != len(body) or len(body) + len(piece.data) > size:
            raise ProtocolError(f"pieces of chunk {short(name)} are out of order")
        body += piece.data
        self._received_bytes += len(piece.data)
        if len(body) == size:
            del self._pieces[piece.request]
            self._owner.chunk_came(self, None, name, body)

    # -- data connections -----------------------------------------------------------------------------------

    async def _grow_pool(self) -> None:
        """Add data connections while the existing ones limit throughput.

        If none is left, the side that was dialed offers a new one every REOFFER_S.
        """
        sizer, without_s = PoolSizer(), 0.0
        while True:
            await self.uploader.wait_for_work()
            await asyncio.sleep(GROWTH_S)
            without_s = 0.0 if self.lanes else without_s + GROWTH_S
            if without_s >= REOFFER_S and self.address is None:
                without_s = 0.0
                self._owner.offer_lane(self)
            now_s = time.monotonic()
            more = sizer.connections_to_add(
                self.lanes, self.upload.rate(now_s), now_s, has_backlog=self.uploader.has_backlog
            )
            for _ in range(more):
                self._add_data_connection()

    def add_second_connection(self) -> None:
        """Add a second data connection on a lossy path, where a lost packet delays all data behind it.

        Both ends detect the loss. The side that was dialed offers the connection, and the other asks only if no offer
        comes.
        """
        wait_s = 0.0 if self.address is None else SECOND_CONNECTION_S
        asyncio.get_running_loop().call_later(wait_s, self._add_if_one)

    def _add_if_one(self) -> None:
        if len(self.lanes) == 1:
            self._add_data_connection()

    def _add_data_connection(self) -> None:
        if self.address is None:
            self._owner.offer_lane(self)
        else:
            self.send(Widen())
