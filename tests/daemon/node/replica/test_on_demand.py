"""When the files of an on-demand host are rebuilt, and how readers wait for that."""

import asyncio
import shutil
from types import SimpleNamespace

import pytest
from daemon.node.replica.hosts import hold_rebuilds
from daemon.single import EACH_STEP, STREAM, Pair, head_of, member_of
from support.checkpoints import files_of, stepped, weights, write
from support.timing import MS, PATIENCE_S, until

from patchswarm import AsyncClient
from patchswarm.daemon.config.schema import Stream
from patchswarm.daemon.node.replica import bootstrap, policy, read_gate, rebuilds, schedule
from patchswarm.daemon.node.replica.building import builder
from patchswarm.daemon.node.replica.building.patch_reader import chunk_names
from patchswarm.protocol.codec.decode.batches import Batch
from patchswarm.protocol.wire.layout import BLOCK_BYTES
from patchswarm.protocol.wire.manifest import StreamRecord
from patchswarm.protocol.wire.signatures import sign
from patchswarm.storage.errors import LoadInFullError, NoSpaceError, SlotsBusyError
from patchswarm.storage.slots import writer as slot_writer
from patchswarm.storage.slots.disk.journal import Journal
from patchswarm.storage.slots.writer import SlotWriter


async def test_a_head_keeps_its_files_current_and_the_host_tells_the_fleet_both_versions(pair):
    await pair.step(3)
    assert pair.head.node.service.status(STREAM).files is None
    nodes = pair.head.driver.swarm.gossip.nodes
    await until(lambda: [head.version for head in nodes[pair.host.driver.node].heads] == [3])
    record = nodes[pair.host.driver.node]
    assert (record.on_demand, record.block_heads[0].version) == (True, 1)
    assert b'patchswarm_version{stream="qwen"} 3.0' in pair.service.metrics()
    assert (await pair.service.lease(STREAM, 2, 5, [pair.host.driver.node.hex()])).version == 2


@pytest.mark.extended
async def test_a_lease_waits_for_a_rebuild_beyond_its_limit_while_steps_are_committed(pair, monkeypatch):
    await pair.step(3)
    monkeypatch.setattr(read_gate, "LEASE_WAIT_S", 1000 * MS)
    clock = iter(range(10**9))  # each look at the clock takes a second
    lengths, go = hold_rebuilds(pair)
    monkeypatch.setattr(policy, "MIN_PENDING_BYTES", 0)
    pair.replica.rebuilds.pending_share = 1e-9
    pair.replica.schedule.wake()
    await until(lambda: lengths)
    pair.replica.rebuilds.pending_share = 1
    monkeypatch.setattr(rebuilds, "time", type("Clock", (), {"monotonic": staticmethod(lambda: next(clock))}))
    reading = asyncio.create_task(pair.read(3))
    await pair.step()
    await until(lambda: next(clock) > 100 or reading.done())
    go.set()
    assert await reading == 3
    await until(lambda: pair.replica.schedule.rebuilding is None)  # the reader can be quicker than the build's task
    assert (lengths, len(pair.replica.pending.steps)) == ([2], 1)


@pytest.mark.extended
async def test_a_rebuild_is_finished_once_after_its_reader_has_gone(pair):
    await pair.step(3)
    lengths, go = hold_rebuilds(pair)
    reading = asyncio.create_task(pair.read())
    await until(lambda: lengths)
    reading.cancel()
    await pair.step()
    go.set()
    await until(lambda: pair.replica.schedule.rebuilding is None)
    await pair.step()
    assert (pair.replica.pending.base().version, lengths, pair.replica.rebuilds.next_chain()) == (3, [2], None)


async def test_a_pull_can_be_cancelled_during_a_rebuild(pair, root):
    await pair.step(3)
    lengths, go = hold_rebuilds(pair)
    async with AsyncClient(pair.host.config.local.socket) as client:
        pulling = asyncio.create_task(client.pull(STREAM, root / "out"))
        try:
            await until(lambda: lengths)
            pulling.cancel()
            await until(pulling.cancelled)
        finally:
            go.set()
        assert (await client.pull(STREAM, root / "out")).version == 3
    assert files_of(root / "out") == pair.truth[3]


