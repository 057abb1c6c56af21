"""An engine that is held at a version: real daemons, and the plugin's real workers on two ranks of the stand-in."""

import asyncio
import contextlib
from unittest.mock import AsyncMock, Mock, call

import pytest
from daemon.single import EACH_STEP

pytest.importorskip("torch")

from daemon.engines.sharded_model import new_workers
from daemon.gateway.drivers.contract_engine import read_weights, write_weights
from daemon.gateway.plugin_host import PluginHost
from daemon.single import head_of
from local_fleet import free_port
from support.timing import MS, PATIENCE_S, until

from daemon.gateway import host
from patchswarm.daemon.gateway.access import FLOOR_HEADER, GUEST, NODE_HEADER, STREAM_HEADER, UNREADY_HEADER, Access
from patchswarm.daemon.gateway.control import hold_control
from patchswarm.daemon.gateway.control.hold_control import HoldControl
from patchswarm.daemon.gateway.errors import GroupRefusedError, HoldRefusedError
from patchswarm.daemon.gateway.version_policy import Staleness
from patchswarm.daemon.ipc import schemas
from patchswarm.daemon.node.replica import catch_up, policy
from patchswarm.daemon.node.replica.delta_limit import DeltaLimit
from patchswarm.daemon.node.service import gateway_registry, holds
from patchswarm.protocol.chain import snapshot_policy
from patchswarm.protocol.gossip import state
from patchswarm.protocol.wire.manifest import StreamRecord
from patchswarm.protocol.wire.signatures import sign
from patchswarm.storage.errors import NoSpaceError
from patchswarm.storage.slots.doubts import Damage


class Held(PluginHost):
    async def call(self, version, **more):
        return await self.gateway.ask("/patchswarm/hold", {"version": version, "wait_s": PATIENCE_S} | more)

    async def hold(self, version, serves=None):
        """Move the hold, check the weights, and return the updates that it took."""
        self.gateway.updater.switch.reports.clear()
        answer = (await self.call(version)).json()
        assert (answer.get("reached"), answer.get("serving")) == (True, serves or version), answer
        self.assert_holds(serves or version)
        return [(each.version, each.method) for each in (await self.gateway.at(serves or version)).moves]

    async def generate(self, headers=None, **constraint):
        body = {"prompt": "hi", "max_tokens": 2, "weight_version": constraint}
        return await self.gateway.ask("/v1/completions", body, headers=headers)

    async def verifies(self):
        answer = (await self.gateway.ask("/patchswarm/verify", {})).json()
        assert answer.get("match"), answer
        return answer["version"]

    def lose_weights(self):
        self.vllm.workers = new_workers()

    def copies(self):
        return sorted(path.name for path in self.member.config.storage.slot_dir.glob(f".held/{host.STREAM}/*"))


@contextlib.asynccontextmanager
async def fleet_of(root, vllm, rebuild="on_demand", **storage):
    async with Held.running(root, vllm, rebuild=rebuild, slots=1, **storage) as fleet:
        await fleet.commit(1)
        yield fleet


