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
from .endgame import RequestRebalancer, relieve
from .picker import BLOB_PATIENCE_S, CLAIM_S, HORIZON, Plan, Plans
from .requests import Requester


class Failover:
    """Sends and receives claims. `site()` returns the local site."""

    def __init__(
        self,
        stock: ChunkInventory,
        links: Mapping[int, PeerState],
        plans: Plans,
        serving: Uploader,
        asking: Requester,
        moving: RequestRebalancer,
        emit: Callable[[Effect], None],
        site: Callable[[], str],
    ) -> None:
        self._stock = stock
        self._links = links
        self._plans = plans
        self._serving = serving
        self._asking = asking
        self._moving = moving
        self._emit = emit
        self._site = site

    def step_in(self, series: PatchState, alive: frozenset[bytes], now_s: float) -> None:
        """See what this node should bring in instead of others, and say so to the site."""
        data, meta = self._plans.of(series, alive, now_s)
        data.prune(series.have.data)
        missing = series.missing_data() & ~series.asked.data
        # A seed in this site is asked for what is dealt here only: what a silent mate leaves undone is there to take.
        near, far = self._asking.offered(series, data, seeds=False)
        home = self._asking.offered_by_home_seeds(series, data)
        free = missing & ~near.data
        benched = self._benched(data)
        taken = list(data.step_in(free, far.data, now_s, benched))
        taken += relieve(data, free, far.data, home, now_s)
        if taken:
            self._claim(series, bits_of(taken))
            self._blame(data.take_failed(), now_s)
        # Blobs are few: whoever steps in for them does so without a claim.
        blobs = series.missing_meta() & ~series.asked.meta & ~near.meta
        for _ in meta.step_in(blobs, far.meta, now_s, benched, wait_s=BLOB_PATIENCE_S + data.most_took_s):
            pass

    def _claim(self, series: PatchState, ordinals: int, rank: int = 0) -> None:
        self._asking.tell_site(Claim(series.attempt, rank, ChunkSet(ordinals).ranges()))

    def _blame(self, failed: set[bytes], now_s: float) -> None:
        """Hold against others what this node has to do instead of them."""
        for link in self._links.values():
            if link.node in failed:
                link.conduct.broke_offer(now_s)

    def _benched(self, plan: Plan) -> frozenset[bytes]:
        """Return the peers of this site that are not waited for.

        A relay skips only penalized peers, since it takes their chunks at once. Other nodes wait a few seconds first,
        so they also skip peers that are stalled or keep refusing.
        """
        site, is_relay = self._site(), plan.active is not None and plan.active.is_border
        return frozenset(
            link.node
            for link in self._links.values()
            if link.site == site and (link.conduct.is_benched if is_relay else link.is_doubtful)
        )

    def heard(self, link: PeerState, claim: Claim, now_s: float) -> bool:
        """Take a claim of a peer. Returns whether there is anything to ask for now that was not before.

        One of who is benched is hot air.
        """
        plans, series = self._plans.get(claim.attempt), self._stock.series.get(claim.attempt)
        released = claim.rank == RELEASED
        if plans is None or series is None or (link.conduct.is_benched and not released):
            return False
        plan, chunks = plans[0], ChunkSet()
        chunks.add_ranges(claim.ranges)
        bits = lowest(chunks.data & plan.dealt, 2 * HORIZON)
        if link.site != self._site():
            return not released and self._stolen(link, series, plan, bits)
        taken = plan.taken
        if released:
            plan.given_back(bits, link.node, now_s)
        else:
            plan.claim(bits, now_s + CLAIM_S, link.node)
        if yielded := taken & ~plan.taken:
            self._claim(series, yielded, RELEASED)  # who does not hear the other one counts on this node
        return self._moving.yield_queued(series, bits & ~plan.mine) or bool(released and bits & plan.mine)

    def _stolen(self, link: PeerState, series: PatchState, plan: Plan, bits: int) -> bool:
        """Note that a thief at another site takes what was this node's to take, and tell those who wait for it here."""
        stolen = list(plan.stolen(bits & series.missing_data() & ~series.asked.data, link.node))
        for ordinal in stolen:
            self._serving.refused(series.entry(ordinal)[0], (link.node,))
        return bool(stolen)

    def give_back(self, flight: PendingRequest) -> None:
        """Hand back a chunk taken over from another border, which was refused: that one may get it where we cannot."""
        plans = self._plans.get(flight.attempt)
        if plans is not None and flight.ordinal < META_ORDINAL and plans[0].release(flight.ordinal):
            self._asking.tell_site(Claim(flight.attempt, RELEASED, ((flight.ordinal, flight.ordinal),)))

    def take_detour(self, flight: PendingRequest, holders: tuple[bytes, ...]) -> bool:
        """Have a chunk that the seed has just sent to `holders` come from the seed's site, if those are all benched."""
        plans = self._plans.get(flight.attempt)
        benched = {link.node for link in self._links.values() if link.conduct.is_benched}
        if plans is None or not holders or not benched.issuperset(holders):
            return False
        plans[0].detour |= 1 << flight.ordinal
        return True
