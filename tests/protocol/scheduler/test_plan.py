"""Which chunks may be requested across sites, and when one relay takes over from another."""

import pytest
from support.protocol.plans import ALL, COUNT, NODES, ORIGIN, OTHER, RELAYS, node_of, peer_of, plan_of, record

from patchswarm.protocol.bitmap import bits_of, iterate
from patchswarm.protocol.ids import digest
from patchswarm.protocol.scheduler.plan_parts import (
    CLAIM_S,
    FIRST_PATIENCE_S,
    LEAST_PATIENCE_S,
    MAX_CLAIMS,
    MOST_PATIENCE_S,
    Origin,
)
from patchswarm.protocol.scheduler.plans import (
    OUTSIDER_RANK,
    DownloadPlan,
)
from patchswarm.protocol.scheduler.relay_assignment import Assignment, assign_relays
from patchswarm.protocol.swarm.peer import FORWARD_WAIT_S, PeerState


def test_every_chunk_is_imported_into_a_site_by_one_relay(plans):
    assert sum(plan.mine for plan in plans.values()) == ALL
    assert all(plan.mine for plan in plans.values())


def test_every_chunk_is_taken_from_the_origin_by_one_site():
    one, other = plan_of("a", RELAYS["a"][0]), plan_of("b", RELAYS["b"][0])
    assert one.owned ^ other.owned == ALL


def test_within_its_site_a_node_may_ask_anyone_for_anything(plan):
    assert plan.requestable_from(peer_of(RELAYS["a"][1]), "a") & ALL == ALL


def test_a_relay_requests_only_its_assigned_chunks_from_other_sites(plan):
    assert plan.requestable_from(peer_of(RELAYS["b"][0]), "a") == plan.mine


def test_a_relay_requests_from_the_origin_only_what_its_site_owns(plan):
    assert plan.requestable_from(peer_of(ORIGIN), "a") == plan.mine & plan.owned


def test_a_detour_allows_requests_to_the_origins_neighbors():
    me = RELAYS["a"][0]
    plan = plan_of("a", me, alive=[*RELAYS["a"], ORIGIN])
    neighbor = PeerState(0, bytes(32), digest(b"mate"), True, 0.0, 0.0, record("home"))
    assert plan.requestable_from(neighbor, "a") == 0
    plan.detour |= ALL
    assert plan.requestable_from(neighbor, "a") == plan.mine & plan.owned


def test_a_dead_relays_chunks_are_reassigned_at_once():
    _, *living = RELAYS["a"]
    plans = [plan_of("a", me, alive=living) for me in living]
    assert sum(plan.mine for plan in plans) == ALL


def test_nothing_is_taken_over_while_relays_make_progress(plans):
    for me, plan in plans.items():
        for other in RELAYS["a"]:
            plan.note_offer(other, "a", 1, FIRST_PATIENCE_S * 2)
        assert list(plan.take_over_stalled(ALL & ~plan.mine, ALL, FIRST_PATIENCE_S * 2 + 1)) == [], me


def test_only_the_next_rank_takes_over_from_a_stalled_relay(plans):
    stuck, *others = RELAYS["a"]
    now_s = LEAST_PATIENCE_S * 1.5
    for plan in plans.values():
        for at in range(30):
            for other in others:
                plan.note_offer(other, "a", 1 << at, now_s * at / 30)
    taken = [set(plan.take_over_stalled(ALL & ~plan.mine, ALL, now_s)) for me, plan in plans.items() if me != stuck]
    assert set().union(*taken) <= set(iterate(plans[stuck].mine))
    assert sum(map(len, taken)) == len(set().union(*taken)), "two relays took over the same chunk"


def test_at_a_large_origin_site_only_the_stalled_relays_chunks_are_taken_over():
    """There, chunks are assigned one by one instead of in runs of one per site."""
    nodes = {ORIGIN: record("home")} | {node_of("home", at): record("home") for at in range(20)} | NODES
    roster = assign_relays(nodes, ORIGIN)
    neighbors = next(entry.borders for entry in roster if entry.site == "home")
    stuck, me = neighbors[7:9]
    plan = DownloadPlan(Assignment(roster, "home", me), origin=Origin(frozenset({ORIGIN})))
    plan.assign(ALL, frozenset(neighbors), 0.0)
    now_s = LEAST_PATIENCE_S * 1.5
    for at in range(30):
        for other in set(neighbors) - {stuck, me}:
            plan.note_offer(other, "home", 1 << at, now_s * at / 30)
    lacking = ALL & ~plan.mine
    assert set(plan.take_over_stalled(lacking, ALL, now_s)) == set(iterate(plan.assigned_to(stuck)))


