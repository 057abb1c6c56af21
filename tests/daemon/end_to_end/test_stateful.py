"""Random sequences of commands on real daemons, checked against a model of the stream.

The seed is in the test's name and is printed with each command. PATCHSWARM_TEST_SEED repeats one run.
"""

import asyncio
import os
import random
import shutil
from dataclasses import dataclass

import pytest
from support.daemons.homes import STREAM, Cluster
from support.streams import model
from support.timing import until

from patchswarm.daemon.errors import RefusedError
from patchswarm.daemon.ipc.errors import UnknownVersionError
from patchswarm.daemon.node.admin import decommission

pytestmark = pytest.mark.slow


@dataclass
class Version:
    number: int
    label: str
    files: dict
    sharded: bool = False
    reachable: bool = True
    """A rollback to it has to work. Otherwise it may be refused, but must not give other bytes."""


class Run:
    """The commands, each of which acts on the cluster and on the model. One returns False if it does not apply."""

    def __init__(self, cluster, rng):
        self.cluster = cluster
        self.rng = rng
        self.versions = []
        self.last_number = 0
        self.steps = 0
        self.folders = {}
        self.unwatched = []
        self.backups = []
        self.pins = set()
        self.host_has = None

    def train(self):
        self.steps += 1
        return model(1, self.steps, elements=4000)

    def add(self, label, files, number=None, **facts):
        self.last_number += 1
        assert number in (None, self.last_number)
        self.versions.append(Version(self.last_number, label, files, **facts))

    def lose_history(self):
        for version in self.versions:
            version.reachable = version.number in self.pins

    async def publish(self):
        files, label = self.train(), f"published {self.steps}"
        self.add(label, files, (await self.cluster.publish(files, label=label)).version)

    async def sharded_publish(self):
        files, label = self.train(), f"sharded {self.steps}"
        self.add(label, files, (await self.cluster.publish_sharded(files, label=label)).version, sharded=True)

    async def watch(self):
        for _ in range(self.rng.choice((0, 1, 2))):
            files, name = self.train(), f"step_{self.steps}"
            self.cluster.save(name, files)
            self.folders[name] = files
            self.unwatched.append(name)
        await self.cluster.watch()
        while self.unwatched:
            name = self.unwatched.pop(0)
            self.add(name, self.folders[name])

    async def backup(self):
        self.backups.append(await self.cluster.backup())

    async def restore(self):
        await self.start_host()
        if not self.backups:
            await self.backup()
        await self.check()
        await self.cluster.restore(self.rng.choice(self.backups))
        self.pins.clear()
        self.lose_history()
        # After a deletion, a head without its old versions starts the numbers again.
        await self.rng.choice((self.watch, self.publish) if self.versions else (self.publish_anew,))()

    async def publish_anew(self):
        files, label = self.train(), f"published {self.steps}"
        self.last_number = (await self.cluster.publish(files, label=label)).version - 1
        self.add(label, files)

    async def pin(self):
        if not self.versions or self.versions[-1].sharded or not self.versions[-1].reachable:
            return False
        await asyncio.to_thread(self.cluster.client().pin, STREAM, self.last_number)
        self.pins.add(self.last_number)
        return None

    async def rollback(self):
        if not self.versions:
            return False
        old = self.rng.choice(self.versions[-8:])
        try:
            result = await asyncio.to_thread(self.cluster.client().rollback, STREAM, old.number)
        except UnknownVersionError:
            assert not old.reachable
        else:
            self.add(f"rollback to {old.number}", old.files, result.version)
        return None

    async def delete(self):
        if not self.versions:
            return False
        result = await self.cluster.command("head", "stream", "delete", STREAM, "--yes")
        assert result.exit_code == 0, result.output
        self.versions, self.pins, self.unwatched = [], set(), list(self.folders)
        return None

    async def stop_host(self):
        if "host" not in self.cluster.nodes:
            return False
        return await self.cluster.stop("host")

    async def start_host(self):
        if "host" in self.cluster.nodes:
            return False
        await self.cluster.start("host")
        return None

    async def leave(self):
        cluster, name = self.cluster, self.rng.choice(("trainer", "trainer", "host"))
        if name not in cluster.nodes:
            return False
        home, latest = cluster.homes[name], self.versions[-1] if self.versions else None
        is_only_copy = name == "trainer" and latest and latest.sharded and self.host_has is not latest
        if is_only_copy and "mirror" not in cluster.settings:
            with pytest.raises(RefusedError, match=STREAM):
                await asyncio.to_thread(decommission.check, home, force=False)
        await self.start_host()
        await self.check()
        lifecycle = cluster.nodes[name].node.service.lifecycle
        await until(lambda: not any(each.only_copy for each in lifecycle.cluster_streams().streams))
        await cluster.stop(name)
        await asyncio.to_thread(decommission.leave, home, force=False)
        assert list(home.root.iterdir()) == []
        await cluster.join(name)
        self.lose_history()
        return None

    async def start_from_mirror(self):
        """A new host that reaches no peer gets the latest version."""
        cluster = self.cluster
        if "mirror" not in cluster.settings or not self.versions:
            return False
        gossip = cluster.head.driver.swarm.gossip
        await until(lambda: STREAM in gossip.mirrors and gossip.mirrors[STREAM].epoch > gossip.deleted.get(STREAM, 0))
        (await cluster.join("island", seeds=[])).driver.learn(gossip.introductions())
        assert await cluster.served("island", self.last_number) == self.versions[-1].files
        await cluster.stop("island")
        shutil.rmtree(cluster.homes["island"].root)
        return None

    async def check(self):
        cluster = self.cluster
        assert cluster.labels() == [each.label for each in self.versions]
        if not self.versions:
            for name in cluster.nodes:
                await cluster.freed(name)
        elif "host" in cluster.nodes:
            host, latest = cluster.nodes["host"], cluster.head.driver.swarm.gossip.head_digest(STREAM)
            await until(lambda: (of := host.node.replicas.get(STREAM)) and (v := of.newest()) and v.manifest == latest)
            assert await cluster.served("host", self.last_number) == self.versions[-1].files
            self.host_has = self.versions[-1]
        for name in cluster.nodes:
            assert cluster.unclaimed(name) == [], "enter this kind of state in daemon/node/admin/inventory.py"
            assert "different contents" not in cluster.problems(name)


