"""Run one node's side of the peer protocol without I/O: events in, effects out.

The daemon or the simulator reports events (`peer_connected`, `receive`, `chunk_arrived`, `tick`, ...) and then runs
`effects()`. `now_s` is any monotonic clock.
"""

from __future__ import annotations

import contextlib
import math
from collections.abc import Callable, Iterable
from dataclasses import dataclass, replace
from typing import Final

from ..errors import MessageError
from ..gossip.anti_entropy import AntiEntropy
from ..gossip.clock_skew import ClockSkew
from ..gossip.dialer import ENOUGH, Dialer
from ..gossip.presence import Presence, downloads
from ..gossip.report_tree import ReportTree
from ..gossip.state import Gossip, Learned
from ..gossip.topology import FULL_MESH, Topology, label_of
from ..ids import digest, matches_stream, short
from ..rng import Rng
from ..scheduler.downloader import Downloader
from ..wire.manifest import COUNTING_REVISION, FOLLOWERS_REVISION, MAX_SURVIVED, Beacon, NodeRecord, Revocation
from ..wire.messages import (
    PROTOCOL_VERSION,
    BlockHave,
    BlockReject,
    BlockRequest,
    Buckets,
    Bye,
    Have,
    Headers,
    Hello,
    Inventory,
    Message,
    NewChunks,
    Object,
    ObjectKind,
    Ping,
    Pong,
    Pull,
    Reject,
    Report,
    Request,
    Subscribe,
    Summary,
)
from ..wire.signatures import peek
from .block_transfer import BlockTransfer
from .effects import Dial, Effect, Hangup, Rival, Send, SiteFound
from .peer import PeerState
from .peer_score import PeerScores
from .record_expiry import RecordExpiry
from .request_window import LOOK_S
from .silence_watch import SilenceWatch

TICK_S: Final = 1.0
SILENT_S: Final = 6.0
"""A connection on which nothing has been received for this long is closed."""

QUIET_S: Final = 2.0
"""After this much silence a peer is pinged every second, so it gets at least three pings before it is dropped."""

RTT_FRESH_S: Final = 5.0
"""Interval between round-trip measurements on a connection that is new or has pending requests."""

RTT_IDLE_S: Final = 30.0
"""The interval on other connections, and the age up to which a connection counts as new."""

HELLO_S: Final = 10.0
LINGER_S: Final = 30.0
"""The minimum age at which an unneeded connection is closed."""

NO_HELLO: Final = "no hello"
SILENT: Final = "silent"
_NOT_NEEDED: Final = "not needed"
"""The reason in the Bye for an idle connection. Its receiver knows from this that the sender keeps running."""

_CHUNK_MESSAGES: Final = (Have, Request, Reject)
"""The bulk of all messages during a download, which are therefore tested first."""


@dataclass(frozen=True, slots=True)
class Settings:
    """A node's settings. Only `follow` changes while it runs."""

    node_key: bytes
    ca_key: bytes
    site: str
    seeds: tuple[str, ...]
    follow: tuple[str, ...]  # globs of stream names
    inflight_limit: int | None = None  # the most bytes requested at a time, across all peers


