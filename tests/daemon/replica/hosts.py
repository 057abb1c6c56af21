"""An on-demand host beside its head, and what a crash leaves in a home."""

import threading

import numpy as np
from support.checkpoints import files_of, model, stepped, write
from support.timing import PATIENCE_S, until

from patchswarm.protocol.ids import digest
from patchswarm.storage.chunk_store import ChunkStore

STREAM = "qwen"


class Pair:
    """A head and an on-demand host with one slot."""

    def __init__(self, head, host, root):
        self.head, self.host, self.root, self.service = head, host, root, host.node.service
        self.random, self.tensors, self.truth = np.random.default_rng(5), model(layers=1), {}

    @property
    def replica(self):
        return self.host.node.replicas[STREAM]

    async def publish(self, shards=2):
        version, self.tensors = len(self.truth) + 1, stepped(self.tensors, self.random, 0.001)
        directory = write(self.root / "trainer" / str(version), self.tensors, shards=shards)
        self.truth[version] = files_of(directory)
        await self.head.publish(STREAM, directory)
        return version

    async def step(self, count=1):
        for _ in range(count):
            version = await self.publish()
            assert await self.service.wait(STREAM, version, PATIENCE_S)
            if version == 1:
                await self.host.settled(STREAM)
            await until(lambda: not self.replica.rebuilds._is_committing)  # it looks for room after the commit

    async def read(self, version=None):
        async with self.service.open_version(STREAM, version) as opened:
            number = self.replica.pending.base().version
            assert files_of(opened.path) == self.truth[number]
            return number

    def hold_rebuilds(self):
        """Return the list of rebuilt chains' lengths, and an event for which every rebuild waits."""
        lengths, go, rebuild = [], threading.Event(), self.replica.builder.rebuild

        def held(route, *arguments):
            lengths.append(len(route))
            assert go.wait(PATIENCE_S)
            return rebuild(route, *arguments)

        self.replica.builder.rebuild = held
        return lengths, go


def left_behind(home, count=3):
    """Store chunks that no patch names, as a killed publish leaves them."""
    store = ChunkStore(home.chunks)
    orphans = [b"chunk %d of a publish that was killed" % number for number in range(count)]
    for chunk in orphans:
        store.put(digest(chunk), chunk)
    return {digest(chunk) for chunk in orphans}
