"""A host that rebuilds on demand: real daemons, and the plugin's real workers on two ranks of the stand-in."""

import asyncio
import contextlib
import itertools
import json
from functools import partial
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

torch = pytest.importorskip("torch")

# ruff: noqa: E402
from daemon.engines.sharded_model import Model, ModelWorker
from daemon.gateway.plugin_host import supervised_gateway, weights
from daemon.gateway.reloads import WAITS, occupy
from msgspec.structs import replace
from support.timing import MS, PATIENCE_S, until

from daemon.gateway import host
from patchswarm import AsyncClient
from patchswarm.daemon.engines import proof, worker
from patchswarm.daemon.gateway.core import view
from patchswarm.daemon.gateway.core.state import GatewayState
from patchswarm.daemon.gateway.errors import GroupNotReadyError, GroupRefusedError
from patchswarm.daemon.gateway.update.group_lease import Group
from patchswarm.daemon.gateway.update.loader import Loader
from patchswarm.daemon.gateway.update.startup_files import StartupFiles
from patchswarm.daemon.ipc.errors import ConnectionLostError
from patchswarm.daemon.node.replica import catch_up, policy
from patchswarm.daemon.node.replica.building.builder import VersionBuilder
from patchswarm.daemon.node.replica.building.relative_steps import RelativeSteps
from patchswarm.daemon.node.replica.delta_limit import DeltaLimit
from patchswarm.daemon.serve.other_nodes import OtherNodes
from patchswarm.daemon.serve.weights import lease_current
from patchswarm.storage.errors import LoadInFullError


@pytest.fixture
async def fleet(idle):
    await idle.start()
    assert (await idle.serving(1)).method == "full"
    return idle


@pytest.mark.extended
async def test_twenty_relative_deltas_write_no_file_and_a_flipped_element_is_found_and_repaired(fleet):
    (before,) = fleet.slot_files()
    for version in range(2, 22):
        report = await fleet.step(version)
        assert (report.method, report.relative, report.files_reason) == ("delta", True, ""), report
        if version == 10:
            await fleet.start(verify_period_s=200 * MS)  # the new gateway adopts the engine
            await fleet.gateway.at(10)
    await fleet.gateway.until(lambda status: status.verification.version == 21)
    assert (await fleet.gateway.ask("/patchswarm/verify", {})).json()["match"]
    assert fleet.slot_files() == [before]

    fleet.vllm.workers[1].model.experts.weight[2, 11, 15] *= -1
    status = await fleet.gateway.until(lambda status: status.moves[-1].method == "full")
    assert "'experts' in the engine differs from the signed sums" in status.moves[-1].files_reason
    fleet.assert_holds(21)
    await fleet.gateway.until(lambda now: now.verification.passes > status.verification.passes)
    assert (await fleet.step(22)).relative
    assert fleet.gateway.status.verification.mismatches == 1


@pytest.mark.extended
async def test_a_wrong_element_under_a_delta_is_repaired_by_a_reload_without_hashing_the_slots(fleet, monkeypatch):
    monkeypatch.delattr(Group, "repair")
    await fleet.step(2)
    fleet.vllm.workers[0].model.embed.weight[0, 5] += 1
    await fleet.publish(3)
    status = await fleet.gateway.until(lambda status: status.moves[-1].version == 3)
    assert status.moves[-1].method == "full"
    assert "does not lead to the signed sums" in status.moves[-1].files_reason
    fleet.assert_holds(3)
    assert (await fleet.step(4)).relative


@pytest.mark.extended
async def test_sums_that_never_match_cost_two_reloads_and_then_the_files_are_used(fleet, monkeypatch):
    monkeypatch.setattr(proof, "combine", lambda _replies: proof.Verdict(mismatched=["embed"]))
    reports = [await fleet.step(version) for version in (2, 3, 4, 5)]
    # If a delta fails before its commit is heard of, the version before it is reloaded, and one more delta follows.
    methods = [method for _, method in fleet.moves()[1:]]
    assert (methods[:2], set(methods[2:])) == (["full", "full"], {"delta"})
    assert all("the signed sums or the plugin are at fault" in each.files_reason for each in reports[2:])
    assert (await fleet.gateway.ask("/patchswarm/verify", {})).json()["match"]


@pytest.mark.extended
async def test_the_delta_check_and_a_new_config_take_the_files_once_and_say_so(idle):
    await idle.start(delta_check=True)
    await idle.serving(1)
    report = await idle.step(2)
    assert (report.checked, "delta check" in report.files_reason) == (True, True), report
    reports = [await idle.step(version) for version in (3, 4, 5, 10)]  # 5 is the first to change a repacked tensor
    assert [(each.relative, each.checked) for each in reports] == [(1, 0), (1, 0), (1, 1), (1, 0)], reports
    await idle.publish(11, {"rms_norm_eps": 0.2})
    status = await idle.gateway.until(lambda status: status.last_error)
    assert ("rms_norm_eps" in status.last_error, "config.json" in status.files_reason) == (True, True)
    idle.assert_holds(10)


