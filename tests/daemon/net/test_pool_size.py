"""Widening: how lanes to a peer grow with what holds them back."""

from types import SimpleNamespace

import pytest

from patchswarm.daemon.net.pool_size import CAPPED_GROWTH, PoolSizer

LOOK_S = 0.25


class Lanes:
    """Lanes that open at once and carry one byte a second each, `most` together."""

    def __init__(self, most=1000, *, is_capped=False, path_is_full=False):
        self.lane = SimpleNamespace(is_full=True, is_capped=is_capped, path_is_full=path_is_full)
        self.most, self.count, self.now_s, self.widening = most, 1, 0.0, PoolSizer()

    def after(self, seconds, *, has_backlog=True):
        for _ in range(round(seconds / LOOK_S)):
            rate = min(self.count, self.most)
            self.count += self.widening.connections_to_add(
                [self.lane] * self.count, rate, self.now_s, has_backlog=has_backlog
            )
            self.now_s += LOOK_S
        return self.count


def test_lanes_double_each_second_that_chunks_wait_until_that_brings_no_more():
    lanes = Lanes(most=4)
    assert [lanes.after(1) for _ in range(6)] == [1, 2, 4, 8, 8, 8]


def test_where_buffers_are_the_limit_they_multiply_at_once_and_then_get_time_to_open():
    lanes = Lanes(is_capped=True)
    assert [lanes.after(LOOK_S, has_backlog=False) for _ in range(4)] == [CAPPED_GROWTH] * 4


@pytest.mark.parametrize("is_capped", [False, True])
def test_a_path_with_a_queue_gets_none(is_capped):
    assert Lanes(is_capped=is_capped, path_is_full=True).after(10) == 1


def test_none_are_added_while_nothing_waits():
    assert Lanes().after(10, has_backlog=False) == 1


def test_short_versions_with_pauses_between_them_add_none():
    lanes = Lanes()
    for _ in range(10):
        assert lanes.after(0.5) == 1
        lanes.now_s += 5


def test_lanes_that_broke_grow_back():
    lanes = Lanes(most=4)
    grown = lanes.after(10)
    lanes.count = 1
    assert lanes.after(10) == grown
