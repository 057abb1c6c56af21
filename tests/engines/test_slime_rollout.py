"""slime's own rollout code, in front of a router and two `serve` hosts that accept no connections."""

import asyncio
import contextlib
import importlib
import os
import sys
from argparse import Namespace
from unittest import mock

import pytest
from engines.conftest import REAL
from local_fleet import COMMAND, clean_environment, free_port
from real_engines.launch import serve_with
from support.daemons.serving import Serve
from support.engines import stand_in_engine

from patchswarm import AsyncClient
from patchswarm.daemon.node.pki import enrollment

SETUPS = ("sglang-served",)
TOKENS = 500


@pytest.fixture
def slime(monkeypatch):
    if not (checkout := os.environ.get("PATCHSWARM_SLIME")):
        pytest.skip("slime is not on PyPI: name a checkout in PATCHSWARM_SLIME")
    monkeypatch.syspath_prepend(checkout)
    monkeypatch.setitem(sys.modules, "httpx", importlib.import_module("httpx2"))  # its successor, which we install
    for name in ("ray", "pylatexenc"):  # it imports them for its actors and rewards
        monkeypatch.setitem(sys.modules, name, mock.MagicMock())
    sys.modules["ray"].is_initialized.return_value = False
    yield importlib.import_module("slime.rollout.sglang_rollout")
    for name in [name for name in sys.modules if name.partition(".")[0] == "slime"]:  # they keep a client and arguments
        del sys.modules[name]


class Arguments(Namespace):
    def __getattr__(self, name):
        """slime's other options are off."""


@pytest.mark.real_start
async def test_slime_finishes_a_preempted_sample_on_another_host(setup, slime, head, root):
    model, port = pytest.importorskip("real_engines.models").write_model(root / "model"), free_port()
    await head.publish("qwen", model, label="weight_v000007")
    args = Arguments(
        hf_checkpoint=str(model),
        sglang_router_ip="127.0.0.1",
        sglang_router_port=port,
        sglang_server_concurrency=8,
        rollout_num_engines=1,
        group_rm=True,
    )
    (http := importlib.import_module("slime.utils.http_utils")).init_http_client(args)
    sampling = {"max_new_tokens": TOKENS, "ignore_eos": True}

    async with contextlib.AsyncExitStack() as stack:
        stack.push_async_callback(http._http_client.aclose)
        hosts = []
        for name in "ab":
            (root / name).mkdir()
            if REAL:
                arguments, environment = serve_with("sglang", root / name)
            else:
                arguments = ["--engine", "sglang", "--engine-env", stand_in_engine.install(root / "env")]
                arguments, environment = [*arguments, "--", "--stall", TOKENS * (name == "a")], clean_environment()
            token = enrollment.invite(head.home, head.identity, head.config, ttl_s=600, uses=1)
            line = ["--home", root / name / "home", "--join", token, "--site", name, "--listen", "", "--stream", "qwen"]
            line += ["--update-calls", "wait", "--grace", "0"]
            line += ["--gateway-advertise", "127.0.0.2", *arguments]  # nothing listens there, so it needs a tunnel
            hosts.append(await stack.enter_async_context(Serve(root, line, environment, 900)))
        line = ("route", "--stream", "qwen", "--listen", f"127.0.0.1:{port}", "--home", head.home.root)
        route = await asyncio.create_subprocess_exec(COMMAND, *line, "--balance", "roundrobin")
        stack.push_async_callback(route.wait)
        stack.callback(route.terminate)
        client = await stack.enter_async_context(AsyncClient(head.config.local.socket))
        await client.wait_fleet("qwen", 1, hosts=2, timeout_s=600)

        async def running(each):
            return (await each.ask("/v1/loads"))[1]["loads"][0]["num_running_reqs"]

        async def start_on_first_host(hook):
            for _ in range(20):
                before = [await running(each) for each in hosts]
                sample = slime.Sample(prompt="The weights are", generate_function_path=hook)
                task = asyncio.create_task(slime.generate_and_rm(args, sample, dict(sampling)))
                stack.callback(task.cancel)
                while sum(now := [await running(each) for each in hosts]) <= sum(before):
                    if task.done() and task.result():
                        break
                if now[0] > before[0]:
                    return task
            pytest.fail("the first host gets no requests")

        # The first sample has the hook. The second has none, as in the recipe of 0.2.0, so the router repeats it.
        tasks = [await start_on_first_host(hook) for hook in ("patchswarm.integrations.slime_rollout.generate", None)]
        busy = hosts[0]
        busy.process.terminate()
        assert await busy.ended() == 0

        for sample, parts in zip(await asyncio.gather(*tasks), (2, 1), strict=True):
            assert sample.status == slime.Sample.Status.TRUNCATED
            assert sample.response_length == len(sample.rollout_log_probs) == TOKENS
            assert sample.weight_versions == ["7"] * parts
