"""`route --join` with its own daemon and HAProxy, while the head or another router is down."""

import asyncio
import contextlib
import os
import shutil
import signal
import socket
import subprocess

import aiohttp
import pytest
from click.testing import CliRunner
from daemon.gateway.drivers.contract_vllm import ContractVllm
from daemon.route.test_haproxy import complete
from daemon.single import member_of
from local_fleet import COMMAND, clean_environment, free_port
from support.cleaner import clean
from support.homes import STREAM, Cluster

import patchswarm
from daemon.gateway import host
from patchswarm.daemon.cli.app import main
from patchswarm.daemon.client.aio_client import AsyncClient
from patchswarm.daemon.errors import Exit
from patchswarm.daemon.gateway.access import Access
from patchswarm.daemon.route.config import READY_PATH


class Router:
    """One command line, which can be run again."""

    def __init__(self, cluster, name, *arguments):
        self.home, self.log, self.tmp = (cluster.root / f"{name}{end}" for end in ("", ".route.log", ".tmp"))
        self.tmp.mkdir()
        listen = f"127.0.0.1:{free_port()}"
        self.line = [COMMAND, "route", "--stream", STREAM, "--home", self.home, "--listen", listen, *arguments]
        self.client = host.Gateway(f"http://{listen}", cluster.session, None)
        self.start()
        cluster.stack.push_async_callback(self.end, signal.SIGTERM)

    def start(self):
        with self.log.open("a") as log:
            self.process = subprocess.Popen(self.line, stderr=log, env=clean_environment() | {"TMPDIR": str(self.tmp)})

    async def end(self, number):
        self.process.send_signal(number)
        return await asyncio.to_thread(self.process.wait)

    async def crash(self):
        os.kill(int((self.home / "lock").read_text()), signal.SIGKILL)
        await self.end(signal.SIGKILL)

    async def until_ready(self):
        for _ in range(1200):
            assert self.process.poll() is None, self.log.read_text()
            with contextlib.suppress(aiohttp.ClientError):
                workers = await self.client.ask("/workers")
                if workers.status == 200 and workers.json()["workers"][0]["is_healthy"]:
                    return
            await asyncio.sleep(0.1)
        pytest.fail(self.log.read_text())

    async def call(self, path, body=None):
        answer = await self.client.ask(path, body, method="POST")
        assert answer.status == 200, answer.body

    async def version(self):
        answer = await complete(self.client)
        assert answer.status == 200, answer.body
        assert answer.headers["X-Patchswarm-Gateway"].endswith(".tunnel")
        return int(answer.headers["X-Weight-Version"])


@contextlib.asynccontextmanager
async def cluster_behind_nat(root):
    """A head, and a host with no peer port whose gateway advertises an address that refuses connections."""
    async with Cluster(root) as cluster, contextlib.AsyncExitStack() as cluster.stack:
        enter, closed = cluster.stack.enter_async_context, cluster.stack.enter_context(socket.socket())
        closed.bind(("127.0.0.1", 0))
        await cluster.publish({"weights.txt": b"1"}, label="step_1", allow_incomplete=True)
        cluster.host, cluster.engine = await enter(member_of(cluster.head, root)), await enter(ContractVllm())
        settings = {"wait_on_update_calls": True, "access": Access(advertise=f"127.0.0.1:{closed.getsockname()[1]}")}
        path = cluster.host.config.local.socket
        cluster.gateway = await enter(host.gateway(path, engine="vllm", engine_url=cluster.engine.url, **settings))
        cluster.session = await enter(aiohttp.ClientSession(connector=aiohttp.TCPConnector(force_close=True)))
        cluster.observer = await enter(AsyncClient(path))
        yield cluster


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
        token = (await cluster.command("head", "invite", "--publish", STREAM)).stdout.strip()
        backup = await cluster.backup()  # which knows neither router
        a, b = (Router(cluster, name, "--join", token, "--peer-listen", f"127.0.0.1:{free_port()}") for name in "ab")
        await asyncio.gather(a.until_ready(), b.until_ready())
        gossip, head = cluster.host.driver.swarm.gossip, cluster.head.driver.node
        await cluster.until(lambda: len(gossip.nodes[head].trainers) == 2)

        async def barrier(version):
            for until in ("committed", "serving"):
                assert (await cluster.observer.wait_fleet(STREAM, version, until=until, timeout_s=30)).total == 1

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
            await cluster.until(lambda: gossip.nodes[head].incarnation != before)
            await b.call("/flush_cache")
            await cluster.until(lambda: len(gossip.nodes[head].trainers) == 2)
            await cluster.stop("head")
            a.start()
            await a.until_ready()

        await b.call("/pause")
        assert await b.end(signal.SIGTERM) == 0
        assert not (b.home / "patchswarm.sock").exists()
        assert (await cluster.gateway.ask("/is_paused")).json()["is_paused"]
        await a.call("/resume")
        endpoint, name = f"{b.client.url},{a.client.url}", cluster.host.driver.node.hex()
        hold = await asyncio.to_thread(patchswarm.hold, endpoint, name, 1, force=True, timeout_s=30)
        assert (await complete(a.client, hold.headers)).headers["X-Weight-Version"] == "1"
        await asyncio.to_thread(patchswarm.release, endpoint, name, timeout_s=30)
        await barrier(2)
        assert await a.version() == 2
        async with AsyncClient(a.home / "patchswarm.sock") as client:
            assert (await client.wait_fleet(STREAM, timeout_s=30)).version == 2
        routers = [each for each in gossip.nodes.values() if each.is_router]
        assert [(each.all_heads, each.seeding) for each in routers] == [((), ())] * 2
        assert not [*root.glob(f"[ab]/slots/{STREAM}"), *cluster.homes["head"].invites.glob("*.jobs")]


