"""Crossing: each chunk leaves the seed's site once, whoever there is asked for it."""

import math
from types import SimpleNamespace

import pytest

from patchswarm.protocol.ids import digest
from patchswarm.protocol.swarm.effects import Send
from patchswarm.protocol.swarm.egress_dedup import AGAIN_SHARE, CROSSING_S, FASTER, LEAVING_S, SLOW_STARTS, EgressDedup
from patchswarm.protocol.swarm.peer import PeerState
from patchswarm.protocol.wire.manifest import NodeRecord
from patchswarm.protocol.wire.messages import Crossing

ATTEMPT = bytes(16)
FAR, NEIGHBORS, NEW = range(4), (4, 5), (6, 7)


def name_of(ordinal):
    return digest(b"chunk %d" % ordinal)


class Harness:
    """What crosses, as a node beside the seed knows it, or the seed; four peers are elsewhere, two are mates."""

    def __init__(self, *, home=True):
        self.sent, self.leaving, self.size = [], set(), 500_000
        self.peers = {}
        for number in (*FAR, *NEIGHBORS, *NEW):
            site = "home" if number in NEIGHBORS else "new" if number in NEW else "far"
            record = NodeRecord(bytes(32), bytes(16), 1, site, (), (), b"")
            self.peers[number] = PeerState(number, bytes(32), digest(b"%d" % number), True, 0.0, 0.0, record)
        self.patch = SimpleNamespace(
            attempt=ATTEMPT, crossed=0, chunks=range(200), entry=lambda ordinal: (name_of(ordinal), self.size)
        )
        exits = frozenset(self.peers[number].node for number in NEIGHBORS) if home else frozenset()
        inventory = SimpleNamespace(
            patches={ATTEMPT: self.patch},
            places=lambda name: [(self.patch, at) for at in range(200) if name_of(at) == name],
            egress_nodes=lambda *_: exits,
            is_assigned_to=lambda _, site: site != "new",
        )
        leaves = lambda node, _: node in self.leaving  # noqa: E731
        self.egress = EgressDedup(inventory, self.peers, self.sent.append, lambda: "home", leaves)

    def node(self, number):
        return self.peers[number].node

    def ask(self, number, ordinal=0, now_s=0.0):
        """Who gets the chunk instead; None when this one does."""
        taker = self.egress.earlier_recipient(self.peers[number], name_of(ordinal), now_s)
        if taker is None:
            self.egress.note_upload(self.peers[number], name_of(ordinal), now_s)
        return taker

    def tell(self, to, ordinal=0, now_s=0.0, neighbor=4):
        self.egress.crossing_received(self.peers[neighbor], Crossing(ATTEMPT, ordinal, self.node(to)), now_s)


@pytest.fixture
def harness():
    return Harness()


def test_a_chunk_is_sent_across_once_and_others_are_told_to_whom(harness):
    assert harness.ask(0) is None
    assert harness.ask(1, now_s=CROSSING_S - 0.1) == harness.node(0)
    assert harness.ask(1, now_s=CROSSING_S) is None


def test_what_stays_in_the_site_does_not_count(harness):
    assert [harness.ask(number) for number in (4, 5, 0)] == [None, None, None]


def test_nobody_but_another_newcomer_waits_for_what_goes_to_one(harness):
    assert harness.ask(6) is None
    assert harness.sent == [], "the mates need not know"
    assert harness.ask(7) == harness.node(6)
    assert harness.ask(0) is None
    assert harness.ask(1) == harness.ask(7) == harness.node(0)


def test_the_mates_are_told_and_nobody_else(harness):
    harness.ask(0, ordinal=7)
    assert harness.sent == [Send(number, Crossing(ATTEMPT, 7, harness.node(0))) for number in NEIGHBORS]


def test_at_other_sites_a_chunk_goes_to_whoever_asks():
    harness = Harness(home=False)
    assert [harness.ask(number) for number in FAR] == [None] * 4
    assert harness.sent == []


def test_what_a_mate_sends_across_is_not_sent_from_here_too(harness):
    harness.tell(to=0)
    assert harness.ask(1, now_s=0.1) == harness.node(0)
    assert harness.ask(0, now_s=0.1) is None, "it may have lost its way there"


