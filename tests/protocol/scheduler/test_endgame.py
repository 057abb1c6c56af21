"""Work stealing: which chunks an idle relay takes over, from whom, and when."""

import itertools
import math
import random

import pytest
from support.protocol.plans import ALL, COUNT, ORIGIN, OTHER, RELAYS, peer_of, plan_of

from patchswarm.protocol.bitmap import bits_of, iterate
from patchswarm.protocol.ids import digest
from patchswarm.protocol.scheduler.endgame import (
    ENDGAME_S,
    LAST_PART,
    ORIGIN_SPARED_S,
    SPARED_CHUNKS,
    WARM_UP_S,
    relieve,
    steal,
)
from patchswarm.protocol.scheduler.plan_parts import CLAIM_S, MAX_CLAIMS, Origin
from patchswarm.protocol.scheduler.plans import REFUSED_S, DownloadPlan


def test_without_an_assignment_any_peer_may_be_asked():
    late = DownloadPlan(None, origin=Origin(frozenset({ORIGIN})))
    late.assign(ALL, frozenset(), 0.0)
    assert late.requestable_from(peer_of(ORIGIN), "a") & ALL == ALL
    assert list(late.take_over_stalled(ALL, 0, 1000.0)) == []
    assert steal(late, ALL, random.Random(1), 0.0, {}) == (None, False)
    assert relieve(late, ALL, ALL, 0, 100.0) == []


