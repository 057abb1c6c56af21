"""A new host's files get each page once, whenever the kernel writes them back."""

from collections import Counter

import pytest
from daemon.single import STREAM, Pair, head_of, member_of
from support.checkpoints import files_of, weights
from support.timing import MS, PATIENCE_S

from patchswarm.daemon.node.replica import schedule
from patchswarm.daemon.node.replica.building import builder, single_pass
from patchswarm.daemon.node.replica.building.patch_reader import chunk_names, chunk_readers
from patchswarm.daemon.node.replica.building.single_pass import SinglePass
from patchswarm.protocol.wire.layout import BLOCK_BYTES
from patchswarm.protocol.wire.manifest import Route
from patchswarm.storage.checkpoint.base import BaseSource
from patchswarm.storage.errors import NoSpaceError
from patchswarm.storage.files import Files
from patchswarm.storage.patch import replay
from patchswarm.storage.patch.snapshot_source import SnapshotSource
from patchswarm.storage.slots.write_buffer import WriteBuffer
from patchswarm.storage.slots.writer import SlotWriter

pytestmark = pytest.mark.extended

LATEST = 4


class Writeback:
    """Looks at a host's new files after every batch, and counts the bytes of the blocks that have changed."""

    def __init__(self, monkeypatch):
        self.size_bytes, self._seen, write = 0, {}, SlotWriter._write

        def looking(writer, *given, **options):
            self.look(writer.directory, writer.layout)
            write(writer, *given, **options)

        monkeypatch.setattr(SlotWriter, "_write", looking)

    def look(self, directory, layout):
        for file, offset, size in layout.blocks() if "member" in directory.parts else ():
            with (directory / layout.files[file].path).open("rb") as opened:
                opened.seek(offset)
                data = opened.read(size)
            self.size_bytes += size * (data != (self._seen.get((file, offset)) or bytes(size)))
            self._seen[file, offset] = data


@pytest.fixture
async def pair(root, monkeypatch):
    monkeypatch.setattr(schedule, "FAILURE_RETRY_S", 20 * MS)
    monkeypatch.setattr(Files, "is_in_memory", lambda *_: False)
    monkeypatch.setattr(builder, "window_bytes", lambda _: BLOCK_BYTES)
    for module in builder, single_pass, replay:
        monkeypatch.setattr(module, "for_each", lambda work, items, _: list(map(work, items)))
    async with head_of(root) as head:
        pair = Pair(head, head, root)
        pair.tensors |= {f"big.{n}": weights((2100, 1024), pair.random) for n in range(2)}
        for _ in range(LATEST):
            await pair.publish()
        yield pair


@pytest.fixture
def walking(monkeypatch):
    """Make a host take its chain as it does steps with several bands."""
    monkeypatch.setattr(replay.Replay, "has_bands", lambda _: True)


@pytest.mark.usefixtures("walking")
async def test_a_snapshot_and_its_steps_are_written_once(pair, monkeypatch):
    """Only a host that rebuilds on demand waits for the steps. Another's writes depend on when they arrive."""
    written = Writeback(monkeypatch)
    async with member_of(pair.head, pair.root) as host:
        slot = await host.committed(STREAM, LATEST)
        assert files_of(slot.path) == pair.truth[LATEST]
        written.look(slot.path, slot.layout)
        assert written.size_bytes == slot.layout.size


@pytest.mark.parametrize("has_bands", [False, True])
async def test_a_join_reads_each_chunk_of_the_snapshot_once(pair, monkeypatch, has_bands):
    reads, readers = Counter(), single_pass.chunk_readers

    def counting(store, patch):
        for number, read in enumerate(readers(store, patch)):
            yield read if patch.source else lambda number=number, read=read: reads.update([number]) or read()

    monkeypatch.setattr(single_pass, "chunk_readers", counting)
    # The publisher's threads shuffle the chunks, and so small a model's buffer has no room for the early ones.
    monkeypatch.setattr(single_pass, "SnapshotSource", lambda *given: SnapshotSource(*given[:-1], 1 << 30))
    monkeypatch.setattr(replay.Replay, "has_bands", lambda _: has_bands)
    if not has_bands:
        monkeypatch.setattr(replay.Walk, "add", None)
    async with member_of(pair.head, pair.root) as host:
        assert files_of((await host.committed(STREAM, LATEST)).path) == pair.truth[LATEST]
    assert set(reads.values()) == {1}


