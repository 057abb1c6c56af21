"""Whichever stage between the signed chunk and the engine is damaged, a finding takes the label back.

The daemons and the plugin's workers are real.
"""

import asyncio
import contextlib
import os
from unittest.mock import Mock

import pytest
from daemon.single import EACH_STEP

torch = pytest.importorskip("torch")

# ruff: noqa: E402
from types import SimpleNamespace

from daemon.gateway.damaged_host import IN_STEP_2, STREAM, UNTOUCHED, fleet_of, weights
from support.timing import PATIENCE_S, until

from patchswarm import AsyncClient, Client, LoadInFullError, LocalError, UnknownVersionError
from patchswarm.daemon.gateway.update.doubt_tracker import DoubtTracker
from patchswarm.daemon.gateway.update.group_lease import Group
from patchswarm.daemon.gateway.update.loader import Loader
from patchswarm.daemon.gateway.version_policy import Applied
from patchswarm.daemon.ipc.schemas import Doubt, StreamState
from patchswarm.daemon.node.deltas.delta_cache import _Absolute
from patchswarm.daemon.node.replica import bootstrap
from patchswarm.daemon.node.replica.building.builder import VersionBuilder
from patchswarm.daemon.trainer.slime.exporter import Exporter, Options
from patchswarm.storage.catalog.database import Catalog
from patchswarm.storage.errors import NoSpaceError
from patchswarm.storage.patch.encoder import PatchEncoder
from patchswarm.storage.slots.manager import StreamSlots


async def follow_by_deltas(fleet):
    await fleet.commit(1)
    await fleet.start()
    await fleet.gateway.at(1)
    assert await fleet.step(2) == "delta"
    await until(lambda: fleet.replica.deltas._stage_until_s)


@contextlib.contextmanager
def losing_chunks():
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(PatchEncoder, "_keep", lambda *_: None)
        yield


@contextlib.asynccontextmanager
async def commits_held(monkeypatch):
    go, loop, rebuild = asyncio.Event(), asyncio.get_running_loop(), VersionBuilder.rebuild

    def held(*given):
        asyncio.run_coroutine_threadsafe(go.wait(), loop).result()
        return rebuild(*given)

    monkeypatch.setattr(VersionBuilder, "rebuild", held)
    try:
        yield
    finally:
        go.set()


# a slot that was damaged before the engine loaded it


@pytest.mark.extended
@pytest.mark.parametrize("storage", [{"slots": 1}, {"slots": 2}, {"verify": "on_read"}], ids=str)
async def test_a_repair_reloads_the_engine_once_and_deltas_go_on(vllm, storage):
    async with fleet_of(vllm, **EACH_STEP | storage) as fleet:
        await fleet.load_damaged()
        fleet.vllm.calls.clear()
        assert sum(slot.bad for slot in await fleet.verify()) == 1
        await fleet.repaired(1)
        paths = [path for path, _ in fleet.vllm.calls]
        assert paths.index("/reset_prefix_cache") < paths.index("/pause")  # its prefixes have the same version
        assert [await fleet.step(version) for version in (2, 3)] == ["delta", "delta"]
        assert len(fleet.gateway.status.moves) == 4


@pytest.mark.extended
@pytest.mark.parametrize("on_head", [False, True])
@pytest.mark.parametrize("slots", [1, 2])
async def test_a_later_step_that_finds_the_damage_reloads_the_engine(vllm, slots, on_head, monkeypatch):
    """With two slots, the damaged one has become the standby of another version by then."""
    only_slot = asyncio.Lock() if on_head and slots == 1 else contextlib.nullcontext()

    @contextlib.asynccontextmanager
    async def holding(*given, real=Group.holding):
        """A head refuses to publish while its only slot is leased, as for the reload after that publish's finding."""
        async with only_slot, real(*given) as lease:
            yield lease

    monkeypatch.setattr(Group, "holding", holding)
    async with fleet_of(vllm, on_head=on_head, **EACH_STEP | {"slots": slots}) as fleet:
        await fleet.load_damaged()
        for version in (2, 3):
            async with only_slot:
                await fleet.commit(version)
            await fleet.gateway.at(version)
        await fleet.repaired(3)
        assert await fleet.step(4) == "delta"


@pytest.mark.extended
async def test_damage_that_staging_meets_is_not_covered_up_by_a_step_in_the_standby_slot(vllm):
    async with fleet_of(vllm, **EACH_STEP) as fleet:
        await fleet.commit(1)
        for element in (UNTOUCHED, IN_STEP_2):
            fleet.damage(element)
        await fleet.start()
        await fleet.gateway.at(1)
        async with AsyncClient(fleet.socket) as client:
            await client.next_delta(STREAM, 1, 0.0)
        await fleet.commit(2)
        await fleet.repaired(2)


