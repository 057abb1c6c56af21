"""A new head keeps one copy, in RAM where that is safe, and makes cumulative patches without a second one."""

import asyncio
import contextlib
import shutil
import time
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock, patch

import pytest
from daemon.node.publish.heads import STREAM, slow_encoder
from daemon.single import member_of
from support.streams import read_tree
from support.timing import MS, until

from patchswarm.daemon.cli.weights.inspect import _leased
from patchswarm.daemon.client import calls
from patchswarm.daemon.client.aio_client import AsyncClient
from patchswarm.daemon.client.client import Client
from patchswarm.daemon.ipc.errors import UnknownVersionError, VersionNotReadyError
from patchswarm.daemon.node.publish import bases, version_encoder
from patchswarm.daemon.node.publish.baseline import BaselinePlacement
from patchswarm.daemon.node.replica import read_gate
from patchswarm.daemon.node.replica.bootstrap import Bootstrap
from patchswarm.daemon.node.replica.building.builder import VersionBuilder
from patchswarm.daemon.node.replica.building.patch_reader import chunk_names
from patchswarm.daemon.node.service import node_service
from patchswarm.protocol.chain.snapshot_policy import size_of
from patchswarm.protocol.wire.manifest import Route
from patchswarm.storage import ram_folder
from patchswarm.storage.checkpoint.base import verify_base
from patchswarm.storage.errors import NoSpaceError, SlotDamagedError, SlotsBusyError, StorageError
from patchswarm.storage.files import Files
from patchswarm.storage.slots import manager

SIZE_BYTES = 1 << 30


@pytest.mark.extended
async def test_the_one_copy_follows_the_free_memory_without_looking_damaged(rig):
    async with rig.running():
        for rig.free_bytes, copies in (1 << 30, (1, 0)), (1000, (0, 1)), (1 << 30, (1, 0)):
            for _ in range(2):
                await rig.step()
                assert rig.copies() == copies
                assert rig.head.node.service.status(STREAM).last_error is None
        assert not rig.slots.doubts.all
    async with rig.running("slot_dir"):
        await rig.step()
        assert rig.copies() == (0, 1)
    assert not list(rig.ram.iterdir())


async def test_a_base_is_never_only_in_ram(rig):
    async with rig.running():
        await rig.step(register_only=True)
        await rig.step()
        assert rig.copies() == (0, 1)


@pytest.mark.extended_after(1)
@pytest.mark.parametrize("waits", [False, True], ids=["publish at once", "by itself"])
@pytest.mark.parametrize("is_lost", [False, True], ids=["torn", "lost"])
async def test_the_copy_is_rebuilt_from_the_base_after_a_power_cut(rig, monkeypatch, waits, is_lost):
    async with rig.running():
        for number in range(3):
            await rig.step(register_only=not number)
        torn = rig.slots.current().path
    for path in torn.glob("*.safetensors"):
        path.chmod(0o644)
        path.write_bytes((rig.root / "c2" / path.name).read_bytes())
    if is_lost:
        shutil.rmtree(torn)
    monkeypatch.setattr(Files, "boot_id", lambda _: bytes(16))
    async with rig.running():
        if waits:
            await until(rig.slots.current)
            assert read_tree(rig.slots.current().path) == read_tree(rig.last)
        await rig.step()
        assert not rig.patches(Route.FULL)
        await until(lambda: rig.head.node.replicas[STREAM].base.source is None)