@pytest.mark.parametrize("has_bands", [False, True])
@pytest.mark.parametrize("fault", ["full disk", "bad snapshot", "bad step"])
async def test_a_join_recovers_from_a_fault_between_two_windows_of_the_snapshot(pair, monkeypatch, fault, has_bands):
    monkeypatch.setattr(replay.Replay, "has_bands", lambda _: has_bands)
    monkeypatch.setattr(builder, "wanted_buffer_bytes", lambda *_: BLOCK_BYTES)
    passes, run, hash_finished, faults = [], SinglePass.run, SlotWriter.hash_finished, [fault]

    def failing(writer, blocks):
        hash_finished(writer, blocks)
        if faults and faults.pop() == "full disk":
            raise NoSpaceError("the disk is full")
        if len(passes) == 1:
            store, patch = passes[0]._store, passes[0]._patches[0 if fault == "bad snapshot" else -1]
            for name in chunk_names(store, patch)[-len(list(chunk_readers(store, patch))) :]:
                (path,) = store.root.rglob(f"*{name.hex()[4:]}*")
                path.write_bytes(bytes(path.stat().st_size))

    monkeypatch.setattr(SinglePass, "run", lambda self, **options: passes.append(self) or run(self, **options))
    monkeypatch.setattr(SlotWriter, "hash_finished", failing)
    monkeypatch.setattr(replay.ChunkCache, "get", lambda _self, _key, load, **_: load())
    async with member_of(pair.head, pair.root) as pair.host:
        assert await pair.service.wait(STREAM, LATEST, PATIENCE_S)
        assert await pair.read() == LATEST
        assert len(passes) > 1


