"""Claim chunks that another relay of this site fails to import, and release claims."""

from __future__ import annotations

from collections.abc import Callable, Mapping

from ..bitmap import bits_of, lowest
from ..swarm.effects import Effect
from ..swarm.inventory import ChunkInventory
from ..swarm.patch_state import ChunkSet, PatchState
from ..swarm.peer import PeerState, PendingRequest
from ..swarm.uploader import Uploader
from ..wire.messages import META_ORDINAL, RELEASED, Claim
from .chunk_picker import Requester
from .endgame import RequestRebalancer, relieve
from .plan_parts import CLAIM_S
from .plans import BLOB_PATIENCE_S, CONNECT_GRACE_S, HORIZON, OUTSIDER_RANK, DownloadPlan, DownloadPlans


class Failover:
    """Sends and receives claims. `site()` returns the local site."""

    def __init__(
        self,
        inventory: ChunkInventory,
        peers: Mapping[int, PeerState],
        plans: DownloadPlans,
        uploader: Uploader,
        requester: Requester,
        rebalancer: RequestRebalancer,
        emit: Callable[[Effect], None],  # noqa: ARG002 -- part of the released signature
        site: Callable[[], str],
    ) -> None:
        self._inventory = inventory
        self._peers = peers
        self._plans = plans
        self._uploader = uploader
        self._requester = requester
        self._rebalancer = rebalancer
        self._site = site

    def take_over_stalled(self, patch: PatchState, alive: frozenset[bytes], now_s: float) -> None:
        """Take over the chunks of stalled or slow relays, and send the claim to this site."""
        data, meta = self._plans.update(patch, alive, now_s)
        data.prune(patch.have.data)
        self._bypass_origins(patch, data, meta, now_s)
        missing = patch.missing_data() & ~patch.asked.data
        # A local origin's offers are left out of `near`, so that the chunks of a silent neighbor count as free.
        near, far = self._requester.offers_by_distance(patch, data, origins=False)
        at_origin = self._requester.offered_by_local_origins(patch, data)
        free = missing & ~near.data
        penalized = self._untrusted(patch, data)
        taken = list(data.take_over_stalled(free, far.data, now_s, penalized))
        taken += relieve(data, free, far.data, at_origin, now_s)
        if taken:
            self._claim(patch, bits_of(taken))
            self._penalize(data.health.take_failed(), now_s)
        _take_over_metadata(patch, meta, (near, far), penalized, _metadata_wait_s(data), now_s)

    def take_over_stalled_metadata(self, state: PatchState, alive: frozenset[bytes], now_s: float) -> None:
        """Take over from stalled relays for a patch of which only the metadata is wanted. They may never want it.

        A trainer node offers its chunks only once it has their index, and the relays may be waiting for that offer. So
        the trainer node waits for all relays together only as long as for one.
        """
        if state.opening is None:
            return  # it has no relays
        data, meta = self._plans.update(state, alive, now_s)
        self._bypass_origins(state, data, meta, now_s)
        offers = self._requester.offers_by_distance(state, data, origins=False)
        wait_s = _metadata_wait_s(data)
        if data.active is not None and data.active.me in data.origin.nodes:
            wait_s *= (OUTSIDER_RANK + 1) / (OUTSIDER_RANK + max(len(data.active.relays), 1))
        _take_over_metadata(state, meta, offers, self._untrusted(state, data), wait_s, now_s)

    def _bypass_origins(self, patch: PatchState, data: DownloadPlan, meta: DownloadPlan, now_s: float) -> None:
        """Allow requests to the origins' neighbors once no origin has more to offer, as when it has lost its chunks."""
        if patch.transition is None or not data.origin.sites or now_s - meta.progress.began_s < CONNECT_GRACE_S:
            return
        origins = (peer for peer in self._peers.values() if peer.node in data.origin.nodes)
        chunks, blobs = patch.missing_data(), patch.missing_meta()
        for offered in (peer.offers.advertised(patch.attempt) for peer in origins if not peer.score.is_penalized):
            if offered is not None:
                chunks, blobs = 0 if chunks & offered.data else chunks, blobs & ~offered.meta
        meta.detour |= blobs
        if data.origin.exit is None:  # an exit that lacks them is given up first
            data.detour |= chunks

    def _claim(self, patch: PatchState, ordinals: int, rank: int = 0) -> None:
        self._requester.broadcast_claim(Claim(patch.attempt, rank, ChunkSet(ordinals).ranges()))

    def _penalize(self, failed: set[bytes], now_s: float) -> None:
        """Count a broken offer against each relay whose chunks this node had to take over."""
        for peer in self._peers.values():
            if peer.node in failed:
                peer.score.broke_offer(now_s)

    def _untrusted(self, patch: PatchState, plan: DownloadPlan) -> frozenset[bytes]:
        """Return the peers of this site that are not waited for.

        A relay skips those that are penalized or will not import the patch, and takes their chunks at once. Other nodes
        wait a few seconds first, so they also skip peers that are stalled or keep refusing.
        """
        if plan.active is None:
            return frozenset()
        site, is_relay, relays = self._site(), plan.active.is_relay, plan.active.relays
        return frozenset(
            peer.node
            for peer in self._peers.values()
            if peer.site == site
            if (peer.score.is_penalized if is_relay else peer.is_doubtful)
            or (peer.node in relays and not _may_import(peer, patch))
        )

    def claim_received(self, peer: PeerState, claim: Claim, now_s: float) -> bool:
        """Handle a peer's claim, and return whether new requests have become possible.

        Claims of penalized peers are ignored, but their releases are not. Raises MessageError.
        """
        chunks = ChunkSet()
        chunks.add_ranges(claim.ranges)
        plans, patch = self._plans.get(claim.attempt), self._inventory.patches.get(claim.attempt)
        released = claim.rank == RELEASED
        if plans is None or patch is None or (peer.score.is_penalized and not released):
            return False
        plan = plans[0]
        bits = lowest(chunks.data & plan.assigned, 2 * HORIZON)
        if peer.site != self._site():
            return not released and self._on_stolen(peer, patch, plan, bits)
        taken = plan.takeovers.taken
        if released:
            plan.claim_released(bits, peer.node, now_s)
        else:
            plan.claim(bits, now_s + CLAIM_S, peer.node)
        if yielded := taken & ~plan.takeovers.taken:
            self._claim(patch, yielded, RELEASED)  # nodes that cannot hear the winner still rely on this node
        return self._rebalancer.cancel_queued(patch, bits & ~plan.mine) or bool(released and bits & plan.mine)

    def _on_stolen(self, peer: PeerState, patch: PatchState, plan: DownloadPlan, bits: int) -> bool:
        """Record that a remote relay stole chunks assigned to this node, and redirect the requests waiting for them."""
        stolen = list(plan.stolen(bits & patch.missing_data() & ~patch.asked.data, peer.node))
        for ordinal in stolen:
            self._uploader.refused(patch.entry(ordinal)[0], (peer.node,))
        return bool(stolen)

    def release_claim(self, pending: PendingRequest) -> None:
        """Release the claim on a chunk whose request was rejected. Its assigned relay may have a better source."""
        plans = self._plans.get(pending.attempt)
        if plans is not None and pending.ordinal < META_ORDINAL and plans[0].release(pending.ordinal):
            self._requester.broadcast_claim(Claim(pending.attempt, RELEASED, ((pending.ordinal, pending.ordinal),)))

    def allow_detour(self, pending: PendingRequest, holders: tuple[bytes, ...]) -> bool:
        """Allow fetching a chunk from the origin's site again if all `holders` are penalized.

        Returns whether they are.
        """
        plans = self._plans.get(pending.attempt)
        penalized = {peer.node for peer in self._peers.values() if peer.score.is_penalized}
        if plans is None or not holders or not penalized.issuperset(holders):
            return False
        plans[0].detour |= 1 << pending.ordinal
        return True


def _may_import(peer: PeerState, patch: PatchState) -> bool:
    """Whether a relay can store a patch, and has yet to reach its version. Both may change after the assignment."""
    if (record := peer.record) is None:
        return True
    heads = (head for head in record.all_heads if head.stream == patch.stream)
    return record.can_store(patch.stream) and all((head.epoch, head.version) < patch.version for head in heads)


def _metadata_wait_s(data: DownloadPlan) -> float:
    """Return how long each higher-ranked relay gets for a metadata chunk."""
    return BLOB_PATIENCE_S + data.progress.max_transfer_s


def _take_over_metadata(
    patch: PatchState,
    plan: DownloadPlan,
    offers: tuple[ChunkSet, ChunkSet],
    penalized: frozenset[bytes],
    wait_s: float,
    now_s: float,
) -> None:
    """Take over the metadata chunks of stalled relays. They are few, so no claim is sent."""
    near, far = offers
    blobs = patch.missing_meta() & ~patch.asked.meta & ~near.meta
    for _ in plan.take_over_stalled(blobs, far.meta, now_s, penalized, wait_s=wait_s):
        pass
