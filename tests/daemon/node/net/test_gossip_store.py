"""Gossiped objects reach the catalog promptly, and at the latest when the node stops."""

import asyncio
import contextlib

from support.timing import until

from patchswarm.daemon.node.net.gossip_store import GossipStore
from patchswarm.protocol.ids import digest
from patchswarm.protocol.wire.messages import ObjectKind


@contextlib.asynccontextmanager
async def writing(gossip_store):
    task = asyncio.create_task(gossip_store.run())
    await asyncio.sleep(0)
    try:
        yield
    finally:
        task.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await task


def header(number):
    data = b"header %d" % number
    return ObjectKind.HEADER, digest(data), data


async def test_kept_objects_are_written_and_forgotten_ones_deleted(catalog):
    gossip_store = GossipStore(catalog)
    async with writing(gossip_store):
        gossip_store.keep(*header(1))
        await until(lambda: catalog.objects() == [header(1)])
        gossip_store.keep(*header(2))
        gossip_store.forget([header(1)[1]])
        await until(lambda: catalog.objects() == [header(2)])


async def test_objects_queued_just_before_shutdown_are_written(catalog):
    gossip_store = GossipStore(catalog)
    async with writing(gossip_store):
        gossip_store.keep(*header(1))
        await asyncio.sleep(0)  # a thread may be writing it by now
        gossip_store.keep(*header(2))
    assert sorted(catalog.objects()) == sorted([header(1), header(2)])