@pytest.mark.extended
@pytest.mark.parametrize(("baseline", "is_touched"), [("auto", False), ("standby", False), ("auto", True)])
@pytest.mark.virtual_clock
async def test_a_rebuild_from_the_base_fetches_a_lost_step_and_no_blocks(rig, monkeypatch, baseline, is_touched):
    def slowly(*arguments):
        time.sleep(4)  # longer than a host without a chain waits before it copies blocks
        return verify_base(*arguments)

    async with contextlib.AsyncExitStack() as stack:
        async with rig.running() as head:
            member = await stack.enter_async_context(member_of(head, rig.root))
            for number in range(3):
                await rig.step(register_only=not number)
                await member.committed(STREAM, rig.count)
            lost, chunk = rig.slots.current().path, chunk_names(head.store, rig.patches(Route.STEP)[0])[-1]
            head.store.remove(chunk)
        shutil.rmtree(lost)
        if is_touched:
            (rig.root / "c1/metrics.json").touch()
        monkeypatch.setattr(bases, "verify_base", verify := Mock(wraps=slowly))
        monkeypatch.setattr(Bootstrap, "_join", join := AsyncMock())
        async with rig.running(baseline) as head:
            await rig.step()
            assert (verify.call_count, join.call_count) == (1, 0)
            assert head.store.has(chunk)
            assert not rig.patches(Route.FULL)


@pytest.mark.virtual_clock
async def test_a_failed_rebuild_from_the_base_is_reported_and_hashes_the_base_once(rig, monkeypatch):
    async with rig.running():
        for number in range(2):
            await rig.step(register_only=not number)
        lost = rig.slots.current().path
    shutil.rmtree(lost)
    monkeypatch.setattr(bases, "verify_base", verify := Mock(wraps=bases.verify_base))
    rebuild = VersionBuilder.rebuild
    monkeypatch.setattr(VersionBuilder, "rebuild", failing := Mock(side_effect=NoSpaceError("the disk is full")))
    async with rig.running() as head:
        await until(lambda: failing.call_count >= 3)
        assert "the disk is full" in str(head.node.service.status(STREAM).last_error)
        with monkeypatch.context() as outage:
            outage.setattr(head.driver.view, "obtainable_chain", lambda *_: None)
            await until(lambda: head.node.replicas[STREAM].base.source is None)
        monkeypatch.setattr(VersionBuilder, "rebuild", rebuild)
        await until(rig.slots.current)
        await rig.step()
        assert verify.call_count == 1


async def test_a_base_that_changes_after_its_hash_is_not_copied(rig, monkeypatch):
    def then_change(*arguments):
        source = verify_base(*arguments)
        (rig.last / "other").write_bytes(b"2")
        (rig.last / "other").replace(rig.last / "metrics.json")
        return source

    async with rig.running():
        await rig.step(register_only=True)
        lost = rig.slots.current().path
    shutil.rmtree(lost)
    monkeypatch.setattr(bases, "verify_base", then_change)
    async with rig.running() as head:
        await until(lambda: "changed while" in str(head.node.service.status(STREAM).last_error))
        assert not rig.slots.slots()


async def test_leases_on_both_copies_send_a_publish_to_disk_if_a_third_does_not_fit(rig):
    async with rig.running() as head:
        for _ in range(2):
            await rig.step()
            await head.node.service.lease(STREAM, None, 60)
        rig.free_bytes = rig.slots.current().layout.size * 3 // 2
        await rig.step()
        assert rig.copies() == (0, 3)


async def test_the_third_slot_of_an_earlier_release_is_freed(rig):
    async with rig.running("standby") as head:
        await rig.step()
        rig.slots.inventory.pin(first := rig.slots.current())
        head.node._catalog.put(f"anchor/{STREAM}", first.manifest)
        for _ in range(2):
            await rig.step()
        await until(lambda: [each.version for each in rig.slots.slots()] == [1, 3, 3])
    async with rig.running("standby"):
        await until(lambda: [each.version for each in rig.slots.slots()] == [3, 3])