@pytest.mark.extended
async def test_the_delta_check_needs_no_absolute_delta_from_files_that_were_far_behind(idle, monkeypatch):
    monkeypatch.setattr(VersionBuilder, "_is_logged", lambda *_: False)
    await idle.start(delta_check=True)
    await idle.serving(1)
    await idle.miss(2, 3)
    await idle.start(delta_check=True)
    report = await idle.serving(3)
    assert (report.method, report.relative, report.checked) == ("delta", True, True), report
    assert (await idle.step(4)).files_reason == ""
    assert (await idle.gateway.ask("/patchswarm/verify", {})).json()["match"]


async def test_an_engine_catches_up_in_stages_after_a_slow_load_and_a_slow_rebuild(idle, monkeypatch):
    """Each takes so many steps that the chain is long, one delta would be too large, and retention would delete it."""
    monkeypatch.setattr(catch_up, "_MIN_BEHIND_BYTES", 0)
    monkeypatch.setattr(DeltaLimit, "_room_bytes", lambda *_: 0)
    monkeypatch.setattr(policy, "MIN_PENDING_BYTES", 0)
    monkeypatch.setattr(VersionBuilder, "_is_logged", lambda *_: False)
    node, loop = idle.member.node, asyncio.get_running_loop()
    node._chores._retention.set_limits(replace(idle.member.config.storage, retain_versions=1))
    replica, reload, rounds = node.replicas[host.STREAM], Loader.reload, iter([(2, 3, 4), (5, 6, 7)])
    rebuild = replica.builder.rebuild

    async def train():
        for version in next(rounds, ()):
            await idle.publish(version)
            assert await node.service.wait(host.STREAM, version, PATIENCE_S)

    async def slow_reload(self, load, *, reset):
        replica.rebuilds.pending_share = 1e-9
        await reload(self, load, reset=reset)
        await train()

    def slow_rebuild(*arguments):
        asyncio.run_coroutine_threadsafe(train(), loop).result(PATIENCE_S)
        return rebuild(*arguments)

    monkeypatch.setattr(Loader, "reload", slow_reload)
    monkeypatch.setattr(replica.builder, "rebuild", slow_rebuild)
    await idle.start(delta_check=True)
    await idle.serving(7)
    moves = [(each.version, each.relative, each.checked) for each in idle.gateway.status.moves]
    assert moves == [(version, version > 1, version in (2, 5)) for version in range(1, 8)]
    monkeypatch.setattr(catch_up, "time", SimpleNamespace(monotonic=itertools.count(10**9, 10**4).__next__))
    replica.schedule.wake()
    await until(lambda: node.service.status(host.STREAM).files.version == 7)


@pytest.mark.extended
@pytest.mark.parametrize(("failure", "stops"), [(GroupRefusedError, [3]), (GroupNotReadyError, [2, 3])])
async def test_a_stop_is_left_out_only_if_another_host_of_the_engine_refuses_it(idle, monkeypatch, failure, stops):
    monkeypatch.setattr(catch_up, "_MIN_BEHIND_BYTES", 0)
    monkeypatch.setattr(DeltaLimit, "_room_bytes", lambda *_: 0)
    await idle.start(delta_check=True)
    await idle.serving(1)
    await idle.miss(2, 3)
    holding, failures = Group.holding, [failure("the other host")]

    def past_two(self, version):
        if version.version == 2 and failures:
            raise failures.pop()
        return holding(self, version)

    monkeypatch.setattr(Group, "holding", past_two)
    await idle.start(delta_check=True)
    await idle.serving(3)
    moves = idle.gateway.status.moves
    assert [each.version for each in moves] == stops
    assert (moves[0].relative, moves[0].checked) == (True, True)


@pytest.mark.extended
@pytest.mark.parametrize(
    ("late", "expected"), [((), [(3, "delta"), (5, "delta"), (6, "delta")]), ((7, 8), [(3, "delta"), (8, "full")])]
)
async def test_an_engine_without_relative_deltas_takes_absolute_ones_in_stages_while_it_gains_ground(
    fleet, monkeypatch, late, expected
):
    await fleet.stack.aclose()
    service, apply_delta, late = fleet.member.node.service, Loader.apply_delta, list(late)

    async def train(versions):
        while versions:
            await fleet.publish(version := versions.pop(0))
            assert await service.wait(host.STREAM, version, PATIENCE_S)

    async def slow_delta(self, load, plan):
        await apply_delta(self, load, plan)
        await train(late)
        await fleet.gateway.until(lambda status: expected[-1][0] in status.streams[0].held)

    monkeypatch.setattr(GatewayState, "sums_problem", "the plugin is too old")
    monkeypatch.setattr(view, "_LOGGED_STEPS", 2)
    monkeypatch.setattr(VersionBuilder, "_is_logged", lambda _, route: len(route) <= 2)
    monkeypatch.setattr(Loader, "apply_delta", slow_delta)
    await train([2, 3, 4, 5, 6])
    await fleet.start()
    await fleet.serving(expected[-1][0])
    assert [(each.version, each.method) for each in fleet.gateway.status.moves] == expected


