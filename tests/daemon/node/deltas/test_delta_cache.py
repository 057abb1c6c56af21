"""Deltas from real daemons: between slots, along transitions that have no slot, and what ends one."""

import asyncio
import os

import pytest
from daemon.node.deltas.deltas import STREAM, leads, read
from daemon.single import EACH_STEP, Pair, each_step, head_of, member_of, short_path
from support.checkpoints import model
from support.timing import until

from patchswarm import Client
from patchswarm.daemon.ipc import errors
from patchswarm.daemon.ipc.errors import UnknownVersionError
from patchswarm.daemon.node.deltas import delta_cache
from patchswarm.protocol.errors import BaseMismatchError
from patchswarm.storage.errors import LoadInFullError, SlotDamagedError
from patchswarm.storage.patch.tensor_delta import write_delta
from patchswarm.storage.slots.writer import SlotWriter

pytestmark = each_step


def run_on(head, member, root):
    return Pair(head, member, root, model(1), fraction=0.01, side=lambda n: {"trainer_state.json": b"x" * 100 * n})


@pytest.fixture
def fleet(head, member, root):
    return run_on(head, member, root), member


async def two_held(fleet, *second):
    """Both versions stand in the member's slots, the first by a lease."""
    publishing, member = fleet
    await publishing.publish()
    await member.committed(STREAM, 1)
    await member.node.service.lease(STREAM, 1, 600)
    await publishing.publish(*second)
    await member.committed(STREAM, 2)
    return publishing, member


@pytest.mark.extended
async def test_two_versions_that_are_held_are_compared(fleet):
    publishing, member = await two_held(fleet)
    delta = await read(member, 1, None)
    assert leads(delta, *publishing.versions.values())
    assert leads(await read(member, 2, 1), *reversed(publishing.versions.values()))
    assert await read(member, 2, 2) == {}


@pytest.mark.extended
async def test_a_delta_of_a_version_that_is_cut_short_while_it_is_made_goes_to_nobody(fleet, monkeypatch):
    _, member = await two_held(fleet)
    (file, *_) = sorted(member.node.replicas[STREAM].current().path.glob("*.safetensors"))

    def cutting(*arguments):
        made = write_delta(*arguments)
        os.truncate(file, 100)
        return made

    monkeypatch.setattr(delta_cache, "write_delta", cutting)
    with pytest.raises(SlotDamagedError, match="100 bytes instead of"):
        await read(member, 2, 1)  # no log leads backwards, so the slots are read


@pytest.mark.extended
async def test_a_version_that_has_no_slot_is_reached_along_its_transitions(fleet):
    """Both slots are leased, so versions 3 and 4 are in the chunk store only."""
    publishing, member = fleet
    for number in (1, 2):
        await publishing.publish()
        await member.committed(STREAM, number)
        await member.node.service.lease(STREAM, number, 600)
    await publishing.publish()
    await publishing.publish()
    await until(lambda: len(member.driver.view.complete(STREAM)) == len(publishing.head.driver.view.complete(STREAM)))
    assert member.node.replicas[STREAM].current().version == 2
    one, two, three, four = publishing.versions.values()
    assert leads(await read(member, 2, 3), two, three)
    assert leads(await read(member, 2, 4), two, four)
    assert leads(await read(member, 1, 4), one, four)


async def test_a_version_that_is_not_held_or_not_known_is_one_clear_error(fleet, tmp_path):
    publishing, member = fleet
    await publishing.publish()
    await member.committed(STREAM, 1)
    with pytest.raises(UnknownVersionError, match=r"version 0 .*not held.*lease"):
        await read(member, 0, 1)
    with pytest.raises(UnknownVersionError, match=r"no version 9: it is not published.*highest is 1"):
        await read(member, 1, 9)
    service = member.node.service
    for ask in service.patch, service.sums, service.history.pin, lambda *wanted: service.lease(*wanted, 60):
        with pytest.raises(UnknownVersionError, match=r"no version 9: it is not published.*highest is 1"):
            await ask(STREAM, 9)
    with pytest.raises(UnknownVersionError, match=r"no version 9: it is not published"):
        await asyncio.to_thread(Client(member.config.local.socket).pull, STREAM, tmp_path / "out", 9)


@pytest.mark.extended
async def test_other_tensors_say_to_load_in_full(fleet):
    _, member = await two_held(fleet, model(1, layers=3))
    with pytest.raises(LoadInFullError, match=r"tensor 'layers\.3\.[a-z.]+'.* gone"):
        await read(member, 1, 2)