@pytest.mark.extended
@pytest.mark.parametrize("is_running", [False, True], ids=["reboot", "logout"])
async def test_the_version_after_a_loss_of_the_ram_is_an_ordinary_step(rig, is_running):
    async with rig.running():
        for _ in range(3):
            await rig.step()
        if is_running:
            async with rig.head.slots_left_alone(STREAM):
                shutil.rmtree(*rig.ram.iterdir())
            await rig.step()
    if not is_running:
        shutil.rmtree(*rig.ram.iterdir())
    async with rig.running():
        await rig.step()
        await rig.step()
        assert (rig.copies(), len(rig.patches(Route.FULL))) == ((1, 0), 1)


async def test_a_reader_neither_blocks_a_publish_nor_sees_it(rig, monkeypatch):
    monkeypatch.setattr(manager, "STANDBY_COMMITS", 3)
    async with rig.running() as head:
        await rig.step()
        lease, first = await head.node.service.lease(STREAM, None, 60), rig.last
        await rig.step()
        assert read_tree(rig.slots.directory / "v1") == read_tree(first)
        await head.node.service.release(STREAM, lease.lease)
        for _ in range(3):
            await rig.step()
        await until(lambda: rig.copies() == (1, 0))


@contextlib.asynccontextmanager
async def publishing(rig):
    """Hold the next publish in its encoder for as long as the context lasts."""
    with pytest.MonkeyPatch.context() as slowed:
        began, go = slow_encoder(version_encoder, slowed)
        step = asyncio.create_task(rig.step())
        try:
            await until(began.is_set)
            yield
        finally:
            go.set()
            await step


async def test_a_reader_that_had_to_wait_for_a_publish_does_not_wait_for_the_next(rig, monkeypatch):
    async with rig.running() as head:
        await rig.step()
        for waits in True, False:
            async with publishing(rig):
                monkeypatch.setattr(read_gate, "LEASE_WAIT_S", 0.0)  # the publish takes longer than that
                assert (await head.node.service.wait(STREAM, 1, 0)).version == rig.count - 1
                assert calls.may_write_files(head.node.service.status(STREAM))
                leasing = asyncio.create_task(head.node.service.lease(STREAM, None, 60))
                await until(lambda: not rig.slots.keeps_one) if waits else await leasing
            assert (await leasing).version == 2
            await head.node.service.release(STREAM, leasing.result().lease)


async def test_no_answer_leads_a_reader_to_the_files_that_a_publish_overwrites(rig):
    async with rig.running() as head:
        service = head.node.service
        await rig.step()
        async with publishing(rig):
            listed, current = (await service.versions(STREAM))[0], service.status(STREAM).current
            assert (listed.version, listed.path, current.path) == (1, *[str(rig.slots.directory / "v1")] * 2)
            assert not (rig.slots.directory / "v1").exists()
            waiting = asyncio.create_task(service.wait(STREAM, 1, 60))
            await asyncio.sleep(0)
        assert (await service.lease(STREAM, (await waiting).version, 60)).version == 2


@pytest.mark.extended
async def test_a_full_poll_ends_without_the_overwritten_version_so_that_its_client_asks_again(rig, monkeypatch):
    for module in calls, node_service:
        monkeypatch.setattr(module, "LONG_POLL_S", 20 * MS)
    async with rig.running() as head, AsyncClient(head.config.local.socket) as client:
        await rig.step()
        async with publishing(rig):
            with pytest.raises(VersionNotReadyError, match="the next version is overwriting it"):
                await client._connection.ask(calls.WaitCall(STREAM, 1, None).turn())
            epoch = (await head.node.service.wait(STREAM, 1, 0)).epoch
            with pytest.raises(VersionNotReadyError, match="the next version is overwriting it"):
                await client._connection.ask(calls.WaitCall(STREAM, 1, None, epoch=epoch).turn())
            with pytest.raises(VersionNotReadyError, match=f"1 of epoch {epoch} .* version 1 of epoch {epoch + 1}"):
                await client._connection.ask(calls.WaitCall(STREAM, 1, None, epoch=epoch + 1).turn())
            assert (await head.node.service.wait(STREAM, 1, 0.01)).version == 1


