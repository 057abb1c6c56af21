"""Measure HAProxy's memory while requests wait in a tunnel. A plain server is registered as the gateway."""

from __future__ import annotations

import asyncio
import contextlib
import resource
from collections import Counter
from collections.abc import AsyncIterator

import uvloop
from aiohttp import ClientSession, ClientTimeout, TCPConnector, web
from local_fleet import COMMAND, LocalFleet, Node, free_port, scratch
from local_fleet.piped import first_line, running
from measuring.processes import children, proc_bytes
from measuring.targets import Target

from benchmarks.soak.weights import write_checkpoint
from patchswarm.daemon.client.aio_client import AsyncClient
from patchswarm.daemon.ipc.fleet import Registration, ServedVersion

from .fleet import STREAM, Figures

LARGE_REQUESTS, LARGE_BYTES = 700, 200_000


def haproxy_mib(route: int) -> float:
    """Return the peak resident memory of a router's HAProxy processes."""
    return sum(proc_bytes(pid, "status", "VmHWM") for pid in children(route)) / 2**20


@contextlib.asynccontextmanager
async def registered(head: Node, host: Node, port: int) -> AsyncIterator[None]:
    """Make a local port the fleet's only gateway. It advertises an address that refuses, so it gets a tunnel."""
    async with AsyncClient(host.home / "patchswarm.sock") as client:
        gateway = Registration(
            url=f"http://127.0.0.2:{port}",
            listen=f"127.0.0.1:{port}",
            streams={STREAM: ServedVersion(epoch=1, version=1)},
            ttl_s=3600,
        )
        await client.register_gateway("bench", gateway)
        while not any(  # noqa: ASYNC110
            each.url == gateway.url and each.reachable
            for listed in (await asyncio.to_thread(head.client.fleet, STREAM)).hosts
            for each in listed.gateways
        ):
            await asyncio.sleep(0.1)
        yield
        await client.register_gateway("bench", None)


async def hold(head: Node, host: Node, endpoint: int, requests: int, size_bytes: int) -> int:
    """Send requests through a tunnel, and answer none until all have arrived. Returns how many failed."""
    everyone, arrived = asyncio.Event(), 0

    async def answer(request: web.Request) -> web.Response:
        nonlocal arrived
        if request.method == "POST":
            await request.read()
            if (arrived := arrived + 1) == requests:
                everyone.set()
            await everyone.wait()
        return web.Response()

    async def ask() -> int:
        try:
            async with session.post(f"http://127.0.0.1:{endpoint}/generate", data=body) as response:
                return response.status
        finally:
            everyone.set()  # after a failure, the others must not wait for it

    app, port, body = web.Application(), free_port(), bytes(size_bytes)
    app.router.add_route("*", "/{path}", answer)
    runner = web.AppRunner(app, access_log=None, handler_cancellation=True)
    await runner.setup()
    await web.TCPSite(runner, "127.0.0.1", port, backlog=4096).start()
    async with (
        registered(head, host, port),
        ClientSession(connector=TCPConnector(limit=0), timeout=ClientTimeout(120)) as session,
    ):
        statuses = await asyncio.gather(*(ask() for _ in range(requests)), return_exceptions=True)
    await runner.cleanup()
    if failures := Counter(repr(status) for status in statuses if status != 200):
        print(f"failures with {size_bytes} bytes: {dict(failures)}")
    return failures.total()


def measure(requests: int) -> Figures:
    """Let this many small requests wait, and then some large ones."""
    with scratch() as root, LocalFleet(root) as fleet:
        head, host, port = fleet.add_head(), fleet.add("host", "eu-west/b"), free_port()
        head.publish(write_checkpoint(root, 1), STREAM)
        limit = f"--nofile=1024:{resource.getrlimit(resource.RLIMIT_NOFILE)[1]}"
        arguments = ("route", "--stream", STREAM, "--listen", f"127.0.0.1:{port}", "--home", head.home)
        with running("prlimit", limit, COMMAND, *arguments) as route:
            first_line(route, "router ready")
            idle_mib = haproxy_mib(route.pid)
            failed = uvloop.run(hold(head, host, port, requests, 100))
            small_mib = haproxy_mib(route.pid)
            failed += uvloop.run(hold(head, host, port, LARGE_REQUESTS, LARGE_BYTES))
            return {
                "failed": failed,
                "idle, MiB": idle_mib,
                "each small request, KiB": (small_mib - idle_mib) * 1024 / requests,
                "large requests, MiB": haproxy_mib(route.pid) - small_mib,
            }


def targets(figures: Figures) -> list[Target]:
    """Judge the figures of `measure`."""
    large = f"its added memory for {LARGE_REQUESTS} large requests"
    return [
        Target("failed requests", figures["failed"], 0),
        Target("HAProxy's memory for each small request", figures["each small request, KiB"], 128, unit=" KiB"),
        Target(large, figures["large requests, MiB"], 1024, unit=" MiB"),
    ]
