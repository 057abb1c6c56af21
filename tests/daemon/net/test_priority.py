"""What a newcomer fetches gives way to steps, and goes on at once when those are through."""

import asyncio
from unittest.mock import AsyncMock, call

import pytest

from patchswarm.daemon.net.priority import BLOCK_RATE, SLOW_S, TrafficPriority


class Sender:
    """A lane, and the rates it was limited to."""

    is_contended = True

    def __init__(self, slow_rate=0):
        self.slow_rate, self.is_sending, self.began_at_s, self.limits = slow_rate, True, 0.0, []

    def pace(self, rate):
        self.limits.append(rate)

    def hurry(self):
        self.limits.append(None)


@pytest.fixture
def precedence():
    return TrafficPriority()


def test_a_model_goes_on_slowly_while_a_step_leaves_and_as_it_likes_afterwards(precedence):
    model, step = Sender(500_000), Sender()
    for is_sending in (True, True, False, False):
        step.is_sending = is_sending
        precedence.update([model, step], 0.1)
    assert model.limits == [500_000, 500_000, None]
    assert step.limits == []


def test_a_step_that_a_slow_peer_takes_holds_up_no_newcomer(precedence):
    model, step = Sender(500_000), Sender()
    precedence.update([model, step], SLOW_S - 0.1)
    precedence.update([model, step], SLOW_S)
    assert model.limits == [500_000, None]


def test_models_do_not_give_way_to_each_other(precedence):
    lanes = [Sender(500_000), Sender(300_000)]
    precedence.update(lanes, 0.1)
    assert [lane.limits for lane in lanes] == [[], []]


@pytest.mark.parametrize("slow_rate", [0, 500_000], ids=["step", "model"])
async def test_blocks_give_way_to_steps_alone(precedence, slow_rate, monkeypatch):
    monkeypatch.setattr(asyncio, "sleep", sleep := AsyncMock())
    precedence.update([Sender(slow_rate)], 0.1)
    await precedence.give_way(BLOCK_RATE // 20)
    assert sleep.await_args_list == ([] if slow_rate else [call(0.05)])


def test_a_joiner_keeps_the_bandwidth_that_a_step_does_not_need(precedence):
    model, step = Sender(500_000), Sender()
    step.is_contended = False
    precedence.update([model, step], 0.1)
    assert model.limits == []
