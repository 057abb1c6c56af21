"""`route` as a process that can be run again, and a cluster whose host needs a tunnel."""

import asyncio
import contextlib
import os
import signal
import socket
import subprocess

import aiohttp
from daemon.gateway.drivers.contract_vllm import ContractVllm
from daemon.route.routers import complete
from daemon.single import member_of
from local_fleet import COMMAND, clean_environment, free_port
from support.daemons.homes import STREAM, Cluster
from support.timing import MS, until

from daemon.gateway import host
from patchswarm.daemon.client.aio_client import AsyncClient
from patchswarm.daemon.gateway.access import Access


class Router:
    """One command line, which can be run again."""

    def __init__(self, cluster, name, *arguments):
        self.home, self.log, self.tmp = (cluster.root / f"{name}{end}" for end in ("", ".route.log", ".tmp"))
        self.tmp.mkdir()
        listen = f"127.0.0.1:{free_port()}"
        self.line = [COMMAND, "route", "--stream", STREAM, "--home", self.home, "--listen", listen, *arguments]
        self.client = host.Gateway(f"http://{listen}", cluster.session, None)
        self.start()
        cluster.stack.callback(lambda: print(self.log.read_text()))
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
        async def is_ready():
            assert self.process.poll() is None
            with contextlib.suppress(aiohttp.ClientError):
                workers = await self.client.ask("/workers")
                return workers.status == 200 and workers.json()["workers"][0]["is_healthy"]

        await until(is_ready)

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
        settings["watch_s"] = 500 * MS
        path = cluster.host.config.local.socket
        cluster.gateway = await enter(host.gateway(path, engine="vllm", engine_url=cluster.engine.url, **settings))
        cluster.session = await enter(aiohttp.ClientSession(connector=aiohttp.TCPConnector(force_close=True)))
        cluster.observer = await enter(AsyncClient(path))
        yield cluster
