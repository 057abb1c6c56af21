"""A delta covers as many whole steps as fit its limit."""

import pytest

from patchswarm.daemon.node.replica.delta_limit import DeltaLimit
from patchswarm.storage.errors import LoadInFullError


def test_only_a_delta_over_the_configured_limit_is_refused():
    limit = DeltaLimit(None)
    limit.check(1 << 40)
    limit.max_bytes = 100
    limit.check(100)
    with pytest.raises(LoadInFullError, match="101 bytes"):
        limit.check(101)


@pytest.mark.parametrize(("room_bytes", "count"), [(9, 1), (29, 1), (30, 2), (59, 2), (60, 3)])
def test_a_delta_takes_the_first_steps_that_fit_and_at_least_one(room_bytes, count):
    limit, sizes = DeltaLimit(None), [10, 20, 30]
    limit._layout_of, limit._size_of, limit._room_bytes = int, int, lambda _: room_bytes
    assert limit.span(sizes) == sizes[:count]
