"""Dispatch swarm events to the scheduler.

Every request ends exactly once: with its chunk, a reject, or the loss of its connection.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Mapping
from typing import Final

from ..chain.planner import ChainPlanner
from ..gossip.state import Body, Gossip, Learned
from ..rng import Rng
from ..swarm.effects import Dropped, Effect, HeadMoved, StreamKnown
from ..swarm.have_fanout import HaveFanout
from ..swarm.inventory import ChunkInventory
from ..swarm.mirror_fallback import MirrorFallback
from ..swarm.patch_state import PatchState
from ..swarm.peer import PeerState, PendingRequest
from ..swarm.uploader import Uploader
from ..wire.manifest import Manifest, Opening, StreamRecord, Transition
from ..wire.messages import (
    META_ORDINAL,
    Cancel,
    Claim,
    Crossing,
    Have,
    Message,
    Page,
    Reaches,
    Reason,
    Reject,
    Relay,
    Request,
)
from .chunk_picker import Requester
from .endgame import RequestRebalancer
from .failover import Failover
from .head_relay import HeadRelay
from .late_imports import LateImports
from .plans import DownloadPlans
from .prefetch import Prefetcher
from .timeouts import RequestTimeouts

RETRY_S: Final = 0.02
"""Delay before a chunk that a busy neighbor rejected is requested again, unless another peer offers it first."""

DETOUR_ROUNDS: Final = 8
"""Round trips for which a node at the origin's site is skipped after it rejects a fallback request.

