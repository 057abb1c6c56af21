"""Relative deltas from real daemons, and absolute ones from a host that rebuilds on demand."""

import asyncio
import contextlib
import os
import re
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import numpy as np
import pytest
from daemon.node.deltas.deltas import STREAM, check, fleet_of, tensors_at
from support.checkpoints import Tensor, stepped, weights
from support.storage.relative import relative_delta
from support.timing import MS, PATIENCE_S, until

from patchswarm import check_sums
from patchswarm.daemon.client import calls
from patchswarm.daemon.client.client import Client
from patchswarm.daemon.ipc.errors import (
    InvalidRequestError,
    LoadInFullError,
    UnknownRouteError,
    UnknownStreamError,
    UnknownVersionError,
)
from patchswarm.daemon.ipc.schemas import HoldRequest
from patchswarm.daemon.node.publish.version_encoder import VersionEncoder
from patchswarm.daemon.node.replica.building import relative_steps
from patchswarm.daemon.node.replica.building.builder import VersionBuilder
from patchswarm.storage.errors import LoadInFullError as StorageLoadInFullError
from patchswarm.storage.errors import StorageError


def listed(delta):
    rows = zip(delta.items(), delta.columns.kinds, delta.columns.start_sums, delta.columns.end_sums, strict=True)
    return {
        name: (each.indices[each.values > 0].tolist(), each.values[each.values > 0].tolist(), *rest)
        for (name, each), *rest in rows
        if each.values.any()
    }


@pytest.fixture
async def fleet():
    async with fleet_of() as running:
        yield running


@pytest.mark.extended
@pytest.mark.parametrize("rebuild", ["on_demand", "each_step"])
async def test_steps_and_chains_of_every_kind_equal_the_reference(rebuild):
    async with fleet_of(rebuild) as fleet:
        for fraction in (0.005, 0.02, 0.005):
            await fleet.step(fraction=fraction)
        await fleet.step(tensors=fleet.versions[3])  # its steps cancel those before
        dense = {name: fleet.versions[5][name] for name in ("F4", "C64", "a.qweight", "BF16")}
        await fleet.step(tensors=fleet.versions[5] | stepped(dense, fleet.random, 2.0))
        for start, end in [(1, 2), (2, 3), (1, 4), (3, 5), (5, 6), (1, 6), (6, 6)]:
            delta = await fleet.client.delta(STREAM, start, end, relative=True)
            assert listed(delta) == listed(relative_delta(tensors_at(fleet, start), tensors_at(fleet, end)))
            check_sums(check(fleet, delta, start, end), await fleet.client.sums(STREAM, end))
        client = Client(fleet.host.config.local.socket)
        state = check(fleet, await asyncio.to_thread(client.delta, STREAM, 4, wait_s=5, relative=True), 4, 6)
        check_sums(state, await asyncio.to_thread(client.sums, STREAM))
        if rebuild == "on_demand":
            assert [slot.version for slot in fleet.replica.slots.slots()] == [1]
        for ask in (fleet.client.delta(STREAM, 6, 7, relative=True), fleet.client.sums(STREAM, 7)):
            with pytest.raises(UnknownVersionError):
                await ask
        with pytest.raises(UnknownVersionError, match="cannot lead back from version 5 to version 2"):
            await fleet.client.delta(STREAM, 5, 2, relative=True)
        await fleet.client._hold(STREAM, "engine", HoldRequest(version=1))
        for start, end in [(2, 1), (6, 5), (6, 1)]:
            delta = await fleet.client.delta(STREAM, start, end, relative=True)
            assert listed(delta) == listed(relative_delta(tensors_at(fleet, start), tensors_at(fleet, end)))
            check_sums(check(fleet, delta, start, end), await fleet.client.sums(STREAM, end))


