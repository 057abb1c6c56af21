"""The chunk assignment, which every node computes alike from the same announcement."""

from collections import Counter

import msgspec
import pytest
from hypothesis import assume, given
from hypothesis import strategies as st
from support.protocol.versions import Publisher, key_of

from patchswarm.protocol.ids import digest
from patchswarm.protocol.scheduler.relay_assignment import (
    MAX_PERIOD,
    MAX_RELAYS,
    MAX_SITES,
    Assignment,
    assign_relays,
    chunks_for,
    newcomers,
    relays_of,
    smooth_round_robin,
)
from patchswarm.protocol.wire.manifest import TRADING_REVISION, Head, NodeRecord, RosterSite
from patchswarm.protocol.wire.signatures import sign


def node_of(number):
    return digest(b"node %d" % number)


def record(site, *, dialable=True):
    return NodeRecord(bytes(32), bytes(16), 1, site, ("host:1",) if dialable else (), (), b"")


def nodes_of(**sites):
    """Nodes by id: `a=3` is three dialable members of site `a`."""
    made, number = {}, 0
    for site, count in sites.items():
        for _ in range(count):
            made[node_of(number)] = record(site)
            number += 1
    return made


def holding(nodes, count, stream="qwen"):
    """The same nodes, of which the first `count` have a version of a stream."""
    head = Head(stream, 1, 1, bytes(32))
    held = dict(list(nodes.items())[:count])
    return nodes | {node: msgspec.structs.replace(record, heads=(head,)) for node, record in held.items()}


@pytest.mark.parametrize("serving", [10, 20, 30, 40])
def test_hosts_that_joiners_outnumber_have_as_many_relays_as_without_them(serving):
    nodes, origin = holding(nodes_of(a=1, b=100), 1 + serving), node_of(0)
    nodes = {node: msgspec.structs.replace(record, revision=TRADING_REVISION) for node, record in nodes.items()}
    alone = {node: record for node, record in nodes.items() if record.heads}
    assert assign_relays(nodes, origin, without=newcomers(nodes, "qwen", origin)) == assign_relays(alone, origin)


def test_newcomers_are_no_relays_unless_all_nodes_are_new():
    nodes, first, last = holding(nodes_of(a=2, b=2, c=1), 3), node_of(0), node_of(4)
    assert newcomers(nodes, "qwen", first) == {node_of(3), last}
    assert newcomers(nodes, "qwen", last) == {node_of(3)}, "the origin is never a newcomer"
    assert len(newcomers(holding(nodes_of(a=9), 2), "qwen", first)) == 7
    assert newcomers(holding(nodes_of(a=9), 1), "qwen", first) == frozenset()
    assert newcomers(nodes, "other", first) == frozenset()
    roster = assign_relays(nodes, first, without=newcomers(nodes, "qwen", first))
    assert {entry.site: entry.borders for entry in roster} == {"a": (node_of(1),), "b": (node_of(2),)}


@given(st.integers(0, 2**32))
def test_the_usual_relays_are_preferred_if_any_of_them_has_a_version(chosen):
    nodes = nodes_of(a=1, b=30)
    cold = frozenset(node for bit, node in enumerate(nodes) if bit and chosen >> bit & 1)
    usual = set(assign_relays(nodes, node_of(0))[0].borders)
    found = [set(entry.borders) for entry in assign_relays(nodes, node_of(0), without=cold)]
    assert not any(relays & cold for relays in found)
    if usual - cold:
        assert found[0] <= usual


# -- smooth weighted round-robin -----------------------------------------------------------------------------


def test_equal_weights_take_turns():
    assert smooth_round_robin([16, 16, 16]) == [0, 1, 2]


def test_weights_are_spread_and_not_bunched():
    assert smooth_round_robin([4, 2, 2]) == [0, 1, 2, 0]
    assert smooth_round_robin([5, 1, 1]) == [0, 0, 1, 0, 2, 0, 0]  # as nginx does


@given(st.lists(st.integers(0, 40), min_size=1, max_size=8))
def test_each_index_occurs_as_often_as_its_weight(weights):
    order = smooth_round_robin(weights)
    if not any(weights):
        assert order == []
        return
    assigned = Counter(order)
    share = len(order) / sum(weights)
    assert {index: assigned[index] for index in range(len(weights))} == {
        index: round(weight * share) for index, weight in enumerate(weights)
    }


