"""A head that can be restarted and whose RAM is a folder, and the files of its slots."""

import contextlib
import os
import threading

import numpy as np
from daemon.nodes import make_head
from daemon.single import STREAM, Single, configured
from support.checkpoints import model, stepped, write
from support.streams import read_tree
from support.timing import PATIENCE_S

from patchswarm.daemon.config.schema import Stream


class Rig:
    def __init__(self, root):
        self.root, self.made, self.ram = root, make_head(root / "head"), root / "ram"
        self.tensors, self.random, self.count = model(1, layers=1, width=128), np.random.default_rng(0), 0
        self.free_bytes = 1 << 30

    @contextlib.asynccontextmanager
    async def running(self, baseline="auto", **options):
        storage = {"baseline": baseline, "min_interval_s": 0.0}
        config = configured(self.made.config, storage=storage, stream={STREAM: Stream(**options)})
        async with Single(self.made.home, config).running() as self.head:
            yield self.head

    @property
    def slots(self):
        return self.head.node.replicas[STREAM].slots

    def patches(self, kind):
        return sorted(
            (e for e in self.head.driver.swarm.gossip.routes(STREAM) if e.kind is kind), key=lambda e: e.version
        )

    def copies(self):
        """The numbers of copies in RAM and on the disk."""
        walks = map(os.walk, (self.ram, self.made.home.root))  # unlike `rglob`, it skips a folder that has just gone
        return tuple(sum("metrics.json" in names for *_, names in walk) for walk in walks)

    async def step(self, **options):
        self.tensors, self.count = stepped(self.tensors, self.random, 0.002), self.count + 1
        self.last = write(self.root / f"c{self.count}", self.tensors, side={"metrics.json": b"1" * self.count})
        made = await self.head.publish(STREAM, self.last, **options)
        assert read_tree(made.slot.path) == read_tree(self.last)
        assert self.count == 1 or made.patch_bytes < made.full_bytes / 20


def slow_encoder(module, monkeypatch):
    """Hold up the patch encoders of a module. Return the events "one has begun" and "go on"."""
    began, go = threading.Event(), threading.Event()

    class Slow(module.PatchEncoder):
        def run(self):
            began.set()
            go.wait(PATIENCE_S)
            return super().run()

    monkeypatch.setattr(module, "PatchEncoder", Slow)
    return began, go
