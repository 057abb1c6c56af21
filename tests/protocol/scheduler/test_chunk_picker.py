"""Choosing the peer for a request: of several that have a chunk, the one that delivers it first."""

import math

import pytest
from support.protocol.relay import ATTEMPT, COUNT, ME, NEIGHBOR, NODES, ORIGIN, SIZE, Harness, record

from patchswarm.protocol.bitmap import bits_of, iterate
from patchswarm.protocol.ids import digest
from patchswarm.protocol.scheduler.chunk_picker import BACKLOG_S, FEW, MOST_TURNS, SLOW_NEIGHBOR_S
from patchswarm.protocol.scheduler.endgame import LAST_PART, WARM_UP_S
from patchswarm.protocol.scheduler.plan_parts import Origin
from patchswarm.protocol.scheduler.plans import DownloadPlan
from patchswarm.protocol.swarm.patch_state import ChunkSet
from patchswarm.protocol.swarm.peer import FORWARD_WAIT_S, PeerState
from patchswarm.protocol.wire.messages import Claim, Request

ALL = (1 << COUNT) - 1


@pytest.fixture
def harness():
    return Harness()


@pytest.fixture
def others(harness):
    """The relay of this node's column at the other site, and its neighbor. Both have that site's chunks."""
    return harness.relays_elsewhere()


def test_a_busy_warm_peer_is_preferred_to_an_idle_cold_one(harness, others):
    warm, cold = others
    ordinal = next(iterate(harness.plan.mine & ~harness.plan.owned))
    warm.path.goodput = 10e6
    while warm.has_room():
        warm.add_request(ATTEMPT, COUNT, b"something else", SIZE, 0.0)
    for peer in others:
        peer.offers.remember(ATTEMPT, ((ordinal, ordinal),))
    assert harness.asked_of() == {}, "its queue drains before a cold connection gets going"
    warm.path.goodput = 1e5
    assert harness.asked_of() == {cold.node: {ordinal}}


def test_a_warm_peer_that_is_about_to_get_a_chunk_is_waited_for(harness, others):
    warm, cold = others
    ordinal = next(iterate(harness.plan.prefetchable(warm.node)))
    cold.offers.remember(ATTEMPT, ((ordinal, ordinal),))
    warm.path.goodput = 10e6
    assert harness.asked_of() == {}
    warm.offers.remember(ATTEMPT, ((ordinal, ordinal),))
    assert harness.asked_of() == {warm.node: {ordinal}}


def test_a_chunk_expected_at_the_columns_relay_is_not_requested_from_its_cold_neighbor(harness, others):
    warm, cold = others
    stolen = next(iterate(harness.plan.mine & harness.plan.owned))
    harness.patch.missing = 1 << stolen
    harness.peer(ORIGIN).strike(0.0)
    cold.offers.remember(ATTEMPT, ((stolen, stolen),))
    warm.path.goodput = 10e6
    assert harness.asked_of() == {}
    warm.path.rate = 1e4
    assert harness.asked_of() == {cold.node: {stolen}}, "the cold connection would take longer"


def test_a_peer_that_rejected_a_chunk_as_busy_is_not_waited_for(harness, others):
    warm, cold = others
    ordinal = next(iterate(harness.plan.mine & ~harness.plan.owned))
    warm.path.goodput = 10e6
    for peer in others:
        peer.offers.remember(ATTEMPT, ((ordinal, ordinal),))
    warm.offers.defer(ATTEMPT, ordinal)
    assert harness.asked_of() == {cold.node: {ordinal}}


def test_a_chunk_of_another_column_is_claimed_before_it_is_requested(harness):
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


def test_stealing_works_if_the_origin_does_not_advertise_chunks_that_are_stored_here(harness):
    theirs = harness.patch.missing = harness.plan.mine & ~harness.plan.owned
    harness.peer(ORIGIN).offers.remember(ATTEMPT, tuple((ordinal, ordinal) for ordinal in iterate(theirs)))
    assert harness.asked_of()[ORIGIN] <= set(iterate(theirs))


