"""Carry host reports to the nodes that observe the fleet.

Node records go to every node, so they cost quadratic traffic and are throttled. Reports go only to observers. An
observer floods a signed subscription in rounds. Each node takes the connection on which a round arrived first as its
parent (reverse-path forwarding), answers the round, and reports every change at once. A lost connection in the tree
starts a new round. Nothing is sent while nobody observes.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from typing import Final

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from ..errors import MessageError
from ..swarm.effects import Effect, Send
from ..swarm.peer import PeerState
from ..wire.manifest import REVISION, NodeRecord, Reload
from ..wire.messages import Report, Subscribe
from ..wire.reports import (
    MAX_AWAITED,
    MAX_SUBSCRIBED,
    HostReport,
    Order,
    RouterReport,
    StreamReport,
    Subscription,
    TrafficReport,
    UpdateCall,
)
from ..wire.serialization import pack
from ..wire.signatures import peek, sign, verify
from .fleet_table import FleetTable, HostState, RouterState
from .state import Gossip

ROUND_S: Final = 10.0
RETRY_S: Final = 1.5
"""Time between rounds while a host owes an answer."""
MIN_ROUND_S: Final = 0.25
EXPIRY_S: Final = 3 * ROUND_S
INTEREST_S: Final = 360.0
"""How long a stream stays observed after the last query: longer than any usual scrape interval."""

_ANY_VERSION: Final = (2**63 - 1, 0)
_BATCH_BYTES: Final = 32 * 1024
_BUDGET_BYTES: Final = 1024 * 1024
"""The bytes accepted per signer and second. The minimum charges below also limit the number of messages."""
_REPORT_CHARGE: Final = 2 * 1024
_ROUND_CHARGE: Final = 64 * 1024


@dataclass(frozen=True, slots=True)
class LocalHost:
    """The local side: `describe` returns a stream's state, and `updated` is called after a report arrived."""

    key: Ed25519PrivateKey
    name: str
    describe: Callable[[str], StreamReport]
    updated: Callable[[], None]
    reached: Callable[[str], bytes | None] = lambda _stream: None
    """Returns `RouterReport.reached` for a stream that is routed here."""
    call: Callable[[str], UpdateCall | None] = lambda _stream: None
    traffic: Callable[[], TrafficReport | None] = lambda: None
    """Returns the traffic counters for each report. They change constantly, so a change triggers no report."""


@dataclass(slots=True)
class _Branch:
    """A node's place in one observer's tree."""

    subscription: Subscription
    message: Subscribe
    parent: int | None
    expires_s: float
    forwarded: dict[bytes, tuple[int, int]]  # node -> (round, serial) of its last report
    children: set[int]
    sent: dict[str, tuple[StreamReport, bytes | None, UpdateCall | None]] = field(default_factory=dict)


