"""Keep links busy near the end of a download, by work stealing and by moving queued requests.

An idle relay steals chunks assigned to other sites from the origin, and claims chunks from slow relays of its own
site. A request that is still queued is free to cancel, so it moves to a peer that would deliver sooner.

A chunk that its sender has given to the kernel arrives whatever happens, so a second request costs a second copy. Such
a chunk is left alone unless it is late by the measure of this download's other chunks.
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
from ..swarm.request_window import MIN_WINDOW_BYTES
from ..wire.messages import META_ORDINAL, Cancel
from .plans import HORIZON, DownloadPlan, DownloadPlans
from .relay_assignment import Assignment

ENDGAME_S: Final = 0.5
"""Once no chunk has arrived from another site for this long, and for one chunk's transfer time, even the chunks that
are normally spared may be stolen."""

SPARED_CHUNKS: Final = 4
"""A relay keeps at least this many chunks if it is at this site or has only just started. They are probably in
flight."""

SLOW: Final = 2.0
"""All of a relay's chunks may be stolen if this node imports this many times as fast."""

WARM_UP_S: Final = 2.0
"""After this long, a relay that has imported little counts as slow rather than still starting."""

LEFT_S: Final = 0.25
"""Chunks that their relay will have within this time, at its rate so far, are not stolen."""

LEAST_RATE: Final = 0.1
"""Chunks per second assumed for a relay that has imported none."""

LAST_PART: Final = 2
"""Chunks of other columns are stolen only once at most 1/LAST_PART of the patch is left at the origin. Until then the
columns advance evenly, except where a relay has stolen chunks."""

ORIGIN_SPARED_S: Final = 0.4
"""A relay at the origin's site keeps the chunks that it will have within this time, at its rate so far. In a large site
a chunk normally takes 0.1 s, and one that is taken over arrives last. In a small site, a relay that is SLOW times
slower than its helper keeps only what it will have within HELP_S."""

SLOW_SPARED_S: Final = 0.3
"""Like ORIGIN_SPARED_S, for relays at other sites, or one chunk's transfer time if that is longer.

Neighbors share the rest, or everything if they are SLOW times as fast.
"""

HELP_S: Final = 0.1
"""The time that each neighbor gets to take over a slow relay's chunk before the next one may."""

YIELD_S: Final = 0.5
"""A request due within this time is kept even if a neighbor claims the chunk, because the neighbor may be rejected."""

MOVE_GAIN: Final = 2.0
"""A queued request moves to another peer only if that one would deliver this many times as fast."""

AGAIN_S: Final = 0.5
"""The minimum time between two moves of one request."""

LONG_S: Final = 1.0
"""A chunk that would take longer than this may also move to the exit if it is overdue, or to a peer that has delivered
nothing yet if it is one of the last."""

FEW: Final = 4
"""A download is ending, and the link no longer full, when at most FEW chunks and 1/FEW of the patch are outstanding."""


def _was_relieved(plan: DownloadPlan, assignment: Assignment) -> bool:
    """Whether neighbors have claimed many of this relay's chunks. Such a relay is slow and does not help others."""
    return (plan.assigned_to(assignment.me) & bits_of(plan.takeovers.claimed_until_s)).bit_count() > SPARED_CHUNKS


def steal(
    plan: DownloadPlan, free: int, chance: Rng, now_s: float, held: Mapping[bytes, int], window: int = 0
) -> tuple[int | None, bool]:
    """Choose a chunk to take from the origin in place of the slowest relay. Returns (ordinal, needs a claim).

    `free` are the chunks that only the origin's site has and that are neither stored nor requested. Chunks of this
    node's column come first, because the connections to the relays that wait for them are warm. Near the end, chunks of
    other columns follow; those need a claim. The ordinal is None if there is nothing to steal.

    `window` is the number of chunks that a relay has probably requested already, whatever its rate.
    """
    assignment = plan.active
    if assignment is None or free & plan.mine & plan.owned or _was_relieved(plan, assignment):
        return None, False
    free &= ~bits_of(ordinal for ordinal, until_s in plan.timers.refused_until_s.items() if until_s > now_s)
    ordinal = _pick_from_slowest(plan, free & plan.mine, chance, now_s, held, window)
    if ordinal is not None:
        plan.owned |= 1 << ordinal
        return ordinal, False
    if not assignment.is_relay or free.bit_count() * LAST_PART > plan.assigned.bit_count():
        return None, False
    others = free & plan.assigned & ~plan.mine & ~plan.takeovers.unclaimable(now_s)
    ordinal = _pick_from_slowest(plan, others, chance, now_s, held, window)
    if ordinal is not None:
        plan.owned |= 1 << ordinal
        plan.take_over(1 << ordinal, now_s)
    return ordinal, ordinal is not None


