"""Claims received from neighbors and from thieves at other sites."""

from types import SimpleNamespace

import pytest
from support.protocol.relay import ALL, ATTEMPT, Harness

from patchswarm.protocol.bitmap import bits_of, iterate
from patchswarm.protocol.errors import MessageError
from patchswarm.protocol.scheduler.failover import Failover
from patchswarm.protocol.scheduler.plans import DownloadPlan
from patchswarm.protocol.wire.messages import RELEASED, Cancel, Claim


class Relay(Harness):
    """A relay that receives claims. `refused` lists the chunks whose requesters were redirected, and to whom."""

    def __init__(self):
        super().__init__()
        self.refused = []
        plans = SimpleNamespace(get=lambda _: (self.plan, DownloadPlan(None)))
        uploader = SimpleNamespace(refused=lambda name, holders: self.refused.append((int(name), holders)))
        inventory = SimpleNamespace(patches={ATTEMPT: self.patch})
        self.stepping = Failover(
            inventory, self.peers, plans, uploader, self.requester, self.rebalancer, self.sent.append, lambda: "a"
        )

    def hear(self, peer, ordinals, rank=0):
        """Deliver a peer's claim, and return whether it made new requests possible."""
        ranges = tuple((ordinal, ordinal) for ordinal in iterate(ordinals))
        return self.stepping.claim_received(peer, Claim(ATTEMPT, rank, ranges), 1.0)

    def said(self, kind):
        """Return the (connection, message) pairs of one kind sent since the last call."""
        advertised = [(effect.link, effect.message) for effect in self.sent if isinstance(effect.message, kind)]
        self.sent.clear()
        return advertised

    def of_site(self, site):
        """Return a peer at a site."""
        return next(peer for peer in self.peers.values() if peer.site == site)


@pytest.fixture
def relay():
    return Relay()


def test_a_remote_claim_redirects_the_chunk_and_its_waiting_requests(relay):
    thief = relay.of_site("b")
    own = relay.plan.mine & relay.plan.owned
    *stolen, asked = list(iterate(own))[:4]
    relay.patch.asked.add(asked)
    assert relay.hear(thief, bits_of([*stolen, asked]))
    assert relay.refused == [(ordinal, (thief.node,)) for ordinal in stolen]
    partner = relay.plan.assignment.counterpart(stolen[0], thief.node)
    assert bits_of(stolen) == relay.plan.prefetchable(partner) & own
    assert relay.plan.mine & own == own, "the origin may still be asked"


def test_a_release_from_another_site_is_ignored(relay):
    assert not relay.hear(relay.of_site("b"), ALL, RELEASED)
    assert relay.refused == []


def test_claims_of_a_penalized_peer_are_ignored(relay):
    for site in "ab":
        peer = relay.of_site(site)
        peer.strike(0.0)
        assert peer.score.is_penalized
        assert not relay.hear(peer, ALL)


def test_a_neighbors_claim_cancels_queued_requests_but_not_started_ones(relay):
    ordinals = list(iterate(relay.plan.mine & ~relay.plan.owned))[:3]
    for ordinal in ordinals:
        relay.patch.asked.add(ordinal)
        relay.of_site("b").add_request(ATTEMPT, ordinal, *relay.patch.entry(ordinal), 0.0)
    assert relay.hear(relay.of_site("a"), bits_of(ordinals))
    assert [message.request for _, message in relay.said(Cancel)] == [1, 2]
    assert not relay.plan.mine & bits_of(ordinals)


def test_a_request_that_is_almost_done_survives_a_neighbors_claim(relay):
    ordinals = list(iterate(relay.plan.mine & ~relay.plan.owned))[:3]
    far = relay.of_site("b")
    far.path.goodput = 100e6
    for ordinal in ordinals:
        relay.patch.asked.add(ordinal)
        far.add_request(ATTEMPT, ordinal, *relay.patch.entry(ordinal), 0.0)
    relay.hear(relay.of_site("a"), bits_of(ordinals))
    assert relay.said(Cancel) == []
    assert relay.patch.asked.data == bits_of(ordinals)


def test_the_loser_of_concurrent_claims_releases_its_own(relay):
    neighbor = relay.of_site("a")
    neighbor.node = min(neighbor.node, bytes(32))  # the lower ID wins
    theirs = 1 << next(iterate(ALL & ~relay.plan.mine))
    relay.plan.take_over(theirs, 0.0)
    relay.hear(neighbor, theirs)
    [(number, claim)] = relay.said(Claim)
    assert (number, claim.rank, bits_of(first for first, _ in claim.ranges)) == (neighbor.number, RELEASED, theirs)


def test_only_a_release_makes_new_requests_possible(relay):
    ordinals = bits_of(list(iterate(relay.plan.mine))[:3])
    assert not relay.hear(relay.of_site("a"), ordinals)
    assert not relay.plan.mine & ordinals
    assert relay.hear(relay.of_site("a"), ordinals, RELEASED)
    assert relay.plan.mine & ordinals == ordinals


def test_a_claim_with_ordinals_out_of_range_is_a_protocol_violation(relay):
    with pytest.raises(MessageError):
        relay.stepping.claim_received(relay.of_site("a"), Claim(ATTEMPT, 0, ((0, 2**31 - 1),)), 0.0)
