"""A daemon keeps a held version through a full disk, its own publishes and a reboot."""

import asyncio
import random
import shutil
import tempfile
import threading
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import numpy as np
import pytest
from daemon.single import EACH_STEP, Single, head_of, member_of
from msgspec.structs import replace
from safetensors.numpy import save_file
from support.timing import PATIENCE_S, until

from patchswarm.daemon.ipc.errors import UnknownVersionError
from patchswarm.daemon.node.history.checkout import CheckoutBuilder
from patchswarm.daemon.node.replica import catch_up, policy
from patchswarm.daemon.node.service import holds
from patchswarm.protocol.chain import snapshot_policy
from patchswarm.protocol.gossip import state
from patchswarm.protocol.wire.manifest import StreamRecord
from patchswarm.protocol.wire.signatures import sign
from patchswarm.storage.errors import NoSpaceError
from patchswarm.storage.slots import writer
from patchswarm.storage.slots.disk import directories
from patchswarm.storage.space import Space

STREAM = "policy"
SIZE_BYTES = 1 << 16


@pytest.fixture(autouse=True)
def short_window(monkeypatch):
    monkeypatch.setattr(state, "WINDOW", 6)
    monkeypatch.setattr(snapshot_policy, "_FAR", 3)
    monkeypatch.setattr(holds, "MAX_STEPS", 2)
    monkeypatch.setattr(policy, "MAX_PENDING_STEPS", 3)
    monkeypatch.setattr(catch_up, "MAX_PENDING_STEPS", 3)


async def publish(root, head, versions, follower=None):
    for version in versions:
        weights = np.frombuffer(bytearray(random.Random(0).randbytes(SIZE_BYTES)), np.int16)
        weights[:version] += 1
        (folder := root / str(version)).mkdir()
        save_file({"weight": weights}, folder / "model.safetensors")
        await head.publish(STREAM, folder)
        if follower:
            await until(lambda: STREAM in follower.node.replicas)
            assert await follower.node.service.wait(STREAM, version, PATIENCE_S)


async def hold(host, version):
    await host.node.service.hold(STREAM, "engine", holds.HoldRequest(version=version))


async def assert_gives(root, host, version):
    lease = await host.node.service.lease(STREAM, version, 60)
    assert Path(lease.path).is_relative_to(host.config.storage.slot_dir), "a group's hosts share only this path"
    files = [Path(folder, "model.safetensors") for folder in (lease.path, root / str(version))]
    assert files[0].read_bytes() == files[1].read_bytes()
    await host.node.service.release(STREAM, lease.lease)


async def until_expired(host, version):
    def has_expired():
        host.driver.swarm.expiry.tick()
        return all(each.version != version for each in host.driver.swarm.gossip.manifests.values())

    await until(has_expired)


@pytest.mark.extended
@pytest.mark.parametrize("source", ["slot", pytest.param("copy", marks=pytest.mark.extended)])
async def test_a_disk_that_is_full_for_longer_than_the_window_loses_no_held_version(root, source, monkeypatch):
    async with head_of(root) as head, member_of(head, root, min_interval_s=0.0) as host:
        await publish(root, head, [1, 2, 3, 4], host)
        await assert_gives(root, host, 4)
        if source == "copy":
            await hold(host, 2)
            await assert_gives(root, host, 2)
        await hold(host, 3)
        with monkeypatch.context() as patch:
            patch.setattr(holds.History, "copy", AsyncMock(side_effect=NoSpaceError("the disk is full")))
            if source == "copy":
                patch.setattr(holds.StreamHolds, "_can_undo", lambda *_: False)
            await publish(root, head, range(5, 14), host)
            await until_expired(head, 3)
            await until_expired(host, 1)
            await until(lambda: "the disk is full" in host.node.service.status(STREAM).holds[0].problem)
        await assert_gives(root, host, 3)
        await assert_gives(root, host, 13)
        await until_expired(host, 3)


@pytest.mark.slow
async def test_the_limit_on_headers_spares_those_of_a_held_version(root, head, monkeypatch):
    monkeypatch.setattr(state, "MAX_HEADERS", 36)
    async with member_of(head, root, min_interval_s=0.0) as host:
        await publish(root, head, [1, 2, 3, 4], host)
        await assert_gives(root, host, 4)
        await hold(host, 3)
        with monkeypatch.context() as patch:
            patch.setattr(holds.History, "copy", AsyncMock(side_effect=NoSpaceError("the disk is full")))
            for version in range(5, 25):
                await publish(root, head, [version])
                await until(lambda: len({each.driver.swarm.gossip.head_digest(STREAM) for each in (head, host)}) == 1)
            await until_expired(host, 5)
        await assert_gives(root, host, 3)
        assert await host.node.service.wait(STREAM, 24, PATIENCE_S)
        await assert_gives(root, host, 24)


