"""Topology: everyone reaches everyone, and nobody holds more links than it must."""

import random

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from msgspec.structs import replace
from support.examples import examples
from support.protocol.versions import key_of, node_record, raw

from patchswarm.protocol.gossip.carriers import streams_to_carry
from patchswarm.protocol.gossip.state import Gossip
from patchswarm.protocol.gossip.topology import FAR_LINKS, FULL_MESH, Topology, wanted_links
from patchswarm.protocol.ids import digest
from patchswarm.protocol.scheduler.relay_assignment import (
    LARGE_SITE_RELAYS,
    MAX_RELAYS,
    MAX_SITES,
    ORIGIN_SITE_RELAYS,
    assign_relays,
    max_relays,
    relays_of,
)
from patchswarm.protocol.wire.manifest import Head, NodeRecord
from patchswarm.protocol.wire.messages import ObjectKind


def fleet(sizes):
    """Nodes by id, in sites of these sizes; one in five cannot be dialled."""
    made = {}
    for site, size in enumerate(sizes):
        for member in range(size):
            addresses = () if member % 5 == 4 else ("host:1",)
            made[digest(b"%d %d" % (site, member))] = NodeRecord(
                bytes(32), bytes(16), 1, f"site {site}", addresses, (), b""
            )
    return made


def links_of(nodes, publishers=frozenset()):
    """Who is linked to whom: a link exists when either end wants it."""
    wanted = {me: wanted_links(nodes, me, publishers) for me in nodes}
    linked = {me: set(theirs) for me, theirs in wanted.items()}
    for me, theirs in wanted.items():
        for other in theirs:
            linked[other].add(me)
    return wanted, linked


def reachable(linked, start, without=frozenset()):
    seen, queue = {start}, [start]
    while queue:
        for other in linked[queue.pop()] - seen - without:
            seen.add(other)
            queue.append(other)
    return seen


fleets = st.one_of(
    st.lists(st.integers(1, 60), min_size=1, max_size=6),
    st.lists(st.integers(1, 3), min_size=20, max_size=60),
    st.just([400]),
).map(fleet)


@pytest.mark.extended
@settings(max_examples=examples(20))
@given(fleets)
def test_everyone_can_reach_everyone_and_nobody_wants_itself(nodes):
    wanted, linked = links_of(nodes)
    assert reachable(linked, next(iter(nodes))) == set(nodes)
    assert not any(me in theirs for me, theirs in wanted.items())


