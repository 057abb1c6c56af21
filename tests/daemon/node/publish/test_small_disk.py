"""Nodes with the documented disk go on for ever, and no power cut takes a version that was acknowledged."""

import asyncio
import contextlib
import os
import shutil
from functools import partial
from random import Random
from unittest.mock import AsyncMock, Mock

import numpy as np
import pytest
from daemon.node.publish.heads import slow_encoder
from daemon.nodes import make_head
from daemon.single import STREAM, Single, member_of
from daemon_simulator.disk import Disks
from msgspec.structs import replace
from support.checkpoints import files_of, stepped, tensor, write
from support.running.ram import use_as_ram
from support.timing import MS, until

from patchswarm.daemon.node import node
from patchswarm.daemon.node.publish import snapshots
from patchswarm.daemon.node.replica import bootstrap, read_gate, schedule
from patchswarm.daemon.node.replica.building.patch_reader import chunk_names
from patchswarm.daemon.node.replica.upkeep import maintenance, scrubber
from patchswarm.protocol.wire.manifest import Route
from patchswarm.storage.errors import NoSpaceError
from patchswarm.storage.files import Files
from patchswarm.storage.patch.sums import digests_and_sums
from patchswarm.storage.space import DISK_SHARE, Space

SIZE = 1 << 20


