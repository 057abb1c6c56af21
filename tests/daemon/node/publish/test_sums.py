"""Every version that a head publishes is signed with the element sums of its files."""

import asyncio
import shutil

import numpy as np
import pytest
from daemon.single import EACH_STEP, head_of, member_of
from support.ranks.socket_ranks import Ranks, steps
from support.storage.sums import every_kind, named_sums, sums_of_tree
from support.streams import flip, read_tree, safetensors_bytes, write_tree
from support.timing import until

from patchswarm import Client, Publisher
from patchswarm.daemon.config.schema import Stream
from patchswarm.daemon.node.publish.context import PublishContext
from patchswarm.daemon.node.replica.building.patch_reader import read_layout, read_sums
from patchswarm.protocol.wire.manifest import Route
from patchswarm.storage.patch.job import FROM_BYTES
from patchswarm.storage.patch.sums import RunningSums

STREAM = "s"


@pytest.fixture
def summed_in_full(monkeypatch):
    """Return a list that gets, for each pass, the number of tensors that had no sum in the parent."""
    counts, finish = [], RunningSums.finish

    def counted(self, *given):
        counts.append(int((self.modes == FROM_BYTES).sum()))
        return finish(self, *given)

    monkeypatch.setattr(RunningSums, "finish", counted)
    return counts


def patches_to(node, version):
    return [each for each in node.driver.view.with_metadata(STREAM) if each.version == version]


def check(node, version, tree):
    """Require every patch to a version to carry the sums of these files."""
    found = [
        named_sums(read_layout(node.store, each), read_sums(node.store, each)) for each in patches_to(node, version)
    ]
    assert found == [sums_of_tree(tree)] * max(len(found), 1)


async def publish(head, root, tree, **options):
    shutil.rmtree(root / "step", ignore_errors=True)
    made = await head.publish(STREAM, write_tree(root / "step", tree), **options)
    check(head, made.slot.version, tree)
    return made


@pytest.mark.extended
@pytest.mark.parametrize("slots", [1, 2])
async def test_steps_and_new_layouts_sum_only_the_tensors_that_the_parent_lacks(root, slots, summed_in_full):
    async with head_of(root, **EACH_STEP | {"slots": slots}) as head, member_of(head, root) as member:
        for step, moved in enumerate([False, False, True, True, False]):
            await publish(head, root, tree := every_kind(step, large=True, moved=moved))
            await member.committed(STREAM, step + 1)
            check(member, step + 1, tree)
    assert summed_in_full == [len(sums_of_tree(tree)), 0, 2, 0, 2]


async def test_a_base_has_sums_and_a_restarted_head_continues_from_them(root, summed_in_full):
    async with head_of(root) as head:
        await publish(head, root, every_kind(0, large=True), register_only=True)
    async with head.again() as again:
        await publish(again, root, every_kind(1, large=True))
    assert summed_in_full == [0]


@pytest.mark.extended
async def test_a_parent_without_sums_costs_one_full_sum(root, monkeypatch, summed_in_full):
    keep = PublishContext.keep_blob
    async with head_of(root) as head:
        with monkeypatch.context() as patch:
            patch.setattr(PublishContext, "keep_blob", lambda self, data, **_: keep(self, data))
            await head.publish(STREAM, write_tree(root / "older", every_kind(0)))
    async with head.again() as again:
        for step in (1, 2):
            await publish(again, root, tree := every_kind(step))
    assert summed_in_full[1:] == [len(sums_of_tree(tree)), 0]


@pytest.mark.extended
async def test_a_step_continues_from_the_sums_of_a_sharded_version(root, summed_in_full):
    versions, sections = steps(), {"stream": {STREAM: Stream(keep_replica=True)}}
    async with head_of(root, sections=sections) as head:
        member = await head.add("trainer", site=head.config.node.site)

        def publish_sharded():
            with Ranks([head.config.local.socket, member.config.local.socket], next(versions)) as ranks:
                ranks.commit()

        await asyncio.to_thread(publish_sharded)
        await head.committed(STREAM, 1)
        data = next(versions)
        await publish(head, root, {"model.safetensors": safetensors_bytes({"w": ("BF16", (len(data) // 2,), data)})})
    assert summed_in_full == [0]


@pytest.mark.extended
async def test_tensors_from_a_trainers_memory_have_sums(head):
    publisher, weights = Publisher(STREAM, client=Client(head.config.local.socket)), np.ones(1_500_000, np.float32)
    for version in (1, 2):
        weights[::1000] += 1
        await asyncio.to_thread(publisher.publish, {"w": weights, "steps": np.full(3, version, np.int64)}.items())
        check(head, version, read_tree((await head.committed(STREAM, version)).path))


@pytest.mark.extended
async def test_tensors_from_a_trainers_memory_can_be_a_base(head):
    publisher, weights = Publisher(STREAM, client=Client(head.config.local.socket)), np.ones(1_500_000, np.float32)
    for version in (1, 2):
        weights[::1000] += 1
        await asyncio.to_thread(publisher.publish, {"w": weights}, base=version == 1)
        tree = read_tree((await head.committed(STREAM, version)).path)
        assert any(data.endswith(weights.tobytes()) for data in tree.values())
        check(head, version, tree)
    manifests = head.driver.swarm.gossip.manifests  # a snapshot follows in the background, as the base has no files
    assert [each.kind for each in patches_to(head, 1) if each.attempt == manifests[each.target].attempt] == [Route.BASE]


@pytest.mark.extended
async def test_snapshots_cumulative_patches_and_rollbacks_have_sums(root):
    async with head_of(root, sections={"stream": {STREAM: Stream(anchor_every=1, full_every=2)}}) as head:
        await head.publish(STREAM, write_tree(root / "base", every_kind(0)), register_only=True)
        for step in (1, 2):
            await publish(head, root, every_kind(step))
        await until(lambda: {each.kind for each in patches_to(head, 3)} >= {Route.FULL, Route.SKIP})
        check(head, 3, every_kind(2))
        await asyncio.to_thread(Client(head.config.local.socket).rollback, STREAM, 1)
        check(head, 4, every_kind(0))


@pytest.mark.extended
@pytest.mark.usefixtures("silent_damage")
@pytest.mark.parametrize(("slots", "twin"), [(1, False), (2, False), (2, True)], ids=["only slot", "parent", "standby"])
async def test_a_flipped_bit_on_the_head_does_not_reach_the_sums(root, slots, twin):
    async with head_of(root, **EACH_STEP | {"slots": slots}) as head:
        await publish(head, root, every_kind(0))
        await head.settled(STREAM)
        (slot,) = [each for each in head.node.replicas[STREAM].slots.slots() if each.twin is twin]
        flip(slot.path / "b.safetensors")
        for step in (1, 2):
            await publish(head, root, every_kind(step))


@pytest.mark.extended
@pytest.mark.virtual_clock
async def test_recreated_metadata_has_the_sums(head, root):
    await publish(head, root, tree := every_kind(0))
    shutil.rmtree(head.store.root)
    async with member_of(head, root) as member:
        await member.committed(STREAM, 1)
        check(member, 1, tree)
