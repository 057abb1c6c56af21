"""Rollbacks go on working when the directory of `publish --base` is deleted or saved over."""

import asyncio
import errno
import os
import shutil
import time
from unittest.mock import AsyncMock, Mock

import pytest
from daemon.single import EACH_STEP
from support.daemons.homes import STREAM, Cluster
from support.streams import model, write_tree
from support.timing import MS, until

from patchswarm.daemon.config.schema import Stream
from patchswarm.daemon.ipc.errors import UnknownVersionError
from patchswarm.daemon.node.publish import bases, snapshots
from patchswarm.storage.errors import FolderStuckError
from patchswarm.storage.patch.replay import Replay


@pytest.fixture
async def cluster(root, request, monkeypatch):
    monkeypatch.setattr(snapshots, "_BASE_CHECK_S", 50 * MS)
    async with Cluster(root, storage=getattr(request, "param", {})) as running:
        await asyncio.to_thread(running.client().publish, write_tree(root / "base", model(1)), stream=STREAM, base=True)
        yield running


async def rolled_back(cluster, version):
    return await cluster.served("head", (await asyncio.to_thread(cluster.client().rollback, STREAM, version)).version)


@pytest.mark.extended
@pytest.mark.parametrize("cluster", [{}, EACH_STEP], indirect=True)
@pytest.mark.parametrize("lose", [shutil.rmtree, lambda base: write_tree(base, model(2))], ids=["deleted", "replaced"])
async def test_a_lost_base_becomes_a_snapshot(cluster, root, lose):
    lose(root / "base")
    for step in (1, 2):
        await cluster.publish(model(1, step))
    await until(lambda: cluster.head.snapshots() == [1])
    assert await rolled_back(cluster, 2) == model(1, 1)
    assert await rolled_back(cluster, 1) == model(1)
    assert cluster.problems() == ""


async def test_status_names_a_lost_base_while_versions_depend_on_it(cluster, root, monkeypatch):
    for step in (1, 2):
        await cluster.publish(model(1, step))
    (root / "base").rename(root / "moved")
    await until(lambda: cluster.head.snapshots() == [3])
    assert str(root / "base") in cluster.problems()
    await cluster.publish(model(1, 3))
    assert await rolled_back(cluster, 3) == model(1, 2)
    with monkeypatch.context() as patch:  # as with several bands, which so small a step never has
        patch.setattr(Replay, "make", lambda _, extents, *__, **___: [None] * len(extents))
        with pytest.raises(UnknownVersionError):
            await rolled_back(cluster, 2)
    assert await rolled_back(cluster, 2) == model(1, 1), "a step with one band applies backwards"
    monkeypatch.delattr(Replay, "make")

    (root / "moved").rename(root / "base")
    await until(lambda: cluster.problems() == "")
    assert await rolled_back(cluster, 2) == model(1, 1)


@pytest.mark.extended
async def test_a_base_that_was_only_touched_needs_no_snapshot(cluster, root):
    os.utime(root / "base" / "config.json", (1, 1))
    await cluster.publish(model(1, 1))
    assert await rolled_back(cluster, 1) == model(1)
    assert cluster.head.snapshots() == []


@pytest.mark.extended
async def test_a_rollback_starts_from_a_pin_if_the_base_is_gone(cluster, root):
    await asyncio.to_thread(cluster.client().pin, STREAM, 1)
    for step in (1, 2):
        await cluster.publish(model(1, step))
    shutil.rmtree(root / "base")
    assert await rolled_back(cluster, 2) == model(1, 1)


@pytest.mark.parametrize("trouble", ["read error", "failed stat", "no digest table"])
async def test_a_base_that_could_not_be_checked_is_usable_once_it_can_be(cluster, root, monkeypatch, trouble):
    head, base = cluster.head, root / "base"
    replica, manifest = head.node.replicas[STREAM], head.driver.view.records.head_digest(STREAM)

    stale = OSError(errno.ESTALE, "Stale file handle")

    async def check():
        """Only the catalog carries over from one check to the next, as across a restart."""
        usable, lost = await bases.Bases(head.node._context, replica, Stream()).check()
        return usable, list(lost)

    with monkeypatch.context() as patch:
        if trouble == "read error":
            patch.setattr(bases, "verify_base", Mock(side_effect=OSError(errno.EIO, "Input/output error")))
        elif trouble == "failed stat":
            patch.setattr("patchswarm.storage.checkpoint.base.Stamp", Mock(of=Mock(side_effect=stale)))
        else:
            patch.setattr(type(replica.metadata), "digests_of", AsyncMock(return_value=None))
        os.utime(base / "config.json", (1, 1))
        assert await check() == ({}, [manifest])
    assert await check() == ({manifest: base}, [])


@pytest.mark.virtual_clock
def test_a_late_sync_does_not_count_for_the_next_base_in_the_same_directory(tmp_path, monkeypatch):
    registered = bases.Bases(Mock(**{"catalog.get.return_value": bytes(tmp_path)}), Mock(), Stream())
    registered._layouts = {b"first": Mock(), b"second": Mock()}
    monkeypatch.setattr(bases, "write_back", Mock(side_effect=lambda *_: time.sleep(200)))
    with pytest.raises(FolderStuckError):
        registered.sync(b"first")
    time.sleep(100)
    monkeypatch.setattr(bases, "write_back", write_back := Mock())
    registered.sync(b"second")
    assert write_back.called