class Rig:
    """A head whose weights do not compress. A step is about 3% of them."""

    def __init__(self, root, disks, monkeypatch):
        self.root, self.disks, self.monkeypatch = root, disks, monkeypatch
        self.made, self.random = make_head(root / "head"), np.random.default_rng(0)
        self.disk = disks.add(root / "head", int(DISK_SHARE * SIZE))
        self.tensors = {f"w{n}": tensor("BF16", (SIZE // 8,), self.random) for n in range(4)}
        self.truth, self.version, self.place = {}, 0, "disk"

    @contextlib.asynccontextmanager
    async def running(self):
        config = self.made.config
        storage = replace(config.storage, baseline="auto" if self.place == "ram" else "slot_dir", min_interval_s=0.0)
        config.local.socket.unlink(missing_ok=True)
        async with Single(self.made.home, replace(config, storage=storage)).running() as self.head:
            yield self.head

    async def steps(self, count=1, fraction=0.018):
        for _ in range(count):
            tensors, is_base = stepped(self.tensors, self.random, fraction), self.place == "base" and not self.version
            shutil.rmtree(folder := self.root / ("base" if is_base else "step"), ignore_errors=True)
            self.truth[self.version + 1] = files_of(write(folder, tensors, side={"step": b"1" * self.version}))
            made = await self.head.publish(STREAM, folder, register_only=is_base)
            self.tensors, self.version = tensors, made.slot.version
            assert self.version == 1 or fraction > 0.02 or made.patch_bytes < SIZE / 10
        return made

    def cut(self, seed=0):
        return self.version, self.disk.capture(Random(seed), lose_all=not seed)

    @contextlib.contextmanager
    def cutting(self, operations):
        """Collect what a power cut would leave after every so many operations."""

        def capture(_what):
            cuts.append(self.cut(len(cuts) % 3 and len(cuts)))
            self.disk.after(operations, capture)

        cuts = []
        self.disk.after(0, capture)
        yield cuts
        self.disk.after(0, None)

    async def survives(self, cut):
        """Boot from what a power cut left, and require the acknowledged version and one more step."""
        version, image = cut
        self.disk.restore(image)
        for folder in (self.root / "ram").iterdir():
            shutil.rmtree(folder)
        self.monkeypatch.setattr(Files, "boot_id", Mock(return_value=os.urandom(16)))
        async with self.running() as head:
            slot = await head.committed(STREAM, max(version, head.driver.swarm.gossip.head(STREAM).version))
            assert files_of(slot.path) == self.truth[slot.version]
            shutil.rmtree(copy := self.root / "copy", ignore_errors=True)
            shutil.copytree(slot.path, copy, ignore=shutil.ignore_patterns(".*"))
            assert (await head.publish(STREAM, copy)).patch_bytes < SIZE / 10

    def starts(self):
        return [
            each.version for each in self.head.driver.view.complete(STREAM) if each.kind in (Route.FULL, Route.SKIP)
        ]

    async def last_chunk(self, number):
        """Name the last chunk of the head's patch with this number. A patch counts once its index has been read."""
        driver = self.head.driver
        await until(lambda: len(driver.view.complete(STREAM)) == len(driver.swarm.gossip.routes(STREAM)))
        return chunk_names(self.head.store, driver.view.complete(STREAM)[number])[-1]

    def problems(self):
        return " ".join(self.head.node._problems())

    async def check(self, host):
        await until(lambda: (r := host.node.replicas.get(STREAM)) and r.newest() and r.newest().version == self.version)
        lease = await host.node.service.lease(STREAM, None, 60)
        assert files_of(host.node.replicas[STREAM].current().path) == self.truth[self.version]
        await host.node.service.release(STREAM, lease.lease)

    async def fill_up(self):
        """Publish without making room until that fails, as 0.4.0 did."""
        with self.monkeypatch.context() as patch:
            patch.setattr(maintenance.Maintenance, "free", AsyncMock(return_value=1 << 60))
            with pytest.raises(NoSpaceError):
                await self.steps(100, 0.04)


@pytest.fixture
def rig(root, monkeypatch):
    use_as_ram(root / "ram", monkeypatch)
    monkeypatch.setattr(node, "Space", partial(Space, margin_bytes=SIZE // 100))
    for module, name in (schedule, "FAILURE_RETRY_S"), (maintenance, "LEASE_CHECK_S"), (bootstrap, "LOOK_S"):
        monkeypatch.setattr(module, name, 50 * MS)
    monkeypatch.setattr(snapshots, "RETRY_S", 200 * MS)
    with Disks() as disks:
        yield Rig(root, disks, monkeypatch)


@pytest.mark.slow
@pytest.mark.parametrize("place", ["disk", "ram", "base"])
async def test_a_head_publishes_more_than_its_disk_holds_and_a_new_host_joins(rig, place):
    rig.place = place
    async with rig.running() as head:
        await rig.steps(50 if place == "base" else 16)
        await until(lambda: max(rig.starts(), default=0) > 8)
        assert not rig.problems()
        rig.disks.add(rig.root / "member", int(DISK_SHARE * SIZE))
        async with member_of(head, rig.root) as host:
            await rig.check(host)
            for _ in range(10):
                await rig.steps()
            await rig.check(host)
        assert head.node.replicas[STREAM].slots.folder.is_in_ram == (place == "ram")
    await rig.survives(rig.cut())


@pytest.mark.extended
@pytest.mark.parametrize(("place", "share"), [("disk", DISK_SHARE), ("ram", DISK_SHARE), ("disk", 1.6)])
async def test_a_power_cut_while_the_chain_is_replaced_or_missing_loses_nothing(rig, place, share):
    rig.place = place
    async with rig.running():
        await rig.steps(3)
        rig.disk.capacity_bytes = int(share * SIZE)
        await rig.steps()
        with rig.cutting(50) as cuts:
            await rig.steps(2)
            while 1 in rig.starts():
                await rig.steps()
            await rig.steps()
    assert len(cuts) > 3
    for cut in cuts[-8:]:
        await rig.survives(cut)


@pytest.mark.extended
@pytest.mark.parametrize("place", ["disk", "base"])
async def test_a_home_that_has_filled_up_recovers(rig, place):
    rig.place = place
    async with rig.running():
        with rig.monkeypatch.context() as patch:
            patch.setattr(snapshots.Snapshots, "_make", AsyncMock())
            await rig.fill_up()
    await rig.survives(rig.cut())


@pytest.mark.extended
async def test_a_full_disk_keeps_the_chain_of_a_baseline_in_ram_until_a_host_has_the_version(rig):
    rig.place = "ram"
    async with rig.running() as head:
        await rig.fill_up()
        with pytest.raises(NoSpaceError, match="too small"):
            await rig.steps(9)
        assert "too small" in rig.problems()
        assert len(head.driver.view.complete(STREAM)) == rig.version
        async with member_of(head, rig.root) as host:
            await rig.check(host)
            await until(lambda: not rig.problems())
            await rig.steps()
    await rig.survives(rig.cut())


async def test_a_disk_that_is_too_small_is_named_and_recovers_with_room(rig):
    async with rig.running() as head:
        await rig.steps(2)
        rig.disk.capacity_bytes = SIZE
        with pytest.raises(NoSpaceError, match="disk is too small"):
            await rig.steps()
        assert "disk is too small" in head.node.service.status(STREAM).last_error.detail
        rig.disk.capacity_bytes = SIZE * 3 // 2
        await rig.steps(2)
        assert head.node.service.status(STREAM).last_error is None
        assert "too small for a new snapshot" in rig.problems()
        cut, rig.disk.capacity_bytes = rig.cut(), int(DISK_SHARE * SIZE)
        await until(lambda: rig.starts() == [4] and not rig.problems())
    await rig.survives(cut)


@pytest.mark.extended
async def test_a_publish_waits_for_a_snapshot_that_leaves_it_no_room(rig, monkeypatch):
    began, go = slow_encoder(snapshots, monkeypatch)
    async with rig.running() as head:
        training = asyncio.create_task(rig.steps(10))
        await until(lambda: began.is_set() and head.node.publisher.is_publishing(STREAM))
        cut, starts = rig.cut(), rig.starts()
        go.set()
        await training
        assert starts == []
    await rig.survives(cut)


@pytest.mark.extended
@pytest.mark.parametrize("place", ["ram", "disk"])
async def test_a_large_step_gets_room_and_survives_a_reboot(rig, place):
    rig.place = place
    async with rig.running():
        await rig.steps(6 if place == "ram" else 4)
        made = await rig.steps(fraction=0.5 if place == "ram" else 0.08)
        assert ("as a snapshot" in str(made.warnings)) == (place == "ram")
    await rig.survives(rig.cut())


@pytest.mark.extended
async def test_another_checkpoint_replaces_the_baseline_and_no_power_cut_takes_both(rig):
    async with rig.running() as head:
        await rig.steps(2)
        rig.tensors = {name: tensor("BF16", each.shape, rig.random) for name, each in rig.tensors.items()}
        with rig.cutting(45) as cuts:
            made = await rig.steps(fraction=1)
        assert files_of(made.slot.path) == rig.truth[3]
        with head.node.replicas[STREAM].slots.hold(made.slot) as files:
            assert made.sums == digests_and_sums(files, 1)[1]
        await rig.steps()
    for cut in [*cuts[-7:], rig.cut()]:
        await rig.survives(cut)


@pytest.mark.extended
async def test_a_baseline_leaves_ram_when_its_chain_is_lost(rig):
    rig.place, rig.disk.capacity_bytes = "ram", 10 * SIZE
    async with rig.running() as head:
        await rig.steps(2)
        head.store.remove(await rig.last_chunk(0))
        head.driver.rescan(STREAM)
        await rig.steps(3)
    await rig.survives(rig.cut())


@pytest.mark.extended
async def test_a_full_disk_keeps_the_old_chain_if_the_new_snapshot_is_incomplete(rig):
    rig.place, rig.disk.capacity_bytes = "ram", 10 * SIZE
    async with rig.running() as head:
        made = await rig.steps(3)
        await head.node._anchors[STREAM]._make(snapshots.Anchor(Route.FULL, b""), made.slot)
        head.store.remove(await rig.last_chunk(-1))
        head.driver.rescan(STREAM)
        await head.node._chores._retention.shrink(head.node.replicas[STREAM])
    await rig.survives(rig.cut())


@pytest.mark.slow
@pytest.mark.parametrize("head_share", [DISK_SHARE, 10], ids=["a snapshot", "too many steps"])
async def test_a_host_with_an_outdated_slot_catches_up_within_its_disk(rig, head_share):
    rig.disk.capacity_bytes = int(head_share * SIZE)
    if head_share == 10:
        rig.monkeypatch.setattr(snapshots.Snapshots, "_make", AsyncMock())
    async with rig.running() as head:
        rig.disks.add(rig.root / "member", int(DISK_SHARE * SIZE))
        async with member_of(head, rig.root) as host:
            await rig.steps()
            await rig.check(host)
        await rig.steps(20 if head_share < 10 else 52)
        async with host.again() as back:
            await rig.check(back)


@pytest.mark.extended
async def test_a_baseline_in_ram_that_nothing_can_repair_is_replaced_by_the_next_version(rig, monkeypatch):
    rig.place, rig.disk.capacity_bytes = "ram", 10 * SIZE
    monkeypatch.setattr(read_gate, "LEASE_WAIT_S", 0.0)
    async with rig.running() as head:
        slot, replica = (await rig.steps()).slot, head.node.replicas[STREAM]
        async with head.slots_left_alone(STREAM):
            head.store.remove(await rig.last_chunk(0))
            for path in slot.path.glob("*.safetensors"):
                path.unlink()
        await replica.repair_with({})
        assert replica.slots.folder.is_in_ram
        assert replica.pending.base().withdrawn
        await rig.steps(fraction=0.03)
    await rig.survives(rig.cut())


@pytest.mark.extended
async def test_a_baseline_in_ram_keeps_its_chain_if_the_disk_could_never_take_it(rig):
    rig.place = "ram"
    for each in rig.tensors.values():
        each.data[:] = 0
    async with rig.running() as head, member_of(head, rig.root) as host:
        await rig.steps()
        await rig.check(host)
        await until(lambda: head.driver.view.synced_elsewhere(STREAM))
        rig.disk.capacity_bytes = SIZE * 9 // 10
        await rig.steps(3)
    rig.disk.capacity_bytes = int(DISK_SHARE * SIZE)
    await rig.survives(rig.cut())


async def test_a_chunk_that_the_head_has_downloaded_survives_a_power_cut(rig):
    rig.place = "ram"
    async with rig.running() as head:
        await rig.steps(2)
        body = head.store.get(name := await rig.last_chunk(-1))
        head.store.remove(name)
        head.store.free_spares()
        rig.disk.sync()
        head.driver.peers.chunk_io.count_received(len(body))
        await head.driver.peers.chunk_io.keep(name, body)
        cut = rig.cut()
    rig.disk.restore(cut[1])
    assert head.store.get(name) == body


@pytest.mark.extended
async def test_a_synced_slot_of_a_host_can_be_verified_without_peers_after_a_power_cut(rig, monkeypatch):
    disk = rig.disks.add(rig.root / "member", 10 * SIZE)
    async with rig.running() as head, member_of(head, rig.root) as host:
        disk.sync()
        await rig.steps()
        await rig.check(host)
    disk.restore(disk.capture(Random(0), lose_all=True))
    monkeypatch.setattr(Files, "boot_id", Mock(return_value=os.urandom(16)))
    monkeypatch.setattr(scrubber, "DIGESTS_WAIT_S", -1.0)
    host.config.local.socket.unlink(missing_ok=True)
    async with host.again() as back:
        await until(lambda: (r := back.node.replicas.get(STREAM)) and (r.current() or not r.slots.slots()))
        assert files_of(back.node.replicas[STREAM].current().path) == rig.truth[1]
