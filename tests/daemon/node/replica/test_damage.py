"""A flipped bit reaches no delta, and costs one block whoever meets it. On tmpfs, a flip changes no timestamp."""

import asyncio
import contextlib
import math
from functools import partial
from unittest.mock import Mock

import numpy as np
import pytest
from daemon.single import EACH_STEP, STREAM, Pair, head_of, short_path
from support.checkpoints import Tensor, files_of, weights
from support.timing import MS, until

from patchswarm import AsyncClient, Client, LoadInFullError, LocalError
from patchswarm.daemon.config.schema import Stream
from patchswarm.daemon.node.deltas import delta_sources
from patchswarm.daemon.node.replica import block_reader, schedule
from patchswarm.daemon.node.replica.block_reader import BlockReader
from patchswarm.daemon.node.replica.building.patch_reader import chunk_names, chunk_readers, read_sums
from patchswarm.daemon.node.replica.upkeep import scrubber
from patchswarm.daemon.trainer.slime.exporter import Exporter, Options
from patchswarm.storage.errors import NoSpaceError
from patchswarm.storage.patch.damage import locate
from patchswarm.storage.patch.sums import digests_and_sums
from patchswarm.storage.slots.doubts import ANYWHERE

FILES, UNTOUCHED = 8, 1000
"""Each file is one block. Version N flips the lowest bit of byte 2N in each tensor."""


class DamagedPair(Pair):
    async def publish(self):
        for tensor in self.tensors.values():
            tensor.data[2 * self.version + 2] ^= 1
        return await self.head.publish(STREAM, self.save(self.tensors))

    async def step(self, count=1):
        for _ in range(count):
            await self.publish()
            for node in self.head, self.host:
                await node.settled(STREAM, self.version)

    def flip(self, version, at=UNTOUCHED, *, bit=1, node=None, twin=False):
        slots = (node or self.host).node.replicas[STREAM].slots
        (slot,) = [each for each in slots.slots() if (each.version, each.twin) == (version, twin)]
        with slots.hold(slot) as files:
            files.resolve(next(p.number for p in slot.layout.placed() if p.region.name == "w0"), at, 1)[0] ^= bit
        return slot

    async def restart(self, name="host"):
        setattr(self, name, new := await getattr(self, name).restart())
        await until(lambda: STREAM in new.node.replicas)


@pytest.fixture
async def pair_of(monkeypatch):
    monkeypatch.setattr(schedule, "FAILURE_RETRY_S", 50 * MS)
    monkeypatch.setattr(scrubber, "RETRY_S", 50 * MS)
    async with contextlib.AsyncExitStack() as stack:

        async def make(dtype="BF16", **storage):
            root = stack.enter_context(short_path("/dev/shm"))
            head = await stack.enter_async_context(head_of(root, min_interval_s=0.0, **EACH_STEP | storage))
            head.config.stream[STREAM] = Stream(bands=1)
            random, shape = np.random.default_rng(0), (1 << 17 if dtype == "F4" else 1 << 15,)
            tensors = {f"w{n}": Tensor(dtype, shape, weights((1 << 15,), random).data) for n in range(FILES)}
            pair = DamagedPair(head, await head.add(), root, tensors, shards=FILES)
            await pair.step()
            return pair

        yield make


# deltas


@pytest.mark.extended
@pytest.mark.parametrize(
    ("source", "dtype", "version", "at", "bit"),
    [
        ("logs", "BF16", 1, 6, 1),  # the old value now equals that of version 3
        ("logs", "F4", 3, 6, 16),  # the neighbour of a changed nibble
        ("slots", "BF16", 1, 6, 1),
        ("slots", "BF16", 3, UNTOUCHED, 1),
        ("patches", "F4", 1, 6, 16),
    ],
)
async def test_no_delta_is_made_from_a_flipped_bit(pair_of, source, dtype, version, at, bit):
    pair = await pair_of(dtype, slots=3)
    await pair.service.lease(STREAM, 1, 60, [])
    await pair.step(4 if source == "patches" else 2)
    if source != "logs":
        pair.replica.slots.history.clear()
    async with AsyncClient(pair.host.config.local.socket) as client:
        assert (await client.delta(STREAM, 1, 3))["w0"].indices.tolist() == ([4, 6] if dtype == "F4" else [2, 3])
        pair.service.deltas.forget(STREAM)
        pair.flip(version, at, bit=bit)
        with pytest.raises(LoadInFullError, match=f"version {version} is damaged"):
            await client.delta(STREAM, 1, 3)
    assert [(each.tensors, each.files) for each in pair.service.status(STREAM).doubts] == [(("w0",), ())]


