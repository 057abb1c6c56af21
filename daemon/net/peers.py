"""Dispatch messages and effects between connected peers and the protocol core."""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import Callable, Coroutine, Iterable
from typing import Final

import structlog

from ...protocol.errors import ProtocolError
from ...protocol.swarm.core import Swarm
from ...protocol.swarm.effects import Hangup, Send, Serve, ServeBlock, Withdraw
from ...protocol.wire.data_frames import DataFrameCodec
from ...protocol.wire.messages import BlockPiece, BlockReject, Bye, Lossy, Message, Renew, Renewed, Stray
from ...protocol.wire.messages import Lane as LaneOffer
from ...storage.chunk_store import ChunkFile, ChunkStore
from ..config.schema import Config
from .block_transfer import BlockTransferDriver
from .chunk_io import ChunkIo
from .congestion import Uplink
from .connection_pool import ConnectionMonitor, ConnectionPool
from .data_connection import DataConnection
from .peer import Peer
from .priority import TrafficPriority
from .receiver import ChunkStored, Receiver
from .stats import Scope, TransferStats
from .tls import Streams
from .uploader import Recipient

LEAVE_S: Final = 2.0
"""How long a peer has to take what is being sent to it: after that it is asked for again, elsewhere."""

_log: Final = structlog.get_logger(__name__)

PeerEffect = Send | Serve | Withdraw | ServeBlock | Hangup
"""What the core wants done to one peer."""


async def leave(peers: Iterable[Peer]) -> None:
    """Part from all of these peers; returns when every one of them is closed."""
    async with asyncio.TaskGroup() as tasks:
        for peer in peers:
            tasks.create_task(_disconnect(peer))


async def _disconnect(peer: Peer) -> None:
    peer.uploader.reject_all()
    try:
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(LEAVE_S):
                await peer.finish()
        peer.send(Bye("stopping"))
        await peer.hung_up()
    finally:
        peer.close()


