"""Sweeps, pins and a change of the setting beside pending steps."""

import asyncio
import threading

import pytest
from daemon.node.replica.hosts import left_behind
from daemon.single import STREAM, Pair, Single, head_of, member_of
from msgspec.structs import replace
from support.checkpoints import files_of
from support.timing import MS, PATIENCE_S, until

from patchswarm.daemon.node.replica import schedule
from patchswarm.daemon.node.replica.building.patch_reader import chunk_names
from patchswarm.daemon.node.replica.replica import Replica
from patchswarm.daemon.node.replica.upkeep import maintenance, retention
from patchswarm.daemon.node.service.views import stream_files
from patchswarm.protocol.chain.planner import ChainPlanner
from patchswarm.storage.slots.writer import SlotWriter


async def test_the_pending_steps_of_a_stream_that_is_not_followed_survive_a_sweep(root, monkeypatch):
    async with head_of(root) as head, member_of(head, root) as host:
        pair = Pair(head, host, root)
        await pair.step(4)
    monkeypatch.setattr(maintenance, "RETENTION_S", 50 * MS)
    monkeypatch.setattr(retention, "SWEEP_S", 0.0)
    orphans = left_behind(host.home)
    async with host.again(streams={"follow": ("other",)}) as again:
        await until(lambda: not orphans & set(again.store.names()))
    async with host.again() as again:
        (checked,) = await again.node.service.verify(STREAM, repair=False)
        assert (checked.version, checked.bad, checked.problem) == (1, 0, "")
        async with again.node.service.open_version(STREAM, 4) as opened:
            assert files_of(opened.path) == pair.truth[4]


async def test_an_early_build_is_rolled_back_once_its_step_is_pending(head, root):
    async with member_of(head, root) as host:
        await (pair := Pair(head, host, root)).step(2)
        replica = pair.replica
        async with replica.building_lock:  # as on a head, which may have begun it while its files were wanted
            replica.builder.early.apply(replica.pending.steps[0], None, [])
        replica.schedule.wake()
        await until(lambda: not (replica.slots.directory / ".building").exists())


@pytest.mark.extended
async def test_a_head_without_pending_steps_also_tells_a_waiting_reader_of_its_files(head, root):
    await (pair := Pair(head, head, root)).step()
    replica = pair.replica
    for _ in range(2):  # the publish has wanted the files
        replica.rebuilds.defer()
    assert stream_files(replica) is None
    async with replica.gate.in_slot(None, "a test"):
        assert stream_files(replica), "its client would time out during the build of a snapshot"


@pytest.fixture
async def lacking(head, root, monkeypatch, request):
    """A host returns to each_step with a chunk of its three pending steps lost, and plans no chain."""
    async with member_of(head, root, retain_versions=1) as host:
        pair = Pair(head, host, root)
        await pair.step(4)
        step = pair.replica.pending.steps[1]
        data = host.driver.swarm.downloader.inventory.patches[step.attempt].chunks[0]
        lost = data if request.param == "data" else getattr(step.parts[0], request.param).chunks[0]
    host.store.remove(lost[0])
    monkeypatch.setattr(schedule, "BUSY_RETRY_S", 20 * MS)
    monkeypatch.setattr(Replica, "route_ready", lambda self, _: self.schedule.wake())
    monkeypatch.setattr(ChainPlanner, "plan", lambda *_: None)
    return pair, Single(host.home, replace(host.config, storage=replace(host.config.storage, rebuild="each_step")))


@pytest.mark.extended
@pytest.mark.parametrize("lacking", ["data", "index"], indirect=True)
async def test_left_over_steps_are_kept_until_a_lost_chunk_is_back_whatever_the_planned_chain(lacking, monkeypatch):
    pair, host = lacking
    with monkeypatch.context() as nobody_offers:
        nobody_offers.setattr(ChainPlanner, "wanted", lambda _: [])
        async with host.running() as again:
            replica = again.node.replicas[STREAM]
            await until(lambda: replica.pending.awaits_chunks and len(again.driver.view.complete(STREAM)) >= 2)
            await again.node._chores._retention.shrink(replica)
            assert {2, 4} <= {patch.version for patch in again.driver.view.complete(STREAM)}
            nobody_offers.undo()
            await until(replica.current)
            async with again.node.service.open_version(STREAM, None) as opened:
                assert files_of(opened.path) == pair.truth[4]


