"""Claims as they are heard: of mates, and of thieves at other sites."""

from types import SimpleNamespace

import pytest
from support.relay import ALL, ATTEMPT, Harness

from patchswarm.protocol.bitmap import bits_of, iterate
from patchswarm.protocol.errors import MessageError
from patchswarm.protocol.scheduler.failover import Failover
from patchswarm.protocol.scheduler.picker import Plan
from patchswarm.protocol.wire.messages import RELEASED, Cancel, Claim


class Relay(Harness):
    """A border that hears claims. `refused` are the chunks whose askers were sent on, and to whom."""

    def __init__(self):
        super().__init__()
        self.refused = []
        plans = SimpleNamespace(get=lambda _: (self.plan, Plan(None)))
        uploader = SimpleNamespace(refused=lambda name, holders: self.refused.append((int(name), holders)))
        inventory = SimpleNamespace(patches={ATTEMPT: self.patch})
        self.stepping = Failover(
            inventory, self.peers, plans, uploader, self.requester, self.rebalancer, self.sent.append, lambda: "a"
        )

    def hear(self, peer, ordinals, rank=0):
        """Whether a claim of a peer counts."""
        ranges = tuple((ordinal, ordinal) for ordinal in iterate(ordinals))
        return self.stepping.claim_received(peer, Claim(ATTEMPT, rank, ranges), 1.0)

    def said(self, kind):
        """(link, message) of one kind sent since the last call."""
        advertised = [(effect.link, effect.message) for effect in self.sent if isinstance(effect.message, kind)]
        self.sent.clear()
        return advertised

    def of_site(self, site):
        """A link to a site."""
        return next(peer for peer in self.peers.values() if peer.site == site)


@pytest.fixture
def relay():
    return Relay()


def test_what_a_thief_elsewhere_claims_is_to_come_from_there_and_those_who_wait_are_told(relay):
    thief = relay.of_site("b")
    own = relay.plan.mine & relay.plan.owned
    *stolen, asked = list(iterate(own))[:4]
    relay.patch.asked.add(asked)
    assert relay.hear(thief, bits_of([*stolen, asked]))
    assert relay.refused == [(ordinal, (thief.node,)) for ordinal in stolen]
    partner = relay.plan.assignment.counterpart(stolen[0], thief.node)
    assert bits_of(stolen) == relay.plan.prefetchable(partner) & own
    assert relay.plan.mine & own == own, "the seed may be asked still"


def test_what_another_site_gives_back_does_not_count(relay):
    assert not relay.hear(relay.of_site("b"), ALL, RELEASED)
    assert relay.refused == []


def test_of_who_is_benched_no_claim_counts(relay):
    for site in "ab":
        peer = relay.of_site(site)
        peer.strike(0.0)
        assert peer.score.is_penalized
        assert not relay.hear(peer, ALL)


def test_a_mates_claim_takes_back_what_is_queued_and_not_what_has_begun_to_come(relay):
    ordinals = list(iterate(relay.plan.mine & ~relay.plan.owned))[:3]
    for ordinal in ordinals:
        relay.patch.asked.add(ordinal)
        relay.of_site("b").add_request(ATTEMPT, ordinal, *relay.patch.entry(ordinal), 0.0)
    assert relay.hear(relay.of_site("a"), bits_of(ordinals))
    assert [message.request for _, message in relay.said(Cancel)] == [1, 2]
    assert not relay.plan.mine & bits_of(ordinals)


def test_what_is_about_to_come_is_not_left_to_a_mate_that_claims_it(relay):
    ordinals = list(iterate(relay.plan.mine & ~relay.plan.owned))[:3]
    far = relay.of_site("b")
    far.path.goodput = 100e6
    for ordinal in ordinals:
        relay.patch.asked.add(ordinal)
        far.add_request(ATTEMPT, ordinal, *relay.patch.entry(ordinal), 0.0)
    relay.hear(relay.of_site("a"), bits_of(ordinals))
    assert relay.said(Cancel) == []
    assert relay.patch.asked.data == bits_of(ordinals)


def test_who_leaves_a_chunk_to_one_that_claims_it_too_gives_back_its_own_claim(relay):
    neighbor = relay.of_site("a")
    neighbor.node = min(neighbor.node, bytes(32))  # the lesser id has it
    theirs = 1 << next(iterate(ALL & ~relay.plan.mine))
    relay.plan.take_over(theirs, 0.0)
    relay.hear(neighbor, theirs)
    [(number, claim)] = relay.said(Claim)
    assert (number, claim.rank, bits_of(first for first, _ in claim.ranges)) == (neighbor.number, RELEASED, theirs)


def test_a_claim_that_frees_nothing_gives_nothing_to_ask_for_and_one_that_is_given_back_does(relay):
    ordinals = bits_of(list(iterate(relay.plan.mine))[:3])
    assert not relay.hear(relay.of_site("a"), ordinals)
    assert not relay.plan.mine & ordinals
    assert relay.hear(relay.of_site("a"), ordinals, RELEASED)
    assert relay.plan.mine & ordinals == ordinals


def test_a_claim_of_chunks_that_no_series_has_is_a_breach(relay):
    with pytest.raises(MessageError):
        relay.stepping.claim_received(relay.of_site("a"), Claim(ATTEMPT, 0, ((0, 2**31 - 1),)), 0.0)
