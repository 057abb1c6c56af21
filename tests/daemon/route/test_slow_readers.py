"""A response stays whole if any process on its way stops while the client is still reading it."""

import asyncio
import contextlib
import json
import socket
import ssl
from types import SimpleNamespace

import msgspec
import pytest
from daemon.route.routers import route_command
from daemon.route.tunneled import gateway_of, serving
from daemon.serve.hosts import publish
from daemon.single import Single, member_of
from local_fleet import clean_environment, free_port
from support.daemons.serving import Serve
from support.engines import stand_in_engine
from support.system.certificates import write_certificate
from support.timing import MS, PATIENCE_S, until

from patchswarm.daemon.client.aio_client import AsyncClient
from patchswarm.daemon.gateway.access import Access, server_tls
from patchswarm.daemon.gateway.admission import PARTIAL_S
from patchswarm.daemon.node.service.routing import Routing
from patchswarm.daemon.node.tunnel.multiplexer import Tunnel
from patchswarm.daemon.route import main as route_main
from patchswarm.daemon.route.haproxy import RouterConfig, run_haproxy
from patchswarm.daemon.route.workers import Worker
from patchswarm.daemon.runtime import delivery
from patchswarm.daemon.serve.daemon import STOP_S, until_tunneled

pytestmark = pytest.mark.filterwarnings("ignore:Sending a large body:ResourceWarning")


@pytest.fixture(autouse=True)
def _near_tunnels(monkeypatch, inline_workers):
    """The sizes here say where a response's tail lies, so tunnels neither compress nor widen their windows."""
    monkeypatch.setattr(Routing, "_is_elsewhere", lambda *_: False)
    monkeypatch.setattr(Tunnel, "_follow", lambda *_: None)


class Reader:
    """A client with a small receive buffer, which reads only when it is told to. The engine echoes its `model`."""

    def __init__(self, url, size_bytes, ca_file=None, connection="keep-alive"):
        self._port, self._connection = int(url.rpartition(":")[2]), connection
        self._model, self._body = "m" * size_bytes, bytearray()
        self.socket = socket.socket()
        self.socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 16384)
        self.socket.settimeout(PATIENCE_S)
        if ca_file:
            context = ssl.create_default_context(cafile=ca_file)
            self.socket = context.wrap_socket(self.socket, server_hostname="localhost")

    async def __aenter__(self):
        await asyncio.to_thread(self._ask)
        return self

    async def __aexit__(self, *_):
        self._file.close()
        self.socket.close()

    def _ask(self):
        body = json.dumps({"model": self._model, "prompt": "hi", "max_tokens": 1})
        head = f"Host: a\r\nConnection: {self._connection}\r\nContent-Type: application/json"
        self.socket.connect(("127.0.0.1", self._port))
        self.socket.sendall(
            f"POST /v1/completions HTTP/1.1\r\n{head}\r\nContent-Length: {len(body)}\r\n\r\n{body}".encode()
        )
        self._file = self.socket.makefile("rb")
        assert self._file.readline().startswith(b"HTTP/1.1 200 ")
        headers = dict(line.lower().split(b":", 1) for line in iter(self._file.readline, b"\r\n"))
        self.left_bytes = int(headers[b"content-length"])

    async def read(self, size_bytes):
        data = await asyncio.to_thread(self._file.read, size_bytes := min(size_bytes, self.left_bytes))
        self._body += data
        self.left_bytes -= len(data)
        assert len(data) == size_bytes, f"the last {self.left_bytes} bytes are lost"

    async def finish(self):
        await self.read(self.left_bytes)
        assert json.loads(self._body)["model"] == self._model


@pytest.fixture
def waits(monkeypatch):
    """Return whether a stop waits for a client, rather than ending."""
    polls, pause = [], delivery._pause
    monkeypatch.setattr(delivery, "_pause", lambda: polls.append(None) or pause())

    async def check(stopping):
        polls.clear()
        await until(lambda: stopping.done() or len(polls) > 2)
        return not stopping.done()

    return check