def test_no_relay_counts_as_stalled_before_any_chunk_has_arrived(plans):
    now_s = FIRST_PATIENCE_S * 1.9
    for plan in plans.values():
        assert list(plan.take_over_stalled(ALL & ~plan.mine, ALL, now_s)) == []
        plan.progress.last_s[RELAYS["a"][0]] = now_s
    assert any(list(plan.take_over_stalled(ALL & ~plan.mine, ALL, now_s)) for plan in plans.values())


def test_a_node_that_is_no_relay_waits_longer_than_any_relay():
    outsider = (
        next(node for node in NODES if NODES[node].site == "a" and node not in RELAYS["a"])
        if len(RELAYS["a"]) < 4
        else digest(b"a fifth")
    )
    plan = plan_of("a", outsider)
    assert plan.mine == 0
    wait_s = 2 * FIRST_PATIENCE_S
    assert list(plan.take_over_stalled(ALL, ALL, wait_s * (OUTSIDER_RANK - 0.5))) == []
    assert set(plan.take_over_stalled(ALL, ALL, wait_s * (OUTSIDER_RANK + 5))) == set(range(COUNT))


def test_a_node_that_is_no_relay_takes_over_after_trusting_no_relay_for_a_while():
    plan, everyone = plan_of("a", digest(b"no border")), frozenset(RELAYS["a"])
    assert list(plan.take_over_stalled(ALL, ALL, 0.0, everyone)) == []
    assert list(plan.take_over_stalled(ALL, ALL, 1.0, everyone - {RELAYS["a"][0]})) == []
    assert list(plan.take_over_stalled(ALL, ALL, 2.0, everyone)) == []
    assert list(plan.take_over_stalled(ALL, ALL, 1.9 + LEAST_PATIENCE_S, everyone)) == [], "the wait began again"
    assert set(plan.take_over_stalled(ALL, ALL, 2.0 + LEAST_PATIENCE_S, everyone)) == set(range(COUNT))


def test_a_repeated_offer_is_no_progress(plans):
    me, other, *_ = RELAYS["a"]
    plans[me].note_offer(other, "a", 0b01, 1.0)
    plans[me].note_offer(other, "a", 0b01, 20.0)
    assert plans[me].progress.silent_s(other, 21.0) == 20.0
    plans[me].note_offer(other, "a", 0b11, 20.0)
    assert plans[me].progress.silent_s(other, 21.0) == 1.0


def test_ever_slower_offers_cannot_raise_the_stall_timeout_without_limit(plans):
    slow, me, *_ = RELAYS["a"]
    for at in range(10):
        plans[me].note_offer(slow, "a", 1 << at, 2.0**at)
    assert set(plans[me].take_over_stalled(plans[slow].mine, ALL, 2.0**9 + MOST_PATIENCE_S)) == set(
        iterate(plans[slow].mine)
    )


def test_only_the_next_rank_takes_over_from_a_penalized_relay_and_at_once(plans):
    penalized, *others = RELAYS["a"]
    taken = [set(plans[me].take_over_stalled(ALL & ~plans[me].mine, ALL, 0.1, frozenset({penalized}))) for me in others]
    assert set().union(*taken) == set(iterate(plans[penalized].mine))
    assert sum(map(len, taken)) == len(set().union(*taken))
    assert not any(plans[me].health.take_failed() for me in others), "it is already penalized"


def test_an_undelivered_claim_is_reported_once(plan):
    mine = plan.mine
    plan.claim(mine, CLAIM_S, OTHER)
    list(plan.take_over_stalled(mine, ALL, CLAIM_S + 0.1))
    assert plan.health.take_failed() == {OTHER}
    assert plan.health.take_failed() == set()


