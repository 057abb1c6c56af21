"""Hosts of one format each: real `serve` processes and daemons, with a stand-in for the engine."""

import asyncio
import contextlib
import json
import re

import aiohttp
import pytest
from daemon.gateway.drivers.contract_engine import write_weights
from daemon.gateway.drivers.contract_vllm import ContractVllm
from daemon.serve.hosts import REQUEST, events, generated, patched
from local_fleet import COMMAND, clean_environment, free_port
from support.daemons.serving import Serve
from support.engines import stand_in_engine
from support.timing import until

from patchswarm import AsyncClient
from patchswarm.daemon.cli.cluster import setup
from patchswarm.daemon.config.home import Home
from patchswarm.daemon.errors import Exit
from patchswarm.daemon.serve.nodes.group_token import VARIABLE
from patchswarm.protocol.gossip.formats import tags_of
from patchswarm.protocol.wire.manifest import Format

OFFSETS = {"bf16": 0, "fp8": 800}
"""What each format adds to a step's number in the weights."""


def folder_of(root, step, name):
    folder = write_weights(root / f"{name}-{step}", step + OFFSETS[name])
    (folder / "config.json").write_text(json.dumps({"rope_theta": 1}))
    return folder


async def publish(head, root, step, names=tuple(OFFSETS), *, only=None):
    for name in only or names:
        own = Format(name, name != "bf16", step.to_bytes(8), tags_of(names))
        await head.publish(f"qwen.{name}" if own.is_further else "qwen", folder_of(root, step, name), format=own)


def stored(home):
    return sorted(each.name for each in (home / "slots").glob("[!.]*") if each.is_dir())


def model_name(serve):
    line = events(serve, "started")[-1]["started"]
    return line[line.index("--served-model-name") + 1]


@pytest.fixture
def serve(head, root):
    token, engines = head.invite(uses=8), stand_in_engine.install(root / "env", forked=True)

    def start(home, *more, stream="qwen", **how):
        line = ["--stream", stream, "--engine", "vllm", "--engine-env", engines, "--home", root / home]
        line += ["--join", token, "--site", "b", "--listen", "", *more]
        return Serve(root, line, clean_environment() | {"HOME": str(root), VARIABLE: "the-nodes-of-this-engine"}, **how)

    return start


@pytest.mark.extended  # the main check that a host stores one format
async def test_hosts_wait_for_the_first_publish_and_then_store_only_their_format(head, root, serve):
    async with serve("a", "--format", "bf16") as main, serve("b", "--format", "FP8") as further:
        for host in main, further:
            await host.answering("/health?unpublished=ok&held=ok", lambda code, _: code == 200)
        code, body = await further.ask("/v1/completions", REQUEST)
        assert (code, body["error"]["type"]) == (503, "EngineUnavailable")
        await further.until(lambda: "waiting for the first version of stream qwen in the format fp8" in further.log)
        async with further.session.get(further.url + "/patchswarm/metrics") as liveness:
            assert liveness.status == 200
        await publish(head, root, 1, only=["bf16"])
        await main.serving(1)
        assert "has no format" not in further.log
        await publish(head, root, 1, only=["fp8"])
        await further.serving(1)
        await publish(head, root, 2)
        for host, name in (main, "bf16"), (further, "fp8"):
            await host.serving(2)
            assert await generated(host) == (2, 2 + OFFSETS[name])
            assert ((await host.ask("/v1/completions", REQUEST))[1]["weight_format"], model_name(host)) == (
                name,
                "qwen",
            )
        assert (stored(root / "a"), stored(root / "b")) == (["qwen"], ["qwen.fp8"])


@pytest.mark.slow
async def test_a_wrong_name_gets_the_right_ones_and_a_signal_ends_the_wait(head, root, serve):
    async with serve("a", "--format", "fp4") as waiting:
        await head.publish("qwen", folder_of(root, 1, "bf16"))
        await waiting.until(lambda: "so far its trainer names no formats" in waiting.log)
        await waiting.answering("/health?unpublished=ok&held=ok", lambda code, _: code == 503)
        waiting.process.terminate()
        assert await waiting.ended() == 0
    await publish(head, root, 2)
    async with serve("a", "--format", "fp4", command=patched("daemon.gateway.format_choice", "UNKNOWN_S = 1")) as wrong:
        assert await wrong.ended() == Exit.BAD_INPUT
        assert "stream qwen has no format fp4; it has bf16, fp8" in wrong.log.splitlines()[-1]
    assert stored(root / "a") == []


@pytest.mark.slow
async def test_a_trainers_home_refuses_its_streams_format_but_serves_a_stream_that_is_only_named_so(head, root, serve):
    await publish(head, root, 1)
    await head.publish("qwen.old", folder_of(root, 7, "bf16"))
    home, token = Home.at(root / "a"), head.invite(uses=1, publish="qwen")
    await asyncio.to_thread(setup.enroll, token, home, site="b", listen="", advertise=(), quiet=True)
    home.config.write_text(re.sub(r"(?m)^follow = .*", 'follow = ["qwen", "qwen.old"]', home.config.read_text()))
    async with serve("a", stream="qwen.fp8") as host:
        assert await host.ended() == Exit.HOME
        assert "so it keeps no copy of qwen.fp8" in host.log.splitlines()[-1]
    async with serve("a", stream="qwen.old") as host:
        await host.serving(1)
        assert await generated(host) == (1, 7)


