"""Serving: every request is answered once, some of them not before their chunk has come."""

from types import SimpleNamespace

import pytest

from patchswarm.protocol.ids import digest
from patchswarm.protocol.swarm.effects import Send, Serve, Withdraw
from patchswarm.protocol.swarm.peer import PeerState
from patchswarm.protocol.swarm.uploader import MAX_COPIES, MAX_WAITING, WAITING_S, Uploader
from patchswarm.protocol.wire.messages import Reason, Reject, Request

ME, CHUNK = digest(b"me"), digest(b"chunk")


class Desk:
    """A `Uploader` with six peers of one site, its own or another, and what it wants done."""

    def __init__(self, *, near=False, large=False):
        self.effects, self.store, self.coming = [], set(), {CHUNK}
        self.links = {
            number: PeerState(number, bytes(32), digest(b"%d" % number), True, 0.0, 0.0) for number in range(6)
        }
        for number, link in self.links.items():
            link.path.goodput = number * 1e6
        self.serving = Uploader(
            SimpleNamespace(places=lambda _: [(SimpleNamespace(transition=None), 0)], exits=lambda *_: frozenset()),
            self.links,
            self.effects.append,
            self.store.__contains__,
            lambda name, _: name in self.coming,
            lambda: "" if near else "here",
            SimpleNamespace(serves_many=lambda *_: large),
        )

    def ask(self, number, name=CHUNK, now_s=0.0, request=1):
        self.serving.asked(self.links[number], Request(request, name), now_s)

    def come(self, name=CHUNK, now_s=0.0):
        self.store.add(name)
        self.serving.stored(name, now_s)

    def leave(self, number, name=CHUNK):
        self.serving.served(self.links[number].node, name, 0.0)

    def done(self):
        done = self.effects[:]
        self.effects.clear()
        return done

    def served_to(self):
        return [effect.link for effect in self.done() if isinstance(effect, Serve)]


@pytest.fixture
def desk():
    return Desk()


def refused(number, reason=Reason.BUSY, holders=()):
    return Send(number, Reject(1, reason, tuple(holders)))


def test_a_request_for_what_is_on_its_way_waits_and_is_served_when_it_comes(desk):
    desk.ask(0)
    assert desk.done() == []
    desk.come()
    assert desk.done() == [Serve(0, 1, CHUNK, False)]
    desk.leave(0)
    assert desk.serving.idle


def test_a_request_for_what_is_not_to_come_is_rejected(desk):
    desk.coming.clear()
    desk.ask(0)
    assert desk.done() == [refused(0, Reason.MISSING)]


def test_those_who_wait_are_served_as_many_at_a_time_as_may(desk):
    for number in range(6):
        desk.ask(number)
    desk.come()
    assert desk.served_to() == list(range(MAX_COPIES))
    desk.leave(0)
    assert desk.served_to() == [MAX_COPIES]


def test_a_mate_that_asks_while_enough_copies_are_under_way_is_told_where():
    desk = Desk(near=True)
    desk.come()
    for number in range(MAX_COPIES + 1):
        desk.ask(number)
    *_, last = desk.done()
    assert last == refused(MAX_COPIES, holders=[desk.links[number].node for number in range(MAX_COPIES)])


def test_in_a_large_site_all_get_it_who_were_told():
    desk = Desk(near=True, large=True)
    desk.come()
    for number in range(6):
        desk.ask(number)
    assert desk.served_to() == list(range(6))


def test_who_asks_from_another_site_meanwhile_waits_for_its_turn(desk):
    desk.come()
    for number in range(MAX_COPIES + 1):
        desk.ask(number)
    assert desk.served_to() == list(range(MAX_COPIES))
    desk.leave(1)
    assert desk.served_to() == [MAX_COPIES]


def test_who_has_waited_for_long_is_sent_away(desk):
    desk.ask(0)
    desk.serving.tick(WAITING_S - 0.1)
    assert desk.done() == []
    desk.serving.tick(WAITING_S)
    assert desk.done() == [refused(0)]
    desk.come()
    assert desk.done() == []


def test_a_request_that_waits_can_be_taken_back(desk):
    desk.ask(0)
    desk.serving.cancelled(desk.links[0], 7)
    assert desk.done() == [Withdraw(0, 7)], "its chunk may be queued still"
    desk.serving.cancelled(desk.links[0], 1)
    assert desk.done() == [refused(0)]
    assert desk.serving.idle


def test_who_waits_is_told_who_has_it_instead(desk):
    desk.ask(0)
    desk.serving.refused(CHUNK, (desk.links[3].node,))
    assert desk.done() == [refused(0, holders=[desk.links[3].node])]


def test_one_peer_cannot_have_any_number_of_requests_wait(desk):
    names = [digest(b"%d" % number) for number in range(MAX_WAITING + 1)]
    desk.coming.update(names)
    for name in names:
        desk.ask(0, name)
    assert desk.done() == [refused(0, Reason.MISSING)]


def test_nothing_is_kept_of_a_link_that_is_gone(desk):
    desk.ask(0)
    desk.ask(1)
    desk.come()
    other = digest(b"other")
    desk.coming.add(other)
    desk.ask(0, other)
    for number in (0, 1):
        desk.serving.lost(desk.links.pop(number), 0.0)
    assert desk.serving.idle


def test_a_node_that_stops_turns_away_who_waits_and_whoever_asks_even_for_what_it_has(desk):
    desk.ask(0)
    desk.serving.stop()
    assert desk.done() == [refused(0, Reason.STOPPING)]
    desk.come()
    desk.ask(1)
    assert desk.done() == [refused(1, Reason.STOPPING)]


def test_who_is_being_sent_a_chunk_is_not_sent_it_again_meanwhile(desk):
    """It would take the places of others."""
    desk.come()
    desk.ask(0)
    desk.ask(0)
    assert desk.done() == [Serve(0, 1, CHUNK, False), refused(0, holders=[desk.links[0].node])]
    desk.leave(0)
    desk.ask(0)
    assert desk.served_to() == [0]


def test_who_waits_for_a_chunk_waits_once(desk):
    desk.ask(0)
    desk.ask(0, request=2)
    assert desk.done() == [Send(0, Reject(2, Reason.BUSY))]
    desk.ask(1)
    desk.come()
    assert desk.served_to() == [0, 1], "one peer that asks again and again keeps nobody else off"


def test_nothing_is_left_to_do_when_those_who_have_not_got_it_yet_want_it_no_more(desk):
    for number in range(6):
        desk.ask(number)
    desk.come(now_s=1.0)
    desk.served_to()
    for number in range(3, 6):
        desk.serving.cancelled(desk.links[number], 1)
    assert not desk.serving.idle, "three copies have not left yet"
    for number in range(3):
        desk.leave(number)
    assert desk.serving.idle
