"""A replica in a whole daemon: how it handles damage, leases and bad patches."""

import asyncio
import os
import re
import shutil
import threading
import time
from unittest.mock import Mock

import pytest
from daemon.node.replica.hosts import travels
from daemon.single import STREAM, Single, each_step, head_of
from support.protocol.versions import Publisher
from support.streams import model, read_tree
from support.timing import PATIENCE_S, until

from patchswarm.daemon.node.net.node_record import OwnRecord
from patchswarm.daemon.node.publish import version_encoder
from patchswarm.daemon.node.replica import schedule
from patchswarm.daemon.node.replica.building import builder
from patchswarm.daemon.node.replica.upkeep import maintenance
from patchswarm.protocol.swarm.effects import Dropped, StreamKnown
from patchswarm.storage.errors import CatalogError, SlotsBusyError
from patchswarm.storage.patch.sources import Parent
from patchswarm.storage.slots.disk.directories import Directories
from patchswarm.storage.slots.leasing import Leases
from patchswarm.storage.slots.manager import StreamSlots


def slots_of(single, version):
    return [slot for slot in single.node.replicas[STREAM].slots.slots() if slot.version == version]


async def twin_made(single, version):
    await until(lambda: any(slot.twin for slot in slots_of(single, version)))
    await single.settled(STREAM, version)


def spoil(path):
    """Change every byte of a slot's first shard behind its header."""
    data = bytearray(path.read_bytes())
    data[1000:] = bytes(byte ^ 255 for byte in data[1000:])
    with path.open("r+b") as file:
        file.write(data)


@each_step
async def test_a_version_is_verified_when_it_is_committed(head, member):
    for steps in (0, 1):
        await travels(head, member, steps)
        assert member.node.replicas[STREAM].current().proven


@each_step
async def test_after_a_commit_the_previous_slot_becomes_the_standby(head, member):
    await travels(head, member, 0)
    await travels(head, member, 1)
    await twin_made(member, 2)
    await until(lambda: member.node.replicas[STREAM].current().proven)
    (twin,) = [slot for slot in slots_of(member, 2) if slot.twin]
    assert read_tree(twin.path) == model(1, 1)


@pytest.mark.extended
@each_step
async def test_an_overwritten_slot_no_longer_starts_a_chain(head, member):
    await travels(head, member, 0)
    await twin_made(member, 1)
    (first,) = member.driver.swarm.gossip.routes(STREAM)
    await travels(head, member, 1)
    await twin_made(member, 2)
    of = member.node.replicas[STREAM]
    await until(lambda: member.driver.swarm.downloader.planner.following[STREAM].held == {of.current().manifest})
    (step,) = [each for each in member.driver.swarm.gossip.routes(STREAM) if each.source]
    assert of.rebuilds._can_follow((first,))
    assert not of.rebuilds._can_follow((step,)), "the standby update overwrote its start"


@pytest.mark.extended
@each_step
async def test_after_a_long_chain_the_standby_slot_is_copied(head, member):
    await travels(head, member, 0)
    await twin_made(member, 1)
    of, steps = member.node.replicas[STREAM], builder.MAX_STANDBY_PATCHES + 2
    of.builder._apply = apply = Mock(wraps=of.builder._apply)
    of.builder._replay = replay = Mock(wraps=of.builder._replay)
    async with of.exclusive():  # or it would build as much of the chain as has arrived
        for step in range(steps):
            await head.publish_step(step + 1)
        await until(lambda: len(of.schedule.route) == steps)
    await twin_made(member, steps + 1)
    assert [read_tree(slot.path) for slot in slots_of(member, steps + 1)] == [model(1, steps)] * 2
    assert not replay.called
    applied = [patch.version for call in apply.call_args_list for patch in call.args[0].patches]
    assert applied == list(range(2, steps + 2))


@pytest.mark.extended
@pytest.mark.virtual_clock
@each_step
async def test_a_damaged_spare_is_detected_and_the_version_built_without_it(head, member):
    await travels(head, member, 0)
    await twin_made(member, 1)
    (twin,) = [slot for slot in slots_of(member, 1) if slot.twin]
    spoil(twin.path / "model-00001.safetensors")
    await travels(head, member, 1)
    following = member.driver.swarm.downloader.planner.following[STREAM]
    assert following.bad == set(), "the patch was not at fault"


