"""A host that rebuilds on demand commits steps without its files, and brings them forward for readers."""

import os
import re
import shutil
import subprocess

import pytest
from daemon.conftest import WAIT_S, fleet_of
from support.checkpoints import files_of, weights
from support.daemons.on_demand import Run, add_host
from support.timing import wait_until

pytestmark = [pytest.mark.extended, pytest.mark.real_sync]  # only flushed pages can leave memory


@pytest.fixture(scope="module")
def fleet(request):
    with fleet_of(request, {}) as shared:
        add_host(shared, "one")
        add_host(shared, "two", slots=2, verify="on_read")
        yield shared


@pytest.fixture
def run(fleet, stream, tmp_path):
    return Run(fleet, stream, tmp_path)


@pytest.fixture
def own_run(own_fleet, stream, tmp_path):
    return Run(own_fleet, stream, tmp_path)


@pytest.mark.parametrize("name", ["one", "two"])
def test_steps_are_committed_without_the_files_until_they_are_read(run, name, tmp_path):
    host = run.fleet.nodes[name]
    run.step(host)
    (file,) = run.weights(host)
    before = file.stat().st_mtime_ns
    run.step(host, count=4)
    wait_until(lambda: host.client.status(run.stream).state == "current")
    status = host.client.status(run.stream)
    assert (status.state, status.lag, status.proven) == ("current", 0, False)
    assert (status.current.version, status.current.path, status.current.on_demand) == (5, None, True)
    assert (status.files.version, status.files.pending_steps) == (1, 4)
    assert [each.version for each in host.client.versions(run.stream) if each.on_demand] == [5, 4, 3, 2]
    assert host.client.ready([run.stream]).ready
    assert (file.stat().st_mtime_ns, files_of(file.parent)) == (before, run.truth[1])
    run.check(host, 1, asked=1)
    run.check(host, 3, asked=3)
    assert host.client.status(run.stream).current.version == 5
    assert (run.files(host).version, run.files(host).pending_steps) == (3, 2)
    assert re.fullmatch(rf"a lease by .*process {os.getpid()}\)?", run.files(host).rebuild_reason)
    wait_until(
        lambda: re.search(rf'"files rebuilt".*"{run.stream}"|"{run.stream}".*"files rebuilt"', host.log.read_text())
    )
    host.client.pull(run.stream, tmp_path / "out")
    assert files_of(tmp_path / "out") == run.truth[5]
    assert (run.files(host).pending_steps, len(run.weights(host))) == (0, 1)


def test_steps_are_committed_during_a_lease_and_a_second_slot_serves_them(run):
    one, two = run.fleet.nodes["one"], run.fleet.nodes["two"]
    run.step(one, two)
    with one.client.lease(run.stream) as first, two.client.lease(run.stream) as second:
        run.step(one, two, count=2)
        run.check(two, 3)
        assert files_of(first.path) == files_of(second.path) == run.truth[1]
    run.check(one, 3)
    wait_until(lambda: len(run.weights(two)) == 1)


def test_other_tensors_rebuild_the_files_and_say_so_but_another_split_does_not(run):
    host = run.fleet.nodes["one"]
    run.step(host, count=3)
    run.tensors["more.weight"] = weights((60, 1024), run.random)
    run.step(host)
    assert run.files(host).version == 4
    assert run.files(host).rebuild_reason.startswith("version 4 has a new layout")
    run.step(host, shards=2)
    assert run.files(host).pending_steps == 1
    run.check(host, 5)


def test_the_slot_leaves_memory_after_a_lease_and_after_a_verification(run):
    host = run.fleet.nodes["one"]
    run.step(host, count=2)
    if not shutil.which("fincore") or not os.major(host.home.stat().st_dev):
        pytest.skip("needs fincore, and a file system on a disk")

    def cached_bytes():
        return int(subprocess.check_output(["fincore", "-bno", "RES", *run.weights(host)]))

    with host.client.lease(run.stream) as lease:
        files_of(lease.path)
        assert cached_bytes()
    wait_until(lambda: not cached_bytes())
    assert not any(each.bad for each in host.client.verify(run.stream))
    wait_until(lambda: not cached_bytes())


def test_pending_steps_survive_a_kill_and_a_change_of_the_setting_without_the_network(own_run):
    run, host = own_run, add_host(own_run.fleet, "host", rebuild="each_step", slots=2)
    run.step(host, count=2)
    assert run.files(host) is None
    host.stop()
    host.configure({"storage": {"rebuild": "on_demand"}})
    host.start()
    run.step(host, count=4)
    assert (run.files(host).pending_steps, len(run.weights(host))) == (4, 1)
    host.kill()
    run.fleet.head.stop()
    host.start()
    assert host.client.status(run.stream).current.version == 6
    run.check(host, 4, asked=4)
    host.kill()
    host.configure({"storage": {"rebuild": "each_step"}})
    host.start()
    run.check(host, 6)


def test_lost_pending_chunks_are_fetched_again(own_run):
    run, host = own_run, add_host(own_run.fleet, "host")
    run.step(host)
    before = set(host.home.glob("chunks/*/*"))
    run.step(host, count=2)
    host.kill()
    for number, path in enumerate(set(host.home.glob("chunks/*/*")) - before):
        path.unlink() if number % 2 else path.write_bytes(bytes(path.stat().st_size))
    host.start()
    assert host.client.status(run.stream).current.version == 3
    run.check(host, 3)


@pytest.mark.slow
def test_a_joiner_copies_an_old_slot_and_its_pending_steps_without_a_rebuild(own_run):
    run, fleet = own_run, own_run.fleet
    host = add_host(fleet, "host")
    run.step(host, count=4)  # the host then keeps no snapshot
    late = fleet.add("late", "eu-west/b", start=False)
    late.configure({"node": {"seeds": [host.address]}})
    fleet.head.stop()
    late.start()
    assert late.client.wait(run.stream, 4, WAIT_S)
    run.check(late, 4)
    wait_until(lambda: '"how":"blocks"' in late.log.read_text())
    assert (run.files(host).version, run.files(host).pending_steps) == (1, 3)