@pytest.mark.parametrize(("rate", "steals"), [(1e5, False), (1e6, True)], ids=["two seconds", "a moment"])
def test_nothing_is_stolen_while_the_pending_requests_keep_the_exit_busy(harness, rate, steals):
    harness.patch.missing = harness.plan.mine & ~harness.plan.owned
    origin = harness.peer(ORIGIN)
    origin.offers.remember(ATTEMPT, ((0, COUNT - 1),))
    origin.add_request(ATTEMPT, COUNT, b"pending", 200_000, 0.0)
    origin.path.rate = rate
    assert origin.has_room()
    assert bool(harness.asked_of()) == steals


def test_nothing_is_stolen_while_the_origin_still_lacks_missing_chunks(harness):
    theirs = harness.plan.mine & ~harness.plan.owned
    harness.patch.missing = theirs
    harness.peer(ORIGIN).offers.remember(
        ATTEMPT, tuple((ordinal, ordinal) for ordinal in iterate(theirs & (theirs - 1)))
    )
    assert harness.asked_of() == {}


def test_the_assigned_relay_is_told_of_a_stolen_chunk(harness):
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


def test_nodes_take_turns_requesting_from_a_slow_neighbor(harness):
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
    assert harness.sent, "the node whose turn it was may be gone"


def test_a_nodes_own_turn_at_a_slow_neighbor_is_requested_first(harness):
    neighbor = harness.peer(NEIGHBOR)
    neighbor.path.goodput = neighbor.path.rate = SIZE / (2 * SLOW_NEIGHBOR_S)
    neighbor.offers.remember(ATTEMPT, ((0, COUNT - 1),))
    others = sorted((ME, harness.add_neighbor()))
    harness.plan.timers.offered_since_s = dict.fromkeys(
        range(COUNT), -FORWARD_WAIT_S * MOST_TURNS
    )  # by now every node may request every chunk
    for _ in range(COUNT // len(others)):
        (ordinal,) = harness.asked_of()[NEIGHBOR]
        assert ordinal % len(others) == others.index(ME)
        harness.patch.missing &= ~(1 << ordinal)
        neighbor.close_request(next(iter(neighbor.requests)), 1.0, arrived=False)
    assert harness.asked_of()[NEIGHBOR], "then the others"


def test_in_a_large_site_every_nodes_turn_comes_within_a_bounded_time(harness):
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


def test_a_node_with_a_long_backlog_sends_no_more_requests_to_other_sites(harness):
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


def test_a_node_outside_the_assignment_has_no_backlog_limit(harness):
    harness.plan = DownloadPlan(None, origin=Origin(frozenset({ORIGIN}), frozenset({"home"})))
    harness.peer(ORIGIN).offers.remember(ATTEMPT, ((0, COUNT - 1),))
    harness.patch.asked = ChunkSet(bits_of(range(COUNT // 2)))
    harness.requester.request_all(1e6)
    assert harness.sent


@pytest.fixture
def beside_the_origin():
    """This relay, an origin at its site, and a remote relay. Both peers offer the same missing chunk."""
    harness = Harness(origin_site="a")
    ordinal = next(iterate(harness.plan.mine))
    harness.patch.missing = 1 << ordinal
    there = harness.peer(next(node for node in NODES if NODES[node].site == "b"))
    for peer in (harness.peer(ORIGIN), there):
        peer.offers.remember(ATTEMPT, ((ordinal, ordinal),))
        peer.path.goodput = 10e6
    return harness, there


def test_a_chunk_that_a_local_origin_offers_is_requested_from_it(beside_the_origin):
    harness, there = beside_the_origin
    there.path.rate = 1e6
    assert [*harness.asked_of()] == [ORIGIN]


def test_an_origin_that_refetches_its_own_chunks_takes_no_turns(harness):
    """The assignment lists every node but the origin, so it has no place in the order."""
    harness.plan.origin.nodes = frozenset({ME})
    neighbor = harness.peer(NEIGHBOR)
    neighbor.path.goodput = neighbor.path.rate = SIZE / (2 * SLOW_NEIGHBOR_S)
    neighbor.offers.remember(ATTEMPT, ((0, COUNT - 1),))
    assert harness.asked_of()[NEIGHBOR]