@pytest.mark.extended
async def test_readers_of_several_pending_versions_are_served_in_order(pair):
    await pair.step(5)
    assert await asyncio.gather(pair.read(4), pair.read(), pair.read(2)) == [4, 5, 2]


@pytest.mark.extended
async def test_a_leased_slot_is_never_handed_out_as_the_latest_version(pair, monkeypatch):
    await pair.step()
    lease = await pair.service.lease(STREAM, None, 600)
    await pair.step()
    with monkeypatch.context() as patched:
        patched.setattr(read_gate, "LEASE_WAIT_S", 100 * MS)
        with pytest.raises(SlotsBusyError, match="version 2 of qwen cannot be rebuilt now"):
            await pair.read()
    await until(lambda: pair.service.status(STREAM).last_error is None)  # nobody waits for the slot any more
    await pair.service.release(STREAM, lease.lease)
    assert await pair.read() == 2


@pytest.mark.extended
async def test_many_pending_steps_cause_a_rebuild(pair, monkeypatch):
    monkeypatch.setattr(policy, "MAX_PENDING_STEPS", 3)
    await pair.step(4)
    await pair.host.committed(STREAM, 4, ask=False)
    assert pair.service.status(STREAM).files.rebuild_reason == "the files were 3 versions behind"


@pytest.mark.extended
async def test_a_gap_in_the_version_numbers_causes_a_rebuild_before_older_releases_forget_the_slot(pair, root):
    pair.host.driver.view.has_old_followers = lambda _: True
    await pair.step()
    await pair.head.publish(
        STREAM, write(root / "far", stepped(pair.tensors, pair.random, 0.001), shards=2), version=600
    )
    await pair.host.committed(STREAM, 600, ask=False)
    assert pair.service.status(STREAM).files.rebuild_reason == "the files were 599 versions behind"


async def test_a_new_epoch_causes_a_rebuild(pair):
    await pair.step(2)
    record = pair.head.driver.swarm.gossip.streams[STREAM]
    later = StreamRecord(STREAM, record.epoch + 1, record.publisher)
    await pair.head.node.service.accept("stream", sign(later, pair.head.identity.ca_key))
    await pair.step()
    await pair.host.committed(STREAM, 3, ask=False)
    assert pair.service.status(STREAM).files.rebuild_reason == "a new epoch began"


@pytest.mark.extended
async def test_a_rebuild_begins_while_its_journal_still_fits(pair, monkeypatch):
    await pair.step(3)
    free_bytes = 5 * pair.replica.pending.size_bytes
    monkeypatch.setattr(rebuilds, "Files", lambda: SimpleNamespace(free_bytes=lambda _: free_bytes))
    await pair.step()
    await pair.host.committed(STREAM, 4, ask=False)
    assert "no room" in pair.service.status(STREAM).files.rebuild_reason


@pytest.mark.extended
async def test_a_few_bytes_stay_pending_whatever_their_share_of_the_model(pair):
    await pair.step()
    pair.replica.rebuilds.pending_share = 1e-9
    await pair.step(2)
    assert (len(pair.replica.pending.steps), pair.replica.rebuilds.next_chain()) == (2, None)


@pytest.mark.extended
@pytest.mark.virtual_clock
@pytest.mark.parametrize("is_behind", [False, True])
async def test_a_home_that_switches_to_on_demand_fetches_its_versions_metadata_and_needs_no_rebuild(
    head, root, is_behind
):
    async with member_of(head, root, **EACH_STEP | {"slots": 1}) as host:
        pair = Pair(head, host, root)
        await pair.step(2)
    shutil.rmtree(host.store.root)
    pair.tensors = stepped(pair.tensors, pair.random, 0.001)
    directory = write(root / "trainer" / "3", pair.tensors, shards=2)
    if is_behind:
        await head.publish(STREAM, directory)
    async with host.again(storage={"rebuild": "on_demand"}) as host:
        await until(lambda: STREAM in host.node.replicas)
        if not is_behind:
            await until(lambda: host.driver.view.with_metadata(STREAM))
            await head.publish(STREAM, directory)
        assert await host.node.service.wait(STREAM, 3, PATIENCE_S)
        files = host.node.service.status(STREAM).files
        assert (files.version, files.pending_steps, files.rebuild_reason) == (2, 1, "")