@pytest.mark.extended
async def test_a_waiting_readers_delta_is_made_before_the_commit_and_offered_after_it(monkeypatch):
    async with fleet_of("each_step") as fleet:
        made, make = [], fleet.replica.steps.make
        monkeypatch.setattr(fleet.replica.steps, "make", lambda *given: made.append(given) or make(*given))
        async with fleet.replica.building_lock:
            waiting = asyncio.create_task(fleet.client.next_delta(STREAM, 1, 60, relative=True))
            await until(lambda: fleet.replica.steps.budget.streams)
            publishing = asyncio.create_task(fleet.step())
            await until(lambda: made)
            assert not waiting.done()
        await publishing
        assert ((await waiting).version, len(made)) == (2, 1)


@pytest.mark.extended
async def test_chunks_are_decoded_once_as_they_arrive_and_without_the_build_lock(monkeypatch, fleet):
    go, finish, decoded = asyncio.Event(), VersionEncoder._finish, []
    decode = relative_steps.decode_steps

    async def held(*given, **options):
        await go.wait()
        return await finish(*given, **options)

    monkeypatch.setattr(VersionEncoder, "_finish", held)
    monkeypatch.setattr("patchswarm.daemon.node.deltas.delta_cache.EARLY_BYTES", 1)
    monkeypatch.setattr(relative_steps, "decode_steps", lambda c, *rest: decoded.append(c) or decode(c, *rest))
    async with fleet.replica.building_lock:
        waiting = asyncio.create_task(fleet.client.next_delta(STREAM, 1, 60, relative=True))
        publishing = asyncio.create_task(fleet.step())
        await until(lambda: decoded)
        assert not waiting.done()
        go.set()
        await publishing
        ready = await waiting
        assert (ready.version, ready.relative, ready.changed_files) == (2, True, ["config.json"])
        check(fleet, await fleet.client.delta(STREAM, 1, 2, relative=True), 1, 2)
    assert len(decoded) == len(set(map(bytes, decoded)))
    assert await fleet.client.next_delta(STREAM, 2, 0.01, relative=True) is None


async def test_a_step_that_needs_files_is_refused_with_its_cause(monkeypatch):
    async with fleet_of(bands=4) as fleet:
        await fleet.step(tensors=fleet.versions[1] | {"more": weights((2000, 256), fleet.random)})
        small = fleet.versions[2]["more"].data.view(np.uint16)
        moved = small + (fleet.random.random(small.size) < 0.3 * ((small >> 7 & 255) < 118))
        await fleet.step(tensors=fleet.versions[2] | {"more": Tensor("BF16", (2000, 256), moved.view(np.uint8))})
        for start, cause in (1, "version 2 has a new layout"), (2, "version 3 has several bands"):
            with pytest.raises(LoadInFullError, match=cause):
                await fleet.client.next_delta(STREAM, start, PATIENCE_S, end=start + 1, relative=True)
        monkeypatch.setattr(fleet.replica.steps, "_read_sums", lambda _: b"")
        for ask in (fleet.client.delta(STREAM, 2, relative=True), fleet.client.sums(STREAM)):
            with pytest.raises(LoadInFullError, match="older release"):
                await ask


async def test_a_changed_sum_without_steps_and_lost_chunks_are_refused(monkeypatch, fleet):
    await fleet.step()
    with monkeypatch.context() as patched:
        patched.setattr(relative_steps, "decode_steps", lambda *_, **__: ())
        with pytest.raises(LoadInFullError, match="no patch changes the tensor"):
            await fleet.client.delta(STREAM, 1, relative=True)
    monkeypatch.setattr(fleet.host.node.driver.view, "complete_among", lambda _: [])
    with pytest.raises(LoadInFullError, match="are not stored here"):
        await fleet.client.delta(STREAM, 1, relative=True)


