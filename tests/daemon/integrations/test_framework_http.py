"""The HTTP code of slime or miles on Ray, while two real routers stop and return. Run scripts/suites/slime."""

import asyncio
import contextlib
import json
import os
import signal
from pathlib import Path

import aiohttp
import pytest
from cpu_frameworks.ray_isolation import ray_environment
from daemon.gateway.drivers.contract_sglang import ContractSglang
from daemon.route.join_router import Router
from daemon.single import member_of
from local_fleet import free_port
from support.daemons.homes import Cluster
from support.timing import until

from daemon.gateway import host

TRAINER = Path(os.environ.get("PATCHSWARM_TEST_TRAINER", ""))
if not (CHECKOUT := os.environ.get(f"PATCHSWARM_{TRAINER.name.upper()}")):
    pytest.skip("needs a checkout of slime or miles: run scripts/suites/slime", allow_module_level=True)


async def start(cluster, line, **variables):
    """Run a module in the framework's environment."""
    paths = filter(None, (CHECKOUT, str(Path(__file__).parents[2]), os.environ.get("PYTHONPATH")))
    variables |= ray_environment(cluster.root / "r") | {"PYTHONPATH": os.pathsep.join(paths), "RAY_DEDUP_LOGS": "0"}
    pipes = dict.fromkeys(("stdin", "stdout"), asyncio.subprocess.PIPE)
    with cluster.calls_log.open("a") as log:
        process = await asyncio.create_subprocess_exec(
            TRAINER / "bin/python", "-Pm", *line.split(), env=os.environ | variables, stderr=log, **pipes
        )
    cluster.stack.push_async_callback(process.communicate)
    cluster.stack.callback(lambda: process.returncode is None and process.terminate())
    cluster.stack.callback(process.stdin.close)
    return process


async def own_router(cluster, worker):
    """Start the router that later releases of miles put in front of ours, and return its port."""
    flags = f"--host 127.0.0.1 --port {(port := free_port())} --worker-urls {worker} --policy manual --log-level error"
    await start(cluster, f"sglang_router.launch_router {flags} --disable-circuit-breaker --disable-health-check")

    async def is_ready():
        with contextlib.suppress(aiohttp.ClientError):
            async with cluster.session.get(f"http://127.0.0.1:{port}/readiness") as response:
                return response.ok

    await until(is_ready)
    return port


async def test_rollouts_updates_and_aborts_go_on_while_either_or_both_routers_are_down(root):
    async with Cluster(root) as cluster, contextlib.AsyncExitStack() as cluster.stack:
        enter, cluster.calls_log = cluster.stack.enter_async_context, root / "calls.log"
        log = cluster.calls_log.read_text
        await cluster.publish({"weights.txt": b"1"}, label="weight_v000001", allow_incomplete=True)
        socket, engine = (await enter(member_of(cluster.head, root))).config.local.socket, await enter(ContractSglang())
        gateway = await enter(host.gateway(socket, engine="sglang", engine_url=engine.url, wait_on_update_calls=True))
        cluster.session = await enter(aiohttp.ClientSession(connector=aiohttp.TCPConnector(force_close=True)))
        a, b = (Router(cluster, name, "--home", root / "head") for name in "ab")
        await asyncio.gather(a.until_ready(), b.until_ready())
        port = front = a.client.url.rpartition(":")[2]
        if (Path(CHECKOUT) / "miles/ray/rollout/external_engine_provider.py").exists():
            front = await own_router(cluster, a.client.url)
        line = f"support.trainers.framework_calls {TRAINER.name} {port} {front}"
        trainer = await start(cluster, line, PATCHSWARM_ROUTERS=b.client.url, PATCHSWARM_RETRY_S="60")

        async def call(names):
            trainer.stdin.write(f"{names}\n".encode())
            answer = await trainer.stdout.readline()
            assert answer, log()[-3000:]
            return json.loads(answer)

        assert await call("generate") == [1]
        await call("pause_generation")
        await a.end(signal.SIGKILL)
        await cluster.publish({"weights.txt": b"2"}, label="weight_v000002", allow_incomplete=True)
        await call("abort, flush_cache, update_weights_from_disk weight_v000002")
        assert (await gateway.ask("/is_paused")).json()["is_paused"]
        assert await call("generate, continue_generation") == [2, None]

        for running, returning, names, results in (b, a, "generate", [2]), (a, b, "abort", [None]):
            await running.end(signal.SIGKILL)
            waits = log().count("waiting up to 60 s")
            answers = asyncio.create_task(call(f"{names}, update_weights_from_disk weight_v000002"))
            await until(lambda: answers.done() or log().count("waiting up to 60 s") >= waits + 2)  # noqa: B023
            returning.start()
            assert await answers == [*results, None]
        assert await call("generate") == [2]
        assert "Distributed POST failed" not in log()
