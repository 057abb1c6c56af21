"""Four trainer nodes, of which one is the head, and a rollout host: real daemons with private folders."""

import itertools
import math
import shutil
from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pytest
from daemon.conftest import Fleet
from daemon.single import short_path
from safetensors import deserialize
from support.storage.sums import plain_sum
from support.timing import PATIENCE_S, wait_until
from workloads.rank_pool import RankPool

MAX_STREAMS = 8
"""Every stream keeps five daemons a little busy, so beyond this number a new cluster is cheaper."""


class ShardedRun(Fleet):
    def __init__(self, root):
        super().__init__(root)
        self._folders = itertools.count()

    def renew(self, **settings):
        """Start with empty homes at the same paths, so that running ranks find them. `settings` are the trainers'."""
        for node in self.nodes.values():
            node.kill()
        self.__exit__(None, None, None)
        while self.nodes:
            shutil.rmtree(self.nodes.popitem()[1].home)
        settings["storage"] = {"retain_versions": 2}
        self.add("head", "trainers", config=settings | {"stream.snapshots": {"full_every": 2}})
        settings["stream.colocated"] = {"keep_replica": True}
        with ThreadPoolExecutor(2) as pool:
            self.trainers = [
                self.head,
                *pool.map(lambda n: self.add(f"trainer{n}", "trainers", config=settings), "123"),
            ]
        self.host = self.add("host", "rollouts")
        wait_until(lambda: self.connected() == 4)

    def connected(self):
        return sum(peer.connected for peer in self.head.client.peers())

    def ranks(self, *nodes):
        """Start a job with one rank on each of these trainer nodes."""
        return RankPool([self.trainers[node].home for node in nodes])

    def folder(self):
        return self.root / f"folder{next(self._folders)}"

    def step(self, ranks, **options):
        """Train and publish one step, and require the host to get what `save_pretrained` writes."""
        from support.ranks import sharded_jobs as jobs

        ranks.run(jobs.train)
        results = ranks.run(jobs.publish, **options)
        assert all(each == results[0] for each in results)
        self.reference = self.folder()
        ranks.run(jobs.save, self.reference)
        self.check_result(results[0])
        self.check_sums(results[0])
        return results[0]

    def check_sums(self, result):
        with self.host.client.lease(result.stream, result.version) as lease:
            held = {
                name: (np.frombuffer(each["data"], np.uint8), each["shape"])
                for name, each in tensors(lease.path).items()
            }
        expected = {name: plain_sum(data, 8 * data.size // math.prod(shape)) for name, (data, shape) in held.items()}
        signed = self.host.client.sums(result.stream, result.version).sums
        assert {name: int(each, 16) for name, each in signed.items()} == expected

    def check_result(self, result, host=None, reference=None):
        client = (host or self.host).client
        assert client.wait(result.stream, at_least=result.version, timeout_s=PATIENCE_S).manifest == result.manifest
        wait_until(lambda: client.status(result.stream).proven)
        with client.lease(result.stream) as lease:
            assert tensors(lease.path) == tensors(reference or self.reference) != {}


def tensors(folder):
    return {name: each for path in folder.glob("*.safetensors") for name, each in deserialize(path.read_bytes())}


@pytest.fixture(scope="module")
def running_cluster():
    with short_path() as root, ShardedRun(root) as fleet:
        fleet.renew()
        yield fleet
        for log in root.glob("*.log"):
            assert "Traceback" not in log.read_text(), log.read_text()


@pytest.fixture
def cluster(running_cluster):
    is_whole = all(node.running for node in (*running_cluster.trainers, running_cluster.host))
    if not is_whole or len(running_cluster.head.client.streams()) > MAX_STREAMS:
        running_cluster.renew()
    return running_cluster
