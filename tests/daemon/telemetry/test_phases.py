"""A long phase is logged when it begins, and again at intervals until it ends."""

import asyncio
from types import SimpleNamespace

import pytest

from patchswarm.daemon.telemetry import phases


@pytest.fixture
def clock(monkeypatch):
    """Stands in for the event loop. `run` moves the time forward, and `lines` has what was logged and when."""
    timers, made = [], SimpleNamespace(now_s=0.0, lines=[])

    def call_later(delay_s, call, *arguments):
        timers.append(timer := (made.now_s + delay_s, call, arguments))
        return SimpleNamespace(cancel=lambda: timer in timers and timers.remove(timer))

    def run(until_s):
        while timers and timers[0][0] <= until_s:
            made.now_s, call, arguments = timers.pop(0)
            call(*arguments)
        made.now_s = until_s

    made.run, made.log = run, lambda event, **fields: made.lines.append((made.now_s, event, fields))
    loop = SimpleNamespace(time=lambda: made.now_s, call_later=call_later)
    monkeypatch.setattr(asyncio, "get_running_loop", lambda: loop)
    return made


def test_a_phase_is_repeated_until_it_ends(clock):
    with phases.phase(clock.log, "loading", version=3):
        clock.run(40)
    clock.run(1000)
    assert clock.lines == [
        (0, "loading", {"version": 3}),
        (15, "still loading", {"version": 3, "elapsed_s": 15}),
        (30, "still loading", {"version": 3, "elapsed_s": 30}),
    ]


def test_a_quiet_phase_is_logged_only_if_it_lasts_and_the_next_one_ends_it(clock):
    log = phases.PhaseLog(clock.log)
    log.begin("brief", quiet_s=5)
    clock.run(4)
    log.begin("slow", quiet_s=5)
    clock.run(25)
    assert clock.lines == [(9, "slow", {}), (24, "still slow", {"elapsed_s": 20})]


def test_a_wait_of_a_day_has_a_line_every_five_minutes(clock):
    with phases.phase(clock.log, "waiting"):
        clock.run(86400)
    assert clock.lines[-1][0] - clock.lines[-2][0] == pytest.approx(300)