def test_a_mate_that_lies_delays_each_chunk_once(harness):
    for at in range(10):
        harness.tell(to=0, now_s=at * LEAVING_S / 10)
    assert harness.ask(1, now_s=LEAVING_S - 0.1) == harness.node(0)
    assert harness.ask(1, now_s=LEAVING_S) is None


@pytest.mark.parametrize("ordinal", [200, 2**32 - 1])
def test_nothing_is_kept_of_chunks_that_do_not_exist(harness, ordinal):
    harness.tell(to=0, ordinal=ordinal)
    assert harness.patch.crossed == 0


def test_who_is_at_another_site_or_benched_is_not_heard(harness):
    harness.tell(to=0, neighbor=2)
    harness.peers[4].strike(0.0)
    harness.tell(to=0, neighbor=4)
    assert harness.ask(1) is None


def test_a_large_chunk_has_as_long_to_cross_as_slow_start_takes_on_a_long_path(harness):
    harness.size = 4_000_000
    harness.peers[0].path.measured_rtt(0.25)
    slow_start_s = harness.peers[0].path.slow_start_s(harness.size)
    assert 8 * 0.25 < slow_start_s < 10 * 0.25
    harness.ask(0)
    assert harness.ask(1, now_s=SLOW_STARTS * slow_start_s - 0.1) == harness.node(0)
    assert harness.ask(1, now_s=SLOW_STARTS * slow_start_s) is None


def test_a_chunk_that_is_still_leaving_on_a_slow_link_is_not_sent_a_second_time_for_a_while(harness):
    harness.ask(0)
    harness.leaving.add(harness.node(0))
    harness.egress.tick(LEAVING_S - 0.1)
    assert harness.ask(1, now_s=LEAVING_S - 0.1) == harness.node(0)
    assert harness.ask(1, now_s=LEAVING_S) is None


def test_who_asks_again_and_again_does_not_keep_a_chunk_from_the_others(harness):
    for at in range(4):
        assert harness.ask(0, now_s=at * CROSSING_S / 4) is None
    assert harness.ask(1, now_s=CROSSING_S) is None


@pytest.fixture
def paced(harness):
    """The first node has taken a chunk each second, others took chunks more often; it is 20 s."""
    for number, gap_s in ((0, 1.0), (1, 0.9 / FASTER), (2, 1.1 / FASTER)):
        for at in range(20):
            harness.ask(number, ordinal=100 + 20 * number + at, now_s=20 - gap_s * (20 - at))
    assert harness.ask(0, now_s=20.0) is None
    return harness


def test_a_chunk_on_its_way_to_a_slow_node_is_sent_to_a_much_faster_one_at_once(paced):
    assert paced.ask(2, now_s=20.1) == paced.node(0)
    assert paced.ask(3, now_s=20.1) == paced.node(0), "nothing is known of that one"
    assert paced.ask(1, now_s=20.1) is None
    assert paced.ask(2, now_s=20.2) == paced.node(1)


def test_who_asks_for_one_chunk_again_and_again_is_no_faster_for_it(paced):
    for at in range(50):
        paced.ask(2, ordinal=99, now_s=20.0 + at / 500)
    assert paced.ask(2, now_s=20.1) == paced.node(0)


def test_few_chunks_are_sent_again_because_somebody_is_faster(paced):
    paced.leaving.add(paced.node(0))
    for ordinal in range(1, 6):
        paced.ask(0, ordinal=ordinal, now_s=20.0 + ordinal)
    again = [paced.ask(1, ordinal=ordinal, now_s=25.1) for ordinal in range(1, 6)].count(None)
    assert again == math.ceil(AGAIN_SHARE * 66) < 5


def test_what_mates_send_again_counts_too(paced):
    for ordinal in range(10, 16):
        paced.tell(to=0, ordinal=ordinal, now_s=20.0)
        paced.tell(to=1, ordinal=ordinal, now_s=20.1, neighbor=5)
    assert paced.ask(1, now_s=20.2) == paced.node(0)
