"""Plans: who is taken to be alive, where some of a site cannot see each other."""

from types import SimpleNamespace

import pytest

from patchswarm.protocol.ids import digest
from patchswarm.protocol.scheduler.picker import CONNECT_GRACE_S, EXIT_S, Plans
from patchswarm.protocol.scheduler.relay_assignment import assign_relays
from patchswarm.protocol.swarm.peer import PeerState
from patchswarm.protocol.wire.manifest import NodeRecord

ORIGIN, DIALABLE, *BEHIND_NAT = (digest(b"%d" % number) for number in range(4))
ME, UNSEEN = BEHIND_NAT


def record(site, node):
    addresses = () if node in BEHIND_NAT else ("host:1",)
    return NodeRecord(bytes(32), bytes(16), 1, site, addresses, (), b"")


HOMES = frozenset({"home"})
NODES = {ORIGIN: record("home", ORIGIN)} | {node: record("a", node) for node in (DIALABLE, ME, UNSEEN)}
ROSTER = assign_relays(NODES | {digest(b"4"): record("a", digest(b"4"))}, ORIGIN)


def plan_of(me, *linked, now_s=0.0):
    """The plan of one node of site a that is linked to these."""
    nodes = enumerate((ORIGIN, *linked))
    peers = {number: PeerState(number, bytes(32), node, True, 0.0, 0.0, NODES[node]) for number, node in nodes}
    for peer in peers.values():
        peer.path.measured_rtt(0.1)
    opening = SimpleNamespace(parts=(SimpleNamespace(node=ORIGIN),), roster=ROSTER)
    patch = SimpleNamespace(attempt=bytes(16), opening=opening, transition=None, named=0xFFFF, named_meta=0)
    plans = Plans(SimpleNamespace(nodes=NODES, sites_of=lambda _: HOMES), peers, me, lambda: "a")
    return plans.update(patch, plans.alive(), now_s)[0]


def test_a_border_that_nobody_behind_nat_can_see_from_there_is_taken_to_be_alive():
    assert UNSEEN in ROSTER[0].borders
    plan = plan_of(ME, DIALABLE)
    assert plan.health.presumed_alive == {UNSEEN}
    assert not plan.mine & plan_of(UNSEEN, DIALABLE).mine, "or both would bring in the same"


def test_one_that_could_be_dialled_is_not():
    assert plan_of(DIALABLE, ME).health.presumed_alive == frozenset()
    assert UNSEEN not in plan_of(DIALABLE, ME).health.alive


def test_without_a_mate_who_sees_both_nothing_of_it_would_come_here():
    assert plan_of(ME).health.presumed_alive == frozenset()


def test_a_newcomer_brings_nothing_in_until_it_has_had_time_to_meet_its_site():
    newcomer = digest(b"newcomer")
    assert plan_of(newcomer).mine == 0
    assert plan_of(newcomer, now_s=CONNECT_GRACE_S).mine == 0xFFFF


@pytest.mark.parametrize("seen", [True, False])
def test_what_comes_of_its_column_is_its_progress(seen):
    plan = plan_of(ME, DIALABLE)
    column = plan.columns[plan.assignment.relays.index(UNSEEN)]
    plan.note_offer(DIALABLE, "a" if seen else "b", column, 1.0)
    assert (UNSEEN in plan.progress.last_s) == seen


@pytest.fixture
def exits():
    """The plans of a border of site a, its links to four borders beside the seed, and the series, all of it missing."""
    neighbors = [digest(b"mate %d" % number) for number in range(4)]
    nodes = NODES | {neighbor: record("home", neighbor) for neighbor in neighbors}
    peers = {
        number: PeerState(number, bytes(32), node, True, 0.0, 0.0, nodes[node]) for number, node in enumerate(nodes)
    }
    for peer in peers.values():
        peer.path.measured_rtt(0.1)
    opening = SimpleNamespace(parts=(SimpleNamespace(node=ORIGIN),), roster=assign_relays(nodes, ORIGIN))
    patch = SimpleNamespace(
        attempt=bytes(16), opening=opening, transition=None, named=0xFFFF, named_meta=0, missing_data=lambda: 0xFFFF
    )
    plans = Plans(SimpleNamespace(nodes=nodes, sites_of=lambda _: HOMES), peers, DIALABLE, lambda: "a")
    by_node = {peer.node: peer for peer in peers.values()}
    return (
        plans,
        patch,
        [by_node[node] for node in plans.update(patch, plans.alive(), 0.0)[0].origin.exits],
        by_node[ORIGIN],
    )


def test_what_a_site_owns_is_asked_of_a_border_beside_the_seed_and_not_of_the_seed(exits):
    plans, patch, (first, second, *_), seed = exits
    plan, _ = plans.update(patch, plans.alive(), 0.1)
    assert plan.origin.exit == first.node
    assert plan.requestable_from(first, "a") == plan.prefetchable(first.node) == plan.mine & plan.owned != 0
    assert plan.requestable_from(second, "a") == plan.requestable_from(seed, "a") == plan.prefetchable(second.node) == 0


def test_for_an_exit_that_is_not_to_be_counted_on_the_next_one_steps_in_and_at_last_the_seed(exits):
    plans, patch, (first, second, *others), seed = exits
    first.strike(0.1)
    assert plans.update(patch, plans.alive(), 0.1)[0].origin.exit == second.node
    for each in (second, *others):
        each.strike(0.1)
    plan, _ = plans.update(patch, plans.alive(), 0.2)
    assert plan.origin.exit is None
    assert plan.requestable_from(seed, "a") == plan.mine & plan.owned


def test_an_exit_that_says_nothing_for_long_while_there_is_more_is_asked_no_more(exits):
    plans, patch, (first, second, *_), _ = exits
    assert plans.update(patch, plans.alive(), EXIT_S)[0].origin.exit == first.node
    plans.get(patch.attempt)[0].note_offer(first.node, "home", 1, EXIT_S)
    assert plans.update(patch, plans.alive(), 2 * EXIT_S)[0].origin.exit == first.node
    assert plans.update(patch, plans.alive(), 2 * EXIT_S + 0.1)[0].origin.exit == second.node


def test_an_exit_that_has_all_there_is_need_not_say_anything(exits):
    plans, patch, (first, *_), _ = exits
    first.offers.remember(patch.attempt, ((0, 15),))
    assert plans.update(patch, plans.alive(), 10 * EXIT_S)[0].origin.exit == first.node
