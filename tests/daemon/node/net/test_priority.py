"""A newcomer's download yields to incremental patches, and resumes as soon as they are sent."""

import asyncio
from types import SimpleNamespace
from unittest.mock import AsyncMock, call

import pytest

from patchswarm.daemon.node.net.data import priority as module
from patchswarm.daemon.node.net.data.priority import (
    BLOCK_RATE,
    CHUNK_HOLD_S,
    CREDIT_S,
    PAUSE_S,
    PRESUMED_S,
    SLOW_S,
    TrafficPriority,
)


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


def test_a_joiner_that_fills_a_queue_is_throttled_before_a_step_begins(priority):
    model, step = Sender(500_000), Sender()
    step.is_contended = False
    priority.update([model], 0.0)
    priority.note_step_chunk(0.0)
    assert model.limits == [500_000]
    for now_s in (PRESUMED_S - 0.1, PRESUMED_S):
        priority.update([model, step], now_s)
    assert model.limits == [500_000, 500_000, None]


def test_endless_patches_leave_a_joiner_half_of_the_time(priority):
    model, step, free = Sender(500_000), Sender(), []
    for tick in range(2000):
        step.began_at_s, model.limits = tick / 10, []
        priority.update([model, step], tick / 10)
        free.append(500_000 not in model.limits)
    assert not any(free[: int(CREDIT_S * 10)])
    assert sum(free[1000:]) == pytest.approx(500, abs=30)


@pytest.fixture
def clock(monkeypatch):
    """A clock that only sleeping advances."""
    clock = SimpleNamespace(now_s=0.0, monotonic=lambda: clock.now_s)

    async def sleep(duration_s):
        clock.now_s += duration_s

    monkeypatch.setattr(module, "time", clock)
    monkeypatch.setattr(module, "asyncio", SimpleNamespace(sleep=sleep, Lock=asyncio.Lock))
    return clock


@pytest.mark.parametrize(
    ("period_s", "step_s", "until_s", "share"),
    [(1, 0, 10, 1.0), (3, 0.6, 30, 0.8), (100, 100, 20, 0.1), (1000, 1000, 300, 0.45)],
    ids=["no steps", "short steps", "a long step", "endless steps"],
)
async def test_blocks_pause_for_steps_but_do_not_starve(priority, clock, period_s, step_s, until_s, share):
    priority.is_stepping = lambda: clock.now_s % period_s < step_s
    sending_s = 0.0
    while (asked_s := clock.now_s) < until_s:
        await priority.let_steps_pass()
        assert clock.now_s - asked_s < PAUSE_S + 0.02
        clock.now_s, sending_s = clock.now_s + 0.01, sending_s + 0.01
    assert sending_s / until_s == pytest.approx(share, abs=0.02)


async def test_blocks_pause_briefly_after_a_chunk_of_a_step(priority, clock):
    priority.note_step_chunk(0.0)
    await priority.let_steps_pass()
    assert clock.now_s == pytest.approx(CHUNK_HOLD_S, abs=0.011)
