"""What is kept for a lagging reader."""

from types import SimpleNamespace

import pytest

from patchswarm.daemon.node.replica import catch_up
from patchswarm.daemon.node.replica.catch_up import CatchUp
from patchswarm.protocol.wire.manifest import Route

MODEL_BYTES = 10**12


def steps(first, last):
    """Steps with 0.15% changed."""
    parts = [SimpleNamespace(size=1_200_000_000)]
    return [
        SimpleNamespace(order=(1, n), version=n, source=b"%d" % (n - 1), target=b"%d" % n, kind=Route.STEP, parts=parts)
        for n in range(first, last + 1)
    ]


@pytest.fixture
def clock(monkeypatch):
    clock = SimpleNamespace(now_s=0.0)
    monkeypatch.setattr(catch_up, "time", SimpleNamespace(monotonic=lambda: clock.now_s))
    return clock


def ask(tracker, start, end, *read):
    tracker.asked((1, start), (1, end), [], MODEL_BYTES, [(1, version) for version in read])


def kept(tracker, *read, newest=9):
    """Return the readers' versions, and the first step that is kept."""
    held, pinned = tracker.needed(steps(1, newest), [(1, version) for version in read])
    return sorted(version for _, version in held), pinned[0].version if pinned else None


def test_a_reader_that_waits_for_files_keeps_its_steps_whatever_others_ask(clock):
    tracker = CatchUp()
    ask(tracker, 1, 2)
    ask(tracker, 2, 4, 2)
    clock.now_s += 10 * catch_up.PATIENCE_S
    assert kept(tracker, 2) == ([1, 2], 2)
    ask(tracker, 2, 4)
    ask(tracker, 4, 5)
    assert kept(tracker) == ([4], 5)
    clock.now_s += catch_up.PATIENCE_S
    assert kept(tracker) == ([], None)


def test_a_first_load_keeps_its_steps_while_another_reader_follows(clock):
    tracker = CatchUp()
    for version in range(5, 9):
        ask(tracker, version, version + 1, 2)
        assert kept(tracker, 2) == ([2, version], 3)
        clock.now_s += catch_up.PATIENCE_S / 2
    assert kept(tracker) == ([2, 8], 3)
    assert kept(tracker, 2, newest=3 + catch_up.MAX_PENDING_STEPS) == ([8], 9)


def test_leases_of_later_versions_keep_nothing_for_a_reader_that_has_gone(clock):
    tracker = CatchUp()
    ask(tracker, 1, 2)
    clock.now_s += catch_up.PATIENCE_S
    assert kept(tracker, 8) == ([8], 9)


def test_only_a_reader_that_is_far_behind_holds_the_slot():
    tracker = CatchUp()
    tracker.asked((1, 1), (1, 2), steps(3, 6), MODEL_BYTES, ())
    tracker.asked((1, 1), (1, 2), steps(3, 3), MODEL_BYTES // 100, ())  # one step, however large
    assert not tracker.holds_slot(is_read=False)
    tracker.asked((1, 1), (1, 2), steps(3, 7), MODEL_BYTES, ())
    assert tracker.holds_slot(is_read=False)


def test_a_hold_that_ends_before_retention_has_seen_it_keeps_the_steps_that_lead_on(clock):
    tracker = CatchUp()
    tracker.hold([catch_up.HeldVersion((1, 2), b"2", None)])
    tracker.hold([])
    assert kept(tracker) == ([2], 3)
    clock.now_s += catch_up.PATIENCE_S
    assert kept(tracker) == ([], None)


@pytest.mark.parametrize(
    ("copy", "needed"), [((1, 2), [3, 4, 5]), ((1, 4), [5]), ((1, 5), []), (None, [6, 7])], ids=str
)
def test_a_held_version_needs_exactly_the_steps_from_its_copy_or_else_those_after_it(copy, needed):
    held = catch_up.HeldVersion((1, 5), b"5", copy)
    assert [each.version for each in steps(1, 7) if held.needs(each)] == needed
    assert not any(held.needs(SimpleNamespace(order=each.order, kind=Route.FULL)) for each in steps(1, 7))
