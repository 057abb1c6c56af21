"""A newcomer's download yields to incremental patches, and resumes as soon as they are sent."""

import asyncio
from unittest.mock import AsyncMock, call

import pytest

from patchswarm.daemon.node.net.data.priority import BLOCK_RATE, SLOW_S, TrafficPriority


class Sender:
    """A data connection, and the rates that it was limited to."""

    is_contended = True

    def __init__(self, slow_rate=0):
        self.slow_rate, self.is_sending, self.began_at_s, self.limits = slow_rate, True, 0.0, []

    def pace(self, rate):
        self.limits.append(rate)

    def hurry(self):
        self.limits.append(None)


@pytest.fixture
def priority():
    return TrafficPriority()


def test_a_snapshot_is_throttled_only_while_a_patch_is_being_sent(priority):
    model, step = Sender(500_000), Sender()
    for is_sending in (True, True, False, False):
        step.is_sending = is_sending
        priority.update([model, step], 0.1)
    assert model.limits == [500_000, 500_000, None]
    assert step.limits == []


def test_a_patch_to_a_slow_peer_does_not_throttle_a_newcomer(priority):
    model, step = Sender(500_000), Sender()
    priority.update([model, step], SLOW_S - 0.1)
    priority.update([model, step], SLOW_S)
    assert model.limits == [500_000, None]


def test_snapshots_do_not_yield_to_each_other(priority):
    connections = [Sender(500_000), Sender(300_000)]
    priority.update(connections, 0.1)
    assert [connection.limits for connection in connections] == [[], []]


@pytest.mark.parametrize("slow_rate", [0, 500_000], ids=["step", "model"])
async def test_blocks_yield_only_to_patches(priority, slow_rate, monkeypatch):
    monkeypatch.setattr(asyncio, "sleep", sleep := AsyncMock())
    priority.update([Sender(slow_rate)], 0.1)
    await priority.give_way(BLOCK_RATE // 20)
    assert sleep.await_args_list == ([] if slow_rate else [call(0.05)])


def test_a_joiner_keeps_the_bandwidth_that_a_step_does_not_need(priority):
    model, step = Sender(500_000), Sender()
    step.is_contended = False
    priority.update([model, step], 0.1)
    assert model.limits == []