@pytest.mark.extended
async def test_readers_give_up_on_a_publish_whose_trainer_hangs(rig, monkeypatch):
    async with rig.running() as head:
        await rig.step()
        async with publishing(rig):
            monkeypatch.setattr(read_gate, "LEASE_WAIT_S", 0.0)
            leasing = asyncio.create_task(head.node.service.lease(STREAM, None, 60))
            await until(lambda: not rig.slots.keeps_one)
            monkeypatch.setattr(read_gate, "PUBLISH_STALL_S", 0.0)
            with pytest.raises(UnknownVersionError):
                await leasing
            assert (await head.node.service.wait(STREAM, 1, 60)).version == 1


async def test_readers_wait_for_a_rebuild_of_the_one_copy_too(rig):
    async with rig.running() as head:
        await rig.step()
        replica = head.node.replicas[STREAM]
        async with publishing(rig):
            with patch.object(read_gate, "PUBLISH_STALL_S", -60.0):
                assert not replica.gate.is_overwriting
                with patch.object(replica.schedule, "rebuilding", 2):  # as on a sharded head with keep_replica
                    assert replica.gate.is_overwriting


async def test_absolute_deltas_are_served_during_a_publish(rig):
    async with rig.running() as head, AsyncClient(head.config.local.socket) as client:
        for _ in range(3):
            await rig.step()
        async with publishing(rig):
            assert (await client.delta(STREAM, 2, 3, wait_s=0.01)).version == 3
            latest = asyncio.create_task(client.delta(STREAM, 2))
            await until(lambda: not rig.slots.keeps_one or latest.done())
        assert ((await latest).start, latest.result().version) == (2, 4)


async def test_inspect_rebuilds_a_version_that_a_publish_has_overwritten(rig):
    def compared(socket):
        with _leased(Client(socket), STREAM, (), None) as (pair,):
            return read_tree(pair.old_directory), read_tree(pair.new_directory)

    async with rig.running() as head:
        for _ in range(2):
            await rig.step()
        async with publishing(rig):
            inspecting = asyncio.create_task(asyncio.to_thread(compared, head.config.local.socket))
            await until(lambda: not rig.slots.keeps_one or inspecting.done())
        assert await inspecting == (read_tree(rig.root / "c1"), read_tree(rig.root / "c2"))


async def test_the_warning_of_a_lost_base_stays_during_a_publish(rig, monkeypatch):
    async with rig.running() as head:
        await rig.step()
        anchors = head.node._anchors[STREAM]
        async with publishing(rig):
            with monkeypatch.context() as patched:
                patched.setattr(anchors, "_lost_bases", {b"base": "its base was deleted"})
                patched.setattr(anchors._bases, "stranded", lambda _, versions: next(versions))
                assert anchors.problem(16) == "a rollback may not reach versions up to 1, because its base was deleted"


async def test_a_copied_home_leaves_the_originals_ram_alone_and_a_deleted_home_frees_it(rig):
    (folder := ram_folder.RamFolder(rig.root / "a" / "slots")).path.mkdir(parents=True)
    (folder.path / "metrics.json").write_text("1")
    with folder.moving() as switch:
        switch()
    shutil.copytree(rig.root / "a", rig.root / "b", symlinks=True)
    ram_folder.RamFolder(rig.root / "b" / "slots").open()
    assert not list((rig.root / "b").iterdir())
    shutil.rmtree(rig.root / "a")
    ram_folder.free_orphans()
    assert rig.copies() == (1, 0)  # its process still has it
    del folder, switch
    ram_folder.free_orphans()
    assert not list(rig.ram.iterdir())


