"""Telling: in a large site few are told of a chunk at once, and all hear of it."""

from collections import Counter
from types import SimpleNamespace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from patchswarm.protocol.gossip.topology import SMALL_SITE, wanted_links
from patchswarm.protocol.ids import digest
from patchswarm.protocol.scheduler.picker import Plans
from patchswarm.protocol.scheduler.relay_assignment import build_roster
from patchswarm.protocol.swarm.have_fanout import HaveFanout, children_of
from patchswarm.protocol.swarm.peer import PeerState
from patchswarm.protocol.wire.manifest import NodeRecord

SEED = digest(b"seed")
CHUNKS = 64


@given(st.integers(2, 600))
def test_every_place_of_a_ring_has_one_parent(size):
    parents = Counter(child for place in range(size) for child in children_of(place, size))
    assert parents == Counter(range(1, size))


class Site:
    """Site "a" of a fleet whose head is elsewhere: the `HaveFanout` and the plan of each of its members."""

    def __init__(self, members, *, home="home", behind_nat=0):
        self.members = [digest(b"%d" % number) for number in range(members)]
        sites = {SEED: home, digest(b"elsewhere"): "b"} | dict.fromkeys(self.members, "a")
        self.nodes = {
            node: NodeRecord(bytes(32), bytes(16), 1, site, ("host:1",), (), b"") for node, site in sites.items()
        }
        for node in self.members[:behind_nat]:
            self.nodes[node] = NodeRecord(bytes(32), bytes(16), 1, "a", (), (), b"")
        opening = SimpleNamespace(parts=(SimpleNamespace(node=SEED),), roster=build_roster(self.nodes, SEED))
        self.series = SimpleNamespace(
            attempt=bytes(16), opening=opening, transition=None, named=(1 << CHUNKS) - 1, named_meta=0
        )
        gossip = SimpleNamespace(
            nodes=self.nodes,
            running=lambda: self.nodes,
            moves=1,
            sites_of=lambda _: frozenset({home}),
            publishers=lambda: frozenset({SEED}),
        )
        self.links = {
            number: PeerState(number, bytes(32), node, True, 0.0, 0.0) for number, node in enumerate(self.nodes)
        }
        for link in self.links.values():
            link.record = self.nodes[link.node]
            link.path.measured_rtt(0.01)
        self.telling, self.plans = {}, {}
        for node in self.members:
            plans = Plans(gossip, self.links, node, lambda: "a")
            self.plans[node] = plans.of(self.series, plans.alive(), 0.0)[0]
            self.telling[node] = HaveFanout(gossip, plans, node)

    def tells_few(self):
        return {self.telling[node].tells_few(self.series, "a") for node in self.members}

    def told_by(self, node, ordinal):
        assert self.telling[node].tells_few(self.series, "a")
        told = self.telling[node].told(self.series, 1 << ordinal)
        return {mate for mate, ordinals in told.items() if ordinals} - {node}

    def spread(self, ordinal, start, silent=frozenset()):
        """Who hears of a chunk that `start` brings in, and all words that it takes: (who, whom)."""
        self.plans[start].came(ordinal, 0.1, 1.0)
        heard, queue, words = {start}, [start], []
        while queue:
            node = queue.pop()
            for mate in self.told_by(node, ordinal) - silent:
                words.append((node, mate))
                if mate not in heard:
                    heard.add(mate)
                    queue.append(mate)
        return heard, words


@pytest.fixture
def large():
    return Site(60)


@pytest.mark.parametrize("ordinal", range(8))
@pytest.mark.parametrize("bringer", [0, 1])
def test_a_chunk_gets_to_everyone_over_links_that_there_are(large, ordinal, bringer):
    heard, words = large.spread(ordinal, large.plans[large.members[0]].dealing.borders[bringer])
    assert heard == set(large.members)
    assert len(words) < 1.5 * len(large.members)
    wanted = {node: wanted_links(large.nodes, node, {SEED}) for node in large.members}
    assert all(mate in wanted[node] or node in wanted[mate] for node, mate in words)


def test_no_member_passes_on_much_more_than_the_others(large):
    start = large.plans[large.members[0]].dealing.borders[0]
    asked = Counter(node for ordinal in range(CHUNKS) for node, _ in large.spread(ordinal, start)[1] if node != start)
    assert max(asked.values()) < 4 * CHUNKS


def test_who_brings_a_chunk_in_stands_in_for_a_root_that_is_gone(large):
    start, root = large.plans[large.members[0]].dealing.borders[:2]
    ordinal = next(each for each in range(8) if len(large.told_by(root, each)) > len(large.told_by(start, each)) + 5)
    number = next(number for number, link in large.links.items() if link.node == root)
    del large.links[number]
    heard, _ = large.spread(ordinal, start, silent={root})
    assert heard == set(large.members) - {root}


@pytest.mark.parametrize(
    "site",
    [
        pytest.param(lambda: Site(SMALL_SITE), id="small"),
        pytest.param(lambda: Site(SMALL_SITE + 1, home="a"), id="with the seed"),
        pytest.param(lambda: Site(SMALL_SITE + 1, behind_nat=2), id="with members behind NAT"),
    ],
)
def test_all_are_told_of_all_at_once_in_a_site_that_is(site):
    assert site().tells_few() == {False}


def test_few_are_in_any_other():
    assert Site(SMALL_SITE + 1).tells_few() == {True}