async def test_a_full_home_moves_the_delta_to_the_slots_and_the_status_says_if_those_are_full_too(monkeypatch, fleet):
    for _ in range(2):
        await fleet.step()
    fleet.replica.steps.budget = relative_steps.DeltaBudget(0)
    full = {fleet.replica.store.root.parent}
    disks = SimpleNamespace(disk_usage=lambda folder: SimpleNamespace(free=0 if folder in full else 1 << 40))
    monkeypatch.setattr("patchswarm.storage.patch.delta_buffer.shutil", disks)
    check(fleet, await fleet.client.delta(STREAM, 1, 2, relative=True), 1, 2)
    full.add(fleet.replica.slots.directory)
    with pytest.raises(LoadInFullError, match="free space"):
        await fleet.client.delta(STREAM, 2, 3, relative=True)
    assert "free space" in (await fleet.client.status(STREAM)).last_error.detail
    async with fleet.client.lease(STREAM):
        reason = (await fleet.client.status(STREAM)).files.rebuild_reason
    assert re.match(r"a lease by .+, after the relative delta to version 3 fits neither", reason)


@pytest.mark.extended
async def test_a_failed_rebuild_puts_relative_deltas_in_doubt(monkeypatch, fleet):
    await fleet.step()
    await fleet.step()
    await fleet.client.delta(STREAM, 1, 2, relative=True)
    monkeypatch.setattr(VersionBuilder, "_matches", lambda *_: False)
    rebuilding = asyncio.create_task(fleet.host.node.service.lease(STREAM, 3, 60))
    await until(lambda: fleet.replica.slots.doubts.all)
    rebuilding.cancel()
    with pytest.raises(LoadInFullError, match="weights of version 2 from this host may be wrong"):
        await fleet.client.delta(STREAM, 2, 3, relative=True)
    with pytest.raises(LoadInFullError):
        await fleet.client.delta(STREAM, 1, 2, relative=True)


@pytest.mark.extended
async def test_a_bypassed_pending_step_is_no_reason_for_doubt(fleet):
    await fleet.step()
    await fleet.client.delta(STREAM, 1, relative=True)
    deltas, slot = fleet.replica.deltas, fleet.replica.newest()
    deltas.resume(fleet.replica.pending.steps)
    deltas.doubt_bypassed(slot)
    assert not fleet.replica.slots.doubts.all


@pytest.mark.extended
async def test_absolute_deltas_rebuild_a_host_that_has_pending_steps(fleet):
    for start in (1, 2):
        waiting = asyncio.create_task(fleet.client.delta(STREAM, start, wait_s=PATIENCE_S))
        await fleet.step()
        check(fleet, await waiting, start, start + 1)
    for _ in range(4):
        await fleet.step()
    check(fleet, await fleet.client.delta(STREAM, 4, 5), 4, 5)
    check(fleet, await fleet.client.delta(STREAM, 5), 5, 7)
    assert not fleet.replica.slots.doubts.all


@pytest.mark.parametrize(
    "answer",
    [
        InvalidRequestError("query: unknown field `relative`"),
        UnknownRouteError("no such path: /a/sums"),
    ],
)
def test_an_older_daemon_is_named_as_the_cause(answer):
    with pytest.raises(LoadInFullError, match="daemon is too old"), calls.relative_deltas():
        raise answer


async def test_both_deltas_between_two_versions_have_their_own_etag(fleet):
    await fleet.step()
    tags = set()
    for relative in (True, False):
        async with fleet.client._connection.exchange(calls.delta(STREAM, 1, 2, relative=relative)) as response:
            assert (b"patchswarm relative delta 1" in await response.read()) == relative
            tags.add(response.headers["ETag"])
    assert len(tags) == 2


async def mapped(fleet, start):
    """Return a step's delta as a rank gets it, and the inode and the name of its memory."""
    delta = await asyncio.to_thread(
        Client(fleet.host.config.local.socket).delta, STREAM, start, start + 1, relative=True
    )
    async with fleet.host.node.service.open_delta(STREAM, start, start + 1, relative=True, mapped=True) as opened:
        return delta, os.fstat(opened.descriptor).st_ino, Path(f"/proc/self/fd/{opened.descriptor}").readlink()  # noqa: ASYNC240


def descriptors_of(inode):
    count = 0
    for link in Path("/proc/self/fd").iterdir():
        with contextlib.suppress(FileNotFoundError):
            count += link.readlink().name.startswith("memfd:") and link.stat().st_ino == inode
    return count