@pytest.mark.extended
@pytest.mark.parametrize(
    ("logged_steps", "expected"), [(3, [(4, "delta"), (6, "delta"), (7, "delta")]), (0, [(4, "full"), (7, "full")])]
)
async def test_such_an_engine_stops_where_the_files_are_and_gives_up_stops_that_end_in_a_full_load(
    fleet, monkeypatch, logged_steps, expected
):
    await fleet.miss(*range(2, 8))
    monkeypatch.setattr(GatewayState, "sums_problem", "the plugin is too old")
    monkeypatch.setattr(view, "_LOGGED_STEPS", 2)
    monkeypatch.setattr(VersionBuilder, "_is_logged", lambda _, route: len(route) <= logged_steps)
    async with fleet.member.node.service.open_version(host.STREAM, 4):
        pass
    await fleet.start()
    await fleet.serving(7)
    assert [(each.version, each.method) for each in fleet.gateway.status.moves] == expected


@pytest.mark.extended
async def test_an_engine_that_loads_every_version_in_full_stops_on_the_way_less_and_less_often(fleet, monkeypatch):
    service, reload, versions = fleet.member.node.service, Loader.reload, iter(range(2, 23))

    async def train():
        for version in itertools.islice(versions, 3):
            await fleet.publish(version)
            assert await service.wait(host.STREAM, version, PATIENCE_S)
            if fleet.gateway:
                await fleet.gateway.until(lambda status, version=version: version in status.streams[0].held)

    async def slow_reload(self, load, *, reset):
        await reload(self, load, reset=reset)
        fleet.gateway = await started
        await train()

    await fleet.stack.aclose()
    fleet.gateway, started = None, asyncio.get_running_loop().create_future()
    monkeypatch.setattr(GatewayState, "sums_problem", "the plugin is too old")
    monkeypatch.setattr(view, "_LOGGED_STEPS", 2)
    monkeypatch.setattr(VersionBuilder, "_is_logged", lambda *_: False)
    monkeypatch.setattr(Loader, "reload", slow_reload)
    await train()
    await fleet.start()
    started.set_result(fleet.gateway)
    await fleet.serving(22)
    assert [each.version for each in fleet.gateway.status.moves] == [3, 7, 9, 13, 16, 18, 22]


@pytest.mark.extended
async def test_a_rank_asks_a_restarting_daemon_again_instead_of_having_the_files_rebuilt(fleet, monkeypatch):
    fetch, failures = worker._fetch, [ConnectionLostError("restarting")] * 3

    def flaky(command):
        with contextlib.suppress(IndexError):
            raise failures.pop()
        return fetch(command)

    monkeypatch.setattr(worker, "_fetch", flaky)
    report = await fleet.step(2)
    assert (report.relative, report.files_reason, failures) == (True, "", [])
    monkeypatch.setattr(worker, "_RETRY_S", 0.0)
    failures += [ConnectionLostError("gone")] * 1000
    assert (await fleet.step(3)).method == "full"


@pytest.mark.extended
async def test_a_mismatch_counts_although_another_rank_fails_first(fleet, monkeypatch):
    await fleet.step(2)
    first, second = fleet.vllm.workers
    stage = second._stage

    def failing(command):
        if not command.relative:
            return stage(command)
        if worker._found_wrong(first._staging[1]):
            raise worker.UpdateRefusedError("out of memory")
        return worker.Reply(pending=True)

    monkeypatch.setattr(second, "_stage", failing)
    for kept in first._relative.kept.parameters.values():  # this rank holds these whole
        kept.neg_()
    await fleet.publish(5)
    status = await fleet.gateway.until(lambda status: status.moves[-1].version == 5)
    assert status.moves[-1].method == "full"
    fleet.assert_holds(5)


@pytest.mark.extended
async def test_an_engine_that_follows_by_absolute_deltas_is_verified_against_the_files(fleet, monkeypatch):
    monkeypatch.setattr(RelativeSteps, "make", Mock(side_effect=LoadInFullError("the patch has several bands")))
    assert (report := await fleet.step(2)).method == "delta"
    assert not report.relative
    monkeypatch.delattr(Loader, "compare_sums")  # the next delta would end such a pass
    assert (await fleet.gateway.ask("/patchswarm/verify", {})).json()["match"]


