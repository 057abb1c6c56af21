"""Long reloads take turns, on real daemons and gateways, and in simulated time where one host suffices."""

import asyncio
import contextlib
import math
from types import SimpleNamespace

import pytest
from daemon.gateway.reloads import BUSY, WAITS, occupy, publish, slow_host
from daemon.gateway.simulated import simulated
from daemon.serve.hosts import outcome
from daemon.single import EACH_STEP, member_of
from local_fleet import COMMAND, free_port
from support.timing import MS, takes, until

from patchswarm import AsyncClient
from patchswarm.daemon.errors import ConfigError
from patchswarm.daemon.gateway.update import turns
from patchswarm.daemon.gateway.version_policy import Staleness
from patchswarm.daemon.ipc.fleet import FleetTurns, Registration, Turn
from patchswarm.daemon.route.haproxy import find_haproxy
from patchswarm.protocol.wire.manifest import Phase, Reload


@pytest.fixture
async def fleet(head, root):
    async with (
        AsyncClient(head.config.local.socket) as client,
        member_of(head, root, **EACH_STEP | {"slots": 1}) as member,
    ):
        await publish(client, root, 1)
        yield SimpleNamespace(client=client, member=member, socket=member.config.local.socket)


@pytest.mark.slow
async def test_one_host_reloads_at_a_time_and_the_router_uses_the_other(fleet, head, root):
    try:
        find_haproxy()
    except ConfigError:
        pytest.skip("haproxy is not installed")
    async with contextlib.AsyncExitStack() as stack:
        address = f"127.0.0.1:{free_port()}"
        line = ("route", "--stream", "qwen", "--listen", address, "--home", head.home.root)
        route = await asyncio.create_subprocess_exec(COMMAND, *line)
        stack.push_async_callback(route.wait)
        stack.callback(route.terminate)
        sockets = fleet.socket, (await stack.enter_async_context(member_of(head, root, "b"))).config.local.socket
        hosts = [await stack.enter_async_context(slow_host(each)) for each in sockets]
        first, second = sorted(hosts, key=lambda each: each.status.turn.id)

        async def is_routed():
            listed = (await fleet.client.fleet("qwen")).hosts
            return [each.reachable for one in listed for each in one.gateways] == [True, True]

        async def both_see_both(state):
            views = [(await each.updater.context.model.turns()).nodes.values() for each in hosts]
            return [turn.reload for nodes in views for node in nodes for turn in node] == [state] * 4

        await until(is_routed)
        await until(lambda: both_see_both(Reload.SERVING))  # a host that knows of no other does not wait
        for each in hosts:
            each.engine.faults["/collective_rpc"] = ["wait"]
        with pytest.MonkeyPatch.context() as patch:  # after a stall, the host that had the version first would begin
            patch.setattr("patchswarm.protocol.gossip.turns.SETTLE_S", math.inf)
            await publish(fleet.client, root, 2)
            await until(lambda: both_see_both(Reload.WAITING))
        for reloading, serving, version in (first, second, 1), (second, first, 2):
            await reloading.until(lambda status: status.state == "loading")
            answers = await asyncio.gather(*(outcome(first.session, f"http://{address}") for _ in range(8)))
            assert answers == [(version, version)] * 8
            assert (await fleet.client.wait_fleet("qwen", 1)).reached == 2
            assert serving.status.note == (WAITS.format(2) if version == 1 else "")
            assert [(await each.ask("/health")).status for each in (reloading, serving)] == [503, 200]
            reloading.engine.go_on.set()
        assert (await fleet.client.wait_fleet("qwen", 2)).reached == 2


@pytest.mark.extended
async def test_the_wait_holds_no_slot_and_ends_for_a_barrier(fleet, root):
    async with slow_host(fleet.socket) as gateway:
        await occupy(fleet.client, gateway)
        for number in 2, 3:
            await publish(fleet.client, root, number)
            await gateway.until(lambda status, number=number: status.note == WAITS.format(number))
        assert (await outcome(gateway.session, gateway.url, min_version=9, wait_s=0.2))[0] == 409
        assert await outcome(gateway.session, gateway.url) == (1, 1)
        await fleet.client.wait_fleet("qwen", 3)
        status = await gateway.until(lambda status: len(status.moves) > 1)
        assert (status.moves[1].version, status.note, status.turn.reload) == (3, "", Reload.SERVING)


