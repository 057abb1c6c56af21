"""Partners are asked in bursts, and passed over as soon as they answer nothing at all."""

import random
from types import SimpleNamespace

import pytest
from bitarray import bitarray

from patchswarm.protocol.swarm.block_transfer import STALL_S, BlockTransfer
from patchswarm.protocol.swarm.peer import PeerState
from patchswarm.protocol.wire.manifest import REVISION, NodeRecord
from patchswarm.protocol.wire.messages import BlockHave, BlockRequest, Ping

MANIFEST, COUNT = b"m" * 32, 4096
ALL = ((0, COUNT - 1),)


class Joiner:
    """A joiner with two neighbors. It calls `request` ten times a second, as the daemon does."""

    def __init__(self, rtt_s=0.001):
        self.now_s, self.sent = 0.0, []
        record = NodeRecord(bytes(32), bytes(16), 1, "a", (), (), b"", REVISION)
        self.peers = {
            number: PeerState(number, bytes(32), bytes((number,)), True, 0.0, 0.0, record) for number in (0, 1)
        }
        for peer in self.peers.values():
            peer.path.measured_rtt(rtt_s)
        gossip = SimpleNamespace(nodes={}, manifests={}, own_key=bytes(32), running=dict)
        self.blocks = BlockTransfer(gossip, self.peers, self.sent.append, "a", random.Random(1))
        self.trade = self.blocks.begin_trade("s", MANIFEST, bitarray(COUNT), 128, 0.0)
        self.trade.want(~bitarray(COUNT), 0.0)
        self.blocks.want(MANIFEST, (), 0.0, within_site=True, key=self.trade, trade=self.trade)

    def hears(self, number, ranges=(), claims=()):
        message = BlockHave("s", MANIFEST, COUNT, ranges, claims, is_first=True)
        self.blocks.handle_message(self.peers[number], message, self.now_s)

    def wait(self, seconds, *, answers_in_s=None):
        """Let time pass, in which the neighbors answer pings after `answers_in_s`, or never."""
        for _ in range(round(seconds * 10)):
            self.now_s += 0.1
            for peer in self.peers.values() if answers_in_s is not None else ():
                if peer.heard_at_s < peer.pinged_at_s <= self.now_s - answers_in_s:
                    peer.heard_at_s = self.now_s
            self.blocks.request(self.now_s)

    def asked(self, kind=BlockRequest):
        return [each.link for each in self.sent if isinstance(each.message, kind)]


@pytest.fixture
def joiner():
    return Joiner()


def test_the_block_of_a_silent_partner_is_requested_from_another_within_a_second(joiner):
    joiner.hears(0, ranges=((7, 7),))
    joiner.hears(1, ranges=((7, 7),))
    joiner.wait(0.6)
    assert joiner.asked() == [0, 1]


def test_the_claims_of_a_silent_partner_end_until_it_is_heard_again(joiner):
    joiner.hears(0, claims=ALL)
    joiner.hears(1)
    assert joiner.trade.next_run(joiner.now_s, is_near=True) is None
    joiner.wait(0.6)
    assert joiner.trade.next_run(joiner.now_s, is_near=True)
    joiner.wait(0.1, answers_in_s=0.0)
    assert joiner.trade.next_run(joiner.now_s, is_near=True) is None
    assert set(joiner.asked(Ping)) == {0}, "nothing is awaited from the other"


@pytest.mark.parametrize(("rtt_s", "answers_in_s"), [(0.001, 0.1), (0.15, 0.6)])
def test_a_partner_that_pauses_its_uploads_but_answers_keeps_its_requests(rtt_s, answers_in_s):
    joiner = Joiner(rtt_s)
    joiner.hears(0, ranges=((7, 7),))
    joiner.hears(1, ranges=((7, 7),))
    joiner.wait(STALL_S - 1, answers_in_s=answers_in_s)
    assert joiner.asked() == [0]