@pytest.mark.extended
async def test_damage_that_a_rollback_repairs_reloads_the_engine_when_the_patch_proves_good(vllm):
    async with fleet_of(vllm, **EACH_STEP) as fleet:
        await fleet.commit(1)
        fleet.damage()
        await fleet.start()
        await fleet.gateway.at(1)
        await fleet.stack.aclose()  # no delta is staged, so the failed build casts no doubt on one
        for version in (2, 3):
            await fleet.commit(version)
        assert any(doubt.covers(1, 1) for doubt in fleet.doubts)


@pytest.mark.extended
async def test_damage_that_a_peers_request_meets_reloads_the_engine(vllm):
    async with fleet_of(vllm) as fleet:
        await fleet.load_damaged()
        assert await fleet.read_block() is None
        await fleet.repaired(1)


@pytest.mark.extended
async def test_a_finding_outlasts_the_daemon_and_a_new_gateway_does_not_adopt_the_engine(vllm):
    async with fleet_of(vllm) as fleet:
        await fleet.load_damaged()
        await fleet.stack.aclose()
        await fleet.verify()
        async with fleet.restarted():
            await fleet.start()
            await fleet.repaired(1)


@pytest.mark.extended
async def test_a_finding_between_staging_and_the_pause_turns_the_delta_into_a_reload(vllm, monkeypatch):
    apply_delta = Loader.apply_delta

    async def late(loader, *given):
        fleet.replica.slots.exposure.doubt_all(fleet.replica.slots._directories.newest(), "found meanwhile")
        await fleet.gateway.until(lambda status: status.applied is None)
        await apply_delta(loader, *given)

    async with fleet_of(vllm, **EACH_STEP) as fleet:
        await fleet.start()
        await fleet.step(1)
        monkeypatch.setattr(Loader, "apply_delta", late)
        assert await fleet.step(2) == "full"
        assert [move.loads for move in fleet.gateway.status.moves] == [1, 2]


async def test_a_program_gets_no_delta_for_weights_that_it_loaded_before_a_finding(vllm):
    async with fleet_of(vllm) as fleet, AsyncClient(fleet.socket) as client:
        await fleet.commit(1)
        fleet.damage()
        async with client.lease(STREAM):
            pass
        await fleet.verify()
        assert not await client.delta(STREAM, 1)  # or a program that polls would reload without end
        await fleet.commit(2)
        for ask in (client.delta(STREAM, 1), client.next_delta(STREAM, 1), client.delta(STREAM, 1, after_doubts=["x"])):
            with pytest.raises(LoadInFullError, match="version 1 from this host may be wrong"):
                await ask
        doubts = (await client.status(STREAM)).doubts
        for known in (doubts, [doubts[0].id], doubts[0].id):
            assert list(await client.delta(STREAM, 1, wait_s=PATIENCE_S, after_doubts=known)) == ["experts"]
        await fleet.commit(3)
        assert list(await client.delta(STREAM, 2)) == ["experts"]


@pytest.mark.extended
async def test_the_export_after_a_finding_is_a_full_checkpoint(vllm):
    def export():
        with Exporter(Client(fleet.socket), STREAM, fleet.root / "out", Options()) as exporter:
            return exporter.step(PATIENCE_S).full

    async with fleet_of(vllm, **EACH_STEP | {"slots": 4}) as fleet:
        await fleet.commit(1)
        fleet.damage()
        assert await asyncio.to_thread(export)
        await fleet.verify()
        async with AsyncClient(fleet.socket) as client:
            for version, full in [(2, True), (3, False)]:
                async with client.lease(STREAM):  # it keeps the slot that a delta needs
                    await fleet.publish(version)
                    await fleet.member.committed(STREAM, version)
                    assert await asyncio.to_thread(export) is full


@pytest.mark.extended
@pytest.mark.parametrize("failed_hashes", [0, 1])
async def test_a_slot_that_fails_the_delta_check_is_repaired_and_not_reloaded(vllm, monkeypatch, failed_hashes):
    errors, repair = [LocalError("the daemon is restarting")] * failed_hashes, Group.repair

    async def failing(*given):
        if errors:
            raise errors.pop()
        await repair(*given)

    monkeypatch.setattr(Group, "repair", failing)
    async with fleet_of(vllm, **EACH_STEP) as fleet:
        await fleet.start()
        await fleet.step(1)
        await fleet.stack.aclose()
        await fleet.commit(2)
        fleet.damage()
        await fleet.start(delta_check=True)
        await fleet.gateway.at(2)
        assert fleet.holds(2)
        assert (len(fleet.doubts), errors) == (1, [])


