"""`route --join` with its own daemon and HAProxy, while the head or another router is down."""

import asyncio
import contextlib
import shutil
import signal

import aiohttp
import pytest
from click.testing import CliRunner
from daemon.route.join_router import Router, cluster_behind_nat
from daemon.route.routers import command, complete, require_haproxy, succeeds
from local_fleet import free_port
from support.daemons.homes import STREAM
from support.system.cleaner import clean
from support.timing import PATIENCE_S, until

import patchswarm
from patchswarm.daemon.cli.app import main
from patchswarm.daemon.client.aio_client import AsyncClient
from patchswarm.daemon.errors import Exit
from patchswarm.daemon.route.config import READY_PATH

require_haproxy()


async def publish_token(cluster):
    return (await command("invite", "--publish", STREAM, "--home", cluster.head.home.root)).strip()


@contextlib.asynccontextmanager
async def streaming(cluster, router):
    """A response that has begun before the block must arrive whole after it."""
    await cluster.engine.allow(1)
    body = {"model": "model", "prompt": "hi", "max_tokens": 3, "stream": True}
    async with cluster.session.post(f"{router.client.url}/v1/completions", json=body) as response:
        assert (await response.content.readline()).startswith(b"data: {")
        yield
        await cluster.engine.allow(10**6)
        assert (await response.read()).endswith(b"[DONE]\n\n")


@pytest.mark.extended
async def test_two_routers_carry_a_run_while_either_or_the_head_is_down(root):
    async with cluster_behind_nat(root) as cluster:
        token = await publish_token(cluster)
        backup = await cluster.backup()  # which knows neither router
        a, b = (Router(cluster, name, "--join", token, "--peer-listen", f"127.0.0.1:{free_port()}") for name in "ab")
        await asyncio.gather(a.until_ready(), b.until_ready())
        gossip, head = cluster.host.driver.swarm.gossip, cluster.head.driver.node
        await until(lambda: len(gossip.nodes[head].trainers) == 2)

        async def barrier(version):
            for stage in ("committed", "serving"):
                assert (
                    await cluster.observer.wait_fleet(STREAM, version, until=stage, timeout_s=PATIENCE_S)
                ).total == 1

        await a.call("/pause")
        await a.crash()
        held = asyncio.create_task(b.version())
        await cluster.publish({"weights.txt": b"2"}, label="step_2", allow_incomplete=True)
        await b.call("/update_weights", {"weight_dir": "step_2"})
        await barrier(2)
        assert not held.done()
        await b.call("/resume")
        assert await held == 2

        async with streaming(cluster, b):
            before = gossip.nodes[head].incarnation
            await cluster.restore(backup)
            await until(lambda: gossip.nodes[head].incarnation != before)
            await b.call("/flush_cache")
            await until(lambda: len(gossip.nodes[head].trainers) == 2)
            await cluster.stop("head")
            a.start()
            await a.until_ready()

        await b.call("/pause")
        assert await b.end(signal.SIGTERM) == 0
        assert not (b.home / "patchswarm.sock").exists()
        assert (await cluster.gateway.ask("/is_paused")).json()["is_paused"]
        await a.call("/resume")
        endpoint, name = f"{b.client.url},{a.client.url}", cluster.host.driver.node.hex()
        hold = await asyncio.to_thread(patchswarm.hold, endpoint, name, 1, force=True, timeout_s=PATIENCE_S)
        assert (await complete(a.client, hold.headers)).headers["X-Weight-Version"] == "1"
        await asyncio.to_thread(patchswarm.release, endpoint, name, timeout_s=PATIENCE_S)
        await barrier(2)
        assert await a.version() == 2
        async with AsyncClient(a.home / "patchswarm.sock") as client:
            assert (await client.wait_fleet(STREAM, timeout_s=PATIENCE_S)).version == 2
        routers = [each for each in gossip.nodes.values() if each.is_router]
        assert [(each.all_heads, each.seeding) for each in routers] == [((), ())] * 2
        assert not [*root.glob(f"[ab]/slots/{STREAM}"), *cluster.homes["head"].invites.glob("*.jobs")]


@pytest.mark.slow
async def test_a_router_that_moves_while_the_head_is_down_is_ready_only_once_it_routes(root):
    async def first_answer(router):
        async def is_ready():
            with contextlib.suppress(aiohttp.ClientConnectorError):
                return await succeeds(router.client.ask(READY_PATH))

        await until(is_ready)
        return await router.version()

    async with cluster_behind_nat(root) as cluster:
        token = await publish_token(cluster)
        line = "--join", token, "--reconfigure", "--shutdown-delay=0.1s", "--peer-listen"
        a, b = (Router(cluster, name, *line, f"127.0.0.1:{free_port()}") for name in "ab")
        assert await asyncio.gather(first_answer(a), first_answer(b)) == [1, 1]
        gossip, head = cluster.host.driver.swarm.gossip, cluster.head.driver.node
        await until(lambda: len(gossip.nodes[head].trainers) == 2)
        await cluster.stop("head")
        async with streaming(cluster, a):
            a.process.terminate()
            await until(lambda: "router stopping" in a.log.read_text())
        assert await asyncio.to_thread(a.process.wait) == 0
        a.line[-1] = f"127.0.0.1:{free_port()}"
        a.start()
        assert await first_answer(a) == 1
        await a.call("/pause")
        await b.call("/resume")
        assert await a.version() == 1


@pytest.mark.extended
async def test_haproxys_sockets_survive_a_cleaner_and_come_back_after_a_deletion(root):
    async with cluster_behind_nat(root) as cluster:
        router = Router(cluster, "head")
        await router.until_ready()
        async with streaming(cluster, router):
            assert list(router.tmp.glob("*/admin.sock"))
            shutil.rmtree(router.tmp.rename(root / "deleted"))  # at once, because the router makes a new folder there
            await until(lambda: router.log.read_text().count("router ready") == 2)
            await router.until_ready()
        assert await router.version() == 1
        files = set(router.tmp.rglob("*"))
        (router.tmp / "litter").touch()
        await asyncio.to_thread(clean, router.tmp)
        assert set(router.tmp.rglob("*")) == files
        assert await router.end(signal.SIGTERM) == 0
        assert not list(router.tmp.iterdir())


async def test_only_join_joins_and_a_mistake_spends_no_token(root, cluster):
    token = await publish_token(cluster)
    taken = cluster.head.config.node.listen
    line = ["route", "--stream", STREAM, "--home", str(root / "new"), "--listen", f"127.0.0.1:{free_port()}"]
    for arguments, code in (
        ([], Exit.HOME),
        (["--advertise", taken], Exit.BAD_INPUT),
        (["--join", ""], Exit.BAD_INPUT),
        (["--join", token, "--stream", "other"], Exit.BAD_INPUT),
        (["--join", token, "--listen", taken], Exit.IN_USE),
        (["--join", token, "--peer-listen", taken], Exit.IN_USE),
    ):
        done = await asyncio.to_thread(CliRunner(env={"PATCHSWARM_JOIN_TOKEN": token}).invoke, main, line + arguments)
        assert done.exit_code == code, done.output
    assert not (root / "new").exists()
