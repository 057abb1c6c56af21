"""Schedule requests for 4 MiB blocks from peers' slots and partial copies, for repairs and joins.

Peers that advertise the version come first, same-site peers before others. After a reject, a wrong block or a timeout,
a download does not ask that peer again. One that stalls is passed over until it answers, if another has a copy. So is a
partner that has fallen silent, which shows much sooner. The caller verifies the blocks.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable, Hashable, Iterable, Mapping
from dataclasses import dataclass, field
from typing import Final

from bitarray import bitarray

from ..gossip.state import Gossip
from ..gossip.topology import FULL_MESH, SMALL_SITE, by_site, hubs_of
from ..ids import digest
from ..rng import Rng
from ..wire.manifest import TRADING_REVISION
from ..wire.messages import BlockHave, BlockReject, BlockRequest, Message, Reason
from .block_trade import BlockTrade
from .effects import Effect, Send, ServeBlock
from .peer import PeerState
from .silence_watch import SilenceWatch

BLOCKS_PER_PEER: Final = 4
"""The blocks requested from a whole copy at a time, until its rate calls for more."""

SERVED_PER_PEER: Final = 16
"""The most block requests accepted from one peer at a time. Further ones are rejected."""

SERVED_PER_TRADER: Final = 64
"""The same limit between nodes of TRADING_REVISION or later."""

_WORK_S: Final = 0.03
"""The time that both ends need for a block besides the round trip."""

_RATE_S: Final = 0.5
"""The time over which a rate is averaged."""

_LEAST_TRADED: Final = 8
"""The blocks requested from all partners at a time, until their rate calls for more."""

_QUIET_S: Final = 0.5
"""The most that slow blocks add to the time before a quiet partner is pinged."""

_BURSTS: Final = 4
"""Partners get new requests once 1/_BURSTS of the window is free, so that one choice covers several blocks."""

SILENCE_S: Final = 60.0
"""A peer that sends nothing for this long is not asked for that version again."""

LONGEST_S: Final = 600.0
"""A peer that takes this long to send one block is not asked for that version again, even if bytes keep arriving."""

STALL_S: Final = 6.0
"""A peer that sends nothing for this long has stalled, unless it has answered after a stall before."""

SLOW_S: Final = 10.0
"""After this long, a slow block is requested from an idle holder too. If that delivers first, others are preferred."""

_OVERTAKEN: Final = 32
"""A block is slow once this many others have come since its request, or none has for SLOW_S per sender.