@pytest.mark.extended
@pytest.mark.parametrize("lacking", ["data"], indirect=True)
async def test_left_over_steps_are_no_longer_fetched_once_the_host_has_passed_them(lacking, monkeypatch):
    monkeypatch.setattr(ChainPlanner, "wanted", lambda _: [])
    async with lacking[1].running() as again:
        following = again.driver.swarm.downloader.planner.following[STREAM]
        await until(lambda: following.restore)
        monkeypatch.setattr(again.node.replicas[STREAM].pending, "to_mark", tuple)
        await until(lambda: not following.restore)
        assert not again.node.replicas[STREAM].pending.awaits_chunks


@pytest.mark.parametrize("lacking", ["index"], indirect=True)
async def test_steps_are_not_left_over_if_retention_has_deleted_one(lacking, monkeypatch):
    monkeypatch.setattr(ChainPlanner, "wanted", lambda _: [])
    async with lacking[1].running() as again:
        pending = again.node.replicas[STREAM].pending
        assert (len(pending.to_mark()), pending.steps) == (3, ())
        _, step, other = pending.to_mark()
        for name, _ in step.parts[0].digests.chunks:
            again.store.remove(name)
        assert pending.to_mark() == ()
        idle_part = replace(other.parts[0], count=0)  # as in a sharded step, its blobs are those of other patches too
        assert not pending._is_retained(replace(step, parts=(*step.parts, idle_part)))


@pytest.mark.extended
@pytest.mark.parametrize("follow", ["*", "other"])
@pytest.mark.parametrize("lacking", ["layout", "digests", "index"], indirect=True)
async def test_a_sweep_runs_despite_lost_metadata_and_spares_all_steps_that_have_an_index(lacking, monkeypatch, follow):
    pair, host = lacking
    monkeypatch.setattr(ChainPlanner, "wanted", lambda _: [])
    orphans = left_behind(host.home)
    async with host.again(streams={"follow": (follow,)}) as again:
        steps = [each for each in pair.head.driver.view.complete(STREAM) if each.source and each.version > 1]
        indexed = [step for step in steps if again.store.has(step.parts[0].index.chunks[0][0])]
        spared = {name for step in indexed for name in chunk_names(again.store, step) if again.store.has(name)}
        assert len(indexed) >= 2
        await again.node._chores._retention.sweep(at_once=True, pending=again.node._chores._pending)
        assert spared <= set(again.store.names())
        assert not orphans & set(again.store.names())


@pytest.mark.extended
async def test_a_pin_waits_for_the_rebuild_that_overwrites_the_only_slot(root, monkeypatch):
    async with (
        head_of(root) as head,
        member_of(head, root, retain_versions=1) as host,
    ):
        pair = Pair(head, host, root)
        await pair.step(4)
        replica, go, commit = pair.replica, threading.Event(), SlotWriter.commit
        planner = host.driver.swarm.downloader.planner
        await until(lambda: not any(patch.source == b"" for patch in host.driver.view.complete(STREAM)))
        monkeypatch.setattr(planner, "_is_offered", lambda _: False)  # nor has a peer the snapshot
        monkeypatch.setattr(SlotWriter, "commit", lambda *each, **named: go.wait(PATIENCE_S) and commit(*each, **named))
        reading = asyncio.create_task(pair.read())
        await until(lambda: replica.slots.is_updating_in_place)
        looks, changes = [], replica.versions.changes
        monkeypatch.setattr(replica.versions, "changes", lambda: looks.append(asyncio.current_task()) or changes())
        pinning = asyncio.create_task(pair.service.history.pin(STREAM, 4))
        await until(lambda: pinning.done() or pinning in looks)
        go.set()
        assert (await reading, (await pinning).version) == (4, 4)
