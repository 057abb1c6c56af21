"""A job uses the model only while the engine's thread waits for it."""

import math
import threading

import pytest

pytest.importorskip("torch")

from support.timing import PATIENCE_S

from patchswarm.daemon.engines.slices import Job, aside, breathe, due


def test_a_job_parks_when_its_slice_is_used_up():
    steps = []

    def work():
        for step in range(3):
            steps.append((step, due()))
            breathe()
        return "done"

    job = Job(work)
    assert steps == []
    assert not job.advance(0)
    assert steps == [(0, True)]
    assert job.advance(math.inf)
    assert (steps[1:], job.result()) == ([(1, False), (2, False)], "done")


def test_work_aside_holds_nobody_up_and_then_waits_for_its_turn():
    release, left, steps = threading.Event(), threading.Event(), []

    def work():
        with aside():
            release.wait()
            breathe()
            left.set()
        steps.append("model")

    job = Job(work)
    assert not job.advance(0.001)
    release.set()
    assert left.wait(PATIENCE_S)
    assert steps == []
    assert job.advance(math.inf)
    assert steps == ["model"]


def test_a_cancelled_job_unwinds_through_a_loaders_handlers():
    steps = []

    def work():
        try:
            breathe()
        except Exception:
            steps.append("swallowed")
        finally:
            steps.append("restored")
        steps.append("went on")

    job = Job(work)
    job.advance(0)
    job.cancel()
    assert steps == ["restored"]


def test_a_failure_is_raised_by_the_result():
    job = Job(lambda: 1 / 0)
    assert job.advance()
    with pytest.raises(ZeroDivisionError):
        job.result()
