"""Each chunk leaves the origin's site once, whichever node there is asked for it."""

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
    """The cross-site uploads as seen by an origin or one of its relays. Four peers are remote and two are neighbors."""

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
        """Request a chunk. Returns the node that the peer is redirected to, or None if it is served."""
        taker = self.egress.earlier_recipient(self.peers[number], name_of(ordinal), now_s)
        if taker is None:
            self.egress.note_upload(self.peers[number], name_of(ordinal), now_s)
        return taker

    def tell(self, to, ordinal=0, now_s=0.0, neighbor=4):
        self.egress.crossing_received(self.peers[neighbor], Crossing(ATTEMPT, ordinal, self.node(to)), now_s)


@pytest.fixture
def harness():
    return Harness()


def test_a_chunk_leaves_once_and_later_requesters_are_redirected(harness):
    assert harness.ask(0) is None
    assert harness.ask(1, now_s=CROSSING_S - 0.1) == harness.node(0)
    assert harness.ask(1, now_s=CROSSING_S) is None


def test_uploads_within_the_site_do_not_count(harness):
    assert [harness.ask(number) for number in (4, 5, 0)] == [None, None, None]


def test_an_upload_to_an_unassigned_site_redirects_only_other_such_sites(harness):
    assert harness.ask(6) is None
    assert harness.sent == [], "the neighbors are not notified"
    assert harness.ask(7) == harness.node(6)
    assert harness.ask(0) is None
    assert harness.ask(1) == harness.ask(7) == harness.node(0)


def test_only_neighbors_are_notified(harness):
    harness.ask(0, ordinal=7)
    assert harness.sent == [Send(number, Crossing(ATTEMPT, 7, harness.node(0))) for number in NEIGHBORS]


def test_other_sites_serve_a_chunk_to_anyone():
    harness = Harness(home=False)
    assert [harness.ask(number) for number in FAR] == [None] * 4
    assert harness.sent == []


def test_a_chunk_that_a_neighbor_sends_out_is_not_sent_from_here_too(harness):
    harness.tell(to=0)
    assert harness.ask(1, now_s=0.1) == harness.node(0)
    assert harness.ask(0, now_s=0.1) is None, "the first copy may have been lost"


def test_a_lying_neighbor_delays_each_chunk_once(harness):
    for at in range(10):
        harness.tell(to=0, now_s=at * LEAVING_S / 10)
    assert harness.ask(1, now_s=LEAVING_S - 0.1) == harness.node(0)
    assert harness.ask(1, now_s=LEAVING_S) is None


@pytest.mark.parametrize("ordinal", [200, 2**32 - 1])
def test_notices_about_unknown_chunks_are_ignored(harness, ordinal):
    harness.tell(to=0, ordinal=ordinal)
    assert harness.patch.crossed == 0


def test_notices_from_remote_or_penalized_peers_are_ignored(harness):
    harness.tell(to=0, neighbor=2)
    harness.peers[4].strike(0.0)
    harness.tell(to=0, neighbor=4)
    assert harness.ask(1) is None


def test_a_large_chunks_redirect_lasts_through_slow_start_on_a_long_path(harness):
    harness.size = 4_000_000
    harness.peers[0].path.measured_rtt(0.25)
    slow_start_s = harness.peers[0].path.slow_start_s(harness.size)
    assert 8 * 0.25 < slow_start_s < 10 * 0.25
    harness.ask(0)
    assert harness.ask(1, now_s=SLOW_STARTS * slow_start_s - 0.1) == harness.node(0)
    assert harness.ask(1, now_s=SLOW_STARTS * slow_start_s) is None


def test_a_chunk_still_queued_for_a_slow_host_is_not_sent_again_for_a_while(harness):
    harness.ask(0)
    harness.leaving.add(harness.node(0))
    harness.egress.tick(LEAVING_S - 0.1)
    assert harness.ask(1, now_s=LEAVING_S - 0.1) == harness.node(0)
    assert harness.ask(1, now_s=LEAVING_S) is None


def test_repeated_requests_do_not_keep_a_chunk_from_others(harness):
    for at in range(4):
        assert harness.ask(0, now_s=at * CROSSING_S / 4) is None
    assert harness.ask(1, now_s=CROSSING_S) is None


@pytest.fixture
def paced(harness):
    """At 20 s, the first node has taken one chunk per second, and the others more."""
    for number, gap_s in ((0, 1.0), (1, 0.9 / FASTER), (2, 1.1 / FASTER)):
        for at in range(20):
            harness.ask(number, ordinal=100 + 20 * number + at, now_s=20 - gap_s * (20 - at))
    assert harness.ask(0, now_s=20.0) is None
    return harness


def test_a_chunk_on_its_way_to_a_slow_node_is_sent_to_a_much_faster_one_at_once(paced):
    assert paced.ask(2, now_s=20.1) == paced.node(0)
    assert paced.ask(3, now_s=20.1) == paced.node(0), "that node has no known pace"
    assert paced.ask(1, now_s=20.1) is None
    assert paced.ask(2, now_s=20.2) == paced.node(1)


def test_repeated_requests_for_one_chunk_do_not_raise_a_nodes_pace(paced):
    for at in range(50):
        paced.ask(2, ordinal=99, now_s=20.0 + at / 500)
    assert paced.ask(2, now_s=20.1) == paced.node(0)


@pytest.mark.extended
def test_duplicates_for_faster_nodes_are_limited(paced):
    paced.leaving.add(paced.node(0))
    for ordinal in range(1, 6):
        paced.ask(0, ordinal=ordinal, now_s=20.0 + ordinal)
    again = [paced.ask(1, ordinal=ordinal, now_s=25.1) for ordinal in range(1, 6)].count(None)
    assert again == math.ceil(AGAIN_SHARE * 66) < 5


def test_duplicates_sent_by_neighbors_count_towards_the_limit(paced):
    for ordinal in range(10, 16):
        paced.tell(to=0, ordinal=ordinal, now_s=20.0)
        paced.tell(to=1, ordinal=ordinal, now_s=20.1, neighbor=5)
    assert paced.ask(1, now_s=20.2) == paced.node(0)
