"""A reader gets its delta before the slot is written or hashed, and no reader of files gets an unverified byte."""

import asyncio
import contextlib
import threading
from types import SimpleNamespace

import numpy as np
import pytest
from daemon.node.deltas.deltas import STREAM, leads, read
from daemon.single import EACH_STEP, Pair, head_of, member_of, short_path
from support.checkpoints import files_of, model, stepped
from support.streams import Stream as StoredStream
from support.timing import PATIENCE_S, until

from patchswarm.daemon.client.aio_client import AsyncClient
from patchswarm.daemon.client.client import Client
from patchswarm.daemon.config.schema import Stream
from patchswarm.daemon.ipc.errors import UnavailableError, UnknownVersionError
from patchswarm.daemon.ipc.schemas import NextDelta
from patchswarm.daemon.node.publish.version_encoder import VersionEncoder
from patchswarm.daemon.node.replica.building.builder import VersionBuilder
from patchswarm.daemon.node.replica.delta_feed import DeltaFeed
from patchswarm.storage.slots.writer import SlotWriter


@contextlib.asynccontextmanager
async def fleet_of(*, bands=1, **storage):
    """A head, and a member that holds version 1. On tmpfs, a write through a mapping changes no timestamp."""
    with short_path("/dev/shm") as root:
        async with head_of(root, min_interval_s=0.0, **EACH_STEP | storage) as head, member_of(head, root) as member:
            head.config.stream[STREAM] = Stream(bands=bands)
            steps = Pair(head, member, root, model(1), fraction=0.01, shards=1, side=lambda _: {"config.json": b"{}"})
            await member.settled(STREAM, await steps.publish())
            await head.settled(STREAM)
            async with AsyncClient(member.config.local.socket) as client:
                yield steps, member, client


async def awaited(member, client, start):
    """Return the task of a reader, once it waits for the delta from `start`."""
    replica = member.node.replicas[STREAM]
    before, task = replica.deltas._stage_until_s, asyncio.create_task(client.next_delta(STREAM, start, 30))
    await until(lambda: replica.deltas._stage_until_s > before)
    return task


def damage(member, steps, *, changed):
    """Flip a bit of the current slot through the daemon's own shared mapping, which changes no timestamp.

    Returns the next version, in which that element is `changed` or not.
    """
    after = stepped(steps.tensors, steps.random)
    slots = member.node.replicas[STREAM].slots
    slot = slots.current()
    region = next(each for each in slot.layout.placed() if each.region.name == "embed.weight")
    differs = after["embed.weight"].data.view(np.uint16) != steps.tensors["embed.weight"].data.view(np.uint16)
    with slots.hold(slot) as files:
        files.resolve(region.number, 2 * int(np.flatnonzero(differs == changed)[7]), 2)[1] ^= 0x20
    return after


@pytest.mark.extended
@pytest.mark.parametrize("slots", [1, 2])
async def test_the_delta_comes_before_the_commit_and_the_commit_is_still_proven(slots, monkeypatch):
    async with fleet_of(slots=slots) as (steps, member, client):
        go, rebuild = threading.Event(), VersionBuilder.rebuild
        monkeypatch.setattr(VersionBuilder, "rebuild", lambda *given: go.wait(PATIENCE_S) and rebuild(*given))
        monkeypatch.setattr(SlotWriter, "apply", None)  # the staged log is replayed
        waiting = await awaited(member, client, 1)
        try:
            await steps.publish(side={"config.json": b"[]"})
            ready = await waiting
            assert (ready.start, ready.version, ready.changed_files) == (1, 2, ["config.json"])
            assert leads(await read(member, 1, 2), *steps.versions.values())
            assert (await client.status(STREAM)).current.version == 1
        finally:
            go.set()
        slot = await member.committed(STREAM, 2)
        assert slot.proven
        assert files_of(slot.path) == files_of(steps.folder)
        assert (await client.delta(STREAM, 1, wait_s=5)).version == 2
        assert await client.next_delta(STREAM, 2, 0.01) is None


@pytest.mark.extended
async def test_chunks_are_decoded_as_they_arrive_but_no_delta_is_given_without_the_manifest(monkeypatch):
    async with fleet_of(slots=1) as (steps, member, client):
        go, finish = asyncio.Event(), VersionEncoder._finish

        async def held(*given, **options):
            await go.wait()
            return await finish(*given, **options)

        monkeypatch.setattr(VersionEncoder, "_finish", held)
        waiting, staging = await awaited(member, client, 1), member.node.replicas[STREAM].deltas._staging
        publishing = asyncio.create_task(steps.publish())
        await until(lambda: staging.ahead.begun is not None and staging.ahead.begun.decoded)
        assert await client.next_delta(STREAM, 1, 0.01) is None
        async with client.lease(STREAM) as lease:  # the only slot is not being written, and stays so under a lease
            go.set()
            await publishing
            assert (await waiting).changed_files == []
            assert leads(await read(member, 1, 2), *steps.versions.values())
            assert files_of(lease.path) == steps.truth[1]
            await steps.publish()
        await member.committed(STREAM, 3)
        assert leads(
            await read(member, 2, 3), steps.versions[2], steps.versions[3]
        )  # from a version that was never committed here


