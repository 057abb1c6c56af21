"""Four trainer nodes, of which one is the head, and a rollout host: real daemons with private folders."""

import itertools
import json
import math
import time
import tomllib
from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pytest
from daemon.single import short_path
from local_fleet import LocalFleet, Node
from rank_pool import RankPool
from safetensors import deserialize
from support.sums import plain_sum


class Cluster:
    def __init__(self, fleet):
        self.fleet = fleet
        self.head = fleet.nodes["head"] = Node(fleet.root, "head", "trainers")
        self.mirror = {"mirror": {"url": f"file://{fleet.root}/mirror"}, "storage": {"retain_versions": 2}}
        (fleet.root / "mirror").mkdir()
        self.head.init()
        configure(self.head, self.mirror | {"stream.snapshots": {"full_every": 2}})
        self.head.start()
        trainer = self.mirror | {"stream.colocated": {"keep_replica": True}}
        with ThreadPoolExecutor(2) as pool:
            self.trainers = [self.head, *pool.map(lambda n: self.add(f"trainer{n}", "trainers", trainer), (1, 2, 3))]
        self.host = self.add("host", "rollouts")
        self._folders = itertools.count()

    def add(self, name, site, settings=None, *, start=True):
        node = self.fleet.add(name, site, start=False)
        configure(node, settings or {})
        if start:
            node.start()
        return node

    def ranks(self, *nodes):
        """Start a job with one rank on each of these trainer nodes."""
        return RankPool([self.trainers[node].home for node in nodes])

    def folder(self):
        return self.fleet.root / f"folder{next(self._folders)}"

    def step(self, ranks, **options):
        """Train and publish one step, and require the host to get what `save_pretrained` writes."""
        from support import sharded_jobs as jobs

        ranks.run(jobs.train)
        results = ranks.run(jobs.publish, **options)
        assert all(each == results[0] for each in results)
        self.reference = self.folder()
        ranks.run(jobs.save, self.reference)
        self.check(results[0])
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

    def check(self, result, host=None, reference=None):
        client = (host or self.host).client
        assert client.wait(result.stream, at_least=result.version, timeout_s=90).manifest == result.manifest
        self.until(lambda: client.status(result.stream).proven)
        with client.lease(result.stream) as lease:
            assert tensors(lease.path) == tensors(reference or self.reference) != {}

    @staticmethod
    def until(condition):
        deadline = time.monotonic() + 90
        while not condition():
            assert time.monotonic() < deadline
            time.sleep(0.02)


def configure(node, settings):
    path = node.home / "config.toml"
    tables = tomllib.loads(path.read_text())
    for name, values in settings.items():
        tables.setdefault(name, {}).update(values)
    lines = []
    for name, values in sorted(tables.items(), key=lambda each: isinstance(each[1], dict)):
        if isinstance(values, dict):
            lines += [f"[{name}]", *(f"{key} = {json.dumps(value)}" for key, value in values.items())]
        else:
            lines.append(f"{name} = {json.dumps(values)}")
    path.write_text("\n".join(lines))


def tensors(folder):
    return {name: each for path in folder.glob("*.safetensors") for name, each in deserialize(path.read_bytes())}


@pytest.fixture(scope="module")
def running_cluster():
    with short_path() as root, LocalFleet(root) as fleet:
        yield Cluster(fleet)
        for node in fleet.nodes.values():
            assert "Traceback" not in node.log.read_text(), node.log.read_text()


@pytest.fixture
def cluster(running_cluster):
    for node in (*running_cluster.trainers, running_cluster.host):
        if not node.running:
            node.kill()
            node.start()
    return running_cluster