@pytest.fixture
async def crowded(local, node):
    """The socket of a daemon that has version 1, and reports that another engine keeps the only place."""

    def listed(_stream):
        own = [each.turn for each in node.registered.values() if each.turn]
        return FleetTurns(nodes={"aa" * 32: [BUSY], node.controllers.node: own}, lag_s=0)

    node.hosts.turns = listed
    await node.commit(1)
    return local[1]


async def served(gateway, **constraint):
    """Return an answer's label and the weights that really made it, or else its status."""
    answer = await gateway.generate("/v1/completions", max_tokens=1, weight_version=constraint)
    if answer.status != 200:
        return answer.status
    return int(answer.json()["weight_version"]), int(answer.json()["choices"][0]["text"])


@simulated
@pytest.mark.parametrize("cause", ["request", "pause", "update call", "lag", "lost weights"])
async def test_the_wait_holds_no_lease_and_ends_when_it_helps_nobody(crowded, node, cause):
    async with slow_host(crowded, wait_on_update_calls=True, staleness=Staleness(versions=2)) as gateway:
        for number in 2, 3:
            await node.commit(number, label=f"step_{number}")
            await gateway.until(lambda status, number=number: status.note == WAITS.format(number))
        assert await served(gateway, min_version=9) == 409
        assert await served(gateway) == (1, 1)
        assert node.open_leases == 0
        with takes(0, 10):
            match cause:
                case "request":
                    assert await served(gateway, min_version=2, wait_s=1.5) == 409
                    assert await asyncio.gather(*(served(gateway, min_version=2) for _ in range(2))) == [(3, 3)] * 2
                case "pause":
                    assert (await gateway.ask("/pause", {})).status == 200
                case "update call":
                    assert (await gateway.ask("/update_weights", {"weight_dir": "step_3"})).status == 200
                case "lag":
                    await node.commit(4)
                case "lost weights":
                    gateway.engine.label = "default"
            status = await gateway.until(lambda status: len(status.moves) > 1)
        assert (status.moves[1].version >= 3, status.note, status.turn.reload) == (True, "", Reload.SERVING)


@pytest.mark.parametrize(("load_s", "percent"), [(29, 25), (1200, 100)])
async def test_a_short_reload_or_a_share_of_all_takes_no_turn(fleet, root, load_s, percent):
    async with slow_host(fleet.socket, restart_percent=percent) as gateway:
        gateway.updater.turns.times.measured(1, load_s)
        await occupy(fleet.client, gateway)
        await publish(fleet.client, root, 2)
        assert (await gateway.at(2)).ready


@pytest.mark.extended
async def test_a_running_request_ends_before_the_reload(fleet, root, monkeypatch):
    monkeypatch.setattr(turns, "SETTLE_S", 0)
    monkeypatch.setattr(turns, "POLL_S", 10 * MS)
    other = Turn(stream="qwen", id="0", phase=Phase.RUNNING, setup="", reload=Reload.SERVING)
    fleet.member.node.service.hosts.register("other", Registration(turn=other, ttl_s=600))
    async with slow_host(fleet.socket) as gateway:
        answer = await gateway.engine.start_stalled(outcome(gateway.session, gateway.url))
        await publish(fleet.client, root, 2)

        async def is_aside():
            return any(each.reloading for one in (await fleet.client.fleet("qwen")).hosts for each in one.gateways)

        await until(is_aside)
        assert gateway.status.state == "rebuilt"
        await gateway.engine.allow(None)
        assert await answer == (1, 1)
        await gateway.at(2)


@pytest.mark.extended
async def test_a_barrier_ends_the_wait_only_with_the_right_to_pause(fleet, head, root):
    async with slow_host(fleet.socket) as gateway, member_of(head, root, "b") as other:
        await occupy(fleet.client, gateway)
        await publish(fleet.client, root, 2)
        async with AsyncClient(other.config.local.socket) as client:
            node, hosts = (await client.node()).node, fleet.member.node.service.hosts
            barrier = asyncio.create_task(client.wait_fleet("qwen", 2, hosts=1))
            await until(lambda: hosts._tree.awaited("qwen", [bytes.fromhex(node)])[1] == 2)
            await gateway.until(lambda status: status.note == WAITS.format(2))
            assert hosts.turns("qwen").awaited == (0, 0)
            await head.node.service.hosts.set_controller(node, granted=True)
            assert (await barrier).reached == 1
