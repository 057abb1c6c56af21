"""How a peer's pool of data connections grows, depending on what limits it."""

from types import SimpleNamespace

import pytest

from patchswarm.daemon.node.net.data.pool_size import CAPPED_GROWTH, PoolSizer

LOOK_S = 0.25


class Pool:
    """Connections that open at once and carry one byte per second each, up to `most` in total."""

    def __init__(self, most=1000, *, is_capped=False, path_is_full=False):
        self.connection = SimpleNamespace(is_full=True, is_capped=is_capped, path_is_full=path_is_full)
        self.most, self.count, self.now_s, self.widening = most, 1, 0.0, PoolSizer()

    def after(self, seconds, *, has_backlog=True):
        for _ in range(round(seconds / LOOK_S)):
            rate = min(self.count, self.most)
            self.count += self.widening.connections_to_add(
                [self.connection] * self.count, rate, self.now_s, has_backlog=has_backlog
            )
            self.now_s += LOOK_S
        return self.count


def test_the_pool_doubles_each_second_of_backlog_until_throughput_stops_rising():
    connections = Pool(most=4)
    assert [connections.after(1) for _ in range(6)] == [1, 2, 4, 8, 8, 8]


def test_a_buffer_limit_multiplies_the_pool_at_once_and_then_allows_time_to_open():
    connections = Pool(is_capped=True)
    assert [connections.after(LOOK_S, has_backlog=False) for _ in range(4)] == [CAPPED_GROWTH] * 4


@pytest.mark.parametrize("is_capped", [False, True])
def test_a_path_with_a_queue_gets_no_more_connections(is_capped):
    assert Pool(is_capped=is_capped, path_is_full=True).after(10) == 1


def test_none_are_added_without_a_backlog():
    assert Pool().after(10, has_backlog=False) == 1


def test_short_versions_with_pauses_between_them_add_none():
    connections = Pool()
    for _ in range(10):
        assert connections.after(0.5) == 1
        connections.now_s += 5


def test_broken_connections_grow_back():
    connections = Pool(most=4)
    grown = connections.after(10)
    connections.count = 1
    assert connections.after(10) == grown