def _pick_from_slowest(
    plan: DownloadPlan, free: int, chance: Rng, now_s: float, held: Mapping[bytes, int], window: int
) -> int | None:
    """Return a random chunk from the later half of what the slowest relay has left in `free`.

    That relay works from the front, and the random choice keeps several stealing relays apart. A relay that is almost
    done, or has requested all the rest, is spared until nothing has arrived for ENDGAME_S.
    """
    passed_s = max(now_s - plan.progress.began_s, LEFT_S)
    spares = now_s - plan.progress.last_arrival_s < max(ENDGAME_S, plan.progress.mean_transfer_s)
    slowest, most_s = 0, 0.0
    own_rate = plan.imports.get(plan.assignment.me, 0).bit_count() / passed_s if plan.assignment else 0.0
    for relay, imports in plan.imports.items():
        theirs = free & imports
        done = (imports & held.get(relay, ~theirs)).bit_count()
        rate = done / passed_s
        left_s = theirs.bit_count() / max(rate, LEAST_RATE)
        # An early rate based on few chunks is unreliable, since the relay may be in TCP slow start.
        spared = math.ceil(rate * LEFT_S) if done >= SPARED_CHUNKS or passed_s > WARM_UP_S else SPARED_CHUNKS
        if passed_s > WARM_UP_S and SLOW * rate < own_rate:
            spared = 0
        elif own_rate or passed_s <= WARM_UP_S:  # a site without a share of its own cannot tell slow from dead
            spared = max(spared, window)
        if theirs.bit_count() > (spared if spares else 0) and left_s > most_s:
            slowest, most_s = theirs, left_s
    count = slowest.bit_count()
    return nth(slowest, count // 2 + chance.randrange(count - count // 2)) if count else None


def _due_for_takeover(
    plan: DownloadPlan, assignment: Assignment, ordinals: Iterable[int], relay: bytes, now_s: float
) -> list[int]:
    """Return the chunks of `relay` for which this node's turn has come. Each neighbor starts with different ones."""
    return [
        ordinal
        for ordinal in itertools.islice(ordinals, HORIZON)
        if now_s - plan.timers.slow_since_s.setdefault(ordinal, now_s)
        >= HELP_S * assignment.helper_rank(ordinal, relay)
    ]


def relieve(plan: DownloadPlan, free: int, offered: int, home: int, now_s: float) -> list[int]:
    """Take over and return chunks of a slow relay at this site, once this relay has none left. The caller claims them.

    `free` are neither stored, requested nor available at this site. `offered` are available at remote sites other than
    the origin's, and `home` from an origin at this site.
    """
    assignment = plan.active
    if assignment is None or not assignment.is_relay or free & plan.mine or _was_relieved(plan, assignment):
        return []
    free &= plan.assigned & (offered | home) & ~plan.takeovers.unclaimable(now_s)
    relay, slow = _slowest(plan, assignment, free & home, now_s)
    # Chunks of a local origin are available at once, so there is no warm-up to wait for.
    origin_part = _due_for_takeover(plan, assignment, iterate(slow), relay, now_s)
    taken = origin_part if slow else _share_of_slow_relays(plan, assignment, free, now_s)
    plan.take_over(bits_of(taken), now_s)
    return taken


def _slowest(plan: DownloadPlan, assignment: Assignment, free: int, now_s: float) -> tuple[bytes, int]:
    """Return the relay that needs longest for its remaining chunks, and those chunks.

    Nearly finished relays are spared.
    """
    slowest, most_s = (b"", 0), 0.0
    for relay, left, done in _work_of_neighbors(plan, assignment, free):
        left_s = left.bit_count() / max(done, 1) * (now_s - plan.progress.began_s)
        is_slow = not assignment.one_by_one and SLOW * max(done, SPARED_CHUNKS) < plan.mine.bit_count()
        if left_s > max(most_s, HELP_S if is_slow else ORIGIN_SPARED_S):
            slowest, most_s = (relay, left), left_s
    return slowest


def _work_of_neighbors(plan: DownloadPlan, assignment: Assignment, free: int) -> Iterator[tuple[bytes, int, int]]:
    """Yield (relay, its chunks in `free`, the number it has imported) for the other relays that a claim can reach."""
    by_others = bits_of(plan.takeovers.claimed_until_s) | plan.takeovers.taken
    for relay, column in plan.split_by_relay(assignment, plan.assigned):
        if relay != assignment.me and relay not in plan.health.presumed_alive:
            yield relay, free & column, (column & ~free & ~by_others).bit_count()


def _share_of_slow_relays(plan: DownloadPlan, assignment: Assignment, free: int, now_s: float) -> list[int]:
    """Return this node's share of the chunks that slow relays would need a long time for, at their rates so far."""
    passed_s = now_s - plan.progress.began_s
    if passed_s < WARM_UP_S:
        return []
    own_rate = plan.assigned.bit_count() / assignment.columns / passed_s  # this node has finished its column
    spared_s = max(SLOW_SPARED_S, plan.progress.mean_transfer_s)
    part: list[int] = []
    for relay, left, done in _work_of_neighbors(plan, assignment, free):
        rate = done / passed_s
        spared = 0 if SLOW * rate < own_rate else max(SPARED_CHUNKS, math.ceil(rate * spared_s))
        if left.bit_count() > spared:
            part += _due_for_takeover(plan, assignment, itertools.islice(iterate(left), spared, None), relay, now_s)
    return part[:HORIZON]


class _Queued(NamedTuple):
    """A request to another site. `left_s` is the estimated time until its chunk is complete."""

    peer: PeerState
    pending: PendingRequest
    left_s: float
    has_begun: bool = False
    is_sent: bool = False  # probably in the sender's kernel, which takes about one smallest window ahead


class RequestRebalancer:
    """Moves queued requests to faster peers. `send_requests` sends the new request; `site()` returns the local site."""

    def __init__(
        self,
        peers: Mapping[int, PeerState],
        plans: DownloadPlans,
        emit: Callable[[Effect], None],
        site: Callable[[], str],
        send_requests: Callable[[PeerState, PatchState, int, float], None],
    ) -> None:
        self._peers = peers
        self._plans = plans
        self._emit = emit
        self._site = site
        self._send_requests = send_requests

    def rebalance(self, patch: PatchState, now_s: float) -> None:
        """Move requests to peers that would deliver much sooner, starting with the longest wait."""
        plan, _ = self._plans.update(patch, None, now_s)
        waiting = itertools.chain(self._in_flight(patch), self._stalled_prefetches(patch, now_s))
        queued = sorted(waiting, key=operator.attrgetter("left_s"), reverse=True)
        for each in queued:
            pending = each.pending
            if pending.late or now_s - plan.timers.moved_at_s.get(pending.ordinal, -math.inf) < AGAIN_S:
                continue
            other = self._soonest(patch, plan, each, now_s)
            if other is not None and each.left_s > MOVE_GAIN * other.wait_s(pending.size):
                plan.timers.moved_at_s[pending.ordinal] = now_s
                self._cancel(each.peer, each.pending, patch)
                self._send_requests(other, patch, 1 << pending.ordinal, now_s)

    def _in_flight(self, patch: PatchState) -> Iterator[_Queued]:
        """Yield the requests for a patch's data chunks that are pending at other sites."""
        site = self._site()
        for peer in self._peers.values():
            if peer.site != site:
                ahead = 0
                for pending, left_s in peer.queue():
                    if pending.attempt == patch.attempt and pending.ordinal < META_ORDINAL:
                        yield _Queued(peer, pending, left_s, has_begun=not ahead, is_sent=ahead < MIN_WINDOW_BYTES)
                    ahead += pending.size

    def _stalled_prefetches(self, patch: PatchState, now_s: float) -> Iterator[_Queued]:
        """Yield the prefetches whose remote relay is overdue in getting the chunk from its neighbors."""
        for peer in self._peers.values():
            for pending in peer.requests.values():
                if pending.attempt == patch.attempt and peer.prefetch_has_stalled(pending, now_s):
                    yield _Queued(peer, pending, math.inf)

    def cancel_queued(self, patch: PatchState, ordinals: int) -> bool:
        """Cancel long-queued requests for chunks that another relay of this site will import.

        Returns whether any was cancelled.
        """
        if not ordinals & patch.asked.data:
            return False  # the common case
        yielded = [
            each
            for each in self._in_flight(patch)
            if ordinals >> each.pending.ordinal & 1 and not each.is_sent and each.left_s > YIELD_S
        ]
        for each in yielded:
            self._cancel(each.peer, each.pending, patch)
        return bool(yielded)

    def cancel_duplicates(self, patch: PatchState, name: bytes) -> None:
        """Cancel the remaining requests for a chunk that has arrived. A moved request leaves such duplicates."""
        for peer in [peer for peer in self._peers.values() if name in peer.by_name]:
            pending = peer.requests.get(peer.by_name[name])
            if pending is not None and not pending.moved and pending.attempt == patch.attempt:
                self._cancel(peer, pending, patch)

    def _cancel(self, peer: PeerState, pending: PendingRequest, patch: PatchState) -> None:
        self._emit(Send(peer.number, Cancel(peer.mark_moved(pending))))
        patch.asked.remove(pending.ordinal)
        patch.given_up.add(pending.ordinal)

    def _soonest(self, patch: PatchState, plan: DownloadPlan, queued: _Queued, now_s: float) -> PeerState | None:
        """Return the peer with room in its window that offers a chunk and would deliver it first.

        A transfer that has begun moves only to a neighbor, because its remaining bytes cross the WAN anyway. The last
        few chunks may move to any peer: the links are idle by then, and the whole version waits for the slowest
        connection.

        A request whose chunk was sent moves to another site only if it is overdue: it has taken as long as a chunk
        usually does, and needs as long again. It may then move to the exit too, since a slow peer can hold a whole
        share of small chunks, which leaves nothing to steal.
        """
        best: PeerState | None = None
        site, pending = self._site(), queued.pending
        ends = _is_last_few(patch)
        waits_long = ends and queued.left_s > LONG_S
        is_on_time = min(queued.left_s, now_s - pending.sent_at_s) < plan.progress.mean_transfer_s
        may_use_exit = queued.is_sent and queued.left_s > LONG_S and not plan.origin.is_source(queued.peer)
        spared = (
            plan.timers.refused_until_s.get(pending.ordinal, 0.0) > now_s
        )  # the origin's site has sent it out already
        for peer in self._peers.values():
            if peer is queued.peer or peer.is_doubtful or not (peer.path.goodput or waits_long) or not peer.has_room():
                continue
            if peer.site != site and queued.is_sent and is_on_time:
                continue
            is_reserved = plan.origin.is_source(peer) and not (may_use_exit and plan.origin.is_exit(peer.node))
            if peer.site != site and not ends and (queued.has_begun or is_reserved):
                continue
            if spared and plan.origin.is_source(peer):
                continue
            offered = peer.offers.of(patch.attempt)
            if offered is None or pending.ordinal not in offered or pending.name in peer.by_name:
                continue
            if best is None or peer.wait_s(pending.size) < best.wait_s(pending.size):
                best = peer
        return best


def _is_last_few(patch: PatchState) -> bool:
    """Whether only the last few chunks of a patch are outstanding."""
    return patch.is_ending() and patch.asked.data.bit_count() <= min(FEW, patch.named.bit_count() // FEW)
