"""Skips and full transitions are made in the background, so that late joiners get in cheaply."""

import pytest
from support.checkpoints import files_of, model, stepped, write
from support.logs import said
from support.timing import wait_until

pytestmark = pytest.mark.extended


def configured(node, stream, **keys):
    """Set keys of a stream's table, and restart the node."""
    node.configure({f"stream.{stream}": keys})
    if node.running:
        node.stop()
    node.start()


def published(fleet, stream, tmp_path, random, versions, tensors, **options):
    """Publish steps; the last directory and its tensors."""
    for number in versions:
        directory = write(tmp_path / str(number), tensors)
        fleet.publish(directory, stream, **options)
        tensors = stepped(tensors, random)
    return directory, tensors


def test_a_joiner_with_the_base_takes_the_skip(own_fleet, stream, tmp_path, random):
    fleet, tensors = own_fleet, model()
    configured(fleet.head, stream, anchor_every=4)
    base = write(tmp_path / "base", tensors)
    fleet.publish(base, stream, "--base")
    directory, _ = published(fleet, stream, tmp_path, random, range(2, 6), stepped(tensors, random))
    made = wait_until(lambda: said(fleet.head, "snapshot created"))[0]
    assert (made["kind"], made["version"]) == ("skip", 5)
    late = fleet.add("late", "eu-west/b", start=False)
    configured(late, stream, base=str(base))
    fleet.check(late, stream, 5, files_of(directory))


def test_every_few_versions_a_skip_leads_from_the_last_anchor_to_the_newest(own_fleet, stream, tmp_path, random):
    fleet = own_fleet
    configured(fleet.head, stream, anchor_every=2)
    sleeper = fleet.add("sleeper", "eu-west/b")
    _, tensors = published(fleet, stream, tmp_path, random, [1], model())
    sleeper.stop()
    for number in (2, 3):
        directory, tensors = published(fleet, stream, tmp_path, random, [number], tensors)
    skip = wait_until(lambda: said(fleet.head, "snapshot created"))[0]
    assert (skip["kind"], skip["version"]) == ("skip", 3)
    sleeper.start()
    fleet.check(sleeper, stream, 3, files_of(directory))


def test_a_full_transition_is_made_as_often_as_asked(own_fleet, stream, tmp_path, random):
    fleet = own_fleet
    configured(fleet.head, stream, anchor_every=0, full_every=3)
    directory, tensors = published(fleet, stream, tmp_path, random, range(1, 5), model())
    full = wait_until(lambda: said(fleet.head, "snapshot created"))[0]
    assert (full["kind"], full["version"]) == ("full", 4)
    late = fleet.add("late", "eu-west/b")
    fleet.check(late, stream, 4, files_of(directory))
    fleet.publish(write(tmp_path / "5", tensors), stream)


def test_the_ways_in_outlive_the_retention_of_everything_else(own_fleet, stream, tmp_path, random):
    fleet = own_fleet
    fleet.head.configure({"storage": {"retain_versions": 1}})
    configured(fleet.head, stream, anchor_every=2)
    directory, _ = published(fleet, stream, tmp_path, random, range(1, 7), model())
    wait_until(lambda: said(fleet.head, "old chunks deleted"))
    late = fleet.add("late", "eu-west/b")
    fleet.check(late, stream, 6, files_of(directory))