COMMANDS = [
    *(Run.publish, Run.sharded_publish, Run.sharded_publish, Run.watch, Run.watch, Run.backup, Run.restore, Run.pin),
    *(Run.rollback, Run.rollback, Run.delete, Run.stop_host, Run.start_host, Run.leave, Run.start_from_mirror),
]


def seeds(count):
    given = os.environ.get("PATCHSWARM_TEST_SEED")
    return [int(each) for each in given.split(",")] if given else range(count)


async def play(root, seed, rounds):
    """Run every command `rounds` times, in random order."""
    rng = random.Random(seed)
    settings = {"storage": {"slots": rng.choice((1, 2)), "min_interval_s": 0}}
    if seed % 2 == 0:
        (root / "mirror").mkdir()
        settings["mirror"] = {"url": f"file://{root}/mirror", "poll_s": 0.1}
    print(f"seed {seed}: {settings}")
    async with Cluster(root, **settings) as cluster:
        await cluster.join("trainer")
        await cluster.join("host")
        run = Run(cluster, rng)
        await run.watch()
        for command in rng.sample(COMMANDS * rounds, len(COMMANDS) * rounds):
            print(f"seed {seed}: {command.__name__}")
            if await command(run) is not False:
                await run.check()
        await run.start_host()
        await run.check()


@pytest.mark.parametrize("seed", seeds(2))
async def test_commands_in_any_order_keep_the_fleet_on_the_latest_version(root, seed):
    await play(root, seed, rounds=1)


@pytest.mark.timeout(1200)
@pytest.mark.parametrize("seed", seeds(8))
async def test_many_commands_in_any_order(root, seed):
    await play(root, seed, rounds=4)
