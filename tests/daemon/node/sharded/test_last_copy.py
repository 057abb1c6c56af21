"""A fleet whose head has no rank shrinks to nothing. The daemons and commands are real."""

import asyncio
import shutil
import subprocess
import sys
import time

import pytest
from daemon.conftest import WAIT_S
from daemon.node.sharded.members import add_host, get, joined
from local_fleet import CommandError, clean_environment
from msgspec.structs import replace
from support.checkpoints import files_of
from support.protocol.swarm_world import World
from support.ranks.socket_ranks import SIZE, save_step, steps
from support.released import FIFTH, released_command
from support.timing import wait_until

from patchswarm.daemon.config.home import Home
from patchswarm.daemon.config.schema import Config
from patchswarm.daemon.ipc.messages import NO_JOB, HandOff, Stranded
from patchswarm.daemon.ipc.schemas import Durability
from patchswarm.daemon.node.net import copy_query
from patchswarm.daemon.node.net.dial_policy import DialPolicy
from patchswarm.daemon.node.pki.identity import Identity
from patchswarm.daemon.node.pki.stored import read_gossip
from patchswarm.daemon.trainer.transport.channel import Channel
from patchswarm.protocol.wire.manifest import SERIAL_BITS, Head

TRAINER = """
import sys, patchswarm
print(patchswarm.Client().publish(sys.argv[1], stream="s", allow_incomplete=True).patch_bytes, flush=True)
sys.stdin.read()
"""


class Run:
    """A job that has published two versions, which its hosts have."""

    def __init__(self, fleet, folder, hosts=1, *, behind_nat=False):
        self.head, self.folder, self.data, self.truth = fleet.head, folder, steps(), {}
        self.hosts = [add_host(fleet, f"host{number}", *("--listen", "") * behind_nat) for number in range(hosts)]
        self.token = self.head.invite("--publish", "s")
        (self.trainer,) = joined(fleet, self.token, "trainer")
        for version in 1, 2:
            self.trainer.client.publish(self.save(version), stream="s", allow_incomplete=True)
            assert all(host.client.wait("s", version, WAIT_S) for host in self.hosts)

    def save(self, version):
        save_step(self.folder, next(self.data))
        self.truth[version] = files_of(self.folder)
        return self.folder

    def reports(self, available, one_loss, no_hosts):
        expected = Durability(available=available, after_one_loss=one_loss, after_hosts_lost=no_hosts)
        status = self.head.client.status
        wait_until(lambda: (found := status("s").durability) and replace(found, awaited_bytes=None) == expected)


def wipe(*nodes):
    for node in nodes:
        node.kill()
        shutil.rmtree(node.home)


def leaves(host):
    try:
        host.command("leave", "--yes")
    except CommandError as error:
        if "only copy of version 2" not in str(error):
            raise
    return not (host.home / "keys").exists()


@pytest.mark.extended
def test_only_the_last_host_may_not_leave_though_none_sees_the_others(own_fleet, tmp_path):
    run = Run(own_fleet, tmp_path, 3, behind_nat=True)
    first, vanished, last = run.hosts
    wipe(run.trainer)
    run.reports(2, 2, None)
    assert leaves(first)
    wipe(vanished)
    run.reports(2, None, None)
    assert "s: no version is safe from the loss of any one machine" in run.head.command("status").stdout
    lines = get(run.head, "/metrics").splitlines()
    for loss, version in ("none", 2.0), ("one_machine", -1.0), ("hosts", -1.0):
        assert f'patchswarm_durable_version{{loss="{loss}",stream="s"}} {version}' in lines
    assert not leaves(last)
    own_fleet.check(last, "s", 2, run.truth[2])
    last.stop()
    assert not leaves(last)


@pytest.mark.extended
def test_the_last_host_does_not_count_on_a_trainer_node_that_has_handed_off(own_fleet, tmp_path):
    run = Run(own_fleet, tmp_path)
    run.reports(2, 2, None)
    with Channel(run.trainer.client.socket, "s", WAIT_S, job=NO_JOB) as channel:
        assert channel.call(HandOff(), Stranded).version is None
    assert not leaves(run.hosts[0])