@pytest.mark.extended
@pytest.mark.parametrize("rebuild", ["on_demand", "each_step"])
async def test_a_hold_moves_both_ways_and_is_released_by_deltas(root, vllm, rebuild, monkeypatch):
    async with fleet_of(root, vllm, rebuild, retain_versions=2) as fleet:
        await fleet.start(staleness=Staleness(versions=1), wait_on_update_calls=True)
        await fleet.serving(1)
        await fleet.step(2)
        assert await fleet.hold(2) == ([] if rebuild == "on_demand" else [(2, "delta")])
        await fleet.commit(3, 4, 5, 6)
        files = fleet.slot_files()
        assert await fleet.hold(5) == [(5, "delta")]
        assert await fleet.hold(1) == [(1, "delta")]
        assert await fleet.verifies() == 1
        monkeypatch.setattr(DeltaLimit, "span", lambda _, route: route[:2])
        assert await fleet.hold(6) == [(3, "delta"), (5, "delta"), (6, "delta")]
        assert await fleet.hold(3) == [(4, "delta"), (3, "delta")]
        assert (fleet.slot_files(), fleet.copies()) == (files, [])

        status = fleet.gateway.status
        assert (status.ready, status.turn, status.streams[0].hold, status.streams[0].lag) == (True, None, 3, 0)
        assert (await fleet.gateway.ask("/update_weights", {"weight_dir": "step_6"})).json()["held"] == 3
        routed = {STREAM_HEADER: host.STREAM}
        assert (await fleet.generate(routed, exact_version=3)).json()["weight_version"] == "3"
        assert (await fleet.generate()).json()["weight_version"] == "3"
        assert (await fleet.generate(min_version=4)).status == 409
        assert (await fleet.generate(routed, min_version=2, max_version=6)).json()["error"]["type"] == "HostHeld"
        assert (await fleet.generate(routed | {FLOOR_HEADER: "1.6"})).headers[UNREADY_HEADER] == host.STREAM

        assert (await fleet.call(7, wait_s=0)).json()["reason"] == "version 7 has not arrived"
        await fleet.commit(7, 8, 10)
        assert {method for _, method in await fleet.hold(7)} <= {"delta"}
        assert (await fleet.call(9)).json()["error"]["type"] == "HoldRefused"
        guest = await fleet.gateway.ask("/patchswarm/hold", {"version": 8}, headers={NODE_HEADER: GUEST})
        assert (guest.status, (await fleet.call(-1)).status, (await fleet.call(8, stream="x")).status) == (
            403,
            400,
            400,
        )
        assert (await fleet.gateway.ask("/patchswarm/hold")).json()["version"] == 7
        assert await fleet.hold(None, 10) == [(10, "delta")]
        move = await fleet.step(11)
        assert (move.method, move.relative) == ("delta", rebuild == "on_demand")


@pytest.mark.extended
async def test_a_move_back_waits_for_running_requests_and_empties_the_prefix_cache(root, vllm):
    async with fleet_of(root, vllm) as fleet:
        await fleet.start(prefix_cache_age=8)
        await fleet.serving(1)
        await fleet.step(2)
        await vllm.allow(0)
        running = asyncio.create_task(fleet.generate())
        waiting = asyncio.create_task(fleet.generate({STREAM_HEADER: host.STREAM}, min_version=3, wait_s=60))
        await until(lambda: vllm.running and fleet.gateway.updater.gate.waiting(host.STREAM))
        flushes, moving = vllm.count("/reset_prefix_cache"), asyncio.create_task(fleet.hold(1))
        assert (await waiting).json()["error"]["type"] == "HostHeld"
        await until(lambda: fleet.gateway.updater.state.draining or moving.done())
        await vllm.allow(None)
        assert (await running).json()["weight_version_end"] == 2
        assert await moving == [(1, "delta")]
        assert vllm.count("/reset_prefix_cache") == flushes + 1


@pytest.mark.extended
@pytest.mark.parametrize("rebuild", ["on_demand", "each_step"])
async def test_a_held_version_outlasts_its_records_and_every_restart(root, vllm, rebuild, monkeypatch):
    monkeypatch.setattr(state, "WINDOW", 6)
    monkeypatch.setattr(snapshot_policy, "_FAR", 3)
    monkeypatch.setattr(holds, "MAX_STEPS", 2)
    monkeypatch.setattr(policy, "MAX_PENDING_STEPS", 3)
    monkeypatch.setattr(catch_up, "MAX_PENDING_STEPS", 3)
    async with fleet_of(root, vllm, rebuild, retain_versions=1) as fleet:
        await fleet.commit(2)
        await fleet.start(hold=1)
        await fleet.serving(1)
        assert await fleet.hold(2) == [(2, "delta")]
        await fleet.commit(*range(3, 13))
        await until(lambda: all(each.version > 3 for each in fleet.member.driver.swarm.gossip.manifests.values()))
        assert fleet.copies() == ["1-2"]

        await fleet.stack.aclose()
        await fleet.member.stop()
        async with fleet.member.again() as fleet.member, fleet.stack:
            await fleet.start(hold=1)
            assert (await fleet.gateway.at(2)).moves == [], "the engine is adopted, and the moved hold wins"
            assert await fleet.verifies() == 2
            assert (await fleet.call(3)).status == 409
            fleet.lose_weights()
            assert (await fleet.serving(2)).method == "full"
            await fleet.start()
            await fleet.serving(12)
            await until(lambda: not fleet.copies())


