"""`route` and real HAProxy in front of stand-ins for the gateways of several formats, and for the daemon."""

import asyncio
import contextlib
import itertools
import json
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import aiohttp
from aiohttp import test_utils, web
from daemon.route.routers import own_haproxy, require_haproxy
from local_fleet import free_port
from support.timing import until

from patchswarm.daemon.gateway.access import STATUS_HEADER, attempts
from patchswarm.daemon.gateway.errors import WrongFormatError
from patchswarm.daemon.gateway.load import LOAD_HEADER, LoadReport
from patchswarm.daemon.gateway.proxy.request_body import find_constraint, parse_body
from patchswarm.daemon.ipc.fleet import FleetGateway, FleetHost, FleetStatus, Tunnels
from patchswarm.daemon.ipc.schemas import StreamFormat
from patchswarm.daemon.route import haproxy
from patchswarm.daemon.route.config import DEMAND_HEADER
from patchswarm.daemon.route.main import _serve_api, _Syncer
from patchswarm.daemon.route.workers import WorkerSelector


class Host:
    """Answers with `status` once `released` is set. `received` counts the requests that it has refused too."""

    def __init__(self, name):
        self.format, self.version, self.status, self.is_listed, self.is_old = name, 1, 200, True, False
        self.received = self.running = 0
        self.predates_formats = False
        self.released, self._serials = asyncio.Event(), itertools.count()
        self.released.set()

    async def answer(self, request):
        if request.method == "GET":
            return web.Response(headers={LOAD_HEADER: str(LoadReport(next(self._serials), *[self.running] * 2, 0))})
        self.received += 1
        constraint = find_constraint(request, parse_body(await request.read(), strict=True))
        if self.is_old and constraint.formats:
            return web.json_response({"error": f"{DEMAND_HEADER} is not a request header"}, status=400)
        if not constraint.allows("" if self.predates_formats else self.format):
            error = WrongFormatError(f"the engine has the format {self.format}")
            return web.json_response(error.body, status=error.status, headers=error.headers)
        if not constraint.satisfied_by(self.version):
            await asyncio.sleep((constraint.wait_s or 0) / attempts(request))
            headers = {STATUS_HEADER: "409", "Retry-After": "1"}
            return web.json_response({}, status=503 if attempts(request) > 1 else 409, headers=headers)
        self.running += 1
        await self.released.wait()
        self.running -= 1
        return web.json_response({"port": self.port}, status=self.status)


class MixedFleet:
    """`versions` has each format's latest. `asked` counts the attempts that have left HAProxy's fast path."""

    def __init__(self, hosts):
        self.hosts, self.versions, self.dropped, self.asked = hosts, {each.format: 1 for each in hosts}, set(), 0

    def of(self, name):
        return [each for each in self.hosts if each.format == name]

    async def status(self, stream):
        latest = max(self.versions.values())
        fields = {"site": "", "role": "rollout", "online": True, "source": "report", "last_contact_s": 0, "epoch": 1}
        hosts = []
        for each in (each for each in self.hosts if each.is_listed):
            state = {"ready": each.format not in self.dropped, "serving": each.version, "lag": latest - each.version}
            gateways = [FleetGateway(url=f"http://127.0.0.1:{each.port}", **state)]
            hosts.append(FleetHost(name="", node=f"{each.port:064}", gateways=gateways, format=each.format, **fields))
        formats = [
            StreamFormat(name=name, stream=f"{stream}.{name}", version=version, dropped=name in self.dropped)
            for name, version in self.versions.items()
            if name
        ]
        return FleetStatus(stream=stream, epoch=1, latest=latest, hosts=hosts, formats=formats)

    async def using(self, count):
        """Wait until HAProxy has so many servers, and knows their formats."""
        await until(lambda: len(self.haproxy.up_ids) == count)
        await self.syncer.sync()
        await self.syncer._steer(self.haproxy, 0)

    @contextlib.asynccontextmanager
    async def client_at(self, address):
        """Send requests from another loopback address."""
        before, connector = self.session, aiohttp.TCPConnector(local_addr=(address, 0))
        async with aiohttp.ClientSession(self.url, connector=connector) as self.session:
            yield
        self.session = before

    async def post(self, headers=None, size=1, **constraint):
        """Send a request whose constraint comes last. `host` is the one that has answered it."""
        body = json.dumps({"prompt": "x" * size, "weight_version": constraint})
        async with self.session.post("/generate", data=body, headers=headers) as response:
            answer = await response.json()
        host = next((each for each in self.hosts if each.port == answer.get("port")), None)
        return SimpleNamespace(status=response.status, headers=response.headers, body=answer, host=host)

    async def formats(self, headers=None, sizes=(1,) * 8, **constraint):
        """Return the formats that answer requests of these sizes."""
        answers = [await self.post(headers, size, **constraint) for size in sizes]
        assert not (failed := [(each.status, each.body) for each in answers if each.status != 200]), failed
        return {each.host.format for each in answers}

    async def sessions(self, name, count):
        """Begin sessions on a format, and return their headers by host."""
        found = {}
        for number in range(count):
            headers = {"X-Session-Id": f"{name} {number}"}
            host = (await self.post(headers | {"X-Patchswarm-Prefer-Format": name})).host
            found.setdefault(host, []).append(headers)
        assert {each.format for each in found} == {name}
        return found


@contextlib.asynccontextmanager
async def mixed_fleet(counts, *, printed_in=None, **settings):
    """Yield a fleet with so many hosts of each format, once the router uses them all."""
    require_haproxy()
    fleet = MixedFleet([Host(name) for name, count in counts.items() for _ in range(count)])
    async with contextlib.AsyncExitStack() as stack:
        enter = stack.enter_async_context
        for host in fleet.hosts:
            app = web.Application(client_max_size=2**24)
            app.router.add_route("*", "/{path}", host.answer)
            server = await enter(test_utils.TestServer(app))
            host.port, host.kill = server.port, server.close
            stack.callback(host.released.set)
        config = haproxy.RouterConfig(listen=("127.0.0.1", free_port()), **settings)
        fleet.haproxy = await enter(own_haproxy(config, printed_in) if printed_in else haproxy.run_haproxy(config))
        client = Mock(socket=None, fleet=fleet.status, peers=AsyncMock(return_value=[]))
        client._register_router = AsyncMock(return_value=Tunnels())
        selector = WorkerSelector("", lambda _: True, max_lag=1, require_tls=False)
        syncer = fleet.syncer = _Syncer(client, "qwen", selector, config)
        place = syncer._placement._place

        def counted(waiting):
            fleet.asked += 1
            return place(waiting)

        syncer._placement._place = counted
        task = asyncio.create_task(syncer.run(fleet.haproxy, await enter(_serve_api(syncer.api, syncer.extend))))
        stack.push_async_callback(asyncio.wait, [task])
        stack.callback(task.cancel)
        fleet.url = f"http://127.0.0.1:{config.listen[1]}"
        fleet.session = await enter(aiohttp.ClientSession(fleet.url))
        await fleet.using(len(fleet.hosts))
        yield fleet
