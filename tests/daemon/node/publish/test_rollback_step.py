"""A rollback without a slot encodes window by window, whatever the two versions' layouts are."""

import asyncio

import numpy as np
import pytest
from daemon.single import member_of
from support.daemons.homes import STREAM
from support.streams import model, read_tree, safetensors_bytes, write_tree
from support.timing import until

from patchswarm.daemon.node.pki import rotation
from patchswarm.daemon.node.publish.context import PublishContext
from patchswarm.daemon.node.publish.rollback import RollbackStep
from patchswarm.daemon.node.replica.building.patch_reader import chunk_names
from patchswarm.storage.chunk_store import ChunkStore


@pytest.mark.extended
async def test_a_rollback_spans_windows_unaligned_blocks_and_layouts(head, root):
    random = np.random.default_rng(0)
    weights = {name: random.integers(0, 1 << 16, 5_000_001, np.uint16) for name in "ab"}

    def tree(order, text):
        tensors = {name: ("BF16", weights[name].shape, weights[name].tobytes()) for name in order}
        return {"model.safetensors": safetensors_bytes({"odd": ("U8", (1,), b"x")} | tensors), "notes.txt": text}

    first = await head.publish("s", write_tree(root / "1", wanted := tree("ab", b"one")))
    for each in weights.values():
        each[::997] += 1
    await head.publish("s", write_tree(root / "2", tree("ba", b"another")))
    async with member_of(head, root) as host:
        await host.committed("s", 2)
        reader = head.node.replicas["s"].reader
        reader.window_blocks = 3
        async with head.node.publisher.reserve("s") as reserved:
            result = await RollbackStep(head.node._context, reserved, reader, first.slot.manifest, ()).publish("back")
        assert result.patch_bytes < 30_000
        assert read_tree((await host.committed("s", 3)).path) == wanted


@pytest.mark.extended
@pytest.mark.virtual_clock
async def test_a_head_needs_no_copy_for_a_rollback_in_a_new_epoch_or_a_restore_after_it(cluster):
    await cluster.join("trainer")
    host = await cluster.join("host")
    for step in range(2):
        await cluster.served("host", (await cluster.publish_sharded(model(1, step))).version)
    home, own = cluster.head.home, cluster.head.identity
    await cluster.stop("head")
    epoch = rotation.rotate(home, own, own.ca_key)[STREAM]
    await cluster.start("head")
    await until(lambda: len(list(cluster.head.driver.swarm.connected())) == 2)
    nodes = cluster.head.driver.view.records.nodes
    await until(lambda: [each.version for each in nodes[host.driver.node].heads] == [2])
    file = await cluster.backup()
    result = await cluster.head.node.service.history.rollback(STREAM, 1, "")
    assert result.epoch == epoch
    assert await cluster.served("host", result.version) == model(1, 0)
    assert host.driver.view.transition_to(STREAM, bytes.fromhex(result.manifest)).source
    await cluster.restore(file)
    await until(lambda: cluster.head.driver.swarm.gossip.head_digest(STREAM).hex() == result.manifest)
    await until(lambda: cluster.head.node.service.status(STREAM).state == "seeding")
    assert not cluster.head.node.replicas[STREAM].slots.slots()


@pytest.mark.parametrize(
    ("owner", "method"), [(ChunkStore, "sync"), (PublishContext, "commit_without_slot")], ids=["chunks", "records"]
)
async def test_a_rollback_cancelled_while_it_persists_is_announced_with_its_chunks(head, monkeypatch, owner, method):
    first = await head.publish_step(0, STREAM)
    await head.publish_step(1, STREAM)
    loop, persist, records = asyncio.get_running_loop(), getattr(owner, method), head.driver.view.records

    def cancel_and_persist(*arguments):
        loop.call_soon_threadsafe(task.cancel)
        persist(*arguments)

    async with head.node.publisher.reserve(STREAM) as reserved:
        step = RollbackStep(head.node._context, reserved, head.node.replicas[STREAM].reader, first.slot.manifest, ())
        task = asyncio.create_task(step.publish("back"))
        monkeypatch.setattr(owner, method, cancel_and_persist)
        with pytest.raises(asyncio.CancelledError):
            await task
    latest = records.manifests[records.head_digest(STREAM)]
    assert (latest.version, latest.label) == (3, "back")
    [patch] = [each for each in records.routes(STREAM) if each.version == 3]
    assert patch.parts[0].count
    assert set(chunk_names(head.store, patch)) <= set(head.store.names())
