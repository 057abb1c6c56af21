"""Asking across sites: of several that have a chunk, the one from which it comes soonest."""

import math

import pytest
from support.relay import ATTEMPT, COUNT, ME, NEIGHBOR, NODES, ORIGIN, SIZE, Harness, record

from patchswarm.protocol.bitmap import bits_of, iterate
from patchswarm.protocol.ids import digest
from patchswarm.protocol.scheduler._plan_parts import Origin
from patchswarm.protocol.scheduler.endgame import LAST_PART, WARM_UP_S
from patchswarm.protocol.scheduler.picker import Plan
from patchswarm.protocol.scheduler.requests import BACKLOG_S, FEW, MOST_TURNS, SLOW_NEIGHBOR_S
from patchswarm.protocol.swarm.patch_state import ChunkSet
from patchswarm.protocol.swarm.peer import FORWARD_WAIT_S, PeerState
from patchswarm.protocol.wire.messages import Claim, Request

ALL = (1 << COUNT) - 1


@pytest.fixture
def harness():
    return Harness()


@pytest.fixture
def others(harness):
    """The border of this node's column at the other site, and its mate, who both have what that site takes."""
    return harness.relays_elsewhere()


def test_a_chunk_is_asked_of_the_one_from_which_it_comes_sooner_although_that_one_is_busy(harness, others):
    warm, cold = others
    ordinal = next(iterate(harness.plan.mine & ~harness.plan.owned))
    warm.path.goodput = 10e6
    while warm.has_room():
        warm.add_request(ATTEMPT, COUNT, b"something else", SIZE, 0.0)
    for peer in others:
        peer.offers.remember(ATTEMPT, ((ordinal, ordinal),))
    assert harness.asked_of() == {}, "what is under way there will be here before a cold connection has begun"
    warm.path.goodput = 1e5
    assert harness.asked_of() == {cold.node: {ordinal}}


def test_a_chunk_that_a_mate_is_to_get_in_a_moment_is_waited_for_where_the_way_is_warm(harness, others):
    warm, cold = others
    ordinal = next(iterate(harness.plan.prefetchable(warm.node)))
    cold.offers.remember(ATTEMPT, ((ordinal, ordinal),))
    warm.path.goodput = 10e6
    assert harness.asked_of() == {}
    warm.offers.remember(ATTEMPT, ((ordinal, ordinal),))
    assert harness.asked_of() == {warm.node: {ordinal}}


def test_what_the_border_of_a_column_is_about_to_have_is_not_asked_of_its_mate_over_a_cold_connection(harness, others):
    warm, cold = others
    stolen = next(iterate(harness.plan.mine & harness.plan.owned))
    harness.patch.missing = 1 << stolen
    harness.peer(ORIGIN).strike(0.0)
    cold.offers.remember(ATTEMPT, ((stolen, stolen),))
    warm.path.goodput = 10e6
    assert harness.asked_of() == {}
    warm.path.rate = 1e4
    assert harness.asked_of() == {cold.node: {stolen}}, "over that one it would take longer"


def test_who_said_that_it_is_busy_is_not_waited_for(harness, others):
    warm, cold = others
    ordinal = next(iterate(harness.plan.mine & ~harness.plan.owned))
    warm.path.goodput = 10e6
    for peer in others:
        peer.offers.remember(ATTEMPT, ((ordinal, ordinal),))
    warm.offers.defer(ATTEMPT, ordinal)
    assert harness.asked_of() == {cold.node: {ordinal}}


