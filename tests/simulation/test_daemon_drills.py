"""Scripted stories take whole daemons into states that seeds rarely reach. See docs/internals/simulator.md.

To print a drill's trace: PYTHONHASHSEED=0 PYTHONPATH=scripts/lib python -P tests/simulation/test_daemon_drills.py NAME
"""

import contextlib
import gc
import itertools
import json
import os
import subprocess
import sys
import threading
from functools import partial
from pathlib import Path

import pytest
from daemon_simulator import experiments, operations, programs, weights
from daemon_simulator.runner import ENVIRONMENT, Run, run_all
from daemon_simulator.scenario import STREAM, Kind, Scenario
from daemon_simulator.trainer import Trainer

from patchswarm.daemon.client.client import Client
from patchswarm.daemon.client.errors import BarrierTimeoutError
from patchswarm.daemon.client.fleet import Registration, ServedVersion

DRILLS = {}
DURABLE = ("sync", "rename", "commit")
"""The file operations that change what a power cut leaves."""


def drill(variant="", *arguments, **scenario):
    def register(script):
        name = f"{script.__name__}-{variant}".rstrip("-")
        DRILLS[name] = Run(1, scenario=Scenario(**scenario), tell=lambda fleet: script(Stage(fleet), *arguments))
        return script

    return register


class Stage:
    """The moves that the drills share. Every read goes through the simulator's rules."""

    def __init__(self, fleet):
        self.fleet, self.world, self.history, self.head = fleet, fleet.world, fleet.history, fleet.head
        self.trainer, self.sleep = Trainer(fleet), fleet.world.scheduler.sleep

    def try_to_publish(self, share=0.02):
        self.trainer.model.step(share)
        return self.trainer.prepare() and self.trainer.publish()

    def publish(self, steps=1, share=0.02):
        for _ in range(steps):
            assert self.try_to_publish(share), self.trainer.failure
        return self.history.latest

    def host(self, on_demand=True):
        self.follow(host := self.fleet.join(on_demand=on_demand))
        return host

    def host_without_a_snapshot(self):
        """A stored snapshot would hide damage to the slot, so this host copies the files of another."""
        source, counts = self.host(), self.world.outcome.counts
        self.sleep(2)
        before, host = counts["log: fetching blocks"], self.host()
        assert counts["log: fetching blocks"] > before
        self.lose(source)
        return host

    def follow(self, host):
        """Wait for the commit without reading the files, which would rebuild them."""
        assert self.world.until(lambda: self.history.observe(host) >= self.history.latest, 60), host.status()

    def expect(self, machine, version):
        experiments.expect(self.fleet, machine, version, "promise", "the drill has left it a way")

    def isolate(self, *machines):
        self.world.network.isolated = [each.host for each in machines]
        for each in machines:
            self.world.network.reset(each.host)

    def cut_power(self, machine, keeps_names=False):
        """Lose all unsynced data. The file system may have committed the changes of names by itself."""
        self.world.count("power cut", machine)
        if keeps_names:
            machine.disk.journal.clear()
        machine.cut_power(lose_all=True)

    def reboot(self, machine, keeps_names=False):
        self.cut_power(machine, keeps_names)
        gc.collect(0)
        machine.start()

    def pin(self, machine, version):
        if pinned := machine.ask(lambda client: client.pin(STREAM, version)):
            self.history.pins.append((machine, version))
        return pinned

    def leaves(self, machine):
        if (process := machine.command("leave", "--yes")).code:
            machine.failure = str(process.error)
        else:
            self.fleet.remove(machine)
        return not process.code

    def lose(self, *machines):
        for each in machines:
            self.world.network.reset(each.host)
            self.fleet.remove(each)

    @contextlib.contextmanager
    def watching(self, machine, callback, kinds=DURABLE):
        """Call back before each file operation of these kinds."""

        def hook(operation):
            machine.disk.after(0, hook)
            if operation.startswith(kinds):
                callback(operation)
            if self.world.scheduler.process.code is not None:
                self.world.scheduler.block()

        machine.disk.after(0, hook)
        yield
        machine.disk.after(0, None)

    def sweep(self, machine, operate, fault, stride=1, kinds=DURABLE):
        """Repeat an operation with the fault ever later inside it, and last after it. Yield each result."""

        def count(operation):
            nonlocal left
            if (left := left - 1) == -1:
                self.world.count("fault inside a file operation", operation)
                fault(machine)

        for point in itertools.count(0, stride):
            left = point
            with self.watching(machine, count, kinds):
                result = operate()
            if left >= 0:
                fault(machine)
            yield result
            gc.collect(0)
            if left >= 0:
                assert point, "no fault has struck inside the operation"
                return

    def crashes(self, machine, operate):
        """Return what kill -9 would leave at each point of an operation. Only a node that is alone may be rewound."""
        found = []
        with self.watching(machine, lambda what: found.append((what, machine.host.boots, machine.disk.capture(None)))):
            operate()
        assert found
        return found

    def rewind(self, machine, crash):
        machine.kill()
        what, machine.host.boots, image = crash
        self.world.count("rewound to kill -9", f"{machine}, before {what}")
        machine.disk.restore(image)


