"""One real engine on two hosts, each with its own network, /dev/shm and home, under `patchswarm serve`."""

import asyncio
import contextlib
import json
import os
import signal

import pytest
from real_engines import models
from real_engines.install import device
from real_engines.launch import serve_with
from support.daemons.serving import alive, descendants
from support.system import hosts

from .conftest import ARGUMENTS, VLLM_REPLICAS, output, probe

SETUPS = ("nodes",)
pytestmark = pytest.mark.real_start


class Engine:
    """The head, and `serve` on both nodes."""

    def __init__(self, setup, root, stack):
        self.setup, self.root, self.stack = setup, root, stack
        outside, *self.hosts = stack.enter_context(hosts.hosts_of(root, "trainer", "first", "second"))
        self.head = stack.enter_context(hosts.head_on(outside, root))
        self.token = self.head.invite("--uses", "2")
        self.nodes = {}

    async def start(self, rank):
        host, first, kind = self.hosts[rank], self.hosts[0].address, self.setup.split("-")[0]
        arguments, environment = serve_with(kind, self.root / host.name)
        cores = sorted(os.sched_getaffinity(0))
        environment |= {
            "PATCHSWARM_JOIN_TOKEN": self.token,
            "PATCHSWARM_GROUP_TOKEN": "the nodes of this engine",
            "XDG_CACHE_HOME": str(self.root / host.name / "cache"),
            "GLOO_SOCKET_IFNAME": hosts.DEVICE,
            "VLLM_HOST_IP": host.address,
            "SGLANG_HOST_IP": host.address,
            "SGLANG_CPU_OMP_THREADS_BIND": f"{cores[0]}|{cores[-1]}",
        }
        environment |= VLLM_REPLICAS if "dp2" in self.setup else {}
        environment |= {"CUDA_VISIBLE_DEVICES": str(rank)} if device() != "cpu" else {}
        options = ["--home", self.root / host.name / f"home-{rank}", "--site", "b", "--stream", "qwen"]
        options += ["--rebuild", "each-step"] if "each_step" in self.setup else ["--rebuild", "on-demand"]
        arguments += [*ARGUMENTS[self.setup].split(), "--nnodes", 2, "--node-rank", rank]
        arguments += ["--master-addr", first] if kind == "vllm" else ["--dist-init-addr", f"{first}:29501"]
        serve = hosts.ServeOn(host, self.root / host.name, [*options, *arguments], environment, 900)
        self.nodes[rank] = await self.stack.enter_async_context(serve)

    async def update(self, checkpoint, version):
        """Publish a checkpoint, and return the gateway's move."""
        self.head.publish(checkpoint, "qwen")
        status = await self.nodes[0].serving(version, starts=0)
        assert status["stale_modules"] == []
        return status["moves"][-1]

    async def generate(self, version):
        """Return the output of each replica."""
        answers = []
        for replica in ("0", "1") if "dp2" in self.setup else (None,):
            body = probe(model="qwen", weight_version={"exact_version": version})
            headers = {"X-Data-Parallel-Rank": replica} if replica else {}
            status, answer = await self.nodes[0].ask("/v1/completions", body, headers)
            assert (status, answer.get("weight_version")) == (200, str(version)), answer
            answers.append(output(answer))
        return answers

    def fleet(self, version):
        self.head.command("wait", "--stream", "qwen", "--version", str(version), "--hosts", "1", "--until", "serving")
        return self.head.command("fleet", "--stream", "qwen").stdout


@pytest.fixture
async def engine(setup, root):
    if lacking := hosts.missing():
        pytest.skip(f"needs {lacking}")
    async with contextlib.AsyncExitStack() as stack:
        yield Engine(setup, root, stack)
        for path in sorted(root.glob("*/*.log")):  # pytest shows this after a failure
            print(path, path.read_text(errors="replace")[-8000:], sep="\n")


async def test_an_engine_on_two_nodes_takes_deltas_and_restarts_as_a_whole(setup, engine, root):
    first = models.write_model(root / "step-1", moe="moe" in setup)
    second = models.write_step(first, root / "step-2", seed=1)
    third = models.write_step(second, root / "step-3", seed=2)
    engine.head.publish(first, "qwen")
    for rank in (1, 0):
        await engine.start(rank)
    leader = engine.nodes[0]
    assert [move["method"] for move in (await leader.serving(1, starts=0))["moves"]] == ["start"]
    assert (await engine.nodes[1].ask("/health"))[0] == 200
    fresh = await engine.generate(1)

    move = await engine.update(second, 2)
    assert (move["method"], move["checked"]) == ("delta", True), move
    for version, checkpoint in enumerate((third, first, third), 3):
        move = await engine.update(checkpoint, version)
        assert move["method"] == "delta", move
        updated = await engine.generate(version)
        assert (updated == fresh) == (checkpoint == first)
    assert (move["checked"], move["relative"]) == (False, "each_step" not in setup), move
    verified = (await leader.ask("/patchswarm/verify", {}))[1]
    assert (verified["match"], [rank["checked"] > 0 for rank in verified["ranks"]]) == (True, [True, True])
    table = engine.fleet(5)
    assert [line.split()[0] for line in table.splitlines()[2:]] == ["first"], table

    old = leader.keeper_of("--nnodes") + descendants(engine.nodes[1].process.pid)
    engine.nodes[1].process.kill()
    await leader.until(lambda: not alive(old))
    await leader.until(lambda: "is gone" in leader.log)
    assert (await leader.ask("/health"))[0] == 503
    await engine.start(1)
    await leader.serving(5, starts=2)
    assert await engine.generate(5) == updated, "a fresh engine on the version that deltas had led to"
    move = await engine.update(first, 6)
    assert (move["method"], move["checked"]) == ("delta", False), move
    assert await engine.generate(6) == fresh

    if setup.startswith("vllm-tp2"):
        config = json.loads((second / "config.json").read_text())
        (second / "config.json").write_text(json.dumps(config | {"model_type": "qwen9"}))
        engine.head.publish(second, "qwen")
        await leader.serving(6, starts=3)
        assert await engine.generate(6) == fresh, "both nodes have gone back to the last good version"
        await engine.update(third, 8)
        assert await engine.generate(8) == updated
    if "pp2" in setup:
        await freeze(engine)
    everything = [pid for node in engine.nodes.values() for pid in descendants(node.process.pid)]
    for node in engine.nodes.values():
        node.process.terminate()
    assert [await node.ended() for node in engine.nodes.values()] == [0, 0]
    assert alive(everything) == []


async def freeze(engine):
    """Stop the second node's rank. Its `serve` goes on answering, so only the gateway's probe can notice."""
    leader, (_, _, *workers) = engine.nodes[0], engine.nodes[1].keeper_of("--nnodes")
    assert workers
    for pid in workers:
        os.kill(pid, signal.SIGSTOP)
    async with asyncio.timeout(200):
        status, answer = await leader.ask("/v1/completions", probe(model="qwen"))
    assert status in {502, 503}, answer
    assert (await leader.ask("/health"))[0] == 503