@pytest.mark.extended
async def test_a_deltas_memory_is_reused_only_after_its_readers_have_unmapped_it(fleet):
    for _ in range(4):
        await fleet.step()
    held, first, _ = await mapped(fleet, 1)
    later = set()
    for start in 2, 3, 4:
        later.add((await mapped(fleet, start))[1])
        # The daemon closes its duplicates in a thread. The memory and the kept delta have one descriptor each.
        await until(lambda: all(descriptors_of(each) == 2 for each in later))
    assert len(later) == 1
    assert first not in later
    check(fleet, held, 1, 2)
    ready = await fleet.client.next_delta(STREAM, 4, PATIENCE_S, relative=True)
    assert ready.size_bytes == (await fleet.client.delta(STREAM, 4, relative=True)).size_bytes


@pytest.mark.extended
@pytest.mark.parametrize("lack", ["nothing", "limit", "free memory", "a right guess"])
async def test_a_delta_goes_to_disk_only_if_it_does_not_fit_memory(monkeypatch, fleet, lack):
    await fleet.step()
    if lack == "free memory":
        monkeypatch.setattr(relative_steps, "free_memory_bytes", lambda: 1000)
    elif lack != "nothing":
        fleet.replica.steps.budget = relative_steps.DeltaBudget(2000)
        monkeypatch.setattr(relative_steps, "DECODED_PER_PATCH_BYTE", 5 * (lack == "limit"))
    delta, _, name = await mapped(fleet, 1)
    assert name.parent == (Path("/") if lack == "nothing" else fleet.replica.store.root.parent)
    check(fleet, delta, 1, 2)


async def test_the_next_step_is_decoded_while_a_reader_applies_the_last(monkeypatch):
    monkeypatch.setattr("patchswarm.daemon.node.deltas.delta_cache.EARLY_BYTES", 1)
    async with fleet_of() as fleet:
        await fleet.step()
        last, _, _ = await mapped(fleet, 1)
        await fleet.step()
        patch = fleet.host.driver.view.patches[fleet.replica.pending.steps[-1].attempt]
        await until(lambda: not fleet.replica.steps.ahead.lacks(patch))
        monkeypatch.setattr(relative_steps, "decode_steps", None)
        check(fleet, (await mapped(fleet, 1))[0], 1, 2)  # a slower rank still finds it
        check(fleet, (await mapped(fleet, 2))[0], 2, 3)
        check(fleet, last, 1, 2)


@pytest.mark.extended
@pytest.mark.parametrize("then", ["outgrows its memory", "is cancelled"])
async def test_a_step_that_was_begun_ahead_stops_in_time(monkeypatch, fleet, then):
    await fleet.step(2)
    steps, (start, patch) = fleet.replica.steps, fleet.replica.pending.steps
    steps.budget = relative_steps.DeltaBudget(2000)
    with monkeypatch.context() as guess:
        guess.setattr(steps, "_expected_bytes", lambda _: 0)
        steps.decode(patch, [])
    buffer = steps.ahead.begun.log.buffer
    if then == "is cancelled":
        with monkeypatch.context() as idle, pytest.raises(StorageError, match="cancelled"):  # noqa: PT012
            idle.setattr(relative_steps, "decode_steps", None)
            steps.make(start, [patch], patch, {}, Mock(side_effect=StorageError("cancelled")), fleet.root)
    monkeypatch.setattr(steps._memory, "take", None)  # memory is not tried again
    check(fleet, (await mapped(fleet, 2))[0], 2, 3)
    assert buffer.folder is None
    assert buffer.used_bytes <= 1000


async def test_a_step_that_was_begun_ahead_is_decoded_afresh_after_any_error(monkeypatch, fleet):
    await fleet.step(2)
    steps, (start, patch), decode = fleet.replica.steps, fleet.replica.pending.steps, relative_steps.decode_steps

    def failing(*arguments):
        yield from decode(*arguments)
        raise MemoryError

    steps.decode(patch, [])
    monkeypatch.setattr(relative_steps, "decode_steps", failing)
    with pytest.raises(MemoryError):
        steps.make(start, [patch], patch, {}, Mock(), fleet.root)
    monkeypatch.setattr(relative_steps, "decode_steps", decode)
    check(fleet, (await mapped(fleet, 2))[0], 2, 3)


