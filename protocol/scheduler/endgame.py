"""Keep links busy near the end of a download, by work stealing and by moving queued requests.

An idle relay steals chunks assigned to other sites from the origin, and claims chunks from slow relays of its own
site. A request that is still queued is free to cancel, so it moves to a peer that would deliver sooner.
"""

from __future__ import annotations

import itertools
import math
import operator
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Final, NamedTuple

from ..bitmap import bits_of, iterate, nth
from ..rng import Rng
from ..swarm.effects import Effect, Send
from ..swarm.patch_state import PatchState
from ..swarm.peer import PeerState, PendingRequest
from ..wire.messages import META_ORDINAL, Cancel
from .picker import HORIZON, Plan, Plans
from .relay_assignment import Assignment

ENDGAME_S: Final = 0.5
"""For so long nothing has come from other sites when the last chunks are taken from those they were dealt to."""

LEFT_TO_OWNER: Final = 4
"""The last chunks of a border of this site, or of one that has brought fewer yet, are left to it: they are under way,
or as good as."""

SLOW: Final = 2.0
"""Nothing is left to one that takes so many times as long as the thief."""

BEGINS_S: Final = 2.0
"""After so long one that has brought few is slow, and not about to begin."""

LEFT_S: Final = 0.25
"""What the border that it was dealt to will have so soon, at the rate that it has had, is not stolen."""

LEAST_RATE: Final = 0.1
"""Chunks per second that a border is taken to bring that has brought none."""

LAST_PART: Final = 2
"""Chunks of other columns are stolen once no more than this part of all is left at the seed: before that columns are
even, unless one of them is a thief who keeps what it takes."""

HOME_SPARED_S: Final = 0.4
"""What a border of the seed's own site will have so soon, at the rate that it has had, is left to it: in a large site a
chunk takes a tenth of a second when all is well, and one that is taken over comes last. In a small site a border
that takes SLOW times as long as its helper keeps only what it will have within HELP_S."""

SLOW_SPARED_S: Final = 0.3
"""The same at other sites, or as long as a chunk takes; the rest is shared out among its mates, and all of it if they
are SLOW times as fast."""

HELP_S: Final = 0.1
"""How long each mate has to take over a chunk of a slow one before it is the next one's turn."""

YIELD_S: Final = 0.5
"""What comes sooner than this is not left to a mate that claims it: that one may be turned away."""

MOVE_GAIN: Final = 2.0
"""How many times as long a chunk takes where it is queued as elsewhere before it is moved."""

AGAIN_S: Final = 0.5
"""What was moved and is not here after so long is moved again."""

LONG_S: Final = 1.0
"""Of the last chunks, one that would take longer is also asked of peers over whose connections nothing has come yet."""

FEW: Final = 4
"""When no more chunks than this are to come, nor more than one in so many, this node's link is not full any more."""


def _was_relieved(plan: Plan, dealing: Assignment) -> bool:
    """Whether mates have taken over what this border would have taken long for: it helps nobody."""
    return (plan.dealt_to(dealing.me) & bits_of(plan.claimed)).bit_count() > LEFT_TO_OWNER


def steal(plan: Plan, free: int, chance: Rng, now_s: float, held: Mapping[bytes, int]) -> tuple[int | None, bool]:
    """A chunk of `free` to take from the seed in place of the border that takes longest, and whether to claim it.

    `free` are ordinals that only the seed has, neither here nor asked for. First of this node's own column, in
    place of a border of another site: to those who wait for it there the way is warm. When nothing is left of
    that, and the end is near, of other columns, which have to be claimed. Taken at random from the later half of
    what that border has left: it comes from the other end, and other thieves choose too. What that one is about to
    have only once nothing has come for a while.
    """
    dealing = plan.active
    if dealing is None or free & plan.mine & plan.owned or _was_relieved(plan, dealing):
        return None, False
    free &= ~bits_of(ordinal for ordinal, until_s in plan.refused.items() if until_s > now_s)
    ordinal = _late_one_of_slowest(plan, free & plan.mine, chance, now_s, held)
    if ordinal is not None:
        plan.owned |= 1 << ordinal
        return ordinal, False
    if not dealing.is_border or free.bit_count() * LAST_PART > plan.dealt.bit_count():
        return None, False
    others = free & plan.dealt & ~plan.mine & ~plan.unclaimable(now_s)
    ordinal = _late_one_of_slowest(plan, others, chance, now_s, held)
    if ordinal is not None:
        plan.owned |= 1 << ordinal
        plan.take_over(1 << ordinal, now_s)
    return ordinal, ordinal is not None