@given(st.lists(st.integers(0, 12), min_size=1, max_size=6))
def test_no_part_of_the_period_strays_far_from_the_weights(weights):
    order = smooth_round_robin(weights)
    assume(order)
    for end in range(len(order) + 1):
        for index, weight in enumerate(weights):
            assert abs(order[:end].count(index) - end * weight / sum(weights)) <= len(weights) / 2


@pytest.mark.extended
@given(st.lists(st.integers(0, 65535), min_size=1, max_size=128))
def test_the_period_is_bounded_for_any_weights(weights):
    order = smooth_round_robin(weights)
    assert len(order) <= MAX_PERIOD
    assert set(order) == {index for index, weight in enumerate(weights) if weight}


# -- choosing relays -----------------------------------------------------------------------------------------


def test_every_site_with_a_member_other_than_the_origin_takes_part():
    nodes = nodes_of(a=3, b=2, c=1)
    roster = assign_relays(nodes, node_of(0))
    assert [(entry.site, entry.weight > 0) for entry in roster] == [("a", False), ("b", True), ("c", True)]
    assert all(nodes[relay].site == entry.site for entry in roster for relay in entry.borders)
    assert node_of(0) not in {relay for entry in roster for relay in entry.borders}


def test_a_site_that_nobody_can_dial_owns_nothing():
    nodes = nodes_of(a=1, b=1) | {node_of(9): record("nat", dialable=False)}
    weights = {entry.site: entry.weight for entry in assign_relays(nodes, node_of(0))}
    assert weights["nat"] == 0
    assert weights["b"] > 0


def test_relays_are_dialable_and_seldom_change():
    nodes = {node_of(number): record("a", dialable=number % 2 == 0) for number in range(12)}
    chosen = relays_of(nodes, "a", 4)
    assert all(nodes[node].addresses for node in chosen)
    for gone in set(nodes) - set(chosen):
        assert relays_of({node: nodes[node] for node in nodes if node != gone}, "a", 4) == chosen


@given(st.integers(0, 40), st.integers(1, 16))
def test_the_relay_count_is_a_power_of_two(members, count):
    chosen = relays_of(nodes_of(a=members), "a", count)
    assert len(chosen) <= min(members, count, MAX_RELAYS if count == MAX_RELAYS else count)
    assert len(chosen) == (1 << (min(members, count).bit_length() - 1) if members else 0)


@pytest.mark.parametrize(("sites", "members"), [(1, 1), (20, 50), (MAX_SITES, 20), (300, 2)])
def test_the_assignment_fits_an_announcement_for_any_fleet(sites, members):
    nodes = {node_of(number): record("x" * 55 + f"{number % sites:05d}") for number in range(sites * members)}
    roster = assign_relays(nodes, node_of(0))
    assert len(roster) <= MAX_SITES
    opening = Publisher().version(1, node=node_of(0), roster=roster).opening
    sign(opening, key_of("publisher 1"))


@pytest.mark.parametrize(
    ("chunks", "others", "far"),
    [(None, 10, 8), (960, 10, 8), (959, 10, 4), (160, 10, 2), (3, 10, 2), (3, 40, 1), (3, 4, 8)],
    ids=str,
)
def test_a_small_patch_for_many_sites_uses_few_relays_per_site(chunks, others, far):
    nodes = nodes_of(a=21, **{f"b{number}": 20 for number in range(others)})
    home, *rest = assign_relays(nodes, node_of(0), chunks)
    assert len(home.borders) == 20, "all of the origin's neighbors"
    assert {len(entry.borders) for entry in rest} == {far}


@pytest.mark.parametrize(
    ("relays", "chunks"),
    [([1], 64), ([2, 3], 140), ([7] + [8] * 7, 1280), ([8] * 16, 1280), ([49] + [8] * 19, 1344), ([16] * 20, 2560)],
    ids=str,
)
def test_the_chunk_count_follows_the_relay_count_up_to_a_limit(relays, chunks):
    assert chunks_for(relays) == chunks


def test_an_unknown_origin_has_no_site_of_its_own():
    roster = assign_relays(nodes_of(a=1), digest(b"stranger"))
    assert [entry.weight > 0 for entry in roster] == [True]


# -- assigning chunks ----------------------------------------------------------------------------------------