@pytest.mark.extended
async def test_a_router_that_moves_while_the_head_is_down_is_ready_only_once_it_routes(root):
    async def first_answer(router):
        async with asyncio.timeout(120):
            while True:
                with contextlib.suppress(aiohttp.ClientConnectorError):
                    if (await router.client.ask(READY_PATH)).status == 200:
                        return await router.version()
                await asyncio.sleep(0.02)

    async with cluster_behind_nat(root) as cluster:
        token = (await cluster.command("head", "invite", "--publish", STREAM)).stdout.strip()
        line = "--join", token, "--reconfigure", "--shutdown-delay=0.1s", "--peer-listen"
        a, b = (Router(cluster, name, *line, f"127.0.0.1:{free_port()}") for name in "ab")
        assert await asyncio.gather(first_answer(a), first_answer(b)) == [1, 1]
        gossip, head = cluster.host.driver.swarm.gossip, cluster.head.driver.node
        await cluster.until(lambda: len(gossip.nodes[head].trainers) == 2)
        await cluster.stop("head")
        async with streaming(cluster, a):
            a.process.terminate()
            await cluster.until(lambda: "router stopping" in a.log.read_text())
        assert await asyncio.to_thread(a.process.wait) == 0
        a.line[-1] = f"127.0.0.1:{free_port()}"
        a.start()
        assert await first_answer(a) == 1
        await a.call("/pause")
        await b.call("/resume")
        assert await a.version() == 1


async def test_haproxys_sockets_survive_a_cleaner_and_come_back_after_a_deletion(root):
    async with cluster_behind_nat(root) as cluster:
        router = Router(cluster, "head")
        await router.until_ready()
        async with streaming(cluster, router):
            assert list(router.tmp.glob("*/admin.sock"))
            shutil.rmtree(router.tmp.rename(root / "deleted"))  # at once, because the router makes a new folder there
            await cluster.until(lambda: router.log.read_text().count("router ready") == 2)
            await router.until_ready()
        assert await router.version() == 1
        files = set(router.tmp.rglob("*"))
        (router.tmp / "litter").touch()
        await asyncio.to_thread(clean, router.tmp)
        assert set(router.tmp.rglob("*")) == files
        assert await router.end(signal.SIGTERM) == 0
        assert not list(router.tmp.iterdir())


async def test_only_join_joins_and_a_mistake_spends_no_token(root):
    async with Cluster(root) as cluster:
        token = (await cluster.command("head", "invite", "--publish", STREAM)).stdout.strip()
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
            done = await asyncio.to_thread(
                CliRunner(env={"PATCHSWARM_JOIN_TOKEN": token}).invoke, main, line + arguments
            )
            assert done.exit_code == code, done.output
        assert not (root / "new").exists()
