"""Nudging: how many empty words follow what was said, and when none. The kernel and time are made up."""

from types import SimpleNamespace

import pytest

from patchswarm.daemon.net import tcp_tuning
from patchswarm.daemon.net.congestion import Reading
from patchswarm.daemon.net.tcp_tuning import MOST_NUDGES, Nudging

FAR_S = 0.1


class Connection:
    """A path on which packets wait until they are confirmed, in order."""

    def __init__(self, timers, rtt_s=FAR_S):
        self.timers = timers
        self.rtt_s = rtt_s
        self.under_way = []
        self.nudges = 0
        self.nudging = Nudging(self.read, self.nudge)

    def read(self):
        return Reading(self.rtt_s, self.rtt_s, 0, packets=len(self.under_way)) if self.rtt_s else None

    def say(self):
        self.under_way.append("word")
        self.nudging.said()

    def nudge(self):
        self.nudges += 1
        self.under_way.append("nudge")

    def looks(self, count):
        """Let so many times NUDGE_S pass."""
        for _ in range(count):
            due = self.timers[:]
            self.timers.clear()
            for look in due:
                look()


@pytest.fixture
def timers(monkeypatch):
    waiting = []
    loop = SimpleNamespace(call_later=lambda _, look: waiting.append(look))
    monkeypatch.setattr(tcp_tuning.asyncio, "get_running_loop", lambda: loop)
    return waiting


def test_a_word_is_followed_until_the_other_side_has_it(timers):
    connection = Connection(timers)
    connection.say()
    connection.looks(4)
    assert connection.nudges == 3, "none at the first look: something else might have been said"
    connection.under_way = connection.under_way[1:]  # the word has arrived, the nudges have not
    connection.looks(3)
    assert connection.nudges == 3
    assert timers == []


def test_a_later_word_is_a_nudge_for_those_before_it(timers):
    connection = Connection(timers)
    for _ in range(10):
        connection.say()
        connection.say()
        connection.looks(1)
    assert connection.nudges == 0
    connection.looks(2)
    assert connection.nudges == 2


def test_a_lost_word_is_followed_although_nudges_of_an_earlier_one_are_still_under_way(timers):
    connection = Connection(timers)
    connection.say()
    connection.looks(3)
    connection.under_way = connection.under_way[1:]
    connection.say()
    before = connection.nudges
    connection.looks(4)
    assert connection.nudges > before


@pytest.mark.parametrize("rtt_s", [0.001, None], ids=["near", "gone"])
def test_nothing_follows_on_a_path_that_is(timers, rtt_s):
    connection = Connection(timers, rtt_s)
    connection.say()
    connection.looks(3)
    assert connection.nudges == 0


def test_a_path_that_is_cut_is_given_up(timers):
    connection = Connection(timers)
    connection.say()
    connection.looks(2 * MOST_NUDGES)
    assert connection.nudges == MOST_NUDGES
