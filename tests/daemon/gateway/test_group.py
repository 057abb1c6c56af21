"""An engine over two hosts: both hold the version at one path before it is paused, or nothing moves."""

import asyncio
import re

import msgspec
import pytest
from daemon.gateway.simulated import simulated
from support.timing import MS, takes

from daemon.gateway import host
from patchswarm.daemon.gateway.core import events
from patchswarm.daemon.gateway.update import group_lease
from patchswarm.daemon.ipc.errors import ForbiddenError, VersionNotReadyError

TOKEN = "the-secret-of-the-group"


@pytest.fixture
async def second(tmp_path):
    """The other host's daemon, with slots at the same path, as every host has."""
    folder = tmp_path / "second"
    folder.mkdir()
    async with host.daemon(folder, tmp_path / "slots") as (service, socket):
        yield service, socket


@pytest.fixture
async def member(second):
    async with host.gateway(second[1], engine="none", stream="", token=TOKEN) as running:
        yield running


@pytest.fixture
async def leader(open_gateway, member, sglang):
    return await open_gateway(sglang, group=(member.url.removeprefix("http://"),), token=TOKEN)


@pytest.fixture
def hashed(leader, node, second):
    """For each verification of a host's slots, whether it repairs, and how many updates preceded it."""

    async def verify(_stream, *, repair):
        hashed.append((repair, len(leader.status.moves)))
        return []

    hashed = []
    node.verify = second[0].verify = verify
    return hashed


async def both(node, second, version, **options):
    await node.commit(version, **options)
    await second[0].commit(version, **options)


async def test_the_engine_is_paused_only_when_every_host_holds_the_version(leader, member, node, second, sglang):
    await both(node, second, 1)
    await leader.at(1)
    calls = len(sglang.calls)
    await node.commit(2)
    await node.until(lambda: node.log[-1] == "leased qwen 2")
    assert len(sglang.calls) == calls
    assert leader.status.applied.version == 1
    assert (await leader.generate()).json()["meta_info"]["weight_version_end"] == 1
    await second[0].commit(2)
    await leader.at(2)


async def test_both_hosts_hold_it_for_as_long_as_the_load_takes(leader, member, node, second, sglang):
    sglang.faults["/update_weights_from_disk"] = ["hang"]
    await both(node, second, 1)
    await leader.until(lambda s: s.state == "loading")
    assert node.open_leases == second[0].open_leases == 1
    assert member.status.holds == 1


async def test_the_hosts_rebuild_at_the_same_time_and_a_slow_one_gets_the_time(leader, node, second, monkeypatch):
    monkeypatch.setattr(group_lease, "HOLD_WAIT_S", 10 * MS)
    node.rebuilt, second[0].rebuilt = asyncio.Event(), asyncio.Event()
    await both(node, second, 1)
    for each in (node, second[0]):
        await each.until(lambda each=each: each.log == ["rebuilding qwen 1"])
    node.rebuilt.set()
    asked, status = [], second[0].status
    second[0].status = lambda stream: asked.append(stream) or status(stream)
    await leader.until(lambda _: len(asked) > 10)
    assert (leader.status.awaits_files, leader.status.last_error) == (True, None)
    second[0].rebuilt.set()
    await leader.at(1)
    assert second[0].log.count("rebuilding qwen 1") == 1


async def test_afterwards_nobody_holds_it(leader, member, node, second):
    await both(node, second, 1)
    await leader.at(1)
    assert node.open_leases == second[0].open_leases == member.status.holds == 0


@simulated
async def test_a_host_that_cannot_be_asked_keeps_the_group_where_it_is(open_gateway, node, second, sglang):
    async with host.gateway(second[1], engine="none", stream="", token=TOKEN) as member:
        leader = await open_gateway(sglang, group=(member.url.removeprefix("http://"),), token=TOKEN)
        await both(node, second, 1)
        await leader.at(1)
    await both(node, second, 2)
    status = await leader.until(lambda s: s.last_error is not None)
    assert re.search(r"group.*unreachable", status.last_error)
    assert status.applied.version == 1
    assert sglang.count("/pause_generation") == 1
    assert node.open_leases == 0
    assert (await leader.generate()).json()["output_ids"][0] == 1