class ReportTree:
    """Reports, relays and observes for node `me`. Until `local` is set, it only relays."""

    def __init__(
        self, gossip: Gossip, peers: Mapping[int, PeerState], emit: Callable[[Effect], None], me: bytes
    ) -> None:
        self.local: LocalHost | None = None
        self.observed: dict[str, float] = {}
        """Streams that this node observes, with the time of the last query, oldest first."""
        self.due_s = math.inf
        """The time at which `begin_round` must be called next."""
        self._gossip = gossip
        self._peers = peers
        self._emit = emit
        self._me = me
        self._table = FleetTable(gossip)
        self._branches: dict[bytes, _Branch] = {}
        self._rounds: dict[bytes, tuple[bytes, int]] = {}  # observer -> incarnation and last round; outlives a branch
        self._awaited: dict[str, tuple[Order, float]] = {}  # stream -> version, and until when rounds name it
        self._charged: Counter[bytes] = Counter()
        self._suspects: set[bytes] = set()
        self._serial = 0
        self._first_round = 0
        self._round_s = -math.inf

    # -- observing ------------------------------------------------------------------------------------------

    def observe(self, stream: str, now_s: float) -> None:
        """Subscribe to a stream's reports, or extend the subscription."""
        if not self.observed:
            self._table, self._first_round = FleetTable(self._gossip), self._next_serial()
        if self.observed.pop(stream, None) is None:
            self._hurry(now_s)
        self.observed[stream] = now_s
        if len(self.observed) > MAX_SUBSCRIBED:
            self._drop(next(iter(self.observed)))

    def await_version(self, stream: str, version: Order, now_s: float) -> None:
        """Tell the hosts that a barrier wants a version served. It costs a round only if engines wait for a turn."""
        self._awaited[stream] = max(self._awaited.get(stream, (version, now_s)), (version, now_s + ROUND_S))
        engines = (each for record in self._gossip.nodes.values() for each in record.engines if each.stream == stream)
        is_news = self.awaited(stream, {self._me}) < version
        if is_news and any(each.reload in {Reload.WAITING, Reload.ASIDE} for each in engines):
            self._hurry(now_s)

    def awaited(self, stream: str, nodes: Iterable[bytes]) -> Order:
        """Return the newest version of a stream for which a barrier on one of `nodes` may be waiting."""
        theirs = (self._branches[node].subscription for node in nodes if node in self._branches)
        asking = [each for each in theirs if stream in each.streams]
        if any(each.awaited is None for each in asking):
            return _ANY_VERSION
        return max((order for each in asking for name, order in each.awaited or () if name == stream), default=(0, 0))

    def hosts(self, stream: str, present: Mapping[bytes, NodeRecord], now_s: float) -> list[HostState]:
        """Return the hosts of an observed stream. `present` holds the nodes that gossip considers online."""
        return self._table.hosts(stream, present, self._heard_s(now_s), now_s)

    def routers(self, stream: str, present: Mapping[bytes, NodeRecord], now_s: float) -> list[RouterState]:
        """Return the online routers of an observed stream."""
        return self._table.routers(stream, present, self._heard_s(now_s), now_s)

    def _heard_s(self, now_s: float) -> dict[bytes, float]:
        return {peer.node: peer.heard_at_s for peer in self._peers.values() if peer.record} | {self._me: now_s}

    def begin_round(self, now_s: float) -> None:
        """Flood this node's subscription."""
        self._round_s, self.due_s = now_s, now_s + ROUND_S if self.observed else math.inf
        if self.local is None or not self.observed:
            return
        self._table.begin_round(now_s)
        self._table.suspect(self._suspects, now_s)
        self._suspects.clear()
        awaited = tuple((stream, order) for stream, (order, _) in self._awaited.items())
        self._awaited = {stream: each for stream, each in self._awaited.items() if now_s < each[1]}
        told = awaited if len(awaited) <= MAX_AWAITED else None
        subscription = Subscription(self._me, self._next_serial(), tuple(self.observed), told)
        self._join(subscription, Subscribe(sign(subscription, self.local.key)), None, now_s)

    def _hurry(self, now_s: float) -> None:
        self.due_s = min(self.due_s, max(now_s, self._round_s + MIN_ROUND_S))

    def _drop(self, stream: str) -> None:
        del self.observed[stream]
        self._table.drop(stream)

    def _collect(self, report: HostReport, now_s: float) -> None:
        if self.local is None or not self.observed or report.round < self._first_round:
            return
        self._table.add(report, self.observed.keys(), now_s)
        if report.lost:
            self._suspects.update(report.lost)
            self._hurry(now_s)
        self.local.updated()

    # -- events ---------------------------------------------------------------------------------------------

    def changed(self, stream: str, now_s: float) -> None:
        """Report a stream to its observers if its state differs from what they have."""
        for branch in self._branches.values():
            if stream in branch.sent:
                self._report(branch, [stream], now_s)

    def handle_message(self, peer: PeerState, message: Subscribe | Report, now_s: float) -> None:
        """Handle a message. Every hop verifies, so a ProtocolError is the sending peer's fault."""
        if isinstance(message, Subscribe):
            self._subscribed(peer, message, now_s)
        else:
            self._reported(peer, message, now_s)

    def peer_connected(self, peer: PeerState) -> None:
        """Send the current subscriptions to a new peer."""
        for branch in self._branches.values():
            self._offer(branch, peer)

    def peer_lost(self, peer: PeerState, now_s: float) -> None:
        """Tell the observers whose tree used a closed connection."""
        for branch in self._branches.values():
            if peer.number in branch.children:
                branch.children.remove(peer.number)
                self._send(branch, [], now_s, lost=(peer.node,))

    def tick(self, now_s: float) -> None:
        """Expire subscriptions, repeat an unanswered round and report unannounced changes. Call once a second."""
        self._charged.clear()
        for stream in [stream for stream, asked_s in self.observed.items() if now_s - asked_s > INTEREST_S]:
            self._drop(stream)
        if self.observed and now_s - self._round_s >= RETRY_S and self._table.awaits_answers(now_s):
            self._hurry(now_s)
        self._rounds = {node: last for node, last in self._rounds.items() if node in self._gossip.nodes}
        self._branches = {node: branch for node, branch in self._branches.items() if branch.expires_s > now_s}
        for branch in self._branches.values():
            self._report(branch, branch.subscription.streams, now_s)

    # -- the tree -------------------------------------------------------------------------------------------

    def _subscribed(self, peer: PeerState, message: Subscribe, now_s: float) -> None:
        subscription = peek(message.data, Subscription)
        observer = subscription.observer
        record = self._gossip.nodes.get(observer)
        if record is None or observer == self._me:
            return
        incarnation, last = self._rounds.get(observer, (b"", -1))
        # A restart with a corrected clock can lower an observer's rounds: accept them once its old branch expired.
        if subscription.round <= last and (incarnation == record.incarnation or observer in self._branches):
            return
        verify(message.data, Subscription, record.node_key)
        if self._charge(observer, _ROUND_CHARGE):
            self._rounds[observer] = record.incarnation, subscription.round
            direct = (each for each in self._peers.values() if each.node == observer and each.record)
            self._join(subscription, message, next(direct, peer).number, now_s)

    def _join(self, subscription: Subscription, message: Subscribe, parent: int | None, now_s: float) -> None:
        old = self._branches.get(subscription.observer)
        forwarded = {node: last for node, last in old.forwarded.items() if node in self._gossip.nodes} if old else {}
        branch = _Branch(subscription, message, parent, now_s + EXPIRY_S, forwarded, old.children if old else set())
        self._branches[subscription.observer] = branch
        for peer in self._peers.values():
            self._offer(branch, peer)
        self._report(branch, subscription.streams, now_s)

    def _offer(self, branch: _Branch, peer: PeerState) -> None:
        if peer.record and peer.record.revision and peer.number != branch.parent:
            self._emit(Send(peer.number, branch.message))

    def _reported(self, peer: PeerState, message: Report, now_s: float) -> None:
        try:
            report = peek(message.data, HostReport)
        except MessageError:
            if peer.speaks(REVISION):
                raise
            return  # an earlier release relays the fields that it does not know without checking them
        branch, record = self._branches.get(report.observer), self._gossip.nodes.get(report.node)
        if branch is None or record is None or report.round > branch.subscription.round:
            return
        if (report.round, report.serial) <= branch.forwarded.get(report.node, (-1, -1)):
            return
        verify(message.data, HostReport, record.node_key)
        if self._charge(report.node, max(len(message.data), _REPORT_CHARGE)):
            branch.forwarded[report.node] = report.round, report.serial
            branch.children.add(peer.number)
            self._deliver(branch, report, message, now_s)

    def _report(self, branch: _Branch, streams: Iterable[str], now_s: float) -> None:
        if self.local is None:
            return
        batch: list[StreamReport] = []
        size = 0
        for state in map(self.local.describe, streams):
            reached, call = self.local.reached(state.stream), self.local.call(state.stream)
            if branch.sent.get(state.stream) != (state, reached, call):
                branch.sent[state.stream] = state, reached, call
                added = len(pack(state)) + len(reached or b"") + (len(pack(call)) if call else 0)
                if batch and size + added > _BATCH_BYTES:
                    self._send(branch, batch, now_s)
                    batch, size = [], 0
                batch.append(state)
                size += added
        if batch:
            self._send(branch, batch, now_s)

    def _send(self, branch: _Branch, states: list[StreamReport], now_s: float, lost: tuple[bytes, ...] = ()) -> None:
        local, own, asked = self.local, self._gossip.nodes.get(self._me), branch.subscription
        if local is not None and own is not None:
            serial = self._next_serial()
            sent = [branch.sent[each.stream] for each in states]
            routers = tuple(RouterReport(state.stream, reached) for state, reached, _ in sent if reached is not None)
            news = tuple(states), lost, routers, tuple(call for _, _, call in sent if call), local.traffic()
            report = HostReport(asked.observer, asked.round, self._me, own.incarnation, serial, local.name, *news)
            self._deliver(branch, report, Report(sign(report, local.key)), now_s)

    def _deliver(self, branch: _Branch, report: HostReport, message: Report, now_s: float) -> None:
        if branch.parent is None:
            self._collect(report, now_s)
        elif branch.parent in self._peers:
            self._emit(Send(branch.parent, message))

    def _charge(self, signer: bytes, size_bytes: int) -> bool:
        self._charged[signer] += size_bytes
        return self._charged[signer] <= _BUDGET_BYTES

    def _next_serial(self) -> int:
        """Return the next serial. It continues from the node record's serial, which rises across restarts."""
        own = self._gossip.nodes.get(self._me)
        self._serial = max(self._serial + 1, own.serial if own else 0)
        return self._serial
