"""Asking across sites: of several that have a chunk, the one from which it comes soonest."""

import math

import pytest
from support.border import ATTEMPT, COUNT, MATE, ME, NODES, SEED, SIZE, Desk, record

from patchswarm.protocol.bitmap import bits_of, iterate
from patchswarm.protocol.ids import digest
from patchswarm.protocol.scheduler.endgame import BEGINS_S, LAST_PART
from patchswarm.protocol.scheduler.picker import Plan
from patchswarm.protocol.scheduler.requests import BACKLOG_S, FEW, MOST_TURNS, SLOW_MATE_S
from patchswarm.protocol.swarm.patch_state import ChunkSet
from patchswarm.protocol.swarm.peer import HOPE_S, PeerState
from patchswarm.protocol.wire.messages import Claim, Request

ALL = (1 << COUNT) - 1


@pytest.fixture
def desk():
    return Desk()


@pytest.fixture
def others(desk):
    """The border of this node's column at the other site, and its mate, who both have what that site takes."""
    return desk.borders_elsewhere()


def test_a_chunk_is_asked_of_the_one_from_which_it_comes_sooner_although_that_one_is_busy(desk, others):
    warm, cold = others
    ordinal = next(iterate(desk.plan.mine & ~desk.plan.owned))
    warm.path.goodput = 10e6
    while warm.has_room():
        warm.depart(ATTEMPT, COUNT, b"something else", SIZE, 0.0)
    for link in others:
        link.offers.remember(ATTEMPT, ((ordinal, ordinal),))
    assert desk.asked_of() == {}, "what is under way there will be here before a cold connection has begun"
    warm.path.goodput = 1e5
    assert desk.asked_of() == {cold.node: {ordinal}}


def test_a_chunk_that_a_mate_is_to_get_in_a_moment_is_waited_for_where_the_way_is_warm(desk, others):
    warm, cold = others
    ordinal = next(iterate(desk.plan.to_come(warm.node)))
    cold.offers.remember(ATTEMPT, ((ordinal, ordinal),))
    warm.path.goodput = 10e6
    assert desk.asked_of() == {}
    warm.offers.remember(ATTEMPT, ((ordinal, ordinal),))
    assert desk.asked_of() == {warm.node: {ordinal}}


def test_what_the_border_of_a_column_is_about_to_have_is_not_asked_of_its_mate_over_a_cold_connection(desk, others):
    warm, cold = others
    stolen = next(iterate(desk.plan.mine & desk.plan.owned))
    desk.series.missing = 1 << stolen
    desk.link(SEED).strike(0.0)
    cold.offers.remember(ATTEMPT, ((stolen, stolen),))
    warm.path.goodput = 10e6
    assert desk.asked_of() == {}
    warm.path.rate = 1e4
    assert desk.asked_of() == {cold.node: {stolen}}, "over that one it would take longer"


def test_who_said_that_it_is_busy_is_not_waited_for(desk, others):
    warm, cold = others
    ordinal = next(iterate(desk.plan.mine & ~desk.plan.owned))
    warm.path.goodput = 10e6
    for link in others:
        link.offers.remember(ATTEMPT, ((ordinal, ordinal),))
    warm.offers.defer(ATTEMPT, ordinal)
    assert desk.asked_of() == {cold.node: {ordinal}}


