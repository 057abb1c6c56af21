"""Choose which chunk to request from which peer: nearest peers first, each within its window."""

from __future__ import annotations

import functools
import operator
from collections.abc import Callable, Mapping
from typing import Final

from ..bitmap import EVERYTHING, bits_of, iterate, lowest
from ..chain.planner import ChainPlanner
from ..rng import Rng
from ..swarm.effects import Effect, Send
from ..swarm.patch_state import ChunkSet, PatchState
from ..swarm.peer import FORWARD_WAIT_S, PeerState, offered_by
from ..swarm.request_window import BUSY_S, MIN_WINDOW_BYTES
from ..swarm.uploader import Uploader
from ..wire.messages import META_ORDINAL, Claim, Request
from .endgame import WARM_UP_S, steal
from .late_imports import LateImports
from .plans import HORIZON, DownloadPlan, DownloadPlans
from .prefetch import Prefetcher

SLOW_NEIGHBOR_S: Final = 0.25
"""If a neighbor needs longer than this for a chunk, the nodes of its site take turns requesting that chunk."""

MOST_TURNS: Final = 6
"""After this many turns, all remaining neighbors may request the chunk."""

BACKLOG_S: Final = 1.5
"""No more chunks are requested from other sites while the pending ones would take longer than this at the current
rate."""

FEW: Final = 16
"""This many requests may be pending whatever the rate, since a low rate may be due to one silent peer."""


