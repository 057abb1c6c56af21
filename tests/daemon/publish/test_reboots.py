"""A head with the default settings and no host loses its memory, and still has every version."""

import shutil

import pytest
from daemon.publish.test_baseline import STREAM, contents, rig  # noqa: F401
from daemon.single import member_of, until
from support.checkpoints import stepped, write

from patchswarm.protocol.swarm.effects import Dropped
from patchswarm.storage.errors import StorageError
from patchswarm.storage.patch.encoder import PatchEncoder

# ruff: noqa: F811 - the fixture is imported


async def step(rig, **options):
    """Publish a version that shares its layout with the others."""
    rig.tensors, rig.count = stepped(rig.tensors, rig.random, 0.002), rig.count + 1
    folder = write(rig.root / f"c{rig.count}", rig.tensors)
    await rig.head.publish(STREAM, folder, **options)
    return contents(folder)


def reboot(rig):
    (folder,) = rig.ram.iterdir()
    shutil.rmtree(folder)


async def serves(rig, version, files):
    assert contents((await rig.head.committed(STREAM, version, 10)).path) == files
    async with member_of(rig.head, rig.root) as host:
        assert contents((await host.committed(STREAM, version)).path) == files


async def test_failed_publishes_cost_no_version(rig, monkeypatch):
    def still_written(_):
        raise StorageError("the checkpoint has changed")

    async with rig.running() as head:
        await step(rig)
        files, openings = await step(rig), head.driver.swarm.gossip.openings
        with monkeypatch.context() as patch:
            patch.setattr(PatchEncoder, "run", still_written)
            for _ in range(2):
                with pytest.raises(StorageError, match="has changed"):
                    await step(rig)
        await head.driver.persist()
        # Announcements load in the order of their digests. This is as if that of version 2 came last.
        head.catalog.forget([name for name, each in openings.items() if each.version == 2])
    reboot(rig)
    async with rig.running():
        await serves(rig, 2, files)


async def test_a_chunk_that_is_named_before_its_deletion_runs_stays(rig):
    async with rig.running() as head:
        await step(rig)
        (patch,) = head.driver.swarm.gossip.routes(STREAM)
        layout, orphan = patch.parts[0].layout.chunks[0][0], head.store.add(b"orphan")
        head.node._take(Dropped(b"", (layout, orphan)))
        await until(lambda: not head.store.has(orphan))
        assert head.store.has(layout)
