"""Engines that decide by themselves when to do a long reload, in simulated time."""

from collections import Counter

import pytest

from patchswarm.protocol.gossip.turns import GONE_S, IDLE_S, LONG_S, ReloadQueue, ReloadTimes, TurnLimits, TurnQueue
from patchswarm.protocol.wire.manifest import EngineState, Phase, Reload

LOAD_S = 1200
LIMITS = TurnLimits(25, 600)


def engine(number, reload=Reload.WAITING, version=1, phase=Phase.RUNNING):
    return EngineState("s", f"{number:016x}", phase, "", reload=reload, serves=(1, version))


def roll(count, times, latest=lambda _: 2, lag_s=0):
    """Return the time and the engine of each reload. Every engine sees the others as they were `lag_s` earlier."""
    states = [engine(number, Reload.SERVING) for number in range(count)]
    queues, ends, began, history = {}, {}, [], [(-lag_s, list(states))]
    for now_s in times:
        for number, state in enumerate(states):
            if number not in queues and now_s >= ends.get(number, 0):
                is_behind = state.serves[1] < latest(now_s)
                states[number] = engine(number, Reload.WAITING if is_behind else Reload.SERVING, state.serves[1])
                queues |= {number: ReloadQueue(LIMITS, LOAD_S, now_s)} if is_behind else {}
        history.append((now_s, list(states)))
        seen = next(each for at_s, each in reversed(history) if at_s <= now_s - lag_s)
        fleet = {at.to_bytes(32): seen[at : at + 4] for at in range(0, count, 4)}
        for number, queue in list(queues.items()):
            queue.note_requests(0, 1, now_s)
            if not queue.delay(states[number], fleet, lag_s, now_s):
                states[number], ends[number] = engine(number, Reload.ASIDE, latest(now_s)), now_s + LOAD_S
                began.append((now_s, number))
                del queues[number]
    return began


def turn_at_s(others_at, used_until_s=10**6):
    queue = ReloadQueue(LIMITS, LOAD_S, 0)
    for now_s in range(0, 10**5, 10):
        queue.note_requests(min(now_s, used_until_s), 0, now_s)
        if not queue.delay(engine(10**6), {b"other": others_at(now_s)}, 0, now_s):
            return now_s
    raise AssertionError("it never got a turn")


@pytest.mark.extended
def test_a_fleet_reloads_in_four_waves():
    began = roll(200, [0, *range(3, 4 * LOAD_S, LOAD_S)])
    assert list(Counter(at_s for at_s, _ in began).values()) == [50] * 4


@pytest.mark.extended
@pytest.mark.parametrize(("count", "lag_s"), [(2, 0), (7, 0), (12, 20)])
def test_no_engine_starves_if_every_step_needs_a_reload(count, lag_s):
    began = roll(count, range(0, 15 * LOAD_S, 10), lambda now_s: 2 + now_s // 60, lag_s)
    assert [number for _, number in began[: 2 * count]] == 2 * list(range(count))
    assert max(sum(at_s <= now_s < at_s + LOAD_S for at_s, _ in began) for now_s, _ in began) == LIMITS.wave(count)


@pytest.mark.parametrize(
    ("others_at", "expected_s"),
    [
        pytest.param(lambda _: [], 0, id="alone"),
        pytest.param(lambda _: [engine(1, Reload.NONE)], 0, id="down or of an earlier release"),
        pytest.param(lambda _: [engine(1, Reload.SERVING)], 10, id="serves"),
        pytest.param(lambda _: [engine(1)], 10 + IDLE_S, id="takes no free place"),
        pytest.param(lambda now_s: [engine(1, Reload.ASIDE)] * (now_s <= 100), 100 + GONE_S, id="dies"),
        pytest.param(lambda _: [engine(1, Reload.NONE, phase=Phase.RESTARTING)], 3 * LOAD_S, id="restarts for ever"),
        pytest.param(lambda now_s: [engine(now_s, Reload.BEGUN)], 3 * LOAD_S, id="changes its ID"),
        pytest.param(lambda _: [engine(n, Reload.ASIDE) for n in range(32)], 3 * LOAD_S, id="invents engines"),
        pytest.param(lambda now_s: [engine(n) for n in range(5 + now_s % 20)], 12 * LOAD_S, id="fakes progress"),
    ],
)
def test_another_host_delays_a_reload_only_so_long(others_at, expected_s):
    assert turn_at_s(others_at) == expected_s


def test_an_engine_that_gets_no_more_requests_stops_waiting():
    assert turn_at_s(lambda _: [engine(1, Reload.ASIDE)], used_until_s=500) == 500 + LOAD_S / 4


@pytest.mark.parametrize(("other", "waits"), [(Reload.ASIDE, True), (Reload.SERVING, False)])
def test_a_restart_waits_for_a_reload(other, waits):
    own = EngineState("s", "f", Phase.WAITING, "new")
    assert bool(TurnQueue(LIMITS, 0).delay(own, {b"other": [engine(1, other)]}, 0, 10)) == waits


def test_a_measurement_replaces_the_estimate():
    times = ReloadTimes()
    assert times.expected_s(1, 16e9, 90) < LONG_S < times.expected_s(1, 16e9, 600)
    assert [times.expected_s(share, 1e12, 0) for share in (0, 0.5, 1)] == [0, 500, 1000]
    times.measured(1, 20)
    assert [times.expected_s(share, 1e12, 3000) for share in (0, 0.5, 1)] == [0, 10, 20]
    times.measured(0.5, 3)
    times.measured(0, 99)
    assert [times.expected_s(share, 1e12, 3000) for share in (0, 0.5, 1)] == [0, 3, 20]


@pytest.mark.parametrize(
    ("asking", "running", "now_s", "expected"),
    [(1, 0, 29, False), (1, 0, 30, True), (0, 0, 30, False), (2, 0, 0, True), (8, 8, 0, False), (9, 8, 0, True)],
)
def test_requests_end_the_wait_only_if_they_outweigh_those_that_are_served(asking, running, now_s, expected):
    assert ReloadQueue(LIMITS, LOAD_S, 0).is_in_demand(asking, running, now_s) == expected


@pytest.mark.parametrize(
    ("sizes", "invented", "percent", "expected"),
    [([1] * 4, 32, 25, 1), ([8], 0, 25, 2), ([8, 8], 0, 25, 4), ([8, 8], 0, 0, 1)],
)
def test_the_first_wave_is_a_share_of_the_real_engines(sizes, invented, percent, expected):
    real = {bytes([at]): [engine(100 * at + n) for n in range(size)] for at, size in enumerate(sizes)}
    fleet = real | {b"liar": [engine(1000 + n, Reload.SERVING) for n in range(invented)]}
    owns = [each for listed in real.values() for each in listed]
    assert (
        sum(not ReloadQueue(TurnLimits(percent, 600), LOAD_S, 0).delay(own, fleet, 0, 10) for own in owns) == expected
    )


@pytest.mark.parametrize(("listed_as", "waits"), [(Reload.NONE, False), (Reload.WAITING, True)])
def test_an_engine_whose_daemon_tells_of_no_barriers_does_not_wait_for_a_restart(listed_as, waits):
    fleet = {b"own": [engine(2, listed_as)], b"other": [engine(1, Reload.NONE, phase=Phase.RESTARTING)]}
    assert bool(ReloadQueue(LIMITS, LOAD_S, 0).delay(engine(2), fleet, 0, 10)) == waits