@pytest.mark.slow
async def test_a_home_that_follows_only_one_format_serves_it(head, root, serve):
    await publish(head, root, 1)
    home, joining = Home.at(root / "a"), {"site": "b", "listen": "", "advertise": (), "quiet": True}
    await asyncio.to_thread(setup.enroll, head.invite(), home, streams={"follow": ("qwen.fp8",)}, **joining)
    async with serve("a", "--format", "fp8", "--reconfigure") as host:
        await host.serving(1)
        assert (await generated(host), stored(home.root)) == ((1, 801), ["qwen.fp8"])


@pytest.mark.slow
async def test_a_home_changes_its_format_and_is_held_there(head, root, serve):
    for step in 1, 2:
        await publish(head, root, step)
    async with serve("a") as host:
        await host.serving(2)
        host.process.terminate()
        await host.ended()
    async with serve("a", "--format", "fp8", "--hold", 1) as host, AsyncClient(head.config.local.socket) as client:
        await host.serving(1)
        assert await generated(host) == (1, 801)
        assert (await host.ask("/v1/completions", REQUEST))[1]["weight_format"] == "fp8"

        async def is_listed():
            return any(each.format == "fp8" and each.gateways for each in (await client.fleet("qwen")).hosts)

        await host.until(is_listed)
        code, hold = await host.ask("/patchswarm/hold", {"stream": "qwen", "version": 2, "wait_s": 60})
        assert (code, hold["stream"], hold["reached"], await generated(host)) == (200, "qwen", True, (2, 802))
        assert (await host.ask("/v1/completions", REQUEST))[1]["weight_format"] == "fp8"


@pytest.mark.slow
@pytest.mark.parametrize("name", OFFSETS)
async def test_the_base_goes_to_the_stream_of_the_format(head, root, serve, name):
    for each in OFFSETS:
        own = Format(each, each != "bf16", bytes(8), tags_of(OFFSETS))
        stream = f"qwen.{each}" if own.is_further else "qwen"
        await head.publish(stream, folder_of(root, 0, each), format=own, register_only=True)
    async with serve("a", "--format", name, "--base", root / f"{name}-0") as host:
        await host.serving(1)
        assert await generated(host) == (1, OFFSETS[name])
        assert "local base matches" in host.log


@pytest.mark.slow
async def test_the_nodes_of_an_engine_must_have_one_format_under_either_of_its_names(head, root, serve):
    await publish(head, root, 1)
    group = ["--group-port", free_port(), "--", "--nnodes", "2", "--master-addr", "127.0.0.1", "--node-rank"]
    async with serve("n0", "--format", "fp8", *group, 0) as first:
        async with serve("other", "--format", "bf16", *group, 1) as other:
            await other.until(lambda: "--stream" in other.log and "qwen.fp8" in other.log, running=False)
        async with serve("n1", *group, 1, stream="qwen.fp8") as second:
            await first.serving(1)
            assert await generated(first) == (1, 801)
            await second.until(lambda: events(second, "started"))
            assert (model_name(first), model_name(second)) == ("qwen", "qwen")
            assert (stored(root / "n0"), stored(root / "n1")) == (["qwen.fp8"], ["qwen.fp8"])


@pytest.mark.slow
async def test_the_host_of_a_deleted_format_is_not_ready_and_says_why(head, root, serve):
    async def delete(stream):
        assert (await head.command("stream", "delete", stream, "--yes")).returncode == 0

    async def unready(host, why):
        await host.answering("/health", lambda code, body: code == 503 and why in str(body))
        await host.until(lambda: why in host.log)

    await publish(head, root, 1)
    async with serve("a", "--format", "fp8", command=patched("daemon.gateway.format_choice", "_WATCH_S = 0.1")) as host:
        await host.serving(1)
        await delete("qwen.fp8")
        await unready(host, "format was deleted from stream qwen")
        await publish(head, root, 2)
        await host.serving(2)
        await host.answering("/health", lambda code, _: code == 200)
        await delete("qwen")
        await head.publish("qwen", folder_of(root, 3, "fp8"), format=Format("fp8", False, bytes(8), tags_of(["fp8"])))
        await unready(host, "fp8 is now the first format of qwen")
        host.process.terminate()
        await host.ended()
    async with serve("a", stream="qwen.fp8") as host:
        await host.until(lambda: "fp8 is the first format of qwen" in host.log)
        host.process.terminate()
        await host.ended()
    async with serve("a", "--format", "fp8") as host:
        await host.serving(3)
        assert await generated(host) == (3, 803)


@pytest.mark.slow
async def test_the_gateway_command_takes_a_format(head, root):
    await publish(head, root, 1)
    async with ContractVllm() as engine, aiohttp.ClientSession() as session:
        address = f"127.0.0.1:{free_port()}"
        line = ["gateway", "--stream", "qwen", "--engine", "vllm", "--engine-url", engine.url, "--listen", address]
        refused = await head.command(*line, "--format", "f p")
        assert (refused.returncode, "is not a name such as fp8" in refused.stderr) == (Exit.BAD_INPUT, True)
        line += ["--format", "Fp8", "--home", head.home.root]
        process = await asyncio.create_subprocess_exec(COMMAND, *map(str, line), env=clean_environment())

        async def answer():
            with contextlib.suppress(aiohttp.ClientError):
                body = {"prompt": "a", "weight_version": {"formats": ["fp8"]}}
                async with session.post(f"http://{address}/v1/completions", json=body) as response:
                    return response.ok and await response.json()

        try:
            assert ((await until(answer))["weight_format"], engine.weights) == ("fp8", 801)
        finally:
            process.terminate()
        assert await process.wait() == 0
