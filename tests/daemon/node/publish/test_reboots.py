"""A head with the default settings and no host loses its memory, and still has every version."""

import asyncio
import shutil
from unittest.mock import AsyncMock, Mock

import msgspec
import pytest
from daemon.node.publish.heads import STREAM
from daemon.single import member_of
from support.checkpoints import stepped, write
from support.streams import read_tree
from support.timing import PATIENCE_S, until

from patchswarm.daemon.node.net.driver import SwarmDriver
from patchswarm.daemon.node.publish.snapshots import Snapshots
from patchswarm.daemon.node.replica.upkeep.retention import Retention
from patchswarm.protocol.gossip import state
from patchswarm.protocol.swarm.effects import Dropped
from patchswarm.protocol.wire.manifest import Route
from patchswarm.storage.errors import StorageError
from patchswarm.storage.patch.encoder import PatchEncoder
from patchswarm.storage.slots.writer import SlotWriter


async def step(rig, **options):
    """Publish a version that shares its layout with the others."""
    rig.tensors, rig.count = stepped(rig.tensors, rig.random, 0.002), rig.count + 1
    folder = write(rig.root / f"c{rig.count}", rig.tensors)
    await rig.head.publish(STREAM, folder, **options)
    return read_tree(folder)


def reboot(rig):
    (folder,) = rig.ram.iterdir()
    shutil.rmtree(folder)


async def serves(rig, version, files):
    assert read_tree((await rig.head.committed(STREAM, version)).path) == files
    async with member_of(rig.head, rig.root) as host:
        assert read_tree((await host.committed(STREAM, version)).path) == files


@pytest.mark.extended
async def test_failed_publishes_cost_no_version(rig, monkeypatch):
    async with rig.running() as head:
        await step(rig)
        files, openings = await step(rig), head.driver.swarm.gossip.openings
        with monkeypatch.context() as patch:
            patch.setattr(PatchEncoder, "run", Mock(side_effect=StorageError("the checkpoint has changed")))
            for _ in range(2):
                with pytest.raises(StorageError, match="has changed"):
                    await step(rig)
        await head.driver.persist()
        # Announcements load in the order of their digests. This is as if that of version 2 came last.
        head.catalog.forget([name for name, each in openings.items() if each.version == 2])
    reboot(rig)
    async with rig.running():
        await serves(rig, 2, files)


async def test_retention_spares_the_start_of_a_chain_whose_middle_is_still_being_read(rig, monkeypatch):
    async with rig.running():
        for _ in range(4):
            await step(rig)
        late, open_index, is_read = rig.patches(Route.STEP)[1].attempt, SwarmDriver._open_index, asyncio.Event()

    async def slowly(driver, attempt):
        if attempt == late:
            await is_read.wait()
        await open_index(driver, attempt)

    monkeypatch.setattr(SwarmDriver, "_open_index", slowly)
    async with rig.running() as head:
        await until(lambda: len(head.driver.view.complete(STREAM)) == 3)
        storage, names = msgspec.structs.replace(head.config.storage, retain_versions=1), set(head.store.names())
        await Retention(head.driver, head.store, storage, publisher=True).run(head.node.replicas[STREAM])
        is_read.set()
        assert set(head.store.names()) == names


async def test_a_chunk_that_is_named_before_its_deletion_runs_stays(rig):
    async with rig.running() as head:
        await step(rig)
        (patch,) = head.driver.swarm.gossip.routes(STREAM)
        layout, orphan = patch.parts[0].layout.chunks[0][0], head.store.add(b"orphan")
        head.node._take(Dropped(b"", (layout, orphan)))
        await until(lambda: not head.store.has(orphan))
        assert head.store.has(layout)


@pytest.mark.extended
async def test_versions_with_distant_numbers_survive_without_another_snapshot(rig):
    async with rig.running():
        first, second = await step(rig, version=2000), await step(rig, version=4000)
    reboot(rig)
    async with rig.running() as head:
        await serves(rig, 4000, second)
        await head.node.service.history.pin(STREAM, 2000)
        assert read_tree(head.home.root / "pins" / STREAM / "1-2000/files") == first
        assert [each.version for each in rig.patches(Route.FULL)] == [2000]


@pytest.mark.extended
async def test_the_chain_outlasts_the_window_while_snapshots_fail(rig, monkeypatch):
    monkeypatch.setattr(state, "WINDOW", 3)
    monkeypatch.setattr(Snapshots, "_make", AsyncMock(side_effect=StorageError("input/output error")))
    async with rig.running() as head:
        for _ in range(6):
            files = await step(rig)
        head.driver.swarm.expiry.tick()
    shutil.rmtree(rig.slots.directory.resolve())
    async with rig.running():
        await serves(rig, 6, files)


@pytest.mark.extended
async def test_pending_steps_outlast_the_window_on_a_host_that_gets_only_records(rig, monkeypatch):
    monkeypatch.setattr(state, "WINDOW", 3)
    async with rig.running(full_every=4) as head:
        async with member_of(head, rig.root) as host:
            for version in (2000, 4000, 6000):
                files = await step(rig, version=version)
                assert await host.node.service.wait(STREAM, version, PATIENCE_S)
        for _ in range(5):
            await step(rig)
        await until(lambda: rig.patches(Route.FULL)[-1].version > 6000)
        records = [(kind, data) for kind, _, data in head.driver.swarm.gossip.durable()]
    async with host.again() as again:
        again.driver.learn(records)
        await until(lambda: 6001 not in again.driver.view.published(STREAM))
    async with host.again() as again:
        assert again.node.service.status(STREAM).files.pending_steps == 2
        async with again.node.service.open_version(STREAM, 6000) as opened:
            assert read_tree(opened.path) == files


async def test_the_stored_recipe_grows_with_each_step_and_ends_with_a_lost_chunk(rig):
    async with rig.running() as head:
        view, gossip = head.driver.view, head.driver.swarm.gossip
        for _ in range(4):
            await step(rig)
            await until(lambda: len(view.complete(STREAM)) == rig.count)
            assert list(view.stored_recipe(STREAM, gossip.head_digest(STREAM)).chain) == gossip.routes(STREAM)
        head.store.remove(rig.patches(Route.STEP)[0].parts[0].index.chunks[0][0])
        head.driver.rescan(STREAM)
        assert view.stored_recipe(STREAM, gossip.head_digest(STREAM)) is None


@pytest.mark.extended
async def test_a_publish_that_fails_on_a_full_disk_is_not_found_after_a_reboot(rig, monkeypatch):
    async with rig.running() as head:
        files, forget = await step(rig), head.catalog.forget
        with monkeypatch.context() as patch:

            def fill_the_disk(*_, **__):
                chunks = len(list(head.store.names()))

                def forget_with_room(names, **options):
                    if len(list(head.store.names())) >= chunks:
                        raise StorageError("no space")
                    forget(names, **options)

                patch.setattr(head.catalog, "forget", forget_with_room)
                raise StorageError("no space")

            patch.setattr(SlotWriter, "commit", fill_the_disk)
            with pytest.raises(StorageError, match="no space"):
                await step(rig)
    reboot(rig)
    async with rig.running() as head:
        assert head.driver.view.published(STREAM) == [1]
        await serves(rig, 1, files)
