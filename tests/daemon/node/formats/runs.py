"""A stream in several formats, on whole daemons in the test's event loop. A format is a directory, so no torch runs."""

import asyncio
import os

from daemon.nodes import free_port
from daemon.single import STREAM
from support.daemons.homes import Cluster
from support.streams import model, read_tree
from support.timing import PATIENCE_S, until

from patchswarm.daemon.config import schema
from patchswarm.daemon.config.home import Home
from patchswarm.daemon.ipc.messages import NO_JOB, HandOff, Stranded
from patchswarm.daemon.node.pki import enrollment
from patchswarm.daemon.node.pki.publish_right import PublishRight
from patchswarm.daemon.trainer.transport.channel import Channel
from patchswarm.protocol.gossip.formats import format_stream, tags_of
from patchswarm.protocol.wire.manifest import STEP_BYTES, Format

BOTH = "bf16", "fp8"
FP8 = format_stream(STREAM, "fp8")


def stream_of(name):
    return STREAM if name == "bf16" else format_stream(STREAM, name)


def new_step(*names):
    """Return the `Format` of each name, for one new step."""
    step = os.urandom(STEP_BYTES)
    return {name: Format(name, name != "bf16", step, tags_of(names)) for name in names}


def files(name, steps):
    return model(sum(name.encode()), steps)


class Run(Cluster):
    """Every node's `streams.follow` names only the main stream, unless it is the host of another format."""

    def __init__(self, root, **settings):
        super().__init__(root, **{"streams": {"follow": [STREAM]}} | settings)

    async def host(self, name, *follow):
        """Start a host of the format `name`, or one with these patterns."""
        return await self._enroll(name, self.head.invite(ttl_s=600), streams={"follow": follow or [stream_of(name)]})

    async def trainer(self, name, job, stream=STREAM):
        """Start a node as `train` does."""
        return await self._enroll(
            name, self.head.invite(ttl_s=600, publish=stream), PublishRight(stream, self.head.driver.node, job)
        )

    async def _enroll(self, name, token, right=None, **options):
        home = self.homes[name] = Home.at(self.root / name)
        await enrollment.join(token, home, site="head", listen=f"127.0.0.1:{free_port()}", **options)
        if right:
            right.save(home.keys)
        node = await self.start(name)
        await until(lambda: node.is_linked_to(self.head))
        return node

    async def configure(self, name, **sections):
        await self.stop(name)
        schema.change(self.homes[name], sections)
        return await self.start(name)

    async def put(self, node, steps, own, stream=""):
        """Publish one format from a node, and return the result."""
        folder = self.folder(files(own.name if own else "plain", steps))
        return await asyncio.to_thread(
            self.client(node).publish, folder, stream=stream or stream_of(own.name), format=own
        )

    async def step(self, node, steps, names=BOTH):
        """Publish a step in these formats, and return their results once they have the same number."""
        results = [await self.put(node, steps, own) for own in new_step(*names).values()]
        assert len({each.version for each in results}) == 1
        return results

    async def has(self, version, steps, names=BOTH):
        """Require each format's host to get these weights under this number."""
        for name in names:
            slot = await self.nodes[name].committed(stream_of(name), version)
            assert (slot.version, read_tree(slot.path)) == (version, files(name, steps))

    async def stranded(self, name):
        """Ask a trainer node as `train` does before it exits."""

        def ask():
            with Channel(self.nodes[name].socket, STREAM, PATIENCE_S, job=NO_JOB) as channel:
                return channel.call(HandOff(), Stranded)

        return await asyncio.to_thread(ask)

    async def hand_off(self, name):
        async with asyncio.timeout(PATIENCE_S):
            while (await self.stranded(name)).version:  # noqa: ASYNC110 - `train` polls too
                await asyncio.sleep(0.1)

    def followed(self, name):
        view = self.nodes[name].driver.view
        return sorted(filter(view.follows, view.records.streams))
