"""Two real vLLM hosts, one of them without the trainer's --logprobs-mode. Run this with scripts/suites/engines."""

import asyncio
import contextlib

import pytest
from daemon.single import member_of, short_path
from engines.conftest import HEADERS, KEY, output, probe, write_checkpoints
from local_fleet import COMMAND, free_port
from real_engines.launch import RealEngine
from support.timing import until

from daemon.gateway import host
from patchswarm import AsyncClient

SETUPS = ("vllm-two-hosts",)
FLAGS = '--logprobs-mode processed_logprobs --generation-config vllm --hf-overrides {"head_dtype":"float32"}'
DECLARED = {"logprobs_mode": "processed_logprobs", "sampling_defaults": "engine", "fp32_head": True}


async def logprob(server):
    answer = await server.ask("/v1/completions", probe(max_tokens=1, temperature=0.05, seed=1), headers=HEADERS)
    assert answer.status == 200, answer.body
    return output(answer.json())[1][0]


async def test_every_rollout_has_the_declared_logprobs(setup, head, tmp_path):
    checkpoints, gateways = write_checkpoints(tmp_path, setup), []
    async with contextlib.AsyncExitStack() as stack:
        root, engines = stack.enter_context(short_path()), {}
        client = await stack.enter_async_context(AsyncClient(head.config.local.socket))
        for name, flags in ("good", FLAGS.split()), ("odd", FLAGS.split()[2:]):
            engines[name] = RealEngine("vllm", checkpoints.first, tmp_path / name, key=KEY, arguments=flags)
            stack.callback(engines[name].stop)
            engines[name].start()
        await client.publish(checkpoints.first, stream="qwen")
        for name, engine in engines.items():
            await asyncio.to_thread(engine.wait_ready)
            socket = (await stack.enter_async_context(member_of(head, root, name, site=name))).config.local.socket
            options = {"engine": "vllm", "engine_url": engine.url, "engine_keys": (KEY,), "watch_s": 1.0}
            gateways.append(await stack.enter_async_context(host.gateway(socket, **options)))
        (good, odd), listen = gateways, f"127.0.0.1:{free_port()}"
        line = ("route", "--stream", "qwen", "--listen", listen, "--max-lag", "9", "--home", head.home.root)
        route = await asyncio.create_subprocess_exec(COMMAND, *line, stderr=asyncio.subprocess.PIPE)
        stack.push_async_callback(route.communicate)
        stack.callback(route.terminate)
        while b"gateway added" not in (entry := await route.stderr.readline()):
            assert entry
        await until(lambda: all(each.updater.settings.actual for each in gateways), 240)
        await client.wait_fleet("qwen", 1, hosts=2, timeout_s=240)
        print("logprobs by host:", both := [await logprob(each) for each in gateways])
        assert both[0] > both[1] + 0.5
        assert ["--logprobs-mode" in each for each in (await client.fleet("qwen")).warnings] == [True, True]

        await client.publish(checkpoints.middle, stream="qwen", engine_settings=DECLARED | {"deterministic": False})
        result = await client.wait_fleet("qwen", 2, timeout_s=240)
        assert (result.total, [each.site for each in result.refused]) == (1, ["odd"])
        assert "declares --logprobs-mode processed_logprobs, but" in result.refused[0].problem
        assert good.status.settings["qwen"].verdict == "match"
        router = host.Gateway(f"http://{listen}", good.session, None)
        assert [await logprob(router) for _ in range(8)] == pytest.approx([await logprob(good)] * 8)
        refused = await odd.ask("/v1/completions", probe(), headers=HEADERS)
        assert (refused.status, refused.json()["error"]["type"]) == (503, "EngineSettings")