class Swarm:
    """One node's connections, gossip, downloads and dialing. `has(name)` tests the chunk store."""

    def __init__(self, settings: Settings, has: Callable[[bytes], bool], rng: Rng) -> None:
        self.settings = settings
        self.node = digest(settings.node_key)
        self.peers: dict[int, PeerState] = {}
        self.gossip = Gossip(settings.ca_key)
        self.gossip.own_key = settings.node_key
        self.presence = Presence(self.gossip, self.node, lambda: {peer.node for peer in self.connected()})
        self.clock_skew = ClockSkew(self.gossip.members)
        self._effects: list[Effect] = []
        self.downloader = Downloader(
            self.gossip,
            self.peers,
            self._effects.append,
            has,
            self.node,
            settings.site,
            rng,
            settings.inflight_limit,
        )
        self.downloader.plans.is_offline = lambda node: node in self.gossip.nodes and not self.presence.is_online(node)
        self.blocks = BlockTransfer(self.gossip, self.peers, self._effects.append, settings.site, rng)
        self._anti_entropy = AntiEntropy(
            self.gossip,
            self.peers,
            self._effects.append,
            self._learned,
            self.downloader.outdated,
            self.follows,
            rng,
            self.node,
        )
        self.expiry = RecordExpiry(self.gossip, self.downloader.inventory.patches, self.node, self.follows)
        self.gossip.wants_expired = self.expiry.wants
        self._anti_entropy.needed_by_peers = self.expiry.needed_by_peers
        self.reports = ReportTree(self.gossip, self.peers, self._effects.append, self.node)
        self.assembling: dict[bytes, Callable[[bytes, NewChunks], None]] = {}
        """By publish ID, the callback for a trainer node's ID and new chunks during a sharded publish on this head."""
        self.dialer = Dialer(settings.seeds, rng)
        self.survived: tuple[bytes, ...] = ()
        """The value of `NodeRecord.survived` in this node's next record."""
        self.unconfirmed: Callable[[], str] = str
        """Returns why this head, which was restored from a backup, may not know the latest versions, or ""."""
        self._topology = Topology(self.gossip, self.node)
        self.scores = PeerScores()
        self._watch = SilenceWatch(self.peers, {}, self._effects.append)
        self._joiners: list[PeerState] = []
        self._watch_due_s = math.inf
        self._dialled: dict[int, str] = {}
        self._unfollowed: set[str] = set()
        self._record = b""
        self._incarnation = b""
        self._next_number = 0
        self._next_tick_s = 0.0
        self._now_s = 0.0

    def follows(self, stream: str) -> bool:
        """Whether this node follows `stream`."""
        return matches_stream(self.settings.follow, stream)

    def has_old_followers(self, stream: str) -> bool:
        """Whether some follower of `stream` runs a release whose gossip window counts version numbers."""
        records = (each for each in self.gossip.nodes.values() if each.revision < COUNTING_REVISION)
        return any(not each.unlisted and matches_stream(each.follow, stream) for each in records)

    def effects(self) -> list[Effect]:
        """Return and clear the pending effects, in order."""
        done = self._effects[:]
        self._effects.clear()
        return done

    def wake_s(self) -> float:
        """Return the time by which `tick` should be called."""
        return min(self.downloader.due_s(), self.reports.due_s, self._watch_due_s, self._next_tick_s)

    # -- this node ------------------------------------------------------------------------------------------

    def announce(self, record: bytes, now_s: float) -> None:
        """Set this node's signed record, which is sent in Hello and gossiped."""
        self._record = record
        self._incarnation = peek(record, NodeRecord).incarnation
        self.publish(ObjectKind.NODE, record, now_s)

    def set_follow(self, follow: tuple[str, ...], now_s: float) -> None:
        """Follow other streams from now on. The caller then announces a record that says so. Stored chunks stay."""
        gossip, downloader = self.gossip, self.downloader
        before = set(filter(self.follows, gossip.streams))
        self.settings = replace(self.settings, follow=follow)
        after = set(filter(self.follows, gossip.streams))
        for stream in sorted(before - after):
            downloader.planner.unfollow(stream)
            for attempt in [each.attempt for each in downloader.inventory.patches.values() if each.stream == stream]:
                downloader.inventory.forget(attempt)
                downloader.plans.forget(attempt)
        self._now_s = now_s
        for stream in sorted(self._unfollowed & after):
            # A peer offers chunks again if it saw this node leave the stream. Otherwise that takes a new connection.
            has_told = not matches_stream(peek(self._record, NodeRecord).follow, stream)
            for peer in list(self.peers.values()):
                if peer.follows(stream) and not (has_told and peer.speaks(FOLLOWERS_REVISION)):
                    self._hangup(peer, "following a stream again")
        self._unfollowed = (self._unfollowed & gossip.streams.keys() | before) - after
        for held in (gossip.streams, gossip.openings, gossip.manifests, gossip.transitions):
            for value in held.values():
                if value.stream in after and value.stream not in before:
                    with contextlib.suppress(MessageError):  # a patch that contradicts itself is left out
                        downloader.learned(value, now_s)

    def publish(self, kind: ObjectKind, data: bytes, now_s: float) -> None:
        """Add a signed object created on this node or loaded from its catalog."""
        self._now_s = now_s
        self._anti_entropy.publish(kind, data, now_s)

    # -- peers ----------------------------------------------------------------------------------------------

    def peer_connected(self, node_key: bytes, address: str | None, now_s: float) -> int:
        """Report a control connection whose certificate carries `node_key`, and return the connection's number.

        `address` is the one that this node dialed, or None for an incoming connection.
        """
        number = self._next_number
        self._next_number += 1
        peer = PeerState(number, node_key, digest(node_key), address is not None, now_s, now_s)
        peer.score = self.scores.of(peer.node)
        self.peers[number] = peer
        if address is not None:
            self._dialled[number] = address
        if self.gossip.members.is_revoked(peer.node):
            self._now_s = now_s
            self._hangup(peer, "revoked")
            return number
        self._effects.append(Send(number, Hello(PROTOCOL_VERSION, self._record)))
        return number

    def peer_disconnected(self, number: int, now_s: float) -> None:
        """Report that a control connection was closed by either side."""
        peer = self.peers.pop(number, None)
        if peer is None:
            return
        address = self._dialled.pop(number, None)
        if address is not None:
            self.dialer.failed(address, now_s)
        if peer.record is not None:
            self.presence.lost(peer.node)
            if peer.record.issuer_proof and not peer.record.unconfirmed and peer.node not in self.survived:
                self.survived = (*self.survived, peer.node)[-MAX_SURVIVED:]
        if number in self._watch.silent:
            peer.score.set_silent(now_s, is_silent=False)
        self._watch.forget(number)
        self._anti_entropy.peer_lost(peer)
        self.reports.peer_lost(peer, now_s)
        self.downloader.peer_lost(peer, now_s)
        self.blocks.peer_lost(peer, now_s)

    def disconnect(self, reason: str, now_s: float, node: bytes | None = None) -> None:
        """Close all control connections, or those to one node. Dialing goes on."""
        self._now_s = now_s
        for peer in [each for each in self.peers.values() if node in (None, each.node)]:
            self._hangup(peer, reason)

    def dial_failed(self, address: str, now_s: float) -> None:
        """Report that a `Dial` failed."""
        self.dialer.failed(address, now_s)
        for node, record in self.gossip.nodes.items():
            if address in record.addresses:
                self.presence.lost(node)

    def receive(self, number: int, message: Message, now_s: float) -> None:
        """Handle a message. Raises ProtocolError for a protocol violation; the caller then closes the connection."""
        self._now_s = now_s
        peer = self.peers.get(number)
        if peer is None:
            return
        peer.heard_at_s = now_s
        if peer.record is None:
            self._hello(peer, message, now_s)
            return
        if isinstance(message, _CHUNK_MESSAGES):
            self.downloader.handle_message(peer, message, now_s)
            return
        match message:
            case Ping():
                self._effects.append(Send(number, Pong(message.stamp)))
            case Pong():
                rtt_s = now_s - message.stamp / 1e6
                if 0 <= rtt_s <= SILENT_S:  # the peer controls the stamp, and must not inflate deadlines with it
                    peer.path.measured_rtt(max(rtt_s, 1e-5))
            case Bye():
                self._hangup(peer, message.reason)
            case Summary() | Buckets() | Inventory() | Headers() | Pull() | Object():
                self._anti_entropy.handle_message(peer, message, now_s)
            case BlockRequest() | BlockReject() | BlockHave():
                self.blocks.handle_message(peer, message, now_s)
            case Subscribe() | Report():
                self.reports.handle_message(peer, message, now_s)
            case NewChunks():
                if message.attempt in self.assembling:
                    self.assembling[message.attempt](peer.node, message)
            case Hello():
                raise MessageError("peer sent a second hello")
            case _:
                self.downloader.handle_message(peer, message, now_s)

    def _hello(self, peer: PeerState, message: Message, now_s: float) -> None:
        if not isinstance(message, Hello):
            raise MessageError(f"peer sent {type(message).__name__} before hello")
        if message.protocol != PROTOCOL_VERSION:
            raise MessageError(f"peer speaks protocol {message.protocol}, but this node speaks {PROTOCOL_VERSION}")
        record = peek(message.record, NodeRecord)
        if record.node_key != peer.node_key:
            raise MessageError(
                f"received the hello of node {short(digest(record.node_key))} from node {short(peer.node)}"
            )
        if peer.node == self.node:
            self._check_own_record(record)
            self._hangup(peer, "connected to self")
            return
        self.clock_skew.observe(peer.node, record, now_s)
        if self.gossip.members.is_gone(record):  # no protocol violation: a ban would outlast the clock's correction
            self._hangup(peer, "clock skew")
            return
        self._anti_entropy.add_hello_record(peer, message.record, now_s)
        known = self.gossip.nodes.get(peer.node)
        if known is None:
            raise MessageError(f"node {short(peer.node)} is not a member, or its membership has expired")
        if known.incarnation != record.incarnation:
            self._refuse_outdated(peer)
            return
        peer.record = known if known.serial > record.serial else record
        self.presence.reached(peer.node)
        if peer.number in self._dialled:
            self.dialer.worked(self._dialled[peer.number], peer.node)
        self.dialer.reachable(self._addresses_at(record.site), now_s)
        if all(each is peer for each in self.connected()):  # it was cut off, and its neighbors have what it missed
            self.dialer.reachable(self._addresses_at(self.downloader.site), now_s)
        duplicate = self._duplicate_of(peer)
        if duplicate is not None:
            loser = duplicate if self._wins(peer, duplicate) else peer
            self._effects.append(Send(loser.number, Bye("duplicate connection")))
            self._hangup(loser, "duplicate connection")
            if loser is peer:
                return
        self._ping(peer, now_s)
        self._anti_entropy.peer_connected(peer, now_s)
        self.reports.peer_connected(peer)
        self.downloader.inventory.advertise_to(peer)
        self.blocks.greet(peer.number)
        self.downloader.request(now_s)

    def _refuse_outdated(self, peer: PeerState) -> None:
        """Send a copied, restored or replaced home the newer record of its node ID, and disconnect it.

        It then signs a newer record or stops.
        """
        kind_and_data = self.gossip.get(self.gossip.node_digest(peer.node))
        assert kind_and_data is not None
        self._effects.append(Send(peer.number, Object(*kind_and_data)))
        self._hangup(peer, "peers hold a newer record for this node ID")

    def _addresses_at(self, site: str) -> Iterable[str]:
        return (address for node in self.gossip.nodes.values() if node.site == site for address in node.addresses)

    def _duplicate_of(self, peer: PeerState) -> PeerState | None:
        others = (other for other in self.peers.values() if other is not peer and other.record is not None)
        return next((other for other in others if other.node == peer.node), None)

    def _wins(self, new: PeerState, old: PeerState) -> bool:
        """Whether a second connection to the same node replaces the first. Both ends decide alike."""
        assert new.record is not None and old.record is not None  # noqa: PT018
        if new.record.incarnation != old.record.incarnation or new.dialled == old.dialled:
            return True  # the old one is left over from an earlier run or a broken path
        return new.dialled == (self.node < new.node)

    def _hangup(self, peer: PeerState, reason: str) -> None:
        self._effects.append(Hangup(peer.number, reason))
        self.peer_disconnected(peer.number, self._now_s)
        if reason == _NOT_NEEDED:
            self.presence.reached(peer.node)

    # -- chunks ---------------------------------------------------------------------------------------------

    def expected(self, number: int, name: bytes) -> int | None:
        """Return the size of a chunk that may arrive on a connection: one requested there, or any missing one.

        An unrequested chunk arrives when it crosses its own reject, as when a data connection is wrongly presumed lost.
        """
        peer = self.peers.get(number)
        if peer is None:
            return None
        asked = self.downloader.expected_size(peer, name)
        return self.downloader.inventory.missing_size(name) if asked is None else asked

    def pending_chunk(self, number: int, request: int) -> tuple[bytes, int] | None:
        """Return the (name, size) of the chunk of a pending request on connection `number`, or None."""
        peer = self.peers.get(number)
        pending = None if peer is None else peer.request(request)
        return None if pending is None else (pending.name, pending.size)

    def report_progress(self, number: int, total_bytes: int, now_s: float, *, connections: int = 1) -> None:
        """Report the total chunk bytes received from a peer since it connected, including partial chunks.

        Call it about ten times a second during a download; it is how stalled peers are detected. `connections` is the
        peer's current number of data connections.
        """
        peer = self.peers.get(number)
        if peer is not None:
            peer.data_connections = connections
            peer.progressed(total_bytes, now_s)

    def not_reading(self, now_s: float) -> None:
        """Report that this node has paused reading, so that peers are not timed out. Repeat it during the pause."""
        self._watch.not_reading(now_s)
        for peer in self.peers.values():
            peer.extend_deadlines(now_s)

    def chunk_received(self, number: int, name: bytes) -> None:
        """Report that the last byte of a chunk was received. Call `chunk_arrived` once it is verified."""
        peer = self.peers.get(number)
        if peer is not None:
            peer.mark_received(name)

    def chunk_arrived(self, number: int, name: bytes, now_s: float, *, intact: bool, secure: bool) -> None:
        """Report a chunk received on a data connection or, if `secure`, over TLS.

        An `intact` one is already verified and stored. A corrupt one is requested again.
        """
        peer = self.peers.get(number)
        if peer is not None:
            peer.heard_at_s = now_s
            self.downloader.chunk_arrived(peer, name, now_s, intact=intact, secure=secure)
        if intact:
            self.downloader.stored(name, now_s)
        if peer is not None and intact:
            self.downloader.request_from(peer, now_s)
        else:
            self.downloader.request(now_s)

    def chunk_served(self, number: int, name: bytes, now_s: float) -> None:
        """Report that the chunk of a `Serve` was handed to the network, or could not be."""
        peer = self.peers.get(number)
        if peer is not None:
            self.downloader.uploader.served(peer.node, name, now_s)

    def chunk_not_stored(self, number: int, name: bytes, now_s: float) -> None:
        """Report an intact chunk that the store could not keep."""
        peer = self.peers.get(number)
        if peer is not None:
            self.downloader.chunk_not_stored(peer, name, now_s)

    # -- time -----------------------------------------------------------------------------------------------

    def tick(self, now_s: float) -> None:
        """Run the timers. Call it at `wake_s` or slightly later."""
        self._now_s = now_s
        if self.downloader.due_s() <= now_s:
            self.downloader.run_due(now_s)
        if self.reports.due_s <= now_s:
            self.reports.begin_round(now_s)
        if self._watch_due_s <= now_s:
            self._watch_joiners(now_s)
        if now_s < self._next_tick_s:
            return
        self._next_tick_s = now_s + TICK_S
        for peer in list(self.peers.values()):
            if peer.record is None:
                if now_s - peer.since_s > HELLO_S:
                    self._hangup(peer, NO_HELLO)
            elif now_s - peer.heard_at_s > SILENT_S:
                self._hangup(peer, SILENT)
            elif now_s - peer.heard_at_s > QUIET_S or now_s - peer.pinged_at_s > _rtt_fresh_s(peer, now_s):
                self._ping(peer, now_s)  # one side's ping is traffic for both, so the other need not ping
        self.scores.expire(frozenset(peer.node for peer in self.peers.values()), now_s)
        self.expiry.tick()
        self._anti_entropy.tick(now_s)
        self.downloader.tick(now_s)
        self._joiners = self._fellow_joiners()
        self._watch_joiners(now_s)
        self.blocks.tick(now_s)
        self.reports.tick(now_s)
        self._find_site()
        self._maintain_connections(now_s)

    def _fellow_joiners(self) -> list[PeerState]:
        """Return the peers with which this node splits the download of a snapshot that has no chunk assignment."""
        plans = self.downloader.plans
        streams = {
            patch.stream
            for patch in self.downloader.planner.wanted()
            if not patch.source and (plan := plans.get(patch.attempt)) and plan[0].active is None
        }
        return [
            peer
            for stream in streams
            for peer in self.peers.values()
            if peer.record and downloads(peer.record, stream)
            if all(head.stream != stream for head in peer.record.all_heads)
        ]

    def _watch_joiners(self, now_s: float) -> None:
        """Penalize those peers while they are silent, so that the others take over their shares."""
        awaited = {peer.number: peer.path.rtt_s for peer in self._joiners if peer.number in self.peers}
        changed = self._watch.look(awaited, now_s)
        for number in changed:
            self.peers[number].score.set_silent(now_s, is_silent=number in self._watch.silent)
        if changed:
            self.downloader.request(now_s)
        self._watch_due_s = now_s + LOOK_S if awaited else math.inf

    def _find_site(self) -> None:
        """Derive a site label from the nearby peers if none is configured."""
        if self.settings.site:
            return
        site = label_of(self.node, self.downloader.site, self.connected())
        if site != self.downloader.site:
            self.downloader.site = self.blocks.site = site
            self._effects.append(SiteFound(site))

    def _maintain_connections(self, now_s: float) -> None:
        """Dial the peers that the topology wants, and close the outgoing connections that it no longer needs."""
        nodes = self.gossip.nodes
        connected = {peer.node for peer in self.connected()}
        self._topology.survey(now_s)
        wanted = self._topology.wanted(is_lonely=len(connected) < ENOUGH)
        for address in self.dialer.due(nodes, self.node, wanted, connected, now_s):
            self._effects.append(Dial(address))
        if len(connected) > FULL_MESH:
            for peer in [peer for peer in self.connected() if peer.dialled and peer.node not in wanted]:
                if now_s - peer.since_s > LINGER_S and not peer.requests and not peer.prefetches:
                    self._effects.append(Send(peer.number, Bye(_NOT_NEEDED)))
                    self._hangup(peer, _NOT_NEEDED)

    def _ping(self, peer: PeerState, now_s: float) -> None:
        peer.pinged_at_s = now_s
        self._effects.append(Send(peer.number, Ping(int(now_s * 1e6))))

    def set_unix_time(self, unix_s: int, now_s: float) -> None:
        """Set the wall-clock time, which expires memberships and silent nodes. Call about once a second."""
        self._now_s = now_s
        self.gossip.connected = frozenset(peer.node for peer in self.connected())
        self.gossip.tell_time(unix_s)
        self._drop_former_members()

    def _drop_former_members(self) -> None:
        """Disconnect peers whose membership has expired or was revoked."""
        for peer in list(self.peers.values()):
            if peer.record is not None and not self.gossip.is_member(peer.node):
                self._hangup(peer, "membership ended")
            elif self.gossip.members.is_revoked(peer.node):
                self._hangup(peer, "revoked")

    def _check_own_record(self, record: NodeRecord) -> None:
        """Emit `Rival` if a record with this node's key comes from another incarnation."""
        if self._incarnation and record.incarnation != self._incarnation:
            self._effects.append(
                Rival(record.incarnation, record.serial, record.started_ms, record.stopped, record.term)
            )

    def _learned(self, value: Learned, _: bytes) -> None:
        if isinstance(value, Revocation):
            self._drop_former_members()
        elif isinstance(value, Beacon):
            pass
        elif isinstance(value, NodeRecord):
            if value.node_key == self.settings.node_key:
                self._check_own_record(value)
            for peer in [each for each in self.peers.values() if each.node_key == value.node_key]:
                if peer.record and peer.record.incarnation == value.incarnation:  # its site may have been found
                    before, peer.record = peer.record, value
                    if before.follow != value.follow:
                        self.downloader.inventory.follow_changed(peer)
                elif peer.record and peer.record.term < value.term:
                    self._refuse_outdated(peer)
        elif self.follows(value.stream):
            self.downloader.learned(value, self._now_s)

    def is_receiving_history(self, stream: str) -> bool:
        """Return whether peers are still sending old records. These come in any order, so chains have gaps."""
        return self._anti_entropy.is_receiving_history(stream)

    def is_neighbor(self, node: bytes) -> bool:
        """Return whether the topology wants a connection to a node."""
        return node in self._topology.wanted()

    def connected(self) -> Iterable[PeerState]:
        """Return the peers that have sent their Hello."""
        return (peer for peer in self.peers.values() if peer.record is not None)


def _rtt_fresh_s(peer: PeerState, now_s: float) -> float:
    """Return the interval between round-trip measurements for a peer."""
    return RTT_FRESH_S if peer.requests or now_s - peer.since_s < RTT_IDLE_S else RTT_IDLE_S