class Requester:
    """Sends one node's chunk requests. `site()` returns the local site.

    `inflight_limit` bounds the requested bytes across all peers; with None, only each peer's window does.
    """

    def __init__(
        self,
        peers: Mapping[int, PeerState],
        planner: ChainPlanner,
        plans: DownloadPlans,
        uploader: Uploader,
        prefetcher: Prefetcher,
        emit: Callable[[Effect], None],
        site: Callable[[], str],
        rng: Rng,
        inflight_limit: int | None,
    ) -> None:
        self._peers = peers
        self._planner = planner
        self._plans = plans
        self._uploader = uploader
        self._prefetcher = prefetcher
        self._emit = emit
        self._site = site
        self._rng = rng
        self._inflight_limit = inflight_limit
        self._paused_until_s = 0.0
        self.late: LateImports | None = None
        """Chooses the imports of a patch that is not assigned to this site, and of a joiner's snapshot."""

    def hold_off(self, until_s: float) -> None:
        """Send no requests before `until_s`."""
        self._paused_until_s = until_s

    def request_all(self, now_s: float) -> bool:
        """Send all possible requests, to the nearest peers first. Returns whether anything is still wanted."""
        metadata, wanted = self._planner.wanted_metadata(), self._planner.wanted()
        lacking = [(patch, patch.unasked()) for patch in (*metadata, *wanted) if patch.has_unasked()]
        if lacking:
            site = self._site()
            useful = [peer for peer in self._peers.values() if any(self._can_give(peer, *each) for each in lacking)]
            useful.sort(
                key=lambda peer: (peer.strikes, peer.site != site, peer.path.min_rtt_s or 1.0, peer.inflight_bytes)
            )
            for peer in useful:
                self._request(peer, metadata, wanted, now_s)
        return bool(wanted or lacking)

    def request_from(self, peer: PeerState, now_s: float) -> bool:
        """Send requests to one peer whose window has room again. Returns whether anything is still wanted."""
        metadata, wanted = self._planner.wanted_metadata(), self._planner.wanted()
        self._request(peer, metadata, wanted, now_s)
        return bool(wanted or metadata)

    def offers_by_distance(
        self, patch: PatchState, plan: DownloadPlan, *, origins: bool = True
    ) -> tuple[ChunkSet, ChunkSet]:
        """Return the chunks offered at this site, and those offered at remote sites other than the origin's.

        Doubtful peers are left out, and so are origins unless `origins` is set.
        """
        near, far = ChunkSet(), ChunkSet()
        site = self._site()
        for peer in self._peers.values():
            offered = peer.offers.of(patch.attempt)
            if offered is None or peer.is_doubtful or (peer.node in plan.origin.nodes and not origins):
                continue
            if peer.site == site or not plan.origin.is_source(peer):
                side = near if peer.site == site else far
                side.data |= offered.data
                side.meta |= offered.meta
        return near, far

    def offered_by_local_origins(self, patch: PatchState, plan: DownloadPlan) -> int:
        """Return the data chunks that an origin at this site offers."""
        return self._offered_by(patch, lambda peer: self._is_local_origin(peer, plan))

    def _is_local_origin(self, peer: PeerState, plan: DownloadPlan) -> bool:
        """Whether a peer is an origin at this site."""
        return peer.node in plan.origin.nodes and peer.site == self._site()

    def _offered_by(self, patch: PatchState, counts: Callable[[PeerState], bool]) -> int:
        """Return the data chunks offered by the peers for which `counts` is true."""
        offers = (peer.offers.of(patch.attempt) for peer in self._peers.values() if counts(peer))
        return functools.reduce(operator.or_, (offered.data for offered in offers if offered), 0)

    # -- one peer -------------------------------------------------------------------------------------------

    def _can_give(self, peer: PeerState, patch: PatchState, unasked: ChunkSet) -> bool:
        """Whether a peer has room for a request, and has or is about to get one of the `unasked` chunks."""
        offered = peer.offers.advertised(patch.attempt)
        if offered is not None and unasked.meets(offered) and peer.has_room():
            return True
        return self._prefetcher.can_prefetch(peer, patch)

    def _request(self, peer: PeerState, metadata: list[PatchState], wanted: list[PatchState], now_s: float) -> None:
        if now_s < self._paused_until_s or peer.record is None:
            return
        for patch in metadata:
            self._request_patch(peer, patch, now_s, data=False)
        for patch in wanted:
            if patch.has_unasked():
                self._request_patch(peer, patch, now_s, data=True)

    def _is_full(self) -> bool:
        """Whether the bytes requested from all peers have reached the memory limit."""
        limit = self._inflight_limit
        return (
            limit is not None
            and sum(peer.inflight_bytes + peer.prefetch_bytes for peer in self._peers.values()) >= limit
        )

    def _request_patch(self, peer: PeerState, patch: PatchState, now_s: float, *, data: bool) -> None:
        """Request chunks of one patch from a peer until its window is full."""
        site = self._site()
        if data and not peer.is_doubtful:
            self._prefetcher.prefetch(peer, patch, now_s, self._is_full)
        offered = peer.offers.of(patch.attempt)
        if offered is None:
            return
        meta = patch.missing_meta() & ~patch.asked.meta & offered.meta
        bits = patch.missing_data() & ~patch.asked.data & offered.data if data else 0
        if not (meta or bits) or peer.is_stuck or not peer.has_room():
            return
        if peer.score.is_penalized:
            others = offered_by(self._peers.values(), patch.attempt)
            meta &= ~others.meta
            bits &= ~others.data
        if deferred := peer.offers.deferred(patch.attempt):
            meta &= ~deferred.meta
            bits &= ~deferred.data
        if peer.site != site and self._plans.awaits_assignment(patch, now_s):
            return
        plan, meta_plan = self._plans.update(patch, None, now_s)
        if peer.site != site and plan.active is None:
            near = self.offers_by_distance(patch, plan)[0]
            share = self.late.share(patch, now_s) if data and self.late else EVERYTHING
            meta, bits = meta & share & ~near.meta, bits & share & ~near.data
        is_join = is_traded = False
        if bits and self.late and self.late.is_joining(patch.stream) and not _is_assigned(patch, plan):
            bits &= self.late.from_peer(peer, patch, plan, now_s)
            is_join, is_traded = plan.active is None, self.late.has_company(patch, now_s)
        if meta:
            self.send_requests(peer, patch, meta & meta_plan.requestable_from(peer, site), now_s, META_ORDINAL)
        if not bits:
            return
        if peer.site == site:
            bits &= plan.requestable_from(peer, site)
            first, left = self._turns(peer, patch, plan, bits, now_s)
            self.send_requests(peer, patch, first, now_s)
            bits &= ~(first | left)
            if bits and plan.origin.is_local:
                urgent = bits & self._uploader.demanded(patch)
                self.send_requests(peer, patch, urgent, now_s)
                bits &= ~urgent
            fresh = bits & plan.assigned_to(peer.node)  # still rare, so fetching these first spreads the upload load
            self.send_requests(peer, patch, fresh, now_s, shuffled=True)
            self.send_requests(
                peer, patch, bits & ~fresh, now_s, shuffled=is_traded or peer.node not in plan.origin.nodes
            )
            return
        if _has_backlog(patch, plan, now_s):
            return  # more requests would only queue, and a neighbor could no longer take them over
        is_exit = plan.origin.is_exit(peer.node)
        if not is_exit and not bits & plan.requestable_from(peer, site):
            return
        near, far = self.offers_by_distance(patch, plan, origins=False)
        bits &= ~near.data
        if bits:
            bits &= ~self._left_to_local_origins(peer, patch, plan, bits)
        here = bits & plan.requestable_from(peer, site)
        if here and not is_join:  # a joiner has ranked its peers, and two rules could each point to the other's choice
            here &= ~(
                self._passed_on(patch, plan) if is_exit else self._sooner_elsewhere(peer, patch, plan, here, now_s)
            )
        self.send_requests(peer, patch, here, now_s, shuffled=is_traded)
        if not is_exit or patch.missing_data() & ~offered.data:
            return  # nothing is stolen while the exit is still receiving chunks, which their relays are about to get
        if bits and peer.has_room():
            self._steal(peer, patch, plan, bits & ~far.data, now_s)

    def _turns(
        self, peer: PeerState, patch: PatchState, plan: DownloadPlan, bits: int, now_s: float
    ) -> tuple[int, int]:
        """Return which of the `bits` offered by a slow neighbor to request first, and which to leave to others for now.

        One node per chunk asks first and then forwards it; the others follow at intervals. Otherwise the slow neighbor
        would upload every chunk once per node.
        """
        if (
            not bits
            or plan.assignment is None
            or not peer.path.goodput
            or plan.origin.nodes & {peer.node, plan.assignment.me}
        ):
            return 0, 0
        if peer.wait_s(_size_of_one(patch, bits)) < SLOW_NEIGHBOR_S:
            return 0, 0
        neighbors = [other.node for other in self._peers.values() if other.site == peer.site and not other.is_doubtful]
        others = sorted({*neighbors, plan.assignment.me} - {peer.node, *plan.origin.nodes})
        place = others.index(plan.assignment.me)
        turns = {ordinal: (ordinal - place) % len(others) for ordinal in iterate(lowest(bits, HORIZON))}
        first = bits_of(ordinal for ordinal, turn in turns.items() if not turn)
        left = bits_of(
            ordinal
            for ordinal, turn in turns.items()
            if now_s - plan.timers.offered_since_s.setdefault(ordinal, now_s) < FORWARD_WAIT_S * min(turn, MOST_TURNS)
        )
        return first, left

    def _left_to_local_origins(self, peer: PeerState, patch: PatchState, plan: DownloadPlan, bits: int) -> int:
        """Return the chunks offered by origins at this site that would deliver no later than the remote `peer`."""
        size = _size_of_one(patch, bits)
        wait_s = peer.wait_s(size)
        return self._offered_by(
            patch,
            lambda other: self._is_local_origin(other, plan) and not other.is_doubtful and other.wait_s(size) <= wait_s,
        )

    def _passed_on(self, patch: PatchState, plan: DownloadPlan) -> int:
        """Return the chunks offered by remote peers that have delivered before. These need not come from the exit."""
        site = self._site()
        return self._offered_by(
            patch,
            lambda peer: (
                bool(peer.path.goodput)
                and peer.site != site
                and not peer.is_doubtful
                and not plan.origin.is_source(peer)
            ),
        )

    def _sooner_elsewhere(self, peer: PeerState, patch: PatchState, plan: DownloadPlan, bits: int, now_s: float) -> int:
        """Return chunks that another remote peer would deliver sooner than `peer`, even if that one is busy now.

        A cold connection needs many round trips for one chunk.
        """
        size = _size_of_one(patch, bits)
        wait_s = peer.wait_s(size)
        passed_on = plan.expected_at_relays(peer.node, bits, now_s) if not peer.path.goodput else {}
        sooner = 0
        for other in self._peers.values():
            if (
                not other.path.goodput
                or other.is_doubtful
                or other.site == self._site()
                or plan.origin.is_source(other)
            ):
                continue  # a peer that has delivered nothing has no known rate
            offered = other.offers.of(patch.attempt)
            theirs = offered.data if offered else 0
            if other.site == peer.site:
                theirs |= plan.prefetchable(other.node) | passed_on.get(other.node, 0)  # about to reach it
            if theirs & bits & ~sooner and other.wait_s(size) < wait_s:
                deferred = other.offers.deferred(patch.attempt)
                sooner |= theirs & ~(deferred.data if deferred else 0)
        return sooner

    def _steal(self, peer: PeerState, patch: PatchState, plan: DownloadPlan, bits: int, now_s: float) -> None:
        """Request chunks assigned to other relays that only the origin's site has, while `peer` would be idle."""
        offers = ((other.node, other.offers.advertised(patch.attempt)) for other in self._peers.values())
        held = {node: advertised.data if advertised else 0 for node, advertised in offers}
        is_thin = peer.path.goodput * BUSY_S < MIN_WINDOW_BYTES  # otherwise a window passes too quickly to matter
        window = MIN_WINDOW_BYTES // max(_size_of_one(patch, bits), 1) if bits and is_thin else 0
        while peer.has_room() and not peer.is_busy() and not self._is_full():
            ordinal, claimed = steal(plan, bits & ~patch.asked.data, self._rng, now_s, held, window)
            if ordinal is None:
                return
            claim = Claim(patch.attempt, 0, ((ordinal, ordinal),))
            if claimed:
                self.broadcast_claim(claim)
            self._tell_owner(plan, ordinal, claim)
            self.send_requests(peer, patch, 1 << ordinal, now_s)

    def _tell_owner(self, plan: DownloadPlan, ordinal: int, claim: Claim) -> None:
        """Send a claim to the stolen chunk's assigned relay at another site, so that it prefetches from this node."""
        owner = plan.assignment.importer(ordinal) if plan.assignment else None
        for peer in self._peers.values():
            if peer.node == owner and peer.site != self._site() and peer.record is not None:
                self._emit(Send(peer.number, claim))

    def broadcast_claim(self, claim: Claim) -> None:
        """Send a claim to all peers at this site."""
        site = self._site()
        for peer in self._peers.values():
            if peer.site == site and peer.record is not None:
                self._emit(Send(peer.number, claim))

    def send_requests(
        self, peer: PeerState, patch: PatchState, bits: int, now_s: float, base: int = 0, *, shuffled: bool = False
    ) -> None:
        """Request the chunks in `bits`, numbered from `base`, until the peer's window is full.

        They go in encoding order, so that relays that steal work can start from the far end. With `shuffled` they start
        at a random chunk, so that the members of a site fetch different chunks and can exchange them.
        """
        start = self._rng.randrange(bits.bit_length()) if bits and shuffled else 0
        while bits and peer.has_room() and not self._is_full():
            later = bits >> start << start or bits
            low = later & -later
            bits ^= low
            ordinal = base + low.bit_length() - 1
            name, size = patch.entry(ordinal)
            if name in peer.by_name:
                continue
            patch.asked.add(ordinal)
            number = peer.add_request(patch.attempt, ordinal, name, size, now_s)
            self._emit(Send(peer.number, Request(number, name, name in peer.damaged)))


def _size_of_one(patch: PatchState, bits: int) -> int:
    """Return the size of the first chunk in `bits`. The others are about as large."""
    return patch.entry((bits & -bits).bit_length() - 1)[1]


def _is_assigned(patch: PatchState, plan: DownloadPlan) -> bool:
    """Whether only the chunk assignment decides this node's imports. A snapshot's assignment may predate the node."""
    return plan.active is not None and bool(patch.source or plan.active.is_relay)


def _has_backlog(patch: PatchState, plan: DownloadPlan, now_s: float) -> bool:
    """Whether the pending requests would take over BACKLOG_S at the rate so far, which means that the link is full.

    Always False for a node outside the assignment, since no other node waits for its chunks.
    """
    passed_s = now_s - plan.progress.began_s
    if plan.active is None or passed_s < WARM_UP_S:
        return False
    here = (patch.named & ~patch.missing_data()).bit_count()
    return patch.asked.data.bit_count() > max(FEW, BACKLOG_S * here / passed_s)