@pytest.mark.extended
@pytest.mark.parametrize("bands", [1, 4])
@pytest.mark.parametrize("rebuild", ["each_step", "on_demand"])
async def test_a_cumulative_patch_is_made_from_the_steps_for_a_host_that_can_use_it(rig, rebuild, bands):
    async with rig.running(bands=bands) as head:
        async with member_of(head, rig.root, rebuild=rebuild) as member:
            await rig.step()
            first = await member.committed(STREAM, 1)
            await until(lambda: head.driver.swarm.gossip.nodes[member.driver.node].all_heads)
        for _ in range(16):
            await rig.step()
        if rebuild == "on_demand":
            assert await head.node._anchors[STREAM]._look()
            assert not rig.patches(Route.SKIP)
            return
        await until(lambda: rig.patches(Route.SKIP))
        (skip,) = rig.patches(Route.SKIP)
        assert (skip.source, skip.version, rig.copies()) == (first.manifest, 17, (1, 0))
        assert size_of(skip) < sum(map(size_of, rig.patches(Route.STEP)))
        async with member.again() as back:
            assert read_tree((await back.committed(STREAM, 17)).path) == read_tree(rig.last)


class Disk:
    """A slot that is the only copy, and a chain. `steps` lists what is done to them, and `failing` maps to errors."""

    def __init__(self, root):
        self.steps, self.failing, self.free_bytes = [], {}, 10 * SIZE_BYTES
        self.recipe, self.bad_blocks = SimpleNamespace(chain=[], start=b""), []
        self.slot = Mock(order=(1, 5), withdrawn=False, layout=SimpleNamespace(size=SIZE_BYTES))
        self.slots = slots = Mock(is_only_copy=True, directory=root / "slots")
        slots.folder.is_in_ram, slots.leases.count = False, lambda: 0
        slots.secure, slots.relocate = lambda: self._do("sync slot"), self._relocate
        slots.verifier.verify_slot = lambda *_, **__: self._do("verify") or self.bad_blocks
        replica = Mock(slots=slots, current=lambda: self.slot, exclusive=contextlib.nullcontext)
        replica.pending.base, replica.reader.metadata = lambda: self.slot, AsyncMock(return_value=(None, b""))
        context = Mock(threads=1)
        context.store.sync, context.store.total_bytes = lambda _: self._do("sync chunks"), 1
        context.driver.persist = AsyncMock(side_effect=lambda: self._do("sync records"))
        self.view = view = context.driver.view
        view.uncounted, view.stored_recipe = lambda _: False, lambda *_: self.recipe
        view.records.routes = view.complete = lambda _: []
        bases = Mock(check=AsyncMock(return_value=({}, {})), sync=lambda _: self._do("sync base"))
        upkeep = SimpleNamespace(free=self._free, margin_bytes=0, ram_bytes=lambda: 0)
        self.placement = BaselinePlacement(context, replica, bases, upkeep)
        self.placement._is_on_disk = True

    def _do(self, step):
        if step in self.failing:
            raise self.failing.pop(step)
        self.steps.append(step)

    def _relocate(self):
        self._do("move")
        self.slots.folder.is_in_ram ^= True

    async def _free(self, _, safe):
        if safe:
            self._do("delete chain")
            self.recipe = None
        return self.free_bytes


@pytest.fixture
def disk(tmp_path):
    return Disk(tmp_path)


@pytest.mark.parametrize("start", [b"", b"base"])
async def test_a_chain_is_relied_on_only_after_all_of_it_is_synced(disk, start):
    disk.recipe.start = start
    assert await disk.placement.protect() is disk.recipe
    assert (disk.steps, disk.slots.is_only_copy) == (
        ["sync chunks", "sync records"] + ["sync base"] * bool(start),
        False,
    )


@pytest.mark.parametrize("cause", ["no chain", "a base", "sync chunks", "sync records"])
async def test_without_a_synced_chain_the_slot_leaves_ram_and_is_synced(disk, cause):
    disk.slots.folder.is_in_ram, disk.failing[cause] = True, StorageError("lost")
    if cause == "no chain":
        disk.recipe = None
    assert await disk.placement.protect(is_base=cause == "a base") is None
    assert (disk.steps[-2:], disk.slots.is_only_copy) == (["move", "sync slot"], True)


