"""Fleets of real daemons on loopback, and other fixtures that several folders use."""

import re
import shutil
import socket
import subprocess
import sys
from contextlib import contextmanager

import pytest
from daemon.single import short_path
from local_fleet import LocalFleet, free_port
from support.checkpoints import files_of
from support.daemons.homes import Cluster
from support.timing import PATIENCE_S, wait_until

WAIT_S = PATIENCE_S


class Fleet(LocalFleet):
    """A fleet whose every version is compared on every node."""

    def publish(self, directory, stream, *arguments, on=None):
        """Publish on the head, wait until `on` (all running nodes) have it, compare every file; what `publish` said."""
        truth = files_of(directory)
        result = self.head.publish(directory, stream, *arguments)
        for node in on or self.running():
            self.check(node, stream, result["version"], truth)
        return result

    def check(self, node, stream, version, truth):
        """Wait until `node` has the version, and compare its files."""
        node.reach(stream, version, WAIT_S)
        assert node.holds(stream, version, truth), node.name

    def running(self):
        """Nodes whose daemons run."""
        return [node for node in self.nodes.values() if node.running]


@contextmanager
def empty_fleet(request, root):
    """A fleet without nodes. What they log is shown when a test of theirs fails."""
    failed = request.session.testsfailed
    try:
        with Fleet(root) as fleet:
            yield fleet
    finally:
        if request.session.testsfailed > failed:
            for log in sorted(root.glob("*.log")):
                print(f"==== {log.name}\n{log.read_text()[-6000:]}")


@contextmanager
def fleet_of(request, rollouts):
    """A head and these rollout nodes, by name and site."""
    with short_path() as root, empty_fleet(request, root) as fleet:
        fleet.add_head("us-east/a")
        for name, site in rollouts.items():
            fleet.add(name, site)
        yield fleet


@pytest.fixture(scope="module")
def fleet(request):
    """A head and a rollout node in each of two sites, shared by the tests of a file that leave it running."""
    with fleet_of(request, {"east": "us-east/a", "west": "eu-west/b"}) as shared:
        yield shared


@pytest.fixture
def own_fleet(request):
    """A head, for tests that stop, kill or add nodes."""
    with fleet_of(request, {}) as own:
        yield own


@pytest.fixture
async def cluster(root):
    """A head in this process, whose home can be backed up, lost and restored."""
    async with Cluster(root) as running:
        yield running


@pytest.fixture
def stream(request):
    """A stream that no other test uses."""
    return re.sub(r"[^A-Za-z0-9]+", "-", request.node.name)[-60:].strip("-")


@pytest.fixture(autouse=True)
def _seeded_torch():
    if torch := sys.modules.get("torch"):
        torch.default_generator.manual_seed(0)


def _accepts(port):
    with socket.socket() as probe:
        return not probe.connect_ex(("127.0.0.1", port))


@pytest.fixture
def tinyproxy(tmp_path):
    """A real proxy that wants a password. Yields its address and its log."""
    if not shutil.which("tinyproxy"):
        pytest.skip("tinyproxy is not installed")
    port, config, log = free_port(), tmp_path / "tinyproxy.conf", tmp_path / "tinyproxy.log"
    config.write_text(f"Listen 127.0.0.1\nPort {port}\nBasicAuth me s3cret\nLogLevel Info\nTimeout 600\n")
    with log.open("w") as output, subprocess.Popen(["tinyproxy", "-d", "-c", config], stdout=output) as process:
        wait_until(lambda: process.poll() is not None or _accepts(port))
        yield f"127.0.0.1:{port}", log
        process.kill()


@pytest.fixture
def cuda():
    """A pretend CUDA device."""
    from support.engines.pretend_cuda import pretend_cuda  # imports torch

    with pretend_cuda() as device:
        yield device
