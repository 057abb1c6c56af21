"""Count where the router sends requests. HAProxy and the balancer are real, and the hosts are stand-ins."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
from collections import Counter
from collections.abc import AsyncIterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from aiohttp import ClientSession, ClientTimeout, TCPConnector, test_utils, web
from local_fleet import free_port

from patchswarm.daemon.gateway.load import LOAD_HEADER, LoadReport, delay_failure
from patchswarm.daemon.route.haproxy import Haproxy, RouterConfig, run_haproxy
from patchswarm.daemon.route.main import SYNC_S
from patchswarm.daemon.route.steering import Steering
from patchswarm.daemon.route.workers import Worker


class Host:
    """A gateway whose engine runs `slots` requests at once, each for `duration_s` and until `released` is set."""

    worker: Worker

    def __init__(self, duration_s: float = 0.0, slots: int = 32, status: int = 200) -> None:
        self.duration_s, self.status = duration_s, status
        self.requests = self.running = self.received = 0
        self.released = asyncio.Event()
        self.released.set()
        self._slots, self._serials = asyncio.Semaphore(slots), itertools.count()

    async def answer(self, request: web.Request) -> web.Response:
        """Answer a health check or a request."""
        if request.method == "GET":
            report = LoadReport(next(self._serials), self.requests, self.running, self.requests - self.running)
            return web.Response(headers={LOAD_HEADER: str(report)})
        await request.read()
        self.received += 1
        self.requests += 1
        async with self._slots:
            self.running += 1
            await asyncio.sleep(self.duration_s)
            await self.released.wait()
            self.running -= 1
        self.requests -= 1
        return web.Response(status=self.status)


@dataclass
class Router:
    """One router, and a client of it. `workers` is its list."""

    haproxy: Haproxy
    steering: Steering
    session: ClientSession
    workers: list[Worker]

    async def step(self) -> None:
        """Do what `route` does four times a second."""
        await self.steering.step(self.haproxy)
        await self.haproxy.sync(self.workers)

    async def run(self) -> None:
        """Step until cancelled."""
        while True:
            await asyncio.sleep(SYNC_S)
            await self.step()

    async def post(self, headers: Mapping[str, str] | None = None, size_bytes: int = 100) -> int:
        """Send a request, and return its status."""
        async with self.session.post("/generate", data=bytes(size_bytes), headers=headers) as response:
            return response.status


@contextlib.asynccontextmanager
async def routed(hosts: Sequence[Host], routers: int = 1, **settings: Any) -> AsyncIterator[list[Router]]:
    """Serve the hosts behind routers, which do not step by themselves."""
    async with contextlib.AsyncExitStack() as stack:
        enter, started = stack.enter_async_context, []
        for host in hosts:
            app = web.Application(client_max_size=2**22)
            app.router.add_route("*", "/{path}", host.answer)
            app.on_response_prepare.append(delay_failure)
            server = await enter(test_utils.TestServer(app))
            host.worker = Worker("", "127.0.0.1", "127.0.0.1", server.port or 0, tls=False)
            stack.callback(host.released.set)
        for _ in range(routers):
            config = RouterConfig(listen=("127.0.0.1", free_port()), **settings)
            url = f"http://127.0.0.1:{config.listen[1]}"
            session = await enter(ClientSession(url, connector=TCPConnector(limit=0), timeout=ClientTimeout(300)))
            started.append(Router(await enter(run_haproxy(config)), Steering(), session, [h.worker for h in hosts]))
            await started[-1].step()
        yield started


async def _send(hosts: Sequence[Host], requests: int, at_once: int, routers: int = 1, **settings: Any) -> Counter[int]:
    """Send the requests, with at most `at_once` unanswered, and count the statuses."""
    async with routed(hosts, routers, **settings) as started, asyncio.TaskGroup() as tasks:
        stepping = [tasks.create_task(each.run()) for each in started]
        turns, statuses = iter(range(requests)), Counter[int]()

        async def client(router: Router) -> None:
            for _ in turns:
                statuses.update([await router.post()])

        await asyncio.gather(*(client(started[number % routers]) for number in range(at_once)))
        for each in stepping:
            each.cancel()
    return statuses


async def balance() -> dict[str, float]:
    """Return how many times as many requests the fast host gets, and what share a failing one takes, in percent."""
    cases = {
        "steady": (3600, 64, 1, "load"),
        "burst": (3600, 3600, 1, "load"),
        "burst_two_routers": (3600, 3600, 2, "load"),
        "burst_leastconn": (360, 360, 1, "leastconn"),
        "steady_roundrobin": (360, 64, 1, "roundrobin"),
    }
    figures = {}
    for name, (requests, at_once, routers, rule) in cases.items():
        fast, slow = Host(0.25), Host(2.0)
        await _send([fast, slow], requests, at_once, routers, balance=rule)
        figures[f"{name}_ratio"] = fast.received / slow.received
    for name, at_once in ("steady", 64), ("burst", 1800):
        statuses = await _send([Host(0.5), Host(0.5), Host(status=500)], 1800, at_once)
        figures[f"{name}_failed_percent"] = 100 * statuses[500] / statuses.total()
    return figures
