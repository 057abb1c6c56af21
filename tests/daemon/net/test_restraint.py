"""What leaves over all lanes together is held to little more than what arrives."""

import socket

import pytest

from patchswarm.daemon.net.congestion import UNLIMITED, Reading, limit_rate
from patchswarm.daemon.net.tcp_tuning import (
    LEAST_RATE,
    LONG_QUEUE_S,
    LOOKS,
    PAUSE_S,
    REMEMBERED,
    SHORT_QUEUE_S,
    SPREAD,
    UNPACED,
    Restraint,
)

LOOK_S = 0.1
RATE = 10_000_000


class Sender:
    """A lane that loses packets, and what it was limited to."""

    def __init__(self):
        self.arrived, self.has_more, self.limit = 0, False, None
        self.is_lossy, self.queue_s = True, 0.0

    @property
    def lossy_reading(self):
        return Reading(0.1 + self.queue_s, 0.1, 0, self.arrived) if self.is_lossy else None

    def pace(self, rate):
        self.limit = rate


class Host:
    """Lanes that are looked at as time goes by."""

    def __init__(self, lanes):
        self.lanes = [Sender() for _ in range(lanes)]
        self.now_s, self._restraint = 0.0, Restraint()

    def passes(self, looks, *rates):
        """So many looks, while the first lanes get something through at these rates, bytes per second."""
        for lane, rate in zip(self.lanes, (*rates, *[0] * len(self.lanes)), strict=False):
            lane.has_more = rate > 0
        for _ in range(looks):
            self.now_s += LOOK_S
            for lane, rate in zip(self.lanes, rates, strict=False):
                lane.arrived += int(rate * LOOK_S)
            self._restraint.look(self.lanes, self.now_s)
        return [lane.limit for lane in self.lanes]


def test_nothing_is_held_back_before_chunks_have_arrived():
    host = Host(2)
    assert host.passes(UNPACED + 1, RATE) == [None, None]
    assert host.passes(1, RATE) != [None, None]


def test_lanes_that_send_share_what_the_host_gets_through():
    host = Host(3)
    (first, second, idle) = host.passes(20, RATE / 4, RATE / 4)
    assert first == second == idle == pytest.approx(SPREAD * RATE / 4, rel=0.01)


def test_a_fast_lane_is_not_held_to_the_share_of_slow_ones():
    host = Host(10)
    limits = host.passes(60, RATE, *[RATE / 100] * 9)
    assert limits[0] == pytest.approx(SPREAD * RATE, rel=0.01)
    assert max(limits[1:]) < RATE / 2


@pytest.mark.parametrize(
    ("queue_s", "spread"),
    [(SHORT_QUEUE_S, SPREAD), ((SHORT_QUEUE_S + LONG_QUEUE_S) / 2, (1 + SPREAD) / 2), (2 * LONG_QUEUE_S, 1)],
    ids=["short", "longer", "long"],
)
def test_the_longer_the_queue_the_less_is_sent_beyond_what_arrives(queue_s, spread):
    host = Host(3)
    for lane, queue in zip(host.lanes, (0.0, queue_s, 1.0), strict=True):
        lane.queue_s = queue
    assert host.passes(20, RATE, RATE, RATE) == [pytest.approx(spread * RATE, rel=0.01)] * 3


def test_the_best_rate_of_late_counts_and_a_short_pause_does_not():
    host = Host(1)
    host.passes(10, RATE)
    host.passes(int(PAUSE_S / LOOK_S) - 2)
    assert host.passes(1, 10) == [pytest.approx(SPREAD * RATE, rel=0.01)]
    assert host.passes(REMEMBERED + LOOKS, 10) == [LEAST_RATE]


def test_what_was_sent_slowly_does_not_hold_back_the_next_version():
    host = Host(1)
    assert host.passes(20, 10) == [LEAST_RATE]
    assert host.passes(int(PAUSE_S / LOOK_S) + 1) == [UNLIMITED]
    assert host.passes(UNPACED, RATE) == [UNLIMITED]


def test_lanes_on_which_nothing_gets_lost_are_left_alone():
    host = Host(2)
    host.lanes[1].is_lossy = False
    assert host.passes(20, RATE, RATE) == [pytest.approx(SPREAD * RATE, rel=0.01), None]


def test_the_kernel_takes_rates_beyond_32_bits():
    with socket.socket() as connection:
        for rate in (LEAST_RATE, 12_500_000_000, UNLIMITED):
            limit_rate(connection, rate)
            said = connection.getsockopt(socket.SOL_SOCKET, 47, 8)
            assert int.from_bytes(said, "little") == rate