@pytest.mark.parametrize("version", [1, 2])
async def test_no_exported_delta_is_made_from_a_flipped_bit(pair_of, version):
    pair = await pair_of(slots=3)
    with Exporter(Client(pair.host.config.local.socket), STREAM, pair.root / "out", Options()) as exporter:
        try:
            await asyncio.to_thread(exporter.step, 20)
            await pair.step()
            pair.flip(version, 4)
            with pytest.raises(LocalError, match="is damaged") if version == 2 else contextlib.nullcontext():
                await asyncio.to_thread(exporter.step, 20)
            await asyncio.to_thread(exporter.step, 0)
        finally:
            await asyncio.to_thread(exporter._let_go)
    assert files_of(pair.root / "out/weight_v000002") == pair.truth[2]


@pytest.mark.extended
@pytest.mark.parametrize("dtype", ["BF16", "F4"])
async def test_the_deltas_of_an_undisturbed_step_hash_no_slot(pair_of, monkeypatch, dtype):
    pair = await pair_of(dtype, slots=3)
    monkeypatch.setattr(delta_sources, "VERIFY_BYTES_PER_S", 1)  # as for a large model
    monkeypatch.setattr(delta_sources, "_FRESH_S", math.inf)
    for owner, name in (delta_sources, "block_digests"), (delta_sources, "wrong_blocks"), (Exporter, "_is_intact"):
        monkeypatch.delattr(owner, name)
    with Exporter(client := Client(pair.host.config.local.socket), STREAM, pair.root / "out", Options()) as exporter:
        try:
            await asyncio.to_thread(exporter.step, 20)
            await pair.step()
            assert not (await asyncio.to_thread(exporter.step, 20)).full
            delta = await asyncio.to_thread(client.delta, STREAM, 1, 2)
        finally:
            await asyncio.to_thread(exporter._let_go)
    assert delta["w0"].indices.tolist() == [4 if dtype == "F4" else 2]


# findings and restarts


async def test_sums_that_miss_a_wrong_block_narrow_no_doubt(pair_of):
    pair = await pair_of(slots=1)
    slot = pair.flip(1)
    signed = read_sums(pair.host.store, pair.host.driver.view.transition_to(STREAM, slot.manifest))
    with pair.replica.slots.hold(slot) as files:
        assert locate(files, [1], signed, 1).tensors == ("w0",)
        assert locate(files, [1], digests_and_sums(files, 1)[1], 1) == ANYWHERE


@pytest.mark.extended
async def test_the_rollback_of_an_early_build_leaves_loaded_damage_to_be_found(pair_of):
    pair = await pair_of()
    await pair.read(pair.version)
    pair.flip(1)
    await pair.step()
    pair.tensors["w1"].data[:] = np.random.default_rng(1).integers(0, 256, 1 << 16)  # a record without old values
    async with pair.replica.exclusive():
        (spare,) = [each.path for each in pair.replica.slots.slots() if each.twin]
        before, early = files_of(spare), pair.replica.builder.early
        await pair.publish()
        complete = partial(pair.host.driver.view.complete, STREAM)
        await until(lambda: any(each.version == 3 and each.source for each in complete()))
        patch = next(each for each in complete() if each.version == 3 and each.source)
        early.apply(patch, pair.replica.current(), [])
        for read in chunk_readers(pair.host.store, patch):
            early._started.writer.apply(read())
        early.roll_back()
        assert files_of(spare) == before
    await pair.host.committed(STREAM, 3)
    assert pair.replica.slots.doubts.covering((1, 1)).tensors == ("w0",)


async def test_a_mismatch_that_a_rollback_repairs_casts_its_doubt_after_a_restart(pair_of):
    pair = await pair_of()
    pair.replica._may_begin = lambda _: False  # a rollback that copies extents would move the damage
    await pair.read(pair.version)
    pair.flip(1)
    await pair.step()
    failed = asyncio.Event()

    async def judge(*_):
        failed.set()
        await asyncio.Future()

    pair.replica._fault_check.judge = judge
    await pair.publish()
    await until(failed.is_set)
    await pair.restart()
    await pair.host.committed(STREAM, 3)
    assert pair.replica.slots.doubts.covering((1, 1)).tensors == ("w0",)


async def test_a_wrong_block_that_a_peer_has_met_is_not_forgotten_in_a_restart(pair_of):
    pair = await pair_of(slots=1)
    await pair.read(pair.version)
    await pair.host.node.upkeeps[STREAM]._lock.acquire()
    assert await BlockReader(pair.host.node.replicas).read(pair.flip(1).manifest, 1) is None
    await pair.restart()
    await pair.read(pair.version)
    assert pair.replica.slots.doubts.covering((1, 1))