@pytest.mark.extended
async def test_a_failed_relative_delta_is_followed_by_a_reload(fleet, monkeypatch):
    monkeypatch.setattr(fleet.vllm.workers[1], "_commit", lambda _command: 1 / 0)
    report = await fleet.step(2)
    assert (report.method, "loading version 2 failed" in report.files_reason) == ("full", True), report


@pytest.mark.slow
async def test_a_supervised_engine_starts_on_rebuilt_files_and_catches_up_without_them(idle):
    idle.weights = partial(weights, symmetric=True)  # a start is confirmed only if repacking changes no matrix
    await idle.publish(2)
    told = []
    async with supervised_gateway(idle.socket, idle.vllm, delta_check=False) as (client, gateway, holds):
        await client.wait(host.STREAM, 2, PATIENCE_S)
        lease = await lease_current(client, host.STREAM, holds, lambda text, _: told.append(text), None, OtherNodes())
        assert (lease.version, told[-1]) == (2, "rebuilding the files of version 2")
        idle.vllm.workers = [ModelWorker(Model(rank, idle.weights(2))) for rank in (0, 1)]
        for version in (3, 4):
            await idle.publish(version)
        assert await client.wait(host.STREAM, 4, PATIENCE_S)
        await gateway.updater.engine_started(lease, StartupFiles(lease.path), holds)
        await until(lambda: gateway.status().moves[-1].version == 4)
        assert [(move.method, move.relative) for move in gateway.status().moves] == [("start", False), ("delta", True)]
        assert (await client.status(host.STREAM)).files.version == 2
        async with client.lease(host.STREAM) as later:  # the start's lease is out of the way
            assert later.version == 4
    idle.assert_holds(4)


@pytest.mark.extended
async def test_a_stop_on_the_way_does_not_keep_an_engine_from_the_version_that_takes_a_new_config_back(
    idle, monkeypatch
):
    monkeypatch.setattr(GatewayState, "sums_problem", "the plugin is too old")
    idle.weights = partial(weights, symmetric=True)
    await idle.publish(2)
    async with supervised_gateway(idle.socket, idle.vllm, delta_check=False) as (client, gateway, holds):
        await client.wait(host.STREAM, 2, PATIENCE_S)
        lease = await holds.enter_async_context(client.lease(host.STREAM))
        idle.vllm.workers = [ModelWorker(Model(rank, idle.weights(2))) for rank in (0, 1)]
        await gateway.updater.engine_started(lease, StartupFiles(lease.path), holds)
        await idle.publish(3, {"rms_norm_eps": 0.2})
        await until(lambda: gateway.status().turn.phase == "waiting")
        await idle.publish(4)
        await until(lambda: gateway.status().moves[-1].version == 4)
        assert gateway.updater.state.needed_restart() is None
    idle.assert_holds(4)


@pytest.mark.extended
async def test_the_commands_tell_of_versions_without_files_and_only_readers_rebuild_them(idle, root):
    async def printed(line):
        done = await idle.member.command(*line.split(), f"--socket={idle.socket}")
        return done.stdout + done.stderr

    await idle.publish(2)
    await until(lambda: idle.member.node.service.status(host.STREAM).current.version == 2)
    before = idle.slot_files()
    assert "qwen: files at version 1, 1 step behind" in await printed("status")
    assert json.loads(await printed("status --json"))["streams"][0]["files"]["pending_steps"] == 1
    assert "on demand" in await printed("versions --stream qwen")
    assert "version 2 has no files yet" in await printed("verify --stream qwen")
    assert "too few slots" in await printed("inspect --stream qwen")
    assert idle.slot_files() == before
    assert "pulled qwen version 2" in await printed(f"pull --stream qwen --out {root}/out")
    assert (root / "out/model.safetensors").read_bytes() == (root / "2/model.safetensors").read_bytes()
    assert "qwen: files at version 2; last rebuild: " in await printed("status")


# deltas that reload take turns too


@pytest.mark.extended
@pytest.mark.parametrize("is_checked", [True, False])
async def test_the_delta_check_and_repacked_tensors_wait_without_another_rebuild(idle, is_checked):
    await idle.start(delta_check=is_checked)
    await idle.serving(1)
    idle.gateway.updater.turns.times.measured(1, 10**6)
    async with AsyncClient(idle.head.config.local.socket) as client:
        await occupy(client, idle.gateway)
        if not is_checked:
            assert (await idle.step(2)).method == "delta"
        await idle.publish(version := 3 if is_checked else 5)
        await idle.gateway.until(lambda status: status.note == WAITS.format(version))
        files = idle.slot_files()
        assert (await idle.gateway.ask("/patchswarm/verify", {})).json()["match"]  # this takes the model lock
        await client.wait_fleet("qwen", version)
    move = await idle.serving(version)
    assert (move.method, move.checked, idle.slot_files()) == ("delta", is_checked, files)
