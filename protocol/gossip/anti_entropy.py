"""Exchange signed objects between peers: push headers, pull bodies, and reconcile sets periodically."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterable, Mapping
from typing import Final

from ..errors import MessageError, ProtocolError
from ..rng import Rng
from ..swarm.effects import Effect, Forget, Persist, Send
from ..swarm.peer import PeerState
from ..wire.manifest import COUNTING_REVISION, Beacon, Header, MirrorRecord, NodeRecord, Revocation, StreamRecord
from ..wire.messages import Buckets, Headers, Inventory, Message, Object, ObjectKind, Pull, Summary
from ..wire.signatures import object_digest
from .digest_set import DigestSet
from .first_sync import FirstSync
from .state import Body, Gossip, Learned

PULL_RETRY_S: Final = 2.0
GIVE_BYTES: Final = 2 * 1024 * 1024
"""The object bytes sent to one peer per second, so that a new node is not flooded. It asks again for the rest."""

TAKE_BYTES: Final = 16 * 1024 * 1024
"""The object bytes accepted from one peer per second: eight times what an honest one sends."""

COMPARED_EACH_TURN: Final = 4
"""The minimum number of peers whose sets are compared each second. A peer that differed is compared again in the next
second, so news spreads within a few rounds without a message per second on every connection."""

COMPARED_EVERY: Final = 8
"""Every peer is compared at least once in this many seconds, however many there are."""

NEWS_TICKS: Final = 2
"""For this many ticks after a node's set has changed, pushes are probably still in flight. A peer that agreed last time
and differs now is then only compared again, which saves the 2 kB of bucket sums."""

_INVENTORY_MAX: Final = 1800
_PULL_MAX: Final = 1024
_HEADERS_MAX: Final = 256
_LAST_RETRY_S: Final = 600.0
"""Pulls of a body that older releases have dropped slow down to this interval, since nobody may have it."""


class AntiEntropy:
    """Synchronizes one `Gossip` with all peers.

    `learned` is called for each new object after it is stored and forwarded, and `outdated` for each evicted body.
    `follows` selects the streams whose bodies are pulled. `me` is this node's ID.
    """

    def __init__(
        self,
        gossip: Gossip,
        peers: Mapping[int, PeerState],
        emit: Callable[[Effect], None],
        learned: Callable[[Learned, bytes], None],
        outdated: Callable[[Body], None],
        follows: Callable[[str], bool],
        chance: Rng,
        me: bytes = b"",
    ) -> None:
        self._first = FirstSync(gossip, me)
        self.is_receiving_history = self._first.is_receiving_history
        self.gossip = gossip
        self._peers = peers
        self._emit = emit
        self._learned = learned
        self._outdated = outdated
        self._follows = follows
        self._chance = chance
        self._pulls: dict[bytes, tuple[int, float]] = {}  # body digest -> (connection asked, when to ask another)
        self._missed: set[bytes] = set()  # bodies that a peer was asked for and did not send
        self._waiting: dict[bytes, set[int]] = {}  # body digest -> connections that asked for it too early
        self._sourceless: dict[bytes, Header] = {}  # by its signed bytes, a header that no follower has sent yet
        self._taken: dict[int, int] = {}  # connection -> object bytes received since the last tick
        self._given: dict[int, int] = {}  # connection -> object bytes sent since the last tick
        self._differing: set[int] = set()  # connections whose set differed since the last tick
        self._agreeing: set[int] = set()  # connections that agreed last time, and that pushes should keep up to date
        self._turn = 0
        self._news_until = 0  # the turn until which this node's set counts as just changed
        self._first_pull_s: dict[bytes, float] = {}  # by body digest
        self._untold: dict[int, dict[str, list[bytes]]] = {}  # connection -> stream -> expired headers still to push
        self.needed_by_peers: Callable[[str], list[bytes]] = lambda _: []
        """Returns the expired headers that a stream's followers need.

        These are pushed, since set comparisons omit them.
        """

    def publish(self, kind: ObjectKind, data: bytes, now_s: float) -> None:
        """Add and spread an object created on this node."""
        self._take(None, kind, data, now_s)

    def add_hello_record(self, peer: PeerState, record: bytes, now_s: float) -> None:
        """Add the node record from a peer's Hello."""
        self._agreeing.clear()  # no push carries this record to the other peers
        self._take(peer, ObjectKind.NODE, record, now_s)

    def handle_message(self, peer: PeerState, message: Message, now_s: float) -> None:
        """Handle one gossip message. Raises MessageError if the peer exceeds its rate limit."""
        if isinstance(message, Buckets):
            self._first.compared(message.sums)
        match message:
            case Summary() | Buckets() | Inventory() if self._first.leaves_out(peer):
                pass
            case Summary() if message.digest == self._set_of(peer).summary():
                self._agreeing.add(peer.number)
            case Summary():
                if peer.number not in self._agreeing or self._turn >= self._news_until:
                    self._send(peer, Buckets(self._set_of(peer).sums()))
                self._agreeing.discard(peer.number)
                self._differing.add(peer.number)
            case Buckets():
                self._differing.add(peer.number)
                mine = self._set_of(peer)
                for number in mine.differing(message.sums):
                    self._send(peer, Inventory(number, tuple(sorted(mine.bucket(number))[:_INVENTORY_MAX])))
            case Inventory():
                self._compare(peer, message)
            case Headers():
                self._count(peer, sum(map(len, message.items)))
                for item in message.items:
                    self._take(peer, ObjectKind.HEADER, item, now_s)
            case Pull():
                for name in message.digests:
                    self._give(peer, name)
            case Object():
                self._count(peer, len(message.data))
                self._take(peer, message.kind, message.data, now_s)
            case _:
                raise AssertionError(message)

    def peer_connected(self, peer: PeerState, now_s: float) -> None:
        """Send a new peer the summary and the heartbeats, and pull the bodies that others did not send."""
        self._summarise(peer)
        for _, data in self.gossip.beacons.values():
            self._send(peer, Object(ObjectKind.BEACON, data))
        missed = sorted(self._missed)
        for at in range(0, len(missed), _PULL_MAX):
            self._pull(peer, missed[at : at + _PULL_MAX], now_s)

    def _count(self, peer: PeerState, size_bytes: int) -> None:
        taken = self._taken[peer.number] = self._taken.get(peer.number, 0) + size_bytes
        if taken > TAKE_BYTES:
            raise MessageError(f"over {TAKE_BYTES} bytes of signed objects received within a second")

    def _summarise(self, peer: PeerState) -> None:
        self._send(peer, Summary(self._set_of(peer).summary()))

    def _set_of(self, peer: PeerState) -> DigestSet:
        """Return the set of objects to compare with this peer's set."""
        return self.gossip if peer.speaks(COUNTING_REVISION) else self.gossip.by_number

    def _push_expired(self, peers: list[PeerState]) -> None:
        """Send each follower the next of the needed expired headers, which it gets once per connection."""
        needed = {stream: names for stream in self.gossip.streams if (names := self.needed_by_peers(stream))}
        for peer in (each for each in peers if each.speaks(COUNTING_REVISION)):
            before, room = self._untold.get(peer.number, {}), _HEADERS_MAX
            untold = self._untold[peer.number] = {}
            for stream in filter(peer.follows, needed):
                names = before.get(stream, needed[stream])
                items = tuple(held[1] for name in names[:room] if (held := self.gossip.get(name)))
                untold[stream], room = names[room:], room - len(items)
                if items:
                    self._send(peer, Headers(items))

    def tick(self, now_s: float) -> None:
        """Compare sets with the peers whose turn it is, and retry overdue pulls. Call about once a second."""
        self._given.clear()
        self._taken.clear()
        self._first.tick()
        ready = [peer for peer in self._peers.values() if peer.record is not None and not self._first.leaves_out(peer)]
        self._turn += 1
        turns = max(1, min(COMPARED_EVERY, len(ready) // COMPARED_EACH_TURN))
        for at, peer in enumerate(ready, self._turn):
            if at % turns == 0 or peer.number in self._differing:
                self._summarise(peer)
        self._differing.clear()
        self._forget()
        self._push_expired(ready)
        self._waiting = {name: peers for name, peers in self._waiting.items() if self.gossip.announced(name)}
        wanted = {header.digest: header.stream for header in self.gossip.lacking() if self._follows(header.stream)}
        self._sourceless = {data: header for data, header in self._sourceless.items() if header.digest in wanted}
        for name in [name for name in self._pulls if name not in wanted]:
            del self._pulls[name]
        self._first_pull_s = {name: self._first_pull_s.get(name, now_s) for name in wanted}
        overdue = [name for name in sorted(wanted) if self._pulls.get(name, (0, now_s))[1] <= now_s]
        self._missed = (self._missed & wanted.keys()) | (self._pulls.keys() & set(overdue))
        if not ready:
            return
        followers = {stream: [peer for peer in ready if peer.follows(stream)] for stream in set(wanted.values())}
        for name in overdue:
            asked, sources = self._pulls.get(name, (-1, 0.0))[0], followers[wanted[name]] or ready
            others = [peer for peer in sources if peer.number != asked] or sources
            # A random choice, so that two peers that both lack it are not asked in turn forever.
            self._pull(others[self._chance.randrange(len(others))], [name], now_s)

    def peer_lost(self, peer: PeerState) -> None:
        """Make the pulls from a disconnected peer overdue, so that the next tick asks another."""
        for name, (asked, _) in self._pulls.items():
            if asked == peer.number:
                self._pulls[name] = (asked, 0.0)
        for peers in self._waiting.values():
            peers.discard(peer.number)
        self._untold.pop(peer.number, None)
        self._agreeing.discard(peer.number)

    def _compare(self, peer: PeerState, inventory: Inventory) -> None:
        theirs = set(inventory.digests)
        mine = self._set_of(peer).bucket(inventory.bucket)
        lacking = [name for name in theirs - mine if name[0] == inventory.bucket]
        for at in range(0, len(lacking), _PULL_MAX):
            self._send(peer, Pull(tuple(sorted(lacking)[at : at + _PULL_MAX])))
        if len(theirs) < _INVENTORY_MAX:
            for name in sorted(mine - theirs):
                self._give(peer, name)

    def _give(self, peer: PeerState, name: bytes) -> None:
        held = self.gossip.get(name)
        if held is not None:
            given = self._given.get(peer.number, 0)
            if given < GIVE_BYTES:
                self._given[peer.number] = given + len(held[1])
                self._send(peer, Object(*held))
        elif self.gossip.announced(name) is not None:
            self._waiting.setdefault(name, set()).add(peer.number)

    def _take(self, peer: PeerState | None, kind: ObjectKind, data: bytes, now_s: float) -> None:
        new = self.gossip.learn(kind, data)
        if new is None:
            if self._sourceless and data in self._sourceless:
                self._spread(self._sourceless.pop(data), data, peer, now_s, is_new=False)
            return
        name = object_digest(data, type(new))
        self._first.learned(new, is_from_peer=peer is not None)
        if not isinstance(new, Beacon):
            self._news_until = self._turn + NEWS_TICKS
            self._emit(Persist(kind, name, data))
        sender = peer.number if peer else -1
        others = [other for other in self._peers.values() if other.number != sender and other.record is not None]
        if isinstance(new, Header):
            self._spread(new, data, peer, now_s, is_new=True)
        elif isinstance(new, StreamRecord | Revocation | MirrorRecord | Beacon) or _is_shutdown(new):
            for other in others:
                self._send(other, Object(kind, data))
        elif peer is None:
            for other in others:  # created here: pushing saves everyone a pull or a comparison
                self._send(other, Object(kind, data))
        elif isinstance(new, NodeRecord) and new.node_key != peer.node_key:
            self._agreeing.clear()  # it is spreading by comparisons, which must not wait
        for waiting in self._waiting.pop(name, ()):
            if waiting in self._peers and peer is not None:
                self._send(self._peers[waiting], Object(kind, data))
        self._pulls.pop(name, None)
        self._missed.discard(name)
        self._learned(new, name)
        self._forget()
        if isinstance(new, StreamRecord):
            for early in self.gossip.take_early(new):
                with contextlib.suppress(ProtocolError):
                    self._take(peer, ObjectKind.HEADER, early, now_s)

    def _spread(self, header: Header, data: bytes, sender: PeerState | None, now_s: float, *, is_new: bool) -> None:
        """Push a header and pull its body.

        A follower pulls from the first follower that sends it the header. This node therefore tells followers only
        once it has a source for the body itself.
        """
        follows = self._follows(header.stream)
        has_source = sender is None or (follows and sender.follows(header.stream))
        is_for_all = self.gossip.is_recent_by_number(header)
        for peer in self._peers.values():
            if sender is not None and self._first.leaves_out(peer):
                continue
            if not (is_for_all or (peer.speaks(COUNTING_REVISION) and peer.follows(header.stream))):
                continue
            if peer is not sender and peer.record and (has_source if peer.follows(header.stream) else is_new):
                self._send(peer, Headers((data,)))
        if follows and not has_source:
            self._sourceless[data] = header
        elif follows and sender is not None and not self.gossip.knows(header.digest):
            self._pull(sender, [header.digest], now_s)

    def _forget(self) -> None:
        """Drop the objects that the most recently learned object has superseded."""
        dropped = self.gossip.take_dropped()
        if dropped:
            self._emit(Forget(tuple(name for name, _ in dropped)))
        for name, body in dropped:
            self._waiting.pop(name, None)
            if body is not None:
                self._outdated(body)

    def _pull(self, peer: PeerState, names: Iterable[bytes], now_s: float) -> None:
        names = tuple(names)
        for name in names:
            header, wait_s = self.gossip.announced(name), PULL_RETRY_S
            if header is not None and not self.gossip.is_recent_by_number(header):
                wait_s = min(max(wait_s, (now_s - self._first_pull_s.get(name, now_s)) / 2), _LAST_RETRY_S)
            self._pulls[name] = (peer.number, now_s + wait_s)
        self._send(peer, Pull(names))

    def _send(self, peer: PeerState, message: Message) -> None:
        self._emit(Send(peer.number, message))


def _is_shutdown(value: Learned) -> bool:
    return isinstance(value, NodeRecord) and value.stopped