@pytest.mark.extended
@pytest.mark.virtual_clock
@each_step
async def test_truncated_slots_do_not_block_the_next_version(head, member):
    await travels(head, member, 0)
    await twin_made(member, 1)
    for slot in slots_of(member, 1):
        os.truncate(slot.path / "model-00001.safetensors", 5000)
    await travels(head, member, 1)
    assert member.driver.swarm.downloader.planner.following[STREAM].bad == set(), "the patch was not at fault"


@pytest.mark.extended
@pytest.mark.virtual_clock
@each_step
async def test_a_truncated_previous_slot_is_recreated_as_the_standby(head, member):
    first = await travels(head, member, 0)
    await twin_made(member, 1)
    lease = await member.node.service.lease(STREAM, 1, 600.0)
    await travels(head, member, 1)
    async with member.slots_left_alone(STREAM):  # or an audit could find the damage first, and void the lease
        os.truncate(first.path / "model-00001.safetensors", 5000)
        await member.node.service.release(STREAM, lease.lease)
    await twin_made(member, 2)


@pytest.mark.virtual_clock
@each_step
async def test_a_patch_that_fails_on_an_intact_base_is_marked_bad_and_not_tried_again(head, member, monkeypatch):
    await travels(head, member, 0)
    await twin_made(head, 1)
    monkeypatch.setattr(Directories, "audit", lambda *_: False)
    for parent in slots_of(head, 1):
        spoil(parent.path / "model-00001.safetensors")
    # A head that does not check its parent.
    monkeypatch.setattr(version_encoder, "Parent", lambda files, *_, **__: Parent(files, b""))
    rebuilds, rebuild = [], builder.VersionBuilder.rebuild
    monkeypatch.setattr(
        builder.VersionBuilder, "rebuild", lambda self, *legs: (rebuilds.append(legs), rebuild(self, *legs))[1]
    )
    made = await head.publish_step(1)
    following = member.driver.swarm.downloader.planner.following[STREAM]
    await until(lambda: following.bad)
    (attempt,) = following.bad
    (step,) = [each for each in member.driver.swarm.gossip.routes(STREAM) if each.attempt == attempt]
    assert step.target == made.slot.manifest
    tried = len([legs for legs in rebuilds if legs[0][0].attempt == attempt])
    member.node.replicas[STREAM].schedule.slot_freed()
    await asyncio.sleep(2 * schedule.FAILURE_RETRY_S)
    assert len([legs for legs in rebuilds if legs[0][0].attempt == attempt]) == tried
    assert not any(slot.withdrawn for slot in slots_of(member, 1))


@pytest.mark.extended
@pytest.mark.virtual_clock
@each_step
async def test_a_version_waits_for_a_slot_until_the_reader_releases_it(head, member):
    await travels(head, member, 0)
    lease = await member.node.service.lease(STREAM, 1, 600.0)
    await travels(head, member, 1)
    held = await member.node.service.lease(STREAM, 2, 600.0)
    made = await head.publish_step(2)
    of = member.node.replicas[STREAM]
    await until(lambda: of.failures.last is not None)
    assert re.search(r"slots.*qwen.*in use", of.failures.last.detail)
    assert of.current().version == 2
    await member.node.service.release(STREAM, lease.lease)
    slot = await member.committed(STREAM, made.slot.version)
    assert read_tree(slot.path) == model(1, 2)
    await until(lambda: of.failures.last is None)
    await member.node.service.release(STREAM, held.lease)