@pytest.mark.parametrize(
    ("has_bands", "blocks", "shards"), [(False, 32, 2), (False, 1, 3), (True, 32, 3), (True, 2, 2), (True, 0, 3)]
)
async def test_a_snapshots_regions_may_be_patched_dropped_and_moved(root, monkeypatch, has_bands, blocks, shards):
    monkeypatch.setattr(Files, "is_in_memory", lambda *_: False)
    monkeypatch.setattr(builder, "window_bytes", lambda _: BLOCK_BYTES)
    monkeypatch.setattr(builder, "wanted_buffer_bytes", lambda *_: blocks * BLOCK_BYTES)
    monkeypatch.setattr(replay.Replay, "has_bands", lambda _: has_bands)
    passes, run = [], SinglePass.run
    monkeypatch.setattr(SinglePass, "run", lambda self, **options: passes.append(self) or run(self, **options))
    async with head_of(root) as head:
        pair = Pair(head, head, root)
        pair.tensors |= {f"big.{n}": weights((2100, 1024), pair.random) for n in range(2)}
        notes = pair.random.bytes(20_000)
        for count in range(LATEST):
            side = {"notes": b"%4d" % count + notes[count // 3 :], f"{'az'[count % 2]}.log": b"done", "empty": b""}
            await pair.publish(side=side, shards=shards if count > 1 else 2)
        async with member_of(head, root) as host:
            assert files_of((await host.committed(STREAM, LATEST)).path) == pair.truth[LATEST]
    assert [(len(each._patches), each._fills_snapshot) for each in passes] == [(LATEST, True)]


async def test_wrong_bytes_from_a_snapshot_are_not_committed(pair, monkeypatch):
    load, loads = SnapshotSource.load, []

    def damaging(source, extents):
        load(source, extents)
        loads.append(source)
        for extent in extents:
            source.read(*extent)[-1:] ^= 1

    monkeypatch.setattr(SnapshotSource, "load", damaging)
    async with member_of(pair.head, pair.root) as host:
        assert files_of((await host.committed(STREAM, LATEST)).path) == pair.truth[LATEST]
    assert len(set(loads)) == 1


@pytest.mark.usefixtures("walking")
@pytest.mark.parametrize("blocks", [0, 32])
async def test_the_snapshot_of_a_chain_needs_no_batches(pair, monkeypatch, blocks):
    monkeypatch.setattr(builder, "wanted_buffer_bytes", lambda *_: blocks * BLOCK_BYTES)
    dense, replay_batch = [], SlotWriter.replay

    def counting(writer, batch, **options):
        dense.append(batch.size_bytes if batch.positions is None else 0)
        replay_batch(writer, batch, **options)

    monkeypatch.setattr(SlotWriter, "replay", counting)
    async with member_of(pair.head, pair.root) as host:
        assert files_of((await host.committed(STREAM, LATEST)).path) == pair.truth[LATEST]
    assert dense
    assert sum(dense) < BLOCK_BYTES


@pytest.mark.parametrize("count", [1, 3])
async def test_a_base_is_patched_while_it_is_copied(pair, monkeypatch, count):
    async with member_of(pair.head, pair.root) as host:
        slot, replica = await host.committed(STREAM, LATEST), host.node.replicas[STREAM]
        steps = [each for each in host.driver.swarm.gossip.routes(STREAM) if each.kind is Route.STEP and each.source]
        steps.sort(key=lambda each: each.order)
        base = BaseSource(pair.root / "trainer/1", slot.layout, steps[0].source, Files())
        async with replica.exclusive():
            replica.slots.inventory.drop(slot)
            written = Writeback(monkeypatch)
            writer = replica.builder._build(steps[:count], base, hashing=True)
            written.look(writer.directory, slot.layout)
            assert files_of(writer.directory) == pair.truth[1 + count]
            assert (written.size_bytes, writer.unhashed_bytes()) == (slot.layout.size, 0)
            writer.abort()
        base.close()


@pytest.mark.parametrize("blocks", [3, 0])
async def test_the_buffer_stays_within_half_of_the_memory_limit(pair, monkeypatch, blocks):
    sizes, start = [], WriteBuffer.__init__
    monkeypatch.setattr(WriteBuffer, "__init__", lambda *given, **rest: sizes.append(given[2]) or start(*given, **rest))
    async with member_of(pair.head, pair.root, memory_limit=2 * max(blocks, 1) * BLOCK_BYTES) as host:
        assert files_of((await host.committed(STREAM, LATEST)).path) == pair.truth[LATEST]
    assert set(sizes) == {blocks * BLOCK_BYTES}


@pytest.mark.usefixtures("walking")
@pytest.mark.parametrize("blocks", [1, 2, 32])
@pytest.mark.parametrize("fault", ["full disk", "bad chunk"])
async def test_a_join_recovers_from_a_fault_between_two_patches_with_any_buffer(pair, monkeypatch, fault, blocks):
    monkeypatch.setattr(builder, "wanted_buffer_bytes", lambda *_: blocks * BLOCK_BYTES)
    apply, passes = SinglePass._apply, []

    def failing(self, plan, piece):
        if self._patches.index(plan.patch) == 2 and not passes:
            passes.append(self)
            if fault == "full disk":
                raise NoSpaceError("the disk is full")
            name = chunk_names(self._store, self._patches[-1])[-1].hex()
            (path,) = self._store.root.rglob(f"*{name[4:]}*")
            path.write_bytes(bytes(path.stat().st_size))
        elif passes:
            passes.append(self)
        apply(self, plan, piece)

    monkeypatch.setattr(SinglePass, "_apply", failing)
    async with member_of(pair.head, pair.root) as pair.host:
        assert await pair.service.wait(STREAM, LATEST, PATIENCE_S)
        assert await pair.read() == LATEST
        assert len(set(passes)) > 1