class Peers:
    """The set of connected peers.

    `carry_out` runs the core's effects after each call into it, and `spawn` starts a task. `local` is notified of each
    stored chunk, and `renewal` of certificate messages, by connection number.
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
        """By the number of their link in the core."""
        self.stats = TransferStats()
        self.chunk_io = ChunkIo(store, config.limits, config.storage.memory_limit, self.data_connections)
        self.receiver = Receiver(swarm, self.chunk_io, self.stats, local, spawn, run_effects)
        priority = TrafficPriority()
        self.blocks = BlockTransferDriver(swarm, self.chunk_io, priority, run_effects, time.monotonic)
        self.uplink = Uplink(self._tell_lossy, strayed=self._tell_stray, setting=config.limits.congestion)
        self.monitor = ConnectionMonitor(self.data_connections, priority)
        self.pool = ConnectionPool(config.limits.lanes, self._new_connection, lambda _: self.monitor.sent())
        self._swarm = swarm
        self._run_effects = run_effects
        self._spawn = spawn
        self._renewal = renewal
        self._leaving = False

    # -- a peer comes and goes ------------------------------------------------------------------------------

    async def run_peer(self, key: bytes, streams: Streams, address: str | None) -> bool:
        """Be in touch with a member until the connection ends; `address` is where it was dialled.

        Returns whether it broke a rule.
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
            self.blocks.peer_lost(peer.number)
            self._swarm.peer_disconnected(peer.number, time.monotonic())
            self._run_effects()
        return peer.violated_protocol

    async def leave(self) -> None:
        """Part from every peer in good order, and meet nobody from now on."""
        self._leaving = True
        await leave(list(self.by_number.values()))

    def close(self) -> None:
        """Close every connection at once."""
        for peer in list(self.by_number.values()):
            peer.close()
        self.chunk_io.close()

    # -- what the core wants --------------------------------------------------------------------------------

    def run_effect(self, effect: PeerEffect) -> None:
        """Do what the core wants done to one peer; nothing when that one has gone."""
        peer = self.by_number.get(effect.link)
        if peer is None:
            return
        match effect:
            case Send(_, message):
                peer.send(message)
            case Serve(_, request, name, secure):
                peer.uploader.serve(request, name, secure=secure)
            case Withdraw(_, request):
                peer.uploader.withdraw(request)
            case ServeBlock(_, request, manifest, block, pin):
                self._spawn(self.blocks.send(peer, request, manifest, block, pin=pin))
            case Hangup(_, reason):
                _log.debug("closing connection", peer=peer.number, reason=reason)
                self._spawn(_close_soon(peer))

    def tell(self, number: int, message: Message) -> None:
        """Say something to a peer, if it is still there."""
        self.run_effect(Send(number, message))

    def report_progress(self, now_s: float) -> None:
        """Tell the core how much has come: who sends is not silent."""
        for peer in self.by_number.values():
            self._swarm.report_progress(peer.number, peer.received_bytes, now_s, connections=len(peer.lanes))
        if self.chunk_io.is_paused:
            self._swarm.not_reading(now_s)

    # -- what peers say (`PeerOwner`) -----------------------------------------------------------------------

    def message(self, peer: Peer, message: Message) -> None:
        """Take a control message. Raises ProtocolError, which closes the peer."""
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
        """Take a word about certificates. Raises ProtocolError before hello."""
        if self._is_active(peer, "certificate message"):
            self._renewal(peer.number, message)

    def path_is_lossy(self, peer: Peer) -> None:
        """Take a peer's word that packets get lost between its site and another. Raises ProtocolError before hello."""
        if self._is_active(peer, "loss report"):
            peer.congestion.hear()
            self.monitor.sent()  # which has idle lanes prepare for it, too

    def packet_strayed(self, peer: Peer) -> None:
        """Take a peer's word that a packet got lost on the way here. Raises ProtocolError before hello."""
        if self._is_active(peer, "loss report"):
            peer.congestion.hear_stray()
            self.monitor.sent()

    def _tell_lossy(self, site: str) -> None:
        """Say at both ends of the path to a site that it loses packets."""
        for state in self._swarm.connected():
            if state.site in (site, self._swarm.downloader.site):
                self.tell(state.number, Lossy())

    def _tell_stray(self, node: bytes) -> None:
        """Say at the other end of a lane that it lost a packet."""
        for state in self._swarm.connected():
            if state.node == node:
                self.tell(state.number, Stray())

    def _has_hello(self, peer: Peer) -> bool:
        state = self._swarm.peers.get(peer.number)
        return state is not None and state.record is not None

    def _is_active(self, peer: Peer, what: str) -> bool:
        """Whether what a peer says still counts: not once the core has hung up on it.

        Of two connections to one node it keeps one, while the other end still talks over both. Raises ProtocolError
        before hello.
        """
        if peer.number not in self._swarm.peers:
            return False
        if not self._has_hello(peer):
            raise ProtocolError(f"{what} before hello")
        return True

    # -- lanes ----------------------------------------------------------------------------------------------

    def offer_lane(self, peer: Peer) -> None:
        """Offer the peer one more lane, if the limit allows. Raises ProtocolError before hello."""
        if self._is_active(peer, "data connection request"):
            self.pool.offer(peer)

    def lane_offered(self, peer: Peer, offer: LaneOffer) -> None:
        """Dial a lane that the peer offers. Raises ProtocolError when it has no business to."""
        if peer.address is None:
            raise ProtocolError("data connection offered by the dialing side")
        if self._is_active(peer, "data connection offer"):
            self._spawn(self.pool.dial(peer, offer))

    def _new_connection(self, peer: Peer, codec: DataFrameCodec) -> DataConnection:
        return DataConnection(
            codec,
            peer.congestion,
            expected=lambda name: self._swarm.expected(peer.number, name),
            received=lambda connection, name, body: self.chunk_came(peer, connection, name, body),
            closed=peer.remove_connection,
            lossy=peer.add_second_connection,
        )

    def data_connections(self) -> list[DataConnection]:
        """Every open lane."""
        return [connection for peer in self.by_number.values() for connection in peer.lanes]

    # -- chunks and blocks ----------------------------------------------------------------------------------

    def piece_of(self, peer: Peer, request: int) -> tuple[bytes, int] | None:
        """(name, size) of the chunk that was asked under this number."""
        return self._swarm.pending_chunk(peer.number, request)

    def chunk_came(self, peer: Peer, lane: DataConnection | None, name: bytes, body: bytearray | memoryview) -> None:
        """Take a chunk's unverified bytes; `lane` is None when they came over TLS."""
        self.receiver.receive(peer.number, self._scope(peer), lane, name, body)

    async def open(self, name: bytes) -> ChunkFile | None:
        """A chunk's file to send from, once the upload limit lets it go; None when it is gone."""
        return await self.chunk_io.open(name)

    async def load(self, name: bytes) -> bytes | None:
        """Sealed bytes of a chunk once the upload limit lets it go; None when it is gone."""
        return await self.chunk_io.load(name)

    def gives_way(self, peer: Recipient, name: bytes) -> bool:
        """Whether a chunk is of a whole model, for a peer that has no version of the stream yet."""
        state = self._swarm.peers.get(peer.number)
        record = self._swarm.gossip.nodes.get(state.node) if state else None
        held = {head.stream for head in record.all_heads} if record else set()
        places = self._swarm.downloader.inventory.places(name)
        return not any(patch.source or patch.stream in held for patch, _ in places)

    def chunk_left(self, peer: Recipient, name: bytes) -> None:
        """A chunk was handed to the network for a peer, or could not be."""
        self.monitor.sent()
        self._swarm.chunk_served(peer.number, name, time.monotonic())
        asyncio.get_running_loop().call_soon(
            self._run_effects
        )  # not here: this may be part of doing what the core wants

    def count_sent(self, peer: Recipient, size_bytes: int) -> None:
        """Bytes of a chunk leave for a peer."""
        self.stats.sent_bytes[self._scope(peer)] += size_bytes

    def _scope(self, peer: Recipient) -> Scope:
        """Whether a peer is of this node's own site, as far as it says."""
        state = self._swarm.peers.get(peer.number)
        record = state.record if state else None
        return "site" if record is not None and record.site == self._swarm.downloader.site else "wan"

    def block_piece(self, peer: Peer, piece: BlockPiece) -> None:
        """Take a piece of a block. Raises ProtocolError when pieces do not follow each other."""
        whole = self.blocks.take(peer.number, piece)
        if whole is not None:
            self._spawn(self.blocks.check(peer.number, piece.request, whole))


async def _close_soon(peer: Peer) -> None:
    """Close a peer after its goodbye had a moment to leave."""
    await peer.flush()
    peer.close()