@pytest.mark.extended
async def test_a_step_that_cannot_be_undone_is_preceded_by_a_copy_which_is_checked(root, vllm):
    async with fleet_of(root, vllm, "each_step") as fleet:
        await fleet.start(hold=1)
        await fleet.serving(1)
        await fleet.commit(2)
        assert fleet.copies() == []
        await fleet.commit(3, config={"rms_norm_eps": 0.1, "step": 3})
        assert fleet.copies() == ["1-1"]
        (file,) = fleet.member.config.storage.slot_dir.glob(".held/*/1-1/files/*.safetensors")
        file.write_bytes(file.read_bytes()[:-64] + bytes(64))
        fleet.gateway.updater.switch.reports.clear()
        fleet.lose_weights()
        await fleet.serving(1)
        assert (await fleet.hold(2), fleet.copies()) == ([(2, "delta")], ["1-1"])


@pytest.mark.extended
async def test_a_hold_outlasts_a_doubt_and_a_new_epoch_until_its_number_is_used_again(root, vllm):
    async with fleet_of(root, vllm) as fleet:
        await fleet.commit(4, 5)
        await fleet.start(hold=4)
        await fleet.serving(4)
        record = StreamRecord(host.STREAM, 2, fleet.head.driver.swarm.gossip.streams[host.STREAM].publisher)
        await fleet.head.node.service.accept("stream", sign(record, fleet.head.identity.ca_key))
        await fleet.publish(2)
        await until(lambda: fleet.copies() == ["1-4"])
        fleet.member.node.replicas[host.STREAM].slots.doubts.add((0, 0), (2, 2), "damage", Damage(("embed",), ()))
        updater = fleet.gateway.updater
        await until(lambda: updater.context.model.doubts.cleared(updater.state.model.applied))
        assert (await fleet.verifies(), len(fleet.gateway.status.moves)) == (4, 1)
        await fleet.head.publish(host.STREAM, root / "5", version=4)
        await fleet.gateway.until(lambda now: now.applied and now.applied.epoch == 2)
        fleet.assert_holds(5)


@pytest.mark.extended
async def test_without_room_a_hold_is_refused_or_the_files_wait_for_its_copy(root, vllm, monkeypatch):
    async with fleet_of(root, vllm, "each_step") as fleet:
        replica = fleet.member.node.replicas[host.STREAM]
        await fleet.start()
        await fleet.serving(1)
        with monkeypatch.context() as patch:
            patch.setattr(holds.HeldStore, "free_bytes", lambda _: 100)
            answer = await fleet.call(1)
        assert (answer.status, b"room for a copy" in answer.body) == (409, True)
        assert not fleet.member.node.service.status(host.STREAM).holds
        await fleet.hold(1)
        await fleet.commit(2)
        with monkeypatch.context() as patch:
            patch.setattr(holds.History, "copy", AsyncMock(side_effect=NoSpaceError("the disk is full")))
            await fleet.publish(3, {"rms_norm_eps": 0.1, "step": 3})
            await until(lambda: "held version 1" in str(replica.failures.last))
            assert replica.current().version == 2
        replica.schedule.wake()
        await fleet.member.committed(host.STREAM, 3)
        assert fleet.copies() == ["1-1"]
        fleet.gateway.updater.switch.reports.clear()
        fleet.lose_weights()
        await fleet.serving(1)


async def test_a_hold_that_the_engine_refuses_is_undone(root, vllm, monkeypatch):
    async with fleet_of(root, vllm) as fleet:
        await fleet.commit(2, 3, config={"rms_norm_eps": 0.2})
        await fleet.start()
        await fleet.serving(3)
        for before in None, 2:
            await fleet.hold(before, before or 3)
            assert (await fleet.call(1)).status == 409
            state = (await fleet.gateway.ask("/patchswarm/hold")).json()
            assert (state["version"], state["serving"]) == (before, before or 3)

        store, copied = hold_control.HoldControl._store, asyncio.Event()

        async def slow_to_return(control, follower, version):
            if version == 2:
                await copied.wait()
            await store(control, follower, version)

        monkeypatch.setattr(hold_control.HoldControl, "_store", slow_to_return)
        monkeypatch.setattr(hold_control, "ACCEPT_S", 10 * MS)
        answer = await fleet.call(1)
        assert (answer.status, b"stays held" in answer.body, b"move or release" in answer.body) == (409, False, True)
        assert (await fleet.gateway.ask("/patchswarm/hold")).json()["version"] == 1
        copied.set()
        await fleet.gateway.until(lambda status: status.streams[0].hold == 2)


