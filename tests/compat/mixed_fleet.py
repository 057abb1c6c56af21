"""Run the programs of several releases in one fleet."""

import contextlib
import subprocess
import sys

import aiohttp
import numpy as np
from daemon.conftest import WAIT_S
from daemon.node.sharded.conftest import tensors
from local_fleet import Node, clean_environment
from support.checkpoints import model, stepped, write
from support.timing import until

CURRENT = (sys.executable, "-P", "-m", "patchswarm.daemon")


def add(fleet, name, program, token=None, **settings):
    node = Node(fleet.root, name, f"region/{name}")
    node.use(program)
    return fleet.enrol(node, token=token, config=settings)


def switch(node, program):
    node.stop()
    node.use(program)
    node.start()


def checkpoints(folder):
    """Yield training steps; every second one also changes the layout."""
    tensors, random = model(), np.random.default_rng(0)
    for step in range(100):
        yield write(folder / str(step), tensors, shards=2, side={"notes.txt": b"x" * (1 + step // 2)})
        tensors = stepped(tensors, random)


def check(host, version, folder):
    assert host.client.wait("qwen", version, WAIT_S)
    with host.client.lease("qwen", version) as lease:
        assert tensors(lease.path) == tensors(folder) != {}


async def until_status(endpoint, status, path="/abort_request", body=None):
    async def ask():
        with contextlib.suppress(aiohttp.ClientError):
            answer = await endpoint.ask(path, body or {"abort_all": True})
            return answer.status == status and answer

    return await until(ask)


async def reaches(client, count):
    """Return whether the router has reported that it reaches this many gateways."""
    return sum(bool(each.reachable) for host in (await client.fleet("qwen")).hosts for each in host.gateways) == count


class Service:
    """A process that can be replaced by the same command line of another program."""

    def __init__(self, log, *arguments):
        self.log, self._arguments, self._process = log, list(map(str, arguments)), None

    def start(self, program):
        with self.log.open("ab") as log:
            streams = {"stdin": subprocess.DEVNULL, "stdout": log, "stderr": log}
            self._process = subprocess.Popen([*program, *self._arguments], env=clean_environment(), **streams)

    def require_running(self):
        assert self._process.poll() is None, self.log.read_text()[-2000:]

    def stop(self):
        """Send SIGTERM, and return the exit code."""
        process, self._process = self._process, None
        if process is None:
            return None
        process.terminate()
        try:
            return process.wait(WAIT_S)
        finally:
            process.kill()