Each node there is then asked in turn, and the one that has already sent the chunk out is the first that will send it
again.
"""

CHECK_S: Final = 0.1
"""Interval between checks for stalled requests and relays while chunks are missing."""


class Downloader:
    """Owns this node's chunk requests and the uploader that answers its peers.

    `has(name)` tests the chunk store. `inflight_limit` bounds the requested bytes across all peers; with None, only
    each peer's window does.
    """

    def __init__(
        self,
        gossip: Gossip,
        peers: Mapping[int, PeerState],
        emit: Callable[[Effect], None],
        has: Callable[[bytes], bool],
        node: bytes,
        site: str,
        rng: Rng,
        inflight_limit: int | None = None,
    ) -> None:
        self.plans = DownloadPlans(gossip, peers, node, self._local_site, emit)
        fanout = HaveFanout(gossip, self.plans, node)
        self.inventory = ChunkInventory(gossip, peers, emit, has, fanout, self._local_site)
        self.planner = ChainPlanner(gossip, peers, self.inventory.patches, emit, self._local_site)
        self.planner.unfinished = self.inventory.unfinished
        self.planner.records = self.inventory.records
        self.planner.own_record = lambda: gossip.nodes.get(node)
        self.mirror_fallback = MirrorFallback(self.planner, self.inventory.patches, peers, rng)
        self.duplicate_bytes = 0
        self.own_attempts: dict[str, bytes] = {}
        """By stream, the ID of the publish that this process announced last. No record of another publish drops it."""
        self._gossip = gossip
        self._peers = peers
        self._emit = emit
        self._node = node
        self.site = site
        self.uploader = Uploader(self.inventory, peers, emit, has, self._expects_soon, self._local_site, fanout)
        self._prefetcher = Prefetcher(self.inventory, self.plans, emit)
        self._requester = Requester(
            peers,
            self.planner,
            self.plans,
            self.uploader,
            self._prefetcher,
            emit,
            self._local_site,
            rng,
            inflight_limit,
        )
        self._late = self._requester.late = LateImports(
            gossip, peers, node, self._local_site, self.planner.wanted, self.mirror_fallback.is_fetching
        )
        self.mirror_fallback.share = self._late.from_mirror
        self._rebalancer = RequestRebalancer(peers, self.plans, emit, self._local_site, self._requester.send_requests)
        self._failover = Failover(
            self.inventory, peers, self.plans, self.uploader, self._requester, self._rebalancer, emit, self._local_site
        )
        self._timeouts = RequestTimeouts(peers, emit, self._make_requestable)
        self._head_relay = HeadRelay(peers, self.planner, self.plans, emit)
        self._check_due_s = math.inf
        self._retry_due_s = math.inf  # when to retry the chunks that a busy neighbor rejected

    def _local_site(self) -> str:
        return self.site

    # -- local events ---------------------------------------------------------------------------------------

    def hold(self, stream: str, held: frozenset[bytes], *, metadata_first: bool, now_s: float) -> None:
        """Set the versions of `stream` that this host holds, as manifest digests, and start following the stream."""
        self.planner.hold(stream, held, metadata_first=metadata_first)
        self.request(now_s)

    def mark_bad(self, stream: str, attempt: bytes, now_s: float) -> None:
        """Exclude a patch from all chains, because it failed to apply to a verified base."""
        self.planner.mark_bad(stream, attempt)
        self.request(now_s)

    def learned(self, value: Learned, now_s: float) -> None:
        """Handle a signed record that gossip has just accepted."""
        match value:
            case Opening():
                self.inventory.drop_abandoned(
                    value.stream,
                    (value.epoch, value.version),
                    value.attempt,
                    lambda patch: self._is_own(patch) or self._supplies(patch),
                )
                self.inventory.describe(value, now_s)
                self.plans.forget(value.attempt)  # any existing plan was made without the chunk assignment
            case Transition():
                self.inventory.describe(value, now_s)
                self.planner.plan_soon(value.stream, now_s)
            case Manifest():
                version = value.epoch, value.version
                self.inventory.drop_abandoned(
                    value.stream,
                    version,
                    value.attempt,
                    lambda patch: self._is_own(patch) or (patch.version < version and self._supplies(patch)),
                )
                if self._gossip.head(value.stream) == value:
                    self._emit(HeadMoved(value.stream))
                self.planner.plan_soon(value.stream, now_s)
            case StreamRecord(deleted=True):
                self.inventory.drop_abandoned(value.stream, (value.epoch, 0), b"")
                self.planner.discard_plan(value.stream)
            case StreamRecord():
                self._emit(StreamKnown(value.stream))
            case _:
                return
        self.request(now_s)

    def _is_own(self, patch: PatchState) -> bool:
        """Whether this head may still sign a patch. Records of the previous head's publishes can arrive at any time."""
        return self.own_attempts.get(patch.stream) == patch.attempt

    def _supplies(self, patch: PatchState) -> bool:
        """Whether this node makes a part of another node's publish.

        It then has the only copy of those chunks, and gossip arrives in any order. Only another manifest with the same
        version number proves that the publish failed.
        """
        return patch.opening is not None and any(part.node == self._node for part in patch.opening.parts[1:])

    def give_up(self, attempt: bytes) -> None:
        """Drop a local publish attempt that was abandoned."""
        self.inventory.drop(attempt)

    def outdated(self, body: Body) -> None:
        """Drop a patch whose record has left the gossip window. No host needs chunks that old."""
        if isinstance(body, Transition):
            self.give_up(body.attempt)
            self.planner.plan_without(body)

    def add_index_page(self, signed: bytes, sender: int, now_s: float) -> None:
        """Add an index page received on connection `sender`, or created locally if that is -1."""
        if self.inventory.add_index_page(signed, sender, now_s) is not None:
            self.request(now_s)

    def index_known(self, attempt: bytes, part: int, data: bytes, now_s: float) -> None:
        """Load the decrypted index blob of one part of a patch, and request its chunks."""
        for _ in self.load_index(attempt, part, data, now_s):
            pass
        self.request(now_s)

    def load_index(self, attempt: bytes, part: int, data: bytes, now_s: float) -> Iterator[None]:
        """Load an index blob in slices, so that the caller can run other work between them."""
        patch = self.inventory.patches.get(attempt)
        if patch is not None:
            yield from self.inventory.load_patch_index(patch, part, data, now_s)
            if patch.have.data:  # otherwise the index changes no cost
                self.planner.plan_soon(patch.stream, now_s)

    def stored(self, name: bytes, now_s: float) -> None:
        """Record a verified chunk in the store, offer it to peers, and check whether it completes a chain."""
        if not self.inventory.is_named(name):
            self._emit(Dropped(b"", (name,)))  # its patch was dropped while the chunk was in flight
        self.uploader.stored(name, now_s)
        self._prefetcher.cancel(name)
        for patch, ordinal in self.inventory.stored(name, now_s):
            if ordinal in patch.asked or ordinal in patch.given_up:  # another peer may still be sending it
                self._rebalancer.cancel_duplicates(patch, name)
            if patch.complete():
                self.planner.check_ready(patch.stream)

    def rescan(self, stream: str, now_s: float) -> None:
        """Recount a stream's chunks and plan again, because the store may have lost some."""
        for patch in self.inventory.patches.values():
            if patch.stream == stream:
                self.inventory.sync_with_store(patch)
        self.planner.announce_again(stream)
        self.planner.plan(stream)
        self.request(now_s)

    def deleted(self, attempt: bytes) -> None:
        """Record that retention deleted the chunks of a patch."""
        patch = self.inventory.patches.get(attempt)
        if patch is not None:
            self.inventory.sync_with_store(patch)
            if following := self.planner.following.get(patch.stream):
                following.stored = 0
        self.plans.forget(attempt)

    # -- peers ----------------------------------------------------------------------------------------------

    def peer_lost(self, peer: PeerState, now_s: float) -> None:
        """Close all requests of a disconnected peer, and request their chunks elsewhere."""
        for number in [*peer.requests, *peer.prefetches]:
            self._close_request(peer, number, now_s, arrived=False)
        self.uploader.peer_lost(peer, now_s)
        self.inventory.peer_lost(peer)
        self.planner.stop_relaying(peer.number)
        self.request(now_s)

    def handle_message(self, peer: PeerState, message: Message, now_s: float) -> None:
        """Handle one swarm message."""
        match message:
            case Have():
                self._on_have(peer, message, now_s)
            case Request():
                self.uploader.handle_request(peer, message, now_s)
            case Reject():
                self._on_reject(peer, message, now_s)
            case Page():
                self.add_index_page(message.data, peer.number, now_s)
            case Claim():
                if self._failover.claim_received(peer, message, now_s):
                    self.request(now_s)
            case Crossing():
                self.uploader.egress.crossing_received(peer, message, now_s)
            case Cancel():
                self.uploader.handle_cancel(peer, message.request)
            case Reaches():
                peer.reach = message.reach
            case Relay():
                if message.attempt in self.inventory.patches:
                    self.planner.relay(self.inventory.patches[message.attempt], peer.number)
                    self.request(now_s)
            case _:
                raise AssertionError(message)

    def _on_have(self, peer: PeerState, have: Have, now_s: float) -> None:
        new = peer.offers.remember(have.attempt, have.ranges)
        patch = self.inventory.patches.get(have.attempt)
        if patch is None:
            return
        plans = self.plans.get(have.attempt)
        if plans is not None:
            # Only chunks that the publisher has named are progress: a peer could invent others without end.
            for plan, ordinals in zip(plans, (new.data & patch.named, new.meta & patch.named_meta), strict=True):
                if ordinals:
                    plan.note_offer(peer.node, peer.site, ordinals, now_s)
        if plans is not None and (peer.site != self.site or plans[0].origin.is_local):
            self._prefetcher.promote(patch, new.data & plans[0].requestable_from(peer, self.site), peer, now_s)
        if patch.lacks(new):
            self._late.note_offer(peer, patch, now_s)
            self.request_from(peer, now_s)

    def expected_size(self, peer: PeerState, name: bytes) -> int | None:
        """Return the size of a chunk requested from this peer, or None if it was not requested."""
        number = peer.by_name.get(name)
        pending = None if number is None else peer.request(number)
        return None if pending is None else pending.size

    def chunk_arrived(self, peer: PeerState, name: bytes, now_s: float, *, intact: bool, secure: bool) -> None:
        """Close the request for a received chunk. An `intact` one is already stored; call `stored` next.

        A chunk corrupted on a data connection is requested again over TLS without a penalty, since the path may be at
        fault. If it is corrupt again, the peer is penalized and not asked for that chunk for a while.
        """
        number = peer.by_name.get(name)
        if number is None:
            return
        pending = self._close_request(peer, number, now_s, arrived=intact)
        if pending is not None and peer.site != self.site and pending.ordinal < META_ORDINAL:
            plans = self.plans.get(pending.attempt)
            if plans is not None:
                plans[0].note_arrival(pending.ordinal, now_s - pending.sent_at_s, now_s)
        asked_over_tls = name in peer.damaged
        peer.damaged.discard(name)
        if not intact:
            if secure or asked_over_tls:  # a peer that ignores the request for TLS is responsible for the result
                peer.strike(now_s)
                if pending is not None:
                    peer.offers.doubt(pending.attempt, pending.ordinal, now_s)  # its copy of this chunk is corrupt
            else:
                peer.damaged.add(name)
        else:
            peer.score.delivered()
            if pending is not None and not self.inventory.is_missing(name):
                self.duplicate_bytes += pending.size

    def chunk_not_stored(self, peer: PeerState, name: bytes, now_s: float) -> None:
        """Close the request for an intact chunk that could not be stored. The chunk remains missing."""
        number = peer.by_name.get(name)
        if number is not None:
            self._close_request(peer, number, now_s, arrived=True)

    def hold_off(self, until_s: float) -> None:
        """Send no requests before `until_s`, because the store cannot take more chunks."""
        self._requester.hold_off(until_s)

    def _on_reject(self, peer: PeerState, reject: Reject, now_s: float) -> None:
        is_prefetch = reject.request in peer.prefetches
        pending = self._close_request(peer, reject.request, now_s, arrived=False)
        if pending is None or pending.moved:
            return
        plans = self.plans.get(pending.attempt)
        at_origin = plans is not None and pending.ordinal < META_ORDINAL and plans[0].origin.is_exit(peer.node)
        if at_origin and reject.reason is Reason.BUSY and self._failover.allow_detour(pending, reject.holders):
            self._defer(peer, pending, now_s)
            self.request(now_s)
            return
        if is_prefetch or at_origin:
            self._note_redirect(peer, pending, reject.holders)
        if plans is not None and at_origin:
            plans[0].note_refusal(pending.ordinal, now_s, is_sent_out=bool(reject.holders))
        if is_prefetch:
            pass
        elif reject.reason is Reason.MISSING:
            if peer.retract_offer(pending.attempt, pending.ordinal, now_s):
                for plan in plans or ():
                    plan.health.unreliable.add(peer.node)
        else:
            peer.offers.trust(pending.attempt, pending.ordinal)  # a timeout may have marked the offer as false
            self._defer(peer, pending, now_s)
            if not at_origin:  # the origin's site rejects all but the first requester by design
                peer.refused(now_s)
            if not peer.is_refusing:  # or a peer that always refuses would undo every takeover
                self._failover.release_claim(pending)
            self.uploader.refused(pending.name, reject.holders)
        if peer.site == self.site and (is_prefetch or reject.reason is not Reason.MISSING):
            self._retry_due_s = min(self._retry_due_s, now_s + RETRY_S)
        else:
            self.request(now_s)

    def _defer(self, peer: PeerState, pending: PendingRequest, now_s: float) -> None:
        """Delay the next request to this peer for a chunk that it rejected as busy."""
        plans = self.plans.get(pending.attempt)
        is_detour = (
            plans is not None and plans[0].origin.is_source(peer) and bool(plans[0].detour >> pending.ordinal & 1)
        )
        rounds = DETOUR_ROUNDS if is_detour else 0
        peer.offers.defer(pending.attempt, pending.ordinal, now_s + rounds * peer.path.rtt_s)

    def _note_redirect(self, peer: PeerState, pending: PendingRequest, holders: tuple[bytes, ...]) -> None:
        """Record from a reject which node takes a chunk from the origin instead of the expected relay or this node."""
        plans = self.plans.get(pending.attempt)
        if plans is not None:
            before = self._node if plans[0].origin.is_exit(peer.node) else peer.node
            plans[0].redirect(before, pending.ordinal, holders[0] if holders else None)

    # -- time -----------------------------------------------------------------------------------------------

    def tick(self, now_s: float) -> None:
        """Expire late requests and plan the patch chains again. Call once a second."""
        for peer in self._peers.values():
            peer.offers.expire_doubts(now_s)
        self._timeouts.check_deadlines(now_s)
        self.uploader.tick(now_s)
        self.inventory.index_relay.tick(now_s)
        self.plans.prune(self._is_over)
        self.planner.tick()
        for stream in self.planner.following:
            self.planner.plan(stream)
        wanted = self.planner.wanted()
        self.inventory.trim(wanted)
        self.inventory.drop_undecided()
        self._late.prune({patch.attempt for patch in wanted}, now_s)
        self._head_relay.tick(wanted, now_s)
        self.request(now_s)

    def _is_over(self, attempt: bytes) -> bool:
        patch = self.inventory.patches.get(attempt)
        return patch is None or patch.complete() or patch.is_evicted

    def due_s(self) -> float:
        """Return when `run_due` should be called next, or infinity if nothing is pending."""
        return min(self.inventory.due_s(), self.planner.due_s(), self._check_due_s, self._retry_due_s)

    def run_due(self, now_s: float) -> None:
        """Run the work that is due: send HAVEs, retry requests, and take over from stalled relays."""
        if self.planner.plan_due():
            self.request(now_s)
        if self.inventory.due_s() <= now_s:
            self.inventory.send_haves(now_s)
        if self._retry_due_s <= now_s:
            self.request(now_s)
        if self._check_due_s <= now_s:
            self._check_due_s = math.inf
            self._check_progress(now_s)

    def _check_progress(self, now_s: float) -> None:
        for peer in self._peers.values():
            peer.offers.undefer(now_s)
        self._timeouts.check_stalls(now_s)
        wanted = self.planner.wanted()
        alive = self.plans.alive()
        for patch in wanted:
            self._failover.take_over_stalled(patch, alive, now_s)
            self._rebalancer.rebalance(patch, now_s)
        unread = [each for each in self.planner.wanted_metadata() if each.missing_meta()]
        for patch in unread:
            self._failover.take_over_stalled_metadata(patch, alive, now_s)
        if unread or any(each.missing_data() or each.missing_meta() for each in wanted):
            self._check_due_s = now_s + CHECK_S
        self.request(now_s)

    # -- requests -------------------------------------------------------------------------------------------

    def request(self, now_s: float) -> None:
        """Send all requests that are currently possible, to the nearest peers first."""
        self._retry_due_s = math.inf
        if self._requester.request_all(now_s):
            self._check_due_s = min(self._check_due_s, now_s + CHECK_S)

    def request_from(self, peer: PeerState, now_s: float) -> None:
        """Send requests to one peer whose window has room again."""
        if self._requester.request_from(peer, now_s):
            self._check_due_s = min(self._check_due_s, now_s + CHECK_S)

    def _expects_soon(self, name: bytes, now_s: float) -> bool:
        """Whether a chunk should arrive soon, because this node imports it or a neighbor has claimed it."""
        for patch, ordinal in self.inventory.lacking(name):
            plans = self.plans.get(patch.attempt)
            if plans is None or ordinal >= META_ORDINAL:
                continue
            if plans[0].origin.is_local or plans[0].takeovers.is_claimed(ordinal, now_s):
                return True
            if not plans[0].mine & 1 << ordinal:
                continue
            if ordinal in patch.asked or name in self._prefetcher or plans[0].owned & 1 << ordinal:
                return True
        return False

    def _close_request(self, peer: PeerState, number: int, now_s: float, *, arrived: bool) -> PendingRequest | None:
        is_prefetch = number in peer.prefetches
        pending = peer.close_request(number, now_s, arrived=arrived)
        if pending is not None and is_prefetch:
            self._prefetcher.request_closed(pending)
        elif pending is not None and pending.is_counted_on:
            self._make_requestable(pending)
        return pending

    def _make_requestable(self, pending: PendingRequest) -> None:
        patch = self.inventory.patches.get(pending.attempt)
        if patch is not None:
            patch.asked.remove(pending.ordinal)
            if pending.late:
                patch.given_up.add(pending.ordinal)
