"""Engines that decide by themselves when to restart, in simulated time."""

import random
from collections import Counter

import pytest

from patchswarm.protocol.gossip.turns import GONE_S, IDLE_S, STOP_S, TurnLimits, TurnQueue
from patchswarm.protocol.wire.manifest import EngineState, Phase

START_S = 1800
LIMITS = TurnLimits(25, 7200)


def engine(number, phase=Phase.WAITING, setup="new", **more):
    return EngineState("s", f"{number:016x}", phase, setup, **more)


def failed(number):
    return engine(number, Phase.RUNNING, "old", failed="new", cause="unknown model type")


def node(number):
    return number.to_bytes(32)


def roll(count, *, per_node=1, lag_s=0.0, arrives=lambda _: 0, fails=lambda _: False, times=range(0, 20000, 10)):
    """Return when each engine began its restart. Every engine sees the others as they were `lag_s` earlier."""
    states = [engine(number, Phase.RUNNING, "old") for number in range(count)]
    queues, began, history = {}, {}, [(-lag_s, list(states))]
    for now_s in times:
        for number, state in enumerate(states):
            if number not in queues and now_s >= arrives(number):
                states[number], queues[number] = engine(number), TurnQueue(LIMITS, now_s)
            elif state.phase is Phase.RESTARTING and now_s >= began[number] + START_S:
                states[number] = failed(number) if fails(number) else engine(number, Phase.RUNNING)
        history.append((now_s, list(states)))
        seen = next(each for at_s, each in reversed(history) if at_s <= now_s - lag_s)
        fleet = {node(at): seen[at : at + per_node] for at in range(0, count, per_node)}
        for number, queue in queues.items():
            if number not in began and not queue.delay(states[number], fleet, lag_s, now_s):
                began[number], states[number] = now_s, engine(number, Phase.RESTARTING)
        history.append((now_s, list(states)))
    return began


def most_at_once(began):
    return max(sum(at_s <= now_s < at_s + START_S for at_s in began.values()) for now_s in began.values())


def turn_at_s(fleet_at, own=None, step_s=10):
    """Return when one engine may restart, and what it said before."""
    queue, said = TurnQueue(LIMITS, 0), set()
    for now_s in range(0, 10**6, step_s):
        if not (why := queue.delay(own or engine(1000), fleet_at(now_s), 0, now_s)):
            return now_s, said
        said.add(why)
    raise AssertionError(said)


@pytest.mark.slow
def test_a_thousand_engines_restart_in_five_waves():
    began = roll(1000, per_node=8, times=[0, *range(3, 5 * START_S, START_S)])
    assert list(Counter(began.values()).values()) == [1, 250, 250, 250, 249]
    assert max(began.values()) + START_S == pytest.approx(2.5 * 3600, abs=10)


@pytest.mark.parametrize("seed", range(3))
def test_late_versions_and_late_records_break_neither_the_first_try_nor_the_share(seed):
    chance = random.Random(seed)
    arrivals = [chance.uniform(0, 200) for _ in range(12)]
    began = roll(12, per_node=2, lag_s=20, arrives=arrivals.__getitem__, times=range(0, 10000, 10))
    first, second, *_ = sorted(began.values())
    assert (len(began), most_at_once(began)) == (12, 3)
    assert second >= first + START_S


@pytest.mark.extended
def test_a_bad_version_reaches_ever_fewer_engines():
    began = roll(40, fails=lambda _: True, times=range(0, 24 * 3600, 600))
    assert [round(each / 3600) for each in began.values()] == [0, 2, 4, 8, 16]
    assert most_at_once(began) == 1


def test_a_broken_host_stops_the_others_once():
    began = roll(8, fails=lambda number: number == 0, times=range(0, 20000, 20))
    assert began[1] == pytest.approx(START_S + STOP_S, abs=60)
    assert began[2] == began[3] == began[1] + START_S
    assert len(began) == 8


def test_an_engine_that_is_alone_does_not_wait():
    assert turn_at_s(lambda _: {node(1): [engine(1000)]}) == (0, set())


def test_a_failure_is_named_and_a_success_lifts_the_stop():
    def fleet_at(now_s):
        return {node(1): [failed(1)], node(2): [engine(2, Phase.RUNNING, "new" if now_s >= 500 else "")]}

    assert turn_at_s(fleet_at) == (500, {"that failed on node 0000000000: unknown model type"})


def test_a_failure_stops_neither_another_setup_nor_the_engine_that_had_it():
    assert turn_at_s(lambda _: {node(1): [failed(1)]}, engine(1000, setup="mended"))[0] == 10
    stopped = {node(1): [failed(1)], node(2): [engine(2)]}
    assert turn_at_s(lambda _: stopped, engine(1000, failed="new"))[0] == 10


def test_a_false_success_costs_one_wave():
    fleet = {node(0): [engine(0, Phase.RUNNING)]} | {node(number): [failed(number)] for number in (1, 2, 3)}
    assert turn_at_s(lambda _: fleet)[0] == STOP_S


def test_a_host_that_vanishes_frees_its_place_but_not_while_its_daemon_restarts():
    def fleet_at(now_s):
        return {} if 100 < now_s < 120 or now_s > 500 else {node(1): [engine(1, Phase.RESTARTING)]}

    assert turn_at_s(fleet_at)[0] == 500 + GONE_S


@pytest.mark.parametrize(
    ("lie", "limit_s"),
    [
        (lambda _: [engine(1)], 2 * IDLE_S),
        (lambda now_s: [engine(now_s % 29 * 32 + each) for each in range(32)], 33 * IDLE_S),
        (lambda now_s: [engine(now_s % 999, Phase.RESTARTING)], LIMITS.restart_s),
        (lambda _: [engine(each, Phase.RESTARTING) for each in range(32)], LIMITS.restart_s),
        (lambda _: [engine(0, Phase.RESTARTING), *[engine(1, Phase.RUNNING, "old")] * 31], LIMITS.restart_s),
        (lambda _: [engine(0, Phase.RUNNING), *[engine(1, Phase.RESTARTING)] * 31], 1.1 * LIMITS.restart_s),
        (lambda _: [failed(each) for each in range(32)], STOP_S),
        (lambda now_s: [[engine(1), failed(1), engine(1, Phase.RESTARTING)][now_s // 10 % 3]], 8 * IDLE_S),
    ],
)
def test_a_liar_delays_a_turn_for_a_limited_time(lie, limit_s):
    assert 10 < turn_at_s(lambda now_s: {node(1): lie(now_s)})[0] <= limit_s
