"""Which relays are presumed alive when some cannot connect to each other, and which exit is used."""

from types import SimpleNamespace

import pytest

from patchswarm.protocol.ids import digest
from patchswarm.protocol.scheduler.plans import CONNECT_GRACE_S, EXIT_S, DownloadPlans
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


def plan_of(me, *connected, now_s=0.0):
    """The plan of a node of site a that is connected to these nodes."""
    nodes = enumerate((ORIGIN, *connected))
    peers = {number: PeerState(number, bytes(32), node, True, 0.0, 0.0, NODES[node]) for number, node in nodes}
    for peer in peers.values():
        peer.path.measured_rtt(0.1)
    opening = SimpleNamespace(parts=(SimpleNamespace(node=ORIGIN),), roster=ROSTER)
    patch = SimpleNamespace(stream="s", attempt=bytes(16), opening=opening, transition=None, named=0xFFFF, named_meta=0)
    plans = DownloadPlans(SimpleNamespace(nodes=NODES, sites_of=lambda _: HOMES), peers, me, lambda: "a")
    return plans.update(patch, plans.alive(), now_s)[0]


def test_a_relay_that_is_unreachable_behind_nat_is_presumed_alive():
    assert UNSEEN in ROSTER[0].borders
    plan = plan_of(ME, DIALABLE)
    assert plan.health.presumed_alive == {UNSEEN}
    assert not plan.mine & plan_of(UNSEEN, DIALABLE).mine, "otherwise both would import the same chunks"


def test_a_dialable_relay_is_not_presumed_alive():
    assert plan_of(DIALABLE, ME).health.presumed_alive == frozenset()
    assert UNSEEN not in plan_of(DIALABLE, ME).health.alive


def test_no_relay_is_presumed_alive_without_a_neighbor_to_forward_its_chunks():
    assert plan_of(ME).health.presumed_alive == frozenset()


def test_a_new_node_imports_nothing_until_it_has_had_time_to_connect_to_its_site():
    newcomer = digest(b"newcomer")
    assert plan_of(newcomer).mine == 0
    assert plan_of(newcomer, now_s=CONNECT_GRACE_S).mine == 0xFFFF


@pytest.mark.parametrize("seen", [True, False])
def test_offers_of_its_column_count_as_an_unreachable_relays_progress(seen):
    plan = plan_of(ME, DIALABLE)
    column = plan.columns[plan.assignment.relays.index(UNSEEN)]
    plan.note_offer(DIALABLE, "a" if seen else "b", column, 1.0)
    assert (UNSEEN in plan.progress.last_s) == seen


@pytest.fixture
def exits():
    """The plans of a relay of site a, its peers at four relays of the origin's site, and a wholly missing patch."""
    neighbors = [digest(b"mate %d" % number) for number in range(4)]
    nodes = NODES | {neighbor: record("home", neighbor) for neighbor in neighbors}
    peers = {
        number: PeerState(number, bytes(32), node, True, 0.0, 0.0, nodes[node]) for number, node in enumerate(nodes)
    }
    for peer in peers.values():
        peer.path.measured_rtt(0.1)
    opening = SimpleNamespace(parts=(SimpleNamespace(node=ORIGIN),), roster=assign_relays(nodes, ORIGIN))
    patch = SimpleNamespace(
        stream="s",
        attempt=bytes(16),
        opening=opening,
        transition=None,
        named=0xFFFF,
        named_meta=0,
        missing_data=lambda: 0xFFFF,
    )
    plans = DownloadPlans(SimpleNamespace(nodes=nodes, sites_of=lambda _: HOMES), peers, DIALABLE, lambda: "a")
    by_node = {peer.node: peer for peer in peers.values()}
    return (
        plans,
        patch,
        [by_node[node] for node in plans.update(patch, plans.alive(), 0.0)[0].origin.exits],
        by_node[ORIGIN],
    )


def test_owned_chunks_are_requested_from_an_exit_instead_of_the_origin(exits):
    plans, patch, (first, second, *_), origin = exits
    plan, _ = plans.update(patch, plans.alive(), 0.1)
    assert plan.origin.exit == first.node
    assert plan.requestable_from(first, "a") == plan.prefetchable(first.node) == plan.mine & plan.owned != 0
    assert (
        plan.requestable_from(second, "a") == plan.requestable_from(origin, "a") == plan.prefetchable(second.node) == 0
    )


def test_a_doubtful_exit_is_replaced_by_the_next_and_finally_by_the_origin(exits):
    plans, patch, (first, second, *others), origin = exits
    first.strike(0.1)
    assert plans.update(patch, plans.alive(), 0.1)[0].origin.exit == second.node
    for each in (second, *others):
        each.strike(0.1)
    plan, _ = plans.update(patch, plans.alive(), 0.2)
    assert plan.origin.exit is None
    assert plan.requestable_from(origin, "a") == plan.mine & plan.owned


def test_an_exit_that_stays_silent_while_it_lacks_chunks_is_replaced(exits):
    plans, patch, (first, second, *_), _ = exits
    assert plans.update(patch, plans.alive(), EXIT_S)[0].origin.exit == first.node
    plans.get(patch.attempt)[0].note_offer(first.node, "home", 1, EXIT_S)
    assert plans.update(patch, plans.alive(), 2 * EXIT_S)[0].origin.exit == first.node
    assert plans.update(patch, plans.alive(), 2 * EXIT_S + 0.1)[0].origin.exit == second.node


def test_an_exit_that_has_every_chunk_may_stay_silent(exits):
    plans, patch, (first, *_), _ = exits
    first.offers.remember(patch.attempt, ((0, 15),))
    assert plans.update(patch, plans.alive(), 10 * EXIT_S)[0].origin.exit == first.node
