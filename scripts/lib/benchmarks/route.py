"""The router benchmark: HAProxy's memory while requests wait, and the delay and CPU time that a tunnel adds.

Real daemons and a real `route` run on loopback. Plain servers, registered as gateways, stand in for the engines.
Needs HAProxy.
"""

from __future__ import annotations

import asyncio
import contextlib
import resource
from collections import Counter
from collections.abc import AsyncIterator
from pathlib import Path

import numpy as np
import uvloop
from aiohttp import ClientSession, ClientTimeout, TCPConnector, web
from local_fleet import COMMAND, LocalFleet, Node, free_port, scratch
from local_fleet.piped import first_line, running
from measuring.options import Parser
from measuring.processes import children, cpu_s, proc_bytes
from measuring.targets import Target, close, show
from safetensors.numpy import save_file

from benchmarks.token_engine import TokenEngine
from patchswarm.daemon.client.aio_client import AsyncClient
from patchswarm.daemon.ipc.fleet import Registration, ServedVersion
from patchswarm.daemon.runtime.descriptors import raise_open_file_limit

from .balance import balance
from .token_client import Load, round_of

STREAM = "bench"
LARGE_REQUESTS, LARGE_BYTES = 700, 200_000


def haproxy_mib(route: int) -> float:
    """Return the peak resident memory of a router's HAProxy processes."""
    return sum(proc_bytes(pid, "status", "VmHWM") for pid in children(route)) / 2**20


@contextlib.asynccontextmanager
async def registered(head: Node, host: Node, port: int, *, tunnel: bool) -> AsyncIterator[None]:
    """Make a local port the fleet's only gateway. For a tunnel, it advertises an address that refuses connections."""
    async with AsyncClient(host.home / "patchswarm.sock") as client:
        gateway = Registration(
            url=f"http://127.0.0.{2 if tunnel else 1}:{port}",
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
        registered(head, host, port, tunnel=True),
        ClientSession(connector=TCPConnector(limit=0), timeout=ClientTimeout(120)) as session,
    ):
        statuses = await asyncio.gather(*(ask() for _ in range(requests)), return_exceptions=True)
    await runner.cleanup()
    if failures := Counter(repr(status) for status in statuses if status != 200):
        print(f"failures with {size_bytes} bytes: {dict(failures)}")
    return failures.total()


async def tokens(head: Node, direct: Node, tunneled: Node, endpoint: int, load: Load) -> dict[str, float]:
    """Return the tokens' median age in ms on both paths, and each daemon's CPU time per token in the tunnel."""
    engine, figures = TokenEngine(load.rate), {}
    server = await asyncio.get_running_loop().create_server(engine.connection, "127.0.0.1", 0, backlog=1024)
    clock = asyncio.create_task(engine.run())
    for path, host in (("direct", direct), ("tunnel", tunneled)):
        async with registered(head, host, server.sockets[0].getsockname()[1], tunnel=path == "tunnel"):
            before_s = cpu_s(host.pid)
            result = await round_of(endpoint, head.pid, load)
            figures[f"{path}_p50_ms"], figures[f"{path}_router_daemon_cpu_us"] = result.p50_ms, result.cpu_us
            figures[f"{path}_host_daemon_cpu_us"] = (cpu_s(host.pid) - before_s) / load.streams / load.tokens * 1e6
    clock.cancel()
    server.close()
    return figures


async def bench(root: Path, requests: int, load: Load) -> dict[str, float]:
    """Start everything, measure, stop everything."""
    with LocalFleet(root) as fleet:
        head, host, port = fleet.add_head(), fleet.add("host", "eu-west/b"), free_port()
        # The stand-ins do not identify themselves, so the router would prefer a tunnel to them.
        direct = fleet.add("direct", "eu-west/b", config={"node": {"tunnel": False}})
        (root / "checkpoint").mkdir()
        save_file({"w": np.zeros(1024, np.float32)}, root / "checkpoint" / "model.safetensors")
        head.publish(root / "checkpoint", STREAM)
        limit = f"--nofile=1024:{resource.getrlimit(resource.RLIMIT_NOFILE)[1]}"
        arguments = ("route", "--stream", STREAM, "--listen", f"127.0.0.1:{port}", "--home", head.home)
        with running("prlimit", limit, COMMAND, *arguments) as route:
            await asyncio.to_thread(first_line, route, "router ready")
            figures = {"idle_mib": haproxy_mib(route.pid)} | await tokens(head, direct, host, port, load)
            figures["failed"] = await hold(head, host, port, requests, 100)
            figures["small_mib"] = haproxy_mib(route.pid)
            figures["failed"] += await hold(head, host, port, LARGE_REQUESTS, LARGE_BYTES)
            figures["large_mib"] = haproxy_mib(route.pid) - figures["small_mib"]
    return figures


def count(json: Path | None) -> int:
    """Measure the balancing, and return the exit code."""
    figures = asyncio.run(balance())
    show(figures)
    cases = ("steady", "burst", "burst_two_routers")
    targets = [Target(f"{each}: distance from a ratio of 8", abs(figures[f"{each}_ratio"] - 8), 2) for each in cases]
    targets += [
        Target(f"{each}: a failing host's share", figures[f"{each}_failed_percent"], 33, unit="%") for each in cases[:2]
    ]
    return close(figures, targets, json)


def main() -> int:
    parser = Parser("bench route", __doc__)
    parser.add_number("--requests", 3000, "small requests that wait at once")
    parser.add_number("--streams", 200, "streams of 20 tokens per second")
    parser.add_argument("--balance", action="store_true", help="instead, count where the requests go")
    options = parser.parse_args()
    raise_open_file_limit()
    if options.balance:
        return count(options.json)
    with scratch() as root:
        figures = uvloop.run(bench(root, options.requests, Load(options.streams, 20, 5)))
    show(figures)
    each_kib = (figures["small_mib"] - figures["idle_mib"]) * 1024 / options.requests
    targets = [
        Target("failed requests", figures["failed"], 0),
        Target("HAProxy's memory for each small request", each_kib, 128, unit=" KiB"),
        Target(f"its added memory for {LARGE_REQUESTS} large requests", figures["large_mib"], 1024, unit=" MiB"),
    ]
    return close(figures, targets, options.json)