async def test_a_gateway_with_a_new_address_takes_over_a_hold_unless_its_holder_runs(root, vllm, monkeypatch):
    monkeypatch.setattr(gateway_registry, "RETURN_S", 100 * MS)
    listen = "127.0.0.1", free_port()
    async with fleet_of(root, vllm) as fleet:
        service = fleet.member.node.service
        await fleet.start(listen=listen, access=Access(advertise="127.0.0.2:80"))
        await fleet.hold(1)
        await fleet.commit(2)
        await service.hold(host.STREAM, "127.0.0.4:80", holds.HoldRequest(version=None, inherit="127.0.0.2:80"))
        assert [each.name for each in service.status(host.STREAM).holds] == ["127.0.0.2:80"]
        await fleet.start(listen=listen, access=Access(advertise="127.0.0.3:80"))
        status = await fleet.gateway.at(1)
        assert (status.streams[0].hold, status.moves) == (1, [])
        assert [each.name for each in service.status(host.STREAM).holds] == ["127.0.0.3:80"]
        await fleet.start(listen=listen, access=Access(advertise="127.0.0.3:81"))
        await fleet.serving(2)


@pytest.mark.extended
async def test_an_engine_without_the_plugin_and_its_adapter_load_exact_files(root, sglang):
    async with head_of(root, min_interval_s=0.0, **EACH_STEP | {"slots": 1}) as head:
        for version in 1, 2, 3:
            write_weights(root / str(version), version)
            for stream in host.STREAM, "poet":
                await head.publish(stream, root / str(version))
        async with host.gateway(head.config.local.socket, engine_url=sglang.url, adapters={"poet": "poet"}) as gateway:
            await gateway.until(lambda status: status.ready)
            for stream, version, expected in ("poet", 1, (3, 1)), ("", 2, (2, 1)), ("poet", None, (2, 3)):
                answer = await gateway.ask(
                    "/patchswarm/hold", {"stream": stream, "version": version, "wait_s": PATIENCE_S}
                )
                assert answer.json()["reached"]
                assert (sglang.weights, read_weights([*sglang.adapters.values()][-1])) == expected


async def test_every_host_of_an_engine_keeps_the_version_or_none_changes(root, vllm, monkeypatch):
    token = "the-secret-of-the-group"
    async with (
        fleet_of(root, vllm) as fleet,
        host.gateway(fleet.head.config.local.socket, engine="none", stream="", token=token) as other,
    ):

        def kept():
            statuses = (each.node.service.status(host.STREAM) for each in (fleet.member, fleet.head))
            return [[hold.version for hold in each.holds] for each in statuses]

        await fleet.start()
        await fleet.serving(1)
        await fleet.step(2)
        await fleet.start(group=(other.url.removeprefix("http://"),), token=token)
        assert (await fleet.hold(1), kept()) == ([(1, "delta")], [[1], [1]])
        with monkeypatch.context() as patch:
            patch.setattr(fleet.head.node.service.holds[host.STREAM], "_find", AsyncMock(side_effect=NoSpaceError("x")))
            assert ((await fleet.call(2)).status, kept()) == (409, [[1], [1]])
        assert (await fleet.hold(None, 2), kept()) == ([(2, "delta")], [[], []])


@pytest.fixture
def stored():
    """Return a function that changes a hold, and gives its error and the calls to this host and to the others."""

    async def change(version, refusal=None):
        hosts = AsyncMock(keep=AsyncMock(side_effect=refusal))
        follower = Mock(target=Mock(stream="s"), view=Mock(holder="own", initial_hold=None), store_hold=hosts.store)
        updater = Mock(followers=[follower], gate=Mock(stopping=False), context=Mock(group=hosts))
        control = HoldControl(updater, Mock(create_task=lambda work: work.close()))
        return await control._change(follower, version), hosts.mock_calls

    return change


async def test_the_other_hosts_try_a_hold_before_any_stores_it_and_release_it_before_this_one(stored):
    trial = "own" + schemas.TRIAL_SUFFIX
    for version, first in (3, trial), (None, "own"):
        own = call.store(schemas.HoldRequest(version=version))
        calls = [call.keep("s", first, version), own, call.keep("s", "own", version), call.keep("s", trial, None)]
        assert await stored(version) == (None, calls)


async def test_a_hold_that_another_host_refuses_is_stored_nowhere(stored):
    error, calls = await stored(3, [GroupRefusedError("no room"), None])
    assert isinstance(error, HoldRefusedError)
    assert calls == [call.keep("s", "own" + schemas.TRIAL_SUFFIX, each) for each in (3, None)]