def test_what_is_taken_of_another_column_is_claimed_before_it_is_asked_for(harness):
    theirs = bits_of(list(iterate(ALL & ~harness.plan.mine))[-COUNT // LAST_PART :])
    harness.patch.missing = theirs
    harness.peer(ORIGIN).offers.remember(ATTEMPT, ((0, COUNT - 1),))
    harness.requester.request_all(0.0)
    claims = [effect for effect in harness.sent if isinstance(effect.message, Claim)]
    requests = [effect for effect in harness.sent if isinstance(effect.message, Request)]
    claimed = bits_of(
        first for effect in claims if effect.link == harness.peer(NEIGHBOR).number for first, _ in effect.message.ranges
    )
    assert claimed == bits_of(int(effect.message.name) for effect in requests)
    assert claimed
    assert claimed & theirs == claimed
    assert isinstance(harness.sent[0].message, Claim)


def test_a_seed_that_says_nothing_of_what_is_here_already_is_stolen_from_all_the_same(harness):
    theirs = harness.patch.missing = harness.plan.mine & ~harness.plan.owned
    harness.peer(ORIGIN).offers.remember(ATTEMPT, tuple((ordinal, ordinal) for ordinal in iterate(theirs)))
    assert harness.asked_of()[ORIGIN] <= set(iterate(theirs))


def test_nothing_is_stolen_while_the_seed_has_yet_to_get_what_is_missing_here(harness):
    theirs = harness.plan.mine & ~harness.plan.owned
    harness.patch.missing = theirs
    harness.peer(ORIGIN).offers.remember(
        ATTEMPT, tuple((ordinal, ordinal) for ordinal in iterate(theirs & (theirs - 1)))
    )
    assert harness.asked_of() == {}


def test_the_border_from_which_a_chunk_is_stolen_is_told(harness):
    theirs = harness.plan.mine & ~harness.plan.owned
    harness.patch.missing = theirs
    harness.peer(ORIGIN).offers.remember(ATTEMPT, ((0, COUNT - 1),))
    harness.requester.request_all(0.0)
    asked = [int(effect.message.name) for effect in harness.sent if isinstance(effect.message, Request)]
    told = {
        effect.message.ranges[0][0]: harness.peers[effect.link].node
        for effect in harness.sent
        if isinstance(effect.message, Claim)
    }
    assert asked
    assert told == {ordinal: harness.plan.assignment.importer(ordinal) for ordinal in asked}


def test_of_a_mate_with_a_slow_uplink_one_asks_for_each_chunk_and_the_others_after_a_while(harness):
    neighbor = harness.peer(NEIGHBOR)
    neighbor.path.goodput = 1e9
    neighbor.offers.remember(ATTEMPT, ((0, COUNT - 1),))
    assert harness.asked_of()[NEIGHBOR]
    for number in list(neighbor.requests):
        neighbor.close_request(number, 1.0, arrived=False)
    harness.patch.asked = ChunkSet()
    neighbor.path.goodput = neighbor.path.rate = SIZE / (2 * SLOW_NEIGHBOR_S)
    others = sorted((ME, harness.add_neighbor()))
    mine = others.index(ME)
    asked = harness.asked_of()[NEIGHBOR]
    assert {ordinal % len(others) for ordinal in asked} == {mine}
    for number in list(neighbor.requests):
        neighbor.close_request(number, 1.0, arrived=False)
    harness.patch.missing = bits_of(ordinal for ordinal in range(COUNT) if ordinal % len(others) != mine)
    harness.requester.request_all(0.0)
    assert not harness.sent
    harness.requester.request_all(FORWARD_WAIT_S * len(others))
    assert harness.sent, "whose turn it was may be gone"


def test_what_nobody_else_asks_a_slow_mate_for_yet_is_asked_of_it_first(harness):
    neighbor = harness.peer(NEIGHBOR)
    neighbor.path.goodput = neighbor.path.rate = SIZE / (2 * SLOW_NEIGHBOR_S)
    neighbor.offers.remember(ATTEMPT, ((0, COUNT - 1),))
    others = sorted((ME, harness.add_neighbor()))
    harness.plan.timers.offered_since_s = dict.fromkeys(
        range(COUNT), -FORWARD_WAIT_S * MOST_TURNS
    )  # it is everyone's turn for all of them
    for _ in range(COUNT // len(others)):
        (ordinal,) = harness.asked_of()[NEIGHBOR]
        assert ordinal % len(others) == others.index(ME)
        harness.patch.missing &= ~(1 << ordinal)
        neighbor.close_request(next(iter(neighbor.requests)), 1.0, arrived=False)
    assert harness.asked_of()[NEIGHBOR], "then the others"


def test_in_a_large_site_too_it_is_everyones_turn_after_a_while(harness):
    neighbor = harness.peer(NEIGHBOR)
    neighbor.path.goodput = neighbor.path.rate = SIZE / (2 * SLOW_NEIGHBOR_S)
    neighbor.offers.remember(ATTEMPT, ((0, COUNT - 1),))
    for number in range(60):
        harness.peers[100 + number] = PeerState(
            100 + number, bytes(32), digest(b"more %d" % number), True, 0, 0, record("a")
        )
    others = sorted({peer.node for peer in harness.peers.values() if peer.site == "a"} - {NEIGHBOR} | {ME})
    first = others.index(ME)
    late = next(ordinal for ordinal in range(COUNT) if (ordinal - first) % len(others) > MOST_TURNS + 1)
    harness.patch.missing = 1 << late
    harness.requester.request_all(0.0)
    harness.requester.request_all(FORWARD_WAIT_S * MOST_TURNS - 0.1)
    assert not harness.sent
    harness.requester.request_all(FORWARD_WAIT_S * MOST_TURNS)
    assert harness.sent


def test_who_waits_long_for_what_it_has_asked_for_asks_no_other_site_for_more(harness):
    harness.peer(ORIGIN).offers.remember(ATTEMPT, ((0, COUNT - 1),))
    here = COUNT // 2
    harness.patch.missing = ALL & ~((1 << here) - 1)
    asked = max(FEW, math.ceil(here / WARM_UP_S * BACKLOG_S)) + 1
    harness.patch.asked = ChunkSet(bits_of(range(here, here + asked)))
    harness.requester.request_all(WARM_UP_S)
    assert not harness.sent, "its own link is full"
    harness.patch.asked = ChunkSet()
    harness.requester.request_all(WARM_UP_S)
    assert harness.sent


def test_one_to_which_nothing_is_dealt_asks_for_as_much_as_there_is_room_for(harness):
    harness.plan = Plan(None, origin=Origin(frozenset({ORIGIN}), frozenset({"home"})))
    harness.peer(ORIGIN).offers.remember(ATTEMPT, ((0, COUNT - 1),))
    harness.patch.asked = ChunkSet(bits_of(range(COUNT // 2)))
    harness.requester.request_all(1e6)
    assert harness.sent


@pytest.fixture
def beside_the_origin():
    """This border, its seed, and a border at another site, who both offer the same chunk, which is to come here."""
    harness = Harness(origin_site="a")
    ordinal = next(iterate(harness.plan.mine))
    harness.patch.missing = 1 << ordinal
    there = harness.peer(next(node for node in NODES if NODES[node].site == "b"))
    for peer in (harness.peer(ORIGIN), there):
        peer.offers.remember(ATTEMPT, ((ordinal, ordinal),))
        peer.path.goodput = 10e6
    return harness, there


def test_what_a_seed_of_this_site_offers_is_asked_of_it(beside_the_origin):
    harness, there = beside_the_origin
    there.path.rate = 1e6
    assert [*harness.asked_of()] == [ORIGIN]


def test_a_seed_that_fetches_its_own_chunks_back_waits_for_nobodys_turn(harness):
    """It is in no row of mates: its roster has everyone but itself."""
    harness.plan.origin.nodes = frozenset({ME})
    neighbor = harness.peer(NEIGHBOR)
    neighbor.path.goodput = neighbor.path.rate = SIZE / (2 * SLOW_NEIGHBOR_S)
    neighbor.offers.remember(ATTEMPT, ((0, COUNT - 1),))
    assert harness.asked_of()[NEIGHBOR]
