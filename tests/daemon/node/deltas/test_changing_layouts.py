"""Steps that change side files, headers, or the order and split of the files, and the limit on a delta's size."""

import asyncio
import threading

import numpy as np
import pytest
from daemon.node.deltas.deltas import STREAM, check, fleet_of
from support.checkpoints import files_of, stepped, weights, write_safetensors
from support.timing import PATIENCE_S, until

from patchswarm import check_sums
from patchswarm.daemon.ipc.errors import LoadInFullError
from patchswarm.daemon.node.replica.building import builder, single_pass
from patchswarm.daemon.node.replica.building.builder import VersionBuilder
from patchswarm.daemon.node.replica.building.single_pass import SinglePass
from patchswarm.protocol.wire.layout import BLOCK_BYTES
from patchswarm.protocol.wire.manifest import StreamRecord
from patchswarm.protocol.wire.signatures import sign
from patchswarm.storage.files import Files
from patchswarm.storage.patch.replay import Walk
from patchswarm.storage.slots.writer import SlotWriter

NOTES = np.random.default_rng(0).bytes(6000)


async def publish(fleet, change, tensors=None, number=None):
    """Publish a step. Its side files always grow, come and go, and `change` says what else does."""
    count = len(fleet.versions) + 1
    tensors = fleet.versions[count] = tensors or stepped(fleet.versions[count - 1], fleet.random, 0.002)
    folder, names = fleet.root / f"c{count}", sorted(tensors)
    folder.mkdir()
    shards = 1 + count % 3 if change == "split" else 2
    for shard in range(shards):
        metadata = {"step": "x" * 8 * count if change == "header" else str(count % 10)}
        own = names[(shard + count * (change == "order")) % shards :: shards]
        write_safetensors(folder / f"part{shard}.safetensors", {name: tensors[name] for name in own}, metadata)
    side = {"config.json": b"{}", "metrics.json": b"[%s]" % (b" " * count), f"{'az'[count % 2]}.log": b"done"}
    side["notes"] = b"%4d" % count + NOTES[count // 4 :]  # it is patched for some steps, and then replaced
    for name, data in side.items():
        (folder / name).write_bytes(data)
    await fleet.head.publish(STREAM, folder, version=number)
    return count


async def step(fleet, change="side", tensors=None):
    assert await fleet.client.wait(STREAM, at_least=await publish(fleet, change, tensors), timeout_s=PATIENCE_S)


@pytest.mark.extended
@pytest.mark.parametrize("change", ["side", "header", "order", "split"])
async def test_such_steps_stay_pending_give_relative_deltas_and_are_applied_in_one_pass(change, monkeypatch):
    async with fleet_of() as fleet:
        await step(fleet, change, fleet.versions[1] | {"large": weights((2500, 1024), fleet.random)})
        for _ in range(6):
            await step(fleet, change)
        await step(fleet, change, fleet.versions[4])
        assert (await fleet.client.status(STREAM)).files.pending_steps == 7
        for start, end in (2, 3), (3, 7), (8, 9), (2, 9):
            state = check(fleet, await fleet.client.delta(STREAM, start, end, relative=True), start, end)
            check_sums(state, await fleet.client.sums(STREAM, end))
        ready = await fleet.client.next_delta(STREAM, 2, end=3, relative=True)
        assert ready.changed_files == ["a.log", "metrics.json", "notes", "z.log"]

        fleet.replica.builder.window_bytes = BLOCK_BYTES
        inode = (fleet.replica.pending.base().path / "part0.safetensors").stat().st_ino
        copied, relaid, copy, relayout = [], [], SinglePass._copy, SlotWriter._relayout
        await fleet.head.settled(STREAM, 9)
        monkeypatch.setattr(SinglePass, "_copy", lambda *given: (copied.append(given[2]), copy(*given)))
        monkeypatch.setattr(SlotWriter, "_relayout", lambda *given: (relaid.append(given[1]), relayout(*given)))
        async with fleet.client.lease(STREAM) as lease:
            assert files_of(lease.path) == files_of(fleet.root / "c9")
            assert ((lease.path / "part0.safetensors").stat().st_ino == inode) == (change == "side")
        moved_bytes = sum(piece[-1] for piece in copied) + sum(each.space_bytes() for each in relaid)
        assert moved_bytes / lease.info.size_bytes == pytest.approx(float(change != "side"), abs=0.01)
        check(fleet, await fleet.client.delta(STREAM, 3, 9), 3, 9)


@pytest.mark.extended
@pytest.mark.parametrize("change", ["side", "header", "order", "split"])
async def test_such_steps_are_taken_all_at_once_if_they_are_too_many_to_log(change, monkeypatch):
    async with fleet_of() as fleet:
        await step(fleet, change, fleet.versions[1] | {"large": weights((2500, 1024), fleet.random)})
        for _ in range(6):
            await step(fleet, change)
        await fleet.head.settled(STREAM, 8)
        for name in "MAX_STEPS", "_MAX_OPEN_LOGS":
            monkeypatch.setattr(builder, name, 0)
        monkeypatch.setattr(Files, "is_in_memory", lambda *_: False)
        monkeypatch.setattr(single_pass, "_LONG_CHAIN", 6)
        monkeypatch.setattr(Walk, "add", None)
        async with fleet.client.lease(STREAM) as lease:
            assert files_of(lease.path) == files_of(fleet.root / "c8")


@pytest.mark.extended
@pytest.mark.parametrize("change", ["side", "split"])
async def test_a_failed_pass_leaves_the_old_files(change):
    async with fleet_of() as fleet:
        await step(fleet, change, fleet.versions[1] | {"more": weights((4, 4), fleet.random)})
        for _ in range(4):
            await step(fleet, change)
        replica = fleet.replica
        replica.builder._build(replica.pending.steps, replica.pending.base(), hashing=True).abort()
        assert files_of(replica.pending.base().path) == files_of(fleet.root / "c2")


@pytest.mark.extended
async def test_a_host_that_rebuilds_at_each_step_gives_their_deltas_before_the_commit(monkeypatch):
    async with fleet_of("each_step") as fleet:
        await step(fleet, tensors={name: each for name, each in fleet.versions[1].items() if each.dtype == "BF16"})
        for node in fleet.head, fleet.host:
            await node.settled(STREAM, 2)
        go, rebuild, deltas = threading.Semaphore(0), VersionBuilder.rebuild, fleet.replica.deltas
        monkeypatch.setattr(
            VersionBuilder, "rebuild", lambda *given: go.acquire(timeout=PATIENCE_S) and rebuild(*given)
        )
        for start, change in enumerate(["side", "header", "order", "split"], 2):
            waiting = asyncio.create_task(fleet.client.delta(STREAM, start, wait_s=PATIENCE_S))
            await until(lambda: deltas._stage_until_s)
            await publish(fleet, change)
            check(fleet, await waiting, start, start + 1)
            assert fleet.replica.current().version == start
            go.release()
            slot = await fleet.host.committed(STREAM, start + 1)
            assert files_of(slot.path) == files_of(fleet.root / f"c{start + 1}")


@pytest.mark.extended
@pytest.mark.parametrize("number", [4, 2])
async def test_a_step_into_a_new_epoch_gives_a_relative_delta_even_if_its_number_is_lower(number):
    async with fleet_of() as fleet:
        for _ in range(2):
            await step(fleet)
        record = StreamRecord(STREAM, 2, fleet.head.driver.swarm.gossip.streams[STREAM].publisher)
        await fleet.head.node.service.accept("stream", sign(record, fleet.head.identity.ca_key))
        await publish(fleet, "side", number=number)
        fleet.versions[number] = fleet.versions[4]
        check(fleet, await fleet.client.delta(STREAM, 3, wait_s=PATIENCE_S, relative=True), 3, number)
        assert fleet.replica.newest().order == (2, number)


async def test_logs_from_the_same_number_in_another_epoch_are_not_used_for_a_leased_version():
    async with fleet_of("each_step", slots=3) as fleet:
        await step(fleet, tensors={"only": weights((64, 64), fleet.random)})
        await fleet.service.lease(STREAM, 2, 600)
        await step(fleet)
        record = StreamRecord(STREAM, 2, fleet.head.driver.swarm.gossip.streams[STREAM].publisher)
        await fleet.head.node.service.accept("stream", sign(record, fleet.head.identity.ca_key))
        async with fleet.replica.building_lock:  # one build passes through the second version 2
            for number in 2, 5, 6:
                await publish(fleet, "side", number=number)
            await until(lambda: {(2, 5), (2, 6)} <= {each.order for each in fleet.host.driver.view.complete(STREAM)})
        slot = await fleet.host.committed(STREAM, 6)
        assert (await until(lambda: fleet.replica.deltas.logged(2, slot.manifest))).source.epoch == 2
        check(fleet, await fleet.client.delta(STREAM, 2, 5), 2, 5)


@pytest.mark.extended
@pytest.mark.parametrize(("rebuild", "relative"), [("on_demand", True), ("on_demand", False), ("each_step", False)])
async def test_a_configured_limit_holds_for_every_delta_of_a_reader_that_loses_ground(rebuild, relative):
    async with fleet_of(rebuild) as fleet:
        fleet.replica.rebuilds.delta_limit.max_bytes = 60_000
        await step(fleet, tensors={"only": weights((1000, 1024), fleet.random)})
        stops = [2]
        while stops[-1] < 18:
            for _ in range(4 * (len(fleet.versions) < 18)):
                await step(fleet)
            ready = await fleet.client.next_delta(STREAM, stops[-1], relative=relative)
            assert ready.size_bytes <= 60_000
            stops.append(ready.version)
            check(fleet, await fleet.client.delta(STREAM, *stops[-2:], relative=relative), *stops[-2:])
        assert stops == list(range(2, 19, 2))
        await step(fleet, tensors=stepped(fleet.versions[18], fleet.random, 0.06))
        with pytest.raises(LoadInFullError, match=r"storage\.max_delta_bytes is 60000"):
            await fleet.client.next_delta(STREAM, 18, relative=relative)
        fleet.replica.rebuilds.delta_limit.max_bytes = 0
        await step(fleet)
        ready = await fleet.client.next_delta(STREAM, 18, relative=relative)
        assert (ready.version, ready.size_bytes > 512 << 10) == (19, True), "the automatic limit lets one step pass"