@pytest.mark.extended
@pytest.mark.parametrize("verify", ["background", "on_read"])
@pytest.mark.parametrize("bands", [1, 4])
@pytest.mark.parametrize("changed", [False, True])
async def test_damage_to_the_slot_reaches_neither_a_delta_nor_a_lease(verify, bands, changed, monkeypatch):
    async with fleet_of(slots=1, verify=verify, bands=bands) as (steps, member, client):
        waiting = await awaited(member, client, 1)
        go, rebuild = threading.Event(), VersionBuilder.rebuild
        if is_staged := bands == 1 and not changed:  # the rebuild finds the damage and withdraws the delta
            monkeypatch.setattr(VersionBuilder, "rebuild", lambda *given: go.wait(PATIENCE_S) and rebuild(*given))
        try:
            await steps.publish(damage(member, steps, changed=changed))
            if is_staged:
                await waiting
                assert leads(await read(member, 1, 2), *steps.versions.values())
            elif isinstance((await asyncio.gather(waiting, return_exceptions=True))[0], NextDelta):
                with contextlib.suppress(UnknownVersionError):  # the damaged version may be gone
                    assert leads(await read(member, 1, 2), *steps.versions.values())
        finally:
            go.set()
        slot = await member.committed(STREAM, 2)
        assert not slot.proven or files_of(slot.path) == files_of(steps.folder)
        async with client.lease(STREAM, 2) as lease:
            assert lease.proven
            assert files_of(lease.path) == files_of(steps.folder)
        assert (await client.status(STREAM)).proven


@pytest.mark.extended
@pytest.mark.parametrize("slots", [1, 2])
async def test_on_read_hashes_nothing_until_the_files_are_read(slots, monkeypatch, tmp_path):
    async with fleet_of(slots=slots, verify="on_read") as (steps, member, client):
        hashed, matches = [], VersionBuilder._matches
        monkeypatch.setattr(
            VersionBuilder, "_matches", lambda *given: hashed.append(given[1].version) or matches(*given)
        )
        for version in (2, 3, 4):
            waiting = await awaited(member, client, version - 1)
            await steps.publish()
            await waiting
            assert not (await member.committed(STREAM, version)).proven
        assert leads(await read(member, 1, 4), steps.versions[1], steps.versions[4])
        assert not hashed
        assert not (await client.status(STREAM)).proven
        for out in (tmp_path / "first", tmp_path / "pulled"):
            await asyncio.to_thread(Client(member.config.local.socket).pull, STREAM, out)
        assert hashed == [4]
        assert files_of(tmp_path / "pulled") == files_of(steps.folder)
        assert (await client.status(STREAM)).proven


async def test_on_read_hashes_a_slot_before_a_delta_is_made_from_its_bytes():
    async with fleet_of(slots=2, verify="on_read") as (steps, member, client), client.lease(STREAM, 1):
        await member.committed(STREAM, await steps.publish())
        damage(member, steps, changed=False)
        member.node.replicas[STREAM].slots.history.clear()  # as a restart does
        with pytest.raises(UnavailableError, match="damaged"):
            await read(member, 1, 2)
        await member.committed(STREAM, 2)
        assert leads(await read(member, 1, 2), *steps.versions.values())


@pytest.mark.extended
async def test_on_read_still_hashes_every_slot_of_a_busy_stream_from_time_to_time():
    async with fleet_of(slots=2, verify="on_read") as (steps, member, _):
        builder = member.node.replicas[STREAM].builder
        proven = []
        for step in range(4):
            if step == 1:
                builder._hashed_s -= member.config.storage.verify_every_s
            proven.append((await member.committed(STREAM, await steps.publish())).proven)
        assert proven == [False, True, True, False]


def test_a_delta_is_doubted_as_soon_as_its_version_is_built_without_its_patch(tmp_path):
    stream = StoredStream(tmp_path).with_versions(2, elements=100)
    feed = DeltaFeed(stream.slots, staging=None, early=None, schedule=None)
    feed.trust_until_built([SimpleNamespace(attempt=b"step", order=(1, 2))])
    feed.doubt_bypassed(stream.commit(None, 1))
    assert not stream.slots.doubts.all
    feed.doubt_bypassed(stream.commit(None, 2))
    assert stream.slots.doubts.covering((1, 2))