@pytest.mark.extended
@settings(max_examples=examples(10))
@given(fleets, st.integers(0, 2**32))
def test_the_rest_stays_connected_when_one_in_ten_vanishes(nodes, seed):
    _, linked = links_of(nodes)
    gone = set(random.Random(seed).sample(sorted(nodes), len(nodes) // 10))
    rest = set(nodes) - gone
    assert reachable(linked, next(iter(rest)), gone) == rest


@pytest.mark.parametrize("sizes", [[10], [40], [20, 20, 8]])
def test_a_small_fleet_is_a_full_mesh(sizes):
    nodes = fleet(sizes)
    wanted, _ = links_of(nodes)
    assert all(theirs == set(nodes) - {me} for me, theirs in wanted.items())


@pytest.mark.extended
@pytest.mark.parametrize("sizes", [[50] * 20, [500, 100], [1] * 200, [1000]])
def test_in_a_large_fleet_a_node_wants_few_links(sizes):
    nodes = fleet(sizes)
    for site in {record.site for record in nodes.values()}:
        members = [node for node, record in nodes.items() if record.site == site]
        count = max_relays(len(sizes), len(members))
        borders = set(relays_of(nodes, site, count))
        inside = len(members) if len(members) <= FULL_MESH // 2 else count + 2 * len(members).bit_length()
        for me in members[:20]:
            degree = len(wanted_links(nodes, me, frozenset()))
            assert degree <= inside + 2 * FAR_LINKS + (LARGE_SITE_RELAYS * len(sizes) if me in borders else 0)


@pytest.mark.extended
def test_nobody_has_a_link_to_each_of_a_thousand_sites():
    nodes = fleet([1] * 1000)
    publishers = frozenset(sorted(nodes)[:1])
    _, linked = links_of(nodes, publishers)
    assert max(map(len, linked.values())) < 3 * MAX_SITES
    assert reachable(linked, next(iter(nodes))) == set(nodes)


def test_what_two_borders_deal_to_each_other_both_of_them_want():
    nodes = fleet([60, 30, 7, 3, 1])
    wanted, _ = links_of(nodes)
    borders = {node for site in range(5) for node in relays_of(nodes, f"site {site}", MAX_RELAYS)}
    for me in borders:
        for other in wanted[me] & borders:
            assert me in wanted[other]


@pytest.mark.extended
def test_in_a_large_site_everyone_is_a_few_steps_from_everyone():
    nodes = fleet([300])
    wanted, _ = links_of(nodes)
    borders = set(relays_of(nodes, "site 0", LARGE_SITE_RELAYS))
    rest = set(nodes) - borders  # they are linked to all
    reached = {min(rest)}
    for _ in range(4):
        reached |= {other for node in reached for other in wanted[node]} & rest
    assert reached == rest


@pytest.mark.extended
def test_ring_neighbours_want_each_other():
    nodes = fleet([300])
    borders = set(relays_of(nodes, "site 0", LARGE_SITE_RELAYS))
    wanted, _ = links_of(nodes)
    for me in set(nodes) - borders:
        for other in wanted[me] - borders:
            assert me in wanted[other]


def test_borders_want_the_publishers_and_others_do_not():
    nodes = fleet([60, 60])
    publisher = next(node for node in nodes if nodes[node].site == "site 0")
    wanted, _ = links_of(nodes, frozenset({publisher}))
    borders = set(relays_of(nodes, "site 1", MAX_RELAYS))
    assert all(publisher in wanted[border] for border in borders)
    members = [node for node in nodes if nodes[node].site == "site 1" and node not in borders]
    assert sum(publisher in wanted[node] for node in members) <= 2 * FAR_LINKS


@pytest.mark.parametrize("turn", range(12))
def test_all_that_a_roster_names_have_a_link_to_its_seed_and_its_mates_one_to_them(turn):
    nodes = fleet([60, 60])
    seed = [node for node in nodes if nodes[node].site == "site 0"][turn]
    wanted, _ = links_of(nodes, frozenset({seed}))
    for entry in assign_relays(nodes, seed):
        assert all(seed in wanted[border] for border in entry.borders)
        if entry.site == "site 0":
            assert len(entry.borders) == ORIGIN_SITE_RELAYS
            mates = {node for node in nodes if nodes[node].site == "site 0"} - {seed}
            assert all(set(entry.borders) <= wanted[mate] | {mate} for mate in mates)


@pytest.mark.parametrize("streams", [4, 20])
def test_the_followers_of_a_stream_reach_each_other_without_other_nodes(streams):
    gossip, chance = Gossip(bytes(32)), random.Random(1)
    gossip.streams = dict.fromkeys(map(str, range(streams)))
    for node, record in fleet([50] * 6).items():
        gossip.nodes[node] = replace(record, follow=(str(chance.randrange(streams)),))
    linked = {node: set() for node, record in gossip.nodes.items() if record.follow == ("0",)}
    for me, mine in linked.items():
        for other in Topology(gossip, me).wanted() & linked.keys():
            if gossip.nodes[other].addresses:
                mine.add(other)
                linked[other].add(me)
    assert reachable(linked, min(linked)) == set(linked)


def test_hosts_that_serve_reach_each_other_directly_only_while_joiners_outnumber_them():
    gossip = Gossip(bytes(32))
    gossip.streams, gossip.nodes = {"s": None}, fleet([100])
    nodes = list(gossip.nodes)
    topologies = {node: Topology(gossip, node) for node in nodes[:10]}
    usual = {node: set(each.wanted()) for node, each in topologies.items()}

    def serve(count, now_s):
        for node in nodes[:count]:
            gossip.nodes[node] = replace(gossip.nodes[node], heads=(Head("s", 1, 1, bytes(32)),))
        for each in topologies.values():
            each.survey(now_s)
        return {node: each.wanted() for node, each in topologies.items()}

    linked = {node: usual[node] | topologies.keys() - {node} for node in topologies}
    assert serve(10, 0) == linked
    assert serve(40, 29) == linked, "the hosts that finish do not shift the links at once"
    assert serve(51, 30) == usual


def test_trainer_nodes_do_not_count_as_joiners():
    gossip = Gossip(bytes(32))
    gossip.streams, gossip.nodes = {"s": None}, fleet([100])
    for number, (node, record) in enumerate(gossip.nodes.items()):
        has = {"heads": (Head("s", 1, 1, bytes(32)),)} if number < 10 else {"seeding": ("s",)}
        gossip.nodes[node] = replace(record, **has)
    topology = Topology(gossip, next(iter(gossip.nodes)))
    usual = set(topology.wanted())
    topology.survey(0)
    assert topology.wanted() == usual


def test_every_site_and_every_lonely_host_dials_a_router_even_while_it_is_stopped():
    gossip, router = Gossip(bytes(32)), digest(b"router")
    hosts = fleet([40, 40])
    gossip.nodes = hosts | {router: replace(hosts[digest(b"0 0")], site="routers", follow=(), stopped=True)}
    topologies = {node: Topology(gossip, node) for node, record in hosts.items() if record.addresses}
    linked = [node for node, each in topologies.items() if router in each.wanted()]
    assert {hosts[node].site for node in linked} == {"site 0", "site 1"}
    assert len(linked) < len(topologies)
    assert all(router in each.wanted(is_lonely=True) for each in topologies.values())


def test_one_neighbor_carries_a_stream_for_an_earlier_release_that_cannot_be_dialed():
    nodes = {node: replace(record, follow=("new",), revision=3) for node, record in fleet([30, 30]).items()}
    old = min(nodes)
    nodes[old] = replace(nodes[old], follow=("*",), addresses=())
    neighbors = sorted(node for node in wanted_links(nodes, old, set()) if nodes[node].addresses)

    def carried(*offline):
        online = set(neighbors) - set(offline)
        found = {me: streams_to_carry(nodes, me, set(), [old], online, ["new", "old"]) for me in online}
        return {me: streams for me, streams in found.items() if streams}

    assert carried() == {}
    nodes[old] = replace(nodes[old], revision=2)
    assert carried() == {neighbors[0]: {"old"}}
    assert carried(neighbors[0]) == {neighbors[1]: {"old"}}
    for node, expected in (neighbors[0], {neighbors[0]: {"old"}}), (neighbors[-1], {}):
        nodes[node] = replace(nodes[node], follow=("new", "old"))
        assert carried() == expected


def test_a_member_that_connects_to_every_host_makes_only_one_carry_a_stream():
    nodes = {node: replace(record, follow=("new",), revision=3) for node, record in fleet([30, 30]).items()}
    for liar in sorted(nodes)[-8:]:
        told = nodes | {liar: replace(nodes[liar], follow=("*",), addresses=(), revision=2)}
        hosts = {node for node, record in told.items() if record.addresses}
        carriers = {me for me in hosts if streams_to_carry(told, me, set(), [liar], hosts, ["old"])}
        assert carriers == {min(wanted_links(told, liar, set()) & hosts)}


def test_a_node_that_nobody_heard_of_yet_wants_everyone():
    nodes = fleet([60])
    assert wanted_links(nodes, digest(b"new"), frozenset()) == set(nodes)


def test_the_links_follow_nodes_that_come_and_move():
    ca, gossip = key_of("ca"), Gossip(raw(key_of("ca")))
    me = digest(raw(key_of("me")))
    topology = Topology(gossip, me)
    assert topology.wanted() == set()
    for serial, site in ((1, "a"), (2, "b")):
        gossip.learn(ObjectKind.NODE, node_record(ca, key_of("other"), serial=serial, site=site))
        assert topology.wanted() == {digest(raw(key_of("other")))}
