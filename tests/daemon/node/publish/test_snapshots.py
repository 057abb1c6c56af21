"""The ways in that a publisher keeps, in whole daemons: however old a base is, who has it gets in by a skip."""

import asyncio
import os
import re
import shutil
from functools import partial
from unittest.mock import Mock

import pytest
from daemon.node.publish.heads import slow_encoder
from daemon.single import EACH_STEP, STREAM, head_of, member_of
from structlog.testing import CapturingLogger
from support.streams import model, read_tree, write_tree
from support.timing import until

from patchswarm.daemon.config.schema import Stream
from patchswarm.daemon.node.publish import snapshots
from patchswarm.protocol.chain import snapshot_policy
from patchswarm.protocol.chain.snapshot_policy import due_renewals
from patchswarm.protocol.gossip import state
from patchswarm.protocol.wire.manifest import Route
from patchswarm.storage.errors import NoSpaceError
from patchswarm.storage.space import Space

WINDOW = 12


@pytest.fixture(autouse=True)
def short_window(monkeypatch):
    """What is so many versions old is forgotten by everyone."""
    monkeypatch.setattr(state, "WINDOW", WINDOW)
    monkeypatch.setattr(snapshot_policy, "_FAR", WINDOW // 2)


async def published(head, steps):
    """Publish a step; the publisher has signed every base again that is about to be forgotten."""
    made = await head.publish_step(steps)
    await until(lambda: not due_renewals(made.slot.order, head.driver.swarm.gossip.routes(STREAM)))
    return made


def way_from(head, base, made):
    known = [each for each in head.driver.swarm.gossip.routes(STREAM) if each.kind is not Route.FULL]
    known = [each for each in known if each.version > made.slot.version - WINDOW]
    return snapshot_policy.plan_route(frozenset((base,)), made.slot.manifest, known, lambda _: 1)


@pytest.mark.slow
async def test_a_host_with_a_base_that_is_older_than_anyone_remembers_gets_in(head, root):
    directory = write_tree(root / "trainer" / "0", model(1, 0))
    registered = await head.publish(STREAM, directory, register_only=True)
    for steps in range(1, 3 * WINDOW):
        made = await published(head, steps)
        await until(partial(way_from, head, registered.slot.manifest, made))
    await until(lambda: not head.driver.swarm.gossip.expired(STREAM))
    assert registered.slot.manifest not in head.driver.swarm.gossip.manifests, "the base's own manifest is forgotten"
    async with member_of(head, root, sections={"stream": {STREAM: Stream(base=directory)}}) as late:
        slot = await late.committed(STREAM, made.slot.version)
        assert read_tree(slot.path) == model(1, 3 * WINDOW - 1)
        kinds = {
            each.transition.kind for each in late.driver.swarm.downloader.inventory.patches.values() if each.have.data
        }
        assert Route.SKIP in kinds
        assert Route.FULL not in kinds


@pytest.mark.extended
async def test_a_base_whose_files_are_gone_is_said_once_and_a_full_transition_is_made_all_the_same(root, monkeypatch):
    monkeypatch.setattr(snapshots, "_log", log := CapturingLogger())
    monkeypatch.setattr(snapshots, "BaseSource", missed := Mock(wraps=snapshots.BaseSource))
    async with head_of(root, sections={"stream": {STREAM: Stream(anchor_every=1, full_every=8)}}) as head:
        base = write_tree(root / "trainer" / "0", model(1, 0))
        await head.publish(STREAM, base, register_only=True)
        shutil.rmtree(base)
        for steps in range(1, WINDOW):
            await published(head, steps)
        await until(lambda: head.snapshots() and missed.called)
        tried = missed.call_count
        await published(head, WINDOW)
        await until(lambda: missed.call_count > tried)
        (error,) = (each.args[0] for each in log.calls if each.method_name == "error")
        assert "cumulative patch" in error


@pytest.mark.extended
@pytest.mark.virtual_clock
async def test_an_anchor_that_there_is_no_room_for_is_not_begun_and_made_when_there_is(root, monkeypatch):
    async with head_of(root, sections={"stream": {STREAM: Stream(anchor_every=0, full_every=3)}}) as head:
        asked, reserve, room = [], Space.reserve, 0

        def watched(self, folder, size_bytes, what):
            if "snapshot" in what:
                asked.append(size_bytes)
                if size_bytes > room:
                    raise NoSpaceError("the disk is full")
            return reserve(self, folder, size_bytes, what)

        monkeypatch.setattr(Space, "reserve", watched)
        for steps in range(WINDOW // 2):
            last = await published(head, steps)
        await until(lambda: last.full_bytes in asked)
        await asyncio.sleep(1)  # an attempt for an earlier version must not get the room
        assert head.snapshots() == [1]
        room = last.full_bytes
        await until(lambda: head.snapshots() == [1, last.slot.version])


@pytest.mark.parametrize("slots", [1, 2])
async def test_a_snapshot_in_progress_survives_any_number_of_publishes(root, monkeypatch, slots):
    async def train():
        for steps in range(3, 7):
            await published(head, steps)

    def waits():
        return any(re.search("waits.*snapshot", call.args[0]) for call in log.calls)

    began, resume = slow_encoder(snapshots, monkeypatch)
    monkeypatch.setattr(snapshots, "_log", log := CapturingLogger())
    async with head_of(
        root, sections={"stream": {STREAM: Stream(full_every=2)}}, **EACH_STEP | {"slots": slots}
    ) as head:
        for steps in range(3):
            await published(head, steps)
        await until(began.is_set)
        training = asyncio.create_task(train())
        await until(lambda: training.done() or waits())
        resume.set()
        assert waits() == (slots == 1)
        await training
        await until(lambda: 3 in head.snapshots())


async def test_later_cumulative_patches_use_checksums_and_still_notice_a_damaged_base(root, monkeypatch):
    passes = []

    class Noted(snapshots.PatchEncoder):
        def run(self):
            found = super().run()
            passes.append((bool(self._parent.checks), len(found.digests), found.distrusted_blocks))
            return found

    monkeypatch.setattr(snapshots, "PatchEncoder", Noted)
    # Patches from other versions would be made between the publishes, as time allows.
    monkeypatch.setattr(snapshots.Snapshots, "_next_start", lambda *_: None)
    async with head_of(root, sections={"stream": {STREAM: Stream(anchor_every=1)}}) as head:
        directory = write_tree(root / "trainer" / "0", model(1, 0))
        await head.publish(STREAM, directory, register_only=True)
        for steps in range(1, 4):
            if steps == 3:
                path = directory / "model-00001.safetensors"
                before, data = path.stat(), bytearray(path.read_bytes())
                data[-1] ^= 1
                path.write_bytes(data)
                os.utime(path, ns=(before.st_atime_ns, before.st_mtime_ns))
            await published(head, steps)
            await until(lambda count=steps: len(passes) == count and not head.node._anchors[STREAM]._working)
    assert passes == [(False, 0, 0), (True, 0, 0), (True, 0, 1)]