@simulated
async def test_a_host_with_another_version_under_that_number_is_refused(leader, node, second, sglang):
    await node.commit(1)
    await second[0].commit(1, epoch=1)
    info = second[0].books["qwen"].held[1, 1]
    second[0].books["qwen"].held[1, 1] = msgspec.structs.replace(info, manifest="another")
    status = await leader.until(lambda s: s.last_error is not None)
    assert "another" in status.last_error
    assert not sglang.count("/pause_generation")
    assert second[0].open_leases == 0


@simulated
async def test_hosts_with_the_version_at_different_paths_are_told_so(open_gateway, node, tmp_path, sglang):
    elsewhere = tmp_path / "elsewhere"
    elsewhere.mkdir()
    async with (
        host.daemon(elsewhere) as (other, socket),
        host.gateway(socket, engine="none", stream="", token=TOKEN) as member,
    ):
        leader = await open_gateway(sglang, group=(member.url.removeprefix("http://"),), token=TOKEN)
        await both(node, (other,), 1)
        status = await leader.until(lambda s: s.last_error is not None)
        assert "same storage.slot_dir" in status.last_error
        assert other.open_leases == 0


@simulated
async def test_a_hold_lost_during_the_load_means_that_the_weights_are_unknown(leader, member, node, second, sglang):
    loading, go_on = asyncio.Event(), asyncio.Event()
    load = sglang.update_weights_from_disk

    async def slow(request):
        loading.set()
        await go_on.wait()
        return await load(request)

    await sglang.stop()
    sglang.update_weights_from_disk = slow
    await sglang.start()
    await both(node, second, 1)
    await loading.wait()
    second[0].end_leases()
    go_on.set()
    status = await leader.until(lambda s: s.last_error is not None)
    assert "hold was lost" in status.last_error
    assert status.applied is None


@simulated
async def test_a_member_moves_on_and_the_leader_follows(leader, node, second, sglang):
    await both(node, second, 1)
    await leader.at(1)
    await second[0].commit(3, keep=False)
    await node.commit(2)
    await leader.until(lambda s: s.last_error is not None)
    await node.commit(3)
    await leader.at(3)


async def test_who_does_not_know_the_secret_holds_nothing(member, second):
    await second[0].commit(1)
    ask = {"stream": "qwen", "epoch": 1, "version": 1, "manifest": "x"}
    for headers in ({}, {"Authorization": "Bearer wrong"}, {"Authorization": "Bearer \xfc"}):
        answer = await member.ask("/patchswarm/holds", ask, headers=headers)
        assert answer.status == 401
    assert not second[0].leases


@pytest.mark.parametrize("body", [b"", b"{", b"[]", b'{"stream":"qwen"}', b'{"stream":"qwen","epoch":1,"version":-1}'])
async def test_a_malformed_hold_is_refused(member, body):
    answer = await member.ask("/patchswarm/holds", data=body, headers={"Authorization": f"Bearer {TOKEN}"})
    assert answer.status == 400


@simulated
async def test_a_hold_that_is_not_renewed_ends_by_itself(member, second):
    await second[0].commit(1)
    manifest = second[0].books["qwen"].held[1, 1].manifest
    ask = {"stream": "qwen", "epoch": 1, "version": 1, "manifest": manifest, "ttl_s": 10}
    headers = {"Authorization": f"Bearer {TOKEN}"}
    held = (await member.ask("/patchswarm/holds", ask, headers=headers)).json()
    assert held["path"].endswith("v1")
    with takes(10):
        await second[0].until(lambda: second[0].log[-1] == "released qwen 1")
    for method in ("PUT", "DELETE"):
        path = f"/patchswarm/holds/{held['hold']}"
        assert (await member.ask(path, {}, method=method, headers=headers)).status == 404


