"""Several `patchswarm serve` processes meet a new config, with real daemons and a stand-in for the engine."""

import asyncio
import contextlib
import shutil

import pytest
from daemon.serve.hosts import generated, outcome, patched, publish, serve_on
from daemon.single import EACH_STEP, member_of
from local_fleet import COMMAND, free_port
from support.timing import PATIENCE_S, until

from patchswarm import AsyncClient
from patchswarm.daemon.ipc.errors import BarrierTimeoutError
from patchswarm.daemon.ipc.fleet import Registration, Turn
from patchswarm.protocol.wire.manifest import Phase, Reload

pytestmark = pytest.mark.extended


@pytest.fixture
async def engines(head, root):
    """Three engines that serve version 1, two of them on one host. Without the plugin, `serve` sets each_step."""
    await publish(head, root, 1)
    async with contextlib.AsyncExitStack() as stack:
        a, b = [await stack.enter_async_context(member_of(head, root, name, **EACH_STEP)) for name in "ab"]
        serves = [await stack.enter_async_context(serve_on(node.config.local.socket, root)) for node in (a, a, b)]
        for serve in serves:
            await serve.serving(1)

        def knows_all(node):
            turns = [each for listed in node.node.service.hosts.turns("qwen").nodes.values() for each in listed]
            return [each.reload for each in turns] == [Reload.SERVING] * 3

        await until(lambda: knows_all(a) and knows_all(b))  # an engine that knows of no other does not wait
        yield serves


async def saying(serves, text, count):
    """Wait until so many engines give this reason for being behind, and return them."""

    async def ask():
        found = [each for each in serves if text in (await each.ask("/patchswarm/status"))[1]["note"]]
        return len(found) == count and [found]

    return (await until(ask))[0]


@pytest.mark.slow
async def test_engines_restart_one_by_one_while_the_others_serve_and_training_goes_on(head, root, engines):
    (root / "hold").touch()
    await publish(head, root, 2, {"rope_theta": 2})
    await engines[0].until(lambda: any("starting vllm on version 2" in each.log for each in engines))
    await publish(head, root, 3, {"rope_theta": 2})
    waiting = await saying(engines, "version 3 needs a restart, and waits until one engine has tried it", 2)
    async with AsyncClient(head.config.local.socket) as client:

        async def reported():
            gateways = [each for host in (await client.fleet("qwen")).hosts for each in host.gateways]
            states = sorted((each.ready, each.restarting) for each in gateways)
            with pytest.raises(BarrierTimeoutError) as timeout:
                await client.wait_fleet("qwen", 3, timeout_s=0)
            return states == [(False, True), (True, False), (True, False)] and "has tried it" in str(timeout.value)

        await until(reported)
        (root / "hold").unlink()
        assert await generated(waiting[0]) == (1, 1)

        async def finished():
            turns = [each for node in (await client._turns("qwen")).nodes.values() for each in node]
            assert sum(each.phase == "restarting" for each in turns) <= 1
            return len({(each.phase, each.setup) for each in turns}) == 1

        await until(finished)
        await client.wait_fleet("qwen", 3, timeout_s=PATIENCE_S)
    for serve in engines:
        assert await generated(serve) == (3, 3)
        assert serve.log.count('"starting vllm') == 2
        assert "check that the engine is running" not in serve.log


@pytest.mark.slow
async def test_the_others_stop_if_the_first_fails_and_a_later_version_needs_no_restart(head, root, engines):
    unknown = {"rope_theta": 3, "fail": {"exit": 1, "error": "ValueError: unknown model type"}}
    await publish(head, root, 2, unknown)
    stopped = await saying(engines, "that failed on node", 2)
    await publish(head, root, 3, unknown)
    assert await saying(engines, "version 3 needs a restart, and that failed on node", 2) == stopped
    for serve in stopped:
        assert await generated(serve) == (1, 1)
        assert "unknown model type" in (await serve.ask("/patchswarm/status"))[1]["note"]
    await publish(head, root, 4)
    for serve in engines:
        await serve.serving(4)
        assert await generated(serve) == (4, 4)
    await saying(engines, "needs a restart", 0)
    assert [serve.log.count('"starting vllm') for serve in stopped] == [1, 1]

    await publish(head, root, 5, {"rope_theta": 2})
    for serve in engines:
        await serve.serving(5, starts=2)


@pytest.mark.slow
@pytest.mark.skipif(not shutil.which("haproxy"), reason="needs HAProxy")
async def test_requests_wait_through_the_restart_of_the_only_engine(head, root):
    await publish(head, root, 1)
    router = f"http://127.0.0.1:{free_port()}"
    line = ("route", "--stream", "qwen", "--listen", router.removeprefix("http://"), "--home", head.home.root)
    route = await asyncio.create_subprocess_exec(COMMAND, *line)
    try:
        async with (
            member_of(head, root) as member,
            serve_on(member.config.local.socket, root) as serve,
            AsyncClient(head.config.local.socket) as client,
        ):

            async def gateway_is(state):
                gateways = [each for host in (await client.fleet("qwen")).hosts for each in host.gateways]
                return any(getattr(each, state) for each in gateways)

            await until(lambda: gateway_is("reachable"))
            (root / "hold").touch()
            await publish(head, root, 2, {"rope_theta": 2})
            await until(lambda: gateway_is("restarting"))
            loop = asyncio.get_running_loop()
            for url in (serve.url, router):
                began_s = loop.time()
                assert await outcome(serve.session, url, wait_s=1.5) == (503, "EngineUnavailable")
                assert loop.time() - began_s > 1.4
                assert await outcome(serve.session, url) == (503, "EngineUnavailable")
            asked = [{"wait_s": 200}, {"wait_s": 200, "min_version": 2}, {"wait_s": 200, "max_version": 1}]
            urls = (serve.url, router)
            answers = asyncio.gather(*(outcome(serve.session, url, **each) for url in urls for each in asked))
            assert (await serve.ask("/health?held=ok"))[0] == 503
            await serve.until(lambda: "starting vllm on version 2" in serve.log)
            (root / "hold").unlink()
            assert await answers == [(2, 2), (2, 2), (409, "WeightVersionNotReady")] * 2
    finally:
        route.terminate()
        await route.wait()


@pytest.mark.slow
@pytest.mark.preload("patchswarm.daemon")
async def test_a_reload_waits_for_its_turn_and_gives_way_to_a_restart(head, root):
    command = patched("protocol.gossip.turns", "ReloadTimes.expected_s = lambda *_: 1200")

    def other_is(reload):
        turn = Turn(stream="qwen", id="0", phase=Phase.RUNNING, setup="", reload=reload)
        member.node.service.hosts.register("other", Registration(turn=turn, ttl_s=600))

    await publish(head, root, 1)
    async with member_of(head, root) as member, serve_on(member.config.local.socket, root, command=command) as serve:
        await serve.serving(1)
        for old, new in (1, 2), (2, 4):
            other_is(Reload.ASIDE)
            await publish(head, root, old + 1)
            await saying([serve], f"version {old + 1} needs a long reload", 1)
            assert await generated(serve) == (old, old)
            if new == 4:
                await publish(head, root, 4, {"rope_theta": 2})
            other_is(Reload.SERVING)
            await serve.serving(new)
            assert await generated(serve) == (new, new)
            assert serve.log.count('"starting vllm') == old
        status = (await serve.ask("/patchswarm/status"))[1]
        assert (status["note"], status["turn"]["reload"]) == ("", "serving")
