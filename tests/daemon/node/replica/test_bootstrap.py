"""A join by blocks follows the stream, resumes, and never holds up its source."""

import asyncio
import shutil
import threading

import pytest
from daemon.single import EACH_STEP, head_of, member_of
from support.checkpoints import Training, files_of, weights
from support.timing import MS, PATIENCE_S, until

from patchswarm.daemon.config.units import Size
from patchswarm.daemon.node.publish.link_choice import needs_one_band
from patchswarm.daemon.node.replica import bootstrap
from patchswarm.storage.patch.encoder import PatchEncoder
from patchswarm.storage.slots.partial_copy import DIRECTORY_NAME

BLOCKS = 8  # six of weights, and two side files


@pytest.fixture(autouse=True)
def quick_polls(monkeypatch):
    monkeypatch.setattr(bootstrap, "LOOK_S", 20 * MS)


class Source(Training):
    """A head node whose stream has no snapshot, and that serves only as many blocks as it is allowed."""

    def __init__(self, head, root):
        super().__init__(root, shards=1, seed=1)
        self.tensors = {f"layer.{number}": weights((1100, 2000), self.random) for number in range(5)}
        self.head, self.allowed, self.served = head, 0, []
        self._read, self._lock = head.driver.peers.blocks.uploader.read, asyncio.Lock()
        head.driver.peers.blocks.uploader.read = self.read

    async def read(self, manifest, block, **options):
        async with self._lock:
            data = await self._read(manifest, block, **options) if len(self.served) < self.allowed else None
            if data is not None:
                self.served.append(block)
            return data

    async def serve(self, count):
        self.allowed += count
        await until(lambda: len(self.served) == self.allowed)

    async def publish(self, note=b"note", changed=0.002):
        directory = self.save(fraction=changed, side={"a/note": note})
        await self.head.publish("s", directory, register_only=self.version == 1)

    async def finish(self, host):
        self.allowed = 1000
        slot = await host.committed("s", self.version)
        assert files_of(slot.path) == self.truth[self.version]
        await until(lambda: not (slot.path.parent / DIRECTORY_NAME).exists())


@pytest.mark.extended
@pytest.mark.parametrize("slots", [1, 2])
async def test_a_join_converges_when_each_version_lasts_for_two_blocks(root, slots):
    async with head_of(root, **EACH_STEP | {"slots": slots}) as head:
        source = Source(head, root)
        await source.publish()
        async with member_of(head, root) as host:
            for _ in range(3):
                await source.serve(2)
                await source.publish()
            await source.finish(host)
            assert sorted(source.served) == list(range(BLOCKS))


async def test_a_join_resumes_after_a_restart_and_refetches_only_what_changed_shape_or_was_damaged(head, root):
    source = Source(head, root)
    await source.publish()
    async with member_of(head, root) as host:
        await source.serve(6)
        await until(lambda: (progress := host.driver.view.fetching("s"))[1] == progress[2] * 6 // BLOCKS)
    config = host.config.storage.slot_dir / "s" / DIRECTORY_NAME / "config.json"
    config.write_bytes(bytes(config.stat().st_size))
    await source.publish(note=b"a longer note")
    async with host.again() as again:
        await source.finish(again)
    assert sorted(block for block in source.served if block > 1) == list(range(2, BLOCKS))


@pytest.mark.extended
async def test_a_host_whose_next_patch_exists_nowhere_catches_up_by_blocks(head, root):
    source = Source(head, root)
    await source.publish()
    async with member_of(head, root) as host:
        await source.finish(host)
    await source.publish()
    await source.publish()
    (lost,) = (patch for patch in head.driver.swarm.downloader.inventory.patches.values() if patch.version == (1, 2))
    for name, _ in lost.chunks.values():
        head.store.remove(name)
    head.driver.forget_chunks(lost.attempt)
    shutil.rmtree(root / "trainer")
    async with host.again() as again:
        await source.finish(again)


@pytest.mark.extended
@pytest.mark.parametrize("changed", [0.002, 0.5], ids=["sparse", "journal overflows"])
async def test_a_single_slot_serves_its_old_version_in_the_middle_of_an_update(root, monkeypatch, changed):
    overwritten, resume, encode = threading.Event(), threading.Event(), PatchEncoder.run

    def encode_and_pause(encoder):
        result = encode(encoder)
        overwritten.set()
        resume.wait(PATIENCE_S)
        return result

    async with head_of(root, **EACH_STEP | {"slots": 1}) as head:
        source = Source(head, root)
        await source.publish()
        source.allowed = BLOCKS
        monkeypatch.setattr(PatchEncoder, "run", encode_and_pause)
        publishing = asyncio.create_task(source.publish(b"a longer note", changed))
        try:
            await until(overwritten.is_set)
            assert head.node.replicas["s"].slots.is_updating_in_place
            async with member_of(head, root) as host:
                assert files_of((await host.committed("s", 1)).path) == source.truth[1]
        finally:
            resume.set()
            await publishing


@pytest.mark.extended
async def test_a_memory_limit_shrinks_the_windows_of_a_join(head, root):
    source = Source(head, root)
    await source.publish()
    async with member_of(head, root, sections={"storage": {"memory_limit": Size(160 << 20)}}) as host:
        await source.finish(host)
        assert host.node.replicas["s"].reader.window_blocks == 10


@pytest.mark.extended
async def test_steps_have_one_band_from_the_start_of_a_copy_and_only_in_its_stream(head, root):
    source, view = Source(head, root), head.driver.view
    await source.publish()
    async with member_of(head, root, **EACH_STEP) as host:
        await until(lambda: needs_one_band(view, "s"))
        assert not needs_one_band(view, "other")
        await source.finish(host)
        await until(lambda: not needs_one_band(view, "s"))
