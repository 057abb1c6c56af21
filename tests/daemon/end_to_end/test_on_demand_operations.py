"""Mirrors, restores, takeovers and the guards of an only copy work while a version exists only as pending steps."""

import shutil

import pytest
from daemon.conftest import WAIT_S
from local_fleet import CommandError
from support.checkpoints import files_of, model, write
from support.daemons.on_demand import Run, add_host
from support.logs import said
from support.storage.mirrors import set_mirror
from support.timing import wait_until

pytestmark = pytest.mark.extended


@pytest.fixture
def run(own_fleet, tmp_path):
    return Run(own_fleet, "qwen", tmp_path)


def behind(run, node):
    """Return the version of a node's files, and the number of its pending steps."""
    files = run.files(node)
    return files.version, files.pending_steps


def take_over(run, host):
    """Kill the head, and make a host the publisher."""
    nodes = run.fleet.nodes
    nodes["head"].kill()
    host.stop()
    host.command("publisher", "adopt", run.stream, "--ca-dir", nodes["head"].home / "keys")
    host.start()
    nodes["head"] = nodes.pop(host.name)


def test_a_mirror_alone_supplies_a_new_host_steps_a_gap_and_lost_chunks(run, tmp_path):
    head, url = run.fleet.head, f"file://{tmp_path}/mirror"
    (tmp_path / "mirror").mkdir()
    head.stop()
    set_mirror(head, url)
    head.start()
    run.step(count=2)
    wait_until(lambda: said(head, "mirrored"))
    host = run.fleet.add("host", "eu-west/b", start=False)
    set_mirror(host, url)
    host.configure({"storage": {"rebuild": "on_demand", "slots": 1, "retain_versions": 1}})
    host.configure({"node": {"listen": ""}})
    head.stop()
    head.configure({"node": {"listen": ""}})
    head.start()
    wait_until(lambda: said(head, "mirrored")[-1]["version"] == 2)
    host.start()
    assert host.client.wait(run.stream, 2, WAIT_S)
    run.step(host)
    assert behind(run, host) == (2, 1)
    host.kill()
    shutil.rmtree(host.home / "chunks")
    run.step(count=3)
    host.start()
    assert host.client.wait(run.stream, 6, WAIT_S)
    assert behind(run, host) == (2, 4)
    run.check(host, 6)
    assert not any(peer.connected for peer in host.client.peers())


@pytest.mark.slow
def test_a_head_from_an_old_backup_recovers_from_pending_steps_and_rolls_back(run, tmp_path):
    head, host = run.fleet.head, add_host(run.fleet, "host")
    run.step(host, count=3)
    head.command("backup", tmp_path / "backup")
    run.step(host, count=2)
    head.kill()
    shutil.rmtree(head.home)
    head.command("restore", tmp_path / "backup")
    head.start()
    assert head.client.wait(run.stream, 5, WAIT_S)
    run.check(head, 5)
    run.step(host)
    assert head.client.rollback(run.stream, 5).version == 7
    assert host.client.wait(run.stream, 7, WAIT_S)
    assert behind(run, host) == (1, 6)
    host.client.pull(run.stream, tmp_path / "out")
    assert files_of(tmp_path / "out") == run.truth[5]


def test_a_host_takes_over_from_its_pending_steps_and_the_others_follow(run):
    heir, other = add_host(run.fleet, "heir"), add_host(run.fleet, "other")
    run.step(heir, other, count=4)
    take_over(run, heir)
    run.step(other)
    wait_until(lambda: run.files(other).version == 5)
    assert run.files(other).rebuild_reason == "a new epoch began"  # and not a snapshot
    run.step(other)
    assert behind(run, other) == (5, 1)
    run.check(other, 6)
    assert not said(heir, "update postponed")


@pytest.mark.slow
def test_a_takeover_keeps_the_pending_steps_if_the_latest_version_died_with_the_head(run, tmp_path):
    head, heir = run.fleet.head, add_host(run.fleet, "heir")
    run.step(heir, count=4)
    head.stop()
    head.configure({"limits": {"upload": "20kB/s"}})
    head.start()
    head.publish(write(tmp_path / "unrelated", model(seed=9)), run.stream, "--base")
    wait_until(lambda: heir.client.status(run.stream).progress)
    take_over(run, heir)
    run.check(heir, 4)
    assert heir.client.publish(tmp_path / "trainer/3", stream=run.stream).changed_fraction < 0.01


def test_pending_steps_count_as_a_copy_and_the_last_one_is_guarded(run, tmp_path):
    first, last = add_host(run.fleet, "first"), add_host(run.fleet, "last")
    run.step(first, last, count=4)
    run.fleet.head.stop()
    run.fleet.head.command("leave", "--yes", "--force")
    wait_until(lambda: [[each.version for each in peer.heads] for peer in first.client.peers()] == [[4]])
    first.command("leave", "--yes")
    wait_until(lambda: not last.client.peers())
    last.client.pin(run.stream, 3)
    assert not any(each.bad for each in last.client.verify(run.stream))
    assert behind(run, last) == (1, 3)

    def refuses(*command):
        with pytest.raises(CommandError, match="only copy of version 4"):
            last.command(*command, "--yes")

    refuses("leave")
    last.stop()
    refuses("leave")
    last.configure({"streams": {"follow": ["other"]}})
    last.start()
    refuses("stream", "free", run.stream)
    last.stop()
    last.configure({"streams": {"follow": ["*"]}})
    last.start()
    run.check(last, 4)
    last.client.pull(run.stream, tmp_path / "pinned", 3)
    assert files_of(tmp_path / "pinned") == run.truth[3]
