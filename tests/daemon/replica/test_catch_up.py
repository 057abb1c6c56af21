"""How many steps a lagging reader gets at a time, and what is kept for it."""

from types import SimpleNamespace

from patchswarm.daemon.replica import catch_up
from patchswarm.daemon.replica.catch_up import CatchUp
from patchswarm.protocol.wire.manifest import Route

MODEL_BYTES = 10**12


def steps(first, last):
    """Steps with 0.15% changed, four of which fit one delta."""
    parts = [SimpleNamespace(size=1_200_000_000)]
    return [
        SimpleNamespace(epoch=1, version=n, source=b"%d" % (n - 1), target=b"%d" % n, kind=Route.STEP, parts=parts)
        for n in range(first, last + 1)
    ]


def test_a_reader_that_gains_ground_keeps_small_deltas_however_often_it_asks():
    tracker = CatchUp()
    assert [len(tracker.span(steps(first, 60), MODEL_BYTES)) for first in (1, 1, 1, 5, 9, 59)] == [4, 4, 4, 4, 4, 2]


def test_the_lag_stays_bounded_if_many_steps_arrive_during_each_update():
    tracker, held, newest, lags = CatchUp(), 0, 1, []
    for _ in range(50):
        span = tracker.span(steps(held + 1, newest), MODEL_BYTES)
        tracker.span(steps(newest, newest), MODEL_BYTES)  # another reader is current
        assert tracker.span(steps(held + 1, newest), MODEL_BYTES) == span
        held, newest = span[-1].version, newest + 10
        lags.append(newest - held)
    assert max(lags) < 30


def test_a_reader_that_waits_for_files_keeps_its_steps_whatever_others_ask(monkeypatch):
    tracker, stored, clock = CatchUp(), steps(1, 5), SimpleNamespace(monotonic=lambda: 0.0)
    monkeypatch.setattr(catch_up, "time", clock)
    tracker.asked(stored[0], [], MODEL_BYTES, is_awaited=False)
    tracker.asked(stored[3], [], MODEL_BYTES, is_awaited=True)
    clock.monotonic = lambda: 10 * catch_up.PATIENCE_S
    assert tracker.needed(stored, is_read=True) == (b"1", stored[1:])
    tracker.asked(stored[3], [], MODEL_BYTES, is_awaited=False)
    assert tracker.needed(stored, is_read=False) == (b"4", stored[4:])
    clock.monotonic = lambda: 11 * catch_up.PATIENCE_S
    assert tracker.needed(stored, is_read=False) == (b"", [])


def test_only_a_reader_that_is_far_behind_holds_the_slot():
    tracker = CatchUp()
    tracker.asked(*steps(1, 1), steps(3, 6), MODEL_BYTES, is_awaited=False)
    tracker.asked(*steps(1, 1), steps(3, 3), MODEL_BYTES // 100, is_awaited=False)  # one step, however large
    assert not tracker.holds_slot(is_read=False)
    tracker.asked(*steps(1, 1), steps(3, 7), MODEL_BYTES, is_awaited=False)
    assert tracker.holds_slot(is_read=False)