rosters = st.lists(st.tuples(st.integers(0, 4), st.integers(1, 9)), min_size=1, max_size=5).map(
    lambda drawn: assign_relays(
        {
            node_of(100 * site + member): record(f"site {site}")
            for site, (_, members) in enumerate(drawn)
            for member in range(members)
        },
        digest(b"seed"),
    )
)


def views(roster, entry):
    """The assignment as each relay of a site sees it."""
    return {relay: Assignment(roster, entry.site, relay) for relay in entry.borders}


@given(rosters, st.integers(0, 10_000), st.data())
def test_each_chunk_has_one_live_relay_at_every_site(roster, ordinal, data):
    for entry in roster:
        seen = views(roster, entry)
        alive = frozenset(data.draw(st.sets(st.sampled_from(entry.borders), min_size=1)))
        ranks = {relay: seen[relay].rank(ordinal, alive) for relay in alive}
        assert sorted(ranks.values()) == list(range(len(alive))), "ranks have no gaps or ties"
        first = next(relay for relay, rank in ranks.items() if rank == 0)
        assert {view.relay(ordinal, alive) for relay, view in seen.items() if relay in alive} == {first}


@given(rosters, st.integers(0, 10_000))
def test_one_site_owns_each_chunk_and_the_others_have_a_rank(roster, ordinal):
    owning = [entry for entry in roster if entry.weight]
    ranks = {entry.site: Assignment(roster, entry.site, b"").site_rank(ordinal) for entry in owning}
    assert sorted(ranks.values()) == list(range(len(owning)))
    owners = {Assignment(roster, entry.site, b"").owner(ordinal) for entry in roster}
    assert len(owners) == 1
    if owning:
        assert ranks[owners.pop()] == 0


def test_a_dead_relays_rank_passes_on_at_once():
    roster = assign_relays(nodes_of(a=1, b=4), node_of(0))
    (entry,) = [entry for entry in roster if entry.site == "b"]
    seen, everyone = views(roster, entry), frozenset(entry.borders)
    for ordinal in range(20):
        order = sorted(entry.borders, key=lambda relay: seen[relay].rank(ordinal, everyone))
        rest = everyone - {order[0]}
        assert [seen[relay].rank(ordinal, rest) for relay in order[1:]] == list(range(len(order) - 1))
        assert seen[order[1]].relay(ordinal, rest) == order[1]