@pytest.mark.extended
@pytest.mark.parametrize("connection", ["keep-alive", "close"])
@pytest.mark.parametrize("has_tls", [False, True], ids=["plain", "tls"])
async def test_a_gateway_stops_only_when_its_client_has_the_last_byte(fleet, root, waits, has_tls, connection):
    certificate, key = write_certificate(root / "gateway") if has_tls else (None, None)
    async with gateway_of(
        fleet.head, fleet, access=Access(tls=key and server_tls(certificate, key)), grace_s=600
    ) as gateway:
        await gateway.at(1)
        async with Reader(gateway.url, 6_000_000, certificate, connection) as client:
            stopping = asyncio.create_task(gateway.stop())
            await client.read(client.left_bytes - 150_000)
            assert await waits(stopping)
            await client.finish()
            await until(stopping.done)  # although the client keeps its connection


@pytest.mark.extended
async def test_a_tls_connection_that_the_gateway_has_closed_keeps_its_tail(fleet, root, waits, monkeypatch):
    monkeypatch.setattr(asyncio.constants, "SSL_SHUTDOWN_TIMEOUT", 1e-9)
    monkeypatch.setattr(delivery, "_sending", lambda _ports: set())  # as when a fast client empties the kernel's queue
    certificate, key = write_certificate(root / "gateway")
    async with gateway_of(fleet.head, fleet, access=Access(tls=server_tls(certificate, key)), grace_s=600) as gateway:
        await gateway.at(1)
        async with Reader(gateway.url, 8_000_000, certificate, "close") as client:
            stopping = asyncio.create_task(gateway.stop())
            assert await waits(stopping)
            await client.finish()
            await until(stopping.done)


async def test_a_client_that_never_reads_holds_a_gateway_only_for_its_grace_period(fleet):
    async with gateway_of(fleet.head, fleet, grace_s=0.1) as gateway:
        await gateway.at(1)
        async with Reader(gateway.url, 150_000):
            await until(asyncio.create_task(gateway.stop()).done)


@pytest.mark.extended
@pytest.mark.parametrize("reads", [True, False])
async def test_a_router_waits_for_the_last_byte_until_its_grace_period_ends(fleet, waits, monkeypatch, reads):
    monkeypatch.setattr(route_main, "_END_S", 100 * MS)
    config = RouterConfig(listen=("127.0.0.1", free_port()), grace_s=600 if reads else 0.1)
    async with gateway_of(fleet.head, fleet) as gateway, run_haproxy(config) as haproxy:
        await gateway.at(1)
        await haproxy.sync([Worker("", "127.0.0.1", "127.0.0.1", int(gateway.url.rpartition(":")[2]), tls=False)])
        async with Reader(f":{config.listen[1]}", 150_000) as client:

            async def is_idle():
                return not await haproxy.running_requests()

            await until(is_idle)
            stopping = asyncio.create_task(route_main._drain(haproxy, None, asyncio.Future(), config))
            if reads:
                assert await waits(stopping)
                await client.finish()
            await asyncio.wait_for(stopping, PATIENCE_S)


def narrow_port(head):
    """Return the port for a client in HAProxy's place. The kernel takes so little that the daemon keeps the tail."""
    (listener,) = (port.listening for port in head.node._routing._acceptor._ports.values())
    listener.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 4096)
    return f":{listener.getsockname()[1]}"


@contextlib.asynccontextmanager
async def tunneled(fleet, root):
    await fleet.router()
    async with member_of(fleet.head, root) as member, gateway_of(member, fleet) as gateway:
        await serving(fleet)
        acceptor = fleet.head.node._routing._acceptor
        yield SimpleNamespace(member=member, gateway=gateway, acceptor=acceptor, url=narrow_port(fleet.head))


