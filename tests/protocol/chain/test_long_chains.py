"""The work for a chain of pending steps is linear in their number."""

from collections import Counter
from unittest.mock import Mock

import pytest

from patchswarm.protocol.swarm.patch_state import PatchState

STEPS = [10, pytest.param(100, marks=pytest.mark.extended), pytest.param(1000, marks=pytest.mark.slow)]


class Join:
    """A host that copies the first version's blocks, and meanwhile fetches the steps after it."""

    def __init__(self, world, steps):
        self.world, self.counts, self.reserved, self.stored_before = world, Counter(), 0, set()
        head = world.add("head", seeds=(), uplink=1e10)
        head.say([world.publisher.record()])
        self.first, *self.steps = (world.publish(head, chunks=1) for _ in range(steps + 1))
        self.host = world.add("late")
        self.planner = self.host.swarm.downloader.planner
        self.host.swarm.downloader.hold_off(float("inf"))
        world.until(lambda: len(self.host.swarm.gossip.routes("qwen")) > steps, 60)
        world.run(2)
        self.planner.room = self.reserve
        self.planner.follow_partial("qwen", self.first.digest)

    def reserve(self, _stream, size_bytes, _version_bytes):
        self.counts["reservations"] += 1
        self.reserved, self.stored_before = size_bytes, set(self.host.store)
        return True

    def run(self):
        self.host.swarm.downloader.hold_off(0)
        self.host.swarm.downloader.request(self.world.now_s)
        self.host.act()
        missing = [name for step in self.steps for name in step.chunks]

        def is_done():
            while missing and missing[-1] in self.host.store:
                missing.pop()
            return not missing

        self.world.until(is_done, 60)

    def count_reads(self, monkeypatch, field):
        """Count how often a field of any patch is read."""
        slot = getattr(PatchState, field)

        def read(state):
            self.counts[field] += 1
            return slot.__get__(state)

        monkeypatch.setattr(PatchState, field, property(read, slot.__set__))


@pytest.mark.parametrize("steps", STEPS)
def test_the_wanted_metadata_is_found_without_a_visit_to_each_patch(world, monkeypatch, steps):
    join = Join(world, steps)
    join.count_reads(monkeypatch, "stream")
    assert [state.attempt for state in join.planner.wanted_metadata()] == [join.first.attempt]
    assert join.counts["stream"] <= 1


@pytest.mark.parametrize("steps", STEPS)
def test_space_is_reserved_a_few_times_and_each_step_is_visited_a_bounded_number_of_times(world, monkeypatch, steps):
    join = Join(world, steps)
    join.count_reads(monkeypatch, "_expected")
    picker = join.host.swarm.downloader._requester
    picker._request_patch = Mock(wraps=picker._request_patch)
    join.run()
    assert picker._request_patch.call_count <= 10 * steps
    assert join.counts["reservations"] <= steps.bit_length() + 3
    assert join.counts["_expected"] <= 400 * steps, "a step has five events, each of which looks at 32 patches"
    assert join.reserved == 0


@pytest.mark.parametrize("steps", STEPS[:2])
def test_the_reservation_always_covers_the_rest_of_the_chain(world, steps):
    join = Join(world, steps)
    sizes = {name: len(data) for step in join.steps for name, data in step.chunks.items()}
    send, is_covered = world.send, []

    def sending(host, wire, message):
        if host is join.host and type(message).__name__ == "Request" and message.name in sizes:
            is_covered.append(join.reserved >= sum(sizes[name] for name in sizes.keys() - join.stored_before))
        send(host, wire, message)

    world.send = sending
    join.run()
    assert len(is_covered) >= steps
    assert all(is_covered)


def test_the_space_is_given_back_when_a_plan_leaves_nothing_to_fetch(world):
    join = Join(world, 10)
    assert join.planner.wanted()
    assert join.reserved > 0
    join.planner.following["qwen"].held = frozenset({join.steps[-1].digest})
    join.planner.follow_partial("qwen", b"")
    assert (join.planner.wanted(), join.reserved) == ([], 0)


def test_a_planner_without_an_index_wants_the_same_metadata(world):
    join = Join(world, 10)
    join.planner.records = None
    assert [state.attempt for state in join.planner.wanted_metadata()] == [join.first.attempt]


def test_a_refusal_stands_while_a_copy_is_tried_and_ends_once_the_host_has_the_version(world):
    join = Join(world, 10)
    join.planner.room, following = lambda _stream, size_bytes, _: not size_bytes, join.planner.following["qwen"]
    assert (join.planner.wanted(), following.has_room) == ([], False)
    join.planner.follow_partial("qwen", join.steps[-1].digest)
    assert (join.planner.wanted(), following.has_room) == ([], False)
    following.held = frozenset({join.steps[-1].digest})
    join.planner.follow_partial("qwen", b"")
    assert (join.planner.wanted(), following.has_room) == ([], True)


@pytest.mark.parametrize("awaits", ["copy", "record", "record after a deletion"])
def test_a_refusal_ends_once_the_disk_has_room_although_nothing_can_be_fetched(world, monkeypatch, awaits):
    join = Join(world, 10)
    planner = join.planner
    planner.room = room = Mock(side_effect=lambda _stream, size_bytes, _: not size_bytes)
    planner.follow_partial("qwen", b"")
    assert planner.wanted() == []
    _, size_bytes, version_bytes = room.call_args.args
    assert min(size_bytes, version_bytes) > 0
    if awaits == "copy":
        planner.follow_partial("qwen", join.steps[-1].digest)
        version_bytes = 0  # the copy has its slot
    else:
        monkeypatch.setattr(planner, "_route", lambda *_: None)
        if awaits != "record":
            planner.discard_plan("qwen")

    def after_a_plan():
        room.reset_mock()
        planner.plan("qwen")
        assert planner.wanted() == planner.wanted() == []
        return planner.following["qwen"].has_room, [call.args[1:] for call in room.call_args_list]

    full = after_a_plan()
    room.side_effect = lambda *_: True
    assert after_a_plan() == (True, [(size_bytes, version_bytes), (0, 0)])
    assert full == (False, [(size_bytes, version_bytes)])
    assert after_a_plan() == (True, [])


def test_a_release_that_failed_is_repeated(world):
    join = Join(world, 10)
    following = join.planner.following["qwen"]
    assert join.planner.wanted()
    following.held = frozenset({join.steps[-1].digest})
    for works in (False, True):
        join.planner.room = Mock(return_value=works)
        join.planner.follow_partial("qwen", b"")
        assert (join.planner.wanted(), following.has_room) == ([], works)
