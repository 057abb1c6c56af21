"""Daemons that die, sleep, come late or start from something they have: everyone ends with the trainer's bytes."""

import pytest
from benchmarks.step.footprint import files_in
from support.checkpoints import files_of, model, stepped, write
from support.timing import wait_until

pytestmark = pytest.mark.extended


def size_of(folder):
    """Bytes of all files below a folder."""
    return sum(file.st_size for file in files_in(folder).values())


@pytest.mark.slow
def test_the_head_dies_after_one_copy_is_out_and_the_others_finish_from_each_other(own_fleet, stream, tmp_path, random):
    fleet = own_fleet
    one = fleet.add("one", "us-east/a")
    others = [fleet.add("two", "eu-west/b"), fleet.add("three", "eu-west/b")]
    tensors = model()
    fleet.publish(write(tmp_path / "1", tensors), stream)
    for node in others:
        node.stop()
    directory = write(tmp_path / "2", stepped(tensors, random))
    fleet.publish(directory, stream, on=[one])
    fleet.head.kill()
    for node in others:
        node.start()
    for node in others:
        fleet.check(node, stream, 2, files_of(directory))


@pytest.mark.slow
def test_a_node_that_was_off_for_several_versions_chains_the_steps_it_missed(own_fleet, stream, tmp_path, random):
    fleet = own_fleet
    sleeper, watcher = fleet.add("sleeper", "us-east/a"), fleet.add("watcher", "eu-west/b")
    tensors = model()
    full = fleet.publish(write(tmp_path / "1", tensors), stream)
    sleeper.stop()
    before = size_of(sleeper.home / "chunks")
    for number in range(2, 6):
        tensors = stepped(tensors, random)
        directory = write(tmp_path / str(number), tensors)
        fleet.publish(directory, stream)
    sleeper.start()
    fleet.check(sleeper, stream, 5, files_of(directory))
    fleet.check(watcher, stream, 5, files_of(directory))
    assert size_of(sleeper.home / "chunks") - before < full["patch_bytes"] / 2, "it fetched the steps, not everything"


@pytest.mark.parametrize("how", ["kill", "stop"])
def test_a_node_that_goes_down_while_it_fetches_finishes_after_its_restart(own_fleet, stream, tmp_path, random, how):
    fleet = own_fleet
    node = fleet.add("node", "eu-west/b")
    directory = write(tmp_path / "1", model(), side={"big.bin": random.bytes(48 << 20)})
    truth = files_of(directory)
    fleet.head.publish(directory, stream)  # returns when it is out of the head's hands, not when the node has it
    getattr(node, how)()
    node.start()
    fleet.check(node, stream, 1, truth)


def test_a_node_killed_in_the_middle_of_a_fetch_goes_on_from_there(own_fleet, stream, tmp_path, random):
    fleet = own_fleet
    node = fleet.add("node", "eu-west/b", config={"limits": {"download": "64Mbit/s"}})
    directory = write(tmp_path / "1", model(), side={"big.bin": random.bytes(40 << 20)})
    full = fleet.head.publish(directory, stream)
    first = progress_of(node, stream, at_least_bytes=8 << 20)
    assert first.done_bytes < first.total_bytes
    node.kill()
    held = size_of(node.home / "chunks")
    assert 4 << 20 < held < full["patch_bytes"]
    node.start()
    again = progress_of(node, stream, at_least_bytes=1)
    assert again.done_bytes >= held - (4 << 20), "what was there before the kill is not fetched again"
    fleet.check(node, stream, 1, files_of(directory))


def progress_of(node, stream, at_least_bytes):
    """The first progress that `node` reports from so many bytes on."""

    def progress():
        found = next((each.progress for each in node.client.streams() if each.stream == stream), None)
        return found and found.done_bytes >= at_least_bytes and found

    return wait_until(progress)


def test_a_head_killed_after_a_publish_goes_on_from_there(own_fleet, stream, tmp_path, random):
    fleet = own_fleet
    fleet.add("node", "eu-west/b")
    tensors = model()
    for number in range(1, 5):
        directory = write(tmp_path / str(number), tensors)
        result = fleet.head.publish(directory, stream)
        fleet.head.kill()
        fleet.head.start()
        assert result["version"] == number
        for node in fleet.running():
            fleet.check(node, stream, number, files_of(directory))
        tensors = stepped(tensors, random)
    assert [version.version for version in fleet.head.client.versions(stream)] == [4, 3, 2, 1]


def test_a_local_base_saves_the_first_transfer(own_fleet, stream, tmp_path, random):
    fleet = own_fleet
    tensors = model()
    base = write(tmp_path / "base", tensors)
    node = fleet.add("node", "eu-west/b", config={f"stream.{stream}": {"base": str(base)}})
    full = fleet.publish(base, stream)
    assert size_of(node.home / "chunks") < full["patch_bytes"] / 10
    fleet.publish(write(tmp_path / "2", stepped(tensors, random)), stream)
    assert files_of(base) == files_of(tmp_path / "base"), "the base itself is only read"


def test_bytes_registered_as_base_are_not_sent(own_fleet, stream, tmp_path, random):
    fleet = own_fleet
    tensors = model()
    base = write(tmp_path / "base", tensors)
    fleet.add("node", "eu-west/b", config={f"stream.{stream}": {"base": str(base)}})
    registered = fleet.publish(base, stream, "--base")
    assert registered["version"] == 1
    assert registered["patch_bytes"] == 0
    step = fleet.publish(write(tmp_path / "2", stepped(tensors, random)), stream)
    assert step["version"] == 2
    assert step["changed_fraction"] < 0.05