@pytest.mark.extended
async def test_a_routers_daemon_delivers_the_tail_from_a_host_that_has_gone_before_it_stops(fleet, root):
    async with tunneled(fleet, root) as path:
        async with Reader(path.url, 200_000, connection="close") as client:
            await path.gateway.stop()
            await path.member.stop()
            await until(lambda: not path.acceptor.tunnels)
            assert not path.acceptor.is_idle
            stopping = asyncio.create_task(fleet.head.stop())
            await until(lambda: not path.acceptor._ports)
            await client.finish()
            assert not stopping.done()
        await stopping


@pytest.mark.extended
async def test_a_daemon_reports_the_responses_that_it_carries_for_a_gateway_that_has_stopped(fleet, root):
    async with (
        tunneled(fleet, root) as path,
        AsyncClient(path.member.config.local.socket) as daemon,
        Reader(path.url, 600_000, connection="close") as client,
    ):
        assert (await daemon.node()).draining_gateways == 0
        stopping = asyncio.create_task(path.gateway.stop())
        await until(lambda: not path.member.node._routing._gateways())
        assert (await daemon.node()).draining_gateways == 1
        waiting = asyncio.create_task(until_tunneled(daemon))
        await client.finish()
        await asyncio.wait_for(asyncio.gather(stopping, waiting), PATIENCE_S)


@pytest.mark.extended
async def test_a_daemons_own_gateway_and_its_tunnels_share_one_grace_period(fleet, root, monkeypatch):
    async with member_of(fleet.head, root) as first:
        section = msgspec.structs.replace(
            first.config.gateway,
            listen=f"127.0.0.1:{free_port()}",
            engine="vllm",
            engine_url=fleet.engine.url,
            stream="qwen",
            grace_s=0.1,
        )
    async with Single(first.home, msgspec.structs.replace(first.config, gateway=section)).running() as member:
        await serving(fleet)
        given, drain = [], member.node._routing.drain
        monkeypatch.setattr(member.node._routing, "drain", lambda grace_s: given.append(grace_s) or drain(grace_s))
        async with Reader(section.listen, 150_000):
            await member.stop()
        assert given == [PARTIAL_S]


@contextlib.asynccontextmanager
async def commands(head, root):
    """Run `route` on the head, and `serve` with a daemon of its own and an address that only a tunnel reaches."""
    await publish(head, root, 1)
    arguments = ["--stream", "qwen", "--grace", "100", "--home", root / "host", "--listen", ""]
    arguments += ["--site", head.config.node.site, "--gateway-advertise", "127.0.0.2"]
    arguments += ["--engine", "vllm", "--engine-env", stand_in_engine.install(root / "env", forked=True)]
    async with (
        route_command(head, "--grace", "100") as (route, url),
        Serve(root, arguments, clean_environment() | {"PATCHSWARM_JOIN_TOKEN": head.invite()}) as serve,
        AsyncClient(head.config.local.socket) as daemon,
    ):
        await serve.until(lambda: head.node._routing._acceptor._ports)
        await daemon.wait_fleet("qwen", 1, hosts=1, timeout_s=PATIENCE_S)
        yield serve, route, url, narrow_port(head)


@pytest.mark.slow
async def test_a_response_is_whole_after_sigterm_to_serve_and_route(head, root):
    async with commands(head, root) as (serve, route, url, _), Reader(url, 16_000_000) as client:
        (tunnel,) = head.node._routing._acceptor.tunnels.values()
        serve.process.terminate()
        route.terminate()
        while not tunnel.reason:  # read only as much as the host needs to send its last byte, and to leave
            await client.read(32768)
            await asyncio.sleep(2 * MS)
        assert await serve.ended() == 0
        await client.finish()
        assert await route.wait() == 0


@pytest.mark.slow
async def test_serve_gives_a_response_in_its_daemon_the_whole_grace_period(head, root):
    async with commands(head, root) as (serve, _, _, port):
        async with Reader(port, 450_000, connection="close") as client:
            serve.process.terminate()
            await asyncio.sleep(STOP_S + 5)
            await client.finish()
        assert await serve.ended() == 0
