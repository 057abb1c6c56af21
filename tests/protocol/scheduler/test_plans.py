"""Plans: who is taken to be alive, where some of a site cannot see each other."""

from types import SimpleNamespace

import pytest

from patchswarm.protocol.ids import digest
from patchswarm.protocol.scheduler.picker import EXIT_S, MEETING_S, Plans
from patchswarm.protocol.scheduler.relay_assignment import build_roster
from patchswarm.protocol.swarm.peer import PeerState
from patchswarm.protocol.wire.manifest import NodeRecord

SEED, DIALABLE, *BEHIND_NAT = (digest(b"%d" % number) for number in range(4))
ME, UNSEEN = BEHIND_NAT


def record(site, node):
    addresses = () if node in BEHIND_NAT else ("host:1",)
    return NodeRecord(bytes(32), bytes(16), 1, site, addresses, (), b"")


HOMES = frozenset({"home"})
NODES = {SEED: record("home", SEED)} | {node: record("a", node) for node in (DIALABLE, ME, UNSEEN)}
ROSTER = build_roster(NODES | {digest(b"4"): record("a", digest(b"4"))}, SEED)


def plan_of(me, *linked, now_s=0.0):
    """The plan of one node of site a that is linked to these."""
    nodes = enumerate((SEED, *linked))
    links = {number: PeerState(number, bytes(32), node, True, 0.0, 0.0, NODES[node]) for number, node in nodes}
    for link in links.values():
        link.path.measured_rtt(0.1)
    opening = SimpleNamespace(parts=(SimpleNamespace(node=SEED),), roster=ROSTER)
    series = SimpleNamespace(attempt=bytes(16), opening=opening, transition=None, named=0xFFFF, named_meta=0)
    plans = Plans(SimpleNamespace(nodes=NODES, sites_of=lambda _: HOMES), links, me, lambda: "a")
    return plans.of(series, plans.alive(), now_s)[0]


def test_a_border_that_nobody_behind_nat_can_see_from_there_is_taken_to_be_alive():
    assert UNSEEN in ROSTER[0].borders
    plan = plan_of(ME, DIALABLE)
    assert plan.unseen == {UNSEEN}
    assert not plan.mine & plan_of(UNSEEN, DIALABLE).mine, "or both would bring in the same"


def test_one_that_could_be_dialled_is_not():
    assert plan_of(DIALABLE, ME).unseen == frozenset()
    assert UNSEEN not in plan_of(DIALABLE, ME).alive


def test_without_a_mate_who_sees_both_nothing_of_it_would_come_here():
    assert plan_of(ME).unseen == frozenset()


def test_a_newcomer_brings_nothing_in_until_it_has_had_time_to_meet_its_site():
    newcomer = digest(b"newcomer")
    assert plan_of(newcomer).mine == 0
    assert plan_of(newcomer, now_s=MEETING_S).mine == 0xFFFF


@pytest.mark.parametrize("seen", [True, False])
def test_what_comes_of_its_column_is_its_progress(seen):
    plan = plan_of(ME, DIALABLE)
    column = plan.columns[plan.dealing.borders.index(UNSEEN)]
    plan.heard(DIALABLE, "a" if seen else "b", column, 1.0)
    assert (UNSEEN in plan.progress_s) == seen


@pytest.fixture
def exits():
    """The plans of a border of site a, its links to four borders beside the seed, and the series, all of it missing."""
    mates = [digest(b"mate %d" % number) for number in range(4)]
    nodes = NODES | {mate: record("home", mate) for mate in mates}
    links = {
        number: PeerState(number, bytes(32), node, True, 0.0, 0.0, nodes[node]) for number, node in enumerate(nodes)
    }
    for link in links.values():
        link.path.measured_rtt(0.1)
    opening = SimpleNamespace(parts=(SimpleNamespace(node=SEED),), roster=build_roster(nodes, SEED))
    series = SimpleNamespace(
        attempt=bytes(16), opening=opening, transition=None, named=0xFFFF, named_meta=0, missing_data=lambda: 0xFFFF
    )
    plans = Plans(SimpleNamespace(nodes=nodes, sites_of=lambda _: HOMES), links, DIALABLE, lambda: "a")
    by_node = {link.node: link for link in links.values()}
    return plans, series, [by_node[node] for node in plans.of(series, plans.alive(), 0.0)[0].exits], by_node[SEED]


def test_what_a_site_owns_is_asked_of_a_border_beside_the_seed_and_not_of_the_seed(exits):
    plans, series, (first, second, *_), seed = exits
    plan, _ = plans.of(series, plans.alive(), 0.1)
    assert plan.exit == first.node
    assert plan.allowed(first, "a") == plan.to_come(first.node) == plan.mine & plan.owned != 0
    assert plan.allowed(second, "a") == plan.allowed(seed, "a") == plan.to_come(second.node) == 0


def test_for_an_exit_that_is_not_to_be_counted_on_the_next_one_steps_in_and_at_last_the_seed(exits):
    plans, series, (first, second, *others), seed = exits
    first.strike(0.1)
    assert plans.of(series, plans.alive(), 0.1)[0].exit == second.node
    for each in (second, *others):
        each.strike(0.1)
    plan, _ = plans.of(series, plans.alive(), 0.2)
    assert plan.exit is None
    assert plan.allowed(seed, "a") == plan.mine & plan.owned


def test_an_exit_that_says_nothing_for_long_while_there_is_more_is_asked_no_more(exits):
    plans, series, (first, second, *_), _ = exits
    assert plans.of(series, plans.alive(), EXIT_S)[0].exit == first.node
    plans.get(series.attempt)[0].heard(first.node, "home", 1, EXIT_S)
    assert plans.of(series, plans.alive(), 2 * EXIT_S)[0].exit == first.node
    assert plans.of(series, plans.alive(), 2 * EXIT_S + 0.1)[0].exit == second.node


def test_an_exit_that_has_all_there_is_need_not_say_anything(exits):
    plans, series, (first, *_), _ = exits
    first.offers.remember(series.attempt, ((0, 15),))
    assert plans.of(series, plans.alive(), 10 * EXIT_S)[0].exit == first.node
