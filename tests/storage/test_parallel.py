"""Every item is handled once, and a failure ends the work."""

import itertools
import threading

import pytest

from patchswarm.storage.parallel import for_each


@pytest.mark.parametrize("count", [0, 1, 500])
def test_every_item_is_handled_once(count):
    seen = []
    for_each(seen.append, range(count), 4)
    assert sorted(seen) == list(range(count))


@pytest.mark.parametrize("failing", [0, 2, 100])
def test_a_failure_in_any_thread_ends_an_endless_source(failing):
    with pytest.raises(ZeroDivisionError):
        for_each(lambda item: 1 / (item - failing), itertools.count(), 4)


def test_an_error_that_another_threads_has_caused_gives_way_to_it():
    cause, has_failed = KeyError("first"), threading.Event()

    def work(item):
        if item == "this thread":
            has_failed.wait()
            raise ValueError("second") from cause
        has_failed.set()
        raise cause

    with pytest.raises(KeyError):
        for_each(work, ["this thread", "another"], 2)