@pytest.mark.extended
@pytest.mark.virtual_clock
@pytest.mark.parametrize("removed", ["*", "v*"])
@each_step
async def test_slots_removed_under_running_daemons_are_reported_and_rebuilt(head, member, removed):
    await travels(head, member, 0)
    for each in (head, member):
        await twin_made(each, 1)
        failures = each.node.replicas[STREAM].failures
        failures.report = report = Mock(wraps=failures.report)  # the rebuild clears the last one
        async with each.slots_left_alone(STREAM):
            for path in (each.config.storage.slot_dir / STREAM).glob(removed):
                shutil.rmtree(path)
        await until(lambda report=report: "was removed" in str(report.mock_calls))
        slot = await each.committed(STREAM, 1)
        assert read_tree(slot.path) == model(1, 0)
    await travels(head, member, 1)


async def test_a_withdrawn_version_is_not_served_and_its_readers_are_cut_off(head, member):
    await travels(head, member, 0)
    of = member.node.replicas[STREAM]
    async with member.node.service.open_version(STREAM, 1) as opened:
        (slot,) = [slot for slot in slots_of(member, 1) if not slot.twin]
        await asyncio.to_thread(of.versions.withdraw, slot)
        await until(opened.voided.is_set)
    assert of.current() is None or of.current().proven


async def test_a_reader_that_leaves_while_it_takes_its_lease_holds_nothing(head, member, monkeypatch):
    await travels(head, member, 0)
    slots, lease = member.node.replicas[STREAM].slots, Leases.take
    entered, go_on = asyncio.Event(), asyncio.Event()
    loop = asyncio.get_running_loop()

    def slow(self, *arguments, **options):
        loop.call_soon_threadsafe(entered.set)
        asyncio.run_coroutine_threadsafe(go_on.wait(), loop).result(PATIENCE_S)
        return lease(self, *arguments, **options)

    monkeypatch.setattr(Leases, "take", slow)

    async def read():
        async with member.node.service.open_version(STREAM, 1):
            pass

    reader = asyncio.create_task(read())
    await entered.wait()
    reader.cancel()
    go_on.set()
    with pytest.raises(asyncio.CancelledError):
        await reader
    assert not slots._book.is_held(1, 1)


# -- what must not end the daemon ----------------------------------------------------------------------------


@pytest.mark.virtual_clock
async def test_a_catalog_that_fails_for_a_moment_does_not_end_the_daemon(head, root, monkeypatch):
    await head.publish_step(0)
    failing = Mock(side_effect=CatalogError("the catalog cannot be used: disk I/O error"))
    with monkeypatch.context() as patch:
        patch.setattr(Leases, "expire", failing)
        patch.setattr("patchswarm.daemon.node.replica.upkeep.retention.delete_chunks", failing)
        await asyncio.sleep(maintenance.RETENTION_S + 1)
    assert failing.call_count > 3
    made = await head.publish_step(1)
    assert made.slot.version == 2


async def test_chunks_that_cannot_be_deleted_do_not_end_the_daemon(head, root, monkeypatch):
    failing = Mock(side_effect=PermissionError("read-only file system"))
    with monkeypatch.context() as patch:
        patch.setattr(head.store, "remove", failing)
        head.node._take(Dropped(bytes(16), (bytes(32),)))
        await until(lambda: failing.called)
    assert (await head.publish_step(0)).slot.version == 1


@pytest.mark.parametrize("error", [PermissionError("not yours"), CatalogError("damaged"), SlotsBusyError("busy")])
async def test_a_stream_that_cannot_be_followed_does_not_affect_the_others(head, root, monkeypatch, error):
    with monkeypatch.context() as patch:
        patch.setattr(StreamSlots, "open", lambda self: (_ for _ in ()).throw(error))
        head.node._take(StreamKnown("elsewhere"))
    assert "elsewhere" not in head.node.replicas
    assert (await head.publish_step(0)).slot.version == 1


