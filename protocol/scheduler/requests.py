"""Turn the picker's plan into requests: nearest peers first, each within its window."""

from __future__ import annotations

import functools
import operator
from collections.abc import Callable, Mapping
from typing import Final

from ..bitmap import bits_of, iterate, lowest
from ..chain.planner import ChainPlanner
from ..rng import Rng
from ..swarm.effects import Effect, Send
from ..swarm.patch_state import ChunkSet, PatchState
from ..swarm.peer import HOPE_S, PeerState
from ..swarm.uploader import Uploader
from ..wire.messages import META_ORDINAL, Claim, Request
from .endgame import BEGINS_S, steal
from .picker import HORIZON, Plan, Plans
from .prefetch import Prefetcher

SLOW_MATE_S: Final = 0.25
"""Of a mate from which a chunk would take longer only one at a time asks for it."""

MOST_TURNS: Final = 6
"""Mates that have their turn one after another; then all others have theirs."""

BACKLOG_S: Final = 1.5
"""Nothing more is asked across sites as long as what a node has asked for takes longer to come at its rate."""

FEW: Final = 16
"""Chunks that are asked for at once at any rate: who is waited for may be silent."""


class Requester:
    """Sends one node's chunk requests. `site()` returns the local site.

    `inflight_limit` bounds the requested bytes across all peers; with None, only each peer's window does.
    """

    def __init__(
        self,
        links: Mapping[int, PeerState],
        routing: ChainPlanner,
        plans: Plans,
        serving: Uploader,
        advance: Prefetcher,
        emit: Callable[[Effect], None],
        site: Callable[[], str],
        rng: Rng,
        inflight_limit: int | None,
    ) -> None:
        self._links = links
        self._routing = routing
        self._plans = plans
        self._serving = serving
        self._advance = advance
        self._emit = emit
        self._site = site
        self._rng = rng
        self._inflight_limit = inflight_limit
        self._held_off_s = 0.0

    def hold_off(self, until_s: float) -> None:
        """Ask for nothing until then."""
        self._held_off_s = until_s

    def ask_all(self, now_s: float) -> bool:
        """Ask every link for what may be asked of it, the nearest first. Returns whether anything is wanted at all."""
        lists, wanted = self._routing.wanted_lists(), self._routing.wanted()
        lacking = [(series, unasked) for series in (*lists, *wanted) if (unasked := series.unasked())]
        if lacking:
            site = self._site()
            useful = [link for link in self._links.values() if any(self._can_give(link, *each) for each in lacking)]
            useful.sort(
                key=lambda link: (link.strikes, link.site != site, link.path.min_rtt_s or 1.0, link.inflight_bytes)
            )
            for link in useful:
                self._ask(link, lists, wanted, now_s)
        return bool(wanted or lacking)

    def ask_one(self, link: PeerState, now_s: float) -> bool:
        """Ask one link, whose window has room again. Returns whether anything is wanted at all."""
        lists, wanted = self._routing.wanted_lists(), self._routing.wanted()
        self._ask(link, lists, wanted, now_s)
        return bool(wanted or lists)

    def offered(self, series: PatchState, plan: Plan, *, seeds: bool = True) -> tuple[ChunkSet, ChunkSet]:
        """What peers of this site, `seeds` included or not, and of other sites offer; the seed's site apart.

        Who cannot be counted on does not count.
        """
        near, far = ChunkSet(), ChunkSet()
        site = self._site()
        for link in self._links.values():
            offered = link.offers.of(series.attempt)
            if offered is None or link.is_doubtful or (link.node in plan.seeds and not seeds):
                continue
            if link.site == site or not plan.is_source(link):
                side = near if link.site == site else far
                side.data |= offered.data
                side.meta |= offered.meta
        return near, far

    def offered_by_home_seeds(self, series: PatchState, plan: Plan) -> int:
        """Data ordinals that a seed of this site offers."""
        return self._offered_by(series, lambda link: self._is_home_seed(link, plan))

    def _is_home_seed(self, link: PeerState, plan: Plan) -> bool:
        """Whether a peer is a seed at this site."""
        return link.node in plan.seeds and link.site == self._site()

    def _offered_by(self, series: PatchState, counts: Callable[[PeerState], bool]) -> int:
        """Data ordinals that those links offer that count."""
        offers = (link.offers.of(series.attempt) for link in self._links.values() if counts(link))
        return functools.reduce(operator.or_, (offered.data for offered in offers if offered), 0)

    # -- one link -------------------------------------------------------------------------------------------

    def _can_give(self, link: PeerState, series: PatchState, unasked: ChunkSet) -> bool:
        """Whether a peer has, or is about to get, some of what is neither here nor asked for, and has room for it."""
        offered = link.offers.said(series.attempt)
        if offered is not None and unasked.meets(offered) and link.has_room():
            return True
        return self._advance.can_ask(link, series)

    def _ask(self, link: PeerState, lists: list[PatchState], wanted: list[PatchState], now_s: float) -> None:
        if now_s < self._held_off_s or link.record is None:
            return
        for series in lists:
            self._ask_series(link, series, now_s, data=False)
        for series in wanted:
            self._ask_series(link, series, now_s, data=True)

    def _is_full(self) -> bool:
        """Whether as much is asked for, of all peers together, as there is memory for."""
        limit = self._inflight_limit
        return (
            limit is not None
            and sum(link.inflight_bytes + link.awaited_bytes for link in self._links.values()) >= limit
        )

    def _ask_series(self, link: PeerState, series: PatchState, now_s: float, *, data: bool) -> None:
        """Ask `link` for chunks of one series as long as its window has room."""
        site = self._site()
        if data and not link.is_doubtful:
            self._advance.ask(link, series, now_s, self._is_full)
        offered = link.offers.of(series.attempt)
        if offered is None:
            return
        meta = series.missing_meta() & ~series.asked.meta & offered.meta
        bits = series.missing_data() & ~series.asked.data & offered.data if data else 0
        if not (meta or bits) or link.is_stuck or not link.has_room():
            return
        if link.conduct.is_benched:
            others = self._offered_by_others(series)
            meta &= ~others.meta
            bits &= ~others.data
        if deferred := link.offers.deferred(series.attempt):
            meta &= ~deferred.meta
            bits &= ~deferred.data
        if link.site != site and self._plans.awaits_roster(series, now_s):
            return
        plan, meta_plan = self._plans.of(series, None, now_s)
        if meta:
            self.depart(link, series, meta & meta_plan.allowed(link, site), now_s, META_ORDINAL)
        if not bits:
            return
        if link.site == site:
            bits &= plan.allowed(link, site)
            first, left = self._turns(link, series, plan, bits, now_s)
            self.depart(link, series, first, now_s)
            bits &= ~(first | left)
            if bits and plan.is_home:
                urgent = bits & self._serving.waited_for(series)
                self.depart(link, series, urgent, now_s)
                bits &= ~urgent
            fresh = bits & plan.dealt_to(link.node)  # which few others have yet: so all mates have something to give
            self.depart(link, series, fresh, now_s, mixed=True)
            self.depart(link, series, bits & ~fresh, now_s, mixed=link.node not in plan.seeds)
            return
        if _asks_enough(series, plan, now_s):
            return  # more would only queue, and could not be left to a mate any more
        is_exit = plan.is_exit(link.node)
        if not is_exit and not bits & plan.allowed(link, site):
            return
        near, far = self.offered(series, plan, seeds=False)
        bits &= ~near.data
        if bits:
            bits &= ~self._left_to_home_seeds(link, series, plan, bits)
        here = bits & plan.allowed(link, site)
        if here and is_exit:
            here &= ~self._passed_on(series, plan)
        elif here:
            here &= ~self._sooner_elsewhere(link, series, plan, here, now_s)
        self.depart(link, series, here, now_s)
        if not is_exit or series.missing_data() & ~offered.data:
            return  # what has just come to an exit is on its way to whom it was dealt
        if bits and link.has_room():
            self._steal(link, series, plan, bits & ~far.data, now_s)

    def _turns(self, link: PeerState, series: PatchState, plan: Plan, bits: int, now_s: float) -> tuple[int, int]:
        """Of `bits`, offered by a mate with a slow uplink: what this node is to ask it for first, and what others are.

        One in turn for each chunk, who passes it on; the next after a while. Else it would send each as many times as
        there are mates.
        """
        if not bits or plan.dealing is None or not link.path.goodput or plan.seeds & {link.node, plan.dealing.me}:
            return 0, 0
        if link.wait_s(_size_of_one(series, bits)) < SLOW_MATE_S:
            return 0, 0
        mates = [other.node for other in self._links.values() if other.site == link.site and not other.is_doubtful]
        others = sorted({*mates, plan.dealing.me} - {link.node, *plan.seeds})
        place = others.index(plan.dealing.me)
        turns = {ordinal: (ordinal - place) % len(others) for ordinal in iterate(lowest(bits, HORIZON))}
        first = bits_of(ordinal for ordinal, turn in turns.items() if not turn)
        left = bits_of(
            ordinal
            for ordinal, turn in turns.items()
            if now_s - plan.near_s.setdefault(ordinal, now_s) < HOPE_S * min(turn, MOST_TURNS)
        )
        return first, left

    def _left_to_home_seeds(self, link: PeerState, series: PatchState, plan: Plan, bits: int) -> int:
        """Those of `bits`, offered by another site, that a seed of this one offers, unless they come later."""
        size = _size_of_one(series, bits)
        wait_s = link.wait_s(size)
        return self._offered_by(
            series,
            lambda other: self._is_home_seed(other, plan) and not other.is_doubtful and other.wait_s(size) <= wait_s,
        )

    def _passed_on(self, series: PatchState, plan: Plan) -> int:
        """What peers of other sites offer that have brought something: a thief took it, and passes it on."""
        site = self._site()
        return self._offered_by(
            series,
            lambda link: (
                bool(link.path.goodput) and link.site != site and not link.is_doubtful and not plan.is_source(link)
            ),
        )

    def _sooner_elsewhere(self, link: PeerState, series: PatchState, plan: Plan, bits: int, now_s: float) -> int:
        """Those of `bits` that would come sooner from another peer at another site, although it is busy now.

        A connection that has carried little takes many round trips for one chunk.
        """
        size = _size_of_one(series, bits)
        wait_s = link.wait_s(size)
        passed_on = plan.passed_on(link.node, bits, now_s) if not link.path.goodput else {}
        sooner = 0
        for other in self._links.values():
            if not other.path.goodput or other.is_doubtful or other.site == self._site() or plan.is_source(other):
                continue  # of who has brought nothing yet nothing is known
            offered = other.offers.of(series.attempt)
            theirs = offered.data if offered else 0
            if other.site == link.site:
                theirs |= plan.to_come(other.node) | passed_on.get(other.node, 0)  # its mate gives it to it in a moment
            if theirs & bits & ~sooner and other.wait_s(size) < wait_s:
                deferred = other.offers.deferred(series.attempt)
                sooner |= theirs & ~(deferred.data if deferred else 0)
        return sooner

    def _offered_by_others(self, series: PatchState) -> ChunkSet:
        """What is offered by anyone who can be counted on."""
        union = ChunkSet()
        for link in self._links.values():
            offered = None if link.is_doubtful else link.offers.of(series.attempt)
            if offered is not None:
                union.data |= offered.data
                union.meta |= offered.meta
        return union

    def _steal(self, link: PeerState, series: PatchState, plan: Plan, bits: int, now_s: float) -> None:
        """Ask a seed with room for chunks that only it has and that were dealt to other sites."""
        offers = ((other.node, other.offers.said(series.attempt)) for other in self._links.values())
        held = {node: said.data if said else 0 for node, said in offers}
        while link.has_room() and not self._is_full():
            ordinal, claimed = steal(plan, bits & ~series.asked.data, self._rng, now_s, held)
            if ordinal is None:
                return
            claim = Claim(series.attempt, 0, ((ordinal, ordinal),))
            if claimed:
                self.tell_site(claim)
            self._tell_owner(plan, ordinal, claim)
            self.depart(link, series, 1 << ordinal, now_s)

    def _tell_owner(self, plan: Plan, ordinal: int, claim: Claim) -> None:
        """Tell the border that a chunk was dealt to: it asks the thief for it in advance."""
        owner = plan.dealing.bringer(ordinal) if plan.dealing else None
        for link in self._links.values():
            if link.node == owner and link.site != self._site() and link.record is not None:
                self._emit(Send(link.number, claim))

    def tell_site(self, claim: Claim) -> None:
        """Tell all peers of this site."""
        site = self._site()
        for link in self._links.values():
            if link.site == site and link.record is not None:
                self._emit(Send(link.number, claim))

    def depart(
        self, link: PeerState, series: PatchState, bits: int, now_s: float, base: int = 0, *, mixed: bool = False
    ) -> None:
        """Ask a link for chunks of a series, numbered from `base`, as many as its window has room for.

        In the order of encoding, so that thieves can begin at the far end; `mixed` from a random one on, so that the
        members of a site fetch different chunks, and exchange them.
        """
        start = self._rng.randrange(bits.bit_length()) if bits and mixed else 0
        while bits and link.has_room() and not self._is_full():
            later = bits >> start << start or bits
            low = later & -later
            bits ^= low
            ordinal = base + low.bit_length() - 1
            name, size = series.entry(ordinal)
            if name in link.by_name:
                continue
            series.asked.add(ordinal)
            number = link.depart(series.attempt, ordinal, name, size, now_s)
            self._emit(Send(link.number, Request(number, name, name in link.damaged)))


def _size_of_one(series: PatchState, bits: int) -> int:
    """Bytes of the first of some chunks; the others are about as large."""
    return series.entry((bits & -bits).bit_length() - 1)[1]


def _asks_enough(series: PatchState, plan: Plan, now_s: float) -> bool:
    """Whether what this node has asked for takes long at the rate at which chunks have come: its link is full.

    Never of one to which nothing is dealt: nobody waits for what it brings.
    """
    passed_s = now_s - plan.began_s
    if plan.active is None or passed_s < BEGINS_S:
        return False
    here = (series.named & ~series.missing_data()).bit_count()
    return series.asked.data.bit_count() > max(FEW, BACKLOG_S * here / passed_s)