def fill_disk(machine):
    machine.disk.capacity_bytes = machine.disk.used_bytes


# Commits and rebuilds


@drill("on_demand", True)
@drill("each_step", False, kind=Kind.SHARDED)
def a_host_catches_up_and_loses_power_alone(s, on_demand):
    s.publish()
    host = s.host(on_demand)
    for steps in (0, 4, 1):
        version = s.publish(steps)
        s.isolate()
        s.follow(host)
        s.isolate(host)
        s.reboot(host)
        s.expect(host, version)


@drill()
def a_commit_loses_power(s):
    s.publish()
    host = s.host()
    s.isolate(host)
    s.publish(2)
    s.isolate()
    crashes = s.crashes(host, lambda: s.follow(host))
    s.lose(s.head)
    for crash in crashes[::-2]:
        s.rewind(host, crash)
        s.history.committed[host] = 1
        s.reboot(host)
        s.expect(host, 1)


def crashes_of_a_rebuild(s, share=0.02):
    """Leave a host alone with the only copy, and with pending steps that change some elements twice."""
    s.publish(2)
    host = s.host_without_a_snapshot()
    s.publish(2, share)
    s.follow(host)
    s.lose(s.head)
    return host, s.crashes(host, lambda: s.expect(host, 4))


@drill("in_place", 0.02)
@drill("into_a_new_copy", 0.3)
def a_rebuild_loses_power(s, share):
    host, crashes = crashes_of_a_rebuild(s, share)
    for crash in crashes:
        s.rewind(host, crash)
        if share < 0.1 and s.world.chance(0.5):  # the kernel has written the weights back, but not the journal
            for path in sorted(host.home.glob("slots/*/*/*.safetensors")):
                with path.open("rb") as file:
                    os.fsync(file.fileno())
        s.reboot(host, keeps_names=s.world.chance(0.7))
        s.expect(host, 4)


@drill()
def the_rollback_of_a_rebuild_loses_power(s):
    host, crashes = crashes_of_a_rebuild(s)
    assert any("journal" in what for what, *_ in crashes), "the rebuild was not in place"
    s.rewind(host, next(each for each in reversed(crashes) if each[0].endswith(".safetensors")))
    host.disk.sync()
    for crash in (None, *s.crashes(host, host.start)):
        if crash:
            s.rewind(host, crash)
        s.reboot(host, keeps_names=True)
        s.expect(host, 4)


@drill()
def a_rebuild_fills_the_disk(s):
    host, crashes = crashes_of_a_rebuild(s)
    s.rewind(host, crashes[0])
    host.start()
    for _ in s.sweep(host, lambda: s.fleet.pull(host), fill_disk, 3, ("write",)):
        host.disk.capacity_bytes = host.capacity_bytes
        s.reboot(host, keeps_names=True)
        s.expect(host, 4)
        s.rewind(host, crashes[0])
        host.start()


# Publishing