def delta_memories():
    """The inodes of the memory for deltas that this process has mapped."""
    return set(map(int, re.findall(r" (\d+) +/memfd:patchswarm-delta", Path("/proc/self/maps").read_text())))


async def test_only_the_daemons_user_can_reopen_a_deltas_memory(fleet):
    await fleet.step()
    async with fleet.host.node.service.open_delta(STREAM, 1, 2, relative=True, mapped=True) as opened:
        assert os.fstat(opened.descriptor).st_ino in delta_memories()
        assert os.fstat(opened.descriptor).st_mode & 0o777 == 0o600


@pytest.mark.extended
async def test_the_memory_is_freed_once_the_readers_have_gone(monkeypatch, fleet):
    await fleet.step()
    inode = (await mapped(fleet, 1))[1]
    assert inode in delta_memories()
    monkeypatch.setattr("patchswarm.daemon.node.deltas.delta_cache.IDLE_S", 10 * MS)
    await fleet.client.next_delta(STREAM, 1, PATIENCE_S, relative=True)
    await until(lambda: inode not in delta_memories())


@pytest.mark.extended
async def test_the_memory_is_freed_when_its_stream_stops(fleet):
    await fleet.step()
    inode, replica = (await mapped(fleet, 1))[1], fleet.replica
    assert inode in delta_memories()
    await fleet.host.node.stop_replica(replica.stream)
    await until(lambda: inode not in delta_memories())


async def test_a_stream_that_stops_as_its_first_reader_comes_gives_back_its_share(fleet):
    replica = fleet.replica
    fleet.service.deltas.of(replica, relative=True)._note_reader()
    await fleet.host.node.stop_replica(STREAM)
    assert not replica.steps.budget.streams


async def test_the_memory_of_a_refused_delta_is_freed(monkeypatch):
    monkeypatch.setattr("patchswarm.daemon.node.deltas.delta_cache.IDLE_S", 10 * MS)
    async with fleet_of() as fleet:
        await fleet.step()
        before, seen = delta_memories(), set()

        def refuse(_size_bytes):
            seen.update(delta_memories() - before)
            raise StorageLoadInFullError("too large")

        monkeypatch.setattr(fleet.replica.rebuilds.delta_limit, "check", refuse)
        with pytest.raises(LoadInFullError, match="too large"):
            await fleet.client.delta(STREAM, 1, 2, relative=True)
        assert seen
        await until(lambda: seen.isdisjoint(delta_memories()))


@pytest.mark.extended
async def test_only_streams_with_readers_share_the_memory(fleet):
    await fleet.step()
    for number in 1, 2:
        await fleet.head.publish("other", fleet.root / f"trainer/{number}")
    await fleet.client.wait("other", 2, PATIENCE_S)
    await mapped(fleet, 1)
    assert fleet.replica.steps.budget.streams == {STREAM}
    await fleet.client.delta("other", 1, 2, relative=True)
    assert [len(each.steps.budget.streams) for each in fleet.host.node.replicas.values()] == [2, 2]
    waiting = asyncio.create_task(fleet.host.node.service.next_delta("other", 2, None, 60, relative=True))
    await asyncio.sleep(0)
    await fleet.host.node.stop_replica("other")
    with pytest.raises(UnknownStreamError, match="no longer follows"):
        await waiting
    assert fleet.replica.steps.budget.streams == {STREAM}


@pytest.mark.extended
async def test_a_copy_for_an_earlier_plugin_counts_towards_the_memory_limit(fleet):
    await fleet.step()
    steps, layout = fleet.replica.steps, fleet.replica.slots.slots()[0].layout
    steps.budget = relative_steps.DeltaBudget(1 << 20)
    copy = await fleet.client.delta(STREAM, 1, 2, relative=True)
    assert steps._room_bytes(layout) == (1 << 19) - copy.size_bytes