@pytest.mark.extended
async def test_a_full_disk_keeps_the_pending_chunks(pair):
    await pair.step(4)
    retention, store = pair.host.node._chores._retention, pair.host.store
    names = {name for step in pair.replica.pending.steps for name in chunk_names(store, step)}
    downloader = pair.host.driver.swarm.downloader
    downloader.planner.following[STREAM].route = None  # as before the first plan of a new process
    await retention.shrink(pair.replica)
    retention._unclaimed, pair.host.driver.view.is_named = set(names), lambda _: False
    await retention.sweep(at_once=True, pending=lambda: pair.replica.pending.steps)
    assert all(map(store.has, names))


@pytest.mark.extended
async def test_pending_steps_are_applied_to_make_room_for_the_next(pair):
    await pair.step(5)
    planner, room = pair.host.driver.swarm.downloader.planner, pair.host.node._chores._room
    real = planner.room

    def ask(stream, size_bytes, version):
        if size_bytes and sum(bool(each.source) for each in pair.host.driver.view.complete(STREAM)) >= 4:
            room.short[stream] = "no room"
            return False
        return real(stream, size_bytes, version)

    planner.room = ask
    await pair.step()
    files = pair.service.status(STREAM).files
    assert (files.version, files.rebuild_reason) == (5, "the disk had no room for more pending patches")


@pytest.mark.extended
async def test_a_host_that_was_offline_follows_a_chain_that_starts_below_its_slot(root):
    async with head_of(root, sections={"stream": {STREAM: Stream(anchor_every=4)}}, slots=3, retain_versions=1) as head:
        async with member_of(head, root, slots=1) as host:
            pair = Pair(head, host, root)
            await pair.step(2)
            assert await pair.read() == 2

        def stored():
            return {(each.kind.name, each.version) for each in head.driver.view.complete(STREAM)}

        for _ in range(8):
            if (version := await pair.publish()) in (5, 9):
                await until(lambda version=version: ("SKIP", version) in stored())
        await until(lambda: ("STEP", 3) not in stored())
        async with host.again() as host:
            await until(lambda: STREAM in host.node.replicas)
            pair.host = host
            assert await pair.service.wait(STREAM, 10, PATIENCE_S)
            assert await pair.read() == 10


@pytest.mark.extended
async def test_only_a_broken_pending_chain_is_a_reason_to_copy_a_peers_files(pair, monkeypatch):
    await pair.step(3)
    nodes = pair.host.driver.swarm.gossip.nodes
    await until(lambda: [head.version for head in nodes[pair.head.driver.node].heads] == [3])
    joining = bootstrap.Bootstrap(pair.replica, pair.host.driver)
    with monkeypatch.context() as patched:
        patched.setattr(pair.host.driver.view, "chain_bytes_left", lambda _: None)
        assert not joining._is_stuck()
        patched.setattr(pair.host.driver.view, "complete_among", lambda _: [])
        assert joining._is_stuck()


@pytest.mark.extended
async def test_a_reader_of_relative_deltas_ends_the_pause_that_spares_the_disk(root, monkeypatch):
    monkeypatch.setattr(schedule, "DISK_BYTES_PER_S", 1.0)
    async with head_of(root) as head, member_of(head, root) as host:
        pair = Pair(head, host, root)
        await pair.step()
        assert pair.replica.schedule.pause_left_s() > 600
        del pair.tensors["embed.weight"]
        await pair.publish()
        with pytest.raises(LoadInFullError, match="new layout"):
            await pair.service.next_delta(STREAM, 1, None, 60, relative=True)


@pytest.mark.extended
async def test_fewer_steps_are_applied_at_a_time_if_their_journal_does_not_fit(pair):
    await pair.step(5)
    rebuild = pair.replica.builder.rebuild

    def cramped(route, *arguments):
        if len(route) > 2:
            raise NoSpaceError("no space left for the journal")
        return rebuild(route, *arguments)

    pair.replica.builder.rebuild = cramped
    assert await pair.read() == 5


@pytest.mark.extended
async def test_a_damaged_slot_under_pending_steps_reaches_no_reader(pair):
    await pair.step(3)
    with next(pair.replica.pending.base().path.glob("*.safetensors")).open("r+b") as file:
        file.seek(5000)
        file.write(bytes(100))
    await pair.replica.monitor.audit()
    await until(lambda: (slot := pair.replica.pending.base()) and slot.proven and pair.replica.newest())
    assert await pair.read() == 3