@drill("baseline_in_ram", 0.02, 2)
@drill("tight_disk", 0.6, 11, has_ram=False, has_documented_disk=True, model_bytes=512 << 10)
def a_lone_head_loses_power_in_a_publish(s, share, stride):
    s.publish(3, share)
    for _ in s.sweep(s.head, lambda: s.try_to_publish(share), s.cut_power, stride):
        s.head.start()
        s.expect(s.head, s.history.owed)
    experiments.check_promise(s.fleet, s.trainer)


@drill(has_ram=False, has_documented_disk=True, model_bytes=512 << 10)
def the_only_copy_loses_power_while_its_journal_overflows(s):
    s.publish(3, 0.6)
    crashes = s.crashes(s.head, lambda: s.publish(share=0.6))
    assert any(".undo-" in what for what, *_ in crashes), "the journal has not overflowed"
    for crash in crashes:
        if crash[0] in ("sync home", "sync .patchswarm-journal"):
            s.rewind(s.head, crash)
            s.history.committed[s.head] = 3
            s.reboot(s.head)
            s.expect(s.head, 3)


@drill()
def a_lone_head_fills_its_disk_in_a_publish(s):
    s.publish(2)
    for _ in s.sweep(s.head, s.try_to_publish, fill_disk, 3, ("write",)):
        s.fleet.heal()
        s.expect(s.head, s.history.owed)
    s.reboot(s.head)
    experiments.check_promise(s.fleet, s.trainer)


@drill("sharded", kind=Kind.SHARDED, has_small_chunks=True)
@drill("scheduled", kind=Kind.TOKEN)
def all_lose_power_before_a_host_has_the_steps(s):
    for _ in range(2):
        s.publish(2)
        for machine in s.fleet.machines:
            s.cut_power(machine)
        experiments.check_promise(s.fleet, s.trainer)
        s.cut_power(s.fleet.hosts[0])


@drill(window=8, retain_versions=1, has_sparse_numbers=True)
def a_pin_and_an_absent_host_outlast_the_window(s):
    first, host = s.publish(), s.host()
    assert s.pin(s.head, first)
    s.cut_power(host)
    s.publish(5)
    s.trainer.model.reshape()
    s.publish(6)
    s.sleep(12)
    s.reboot(s.head)
    host.start()
    s.expect(host, s.history.latest)
    operations.roll_back(s.fleet, s.trainer)
    s.reboot(s.head)
    s.expect(host, s.history.latest)
    experiments.check_pins(s.fleet)


# Readers


@drill("on_demand", True)
@drill("each_step", False)
def a_lease_outlasts_restarts(s, on_demand):
    s.publish()
    host, done, leases = s.host(on_demand), threading.Event(), []

    def read():
        with Client(host.socket).lease(STREAM, ttl_s=600) as lease:
            leases.append(lease)
            done.wait()

    reader = s.world.spawn(host.host, "reader", read)
    assert s.world.until(lambda: leases, 10)
    for stop in (host.kill, lambda: programs.stop(s.world, host.process("daemon"))):
        stop()
        host.start()
        s.publish(2)
        s.sleep(2)
        s.fleet.pull(host)
        s.history.check_files("the reader", 1, leases[0].info.label, weights.read(Path(leases[0].path)))
    assert not s.leaves(host)
    assert "lease" in host.failure
    done.set()
    assert host.wait(reader, 10).code == 0, host.failure
    s.expect(host, 5)


@drill()
def a_pin_loses_power(s):
    s.publish(2)
    for pinned in s.sweep(s.head, lambda: s.pin(s.head, 1), partial(s.cut_power, keeps_names=True), 4):
        s.head.start()
        assert s.fleet.pull(s.head, 1), s.head.failure
        if not pinned:
            s.head.ask(lambda client: client.unpin(STREAM, 1))
    assert s.head.ask(lambda client: client.unpin(STREAM, 1) or True), "the acknowledged pin is gone"


@drill(kind=Kind.TOKEN)
def the_source_of_an_old_version_vanishes(s):
    s.publish()
    host = s.host()
    s.publish(2)
    s.expect(host, 3)
    s.lose(*s.trainer.nodes)
    for read in (s.fleet.pull, s.pin):
        s.sleep(16)
        with s.watching(s.head, lambda _: s.isolate(host), ("create model",)):
            assert not read(s.head, 2), "it has read a version without any copy"
        assert s.world.network.isolated, s.head.failure
        s.isolate()
    assert s.world.until(lambda: s.pin(s.head, 2), 60), s.head.failure
    s.lose(host)
    s.reboot(s.head)
    experiments.check_pins(s.fleet)
    operations.roll_back(s.fleet, s.trainer)
    s.expect(s.host(), 4)