def _late_one_of_slowest(plan: Plan, free: int, chance: Rng, now_s: float, held: Mapping[bytes, int]) -> int | None:
    """One of `free` of the border that takes longest for them at its rate, at random from the later half of those."""
    passed_s = max(now_s - plan.began_s, LEFT_S)
    spares = now_s - plan.came_s < ENDGAME_S
    slowest, most_s = 0, 0.0
    own_rate = plan.brought.get(plan.dealing.me, 0).bit_count() / passed_s if plan.dealing else 0.0
    for border, brought in plan.brought.items():
        theirs = free & brought
        done = (brought & held.get(border, ~theirs)).bit_count()
        rate = done / passed_s
        left_s = theirs.bit_count() / max(rate, LEAST_RATE)
        # The rate of one that has brought few says little at first: it may be in slow start.
        spared = math.ceil(rate * LEFT_S) if done >= LEFT_TO_OWNER or passed_s > BEGINS_S else LEFT_TO_OWNER
        if passed_s > BEGINS_S and SLOW * rate < own_rate:
            spared = 0
        if theirs.bit_count() > (spared if spares else 0) and left_s > most_s:
            slowest, most_s = theirs, left_s
    count = slowest.bit_count()
    return nth(slowest, count // 2 + chance.randrange(count - count // 2)) if count else None


def _in_turn(plan: Plan, dealing: Assignment, ordinals: Iterable[int], border: bytes, now_s: float) -> list[int]:
    """What it is this node's turn to bring in instead of another border: no two of its mates begin with the same."""
    return [
        ordinal
        for ordinal in itertools.islice(ordinals, HORIZON)
        if now_s - plan.slow_s.setdefault(ordinal, now_s) >= HELP_S * dealing.turn(ordinal, border)
    ]


def relieve(plan: Plan, free: int, offered: int, home: int, now_s: float) -> list[int]:
    """Some of `free` to bring into this site in place of another border of it that is slow: claim them.

    For a border that has nothing left of its own. `free` are ordinals neither here nor asked for nor at this site,
    `offered` what peers of other sites than the seed's offer, `home` what seeds of this site do.
    """
    dealing = plan.active
    if dealing is None or not dealing.is_border or free & plan.mine or _was_relieved(plan, dealing):
        return []
    free &= plan.dealt & (offered | home) & ~plan.unclaimable(now_s)
    border, slow = _slowest(plan, dealing, free & home, now_s)
    # What a seed here has is all there to be taken, and need not be waited for.
    home_part = _in_turn(plan, dealing, iterate(slow), border, now_s)
    taken = home_part if slow else _part_of_slow(plan, dealing, free, now_s)
    plan.take_over(bits_of(taken), now_s)
    return taken


def _slowest(plan: Plan, dealing: Assignment, free: int, now_s: float) -> tuple[bytes, int]:
    """The border that would take longest for what it has left, at the rate it had, and that: unless it is spared."""
    slowest, most_s = (b"", 0), 0.0
    for border, left, done in _work_of_mates(plan, dealing, free):
        left_s = left.bit_count() / max(done, 1) * (now_s - plan.began_s)
        is_slow = not dealing.one_by_one and SLOW * max(done, LEFT_TO_OWNER) < plan.mine.bit_count()
        if left_s > max(most_s, HELP_S if is_slow else HOME_SPARED_S):
            slowest, most_s = (border, left), left_s
    return slowest


def _work_of_mates(plan: Plan, dealing: Assignment, free: int) -> Iterator[tuple[bytes, int, int]]:
    """(border, what of `free` is its to bring, how many it has brought) for the others here that hear of a claim."""
    by_others = bits_of(plan.claimed) | plan.taken
    for border, column in plan.shares(dealing, plan.dealt):
        if border != dealing.me and border not in plan.unseen:
            yield border, free & column, (column & ~free & ~by_others).bit_count()


def _part_of_slow(plan: Plan, dealing: Assignment, free: int, now_s: float) -> list[int]:
    """What slow borders would take long for at the rate that they had, as far as it is this mate's part of it."""
    passed_s = now_s - plan.began_s
    if passed_s < BEGINS_S:
        return []
    own_rate = plan.dealt.bit_count() / dealing.columns / passed_s  # it has nothing left
    spared_s = max(SLOW_SPARED_S, plan.took_s)
    part: list[int] = []
    for border, left, done in _work_of_mates(plan, dealing, free):
        rate = done / passed_s
        spared = 0 if SLOW * rate < own_rate else max(LEFT_TO_OWNER, math.ceil(rate * spared_s))
        if left.bit_count() > spared:
            part += _in_turn(plan, dealing, itertools.islice(iterate(left), spared, None), border, now_s)
    return part[:HORIZON]


class _Queued(NamedTuple):
    """A request at another site; `left_s` until all of the chunk is here."""

    link: PeerState
    flight: PendingRequest
    left_s: float
    has_begun: bool = False


class RequestRebalancer:
    """Moves queued requests to faster peers. `depart` sends a request; `site()` returns the local site."""

    def __init__(
        self,
        links: Mapping[int, PeerState],
        plans: Plans,
        emit: Callable[[Effect], None],
        site: Callable[[], str],
        depart: Callable[[PeerState, PatchState, int, float], None],
    ) -> None:
        self._links = links
        self._plans = plans
        self._emit = emit
        self._site = site
        self._depart = depart

    def move(self, series: PatchState, now_s: float) -> None:
        """Ask elsewhere for what would come much sooner from there: first for what has longest to wait."""
        plan, _ = self._plans.of(series, None, now_s)
        waiting = itertools.chain(self._under_way(series), self._hoped_in_vain(series, now_s))
        queued = sorted(waiting, key=operator.attrgetter("left_s"), reverse=True)
        for each in queued:
            flight = each.flight
            if flight.late or now_s - plan.moved_s.get(flight.ordinal, -math.inf) < AGAIN_S:
                continue
            other = self._soonest(series, plan, each, now_s)
            if other is not None and each.left_s > MOVE_GAIN * other.wait_s(flight.size):
                plan.moved_s[flight.ordinal] = now_s
                self._take_back(each.link, each.flight, series)
                self._depart(other, series, 1 << flight.ordinal, now_s)

    def _under_way(self, series: PatchState) -> Iterator[_Queued]:
        """Chunks of a series that are to come from other sites."""
        site = self._site()
        for link in self._links.values():
            if link.site != site:
                for place, (flight, left_s) in enumerate(link.queue()):
                    if flight.attempt == series.attempt and flight.ordinal < META_ORDINAL:
                        yield _Queued(link, flight, left_s, has_begun=place == 0)

    def _hoped_in_vain(self, series: PatchState, now_s: float) -> Iterator[_Queued]:
        """Chunks asked of another site in advance that its border should have been given by its mates, and was not."""
        for link in self._links.values():
            for flight in link.flights.values():
                if flight.attempt == series.attempt and link.hopes_in_vain(flight, now_s):
                    yield _Queued(link, flight, math.inf)

    def yield_queued(self, series: PatchState, ordinals: int) -> bool:
        """Take back requests for chunks that another border of this site will bring in, if they wait behind others.

        Returns whether there were any.
        """
        if not ordinals & series.asked.data:
            return False  # as nearly always
        yielded = [
            each
            for each in self._under_way(series)
            if ordinals >> each.flight.ordinal & 1 and not each.has_begun and each.left_s > YIELD_S
        ]
        for each in yielded:
            self._take_back(each.link, each.flight, series)
        return bool(yielded)

    def came(self, series: PatchState, name: bytes) -> None:
        """Take back what is still asked of others for a chunk that has come: it was moved, and both would bring it."""
        for link in [link for link in self._links.values() if name in link.by_name]:
            flight = link.flights.get(link.by_name[name])
            if flight is not None and not flight.moved and flight.attempt == series.attempt:
                self._take_back(link, flight, series)

    def _take_back(self, link: PeerState, flight: PendingRequest, series: PatchState) -> None:
        self._emit(Send(link.number, Cancel(link.move(flight))))
        series.asked.remove(flight.ordinal)
        series.given_up.add(flight.ordinal)

    def _soonest(self, series: PatchState, plan: Plan, queued: _Queued, now_s: float) -> PeerState | None:
        """The peer with room that offers a chunk, has brought something, and would bring it first.

        Of a chunk that has begun to come a mate: the rest of it comes across all the same. The last ones may come from
        anyone: links have room by then, and all of the version waits for the slowest connection.
        """
        best: PeerState | None = None
        site, flight = self._site(), queued.flight
        ends = _ends(series)
        waits_long = ends and queued.left_s > LONG_S
        spared = plan.refused.get(flight.ordinal, 0.0) > now_s  # by the seed's site: elsewhere somebody has it by now
        for link in self._links.values():
            if link is queued.link or link.is_doubtful or not (link.path.goodput or waits_long) or not link.has_room():
                continue
            if link.site != site and not ends and (queued.has_begun or plan.is_source(link)):
                continue
            if spared and plan.is_source(link):
                continue
            offered = link.offers.of(series.attempt)
            if offered is None or flight.ordinal not in offered or flight.name in link.by_name:
                continue
            if best is None or link.wait_s(flight.size) < best.wait_s(flight.size):
                best = link
        return best


def _ends(series: PatchState) -> bool:
    """Whether only the last few chunks of a series are to come."""
    return series.is_ending() and series.asked.data.bit_count() <= min(FEW, series.named.bit_count() // FEW)