@pytest.mark.extended
async def test_it_is_made_once_for_all_who_ask_and_again_after_a_withdrawal(fleet, monkeypatch):
    publishing, member = await two_held(fleet)
    made = []

    write = delta_cache._write
    monkeypatch.setattr(delta_cache, "_write", lambda *given: made.append(given) or write(*given))
    found = await asyncio.gather(*(read(member, 1, 2) for _ in range(4)))
    assert len(made) == 1
    assert all(leads(delta, *publishing.versions.values()) for delta in found)
    async with member.node.service.open_delta(STREAM, 1, 2) as opened:
        replica = member.node.replicas[STREAM]
        slot = replica.current()
        await asyncio.to_thread(replica.versions.withdraw, slot)
        await until(opened.voided.is_set)
    await member.committed(STREAM, 2)  # rebuilt from version 1, which is held
    assert leads(await read(member, 1, 2), *publishing.versions.values())
    assert len(made) == 2


async def test_who_goes_away_ends_the_work(fleet, monkeypatch):
    publishing, member = await two_held(fleet)

    begun = asyncio.Event()
    loop = asyncio.get_running_loop()

    def endless(_self, _folder, _words, check):
        loop.call_soon_threadsafe(begun.set)
        while True:
            check()

    monkeypatch.setattr(delta_cache.LoggedDelta, "write", endless)
    reading = asyncio.create_task(read(member, 1, 2))
    await begun.wait()
    reading.cancel()
    with pytest.raises(asyncio.CancelledError):
        await reading
    monkeypatch.undo()
    assert leads(await read(member, 1, 2), *publishing.versions.values())


async def test_what_no_version_or_no_fitting_transition_leads_to_is_one_clear_error(fleet, monkeypatch):
    publishing, member = fleet
    for number in (1, 2):
        await publishing.publish()
        await member.committed(STREAM, number)
        await member.node.service.lease(STREAM, number, 600)
    await publishing.publish()
    await until(lambda: len(member.driver.view.complete(STREAM)) == len(publishing.head.driver.view.complete(STREAM)))

    def not_fitting(*_):
        raise BaseMismatchError("the old values are not the base's")
        yield

    monkeypatch.setattr(delta_cache, "compose_legs", not_fitting)
    with pytest.raises(errors.LoadInFullError, match=r"version 3 cannot be applied"):
        await read(member, 2, 3)
    monkeypatch.setattr(member.node.replicas[STREAM], "current", lambda: None)
    with pytest.raises(UnknownVersionError, match=r"no version.*served"):
        await read(member, 2, None)


@pytest.mark.extended
@pytest.mark.parametrize("slots", [1, 2])
async def test_deltas_need_no_lease_and_each_patch_is_decoded_once(slots, monkeypatch):
    decoded, read_chunk = [], SlotWriter.apply
    monkeypatch.setattr(
        SlotWriter, "apply", lambda self, data, **how: decoded.append(bytes(data)) or read_chunk(self, data, **how)
    )
    monkeypatch.delattr(delta_cache, "compare")
    monkeypatch.delattr(delta_cache, "compose_legs")
    with short_path() as root:
        async with head_of(root, **EACH_STEP | {"slots": slots}) as head, member_of(head, root) as member:
            publishing = run_on(head, member, root)
            for _ in range(4):
                await member.committed(STREAM, await publishing.publish())
            for node in (head, member):
                for start in (1, 3):
                    assert leads(await read(node, start, 4), publishing.versions[start], publishing.versions[4])
    assert len(decoded) == len(set(decoded)) > 0


@pytest.mark.extended
async def test_an_early_build_is_kept_between_the_end_of_its_patch_and_the_next_plan(head, member, root, monkeypatch):
    publishing, swarm = run_on(head, member, root), member.driver.swarm
    await member.committed(STREAM, await publishing.publish())
    first, patches = swarm.gossip.head_digest(STREAM), swarm.downloader.inventory.patches
    monkeypatch.setattr(swarm.downloader.planner, "plan", lambda stream: None)
    await publishing.publish()
    await until(lambda: any(each.source == first and each.transition for each in patches.values()))
    (step,) = (each for each in patches.values() if each.source == first)
    with monkeypatch.context() as patched:
        patched.setattr(type(step), "lacks_layout", lambda self: False)
        assert member.driver.view.coming(STREAM, first) is step