def test_a_partner_whose_bytes_arrive_is_not_pinged(joiner):
    joiner.hears(0, ranges=((7, 7),))
    for _ in range(20):
        joiner.blocks.note_progress(0, joiner.now_s)
        joiner.wait(0.1)
    assert not joiner.asked(Ping)


@pytest.mark.parametrize(("gained", "is_prompt"), [(100, False), (COUNT - 100, True)])
def test_pings_and_news_wait_longer_while_much_of_the_copy_is_left(joiner, gained, is_prompt):
    joiner.trade.gained(range(gained), 0.0)
    joiner.wait(1.0)
    joiner.peers[0].heard_at_s = joiner.now_s
    joiner.hears(0, claims=ALL)
    joiner.trade.gained([gained], joiner.now_s)
    joiner.sent.clear()
    joiner.wait(0.5)
    assert (bool(joiner.asked(Ping)), bool(joiner.asked(BlockHave))) == (is_prompt, is_prompt)


def test_a_partner_that_has_answered_late_gets_more_time(joiner):
    joiner.hears(0, ranges=((7, 7),))
    joiner.wait(5.0, answers_in_s=1.0)
    assert joiner.asked() == [0, 0]


def test_a_silent_partner_that_returns_can_still_stall(joiner):
    joiner.hears(0, ranges=((7, 7),))
    joiner.wait(1.0)
    joiner.blocks.note_progress(0, joiner.now_s)
    joiner.wait(0.1)
    assert joiner.trade.is_passed_over(0), "these bytes may be from before"
    joiner.wait(STALL_S + 0.5, answers_in_s=0.0)
    assert not joiner.trade.is_passed_over(0)
    joiner.blocks.tick(joiner.now_s)
    assert joiner.trade.is_passed_over(0)


@pytest.mark.parametrize("how", ["frozen", "not reading"])
def test_a_host_that_has_not_been_reading_blames_no_partner(joiner, how):
    joiner.hears(0, claims=ALL)
    joiner.wait(0.2)
    assert joiner.asked(Ping) == [0]
    for _ in range(20):
        joiner.now_s += 0.1
        if how == "not reading":
            joiner.blocks.not_reading(joiner.now_s)
            joiner.blocks.request(joiner.now_s)
    joiner.wait(0.1)
    assert not joiner.trade.is_passed_over(0)


def test_a_partner_that_disconnects_while_it_is_pinged_is_forgotten(joiner):
    joiner.hears(0, ranges=ALL)
    joiner.wait(0.2)
    joiner.blocks.peer_lost(joiner.peers.pop(0), joiner.now_s)
    joiner.wait(1.0)
    assert not joiner.trade.is_passed_over(0)


def test_a_fast_download_sends_its_requests_in_bursts(joiner):
    for number in joiner.peers:
        joiner.hears(number, ranges=ALL)
    pending, bursts = [], 0
    for block in range(COUNT):
        requests = [(each.link, each.message.request) for each in joiner.sent if isinstance(each.message, BlockRequest)]
        joiner.sent.clear()
        pending, bursts = pending + requests, bursts + bool(requests)
        joiner.blocks.note_progress(pending[0][0], block / 3000)
        joiner.blocks.arrived(*pending.pop(0), block / 3000, good=True)
    assert joiner.trade.is_done
    assert bursts < COUNT / 6


def test_a_partner_that_is_silent_when_the_trade_ends_is_used_again_once_it_is_heard():
    joiner = Joiner()
    joiner.hears(0, ranges=((7, 7),))
    joiner.wait(0.7)
    assert joiner.trade.is_passed_over(0)
    joiner.blocks.end_trade("s", joiner.now_s)
    joiner.peers[0].heard_at_s = joiner.now_s + 300
    joiner.blocks.tick(joiner.now_s + 300)
    assert not joiner.trade.is_passed_over(0)
    assert joiner.blocks._watch._lag_s == {}, "it may have answered long before this look"