@pytest.mark.parametrize("restart", [False, True])
async def test_a_slot_that_changed_under_a_lease_that_expired_casts_a_doubt(vllm, restart):
    async with fleet_of(vllm, **EACH_STEP) as fleet:
        await fleet.commit(1)
        await fleet.member.stop()
        with contextlib.closing(Catalog(fleet.member.home.catalog)) as catalog:
            slots = StreamSlots(fleet.replica.slots.directory, STREAM, catalog)
            slots.open()
            os.utime(slots.leases.take(None, 1, now=0).path / "model.safetensors", (1, 1))
            if restart:
                slots = StreamSlots(slots.directory, STREAM, catalog)
                slots.open()
            slots.auditor.audit()
            slots.leases.expire(now=2)
            slots.inventory.drop(next(slot for slot in slots.slots() if not slot.twin))
            assert slots.doubts.covering((1, 1))


# a patch that does not give the signed version


@pytest.mark.extended
@pytest.mark.parametrize("slots", [1, 2])
async def test_a_delta_whose_commit_fails_is_taken_back_and_never_offered_again(vllm, slots, monkeypatch):
    async with fleet_of(vllm, **EACH_STEP | {"slots": slots}) as fleet, AsyncClient(fleet.socket) as client:
        await follow_by_deltas(fleet)
        with monkeypatch.context() as patch:
            patch.setattr(bootstrap.Bootstrap, "_can_join", lambda _: False)
            async with commits_held(patch):
                with losing_chunks():
                    await fleet.publish(3)
                await fleet.gateway.at(3)
                assert not fleet.holds(3)
            # It need not be idle: it may be asking again for version 3, which this host cannot build yet.
            await fleet.gateway.until(lambda now: now.applied and now.applied.version == 2 and fleet.holds(2))
            with pytest.raises(UnknownVersionError, match="no stored patches lead to it"):
                await client.delta(STREAM, 2, 3, after_doubts=[doubt.id for doubt in fleet.doubts])
        await fleet.repaired(3)
        await fleet.step(4)


@pytest.mark.extended
@pytest.mark.parametrize("found_by", ["verify", "a peer"])
async def test_a_bad_patch_that_was_committed_unhashed_is_taken_back_with_its_successors(vllm, found_by):
    async with fleet_of(vllm, verify="on_read", **EACH_STEP) as fleet:
        await follow_by_deltas(fleet)
        with losing_chunks():
            await fleet.commit(3)
        await fleet.gateway.at(3)
        await fleet.commit(4)
        await fleet.gateway.at(4)
        assert not fleet.holds(4)
        for directory in fleet.replica.slots._directories.all:
            directory.exposed = False  # as after the periodic hash
        await (fleet.verify() if found_by == "verify" else fleet.read_block())
        await fleet.repaired(4)


@pytest.mark.extended
@pytest.mark.parametrize("restart", [False, True])
async def test_a_delta_whose_patch_no_build_has_checked_is_taken_back(vllm, monkeypatch, restart):
    async with fleet_of(vllm, **EACH_STEP) as fleet:
        await follow_by_deltas(fleet)
        monkeypatch.setattr(VersionBuilder, "rebuild", Mock(side_effect=NoSpaceError("the disk is full")))
        async with commits_held(monkeypatch):
            with losing_chunks():
                await fleet.publish(3)
            await fleet.gateway.at(3)
        async with fleet.restarted() if restart else contextlib.nullcontext():
            fleet.member.driver.mark_bad(STREAM, next(iter(fleet.replica.deltas._handed_out)))
            await fleet.repaired(3)


@pytest.mark.extended
async def test_a_damaged_delta_is_found_in_the_engine_and_made_anew(vllm, monkeypatch):
    make = _Absolute._make

    async def damaged(*given):
        file = await make(*given)
        with open(f"/proc/self/fd/{file.fileno()}", "r+b") as writable:  # noqa: ASYNC230, PTH123
            os.pwrite(writable.fileno(), b"\1", os.fstat(file.fileno()).st_size - 1)
        return file

    async with fleet_of(vllm, **EACH_STEP) as fleet, AsyncClient(fleet.socket) as client:
        await follow_by_deltas(fleet)
        with monkeypatch.context() as patch:
            patch.setattr(_Absolute, "_make", damaged)
            async with commits_held(monkeypatch):
                await fleet.publish(3)
                await fleet.gateway.at(3)
        assert not fleet.holds(3)
        await fleet.gateway.ask("/patchswarm/verify", method="POST")
        await fleet.repaired(3)
        changed = (await client.delta(STREAM, 2, 3))["experts"]
        assert changed.values.tolist() == weights(3)["experts"].view(torch.uint16).view(-1)[3:4].tolist()