def test_a_thief_first_steals_from_the_backlog_of_its_own_column_at_another_site(plan):
    theirs = plan.mine & ~plan.owned
    stolen, claimed = steal(plan, theirs, random.Random(1), 0.0, {})
    assert not claimed
    assert stolen in list(iterate(theirs))[len(list(iterate(theirs))) // 2 :], "the assigned relay works from the front"
    assert plan.owned >> stolen & 1


def test_a_thief_claims_chunks_of_other_columns_once_its_own_is_done(plans):
    first, second, *_ = RELAYS["a"]
    plan, other = plans[first], plans[second]
    for theirs in (other.mine & other.owned, other.mine & ~other.owned):
        stolen, claimed = steal(plan, theirs, random.Random(1), 0.0, {})
        assert claimed
        assert stolen in list(iterate(theirs))[len(list(iterate(theirs))) // 2 :]
        assert plan.mine & plan.owned & 1 << stolen
        other.claim(1 << stolen, CLAIM_S, first)
        assert other.takeovers.is_claimed(stolen, CLAIM_S - 0.1)
        assert not other.takeovers.is_claimed(stolen, CLAIM_S)
        assert not other.mine >> stolen & 1


def test_claimed_chunks_and_the_last_few_of_other_columns_are_not_stolen(plans):
    plan, other = plans[RELAYS["a"][0]], plans[RELAYS["a"][1]]
    theirs = other.mine & other.owned
    few = theirs & -theirs
    plan.progress.last_arrival_s = 10.0
    assert steal(plan, few, random.Random(1), 10.0 + ENDGAME_S / 2, {}) == (None, False)
    assert steal(plan, few, random.Random(1), 10.0 + ENDGAME_S, {}) != (None, False)
    plan.claim(theirs, CLAIM_S, OTHER)
    assert steal(plan, theirs & ~plan.mine, random.Random(1), 0.0, {}) == (None, False)
    assert steal(plan, theirs, random.Random(1), CLAIM_S, {}) != (None, False)


def test_other_columns_are_not_stolen_from_while_much_is_left_at_the_origin(plan):
    plan.progress.last_arrival_s = 0.0
    others = list(iterate(ALL & ~plan.mine))
    assert steal(plan, bits_of(others), random.Random(1), 100.0, {}) == (None, False)
    assert steal(plan, bits_of(others[: COUNT // LAST_PART]), random.Random(1), 100.0, {}) != (None, False)


def test_a_node_that_is_no_relay_steals_nothing():
    plan = plan_of("a", digest(b"a fifth"))
    assert steal(plan, ALL, random.Random(1), 0.0, {}) == (None, False)


def test_a_relay_steals_nothing_while_the_origin_has_its_own_chunks(plan):
    assert steal(plan, plan.mine, random.Random(1), 0.0, {}) == (None, False)


def test_chunks_that_their_relay_will_soon_have_are_stolen_only_after_a_pause(plan):
    last = plan.mine & ~plan.owned
    last &= -last
    plan.progress.last_arrival_s = 10.0
    assert steal(plan, last, random.Random(1), 10.0 + ENDGAME_S / 2, {}) == (None, False)
    assert steal(plan, last, random.Random(1), 10.0 + ENDGAME_S, {})[0] is not None


def test_a_thief_picks_the_relay_that_needs_longest_not_the_one_with_most_left(plan):
    plan.progress.last_arrival_s = 10.0
    fast, slow = list(iterate(plan.mine & ~plan.owned)), list(range(COUNT, COUNT + 3))
    plan.imports = {b"fast": ALL, b"slow": bits_of([*slow, *range(COUNT + 3, COUNT + 8)])}
    plan.mine |= bits_of(slow)
    assert steal(plan, bits_of(fast + slow), random.Random(1), 10.0, {})[0] in slow


def test_stolen_chunks_do_not_count_towards_a_slow_relays_rate(plan):
    plan.progress.last_arrival_s = 10.0
    theirs = plan.mine & ~plan.owned
    last = 1 << theirs.bit_length() - 1
    plan.imports = {OTHER: theirs, plan.assignment.me: plan.mine & plan.owned}
    assert steal(plan, last, random.Random(1), 10.0, {}) == (None, False), "it is about to have the last one"
    assert steal(plan, last, random.Random(1), 10.0, {OTHER: theirs & -theirs})[0] is not None


def test_at_the_origins_site_an_idle_relay_takes_over_from_a_slow_one(plan, plans):
    slow, quick = (plans[relay].mine for relay in RELAYS["a"][1:3])
    left = bits_of(list(iterate(slow))[1:]) | bits_of(list(iterate(quick))[-1:])
    assert relieve(plan, left, 0, left, 0.001) == [], "at this rate it finishes in a moment"
    taken = relieve(plan, left, 0, left, 1.0)
    assert len(taken) in (5, 6), "each of the three neighbors takes a different share"
    assert bits_of(taken) & slow == bits_of(taken), "the fast relay is about to finish"
    assert relieve(plan, left & ~bits_of(taken), left, 0, 1.0) == [], "it is busy with those chunks"


@pytest.mark.parametrize(("done", "is_relieved"), [(4, True), (10, False)], ids=["slow", "a little behind"])
def test_at_the_origins_site_a_much_slower_relay_is_spared_less(plans, done, is_relieved):
    helper, other, *_ = RELAYS["a"]
    left = bits_of(list(iterate(plans[other].mine))[done:])
    now_s = ORIGIN_SPARED_S / 2 * done / left.bit_count()  # at its rate it needs half of the spared time
    assert bool(relieve(plans[helper], left, 0, left, now_s)) == is_relieved


def test_chunks_taken_over_do_not_count_towards_a_relays_rate(plan, plans):
    slow = plans[RELAYS["a"][1]].mine
    *theirs, last = iterate(slow)
    plan.claim(bits_of(theirs), 10.0, OTHER)
    assert relieve(plan, 1 << last, 0, 1 << last, 2 * ORIGIN_SPARED_S) == [last]


def test_a_busy_relay_takes_over_nothing_and_claimed_chunks_are_left_alone(plan):
    others = ALL & ~plan.mine
    plan.claim(others, 10.0, OTHER)
    for now_s in (0.0, 5.0):
        assert relieve(plan, others, others, 0, now_s) == []
    assert relieve(plan, others | plan.mine, ALL, 0, 20.0) == []
    assert relieve(plan, others, others, 0, 20.0), "the claimer did not deliver them"


def test_a_chunk_at_its_claim_limit_is_not_taken_over(plan):
    """Its claims would be ignored, so every neighbor would import it."""
    others = ALL & ~plan.mine
    for count in range(1, MAX_CLAIMS + 1):
        plan.claim(others, count * CLAIM_S, OTHER)
    assert relieve(plan, others, others, 0, 20.0) == []


def test_neighbors_share_a_slow_relays_chunks_without_coordination(plans):
    slow, *neighbors = RELAYS["a"]
    left = bits_of(list(iterate(plans[slow].mine))[1:])
    assert relieve(plans[neighbors[0]], left, left, 0, WARM_UP_S / 2) == [], "it may still be starting"
    parts = [relieve(plans[neighbor], left, left, 0, WARM_UP_S) for neighbor in neighbors]
    assert sorted(itertools.chain(*parts)) == list(iterate(left))
    assert max(map(len, parts)) <= math.ceil(left.bit_count() / len(neighbors)) + 1


def test_a_relay_as_fast_as_the_others_keeps_its_last_chunks(plan, plans):
    few = bits_of(list(iterate(plans[RELAYS["a"][1]].mine))[-SPARED_CHUNKS:])
    assert relieve(plan, few, few, 0, WARM_UP_S) == []


def test_a_relay_that_needed_help_takes_over_nothing(plans):
    slow, neighbor, other, *_ = RELAYS["a"]
    theirs = plans[other].mine
    plans[slow].claim(bits_of(list(iterate(plans[slow].mine))[: SPARED_CHUNKS + 1]), CLAIM_S, neighbor)
    assert relieve(plans[neighbor], theirs, theirs, 0, WARM_UP_S)
    assert relieve(plans[slow], theirs, theirs, 0, WARM_UP_S) == []
    assert steal(plans[slow], theirs, random.Random(1), WARM_UP_S, {}) == (None, False)


def test_a_chunk_that_the_origin_refused_is_not_stolen_again_for_a_while(plan):
    theirs = plan.mine & ~plan.owned
    stolen, _ = steal(plan, theirs, random.Random(1), 0.0, {})
    assert stolen is not None
    plan.owned &= ~(1 << stolen)
    plan.timers.refused_until_s = dict.fromkeys(iterate(theirs), REFUSED_S)
    assert steal(plan, theirs, random.Random(1), REFUSED_S / 2, {}) == (None, False)
    assert steal(plan, theirs, random.Random(1), REFUSED_S, {})[0] is not None


def test_one_of_two_concurrent_claims_wins(plans):
    first, second = sorted(RELAYS["a"])[:2]
    one, two = plans[first], plans[second]
    both = bits_of(list(iterate(ALL & ~one.mine & ~two.mine))[:3])
    for plan, other in ((one, second), (two, first)):
        plan.take_over(both, 10.0 - CLAIM_S)
        plan.claim(both, 10.0, other)
    assert one.mine & both == both
    assert not two.mine & both


def test_only_a_chunk_that_was_taken_over_can_be_released_and_only_once(plan, plans):
    slow = plans[RELAYS["a"][1]].mine
    assert not plan.release(next(iterate(plan.mine)))
    assert not plan.release(next(iterate(slow))), "it is requested from a neighbor like any other chunk"
    taken = relieve(plan, slow, slow, 0, WARM_UP_S)
    assert plan.mine & bits_of(taken) == bits_of(taken)
    assert plan.release(taken[0])
    assert not plan.mine >> taken[0] & 1
    assert not plan.release(taken[0])


@pytest.fixture
def behind(plan):
    """The last five chunks of a relay at another site that is a little behind this one, three seconds in."""
    theirs = plan.mine & ~plan.owned
    plan.imports = {OTHER: theirs, plan.assignment.me: bits_of(list(iterate(plan.mine & plan.owned))[:5])}
    plan.progress.last_arrival_s = 3.0
    return bits_of(list(iterate(theirs))[-5:])


@pytest.mark.parametrize(("window", "is_stolen"), [(4, True), (5, False)])
def test_chunks_that_fit_their_relays_window_are_not_stolen(plan, behind, window, is_stolen):
    plan.imports[OTHER] |= 1 << COUNT
    assert (steal(plan, behind, random.Random(1), 3.0, {}, window)[0] is not None) == is_stolen


def test_a_slow_relay_loses_even_the_chunks_in_its_window(plan, behind):
    assert steal(plan, behind, random.Random(1), 3.0, {OTHER: 0}, COUNT)[0] is not None


def test_a_pause_shorter_than_a_chunks_transfer_does_not_start_the_endgame(plan, behind):
    plan.imports[OTHER] |= 1 << COUNT
    plan.progress.mean_transfer_s = 4 * ENDGAME_S
    assert steal(plan, behind, random.Random(1), 3.0 + 3 * ENDGAME_S, {}, COUNT) == (None, False)
    assert steal(plan, behind, random.Random(1), 3.0 + 4 * ENDGAME_S, {}, COUNT)[0] is not None


def test_a_thief_stops_asking_for_a_chunk_that_the_exit_has_sent_to_another_node(plan):
    own = next(iterate(plan.mine & plan.owned))
    stolen, _ = steal(plan, plan.mine & ~plan.owned, random.Random(1), 0.0, {})
    plan.note_refusal(stolen, 0.0, is_sent_out=False)
    assert plan.owned >> stolen & 1
    for ordinal in (own, stolen):
        plan.note_refusal(ordinal, 0.0, is_sent_out=True)
    assert plan.owned & bits_of([own, stolen]) == 1 << own, "its own chunk has no other way into the site"
    assert (
        steal(plan, 1 << stolen, random.Random(1), WARM_UP_S + REFUSED_S, {plan.assignment.importer(stolen): 0})[0]
        == stolen
    )


def test_a_site_without_a_share_of_its_own_steals_a_silent_relay_s_window(plan, behind):
    del plan.imports[plan.assignment.me]
    assert steal(plan, behind, random.Random(1), 3.0, {OTHER: 0}, COUNT)[0] is not None