def test_the_next_site_takes_over_from_a_silent_owner_site():
    plan = plan_of("a", RELAYS["a"][0])
    waiting = plan.mine & ~plan.owned
    assert waiting
    list(plan.take_over_stalled(waiting, 0, FIRST_PATIENCE_S - 1))
    assert plan.mine & ~plan.owned == waiting
    list(plan.take_over_stalled(waiting, 0, FIRST_PATIENCE_S * 3))
    assert waiting & ~plan.owned == 0


def test_a_chunk_that_another_site_offers_is_not_taken_from_the_origin():
    plan = plan_of("a", RELAYS["a"][0])
    waiting = plan.mine & ~plan.owned
    list(plan.take_over_stalled(waiting, waiting, FIRST_PATIENCE_S * 3))
    assert waiting & plan.owned == 0


def test_a_claim_reserves_a_chunk_until_it_expires(plan):
    mine = plan.mine
    plan.claim(mine, 10.0 + CLAIM_S, OTHER)
    assert plan.mine == 0
    assert list(plan.take_over_stalled(mine, 0, 10.0 + CLAIM_S - 0.1)) == []
    assert set(plan.take_over_stalled(mine, 0, 10.0 + CLAIM_S + 0.1)) == set(iterate(mine)), (
        "the chunk returns if it was not delivered"
    )


def test_a_released_chunk_returns_at_once(plan):
    mine = plan.mine
    plan.claim(mine, 10.0 + CLAIM_S, OTHER)
    plan.claim_released(mine, OTHER, 10.0)
    assert plan.mine == mine


def test_only_the_claimer_can_release_a_chunk(plans):
    first, second, *_ = RELAYS["a"]
    plan = plans[first]
    mine, theirs = plan.mine, plans[second].mine
    plan.claim(mine, 10.0 + CLAIM_S, OTHER)
    plan.claim_released(mine, second, 10.0)
    assert plan.mine == 0
    plan.take_over(theirs, 10.0)
    plan.claim_released(theirs, second, 10.0)
    assert plan.takeovers.taken == theirs, "another node cannot release this node's claim"


def test_a_previous_claimers_release_does_not_undo_a_takeover(plans):
    first, second, *_ = RELAYS["a"]
    plan, theirs = plans[first], plans[second].mine
    plan.claim(theirs, CLAIM_S, OTHER)
    plan.take_over(theirs, 2 * CLAIM_S)
    plan.claim_released(theirs, OTHER, 10.0)
    assert plan.mine & theirs == plan.takeovers.taken == theirs


def test_a_dead_relays_claims_end(plans):
    me, dies, lives, _ = RELAYS["a"]
    plan = plans[me]
    plan.claim(0b01, CLAIM_S, dies)
    plan.claim(0b10, CLAIM_S, lives)
    plan.assign(ALL, plan.health.alive - {dies}, 1.0)
    assert plan.takeovers.unclaimable(1.0) == 0b10


def test_an_expired_claim_yields_to_a_new_one_whatever_the_ids(plans):
    lesser, greater, third, _ = sorted(RELAYS["a"])
    plan, theirs = plans[lesser], plans[third].mine
    plan.take_over(theirs, 0.0)
    plan.claim(theirs, 3 * CLAIM_S, greater)
    assert not plan.mine & theirs


@pytest.mark.parametrize(("times", "is_heeded"), [(2 * MAX_CLAIMS, True), (100, False)])
def test_claims_released_at_once_count_as_a_fraction(plan, times, is_heeded):
    for _ in range(times):
        plan.claim(ALL, CLAIM_S, OTHER)
        plan.claim_released(ALL, OTHER, 0.0)
    plan.claim(ALL, CLAIM_S, OTHER)
    assert (plan.mine == 0) == is_heeded


def test_repeated_claims_delay_a_chunk_but_cannot_block_it(plan):
    mine, now_s = plan.mine, 0.0
    for _ in range(10):
        plan.claim(ALL, now_s + CLAIM_S, OTHER)
        now_s += CLAIM_S - 1
    list(plan.take_over_stalled(mine, 0, (MAX_CLAIMS + 1) * CLAIM_S))
    assert plan.mine & mine == mine


def test_a_claim_on_unknown_chunks_is_ignored(plan):
    plan.claim(1 << 500, 100.0, OTHER)
    assert plan.takeovers.claimed_until_s == {}


