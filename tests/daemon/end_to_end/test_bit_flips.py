"""Flipped bits: they are found, the version is withdrawn and mended, and nobody else is harmed."""

import json
from pathlib import Path

import pytest
from support.checkpoints import files_of, model, stepped, write
from support.logs import said
from support.streams import flip
from support.timing import wait_until

from patchswarm.daemon.errors import Exit

pytestmark = pytest.mark.extended


def slots_of(node, stream):
    """Paths of the slots, by "v3" for a version and "twin-3" or the like for a twin."""
    return {path.name: path for path in (node.home / "slots" / stream).iterdir() if path.is_dir()}


def verified(node, stream, *options, expect=0):
    """What `patchswarm verify --json` says of each slot."""
    return json.loads(node.command("verify", "--stream", stream, *options, "--json", expect=expect).stdout)["slots"]


def twin_of(node, stream, version):
    """Wait until the twin of a version is made, as the next verification shows; its path."""
    twins = wait_until(lambda: [slot for slot in node.client.verify(stream) if slot.version == version and slot.twin])
    return Path(twins[0].path)


def test_verify_tells_of_each_slot_that_its_blocks_are_right(fleet, stream, tmp_path):
    fleet.publish(write(tmp_path / "1", model()), stream)
    slots = verified(fleet.nodes["west"], stream)
    assert [slot["bad"] for slot in slots] == [0] * len(slots)
    assert all(slot["blocks"] >= 1 and not slot["problem"] for slot in slots)
    assert "VERSION" in fleet.nodes["west"].command("verify", "--stream", stream).stdout


def test_a_flipped_bit_in_the_heads_slot_does_not_reach_anyone(fleet, stream, tmp_path, random):
    tensors = model()
    fleet.publish(write(tmp_path / "1", tensors), stream)
    for number in range(2, 6):
        tensors = stepped(tensors, random)
        for path in slots_of(fleet.head, stream).values():
            flip(path / "model.safetensors", -(1000 * number))
        fleet.publish(write(tmp_path / str(number), tensors), stream)


def test_a_flipped_bit_in_a_replicas_slot_is_mended_from_its_twin(fleet, stream, tmp_path, random):
    node, tensors = fleet.nodes["west"], model()
    directory = write(tmp_path / "1", tensors)
    fleet.publish(directory, stream)
    twin_of(node, stream, 1)
    flip(slots_of(node, stream)["v1"] / "model.safetensors", -1000)
    slots = verified(node, stream, "--repair")
    assert [(slot["bad"], slot["left"]) for slot in slots if not slot["twin"]] == [(1, 0)]
    fleet.check(node, stream, 1, files_of(directory))
    assert "repaired" in node.client.status(stream).last_error.detail
    fleet.publish(write(tmp_path / "2", stepped(tensors, random)), stream)


def test_verify_without_repair_tells_of_the_damage_and_the_daemon_mends_it(fleet, stream, tmp_path):
    node = fleet.nodes["east"]
    directory = write(tmp_path / "1", model())
    fleet.publish(directory, stream)
    twin_of(node, stream, 1)
    flip(slots_of(node, stream)["v1"] / "model.safetensors", -1000)
    slots = verified(node, stream, expect=Exit.DAMAGED)
    assert sum(slot["left"] for slot in slots) == 1
    fleet.check(node, stream, 1, files_of(directory))


def test_a_damaged_spare_does_not_become_a_version_when_all_is_verified_first(own_fleet, stream, tmp_path, random):
    fleet, tensors = own_fleet, model()
    node = fleet.add("node", "eu-west/b", config={"storage": {"verify": "full"}})
    fleet.publish(write(tmp_path / "1", tensors), stream)
    for number in range(2, 4):
        flip(twin_of(node, stream, number - 1) / "model.safetensors", -1000)
        tensors = stepped(tensors, random, fraction=1e-5)
        fleet.publish(write(tmp_path / str(number), tensors), stream)
        assert node.client.status(stream).proven


def flip_all_copies(node, stream):
    """Flip the same bit in the version and in its twin, so that neither mends the other."""
    for path in (twin_of(node, stream, 1), slots_of(node, stream)["v1"]):
        flip(path / "model.safetensors", -1000)


def test_a_stored_snapshot_mends_a_version_without_any_peer(own_fleet, stream, tmp_path):
    fleet = own_fleet
    node = fleet.add("node", "eu-west/b")
    directory = write(tmp_path / "1", model())
    fleet.publish(directory, stream)
    twin_of(node, stream, 1)
    fleet.head.stop()
    flip_all_copies(node, stream)
    assert sum(slot["left"] for slot in verified(node, stream, "--repair")) == 0
    fleet.check(node, stream, 1, files_of(directory))


def test_with_every_slot_leased_steps_gather_and_are_taken_in_one_go(fleet, stream, tmp_path, random):
    node, tensors = fleet.nodes["west"], model()
    fleet.publish(write(tmp_path / "1", tensors), stream)
    tensors = stepped(tensors, random)
    with node.client.lease(stream, 1, ttl_s=120):
        fleet.publish(write(tmp_path / "2", tensors), stream)
        with node.client.lease(stream, 2, ttl_s=120):
            for number in range(3, 7):
                tensors = stepped(tensors, random)
                directory = write(tmp_path / str(number), tensors)
                fleet.publish(directory, stream, on=[fleet.nodes["east"]])
            wait_until(lambda: 6 in {each.version for each in node.client.lives(stream) if "complete" in each.moments})
            assert node.client.version(stream).version == 2
    fleet.check(node, stream, 6, files_of(directory))

    def committed():
        return [each["version"] for each in said(node, "committed") if each["stream"] == stream]

    wait_until(lambda: 6 in committed())
    assert committed() == [1, 2, 6], "what lay between came along"


def test_one_slot_changes_in_place(own_fleet, stream, tmp_path, random):
    fleet, tensors = own_fleet, model()
    node = fleet.add("node", "eu-west/b", config={"storage": {"slots": 1}})
    for number in range(1, 4):
        fleet.publish(write(tmp_path / str(number), tensors), stream)
        assert list(slots_of(node, stream)) == [f"v{number}"]
        tensors = stepped(tensors, random)
    with node.client.lease(stream, 3, ttl_s=120) as lease:
        truth = files_of(lease.path)
        directory = write(tmp_path / "4", tensors)
        fleet.head.publish(directory, stream)
        assert files_of(lease.path) == truth
    fleet.check(node, stream, 4, files_of(directory))