@simulated
async def test_a_renewed_hold_lasts(member, second):
    await second[0].commit(1)
    manifest = second[0].books["qwen"].held[1, 1].manifest
    ask = {"stream": "qwen", "epoch": 1, "version": 1, "manifest": manifest, "ttl_s": 10}
    headers = {"Authorization": f"Bearer {TOKEN}"}
    path = "/patchswarm/holds/" + (await member.ask("/patchswarm/holds", ask, headers=headers)).json()["hold"]
    await asyncio.sleep(9)
    assert (await member.ask(path, {"ttl_s": 60}, method="PUT", headers=headers)).status == 200
    await asyncio.sleep(59)
    assert member.status.holds == 1
    assert (await member.ask(path, method="DELETE", headers=headers)).status == 200
    assert second[0].log[-1] == "released qwen 1"


async def test_the_hold_of_a_killed_leader_expires_at_once_and_a_stopping_member_waits_for_it(
    member, second, monkeypatch
):
    monkeypatch.setattr("patchswarm.daemon.gateway.update.group_lease.DETACHED_S", 10 * MS)
    await second[0].commit(1)
    ask = {"stream": "qwen", "epoch": 1, "version": 1, "manifest": second[0].books["qwen"].held[1, 1].manifest}
    headers = {"Authorization": f"Bearer {TOKEN}"}
    held = (await member.ask("/patchswarm/holds", ask, headers=headers)).json()
    attached = asyncio.create_task(member.ask(f"/patchswarm/holds/{held['hold']}/attach", {}, headers=headers))
    stopping = asyncio.create_task(member.stop())
    await member.until(lambda status: second[0].attachments and not status.ready)
    assert (await member.ask("/patchswarm/holds", ask, headers=headers)).status == 503
    assert not stopping.done()
    attached.cancel()
    await second[0].until(lambda: second[0].log[-1] == "expired qwen 1")
    await stopping


async def test_an_update_that_waited_for_a_failing_verification_has_the_slots_hashed_first(
    leader, node, second, hashed
):
    await both(node, second, 1)
    await leader.at(1)
    async with leader.updater.context.model_lock:  # as a pass holds it
        await both(node, second, 2)
        await second[0].until(lambda: "leased qwen 2" in second[0].log)
        leader.updater.gate.dispatch(events.compared("files", "a tensor differs"))
    await leader.at(2)
    assert hashed == [(True, 1)] * 2


@pytest.mark.extended
@simulated
async def test_files_are_believed_over_the_sums_unhashed_only_if_a_host_may_not_hash_them(leader, node, second):
    async def refuse(_stream, *, repair):
        raise failure("no")

    failure = VersionNotReadyError
    node.verify, second[0].verify = lambda *_, **__: asyncio.sleep(0, []), refuse
    await both(node, second, 1)
    await leader.at(1)
    for _ in range(2):
        leader.updater.gate.dispatch(events.compared("pass", "a tensor differs"))
    assert (await leader.until(lambda s: "cannot check its slots" in str(s.last_error))).applied is None
    failure = ForbiddenError
    await leader.at(1)


async def test_a_doubt_on_another_host_of_the_engine_reloads_it_once(leader, node, second):
    await both(node, second, 1)
    await leader.at(1)
    second[0].cast_doubt(1)
    await leader.until(lambda status: len(status.moves) == 2)
    await both(node, second, 2)
    assert [move.version for move in (await leader.at(2)).moves] == [1, 1, 2]


@pytest.mark.extended
async def test_after_a_mismatch_every_host_hashes_its_slots_before_the_reload(leader, node, second, hashed):
    await both(node, second, 1)
    await leader.at(1)
    leader.updater.gate.dispatch(events.compared("files", "a tensor differs"))
    await leader.until(lambda status: len(status.moves) == 2)
    assert hashed == [(True, 1)] * 2