@pytest.mark.extended
async def test_a_doubt_that_a_full_disk_kept_out_of_the_catalog_outlasts_a_restart(pair_of):
    pair = await pair_of()
    await pair.read(pair.version)
    pair.host.catalog.put = Mock(side_effect=NoSpaceError("the disk is full"))
    pair.flip(1)
    await pair.service.verify(STREAM, repair=True)
    await pair.restart()
    await until(lambda: pair.replica.slots.doubts.covering((1, 1)))


# the cost


def count_blocks(monkeypatch):
    """Return a list that gets the size of each block that any node sends."""
    sizes, read = [], block_reader._read

    def counted(*given):
        sizes.extend([len(data)] if (data := read(*given)) else [])
        return data

    monkeypatch.setattr(block_reader, "_read", counted)
    return sizes


def delete_snapshot(node):
    """As retention does. A repair would otherwise need no peer. Returns the names of its chunks."""
    (snapshot,) = [each for each in node.driver.swarm.gossip.routes(STREAM) if not each.source]
    names = chunk_names(node.store, snapshot)[-snapshot.parts[0].count :]
    for name in names:
        node.store.remove(name)
    node.store.take_lost()
    node.driver.rescan(STREAM)
    return names


@pytest.mark.extended
@pytest.mark.parametrize(
    ("rebuild", "slots", "finder"),
    [
        *(("on_demand", 1, finder) for finder in ("scrub", "verify", "rebuild", "peer", "restart")),
        ("on_demand", 2, "rebuild"),
        ("each_step", 1, "rebuild"),
        ("each_step", 2, "rebuild"),
    ],
)
async def test_a_flipped_bit_costs_one_block_of_any_version(pair_of, monkeypatch, rebuild, slots, finder):
    pair = await pair_of(rebuild=rebuild, slots=slots)
    await pair.step(3)
    snapshot, sent = delete_snapshot(pair.host), count_blocks(monkeypatch)
    for slot in pair.replica.slots.slots():
        pair.flip(slot.version, twin=slot.twin)
    match finder:
        case "scrub":
            monkeypatch.setattr("patchswarm.storage.slots.checks.RUN_BLOCKS", 1)
            pair.host.node.upkeeps[STREAM].set_pace(every_s=0.05, share=0.5)
            pair.replica.versions.notify()
        case "verify":
            assert [(each.bad, each.left) for each in await pair.service.verify(STREAM, repair=True)] == [(1, 0)]
        case "peer":
            assert await BlockReader(pair.host.node.replicas).read(slot.manifest, 1) is None
        case "restart":  # before any peer is there
            await pair.head.stop()
            pair.replica.slots.inventory.restate(slot, boot=bytes(16))
            await pair.restart()
            for _ in range(scrubber.REPAIR_TRIES + 1):
                assert [each.left for each in await pair.service.verify(STREAM, repair=True)] == [1]
    monkeypatch.setattr(scrubber, "REPAIR_TRIES", 10**6)  # at this pace, the tries would not outlast a busy head
    if finder == "restart":
        await pair.restart("head")
    await until(lambda: sent or finder == "rebuild")
    await pair.step(2)
    await pair.read(pair.version)
    assert sent == [slot.layout.files[1].size]
    assert not any(map(pair.host.store.has, snapshot))


@pytest.mark.extended
@pytest.mark.parametrize("slots", [1, 2])
async def test_a_flipped_bit_on_the_head_leaves_the_step_an_ordinary_one(pair_of, monkeypatch, slots):
    pair = await pair_of(rebuild="on_demand", slots=slots)
    await pair.step(2)
    delete_snapshot(pair.head)
    sent, slot = count_blocks(monkeypatch), pair.flip(3, node=pair.head)
    assert (await pair.publish()).changed == FILES
    await pair.step()
    async with AsyncClient(pair.host.config.local.socket) as client:
        assert (await client.delta(STREAM, 3, 4, relative=True))["w0"].indices.tolist() == [4]
    assert (pair.replica.pending.base().version, sent) == (1, [slot.layout.files[1].size])
    await pair.read(pair.version)


async def test_a_slot_that_no_peer_can_repair_is_fetched_again(pair_of, monkeypatch):
    pair = await pair_of(slots=1)
    delete_snapshot(pair.host)
    monkeypatch.setattr(pair.replica.reader, "copies", lambda *_: iter(()))
    pair.flip(1)
    assert [each.left for each in await pair.service.verify(STREAM, repair=True)] == [1]
    await pair.host.committed(STREAM, 1)
    await pair.read(pair.version)
