"""Several `patchswarm serve` processes meet a new config, with real daemons and a stand-in for the engine."""

import asyncio
import contextlib
import json
import shutil
import sys

import pytest
from daemon.single import member_of
from local_fleet import COMMAND, clean_environment, free_port
from support import stand_in_engine
from support.serving import Serve

from patchswarm import AsyncClient
from patchswarm.daemon.client.errors import BarrierTimeoutError
from patchswarm.daemon.client.fleet import Registration, Turn
from patchswarm.protocol.wire.manifest import Phase, Reload

REQUEST = {"model": "qwen", "prompt": "a", "max_tokens": 1}


async def publish(head, root, number, **config):
    folder = root / f"step-{number}"
    folder.mkdir()
    (folder / "weights.txt").write_text(str(number))
    (folder / "config.json").write_text(json.dumps({"model_type": "qwen", "rope_theta": 1} | config))
    await head.publish("qwen", folder)


def serve_on(socket, root, command=(COMMAND,)):
    """Its engine ends no start while root/hold exists, and fails on a model type that it does not know."""
    program = root / "env/bin/vllm"
    if not program.exists():
        stand_in_engine.install(root / "env")
        check = 'if grep -q unknown "$2/config.json"; then echo "ValueError: unknown model type" >&2; exit 1; fi\n'
        program.write_text(program.read_text().replace("exec ", check + "exec "))
    line = ["--stream", "qwen", "--engine", "vllm", "--engine-env", root / "env", "--home", root / "none"]
    line += ["--socket", socket, "--", "--hold", root / "hold"]
    return Serve(root, line, clean_environment() | {"HOME": str(root)}, command=command)


async def eventually(ask):
    async with asyncio.timeout(120):
        while not (found := await ask()):  # noqa: ASYNC110
            await asyncio.sleep(0.05)
    return found


async def generated(session, url, **constraint):
    """Return an answer's label and the weights that really made it, or else the status and the error's type."""
    async with session.post(f"{url}/v1/completions", json=REQUEST | {"weight_version": constraint}) as response:
        answer = await response.json()
    if response.status != 200:
        return response.status, answer.get("error", answer)["type"]
    return int(answer["weight_version"]), int(answer["choices"][0]["text"])


@pytest.fixture
async def engines(head, root):
    """Three engines that serve version 1, two of them on one host."""
    await publish(head, root, 1)
    async with contextlib.AsyncExitStack() as stack:
        a, b = [await stack.enter_async_context(member_of(head, root, name)) for name in "ab"]
        serves = [await stack.enter_async_context(serve_on(node.config.local.socket, root)) for node in (a, a, b)]
        for serve in serves:
            await serve.serving(1)
        yield serves


async def saying(serves, text, count):
    """Wait until so many engines give this reason for being behind, and return them."""

    async def ask():
        found = [each for each in serves if text in (await each.ask("/patchswarm/status"))[1]["note"]]
        return len(found) == count and [found]

    return (await eventually(ask))[0]


@pytest.mark.extended
async def test_engines_restart_one_by_one_while_the_others_serve_and_training_goes_on(head, root, engines):
    (root / "hold").touch()
    await publish(head, root, 2, rope_theta=2)
    await engines[0].until(lambda: any("starting vllm on version 2" in each.log for each in engines))
    await publish(head, root, 3, rope_theta=2)
    waiting = await saying(engines, "version 3 needs a restart, and waits until one engine has tried it", 2)
    async with AsyncClient(head.config.local.socket) as client:

        async def reported():
            gateways = [each for host in (await client.fleet("qwen")).hosts for each in host.gateways]
            states = sorted((each.ready, each.restarting) for each in gateways)
            with pytest.raises(BarrierTimeoutError) as timeout:
                await client.wait_fleet("qwen", 3, timeout_s=0)
            return states == [(False, True), (True, False), (True, False)] and "has tried it" in str(timeout.value)

        await eventually(reported)
        (root / "hold").unlink()
        assert await generated(waiting[0].session, waiting[0].url) == (1, 1)

        async def finished():
            turns = [each for node in (await client._turns("qwen")).nodes.values() for each in node]
            assert sum(each.phase == "restarting" for each in turns) <= 1
            return len({(each.phase, each.setup) for each in turns}) == 1

        await eventually(finished)
        await client.wait_fleet("qwen", 3, timeout_s=120)
    for serve in engines:
        assert await generated(serve.session, serve.url) == (3, 3)
        assert serve.log.count('"starting vllm') == 2
        assert "check that the engine is running" not in serve.log