def test_chunks_are_shared_evenly_among_sites_and_relays():
    roster = assign_relays(nodes_of(a=1, b=4, c=4, d=4), node_of(0))
    count = 12 * 16
    by_site = Counter(Assignment(roster, "b", b"").owner(ordinal) for ordinal in range(count))
    assert set(by_site.values()) == {count // 3}
    for entry in roster[1:]:
        seen, everyone = views(roster, entry), frozenset(entry.borders)
        by_relay = Counter(seen[entry.borders[0]].relay(ordinal, everyone) for ordinal in range(count))
        assert set(by_relay.values()) == {count // len(entry.borders)}


def test_every_node_knows_which_relay_takes_a_chunk_from_the_origin():
    roster = assign_relays(nodes_of(a=1, b=4, c=4, d=4), node_of(0))
    for entry in roster[1:]:
        for relay in entry.borders:
            view = Assignment(roster, entry.site, relay)
            for ordinal in range(64):
                takes = view.site_rank(ordinal) == 0 and view.rank(ordinal, frozenset(entry.borders)) == 0
                assert takes == (view.importer(ordinal) == relay)


def test_each_relay_gets_an_equal_share_of_the_chunks_that_its_site_owns():
    """The columns must spread the owned chunks over all relays, and not only the chunks as a whole."""
    roster = assign_relays(nodes_of(a=1, b=4, c=4), node_of(0))
    (entry,) = [entry for entry in roster if entry.site == "b"]
    view, everyone = Assignment(roster, "b", entry.borders[0]), frozenset(entry.borders)
    owned = [ordinal for ordinal in range(64) if view.site_rank(ordinal) == 0]
    shares = Counter(view.relay(ordinal, everyone) for ordinal in owned)
    assert set(shares.values()) == {len(owned) // len(entry.borders)}


def test_all_neighbors_of_the_origin_import_chunks_whatever_their_number():
    home = assign_relays(nodes_of(a=8, b=8), node_of(0))[0]
    assert len(home.borders) == 7


def test_every_relay_of_a_large_origin_site_has_work_from_the_first_chunks_on():
    roster = assign_relays(nodes_of(a=41, b=2, c=2, d=2), node_of(0))
    view, everyone = Assignment(roster, "a", b""), frozenset(roster[0].borders)
    assert {view.relay(ordinal, everyone) for ordinal in range(40)} == everyone


@pytest.mark.parametrize("neighbors", [3, 40])
def test_every_site_knows_which_neighbor_of_the_origin_imports_a_chunk(neighbors):
    home, other, _ = roster = assign_relays(nodes_of(a=1 + neighbors, b=2, c=2), node_of(0))
    at_home, elsewhere = Assignment(roster, "a", b""), Assignment(roster, "b", other.borders[0])
    for ordinal in range(64):
        brings = at_home.relay(ordinal, frozenset(home.borders))
        assert elsewhere.counterpart(ordinal, home.borders[0]) == brings


def test_each_remote_relay_has_its_own_exit_and_the_others_as_fallbacks():
    home, other = roster = assign_relays(nodes_of(a=6, b=8), node_of(0))
    exits = [Assignment(roster, "b", me).exit_relays({"a"}) for me in other.borders]
    assert [each[0] for each in exits] == [home.borders[at % 5] for at in range(8)]
    assert all(set(each) == set(home.borders) for each in exits)
    assert Assignment(roster, "b", digest(b"no border")).exit_relays({"a"}) == ()
    assert Assignment(roster, "b", other.borders[0]).exit_relays({"c"}) == (), "the origin is alone at its site"


@pytest.mark.parametrize("neighbors", [3, 40])
def test_columns_follow_each_other_from_the_first_ordinal_on(neighbors):
    roster = assign_relays(nodes_of(a=1 + neighbors, b=2, c=2), node_of(0))
    for site in "ab":
        assignment = Assignment(roster, site, b"")
        columns = [assignment.column(ordinal) for ordinal in range(assignment.run * assignment.columns)]
        assert [columns.index(column) for column in range(assignment.columns)] == [
            column * assignment.run for column in range(assignment.columns)
        ]


def test_exits_of_a_large_origin_site_get_no_more_chunks_than_other_relays():
    home, other, _ = roster = assign_relays(nodes_of(a=41, b=2, c=2), node_of(0))
    view, everyone = Assignment(roster, "a", b""), frozenset(home.borders)
    brought = Counter(view.relay(ordinal, everyone) for ordinal in range(3 * 40 + 30))
    exits = {Assignment(roster, "b", me).exit_relays({"a"})[0] for me in other.borders}
    assert {brought[node] for node in exits} == {3}
    assert set(brought.values()) == {3, 4}


def test_exits_of_a_large_origin_site_skip_one_round_in_eight():
    home, other, _ = roster = assign_relays(nodes_of(a=41, b=2, c=2), node_of(0))
    view, everyone = Assignment(roster, "a", b""), frozenset(home.borders)
    exits = {Assignment(roster, "b", me).exit_relays({"a"})[0] for me in other.borders}
    assert len(exits) == 2
    period = 8 * 40 - len(exits)
    for first in (0, period):
        brought = Counter(view.relay(ordinal, everyone) for ordinal in range(first, first + period))
        assert brought == {node: 7 if node in exits else 8 for node in home.borders}


def test_a_site_outside_the_assignment_may_ask_anyone():
    assignment = Assignment((RosterSite("a", 16, (node_of(1),)),), "elsewhere", node_of(2))
    assert not assignment.takes_part
    assert not assignment.is_relay
    assert assignment.site_rank(7) == 0


def test_the_origins_site_ranks_last_for_chunks_that_others_own():
    roster = assign_relays(nodes_of(a=2, b=1, c=1), node_of(0))
    assert Assignment(roster, "a", node_of(1)).site_rank(0) == 2
    assert not Assignment(roster, "a", node_of(1)).owns_any("a")
    assert Assignment(roster, "a", node_of(1)).owns_any("b")


def test_the_assignment_survives_encoding():
    roster = assign_relays(nodes_of(a=1, b=5, c=2), node_of(0))
    again = msgspec.msgpack.decode(msgspec.msgpack.encode(roster), type=tuple[RosterSite, ...])
    before, after = Assignment(roster, "b", b""), Assignment(again, "b", b"")
    assert [after.owner(ordinal) for ordinal in range(9)] == [before.owner(ordinal) for ordinal in range(9)]
