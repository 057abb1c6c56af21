"""A host whose slots a test damages. They are on tmpfs, where a write through a mapping changes no timestamp."""

import contextlib

import pytest
from daemon.engines.sharded_model import checkpoint, save
from daemon.gateway.host import STREAM
from daemon.gateway.plugin_host import PluginHost
from daemon.single import short_path
from support.timing import MS, until

from patchswarm.daemon.config.schema import Stream
from patchswarm.daemon.node.replica import bootstrap, schedule
from patchswarm.daemon.node.replica.block_reader import BlockReader

UNTOUCHED, IN_STEP_2 = 500, 2
"""Elements of the tensor `experts`: one that no step changes, and the one that version 2 changes."""


def weights(version):
    tensors = checkpoint(0)
    tensors["experts"].view(-1)[: version + 1] += 1
    return tensors


class DamagedHost(PluginHost):
    weights = staticmethod(weights)

    @property
    def doubts(self):
        return self.member.node.service.status(STREAM).doubts

    async def publish(self, version):
        await self.head.publish(STREAM, save(self.root / str(version), weights(version)))

    async def commit(self, version):
        await self.publish(version)
        await self.settled(version)

    @contextlib.asynccontextmanager
    async def restarted(self):
        await self.member.stop()
        async with self.member.again() as self.member, self.stack:
            await until(lambda: STREAM in self.member.node.replicas)
            yield

    async def settled(self, version):
        await self.member.settled(STREAM, version)

    async def step(self, version):
        """Return how the engine got to a version, which must be exact."""
        await self.commit(version)
        status = await self.gateway.at(version)
        assert self.holds(version)
        return status.moves[-1].method

    async def repaired(self, version):
        await self.gateway.until(lambda status: status.ready and status.state == "idle" and self.holds(version))
        await self.gateway.at(version)

    def damage(self, element=UNTOUCHED, *, twin=False):
        slot = [each for each in self.replica.slots.slots() if each.twin == twin][-1]
        regions = [region for file in slot.layout.files for region in file.regions]
        with self.replica.slots.hold(slot) as files:
            files.resolve([region.name for region in regions].index("experts"), 2 * element, 2)[0] ^= 4

    async def load_damaged(self, element=UNTOUCHED):
        await self.commit(1)
        self.damage(element)
        await self.start()
        await self.gateway.at(1)
        assert not self.holds(1)

    async def read_block(self):
        return await BlockReader(self.member.node.replicas).read(self.replica.current().manifest, 0)

    async def verify(self):
        return await self.member.node.service.verify(STREAM, repair=True)


@contextlib.asynccontextmanager
async def fleet_of(vllm, *, on_head=False, **storage):
    with short_path("/dev/shm") as root, pytest.MonkeyPatch.context() as patch:
        patch.setattr(schedule, "FAILURE_RETRY_S", 50 * MS)
        patch.setattr(bootstrap, "LOOK_S", 10 * MS)
        patch.setattr("patchswarm.daemon.gateway.update.follower.LOOK_S", 200 * MS)
        async with DamagedHost.running(root, vllm, storage) as fleet:
            fleet.head.config.stream[STREAM] = Stream(bands=1)
            fleet.member = fleet.head if on_head else fleet.member
            yield fleet