@pytest.mark.extended
async def test_a_large_catalog_is_reloaded_and_its_old_objects_are_deleted(root, monkeypatch):
    window = 400
    monkeypatch.setattr("patchswarm.protocol.gossip.state.WINDOW", window)
    async with head_of(root) as head:
        publisher, objects = Publisher(ca=head.identity.ca_key), []
        source = b""
        kind, data = publisher.record()
        head.driver.publish(kind, data)
        for number in range(1, window + 60):
            made = publisher.version(number, node=head.driver.node, source=source, chunks=1, size=20)
            source = made.digest if number % 100 else b""
            objects += [*made.begin(), *made.end()]
        for kind, data in objects:
            head.driver.publish(kind, data)
        await until(lambda: not head.driver.swarm.gossip.expired(publisher.stream))
        await until(lambda: in_catalog(head) == known(head))
        home, config, before = head.home, head.config, head.driver.swarm.gossip.head(publisher.stream)
    async with Single(home, config).running() as again:
        await until(lambda: again.driver.swarm.gossip.head(publisher.stream) == before)
        assert len(again.driver.swarm.gossip.manifests) == window
        assert len(again.driver.swarm.gossip.routes(publisher.stream)) == window
        await until(lambda: in_catalog(again) == known(again))


def in_catalog(single):
    return {name for _, name, _ in single.catalog.objects()}


def known(single):
    return {name for _, name, _ in single.driver.swarm.gossip.durable()}


async def test_serials_rise_across_restarts(head):
    first = OwnRecord(head.identity, head.catalog, "a", ())
    second = OwnRecord(head.identity, head.catalog, "a", ())
    assert second._serial > first._serial + 1000
    assert second.incarnation != first.incarnation


async def test_the_commit_time_is_reported_or_unknown_but_never_invented(head, member):
    await travels(head, member, 0)
    replica = member.node.replicas[STREAM]
    first, first_s = replica.current(), replica.versions.committed_at(replica.current())
    assert first_s == pytest.approx(time.time(), abs=60)
    replica.versions._committed_at.clear()  # as after a restart
    await travels(head, member, 1)
    assert replica.versions.committed_at(first) is None
    assert replica.versions.committed_at(replica.current()) >= first_s


@each_step
async def test_the_pause_that_spares_a_disk_ends_when_an_engine_reads_the_stream(head, member, monkeypatch):
    monkeypatch.setattr(schedule, "DISK_BYTES_PER_S", 1.0)
    of = await member.node.open_replica(STREAM)
    of.schedule._min_interval_s = None  # as on a disk, wherever the test runs
    await travels(head, member, 0)
    await head.publish_step(1)
    await until(lambda: of.schedule.route)
    assert of.current().version == 1
    for version in (None, 2):  # the first request starts the build, which may replace version 1 before it is answered
        lease = await member.node.service.lease(STREAM, version, 60)
        await member.node.service.release(STREAM, lease.lease)
        await member.committed(STREAM, 2)
    await travels(head, member, 2)


@each_step
async def test_a_lease_before_the_commit_is_announced_counts_as_a_reader_of_that_version(head, member, monkeypatch):
    monkeypatch.setattr(schedule, "DISK_BYTES_PER_S", 1.0)
    of, go_on = await member.node.open_replica(STREAM), threading.Event()
    of.schedule._min_interval_s = None
    rebuild = of.builder.rebuild

    def held_after_the_rename(*arguments):
        slot = rebuild(*arguments)
        go_on.wait()
        return slot

    monkeypatch.setattr(of.builder, "rebuild", held_after_the_rename)
    try:
        await head.publish_step(0)
        await until(of.current)
        lease = await member.node.service.lease(STREAM, 1, 60)
        await member.node.service.release(STREAM, lease.lease)
    finally:
        go_on.set()
    await travels(head, member, 1)
    assert of.schedule.pause_left_s() > 600  # nobody has read the second version


async def test_a_reader_that_disconnects_while_its_lease_is_released_holds_nothing(head, root):
    await head.publish_step(0)
    service, go_on, done = head.node.service, threading.Event(), asyncio.Event()

    async def read():
        async with service.open_version(STREAM, 1):
            for _ in range(32):  # occupy every thread, so that the release has to queue
                service._threads.do(go_on.wait)
            done.set()

    reader = asyncio.create_task(read())
    await done.wait()
    reader.cancel()
    asyncio.get_running_loop().call_soon(go_on.set)
    with pytest.raises(asyncio.CancelledError):
        await reader
    assert head.node.replicas[STREAM].slots.leases.count() == 0