@pytest.mark.extended
@pytest.mark.virtual_clock
async def test_a_pending_patch_that_gives_wrong_bytes_is_put_in_doubt_and_reaches_no_reader(pair):
    await pair.step(3)
    pair.replica.builder._matches = lambda *_: False
    with pytest.raises(SlotsBusyError, match="cannot be rebuilt now"):
        await pair.read()
    doubts = pair.replica.slots.doubts
    await until(lambda: doubts.all)
    assert [bool(doubts.covering((1, version))) for version in (1, 2, 3)] == [False, True, True]
    assert pair.service.status(STREAM).current.version == 3


@pytest.mark.extended
async def test_a_power_cut_finds_the_chunks_the_journal_and_the_files_on_disk_in_time(pair, monkeypatch):
    await pair.step()
    events = []

    def note(owner, name, event):
        call = getattr(owner, name)
        monkeypatch.setattr(owner, name, lambda *given, **named: (events.append(event), call(*given, **named))[1])

    note(pair.host.store, "sync", "chunks")
    note(pair.replica.slots.mark, "save", "mark")
    await pair.step()
    assert events == ["chunks", "mark"]
    assert pair.replica.newest().manifest in {name for _, name, _ in pair.host.catalog.objects()}
    events.clear()
    pair.replica.builder._threads = 1
    note(Journal, "append_undo", "undo")
    note(Journal, "sync", "sync")
    note(Batch, "write", "write")
    note(slot_writer, "write_back", "files")
    note(pair.replica.slots, "commit_building", "commit")
    await pair.read()
    assert {events[at - 1] for at, event in enumerate(events) if event == "write"} == {"sync"}
    assert [event for event in events if event != "mark"][-2:] == ["files", "commit"]


@pytest.mark.extended
@pytest.mark.parametrize("fits", [True, False])
async def test_a_chain_is_applied_and_hashed_in_one_pass_over_a_large_model(pair, monkeypatch, fits):
    steps = 9
    if not fits:
        monkeypatch.setattr(builder, "budget_bytes", lambda _: 1000)
    pair.tensors |= {f"big.{n}": weights((1500 + 300 * n, 1024), pair.random) for n in range(3)}
    await pair.step(1 + steps)
    pair.replica.builder.window_bytes = BLOCK_BYTES
    events, hash_finished, write_batch = [], SlotWriter.hash_finished, Batch.write

    def hashed(self, blocks):
        hash_finished(self, blocks)
        events.append(self.unhashed_bytes())

    monkeypatch.setattr(SlotWriter, "hash_finished", hashed)
    monkeypatch.setattr(Batch, "write", lambda *given: (events.append("write"), write_batch(*given)))
    assert await pair.read() == 1 + steps
    left = [event for event in events if event != "write"]
    assert left[-1] == 0, "the verification had to read blocks again"
    first_hash = next(at for at, event in enumerate(events) if event != "write" and event < left[0])
    assert "write" in events[first_hash:], "the start of the files is finished before the end is written"
    changes = pair.replica.slots.history.since(1, pair.replica.current().manifest)
    assert (changes and [log.target.version for log in changes.logs]) == (list(range(2, 11)) if fits else None)


@pytest.mark.extended
@pytest.mark.parametrize(("is_large", "on_tmpfs", "passes"), [(True, False, 1), (True, True, 3), (False, False, 3)])
async def test_a_host_that_rebuilds_at_each_step_makes_one_pass_if_its_slot_is_read_from_a_disk(
    pair, monkeypatch, is_large, on_tmpfs, passes
):
    await pair.step(4)
    build = pair.replica.builder
    build.window_bytes = 1
    monkeypatch.setattr(type(pair.replica.slots), "lags", False)
    monkeypatch.setattr(builder.Files, "memory_bytes", lambda _: 1 if is_large else 1 << 40)
    monkeypatch.setattr(builder.Files, "is_in_memory", lambda *_: on_tmpfs)
    assert len(build._passes(pair.replica.pending.steps, pair.replica.pending.base().layout, is_begun=False)) == passes
