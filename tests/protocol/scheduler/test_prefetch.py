"""Prefetching: one request per chunk, at the peer that will deliver it first."""

from types import SimpleNamespace

import pytest
from support.protocol.plans import NODES, node_of

from patchswarm.protocol.scheduler.prefetch import Prefetcher
from patchswarm.protocol.swarm.effects import Send
from patchswarm.protocol.swarm.patch_state import ChunkSet
from patchswarm.protocol.swarm.peer import PeerState
from patchswarm.protocol.wire.messages import Cancel, Request

SIZE, CHUNK = 500_000, b"chunk"


class Harness:
    """A node that has prefetched a chunk from a relay of site a. It also knows that relay's neighbor and site b."""

    def __init__(self):
        self.sent = []
        self.to_come, self.exit = 1, b""
        self.asked, self.neighbor, self.other = (
            PeerState(number, bytes(32), node, True, 0.0, 0.0, NODES[node])
            for number, node in enumerate((node_of("a", 0), node_of("a", 1), node_of("b", 0)))
        )
        for peer in (self.asked, self.neighbor, self.other):
            peer.path.measured_rtt(0.1)
            peer.path.goodput = 1e6
        self.patch = SimpleNamespace(
            attempt=bytes(16),
            awaited=0,
            asked=ChunkSet(),
            missing_data=lambda: self.to_come,
            entry=lambda at: (CHUNK + bytes(at), SIZE),
        )
        self.plan = plan = SimpleNamespace(
            prefetchable=lambda node: self.to_come if node == self.asked.node else 0,
            origin=SimpleNamespace(is_exit=lambda node: node == self.exit, is_local=False),
        )
        plans = SimpleNamespace(get=lambda _: (plan, plan))
        self.prefetcher = Prefetcher(SimpleNamespace(patches={}), plans, self.sent.append)
        self.prefetcher.prefetch(self.asked, self.patch, 0.0, lambda: False)
        assert self.done() == [Send(0, Request(0, CHUNK))]

    def done(self):
        done = self.sent[:]
        self.sent.clear()
        return done


@pytest.fixture
def harness():
    return Harness()


def test_a_prefetch_is_in_flight_once_the_peers_site_has_the_chunk(harness):
    harness.prefetcher.promote(harness.patch, 1, harness.neighbor, 0.5)
    assert harness.done() == []
    assert 0 in harness.patch.asked
    assert [*harness.asked.requests] == [0]


def test_a_prefetch_is_cancelled_when_a_faster_site_has_the_chunk(harness):
    harness.asked.path.rate = 1e5
    harness.prefetcher.promote(harness.patch, 1, harness.other, 0.5)
    assert harness.done() == [Send(0, Cancel(0))]
    assert 0 not in harness.patch.asked, "the faster site is asked next"
    assert not harness.patch.awaited


def test_a_prefetch_is_kept_when_a_slower_site_has_the_chunk(harness):
    harness.other.path.rate = 1e5
    harness.prefetcher.promote(harness.patch, 1, harness.other, 0.5)
    assert harness.done() == []
    assert 0 in harness.patch.asked


def test_at_the_origins_site_a_prefetch_is_cancelled_when_another_neighbor_has_the_chunk(harness):
    harness.plan.origin.is_local = True
    harness.prefetcher.promote(harness.patch, 1, harness.neighbor, 0.5)
    assert harness.done() == [Send(0, Cancel(0))], "the chunk was taken over from that relay"
    assert 0 not in harness.patch.asked, "the holder is asked next"


def test_at_the_origins_site_a_prefetch_is_in_flight_once_its_peer_has_the_chunk(harness):
    harness.plan.origin.is_local = True
    harness.prefetcher.promote(harness.patch, 1, harness.asked, 0.5)
    assert harness.done() == []
    assert 0 in harness.patch.asked


@pytest.mark.parametrize("is_exit", [False, True])
def test_two_windows_are_prefetched_from_a_relay_and_one_from_an_exit(harness, is_exit):
    harness.exit = harness.asked.node if is_exit else b""
    harness.asked.path.goodput = 1e7  # the window is 2 MB, including the existing request
    harness.to_come = 2**20 - 1
    harness.prefetcher.prefetch(harness.asked, harness.patch, 0.0, lambda: False)
    assert harness.asked.prefetch_bytes == (1 if is_exit else 2) * 2_000_000
    assert not harness.prefetcher.can_prefetch(harness.asked, harness.patch)