@pytest.mark.extended
async def test_the_others_stop_if_the_first_fails_and_a_later_version_needs_no_restart(head, root, engines):
    await publish(head, root, 2, model_type="unknown")
    stopped = await saying(engines, "that failed on node", 2)
    await publish(head, root, 3, model_type="unknown")
    assert await saying(engines, "version 3 needs a restart, and that failed on node", 2) == stopped
    for serve in stopped:
        assert await generated(serve.session, serve.url) == (1, 1)
        assert "unknown model type" in (await serve.ask("/patchswarm/status"))[1]["note"]
    await publish(head, root, 4)
    for serve in engines:
        await serve.serving(4)
        assert await generated(serve.session, serve.url) == (4, 4)
    await saying(engines, "needs a restart", 0)
    assert [serve.log.count('"starting vllm') for serve in stopped] == [1, 1]

    await publish(head, root, 5, rope_theta=2)
    for serve in engines:
        await serve.serving(5, starts=2)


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

            await eventually(lambda: gateway_is("reachable"))
            (root / "hold").touch()
            await publish(head, root, 2, rope_theta=2)
            await eventually(lambda: gateway_is("restarting"))
            loop = asyncio.get_running_loop()
            for url in (serve.url, router):
                began_s = loop.time()
                assert await generated(serve.session, url, wait_s=1.5) == (503, "EngineUnavailable")
                assert loop.time() - began_s > 1.4
                assert await generated(serve.session, url) == (503, "EngineUnavailable")
            asked = [{"wait_s": 200}, {"wait_s": 200, "min_version": 2}, {"wait_s": 200, "max_version": 1}]
            urls = (serve.url, router)
            answers = asyncio.gather(*(generated(serve.session, url, **each) for url in urls for each in asked))
            assert (await serve.ask("/health?held=ok"))[0] == 503
            await serve.until(lambda: "starting vllm on version 2" in serve.log)
            (root / "hold").unlink()
            assert await answers == [(2, 2), (2, 2), (409, "WeightVersionNotReady")] * 2
    finally:
        route.terminate()
        await route.wait()


@pytest.mark.extended
async def test_a_reload_waits_for_its_turn_and_gives_way_to_a_restart(head, root):
    slow = "from patchswarm.protocol.gossip.turns import ReloadTimes; ReloadTimes.expected_s = lambda *_: 1200"
    command = sys.executable, "-P", "-c", f"{slow}; from patchswarm.daemon.cli import main; main()"

    def other_is(reload):
        turn = Turn(stream="qwen", id="0", phase=Phase.RUNNING, setup="", reload=reload)
        member.node.service.hosts.register("other", Registration(turn=turn, ttl_s=600))

    await publish(head, root, 1)
    async with member_of(head, root) as member, serve_on(member.config.local.socket, root, command) as serve:
        await serve.serving(1)
        for old, new in (1, 2), (2, 4):
            other_is(Reload.ASIDE)
            await publish(head, root, old + 1)
            await saying([serve], f"version {old + 1} needs a long reload", 1)
            assert await generated(serve.session, serve.url) == (old, old)
            if new == 4:
                await publish(head, root, 4, rope_theta=2)
            other_is(Reload.SERVING)
            await serve.serving(new)
            assert await generated(serve.session, serve.url) == (new, new)
            assert serve.log.count('"starting vllm') == old
        status = (await serve.ask("/patchswarm/status"))[1]
        assert (status["note"], status["turn"]["reload"]) == ("", "serving")
