"""Dispatch messages and effects between connected peers and the protocol core."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Coroutine, Iterable
from typing import Final

import structlog

from ....protocol.errors import ProtocolError
from ....protocol.ids import digest, short
from ....protocol.swarm.core import NO_HELLO, SILENT, SILENT_S, Swarm
from ....protocol.swarm.effects import Hangup, Send, Serve, ServeBlock, Withdraw
from ....protocol.swarm.patch_state import PatchState
from ....protocol.wire.data_frames import DataFrameCodec
from ....protocol.wire.messages import (
    BlockPiece,
    BlockReject,
    BlockRequest,
    Bye,
    Lossy,
    Message,
    RangePiece,
    RangeRequest,
    Renew,
    Renewed,
    Stray,
)
from ....protocol.wire.messages import Lane as LaneOffer
from ....storage.chunk_store import ChunkFile, ChunkStore
from ...config.schema import Config
from ...runtime import segments
from ...runtime.threads import within
from ..pki.tls import Streams
from .block_transfer import BlockTransferDriver
from .connection_pool import ConnectionMonitor, ConnectionPool
from .control_connection import MAX_NAMED
from .data.chunk_io import ChunkIo
from .data.congestion import Uplink
from .data.data_connection import LOST_TIMEOUTS, DataConnection
from .data.priority import TrafficPriority
from .data.receiver import ChunkStored, Receiver
from .data.stats import Scope, TransferStats
from .data.uploader import Recipient
from .peer import Peer
from .range_transfer import RangeTransfer

LEAVE_S: Final = 2.0
"""On shutdown, the time that a peer gets to receive the uploads in progress. It requests the rest elsewhere."""

YOUNG_S: Final = 20.0
"""If connections to a node keep stalling before this age, that is reported as a problem."""

_REPORTED_S: Final = 60.0
"""How long a stall is remembered. It is longer than the next dial and the next stall take together."""

_log: Final = structlog.get_logger(__name__)

PeerEffect = Send | Serve | Withdraw | ServeBlock | Hangup
"""An effect that concerns one peer."""


async def leave(peers: Iterable[Peer]) -> None:
    """Disconnect from these peers gracefully, and return when all are closed."""
    async with asyncio.TaskGroup() as tasks:
        for peer in peers:
            tasks.create_task(_disconnect(peer))


async def _disconnect(peer: Peer) -> None:
    peer.uploader.reject_all()
    try:
        await within(LEAVE_S, peer.finish())
        peer.send(Bye("stopping"))
        await peer.hung_up()
    finally:
        peer.close()


class Peers:
    """The set of connected peers.

    `run_effects` runs the core's effects after each call into it, and `spawn` starts a task. `local` is notified of
    each stored chunk, and `renewal` of certificate messages, by connection number.
    """

    def __init__(
        self,
        swarm: Swarm,
        config: Config,
        store: ChunkStore,
        run_effects: Callable[[], None],
        spawn: Callable[[Coroutine[object, object, None]], None],
        local: Callable[[ChunkStored], None],
        renewal: Callable[[int, Renew | Renewed], None],
    ) -> None:
        self.by_number: dict[int, Peer] = {}
        """The peers by their connection number in the core."""
        self.stats = TransferStats()
        self.chunk_io = ChunkIo(store, config.limits, config.storage.memory_limit, self.data_connections)
        self.receiver = Receiver(swarm, self.chunk_io, self.stats, local, spawn, run_effects)
        self.priority = priority = TrafficPriority()
        self.blocks = BlockTransferDriver(swarm, self.chunk_io, priority, run_effects, time.monotonic)
        self.blocks.count_received, self.blocks.uploader.count_sent = self._count_block, self.count_sent
        self.ranges = RangeTransfer(self.by_number, self.chunk_io, priority, spawn)
        self.ranges.can_spare, self.ranges.most_served = swarm.blocks.can_spare, swarm.blocks.most_served
        self.ranges.count_received, self.ranges.count_sent = self._count_block, self.count_sent
        self.uplink = Uplink(self._tell_lossy, strayed=self._tell_stray, setting=config.limits.congestion)
        self.monitor = ConnectionMonitor(self.data_connections, priority)
        self.blocks.uploader.sending, self.blocks.uploader.spawn = self.monitor.sent, spawn
        self.pool = ConnectionPool(
            config.limits.lanes, self._new_connection, lambda _: self.monitor.sent(), config.node.proxy_for
        )
        self._swarm = swarm
        self._run_effects = run_effects
        self._spawn = spawn
        self._renewal = renewal
        self._leaving = False
        self._stalls: dict[bytes, tuple[int, float, str]] = {}  # by node key: how many in a row, the last, the address

    # -- connecting and disconnecting -----------------------------------------------------------------------

    async def run_peer(self, key: bytes, streams: Streams, address: str | None) -> bool:
        """Run a member's connection until it closes, and return whether the member violated the protocol.

        `address` is the one that this node dialed, or None for an incoming connection.
        """
        peer = Peer(self, *streams, address)
        if self._leaving:
            peer.close()
            return False
        peer.number = self._swarm.peer_connected(key, address, time.monotonic())
        self.by_number[peer.number] = peer
        self._run_effects()
        try:
            await peer.run()
        finally:
            del self.by_number[peer.number]
            self._note_end(key, peer)
            self.blocks.peer_lost(peer.number)
            self.ranges.peer_lost(peer.number)
            self._swarm.peer_disconnected(peer.number, time.monotonic())
            self._run_effects()
        return peer.violated_protocol

    def _note_end(self, key: bytes, peer: Peer) -> None:
        now_s = time.monotonic()
        self._stalls = {node: each for node, each in self._stalls.items() if now_s - each[1] < _REPORTED_S}
        if now_s - peer.since_s >= YOUNG_S:
            self._stalls.pop(key, None)
        elif peer.has_stalled:
            self._stalls[key] = self._stalls.get(key, (0,))[0] + 1, now_s, peer.host

    def problems(self) -> list[str]:
        """Name the nodes whose connections keep stalling, and the TCP settings that cannot be used."""
        now_s = time.monotonic()
        lasting = {state.node_key for state in self._swarm.connected() if now_s - state.since_s > YOUNG_S}
        stalled = [
            f"connections to node {short(digest(key))} at {host} keep stalling, probably because {segments.CAUSE}"
            for key, (count, at_s, host) in self._stalls.items()
            if count > 1 and now_s - at_s < _REPORTED_S and key not in lasting
        ]
        return [*stalled[:MAX_NAMED], *self.uplink.problems()]

    async def leave(self) -> None:
        """Disconnect from all peers gracefully, and refuse new ones."""
        self._leaving = True
        await leave(list(self.by_number.values()))

    def close(self) -> None:
        """Close every connection at once."""
        for peer in list(self.by_number.values()):
            peer.close()
        self.chunk_io.close()

    # -- effects of the core --------------------------------------------------------------------------------

    def run_effect(self, effect: PeerEffect) -> None:
        """Run an effect on its peer. Does nothing if that peer has disconnected."""
        peer = self.by_number.get(effect.link)
        if peer is None:
            return
        match effect:
            case Send(_, BlockRequest() as asked):
                peer.send(self.blocks.with_key(peer, asked))
            case Send(_, message):
                peer.send(message)
            case Serve(_, request, name, secure):
                peer.uploader.serve(request, name, secure=secure)
            case Withdraw(_, request):
                peer.uploader.withdraw(request)
            case ServeBlock():
                self.blocks.uploader.serve(peer, effect)
            case Hangup(_, reason):
                _log.debug("closing connection", peer=peer.number, reason=reason)
                peer.has_stalled |= reason in (SILENT, NO_HELLO)
                self._spawn(_close_soon(peer))

    def tell(self, number: int, message: Message) -> None:
        """Send a message to a peer if it is still connected."""
        self.run_effect(Send(number, message))

    def partial_bytes(self, stream: str) -> int:
        """Return the bytes so far of a stream's chunks that are arriving."""
        streams_of = self._swarm.downloader.inventory.streams_of
        frames = (frame for peer in self.by_number.values() for frame in peer.arriving())
        return sum(size for name, size in frames if stream in streams_of(name))

    def report_progress(self, now_s: float) -> None:
        """Report each peer's received bytes to the core, which uses them to detect stalls."""
        for peer in self.by_number.values():
            self._swarm.report_progress(peer.number, peer.received_bytes, now_s, connections=len(peer.lanes))
            self.blocks.note_progress(peer)
            state = self._swarm.peers.get(peer.number)
            if peer.has_sent_more() and state:
                # Its messages may wait behind data, but it is not silent. It is still pinged, so that it hears us.
                state.heard_at_s = max(state.heard_at_s, now_s - SILENT_S / 2)
            is_asked = bool(state and state.requests) or self.blocks.awaits_frames(peer.number)
            peer.check_arrivals(now_s, are_due=is_asked and not self.chunk_io.is_paused)
            if now_s - peer.since_s < YOUNG_S and (reading := peer.read()):
                peer.has_stalled |= reading.timeouts >= LOST_TIMEOUTS
        self.pool.expire()
        self.chunk_io.buffers.trim(now_s)
        if self.chunk_io.is_paused:
            self._swarm.not_reading(now_s)
            self._swarm.blocks.not_reading(now_s)

    # -- messages from peers (`PeerOwner`) ------------------------------------------------------------------

    def message(self, peer: Peer, message: Message) -> None:
        """Pass a control message to the core. Raises ProtocolError, which closes the connection."""
        had_hello = self._has_hello(peer)
        self._swarm.receive(peer.number, message, time.monotonic())
        if isinstance(message, BlockReject):
            self.blocks.refused()
        if not had_hello and self._has_hello(peer):
            state = self._swarm.peers[peer.number]
            peer.congestion = self.uplink.path_to(state.site, state.node)
            self.pool.offer(peer)
        self._run_effects()

    def renewal(self, peer: Peer, message: Renew | Renewed) -> None:
        """Handle a certificate renewal message. Raises ProtocolError before Hello."""
        if self._is_active(peer, "certificate message"):
            self._renewal(peer.number, message)

    def path_is_lossy(self, peer: Peer) -> None:
        """Handle a peer's report of a lossy path. Raises ProtocolError before Hello."""
        if self._is_active(peer, "loss report"):
            peer.congestion.hear()
            self.monitor.sent()  # so that idle data connections switch algorithm too

    def packet_strayed(self, peer: Peer) -> None:
        """Handle a peer's report of a stray packet loss on the way here. Raises ProtocolError before Hello."""
        if self._is_active(peer, "loss report"):
            peer.congestion.hear_stray()
            self.monitor.sent()

    def _tell_lossy(self, site: str) -> None:
        """Report a lossy path to the peers at this site and at `site`."""
        for state in self._swarm.connected():
            if state.site in (site, self._swarm.downloader.site):
                self.tell(state.number, Lossy())

    def _tell_stray(self, node: bytes) -> None:
        """Report a stray packet loss to the node that the packet was sent to."""
        for state in self._swarm.connected():
            if state.node == node:
                self.tell(state.number, Stray())

    def _has_hello(self, peer: Peer) -> bool:
        state = self._swarm.peers.get(peer.number)
        return state is not None and state.record is not None

    def _is_active(self, peer: Peer, what: str) -> bool:
        """Whether the core still has this connection. Raises ProtocolError if the peer has not sent Hello.

        The core drops one of two duplicate connections while the other end may still be using both.
        """
        if peer.number not in self._swarm.peers:
            return False
        if not self._has_hello(peer):
            raise ProtocolError(f"{what} arrived before hello")
        return True

    # -- data connections -----------------------------------------------------------------------------------

    def offer_lane(self, peer: Peer) -> None:
        """Offer the peer another data connection, if the limit allows. Raises ProtocolError before Hello."""
        if self._is_active(peer, "data connection request"):
            self.pool.offer(peer)

    def lane_offered(self, peer: Peer, offer: LaneOffer) -> None:
        """Dial a data connection that the peer offers. Raises ProtocolError if the peer is the dialing side."""
        if peer.address is None:
            raise ProtocolError("data connection offered by the dialing side")
        if self._is_active(peer, "data connection offer"):
            self._spawn(self.pool.dial(peer, offer))

    def _new_connection(self, peer: Peer, codec: DataFrameCodec) -> DataConnection:
        def received(connection: DataConnection, name: bytes, body: memoryview) -> None:
            if asked := self.blocks.answered_by(peer.number, name):
                self.blocks.check_sealed(peer.number, connection, asked, body)
            else:
                self.chunk_came(peer, connection, name, body)

        def closed(connection: DataConnection) -> None:
            peer.remove_connection(connection)
            self.blocks.connection_lost(peer.number, peer.lanes)

        return DataConnection(
            codec,
            peer.congestion,
            expected=lambda name: self._swarm.expected(peer.number, name),
            received=received,
            closed=closed,
            lossy=peer.add_second_connection,
            expected_block=lambda name, size: self.blocks.expects(peer.number, name, size),
            choked=peer.use_small_segments,
            threads=self.chunk_io.socket_threads,
            allocate=self.chunk_io.buffers.take,
        )

    def data_connections(self) -> list[DataConnection]:
        """Return the open data connections of all peers."""
        return [connection for peer in self.by_number.values() for connection in peer.lanes]

    # -- chunks and blocks ----------------------------------------------------------------------------------

    def piece_of(self, peer: Peer, request: int) -> tuple[bytes, int] | None:
        """Return the (name, size) of the chunk of a pending request, or None."""
        return self._swarm.pending_chunk(peer.number, request)

    def chunk_came(self, peer: Peer, lane: DataConnection | None, name: bytes, body: bytearray | memoryview) -> None:
        """Handle a chunk's unverified bytes. `lane` is its data connection, or None for TLS."""
        if self._supplies_joiners:
            self._note_chunk(self._swarm.node, name)
        self.receiver.receive(peer.number, self._scope(peer), lane, name, body)

    async def open(self, name: bytes) -> ChunkFile | None:
        """Open a chunk's file for sending, once the upload limit allows. Returns None if the chunk is gone."""
        return await self.chunk_io.open(name)

    async def load(self, name: bytes) -> bytes | None:
        """Read a chunk's encrypted bytes, once the upload limit allows. Returns None if the chunk is gone."""
        return await self.chunk_io.load(name)

    def gives_way(self, peer: Recipient, name: bytes) -> bool:
        """Whether a chunk has low priority: its peer is joining, since it has no version of the stream."""
        state = self._swarm.peers.get(peer.number)
        return not (state and self._updates(state.node, name))

    def chunk_left(self, peer: Recipient, name: bytes) -> None:
        """Report that a chunk was handed to the network for a peer, or could not be."""
        self.monitor.sent()
        if self._supplies_joiners and (state := self._swarm.peers.get(peer.number)):
            self._note_chunk(state.node, name)
        self._swarm.chunk_served(peer.number, name, time.monotonic())
        asyncio.get_running_loop().call_soon(
            self._run_effects
        )  # deferred, since the caller may itself be running an effect

    @property
    def _supplies_joiners(self) -> bool:
        return self.blocks.uploader.is_busy or self.priority.has_low_priority

    def _note_chunk(self, recipient: bytes, name: bytes) -> None:
        """Have the uploads to joining hosts give way if a chunk belongs to an incremental patch."""
        if any(patch.source for patch in self._updates(recipient, name)):
            self.priority.note_step_chunk(time.monotonic())

    def _updates(self, recipient: bytes, name: bytes) -> list[PatchState]:
        """Return the patches that contain this chunk, except those of streams that its recipient is still joining.

        Patches for which the recipient is a relay are included, because others wait for its chunks. A joining host can
        be a relay if all hosts were joining, or if the head runs an older release.
        """
        record = self._swarm.gossip.nodes.get(recipient)
        held = {*(head.stream for head in record.all_heads), *record.seeding} if record else set()
        patches = (patch for patch, _ in self._swarm.downloader.inventory.places(name))
        return [patch for patch in patches if patch.stream in held or (patch.source and patch.is_relay(recipient))]

    def count_sent(self, peer: Recipient, size_bytes: int) -> None:
        """Count the bytes of a chunk or a block sent to a peer."""
        self.stats.sent_bytes[self._scope(peer)] += size_bytes

    def _count_block(self, number: int, size_bytes: int) -> None:
        self.stats.block_bytes += size_bytes
        if (peer := self.by_number.get(number)) is not None:
            self.stats.received_bytes[self._scope(peer)] += size_bytes

    def _scope(self, peer: Recipient) -> Scope:
        """Return "site" if the peer's record names this node's site, and "wan" otherwise."""
        state = self._swarm.peers.get(peer.number)
        record = state.record if state else None
        return "site" if record is not None and record.site == self._swarm.downloader.site else "wan"

    def range_message(self, peer: Peer, message: RangeRequest | RangePiece) -> bool:
        """Handle a message about parts of a block. Return False for a piece that nobody awaits."""
        if isinstance(message, RangePiece):
            return self.ranges.take(peer.number, message)
        if self._is_active(peer, "range request"):
            self.ranges.serve(peer, message)
        return True

    def block_piece(self, peer: Peer, piece: BlockPiece) -> None:
        """Handle a piece of a block. Raises ProtocolError if the pieces are out of order."""
        whole = self.blocks.take(peer.number, piece)
        if whole is not None:
            self._spawn(self.blocks.check(peer.number, piece.request, whole))


async def _close_soon(peer: Peer) -> None:
    """Close a connection after a short wait for its Bye to be sent."""
    await peer.flush()
    peer.close()
