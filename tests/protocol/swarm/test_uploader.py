"""Serving: every request is answered once, some of them not before their chunk has come."""

from types import SimpleNamespace

import pytest

from patchswarm.protocol.ids import digest
from patchswarm.protocol.swarm.effects import Send, Serve, Withdraw
from patchswarm.protocol.swarm.peer import PeerState
from patchswarm.protocol.swarm.uploader import MAX_COPIES, MAX_WAITING, WAITING_S, Uploader
from patchswarm.protocol.wire.messages import Reason, Reject, Request

ME, CHUNK = digest(b"me"), digest(b"chunk")


class Harness:
    """A `Uploader` with six peers of one site, its own or another, and what it wants done."""

    def __init__(self, *, near=False, large=False):
        self.effects, self.store, self.coming = [], set(), {CHUNK}
        self.peers = {
            number: PeerState(number, bytes(32), digest(b"%d" % number), True, 0.0, 0.0) for number in range(6)
        }
        for number, peer in self.peers.items():
            peer.path.goodput = number * 1e6
        self.uploader = Uploader(
            SimpleNamespace(
                places=lambda _: [(SimpleNamespace(transition=None), 0)], egress_nodes=lambda *_: frozenset()
            ),
            self.peers,
            self.effects.append,
            self.store.__contains__,
            lambda name, _: name in self.coming,
            lambda: "" if near else "here",
            SimpleNamespace(allows_many_uploads=lambda *_: large),
        )

    def ask(self, number, name=CHUNK, now_s=0.0, request=1):
        self.uploader.handle_request(self.peers[number], Request(request, name), now_s)

    def come(self, name=CHUNK, now_s=0.0):
        self.store.add(name)
        self.uploader.stored(name, now_s)

    def leave(self, number, name=CHUNK):
        self.uploader.served(self.peers[number].node, name, 0.0)

    def done(self):
        done = self.effects[:]
        self.effects.clear()
        return done

    def served_to(self):
        return [effect.link for effect in self.done() if isinstance(effect, Serve)]


@pytest.fixture
def harness():
    return Harness()


def refused(number, reason=Reason.BUSY, holders=()):
    return Send(number, Reject(1, reason, tuple(holders)))


def test_a_request_for_what_is_on_its_way_waits_and_is_served_when_it_comes(harness):
    harness.ask(0)
    assert harness.done() == []
    harness.come()
    assert harness.done() == [Serve(0, 1, CHUNK, False)]
    harness.leave(0)
    assert harness.uploader.idle


def test_a_request_for_what_is_not_to_come_is_rejected(harness):
    harness.coming.clear()
    harness.ask(0)
    assert harness.done() == [refused(0, Reason.MISSING)]


def test_those_who_wait_are_served_as_many_at_a_time_as_may(harness):
    for number in range(6):
        harness.ask(number)
    harness.come()
    assert harness.served_to() == list(range(MAX_COPIES))
    harness.leave(0)
    assert harness.served_to() == [MAX_COPIES]


def test_a_mate_that_asks_while_enough_copies_are_under_way_is_told_where():
    harness = Harness(near=True)
    harness.come()
    for number in range(MAX_COPIES + 1):
        harness.ask(number)
    *_, last = harness.done()
    assert last == refused(MAX_COPIES, holders=[harness.peers[number].node for number in range(MAX_COPIES)])


def test_in_a_large_site_all_get_it_who_were_told():
    harness = Harness(near=True, large=True)
    harness.come()
    for number in range(6):
        harness.ask(number)
    assert harness.served_to() == list(range(6))


def test_who_asks_from_another_site_meanwhile_waits_for_its_turn(harness):
    harness.come()
    for number in range(MAX_COPIES + 1):
        harness.ask(number)
    assert harness.served_to() == list(range(MAX_COPIES))
    harness.leave(1)
    assert harness.served_to() == [MAX_COPIES]


def test_who_has_waited_for_long_is_sent_away(harness):
    harness.ask(0)
    harness.uploader.tick(WAITING_S - 0.1)
    assert harness.done() == []
    harness.uploader.tick(WAITING_S)
    assert harness.done() == [refused(0)]
    harness.come()
    assert harness.done() == []


def test_a_request_that_waits_can_be_taken_back(harness):
    harness.ask(0)
    harness.uploader.handle_cancel(harness.peers[0], 7)
    assert harness.done() == [Withdraw(0, 7)], "its chunk may be queued still"
    harness.uploader.handle_cancel(harness.peers[0], 1)
    assert harness.done() == [refused(0)]
    assert harness.uploader.idle


def test_who_waits_is_told_who_has_it_instead(harness):
    harness.ask(0)
    harness.uploader.refused(CHUNK, (harness.peers[3].node,))
    assert harness.done() == [refused(0, holders=[harness.peers[3].node])]


def test_one_peer_cannot_have_any_number_of_requests_wait(harness):
    names = [digest(b"%d" % number) for number in range(MAX_WAITING + 1)]
    harness.coming.update(names)
    for name in names:
        harness.ask(0, name)
    assert harness.done() == [refused(0, Reason.MISSING)]


def test_nothing_is_kept_of_a_link_that_is_gone(harness):
    harness.ask(0)
    harness.ask(1)
    harness.come()
    other = digest(b"other")
    harness.coming.add(other)
    harness.ask(0, other)
    for number in (0, 1):
        harness.uploader.peer_lost(harness.peers.pop(number), 0.0)
    assert harness.uploader.idle


def test_a_node_that_stops_turns_away_who_waits_and_whoever_asks_even_for_what_it_has(harness):
    harness.ask(0)
    harness.uploader.stop()
    assert harness.done() == [refused(0, Reason.STOPPING)]
    harness.come()
    harness.ask(1)
    assert harness.done() == [refused(1, Reason.STOPPING)]


def test_who_is_being_sent_a_chunk_is_not_sent_it_again_meanwhile(harness):
    """It would take the places of others."""
    harness.come()
    harness.ask(0)
    harness.ask(0)
    assert harness.done() == [Serve(0, 1, CHUNK, False), refused(0, holders=[harness.peers[0].node])]
    harness.leave(0)
    harness.ask(0)
    assert harness.served_to() == [0]


def test_who_waits_for_a_chunk_waits_once(harness):
    harness.ask(0)
    harness.ask(0, request=2)
    assert harness.done() == [Send(0, Reject(2, Reason.BUSY))]
    harness.ask(1)
    harness.come()
    assert harness.served_to() == [0, 1], "one peer that asks again and again keeps nobody else off"


def test_nothing_is_left_to_do_when_those_who_have_not_got_it_yet_want_it_no_more(harness):
    for number in range(6):
        harness.ask(number)
    harness.come(now_s=1.0)
    harness.served_to()
    for number in range(3, 6):
        harness.uploader.handle_cancel(harness.peers[number], 1)
    assert not harness.uploader.idle, "three copies have not left yet"
    for number in range(3):
        harness.leave(number)
    assert harness.uploader.idle