async def test_two_new_epochs_on_a_full_disk_lose_no_held_version(root, head, monkeypatch):
    async with member_of(head, root, min_interval_s=0.0, **EACH_STEP | {"slots": 1}) as host:
        await publish(root, head, [1, 2, 3], host)
        await hold(host, 2)
        with monkeypatch.context() as patch:
            patch.setattr(holds.History, "copy", AsyncMock(side_effect=NoSpaceError("the disk is full")))
            for epoch in 2, 3:
                record = StreamRecord(STREAM, epoch, head.driver.swarm.gossip.streams[STREAM].publisher)
                await head.node.service.accept("stream", sign(record, head.identity.ca_key))
                await publish(root, head, [epoch + 2])
            await until_expired(host, 1)
            await head.stop()
        await assert_gives(root, host, 2)


@pytest.mark.extended
async def test_a_lost_version_does_not_keep_all_later_steps(root, head, monkeypatch):
    async with member_of(head, root, min_interval_s=0.0, **EACH_STEP | {"slots": 1}) as host:
        await publish(root, head, [1], host)
        await hold(host, 1)
        monkeypatch.setattr(holds.History, "copy", AsyncMock(side_effect=UnknownVersionError("it is lost")))
        await publish(root, head, range(2, 12), host)
        await until_expired(host, 2)
        assert "it is lost" in host.node.service.status(STREAM).holds[0].problem


@pytest.mark.extended
async def test_a_host_syncs_its_slot_and_the_steps_back_only_while_it_has_a_hold(root, head, monkeypatch):
    written = Mock(wraps=writer.write_back)
    for module in writer, directories:
        monkeypatch.setattr(module, "write_back", written)

    def slot_syncs():
        return sum(call.args[1].is_relative_to(host.config.storage.slot_dir) for call in written.call_args_list)

    async with member_of(head, root, min_interval_s=0.0, **EACH_STEP | {"slots": 1}) as host:
        await publish(root, head, [1, 2], host)
        await host.settled(STREAM, 2)
        monkeypatch.setattr(host.store, "sync", sync := Mock(wraps=host.store.sync))
        await hold(host, 1)
        assert slot_syncs() == 1
        await publish(root, head, [3], host)
        assert slot_syncs() == 2
        steps = [
            each for each in host.driver.swarm.gossip.routes(STREAM) if each.source and each.kind is holds.Route.STEP
        ]
        synced = {name for call in sync.call_args_list for name in call.args[0]}
        assert [synced.issuperset(holds.chunk_names(host.store, each)) for each in steps] == [True, True]
        await hold(host, None)
        await publish(root, head, [4], host)
        assert slot_syncs() == 2


@pytest.mark.extended
async def test_a_head_copies_a_held_version_at_once_and_goes_on_publishing(root, monkeypatch):
    copying, published, materialize = threading.Event(), threading.Event(), CheckoutBuilder._materialize

    def slowly(*arguments):
        copying.set()
        assert published.wait(PATIENCE_S)
        return materialize(*arguments)

    async with head_of(root) as head:
        await publish(root, head, [1])
        monkeypatch.setattr(CheckoutBuilder, "_materialize", slowly)
        holding = asyncio.create_task(hold(head, 1))
        await until(lambda: copying.is_set() or holding.done())
        await publish(root, head, [2, 3])
        published.set()
        await holding
        with monkeypatch.context() as patch:
            patch.setattr(holds.History, "copy", AsyncMock(side_effect=NoSpaceError("the disk is full")))
            await publish(root, head, range(4, 12))
            await until_expired(head, 1)
        await assert_gives(root, head, 1)


async def test_a_head_refuses_a_hold_that_would_take_the_room_of_its_publishes(root, head, monkeypatch):
    await publish(root, head, [1])
    monkeypatch.setattr(Space, "free_bytes", lambda *_: 2 * SIZE_BYTES)
    for version in 1, 2:
        with pytest.raises(NoSpaceError, match="for this head's publishes"):
            await hold(head, version)
    assert not head.node.service.status(STREAM).holds


async def test_a_held_version_outlasts_slots_in_ram_without_any_peer(root, head, monkeypatch):
    async with member_of(head, root, retain_versions=1) as host:
        home, config = host.home, host.config
    with tempfile.TemporaryDirectory(dir=root) as memory:
        monkeypatch.setattr("patchswarm.storage.files.Files.is_in_memory", lambda _, path: path.is_relative_to(memory))
        config = replace(config, storage=replace(config.storage, slot_dir=Path(memory, "slots")))
        async with Single(home, config).running() as host:
            await publish(root, head, [1], host)
            await hold(host, 2)
            await publish(root, head, [2, 3], host)
            await hold(host, 3)
            await host.node._chores._retention.shrink(host.node.replicas[STREAM])
        await head.stop()
        shutil.rmtree(config.storage.slot_dir)
        async with Single(home, config).running() as host:
            await until(lambda: STREAM in host.node.replicas and not host.driver.view.uncounted(STREAM))
            await assert_gives(root, host, 3)
            assert host.node.service.status(STREAM).holds[0].target.version == 3