@pytest.mark.extended
def test_a_damaged_copy_does_not_count(own_fleet, tmp_path):
    run = Run(own_fleet, tmp_path)
    (host,) = run.hosts
    wipe(run.trainer)
    run.reports(2, None, None)
    for chunk in (host.home / "chunks").glob("*/*"):
        if chunk.stat().st_size > 8192:  # the snapshot, from which it could be repaired
            chunk.unlink()
    (weights,) = (host.home / "slots" / "s").glob("v*/model.safetensors")
    with weights.open("r+b") as file:
        file.seek(SIZE // 2)
        file.write(b"damage")
    assert any(each.bad for each in host.client.verify("s"))
    run.reports(None, None, None)


@pytest.mark.slow
def test_a_released_node_counts_as_a_copy_while_it_runs(own_fleet, tmp_path):
    run = Run(own_fleet, tmp_path, 3)
    released, first, last = run.hosts
    for host in first, last:
        wait_until(lambda host=host: sum(h.version == 2 for peer in host.client.peers() for h in peer.heads) == 2)
        host.stop()
    wipe(run.trainer, run.head)
    released.stop()
    released.use(released_command(FIFTH))
    released.start()
    assert leaves(first)
    wipe(released)
    assert not leaves(last)


def test_a_host_behind_nat_counts_by_its_record_only_briefly_and_under_a_released_head():
    world = World()
    head, empty, leaving = world.fleet(a=2)
    version, hidden = world.publish(head, chunks=1), world.add("hidden", dialable=False)
    hidden.record_fields = {"heads": [Head("qwen", 1, 1, version.digest)]}
    for age_s, expected in (3600, None), (0, (1, 1)):
        hidden.serial = int(time.time() - age_s) << SERIAL_BITS
        hidden.set_follow("*")
        world.run(5)
        answers = [copy_query._by_records(leaving.swarm.gossip, "qwen", n.node, leaving.node) for n in (head, empty)]
        assert answers == [expected, None]


@pytest.mark.extended
def test_a_revoked_node_gets_no_answer(own_fleet, tmp_path):
    head, home = own_fleet.head, Home.at(own_fleet.add("host", "a", start=False).home)
    save_step(tmp_path, next(steps()))
    head.client.publish(tmp_path, stream="s", allow_incomplete=True)
    own, policy = Identity.load(home), DialPolicy(Config.load(home).node)

    def ask():
        return asyncio.run(copy_query.ask(own, policy, read_gossip(own, home), head.address, ["s", "other"]))

    wait_until(lambda: ask() == {"s": (1, 1), "other": None})
    head.command("revoke", own.node_id.hex())
    assert ask() == {}


@pytest.mark.slow
def test_train_fails_if_the_hosts_vanish_after_a_requeue_and_its_home_gives_the_version(own_fleet, tmp_path):
    run = Run(own_fleet, tmp_path)
    wipe(run.trainer)
    train = [*run.head.program, "train", "--dir", own_fleet.root / "local", "--listen", "127.0.0.1:0"]
    environment = clean_environment() | {"PATCHSWARM_JOIN_TOKEN": run.token, "PATCHSWARM_JOB": "second"}
    command = [*train, "--linger", "0", sys.executable, "-P", "-c", TRAINER, run.save(3)]
    with subprocess.Popen(command, env=environment, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as job:
        assert int(job.stdout.readline()) < SIZE / 10
        run.reports(3, None, None)
        assert run.hosts[0].client.wait("s", 3, WAIT_S)
        wipe(*run.hosts)
        run.reports(None, None, None)
    assert job.returncode == 10
    new = add_host(own_fleet, "new")
    subprocess.run([*train, "true"], env=environment, check=True)
    own_fleet.check(new, "s", 3, run.truth[3])


@pytest.mark.slow
@pytest.mark.parametrize("pinned", [1, 2])
def test_a_new_host_serves_a_rollback_to_the_pin_after_all_others_are_gone(own_fleet, tmp_path, pinned):
    run = Run(own_fleet, tmp_path)
    run.head.client.pin("s", pinned)
    wipe(run.trainer, *run.hosts)
    wait_until(lambda: not any(peer.connected for peer in run.head.client.peers()))
    assert run.head.client.rollback("s", pinned).version == 3
    run.reports(3, None, 3)
    own_fleet.check(host := add_host(own_fleet, "new"), "s", 3, run.truth[pinned])
    (trainer,) = joined(own_fleet, run.token, "next")
    assert trainer.client.publish(run.save(4), stream="s", allow_incomplete=True).patch_bytes < SIZE / 10
    own_fleet.check(host, "s", 4, run.truth[4])


@pytest.mark.extended
def test_train_publishes_whatever_the_length_of_tmpdir(own_fleet, tmp_path):
    head, host, folder = own_fleet.head, add_host(own_fleet, "host"), own_fleet.root / ("t" * 200)
    folder.mkdir()
    save_step(tmp_path, next(steps()))
    environment = clean_environment() | {"PATCHSWARM_JOIN_TOKEN": head.invite("--publish", "s"), "TMPDIR": str(folder)}
    command = [*head.program, "train", "--listen", "127.0.0.1:0", sys.executable, "-P", "-c", TRAINER, tmp_path]
    subprocess.run(command, env=environment, stdin=subprocess.DEVNULL, check=True)
    assert list(folder.glob("*/train-*/keys"))
    own_fleet.check(host, "s", 1, files_of(tmp_path))
