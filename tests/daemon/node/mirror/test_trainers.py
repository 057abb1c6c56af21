"""Only a head without a rank is given the mirror, and every version arrives there. The daemons are real."""

import os
import shutil
import signal
import subprocess
import sys

import pytest
from benchmarks.step.footprint import files_in
from daemon.conftest import WAIT_S
from daemon.node.sharded.conftest import tensors
from daemon.node.sharded.members import joined
from local_fleet import clean_environment
from support.logs import said
from support.ranks.socket_ranks import SIZE, lose_step, save_step, steps
from support.released import FIFTH, released_command
from support.storage.mirrors import set_mirror
from support.timing import wait_until

pytestmark = pytest.mark.extended

TRAINER = "import sys, patchswarm; [patchswarm.Publisher('s').publish(each) for each in sys.argv[1:]]"


class Run:
    """A fleet, and the weights of each version that its trainers have published."""

    def __init__(self, fleet):
        self.fleet, self.head, self.data, self.folders = fleet, fleet.head, steps(), []
        self.token = self.head.invite("--publish", "s")
        self.mirror = fleet.root / "mirror"
        self.mirror.mkdir()

    def set_mirror(self, url=""):
        set_mirror(self.head, url or f"file://{self.mirror}")
        os.kill(self.head.pid, signal.SIGHUP)

    def step(self):
        self.folders.append(self.fleet.root / f"step-{len(self.folders)}")
        self.folders[-1].mkdir()
        save_step(self.folders[-1], next(self.data))
        return self.folders[-1]

    def train(self, count, program=None):
        """Run a job on a node that is wiped afterwards."""
        local = self.fleet.root / "local"
        line = [*(program or self.head.program), "train", "--dir", local, "--listen", "127.0.0.1:0"]
        line += [sys.executable, "-P", "-c", TRAINER, *(self.step() for _ in range(count))]
        environment = clean_environment() | {"PATCHSWARM_JOIN_TOKEN": self.token}
        done = subprocess.run(line, env=environment, capture_output=True, text=True, timeout=WAIT_S, check=False)
        assert done.returncode == 0, done.stderr
        shutil.rmtree(local)

    def trainer(self, name):
        return next(joined(self.fleet, self.token, name))

    def mirrored(self, version):
        wait_until(lambda: any(each["version"] == version for each in said(self.head, "mirrored")))

    def problems(self):
        return " ".join(each for each in self.head.client.node().problems if "mirror" in each)

    def check(self, host, version, folder=None):
        assert host.client.wait("s", version, WAIT_S), host.log.read_text()
        with host.client.lease("s", version) as lease:
            assert tensors(lease.path) == tensors(folder or self.folders[-1])

    def check_mirror_alone(self, version, folder=None):
        self.mirrored(version)
        wait_until(lambda: not self.problems())
        host = self.fleet.add("alone", "far", start=False)
        for node in self.fleet.running():
            node.kill()
        host.start()
        self.check(host, version, folder)


@pytest.fixture
def run(own_fleet):
    yield Run(own_fleet)
    for node in own_fleet.nodes.values():
        assert "Traceback" not in node.log.read_text(), node.log.read_text()


def stored_bytes(node):
    return sum(file.st_size for file in files_in(node.home / "chunks").values())


@pytest.mark.parametrize("release", [None, FIFTH])
def test_a_job_reaches_a_directory_that_only_the_head_writes(run, release):
    run.set_mirror()
    run.train(3, release and released_command(release))
    assert stored_bytes(run.head) < SIZE / 4
    run.check_mirror_alone(3)


@pytest.mark.slow
def test_every_version_arrives_across_a_requeue_a_restart_and_a_rollback(run):
    run.set_mirror()
    run.train(3)
    run.head.kill()
    run.head.start()
    run.train(3)
    run.mirrored(6)
    run.head.command("rollback", "--stream", "s", "--to", "2")
    run.check_mirror_alone(7, run.folders[1])


@pytest.mark.slow
@pytest.mark.parametrize("has", ["chunks", "only its slot"])
def test_a_mirror_that_is_set_after_the_job_is_filled_from_a_host(run, has):
    host, trainer = run.fleet.add("host", "far", start=False), run.trainer("trainer")
    if has != "chunks":
        host.configure({"storage": {"retain_versions": 1}})
    host.start()
    for version in 1, 2, 3:
        trainer.client.publish(run.step(), stream="s")
        run.check(host, version)
    trainer.kill()
    wait_until(lambda: (stored_bytes(host) > SIZE / 2) == (has == "chunks") or said(host, "old chunks deleted"))
    run.set_mirror()
    run.mirrored(3)
    assert len(said(run.head, "snapshot created in the mirror")) == (has != "chunks")
    assert stored_bytes(run.head) < SIZE / 4
    run.check_mirror_alone(3)


@pytest.mark.slow
def test_a_step_that_left_with_its_node_is_reported_and_the_next_one_arrives(run):
    run.set_mirror()
    first, second = run.trainer("first"), run.trainer("second")
    first.client.publish(run.step(), stream="s")
    run.mirrored(1)
    assert lose_step(first, second, next(run.data)) == 2
    wait_until(run.problems)
    assert "ends at version 1, because no connected node supplies the chunks of version 2" in run.problems()
    first.client.publish(run.step(), stream="s")
    run.check_mirror_alone(3)


@pytest.mark.slow
def test_a_restored_head_passes_the_mirror_on_to_a_host_that_cannot_read_it(run):
    run.head.command("backup", backup := run.fleet.root / "backup")
    run.set_mirror()
    run.train(2)
    run.mirrored(2)
    run.head.kill()
    shutil.rmtree(run.head.home)
    run.head.command("restore", backup, "--mirror", f"file://{run.mirror}")
    run.head.start()
    host = run.fleet.add("host", "far", start=False)
    set_mirror(host, f"file://{run.fleet.root}/not-mounted")
    host.start()
    run.check(host, 2)
    assert not any("backup" in each for each in run.head.client.node().problems)
    run.train(1)
    run.check(host, 3)
    run.check_mirror_alone(3)


def test_trainer_nodes_and_hosts_inherit_a_bucket(s3, run):
    run.set_mirror(s3.mirror_url)
    run.train(2)
    run.check_mirror_alone(2)