# what costs no reload


@pytest.mark.extended
async def test_damage_in_a_slot_that_was_hashed_after_its_last_reader_costs_no_reload(vllm, monkeypatch):
    async with fleet_of(vllm, **EACH_STEP) as fleet:
        await follow_by_deltas(fleet)
        for version in (3, 4):
            async with commits_held(monkeypatch):  # so that the gateway takes no lease
                await fleet.publish(version)
                await fleet.gateway.at(version)
            await fleet.settled(version)
        fleet.damage()
        fleet.damage(UNTOUCHED + 1, twin=True)
        assert sum(slot.bad for slot in await fleet.verify()) == 2
        assert fleet.doubts == []
        await fleet.step(5)
        assert [move.method for move in fleet.gateway.status.moves] == ["full"] + ["delta"] * 4


@pytest.mark.extended
@pytest.mark.parametrize("slots", [1, 2])
async def test_a_bad_patch_leaves_an_engine_alone_that_did_not_take_its_delta(vllm, slots):
    async with fleet_of(vllm, **EACH_STEP | {"slots": slots}) as fleet:
        await fleet.start(update="full")
        for version in (1, 2):
            await fleet.step(version)
        with losing_chunks():
            await fleet.step(3)
        assert [(doubt.first[1], doubt.last[1]) for doubt in fleet.doubts] == [(3, 3)]
        assert [move.version for move in fleet.gateway.status.moves] == [1, 2, 3]


@pytest.mark.parametrize("while_read", [False, True])
async def test_a_touched_slot_that_is_replaced_casts_a_doubt_only_if_it_was_being_read(vllm, while_read):
    async with fleet_of(vllm, **EACH_STEP) as fleet, AsyncClient(fleet.socket) as client:
        await fleet.commit(1)
        async with fleet.member.node.upkeeps[STREAM]._lock:  # as if hashing took longer than a step
            lease = await client.lease(STREAM).__aenter__()
            await fleet.publish(2)
            await fleet.member.committed(STREAM, 2)
            async with fleet.replica.building_lock:
                if while_read:
                    os.utime(lease.path / "model.safetensors", (1, 1))
                await lease.__aexit__(None, None, None)
                os.utime(lease.path / "model.safetensors", (2, 2))
            await fleet.commit(3)
        assert len(fleet.doubts) == while_read


def test_a_doubt_from_any_host_counts_against_its_versions_until_a_load_or_the_sums_clear_it():
    tracker, weights = DoubtTracker(), Applied(1, 3, "")
    early, late = (Doubt(id=name, first=(1, 2), last=(1, 3), at=0, reason="") for name in ("early", "late"))
    tracker.heard("one", [early])
    assert [tracker.against(Applied(1, each, "")) for each in range(1, 5)] == [None, early, early, None]
    before_the_load = tracker.known()
    tracker.heard("two", [late])
    assert [tracker.clear(before_the_load), tracker.clear(before_the_load)] == [True, False]
    assert (tracker.all_against(weights), tracker.cleared(weights)) == ([late], ("early",))
    tracker.vouch([late])
    assert (tracker.all_against(weights), tracker.cleared(weights)) == ([], ("early", "late"))
    assert tracker.cleared(Applied(1, 4, "")) == ()


def test_the_sums_clear_no_doubt_that_arrived_during_their_pass_or_covers_only_a_later_version():
    tracker, weights = DoubtTracker(), Applied(1, 3, "")
    checked, meanwhile = (Doubt(id=name, first=(1, 3), last=(1, 3), at=0, reason="") for name in ("one", "two"))
    later = Doubt(id="later", first=(1, 4), last=(1, 4), at=0, reason="")
    tracker.heard("host", [checked, meanwhile, later])
    tracker.vouch([checked])
    assert (tracker.all_against(weights), tracker.all_against(Applied(1, 4, ""))) == ([meanwhile], [later])


@pytest.mark.parametrize(("current", "doubted"), [(2, [1, 2, 3, 4, 5]), (None, [1, 2, 3, 4, 5]), (3, [])])
def test_an_older_daemon_that_goes_back_casts_doubt_on_every_version_up_to_its_head(current, doubted):
    tracker, head = DoubtTracker(), SimpleNamespace(epoch=1, version=5)

    def observe(version, state=None):
        own = version and SimpleNamespace(epoch=1, version=version)
        tracker.observe(SimpleNamespace(current=own, head=head, doubts=None, state=state))
        return [each for each in range(1, 7) if tracker.against(Applied(1, each, ""))]

    assert observe(3) == observe(None, StreamState.REBUILDING) == []
    assert observe(current) == doubted