Its age alone says nothing: on a full link every block takes long, and a second copy only delays the others.
"""

_FAR_FASTER: Final = 16
"""A block is also slow if an idle peer has sent its last one this many times as fast."""

_SLOW_GAIN: Final = 2.0
"""The idle holder must have sent its last block this many times as fast."""


@dataclass(slots=True)
class _Pace:
    """The recent rate at which blocks arrive, and how long the last one took."""

    count: float = 0.0
    at_s: float = 0.0
    took_s: float = 0.0

    def add(self, took_s: float, now_s: float) -> None:
        self.count, self.at_s, self.took_s = self.count * math.exp((self.at_s - now_s) / _RATE_S) + 1, now_s, took_s

    def window(self, rtt_s: float) -> int:
        """Return twice the bandwidth-delay product, in blocks."""
        return math.ceil(2 * self.count / _RATE_S * (rtt_s + _WORK_S))


@dataclass(slots=True, eq=False)
class _Wanted:
    """The missing blocks of one download. The nodes in `refused` are no longer asked."""

    key: Hashable
    manifest: bytes
    pin: bool = True
    within_site: bool = False
    trade: BlockTrade | None = None  # only its partners are asked
    blocks: set[int] = field(default_factory=set)
    unasked: set[int] = field(default_factory=set)
    refused: set[bytes] = field(default_factory=set)
    sources: list[PeerState] | None = None  # the peers to ask, until something about them changes


@dataclass(slots=True)
class _PendingBlock:
    wanted: _Wanted
    block: int
    deadline_s: float
    asked_s: float
    heard_s: float
    arrivals: int  # the count of all blocks when it was requested
    is_doubled: bool = False
    is_whole: bool = False


class BlockTransfer:
    """One node's outgoing and incoming block requests. Only `begin_trade` needs `rng`."""

    def __init__(
        self,
        gossip: Gossip,
        peers: Mapping[int, PeerState],
        emit: Callable[[Effect], None],
        site: str,
        rng: Rng | None = None,
    ) -> None:
        self._gossip = gossip
        self._peers = peers
        self._emit = emit
        self._rng = rng
        self.site = site
        self._wanted: dict[Hashable, _Wanted] = {}
        self._trades: dict[str, BlockTrade] = {}
        self._requests: dict[tuple[int, int], _PendingBlock] = {}  # by connection and request number
        self._load = Counter[int]()  # their number, by connection
        self._paces: dict[int, _Pace] = {}
        self._trade_pace = _Pace()
        self._arrivals, self._arrived_s = 0, -math.inf  # the count of good blocks, and the time of the last
        self._heard_s: dict[int, float] = {}  # connection -> when part of a block last came
        self._watch = SilenceWatch(peers, self._heard_s, emit)
        self._serving: dict[int, int] = {}  # blocks being sent, by connection
        self._slow: dict[bytes, float] = {}  # node -> until when other holders are preferred
        self._stalled: dict[int, float] = {}  # connection -> until when it is passed over
        self._patient: set[int] = set()  # the connections that have turned out to be slow, and not stalled
        self._busy: set[int] = set()  # the connections that get no request before the next tick
        self._busy_since_s: dict[int, float] = {}  # connection -> its first BUSY since its last block
        self._next = 0
        self._idle_until_s = 0.0

    # -- trading --------------------------------------------------------------------------------------------

    def begin_trade(self, stream: str, manifest: bytes, have: bitarray, window: int, now_s: float) -> BlockTrade:
        """Offer the blocks of a partial copy to other joiners, in place of the stream's earlier copy."""
        assert self._rng is not None
        trade = self._trades[stream] = BlockTrade(
            stream, manifest, have, window, self._peers, self._emit, self._rng, now_s
        )
        trade.site, trade.node, trade.relays = self.site, digest(self._gossip.own_key), self._other_relays()
        trade.is_passed_over = lambda number: number in self._stalled
        for peer in self._peers.values():
            trade.greet(peer)
        return trade

    def _other_relays(self) -> list[bytes]:
        """Return the site's relays, unless this node is one of them or the site is a full mesh."""
        running = self._gossip.running()
        if len(running) <= FULL_MESH or len((sites := by_site(running))[self.site]) <= SMALL_SITE:
            return []
        relays = hubs_of(sites, self.site, self._gossip.publishers())
        return [] if digest(self._gossip.own_key) in relays else relays

    def end_trade(self, stream: str, now_s: float) -> None:
        """Stop trading a stream's blocks."""
        if trade := self._trades.pop(stream, None):
            self.unwant(trade)
            trade.end(now_s)

    def greet(self, number: int) -> None:
        """Offer this node's partial copies to the peer on a new connection."""
        self._reconsider()
        for trade in self._trades.values():
            trade.greet(self._peers[number])

    # -- requests -------------------------------------------------------------------------------------------

    def want(
        self,
        manifest: bytes,
        blocks: Iterable[int],
        now_s: float,
        *,
        pin: bool = True,
        within_site: bool = False,
        key: Hashable = None,
        trade: BlockTrade | None = None,
    ) -> None:
        """Request blocks of a version, as the download `key`, which defaults to `manifest`.

        With `pin`, peers are asked to keep that version meanwhile. With `trade`, only its partners are asked. If that
        is also the key, the download goes on with the blocks that the trade picks.
        """
        key = manifest if key is None else key
        wanted = self._wanted.setdefault(key, _Wanted(key, manifest, pin, within_site, trade))
        new = set(blocks) - wanted.blocks
        wanted.blocks |= new
        wanted.unasked |= new
        wanted.sources = None
        self.request(now_s)

    def unwant(self, manifest: Hashable) -> None:
        """End the download with this key, and forget who refused it. Blocks in flight are dropped on arrival."""
        if (wanted := self._wanted.pop(manifest, None)) is not None:
            for each in [each for each, pending in self._requests.items() if pending.wanted is wanted]:
                self._close(each)

    def holders(self, manifest: bytes, *, within_site: bool = False) -> list[PeerState]:
        """Return the connected peers that advertise a version, nearest first."""
        peers = (peer for peer in self._peers.values() if not within_site or peer.site == self.site)
        advertised = [peer for peer in peers if self._advertises(peer, manifest)]
        return sorted(advertised, key=lambda peer: (peer.site != self.site, peer.path.min_rtt_s or 1.0, peer.number))

    def unobtainable(self, manifest: Hashable) -> set[int]:
        """Return the unrequested blocks of the download with this key that no peer is left to ask for."""
        wanted = self._wanted.get(manifest)
        if wanted is None:
            return set()
        if wanted.trade is not None:
            wanted.sources = None
        sources = self._sources_of(wanted)
        return {block for block in wanted.unasked if not any(_offers(peer, wanted, block) for peer in sources)}

    def request(self, now_s: float) -> None:
        """Request wanted blocks from the peers that have room, and announce those that have come.

        During a trade, call it at least ten times a second, which is how silent partners are noticed.
        """
        if (self._trades or self._watch.silent) and now_s >= self._watch.due_s:
            self._watch_partners(now_s)
        for wanted in self._wanted.values() if now_s >= self._idle_until_s else ():
            if wanted.trade is not None and wanted.key is wanted.trade:
                self._request_picked(wanted, wanted.trade, now_s)
                continue
            sources = self._sources_of(wanted) if wanted.unasked else ()
            ready = [peer for peer in sources if self._room(peer, BLOCKS_PER_PEER)]
            for block in sorted(wanted.unasked) if ready else ():
                if peer := min((each for each in ready if _offers(each, wanted, block)), key=self._rank, default=None):
                    self._send_request(peer, block, wanted, now_s)
                    if not self._room(peer, BLOCKS_PER_PEER):
                        ready = [each for each in ready if each is not peer]
                        if not ready:
                            break
        for trade in self._trades.values():
            trade.announce(now_s)

    def _watch_partners(self, now_s: float) -> None:
        """Pass over the partners that have open requests or claims, for as long as they are silent."""
        awaited: dict[int, float] = {}
        for trade in (each for each in self._trades.values() if not each.is_done):
            slack_s = trade.slack_s(now_s)
            for number, partner in trade.partners.items():
                if (partner.claims or self._load.get(number)) and number not in self._stalled:
                    pace = self._paces.get(number)
                    awaited[number] = slack_s + min(pace.took_s if pace else self._peers[number].path.rtt_s, _QUIET_S)
        for number in self._watch.look(awaited, now_s):
            if number in self._watch.silent:
                self._pass_over(number, now_s)
            else:
                self._stalled.pop(number, None)
                self._reconsider()

    def _pass_over(self, number: int, now_s: float) -> None:
        self._stalled[number] = now_s + LONGEST_S
        for trade in self._trades.values():
            trade.stalled(number, now_s)
        self._ask_others(number)

    def _request_picked(self, wanted: _Wanted, trade: BlockTrade, now_s: float) -> None:
        """Fill a trade's window from the partners that answer soonest."""
        if wanted.unasked:
            trade.release(wanted.unasked)
            wanted.blocks -= wanted.unasked
            wanted.unasked.clear()
        window = min(trade.window, _LEAST_TRADED + self._trade_pace.window(0.0))
        room, burst = window - len(wanted.blocks), max(window // _BURSTS, 1)
        if room < burst or not trade.hopeful:
            return
        least = max(BLOCKS_PER_PEER // len(trade.partners), 1)
        for number in sorted(trade.hopeful - self._stalled.keys(), key=lambda each: self._took_s(each, now_s)):
            peer = self._peers[number]
            free = self._room(peer, least)
            if 2 * free < min(self._load[number], burst):
                continue
            while free > 0 and (blocks := trade.pick(number, min(free, room), now_s)):
                wanted.blocks.update(blocks)
                for block in blocks:
                    self._send_request(peer, block, wanted, now_s)
                free, room = free - len(blocks), room - len(blocks)
                if not room:
                    return

    def _took_s(self, number: int, now_s: float) -> float:
        """Return how long a peer's last block took. The value decays, so that every peer is tried again."""
        pace = self._paces.get(number)
        return 0.0 if pace is None else pace.took_s - (now_s - pace.at_s) / 16

    def _room(self, peer: PeerState, least: int) -> int:
        """Return how many more blocks a peer may be asked for. The peer counts a request briefly after answering."""
        if peer.number in self._busy:
            return 0
        pace = self._paces.get(peer.number)
        window = min(pace.window(peer.path.min_rtt_s or 0.0), self.most_served(peer.number) * 3 // 4) if pace else 0
        return max(max(window, least) - self._load[peer.number], 0)

    def most_served(self, number: int) -> int:
        """Return how many requests either end of a connection accepts at a time."""
        peer = self._peers.get(number)
        return SERVED_PER_TRADER if peer and peer.speaks(TRADING_REVISION) else SERVED_PER_PEER

    def _rank(self, peer: PeerState) -> tuple[bool, int, float, int]:
        return peer.site != self.site, self._load[peer.number], peer.path.min_rtt_s or 1.0, peer.number

    def _advertises(self, peer: PeerState, manifest: bytes) -> bool:
        record = self._gossip.nodes.get(peer.node)
        heads = record.block_heads if peer.record is not None and record is not None else ()
        return any(head.manifest == manifest for head in heads)

    def _has_copy(self, peers: Iterable[PeerState], manifest: bytes) -> bool:
        """Whether a peer that has not stalled has a version, or another of its stream from which to make it."""
        records = (self._gossip.nodes.get(peer.node) for peer in peers if peer.number not in self._stalled)
        heads, version = (
            (head for each in records if each for head in each.block_heads),
            self._gossip.manifests.get(manifest),
        )
        return any(head.manifest == manifest or (version and head.stream == version.stream) for head in heads)

    def can_spare(self, number: int, manifest: bytes) -> bool:
        """Whether another peer can supply a version if this connection stays silent for STALL_S."""
        refused = {node for each in self._wanted.values() if each.manifest == manifest for node in each.refused}
        others = (peer for peer in self._peers.values() if peer.number != number and peer.node not in refused)
        return number not in self._patient and self._has_copy(others, manifest)

    def _reconsider(self) -> None:
        for wanted in self._wanted.values():
            wanted.sources = None

    def _sources_of(self, wanted: _Wanted) -> list[PeerState]:
        if wanted.sources is None and wanted.trade is not None:
            numbers = wanted.trade.holders(wanted.manifest, wanted.blocks)
            peers = (self._peers[number] for number in numbers if number not in self._stalled)
            wanted.sources = [
                peer
                for peer in peers
                if peer.node not in wanted.refused and (peer.site == self.site) == wanted.within_site
            ]
        elif wanted.sources is None:
            wanted.sources = self._sources(wanted.manifest, wanted)
        return wanted.sources

    def _sources(self, manifest: bytes, wanted: _Wanted) -> list[PeerState]:
        """Return the peers to ask now. Holders at this site come first, then remote holders, then other peers."""
        peers = [peer for peer in self._peers.values() if peer.record and peer.node not in wanted.refused]
        if self._stalled and self._has_copy(peers, manifest):
            peers = [peer for peer in peers if peer.number not in self._stalled]
        holders = [peer for peer in peers if self._advertises(peer, manifest)]
        if wanted.within_site or any(peer.site == self.site for peer in holders):
            peers, holders = ([peer for peer in each if peer.site == self.site] for each in (peers, holders))
        if holders:
            return [peer for peer in holders if peer.node not in self._slow] or holders
        if not wanted.within_site or manifest not in self._gossip.manifests:
            return peers
        stream = self._gossip.manifests[manifest].stream
        near = (peer.record for peer in self._peers.values() if peer.record and peer.site == self.site)
        if any(head.stream == stream for each in near for head in each.all_heads):  # a relaying head is no neighbor
            return [peer for peer in peers if peer.record and stream not in peer.record.seeding]
        return peers

    def _send_request(self, peer: PeerState, block: int, wanted: _Wanted, now_s: float) -> None:
        number, self._next = self._next, (self._next + 1) % 2**31
        self._requests[peer.number, number] = _PendingBlock(
            wanted, block, now_s + SILENCE_S, now_s, now_s, self._arrivals
        )
        self._load[peer.number] += 1
        wanted.unasked.discard(block)
        self._emit(Send(peer.number, BlockRequest(number, wanted.manifest, block, wanted.pin)))

    def _close(self, key: tuple[int, int]) -> _PendingBlock | None:
        """Forget a request. Its block is requested again if it is still missing."""
        if (pending := self._requests.pop(key, None)) is not None:
            self._load[key[0]] -= 1
            if pending.block in pending.wanted.blocks:
                pending.wanted.unasked.add(pending.block)
        return pending

    # -- events ---------------------------------------------------------------------------------------------

    def handle_message(self, peer: PeerState, message: Message, now_s: float) -> None:
        """Handle a message about blocks."""
        match message:
            case BlockRequest(number, manifest, block, pin, key):
                if self._serving.get(peer.number, 0) >= self.most_served(peer.number):
                    self._emit(Send(peer.number, BlockReject(number, Reason.BUSY)))
                    return
                self._serving[peer.number] = self._serving.get(peer.number, 0) + 1
                self._emit(ServeBlock(peer.number, number, manifest, block, pin, key))
            case BlockReject(number, reason):
                self._stalled.pop(peer.number, None)
                if reason is Reason.BUSY and now_s - self._busy_since_s.setdefault(peer.number, now_s) < STALL_S:
                    self._busy.add(peer.number)  # it may still count requests that were lost with a data connection
                    self._paces.pop(peer.number, None)
                    self.request_again(peer.number, number, now_s)
                else:
                    self._refused(peer, number, now_s)
            case BlockHave() if message.stream in self._trades:
                self._trades[message.stream].handle(peer, message)
                self.request(now_s)
            case BlockHave():
                if message.asks:
                    self._emit(Send(peer.number, BlockHave(message.stream)))
            case _:
                raise AssertionError(message)

    def served(self, number: int) -> None:
        """Record that a `ServeBlock` for connection `number` has finished or failed."""
        if number in self._serving:
            self._serving[number] -= 1

    def pending_block(self, number: int, request: int) -> tuple[bytes, int] | None:
        """Return the (manifest, block) of a pending request on connection `number`, or None."""
        pending = self._requests.get((number, request))
        return None if pending is None else (pending.wanted.manifest, pending.block)

    def download_of(self, number: int, request: int) -> Hashable:
        """Return the key of the download that a pending request belongs to, or None."""
        pending = self._requests.get((number, request))
        return None if pending is None else pending.wanted.key

    def count_coming(self, number: int, request: int) -> int:
        """Return how many blocks are requested and have not arrived, for the download of a pending request."""
        wanted = self._requests[number, request].wanted
        return sum(each.wanted is wanted and not each.is_whole for each in self._requests.values())

    def is_receiving(self, stream: str, asked_before_s: float, now_s: float) -> bool:
        """Whether a stream's request from before that time is still open at a peer whose bytes keep coming."""
        asked = (
            number
            for (number, _), pending in self._requests.items()
            if pending.asked_s < asked_before_s
            if (version := self._gossip.manifests.get(pending.wanted.manifest)) and version.stream == stream
        )
        return any(now_s - self._heard_s.get(number, -math.inf) < STALL_S for number in asked)

    def note_progress(self, number: int, now_s: float) -> None:
        """Extend the deadlines of all requests on a connection, because part of a block has arrived on it."""
        if number not in self._watch.silent and self._stalled.pop(number, None) is not None:
            self._patient.add(number)
            self._reconsider()
        if number in self._peers:
            self._heard_s[number] = now_s

    def received(self, number: int, request: int) -> None:
        """Record that a block's last byte has come. The time to verify and store it is no stall of the peer."""
        if pending := self._requests.get((number, request)):
            pending.is_whole = True

    def not_reading(self, now_s: float) -> None:
        """Record that this node has not been reading, so that no peer has stalled."""
        self._watch.not_reading(now_s)
        for pending in self._requests.values():
            pending.heard_s = now_s

    def hold_off(self, until_s: float) -> None:
        """Send no block requests before `until_s`, to stay within the download limit."""
        self._idle_until_s = until_s

    def arrived(self, number: int, request: int, now_s: float, *, good: bool) -> None:
        """Close a request whose block has arrived. A corrupt block is requested from another peer."""
        if not good:
            if (peer := self._peers.get(number)) is not None:
                peer.strike(now_s)
                self._failed(peer, request, now_s)
            return
        if (pending := self._close((number, request))) is not None:
            wanted = pending.wanted
            wanted.blocks.discard(pending.block)
            wanted.unasked.discard(pending.block)
            self._arrivals, self._arrived_s = self._arrivals + 1, now_s
            self._busy_since_s.pop(number, None)
            self._paces.setdefault(number, _Pace()).add(now_s - pending.asked_s, now_s)
            if wanted.trade is not None:
                wanted.trade.delivered(number, now_s)
                if wanted.key is wanted.trade:
                    wanted.trade.gained([pending.block], now_s, traded=True)
                    self._trade_pace.add(0.0, now_s)
            for (other, _), each in self._requests.items() if pending.is_doubled else ():
                if each.wanted is wanted and each.block == pending.block and each.asked_s < pending.asked_s:
                    self._slow[self._peers[other].node] = now_s + LONGEST_S
                    self._reconsider()
        self.request(now_s)

    def request_again(self, number: int, request: int, now_s: float) -> None:
        """Request a block again whose data connection failed. That is no fault of the peer."""
        self._close((number, request))
        self.request(now_s)

    def peer_lost(self, peer: PeerState, now_s: float) -> None:
        """Request the pending blocks of a disconnected peer elsewhere."""
        for trade in self._trades.values():
            trade.forget(peer.number)
        self._ask_others(peer.number)
        for by_connection in self._serving, self._stalled, self._load, self._paces, self._heard_s, self._busy_since_s:
            by_connection.pop(peer.number, None)
        self._patient.discard(peer.number)
        self._watch.forget(peer.number)
        self.request(now_s)

    def _ask_others(self, number: int) -> None:
        self._reconsider()
        for key in [key for key in self._requests if key[0] == number]:
            self._close(key)

    def tick(self, now_s: float) -> None:
        """Treat requests past their deadline as refused, and send slow ones to a second peer. Call once a second."""
        self._slow = {node: until_s for node, until_s in self._slow.items() if until_s > now_s}
        self._stalled = {number: until_s for number, until_s in self._stalled.items() if until_s > now_s}
        self._busy.clear()
        self._reconsider()
        for trade in self._trades.values():
            trade.site, trade.relays = self.site, self._other_relays()
        for (number, request), pending in list(self._requests.items()):
            if (number, request) not in self._requests:
                continue
            heard_s = self._heard_s.get(number, -math.inf)
            if max(pending.deadline_s, min(heard_s + SILENCE_S, pending.asked_s + LONGEST_S)) <= now_s:
                self._failed(self._peers[number], request, now_s)
            elif not pending.is_whole and now_s - max(pending.heard_s, heard_s) >= STALL_S:
                is_partner = pending.wanted.trade is not None and number not in self._patient
                if is_partner or self.can_spare(number, pending.wanted.manifest):
                    self._pass_over(number, now_s)
        self.request(now_s)
        senders = len(+self._load)  # they may share this node's link, and then finish their blocks together
        idle_s = min((pace.took_s for number, pace in self._paces.items() if not self._load[number]), default=math.inf)
        for pending in list(self._requests.values()):
            if self._arrivals - pending.arrivals >= _OVERTAKEN or _FAR_FASTER * idle_s < now_s - pending.asked_s:
                slow_s = pending.asked_s + SLOW_S
            else:
                slow_s = max(pending.asked_s, self._arrived_s) + senders * SLOW_S
            if not pending.is_doubled and now_s >= max(slow_s, self._idle_until_s):
                self._double(pending, now_s)

    def _double(self, pending: _PendingBlock, now_s: float) -> None:
        wanted = pending.wanted
        sources = (peer for peer in self._sources_of(wanted) if _offers(peer, wanted, pending.block))
        most_s = (now_s - pending.asked_s) / _SLOW_GAIN
        idle = (peer for peer in sources if not self._load[peer.number] and self._took_s(peer.number, now_s) <= most_s)
        holder = next((peer for peer in idle if wanted.trade or self._advertises(peer, wanted.manifest)), None)
        if holder is not None and pending.block in wanted.blocks:
            self._send_request(holder, pending.block, wanted, now_s)
            pending.is_doubled = self._requests[next(reversed(self._requests))].is_doubled = True

    def _failed(self, peer: PeerState, request: int, now_s: float) -> None:
        """Close a request that got a wrong block, or none in time."""
        if (pending := self._requests.get((peer.number, request))) and pending.wanted.trade:
            pending.wanted.trade.ban(peer)
        self._refused(peer, request, now_s)

    def _refused(self, peer: PeerState, request: int, now_s: float) -> None:
        if (pending := self._close((peer.number, request))) is not None:
            wanted = pending.wanted
            wanted.sources = None
            if wanted.trade is not None:
                wanted.trade.refused(peer.number, now_s)
            if wanted.key is not wanted.trade:
                wanted.refused.add(peer.node)
        self.request(now_s)


def _offers(peer: PeerState, wanted: _Wanted, block: int) -> bool:
    return wanted.trade is None or wanted.trade.offers(peer.number, wanted.manifest, block)
