"""Rollback, pins and pulls of versions that have left the slots, on real daemons."""

import asyncio
import json
import shutil
from pathlib import Path

import msgspec
import numpy as np
import pytest
from daemon.single import head_of, member_of
from support.checkpoints import files_of, model, stepped, write
from support.timing import until

from patchswarm import Client
from patchswarm.daemon.config.schema import Stream
from patchswarm.daemon.ipc.errors import NotPublisherError, StorageFailedError, UnknownVersionError
from patchswarm.protocol.wire.manifest import Route


class Run:
    """A training run whose checkpoints are deleted once they are published."""

    def __init__(self, folder):
        self.folder, self.tensors, self.random, self.truth = folder, model(layers=2), np.random.default_rng(1), {}

    def step(self):
        self.tensors = stepped(self.tensors, self.random, 0.002)
        shutil.rmtree(self.folder / "step", ignore_errors=True)
        version = len(self.truth) + 1
        side = {"config.json": b"{}", "notes/é.txt": b"x" * (version // 3)}
        directory = write(self.folder / "step", self.tensors, shards=2, side=side)
        self.truth[version] = files_of(directory)
        return directory

    async def publish(self, head, count, *members):
        for _ in range(count):
            await head.publish("qwen", self.step())
            for member in members:
                await member.settled("qwen", len(self.truth))

    async def check(self, node, version):
        shutil.rmtree(out := self.folder / "out", ignore_errors=True)
        assert (await call(node, "pull", out, version)).version == version
        assert files_of(out) == self.truth[version]


@pytest.fixture
def run(tmp_path):
    return Run(tmp_path)


async def call(node, method, *arguments):
    return await asyncio.to_thread(getattr(Client(node.config.local.socket), method), "qwen", *arguments)


def snapshots(node):
    return sorted(each.version for each in node.driver.view.complete("qwen") if each.kind is Route.FULL)


@pytest.mark.extended
def test_rollback_republishes_old_bytes_as_a_small_patch(fleet, stream, run, tmp_path):
    head, host = fleet.head, fleet.nodes["west"]
    for _ in range(5):
        head.client.publish(run.step(), stream=stream)
    result = json.loads(head.command("rollback", "--stream", stream, "--to", "2", "--json").stdout)
    assert (result["version"], result["label"]) == (6, "rollback to 2")
    assert result["patch_bytes"] < result["full_bytes"] / 20
    for node in fleet.running():
        fleet.check(node, stream, 6, run.truth[2])

    host.command("pull", "--stream", stream, "--version", "3", "--out", tmp_path / "out")
    assert files_of(tmp_path / "out") == run.truth[3]
    with pytest.raises(NotPublisherError, match="on its head"):
        host.client.rollback(stream, 2)
    refused = head.command("rollback", "--stream", stream, "--to", "99", expect=UnknownVersionError.exit)
    assert "has no version 99: it is not published" in refused.stderr
    head.command("pin", "--stream", stream, "--version", "6")
    assert [each.version for each in head.client.versions(stream) if each.pinned] == [6]
    head.command("unpin", "--stream", stream, "--version", "6")
    assert not [path for path in (head.home / "pins").rglob("*") if path.is_file()]


@pytest.mark.extended
async def test_a_host_fetches_the_patches_that_it_has_deleted(root, run):
    async with head_of(root, retain_versions=3) as head, member_of(head, root) as host:
        await run.publish(head, 8, host)
        await until(lambda: not snapshots(host))
        await run.check(host, 6)


@pytest.mark.slow
async def test_a_snapshot_stays_as_long_as_a_retained_version_needs_it(root, run):
    async with head_of(root, retain_versions=3) as head:
        head.node.config = msgspec.structs.replace(head.config, stream={"qwen": Stream(anchor_every=0, full_every=5)})
        await run.publish(head, 6)
        await until(lambda: 6 in snapshots(head))
        await run.publish(head, 1)
        await head.node._chores._retention.run(head.node.replicas["qwen"])
        assert snapshots(head) == [1, 6]
        await run.check(head, 5)
        await run.publish(head, 3)
        await until(lambda: snapshots(head) == [6])
        in_slots = {slot.version for slot in head.node.replicas["qwen"].slots.slots()}  # a spare can lag behind
        with pytest.raises(UnknownVersionError, match="no longer retained"):
            await call(head, "rollback", min({2, 3, 4} - in_slots))


@pytest.mark.extended
async def test_a_stream_that_began_with_a_base_rolls_back_from_it(head, run, tmp_path):
    await head.publish("qwen", run.step().rename(tmp_path / "base"), register_only=True)
    await run.publish(head, 4)
    await run.check(head, 1)
    await call(head, "rollback", 2)
    assert files_of((await head.committed("qwen", 6)).path) == run.truth[2]


@pytest.mark.extended
async def test_a_pin_outlasts_retention_the_gossip_window_and_a_restart(root, run, monkeypatch):
    monkeypatch.setattr("patchswarm.protocol.gossip.state.WINDOW", 4)
    monkeypatch.setattr("patchswarm.protocol.chain.snapshot_policy._FAR", 3)
    async with head_of(root, retain_versions=2) as head:
        await run.publish(head, 3)
        assert (await call(head, "pin", 2)).pinned
        await run.publish(head, 6)
    async with head.again() as head:
        await until(lambda: min(head.driver.view.published("qwen")) == 6)
        assert [(each.version, each.pinned) for each in await call(head, "versions")][-2:] == [(6, False), (2, True)]
        await run.check(head, 2)
        await call(head, "rollback", 2)
        assert files_of((await head.committed("qwen", 10)).path) == run.truth[2]
        await call(head, "unpin", 2)
        with pytest.raises(UnknownVersionError, match="has no version 2"):
            await call(head, "rollback", 2)


@pytest.mark.parametrize("name", ["config.json", "added.json"])
async def test_a_pin_that_was_edited_is_never_published(head, run, name):
    await run.publish(head, 2)
    await call(head, "pin", 1)
    (head.home.root / "pins/qwen/1-1/files" / name).write_text("[]")
    with pytest.raises(StorageFailedError, match=f"damaged.*{name}"):
        await call(head, "rollback", 1)
    assert (await call(head, "version")).version == 2


def overwrite(path):
    with path.open("r+b") as file:
        file.write(b"damaged")


@pytest.mark.parametrize("harm", [overwrite, Path.unlink])
async def test_a_rollback_fetches_again_the_chunks_that_the_head_lost(head, root, run, harm):
    await run.publish(head, 1)
    async with member_of(head, root) as host:
        await host.committed("qwen", 1)
        await run.publish(head, 4, host)
        steps = [each for each in head.driver.swarm.downloader.inventory.patches.values() if each.version[1] in (2, 3)]
        for name, _ in (entry for each in steps for entry in each.chunks.values()):
            harm(head.home.chunks / name[:1].hex() / name.hex())
        await call(head, "rollback", 3)
        assert files_of((await host.committed("qwen", 6)).path) == run.truth[3]


async def test_a_pin_whose_record_is_damaged_blocks_no_other_version_and_can_be_unpinned(head, run):
    await run.publish(head, 3)
    await call(head, "pin", 1)
    (head.home.root / "pins/qwen/1-1/pin.json").write_text("")
    assert [each.version for each in await call(head, "versions") if each.pinned] == [1]
    await run.check(head, 2)
    with pytest.raises(StorageFailedError, match=r"damaged.*pin\.json.*unpin"):
        await call(head, "rollback", 1)
    await call(head, "unpin", 1)
    await run.check(head, 1)


@pytest.mark.extended
@pytest.mark.virtual_clock
async def test_a_head_that_lost_its_snapshot_makes_another_and_can_roll_back_again(head, run):
    await run.publish(head, 2)
    for folder in head.home.chunks.glob("??"):
        shutil.rmtree(folder)
    await until(lambda: not snapshots(head))
    await run.publish(head, 1)
    await until(lambda: snapshots(head))
    await run.publish(head, 2)
    await call(head, "rollback", 4)
    assert files_of((await head.committed("qwen", 6)).path) == run.truth[4]
    assert len(snapshots(head)) == 1


@pytest.mark.extended
async def test_retention_survives_records_that_expire_while_it_deletes(head, run, monkeypatch):
    await run.publish(head, 3)
    retention, patches = head.node._chores._retention, head.driver.swarm.downloader.inventory.patches
    here = head.driver.view.complete("qwen")
    (old,) = (each for each in here if each.version == 2)
    names = [name for name, _ in patches[old.attempt].chunks.values()]
    asyncio.get_running_loop().call_soon(monkeypatch.delitem, patches, old.attempt)
    await retention._delete(head.node.replicas["qwen"], here, [old], set(), set())
    assert names
    assert not any(map(head.store.has, names))