@drill("on_demand", True)
@drill("each_step", False)
def damaged_files_are_never_handed_out(s, on_demand):
    s.publish(2)
    host = s.host(on_demand)
    s.publish()
    s.follow(host)
    s.isolate(host)
    host.kill()
    paths = sorted(host.home.glob("slots/*/*/*.safetensors"))
    assert paths
    for path in paths:
        data = path.read_bytes()
        path.write_bytes(data[:-1] + bytes([data[-1] ^ 1]))
    host.start()
    s.fleet.pull(host)
    s.isolate()
    s.expect(host, 3)


# Restores and the mirror


@drill("from_a_host")
@drill("from_the_mirror", has_mirror=True)
def a_restored_head_is_cut_off(s):
    s.publish()
    hosts = [] if s.world.scenario.has_mirror else [s.host()]
    s.sleep(2)
    s.fleet.back_up()
    s.publish(2)
    s.sleep(5)
    s.lose(s.head)
    s.isolate(*hosts)
    s.fleet.store.failing = 1.0
    s.fleet.restore()
    for _ in range(2):
        assert not s.try_to_publish()
        assert "restored from a backup" in s.trainer.failure
        s.reboot(s.fleet.head)
    s.fleet.heal()
    experiments.check_progress(s.fleet, s.trainer)
    assert s.history.latest == 4


@drill("single", has_mirror=True, retain_versions=1, full_every=3)
@drill("scheduled", has_mirror=True, retain_versions=1, full_every=3, kind=Kind.TOKEN)
def only_the_mirror_is_left_after_retention(s):
    s.fleet.back_up()
    s.publish(2)
    s.sleep(3)
    early = set(s.fleet.store.objects)
    for failing in (1.0, 0.2, 0.0):
        s.fleet.store.failing = failing
        s.publish()
        s.sleep(2)
    assert s.world.until(lambda: early - s.fleet.store.objects.keys(), 100), "the mirror deletes nothing"
    s.sleep(12)
    s.lose(*s.fleet.machines)
    s.fleet.restore()
    s.expect(s.fleet.join(), 5)


# Leaving


@drill(kind=Kind.SHARDED)
def a_trainer_node_leaves_its_step_to_the_head(s):
    s.publish()
    host, node = s.host(), s.trainer.nodes[1]
    s.sleep(6)
    fill_disk(host)
    s.publish(share=0.6)
    assert s.world.until(lambda: s.leaves(node), 20), node.failure
    s.reboot(s.head)
    experiments.check_promise(s.fleet, s.trainer)


@drill(kind=Kind.SHARDED)
def a_trainer_node_leaves_only_when_its_newest_part_is_copied(s):
    s.publish()
    host, node = s.host(), s.trainer.nodes[1]
    s.sleep(6)
    fill_disk(host)
    s.trainer.model.reshape()  # the head would keep a copy of an ordinary step
    s.publish(share=0.6)
    for _ in ("running", "stopped"):
        assert not s.leaves(node)
        assert "only copy" in node.failure
        node.kill()
    s.fleet.heal()
    s.follow(host)
    assert s.world.until(lambda: s.leaves(node), 20), node.failure
    experiments.check_promise(s.fleet, s.trainer)


@drill(kind=Kind.TOKEN)
def the_last_copy_and_the_last_pin_cannot_leave(s):
    s.publish()
    host, other = s.host(), s.host()
    assert s.pin(host, 1)
    s.publish()
    s.follow(host)
    s.follow(other)
    s.lose(*s.trainer.nodes)
    s.cut_power(other)
    s.sleep(8)
    assert not s.leaves(host)
    assert "only copy of version 2" in host.failure
    assert not s.head.status().durability.after_one_loss
    s.fleet.heal()
    s.sleep(8)
    assert s.head.status().durability.after_one_loss == 2
    assert not s.head.status().durability.after_hosts_lost
    assert not s.leaves(host)
    assert "pin of version 1" in host.failure
    assert s.leaves(other), other.failure
    experiments.check_promise(s.fleet, s.trainer)