def test_what_is_taken_of_another_column_is_claimed_before_it_is_asked_for(desk):
    theirs = bits_of(list(iterate(ALL & ~desk.plan.mine))[-COUNT // LAST_PART :])
    desk.series.missing = theirs
    desk.link(SEED).offers.remember(ATTEMPT, ((0, COUNT - 1),))
    desk.asking.ask_all(0.0)
    claims = [effect for effect in desk.sent if isinstance(effect.message, Claim)]
    requests = [effect for effect in desk.sent if isinstance(effect.message, Request)]
    claimed = bits_of(
        first for effect in claims if effect.link == desk.link(MATE).number for first, _ in effect.message.ranges
    )
    assert claimed == bits_of(int(effect.message.name) for effect in requests)
    assert claimed
    assert claimed & theirs == claimed
    assert isinstance(desk.sent[0].message, Claim)


def test_a_seed_that_says_nothing_of_what_is_here_already_is_stolen_from_all_the_same(desk):
    theirs = desk.series.missing = desk.plan.mine & ~desk.plan.owned
    desk.link(SEED).offers.remember(ATTEMPT, tuple((ordinal, ordinal) for ordinal in iterate(theirs)))
    assert desk.asked_of()[SEED] <= set(iterate(theirs))


def test_nothing_is_stolen_while_the_seed_has_yet_to_get_what_is_missing_here(desk):
    theirs = desk.plan.mine & ~desk.plan.owned
    desk.series.missing = theirs
    desk.link(SEED).offers.remember(ATTEMPT, tuple((ordinal, ordinal) for ordinal in iterate(theirs & (theirs - 1))))
    assert desk.asked_of() == {}


def test_the_border_from_which_a_chunk_is_stolen_is_told(desk):
    theirs = desk.plan.mine & ~desk.plan.owned
    desk.series.missing = theirs
    desk.link(SEED).offers.remember(ATTEMPT, ((0, COUNT - 1),))
    desk.asking.ask_all(0.0)
    asked = [int(effect.message.name) for effect in desk.sent if isinstance(effect.message, Request)]
    told = {
        effect.message.ranges[0][0]: desk.links[effect.link].node
        for effect in desk.sent
        if isinstance(effect.message, Claim)
    }
    assert asked
    assert told == {ordinal: desk.plan.dealing.bringer(ordinal) for ordinal in asked}


def test_of_a_mate_with_a_slow_uplink_one_asks_for_each_chunk_and_the_others_after_a_while(desk):
    mate = desk.link(MATE)
    mate.path.goodput = 1e9
    mate.offers.remember(ATTEMPT, ((0, COUNT - 1),))
    assert desk.asked_of()[MATE]
    for number in list(mate.flights):
        mate.land(number, 1.0, arrived=False)
    desk.series.asked = ChunkSet()
    mate.path.goodput = mate.path.rate = SIZE / (2 * SLOW_MATE_S)
    others = sorted((ME, desk.add_mate()))
    mine = others.index(ME)
    asked = desk.asked_of()[MATE]
    assert {ordinal % len(others) for ordinal in asked} == {mine}
    for number in list(mate.flights):
        mate.land(number, 1.0, arrived=False)
    desk.series.missing = bits_of(ordinal for ordinal in range(COUNT) if ordinal % len(others) != mine)
    desk.asking.ask_all(0.0)
    assert not desk.sent
    desk.asking.ask_all(HOPE_S * len(others))
    assert desk.sent, "whose turn it was may be gone"


def test_what_nobody_else_asks_a_slow_mate_for_yet_is_asked_of_it_first(desk):
    mate = desk.link(MATE)
    mate.path.goodput = mate.path.rate = SIZE / (2 * SLOW_MATE_S)
    mate.offers.remember(ATTEMPT, ((0, COUNT - 1),))
    others = sorted((ME, desk.add_mate()))
    desk.plan.near_s = dict.fromkeys(range(COUNT), -HOPE_S * MOST_TURNS)  # it is everyone's turn for all of them
    for _ in range(COUNT // len(others)):
        (ordinal,) = desk.asked_of()[MATE]
        assert ordinal % len(others) == others.index(ME)
        desk.series.missing &= ~(1 << ordinal)
        mate.land(next(iter(mate.flights)), 1.0, arrived=False)
    assert desk.asked_of()[MATE], "then the others"


def test_in_a_large_site_too_it_is_everyones_turn_after_a_while(desk):
    mate = desk.link(MATE)
    mate.path.goodput = mate.path.rate = SIZE / (2 * SLOW_MATE_S)
    mate.offers.remember(ATTEMPT, ((0, COUNT - 1),))
    for number in range(60):
        desk.links[100 + number] = PeerState(
            100 + number, bytes(32), digest(b"more %d" % number), True, 0, 0, record("a")
        )
    others = sorted({link.node for link in desk.links.values() if link.site == "a"} - {MATE} | {ME})
    first = others.index(ME)
    late = next(ordinal for ordinal in range(COUNT) if (ordinal - first) % len(others) > MOST_TURNS + 1)
    desk.series.missing = 1 << late
    desk.asking.ask_all(0.0)
    desk.asking.ask_all(HOPE_S * MOST_TURNS - 0.1)
    assert not desk.sent
    desk.asking.ask_all(HOPE_S * MOST_TURNS)
    assert desk.sent


def test_who_waits_long_for_what_it_has_asked_for_asks_no_other_site_for_more(desk):
    desk.link(SEED).offers.remember(ATTEMPT, ((0, COUNT - 1),))
    here = COUNT // 2
    desk.series.missing = ALL & ~((1 << here) - 1)
    asked = max(FEW, math.ceil(here / BEGINS_S * BACKLOG_S)) + 1
    desk.series.asked = ChunkSet(bits_of(range(here, here + asked)))
    desk.asking.ask_all(BEGINS_S)
    assert not desk.sent, "its own link is full"
    desk.series.asked = ChunkSet()
    desk.asking.ask_all(BEGINS_S)
    assert desk.sent


def test_one_to_which_nothing_is_dealt_asks_for_as_much_as_there_is_room_for(desk):
    desk.plan = Plan(None, frozenset({SEED}), frozenset({"home"}))
    desk.link(SEED).offers.remember(ATTEMPT, ((0, COUNT - 1),))
    desk.series.asked = ChunkSet(bits_of(range(COUNT // 2)))
    desk.asking.ask_all(1e6)
    assert desk.sent


@pytest.fixture
def beside_the_seed():
    """This border, its seed, and a border at another site, who both offer the same chunk, which is to come here."""
    desk = Desk(seed_site="a")
    ordinal = next(iterate(desk.plan.mine))
    desk.series.missing = 1 << ordinal
    there = desk.link(next(node for node in NODES if NODES[node].site == "b"))
    for link in (desk.link(SEED), there):
        link.offers.remember(ATTEMPT, ((ordinal, ordinal),))
        link.path.goodput = 10e6
    return desk, there


def test_what_a_seed_of_this_site_offers_is_asked_of_it(beside_the_seed):
    desk, there = beside_the_seed
    there.path.rate = 1e6
    assert [*desk.asked_of()] == [SEED]


def test_a_seed_that_fetches_its_own_chunks_back_waits_for_nobodys_turn(desk):
    """It is in no row of mates: its roster has everyone but itself."""
    desk.plan.seeds = frozenset({ME})
    mate = desk.link(MATE)
    mate.path.goodput = mate.path.rate = SIZE / (2 * SLOW_MATE_S)
    mate.offers.remember(ATTEMPT, ((0, COUNT - 1),))
    assert desk.asked_of()[MATE]
