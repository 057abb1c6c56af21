"""Every item is handled once, and a failure ends the work."""

import itertools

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
