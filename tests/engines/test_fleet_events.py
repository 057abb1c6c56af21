"""A real engine goes through a join, a trainer's restart and an outage with one load, and then equals a fresh engine.

The steps go round in a circle. Each event ends on the checkpoint that the fresh engine has loaded by itself.
"""

import asyncio
import contextlib
import re
import sys

import pytest
from benchmarks.soak.relay import Link, serve_proxy
from local_fleet import LocalFleet, Node, free_port
from real_engines import models
from real_engines.launch import RealEngine, serve_with
from support.daemons.serving import Serve
from support.ranks.plain_job import job

from .conftest import KEY, LOADS, first_output, output, probe

SETUPS = ("vllm-served",)
SITE, OUTAGE_STEPS, WAIT_S = "eu-west/b", 40, 240


@pytest.mark.real_start
async def test_a_join_a_requeued_trainer_and_an_outage_need_no_reload(setup, root):
    circle = [models.write_model(root / "step-0", hidden=256)]
    for seed in range(1, 7):
        circle.append(models.write_step(circle[0], root / f"step-{seed}", seed=seed, fraction=0.0005))
    with RealEngine("vllm", circle[0], root, key=KEY, plugin=False) as engine:
        fresh = first_output(engine, setup)

    def add(site, *joining):
        name = f"node{len(fleet.nodes)}"
        node = fleet.nodes[name] = Node(root, name, site)
        node.join(*joining)
        node.start()
        return node

    def requeue(nodes):
        trainer.close()
        sockets = [node.client.socket for node in nodes]
        return trainer.enter_context(job((sys.executable, "-P"), sockets, "qwen", str(circle[0])))

    async def step(number):
        version, share = await asyncio.to_thread(publish, circle[number])
        assert version == 1 or share < 0.02
        return version

    async def generate(version):
        await serve.serving(version)
        status, answer = await serve.ask("/v1/completions", probe(model="qwen"))
        assert (status, answer["weight_version"]) == (200, str(version))
        assert len(re.findall(LOADS["vllm"], serve.output + serve.log)) == 1
        return output(answer)

    with LocalFleet(root) as fleet, contextlib.ExitStack() as trainer, contextlib.closing(Link()) as link:
        head = fleet.add_head()
        token = head.invite("--publish", "qwen")
        publish = requeue(nodes := [add(head.site, token) for _ in range(2)])
        for number in (1, 2):  # the neighbours' files stay at these versions
            neighbour = add(SITE, head.invite(), "--rebuild", "on-demand")
            assert neighbour.client.wait("qwen", await step(number), WAIT_S)
            with neighbour.client.lease("qwen"):
                pass
        await step(3)

        host = Node(root, "host", SITE)
        arguments, environment = serve_with("vllm", root)
        joining = ["--home", host.home, "--join", head.invite(), "--site", SITE, "--rebuild", "on-demand"]
        joining += ["--proxy", f"http://127.0.0.1:{(port := free_port())}", "--stream", "qwen"]
        joining += ["--no-delta-check"]  # a fleet's first engine pays for it; test_vouch.py shows that no other does
        with contextlib.closing(await serve_proxy(port, link, link)):
            async with Serve(root, [*joining, *arguments], environment, 900) as serve:
                await serve.until(lambda: "starting vllm on version" in serve.log)
                files = host.client.status("qwen").files.version
                assert await generate(await step(4)) != fresh
                assert await generate(await step(0)) == fresh

                assert await generate(await step(5)) != fresh
                nodes[0].kill()
                publish = requeue([nodes[1], await asyncio.to_thread(add, head.site, token)])
                assert await generate(await step(0)) == fresh

                assert await generate(before := await step(6)) != fresh
                async with link.failing("refuse"):
                    for number in reversed(range(OUTAGE_STEPS)):
                        version = await step(number % len(circle))
                    assert host.client.version("qwen").version == before
                assert await generate(version) == fresh
                assert (await serve.ask("/patchswarm/verify", {}))[1]["match"]
                assert host.client.status("qwen").files.version == files