def test_only_this_relays_own_chunks_are_redirected_by_a_remote_theft(plans):
    me, thief = RELAYS["a"][0], RELAYS["b"][0]
    plan = plans[me]
    own = plan.mine & plan.owned
    stolen = list(plan.stolen(ALL, thief))
    assert bits_of(stolen) == own
    partner = plan.assignment.counterpart(stolen[0], thief)
    assert plan.prefetchable(partner) & own == own
    assert plan.owned & own == own, "the origin may still be asked if the thief fails"
    assert list(plan.stolen(ALL, thief)) == [], "once is enough"


def test_chunks_are_prefetched_from_the_columns_relays_at_other_sites(plans):
    for plan in plans.values():
        to_come = [plan.prefetchable(node) for node in RELAYS["b"]]
        assert sum(to_come) == plan.mine & ~plan.owned
        assert sum(map(bool, to_come)) == 1, "a column has one relay at each site"


def test_a_redirected_chunk_is_prefetched_from_its_new_importer(plan):
    owner = next(node for node in RELAYS["b"] if plan.prefetchable(node))
    ordinal = next(iterate(plan.prefetchable(owner)))
    plan.redirect(owner, ordinal, OTHER)
    assert not plan.prefetchable(owner) >> ordinal & 1
    assert plan.prefetchable(OTHER) == 1 << ordinal
    plan.redirect(OTHER, ordinal, None)
    assert not plan.prefetchable(OTHER)


def test_a_chunk_stolen_by_a_remote_relays_neighbor_is_still_prefetched_from_that_relay(plan):
    owner = next(node for node in RELAYS["b"] if plan.prefetchable(node))
    ordinal = next(iterate(plan.prefetchable(owner)))
    neighbor = next(node for node in RELAYS["b"] if node != owner)
    plan.redirect(owner, ordinal, neighbor)
    assert plan.prefetchable(owner) >> ordinal & 1, "that connection is warm"
    assert not plan.prefetchable(neighbor)


def test_a_remote_relay_is_expected_to_get_its_neighbors_chunk_for_a_limited_time(plan):
    partner = next(node for node in RELAYS["b"] if plan.prefetchable(node))
    neighbor = next(node for node in RELAYS["b"] if node != partner)
    few = bits_of(list(iterate(plan.prefetchable(partner)))[:3])
    assert plan.expected_at_relays(neighbor, few, 5.0) == {partner: few}
    assert plan.expected_at_relays(partner, few, 5.0) == {}
    assert plan.expected_at_relays(neighbor, few, 5.0 + FORWARD_WAIT_S) == {}


def test_a_chunk_stolen_from_another_column_is_prefetched_from_that_columns_relay(plans):
    me = RELAYS["a"][0]
    plan = plans[me]
    ordinal = next(iterate(plan.mine & plan.owned))
    partner = next(node for node in RELAYS["b"] if plan.prefetchable(node))
    thief = next(node for node in RELAYS["b"] if node != partner)
    plan.redirect(me, ordinal, thief)
    assert plan.prefetchable(partner) >> ordinal & 1
    assert plan.requestable_from(peer_of(ORIGIN), "a") >> ordinal & 1, "the thief may be unreachable"
    assert not plan.prefetchable(thief) >> ordinal & 1


@pytest.mark.parametrize(("members", "is_asked"), [(17, True), (16, False)])
def test_relays_of_a_large_origin_site_prefetch_from_each_other(members, is_asked):
    nodes = {ORIGIN: record("home")} | {node_of("home", number): record("home") for number in range(members)}
    (home,) = assign_relays(nodes, ORIGIN)
    me, neighbor, *_ = home.borders
    plan = DownloadPlan(Assignment((home,), "home", me), origin=Origin(frozenset({ORIGIN}), is_local=True))
    plan.assign(ALL, frozenset({ORIGIN, *home.borders}), 0.0)
    assert plan.assigned_to(neighbor)
    assert plan.prefetchable(neighbor) == (plan.assigned_to(neighbor) if is_asked else 0)
    assert plan.prefetchable(ORIGIN) == 0
    if is_asked:
        ordinal = next(iterate(plan.assigned_to(neighbor)))
        plan.redirect(neighbor, ordinal, None)
        assert plan.prefetchable(neighbor) == plan.assigned_to(neighbor) & ~(1 << ordinal), (
            "a peer that refused it is not asked again"
        )
