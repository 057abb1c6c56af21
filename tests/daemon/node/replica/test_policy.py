"""When a host applies its pending steps, and how many."""

import math
from types import SimpleNamespace

import pytest

from patchswarm.daemon.node.replica.catch_up import MAX_PENDING_STEPS
from patchswarm.daemon.node.replica.policy import AUTO_STEPS, MIN_PENDING_BYTES, Demand, State, due, scale, why_long

NODE = b"node"
BASE = SimpleNamespace(epoch=1, version=10, order=(1, 10), manifest=b"base", layout=SimpleNamespace(size=1 << 30))


def step(version, epoch=1, size=0):
    return SimpleNamespace(epoch=epoch, version=version, order=(epoch, version), parts=[SimpleNamespace(size=size)])


STEPS = step(11), step(12), step(13)


@pytest.mark.parametrize(
    ("given", "count"),
    [
        ({}, 0),
        ({"demands": [Demand((1, 10), False, "reader")]}, 0),
        ({"demands": [Demand((1, 11), False, "reader")]}, 3),
        ({"demands": [Demand((1, 13), True, "reader"), Demand((1, 12), True, "reader")], "wanted": "engine"}, 2),
        ({"wanted": "engine"}, 3),
        ({"lacks_room": True}, 3),
    ],
)
def test_steps_are_applied_when_needed_and_never_past_a_version_that_a_reader_asks_for(given, count):
    assert due(State(NODE, BASE, STEPS, **given))[0] == STEPS[:count]


def test_a_new_epoch_is_applied_at_once():
    steps = step(11), step(1, epoch=2)
    assert due(State(NODE, BASE, steps)) == (steps, "a new epoch began")


@pytest.mark.parametrize("is_reached", [False, True])
def test_the_pending_chain_is_limited_in_steps_in_version_numbers_and_in_bytes(is_reached):
    most, long = (math.ceil(limit * scale(NODE, BASE)) - 1 + is_reached for limit in (MAX_PENDING_STEPS, AUTO_STEPS))
    assert bool(due(State(NODE, BASE, STEPS[:1] * most))[0]) is is_reached
    assert bool(due(State(NODE, BASE, (step(10 + most),), has_old_followers=True))[0]) is is_reached
    assert bool(why_long(State(NODE, BASE, STEPS[:1] * long))) is is_reached
    for share, size in (0.5, 1 << 29), (1e-9, MIN_PENDING_BYTES):
        assert bool(why_long(State(NODE, BASE, (step(11, size=size + is_reached),), pending_share=share))) is is_reached