@drill(kind=Kind.TOKEN)
def train_fails_while_it_has_the_only_copy(s):
    s.publish(2)
    nodes = s.trainer.nodes
    s.trainer.end_job()
    assert s.world.outcome.counts["train exits with 10"] == len(nodes)
    experiments.check_promise(s.fleet, s.trainer)


# The network and the fleet


@drill(delay_s=0.03)
def connections_break_in_the_handshake(s):
    s.publish()
    host, network = s.host(), s.world.network
    connect, cuts_s = network.connect, [0.015 * number for number in range(12)]

    def connect_and_break(descriptor, address):
        if address[0] == host.host.address:  # as behind NAT, so that the head cannot make up for it
            raise ConnectionRefusedError
        connect(descriptor, address)
        if cuts_s:
            s.world.scheduler.call_later(cuts_s.pop(0), network.reset, host.host)

    def carry(sender, data):
        """End the head's answers near the end of the line that stands for TLS."""
        if offsets and not cuts_s and sender is s.head.host and data.startswith(b"\x16["):
            return [data[: data.index(b"\n") + offsets.pop()], b""]
        return [data]

    offsets = [40, 3, 1, 1, -10]
    network.connect, network.carry = connect_and_break, carry
    network.reset(host.host)
    s.publish()
    assert s.world.until(lambda: not offsets, 200), "the host has stopped dialing"
    s.expect(host, s.publish())


@drill()
def the_barrier_counts_only_hosts_that_have_the_version(s):
    def opens(until, hosts="all"):
        def wait(client):
            with contextlib.suppress(BarrierTimeoutError):
                return bool(client.wait_fleet(STREAM, hosts=hosts, until=until, timeout_s=1))
            return False

        answer = s.head.ask(wait)
        assert answer is not None, s.head.failure
        return answer

    def serve(host, version, ttl_s=600):
        served = version and ServedVersion(epoch=host.status().current.epoch, version=version)
        registration = Registration(streams={STREAM: served}, ttl_s=ttl_s)
        assert host.ask(lambda client: client.register_gateway("engine", registration) or True), host.failure
        s.sleep(6)

    s.publish(2)
    assert not opens("committed")
    one, other = s.host(), s.host()
    serve(one, 2)
    for version in (None, 1, 2, None):
        serve(other, version)
        assert opens("committed")
        assert opens("serving", "50%")
        assert opens("serving") == opens("serving", "51%") == (version == 2)
    serve(other, 2, ttl_s=1)
    s.sleep(30)
    assert not opens("serving", 2)
    fill_disk(other)
    s.publish(share=0.6)
    s.sleep(6)
    assert [opens("committed", 1), opens("committed"), opens("serving", 1)] == [True, False, False]
    programs.stop(s.world, other.process("daemon"))
    assert s.world.until(lambda: opens("committed"), 60)
    assert not opens("committed", 2)


@pytest.fixture(scope="module")
def simulator():
    """One process loads the product, and forks for each drill whose name it reads."""
    environment = os.environ | ENVIRONMENT | {"PYTHONPATH": os.pathsep.join(sys.path)}
    line = [sys.executable, "-P", __file__]
    with subprocess.Popen(line, env=environment, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:
        yield process


@pytest.mark.extended
@pytest.mark.parametrize("name", DRILLS)
def test_drill(simulator, name):
    print(name, file=simulator.stdin, flush=True)
    violation, trace = next(found[name] for found in map(json.loads, simulator.stdout) if name in found)
    print(*trace, sep="\n")
    assert not violation


if __name__ == "__main__":
    for chosen in sys.argv[1:] or map(str.strip, sys.stdin):
        (outcome,) = run_all([DRILLS[chosen]])
        answer = json.dumps({chosen: (outcome.violation, outcome.trace)})
        print("\n".join(outcome.trace) if sys.argv[1:] else answer, flush=True)