async def test_an_only_copy_that_cannot_leave_ram_stops_the_publish(disk):
    disk.slots.folder.is_in_ram, disk.slots.relocate, disk.recipe = True, lambda: None, None
    with pytest.raises(SlotsBusyError, match="cannot leave RAM"):
        await disk.placement.settle(SIZE_BYTES, is_base=False)


@pytest.mark.parametrize("chain", ["from nothing", "from a base", None])
async def test_the_slot_moves_to_ram_only_if_a_snapshot_can_restore_it(disk, chain):
    disk.recipe = chain and SimpleNamespace(chain=[], start=b"base" * (chain == "from a base"))
    disk.placement._why_not_ram = AsyncMock(return_value="")
    await disk.placement.settle(SIZE_BYTES, is_base=False)
    assert disk.slots.folder.is_in_ram == (chain == "from nothing")


async def test_a_chain_is_deleted_for_room_only_after_the_slot_is_synced_and_verified(disk):
    disk.free_bytes, disk.slots.folder.is_in_ram = 0, True
    await disk.placement.relieve(SIZE_BYTES)
    assert not disk.steps
    disk.slots.folder.is_in_ram, disk.bad_blocks = False, [3]
    with pytest.raises(SlotDamagedError):
        await disk.placement.relieve(SIZE_BYTES)
    assert (disk.steps, disk.slots.auditor.suspect.call_count) == (["sync slot", "verify"], 1)
    disk.steps, disk.bad_blocks = [], []
    await disk.placement.relieve(SIZE_BYTES)
    assert (disk.steps, disk.placement.gave_up_chain) == (["sync slot", "verify", "delete chain", "sync slot"], True)


@pytest.mark.parametrize(("elsewhere", "free_bytes"), [((1, 4), 2 * SIZE_BYTES), ((1, 5), SIZE_BYTES)])
async def test_the_chain_of_a_slot_in_ram_stays_unless_a_peer_has_the_version_and_it_fits(disk, elsewhere, free_bytes):
    disk.slots.folder.is_in_ram, disk.failing["move"], disk.free_bytes = True, NoSpaceError("full"), free_bytes
    disk.view.synced_elsewhere.return_value = elsewhere
    with pytest.raises(NoSpaceError, match="the baseline, which is in RAM"):
        await disk.placement._give_up_chain(disk.slot, 0)
    assert not disk.steps


async def test_no_chain_is_given_up_for_the_snapshot_of_a_replaced_version(disk):
    disk.free_bytes, disk.recipe.chain = 0, []
    disk.slots.mark.is_above.return_value = True
    with pytest.raises(SlotsBusyError, match="was replaced meanwhile"):
        await disk.placement.clear_for(disk.slot, SIZE_BYTES)
    assert not disk.steps


@pytest.mark.parametrize(("spare_bytes", "limit"), [(-1, None), (0, 0), (7, 7)])
async def test_a_step_must_leave_the_disk_room_for_a_slot_in_ram(disk, spare_bytes, limit):
    disk.free_bytes = SIZE_BYTES + spare_bytes
    assert await disk.placement.patch_limit() is None
    disk.slots.folder.is_in_ram = True
    assert await disk.placement.patch_limit() == limit


async def test_a_snapshot_replaces_a_slot_on_disk_only_if_it_fits_and_nobody_reads_the_slot(disk):
    for disk.free_bytes in SIZE_BYTES - 1, 2 * SIZE_BYTES, 2 * SIZE_BYTES - 1, SIZE_BYTES:
        assert await disk.placement.takes_snapshot(SIZE_BYTES) == (disk.free_bytes // SIZE_BYTES == 1)
    disk.slots.leases.count = lambda: 1
    assert not await disk.placement.takes_snapshot(SIZE_BYTES)
