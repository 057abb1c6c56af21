"""Rollouts and control calls through an outage of the router, with our client and with those of slime and miles."""

import asyncio
import contextlib
import pickle
import socket
import ssl
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from copy import deepcopy
from ctypes import CDLL
from functools import partial
from types import SimpleNamespace

import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer
from daemon.nodes import free_port
from support.system import hosts
from support.system.certificates import write_certificate
from support.timing import MS, PATIENCE_S, until

from patchswarm.daemon.errors import BadInputError
from patchswarm.daemon.integrations import endpoint, framework_http, router_watch
from patchswarm.daemon.integrations.endpoint import Endpoint, RolloutError
from patchswarm.daemon.runtime import keepalive
from patchswarm.daemon.trainer import outage
from patchswarm.integrations.miles import data_source

requests, httpx = pytest.importorskip("requests"), pytest.importorskip("httpx2")


@pytest.fixture(autouse=True)
def short_pauses(monkeypatch):
    monkeypatch.setitem(globals(), "requests", requests)  # `Engine` has it replaced
    monkeypatch.setenv("PATCHSWARM_RETRY_S", "60")
    for module, name in (endpoint, "_RETRY_S"), (outage, "PAUSE_S"), (framework_http, "PAUSE_S"):
        monkeypatch.setattr(module, name, 20 * MS)


class Router(contextlib.AsyncExitStack):
    """Echoes a request's number, once `open` is set and the statuses in `refusals` are used up."""

    def __init__(self):
        super().__init__()
        self.port, self.open, self.refusals, self.seen, self.transports = free_port(), asyncio.Event(), [], [], []
        self.url, self.awake, self.probes = f"http://127.0.0.1:{self.port}", asyncio.Event(), []
        self.open.set()
        self.awake.set()

    async def __aenter__(self):
        await self.enter_async_context(RawTestServer(self.answer, port=self.port))
        self.callback(lambda: [each.abort() for each in self.transports])
        return self

    async def answer(self, request):
        self.transports.append(request.transport)
        if request.method == "HEAD":
            self.probes.append(request.path_qs)
            await self.awake.wait()
        if request.method != "POST":
            return web.Response(status=503)
        if request.path == "/v1/stream":
            await (response := web.StreamResponse(headers={"Content-Type": "text/event-stream"})).prepare(request)
            await response.write(b"data: 1\n\n")
            await self.open.wait()
            return response
        self.seen.append(number := (await request.json())["n"])
        await self.open.wait()
        body = {"n": number, "weight_version_start": 1, "weight_version_end": 1}
        status = self.refusals.pop() if self.refusals else 200
        return status if isinstance(status, web.Response) else web.json_response(body, status=status)


async def generate(routers, number):
    async with routers.connect() as connection:
        return (await connection.generate("/v1/completions", lambda: {"n": number}, dict)).body["n"]


class Engine:
    """Calls as slime's engine actor does."""

    def call(self, url, number):
        response = requests.post(url, json={"n": number})
        response.raise_for_status()
        return response.json()["n"]


@contextlib.asynccontextmanager
async def clients(router, monkeypatch):
    """Yield a function for each kind of client, which sends a number and returns the answer's."""

    async def post(client, number):
        return (await client().post(router.url, json={"n": number})).raise_for_status().json()["n"]

    options = {"timeout": None, "trust_env": False}
    async with httpx.AsyncClient(**options) as slime, httpx.AsyncClient(**options) as miles:
        provider, engine = type("Provider", (), {"client": classmethod(lambda _: miles)}), Engine()
        module = SimpleNamespace(httpx=httpx, _http_client=slime, GeneralHttpClientProvider=provider)
        for name in ("slime", "miles"):
            monkeypatch.setitem(sys.modules, f"{name}.utils.http_utils", module)
        actor = SimpleNamespace(__ray_call__=SimpleNamespace(remote=lambda call, *more: call(engine, *deepcopy(more))))
        args = SimpleNamespace(sglang_router_ip="127.0.0.1", sglang_router_port=router.port)
        args.rollout_external_engine_addrs = [router.url]
        framework_http.protect_engines(args, [actor])
        framework_http.protect_rollouts(args)
        yield [
            partial(generate, Endpoint.of(router.url, "", None, 60)),
            partial(post, lambda: slime),
            partial(post, provider.client),
            partial(asyncio.to_thread, engine.call, router.url),
        ]


def send(calls, first=0, **options):
    return asyncio.gather(*(call(number) for number, call in enumerate(calls, first)), **options)


@pytest.mark.extended
async def test_every_client_waits_out_a_restart_and_says_so(monkeypatch, caplog):
    async with Router() as router, clients(router, monkeypatch) as calls:
        await send(calls)
        await router.aclose()
        answers, router.refusals = send(calls), [503] * 12
        await until(lambda: caplog.text.count(f"waiting up to 60 s for the router at {router.url}") == 4)
        async with router:
            assert await answers == [0, 1, 2, 3]


async def test_the_rollouts_of_miles_wait_while_its_own_router_cannot_reach_ours(monkeypatch):
    async with Router() as router, httpx.AsyncClient(timeout=None, trust_env=False) as client:
        module = SimpleNamespace(httpx=httpx, init_http_client=lambda _: setattr(module, "_http_client", client))
        monkeypatch.setitem(sys.modules, "miles.utils.http_utils", module)
        monkeypatch.setitem(sys.modules, "miles.rollout.data_source", SimpleNamespace(RolloutDataSourceWithBuffer=vars))
        args = SimpleNamespace(sglang_router_ip="127.0.0.1", sglang_router_port=router.port)
        assert data_source(args) == vars(args)
        router.refusals = [
            503,
            web.Response(status=500, headers={"X-SMG-Error-Code": "call_upstream_request_error"}),
            500,
        ]
        assert [(await client.post(router.url, json={"n": n})).status_code for n in (0, 1)] == [500, 200]
        assert router.seen == [0, 1, 1, 1]


@pytest.mark.extended
async def test_every_client_gives_up_at_the_limit(monkeypatch):
    monkeypatch.setenv("PATCHSWARM_RETRY_S", "0.1")
    async with Router() as router, clients(router, monkeypatch) as calls:
        await send(calls)
        await router.aclose()
        errors = await send(calls, return_exceptions=True)
    assert "no router answered within 0.1 s" in str(errors[0])
    assert list(map(type, errors)) == [RolloutError, httpx.ConnectError, httpx.ConnectError, requests.ConnectionError]


@pytest.mark.extended
async def test_an_outage_counts_towards_the_timeout_only_if_no_router_ever_answered(caplog):
    async with Router() as router:
        await generate(known := Endpoint.of(router.url, "", None, 60), 0)
    known.timeout_s = 4000 * MS  # it also limits the request after the outage
    answer = asyncio.ensure_future(generate(known, 1))
    with pytest.raises(RolloutError, match=f"no rollout within {4200 * MS:g} s"):
        await generate(Endpoint.of(router.url, "", None, 4200 * MS), 2)
    assert "no router has answered yet, so check the address" in caplog.text
    async with router:
        assert await answer == 1


@pytest.mark.parametrize(
    "address",
    ["", ":81", "a:", "a:0", "a:81OO", "a:65536", "tcp://a:1", "http:/a:1", "http//a", "$A:1", "127.0.1:1", "a:1,[::1"],
)
def test_a_malformed_address_fails_before_any_request(address):
    with pytest.raises(RolloutError, match="is not a router's address"):
        Endpoint.of(address, "", None, 60)


def test_unusual_addresses_are_accepted():
    urls = "http://[::1]:8100", "https://user:word@a-b.test./fleet", "http://my_router:1", "http://bücher.test"
    assert Endpoint.of(",".join(urls), "", None, 60).urls == urls


@pytest.mark.parametrize("problem", ["SSH-2.0", "speaks TLS"])
async def test_a_port_with_another_protocol_fails_at_once(problem, tmp_path):
    async def greet(reader, writer):
        with contextlib.closing(writer):
            writer.write(b"SSH-2.0-OpenSSH\r\n\r\n")
            await reader.read()

    tls = None
    if "TLS" in problem:
        (tls := ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)).load_cert_chain(*write_certificate(tmp_path / "router"))
    server = await asyncio.start_server(greet, "127.0.0.1", port := free_port(), ssl=tls)
    async with asyncio.timeout(PATIENCE_S):
        # `async with server` would wait until the probes close their connection.
        with contextlib.closing(server), pytest.raises(RolloutError, match=problem):
            await generate(Endpoint.of(f"127.0.0.1:{port}", "", None, 60), 0)


async def test_a_required_router_must_answer_at_the_start_but_later_workers_wait(monkeypatch, caplog):
    router = Router()
    routers = partial(Endpoint.of, f"127.0.0.1:{free_port()},{router.url}", "", None, 60)
    assert not routers().checked().answered
    monkeypatch.setenv("PATCHSWARM_REQUIRE_ROUTER", "1")
    with pytest.raises(RolloutError, match=f"no router answers at .* or {router.url}"):
        routers().checked()
    async with router:
        sent = pickle.dumps(await asyncio.to_thread(routers().checked))
    answers = send([partial(generate, pickle.loads(sent)), partial(generate, routers())])
    await until(lambda: "waiting up to 60 s" in caplog.text and "no router has answered yet" in caplog.text)
    async with router:
        assert await answers == [0, 1]


@pytest.mark.extended
async def test_running_requests_move_to_another_router_once_and_later_ones_stay_there():
    async with Router() as first, Router() as second:
        call = partial(generate, Endpoint.of(f"127.0.0.1:1, {first.url}/v1,{second.url}", "", None, 60))
        first.open.clear()
        answers = send([call] * 20)
        await until(lambda: len(first.seen) == 20)
        await first.aclose()
        assert await answers == sorted(second.seen) == list(range(20))
        first.open.set()
        async with first:
            assert await call(20) == second.seen[-1] != first.seen[-1]
            second.refusals = [503]
            assert await call(21) == first.seen[-1]


@pytest.mark.extended
async def test_slime_and_miles_go_on_while_either_router_is_down(monkeypatch):
    monkeypatch.setenv("PATCHSWARM_RETRY_S", "0")
    monkeypatch.setenv("PATCHSWARM_ROUTERS", (second := Router()).url)
    async with second, Router() as first, clients(first, monkeypatch) as (_, *calls):
        first.open.clear()
        answers = send(calls)
        await until(lambda: len(first.seen) == 3)
        await first.aclose()
        assert await answers == [0, 1, 2]
        first.open.set()
        async with first:
            assert await send(calls, 3) == sorted(second.seen[3:]) == [3, 4, 5]
            await second.aclose()
            assert await send(calls, 6) == sorted(first.seen[3:]) == [6, 7, 8]
    with pytest.raises(BadInputError, match="has 2 addresses"):
        framework_http.protect_engines(SimpleNamespace(rollout_external_engine_addrs=[first.url, second.url]), [])


@pytest.fixture
def short_probes(monkeypatch):
    monkeypatch.setattr(router_watch, "PROBE_S", 50 * MS)
    monkeypatch.setattr(router_watch, "FROZEN_S", 1500 * MS)


@pytest.mark.extended
@pytest.mark.usefixtures("short_probes")
async def test_every_client_stays_with_a_silent_router_and_leaves_a_frozen_one(monkeypatch):
    monkeypatch.setenv("PATCHSWARM_ROUTERS", (second := Router()).url)
    async with second, Router() as first, clients(first, monkeypatch) as (_, *calls):
        calls.append(partial(generate, Endpoint.of(f"{first.url},{second.url}", "", None, 60)))
        first.open.clear()
        answers = send(calls)
        await until(lambda: len(first.probes) > 35)
        assert (len(first.seen), second.seen, set(first.probes)) == (4, [], {"/workers?haproxy", "/workers"})
        first.awake.clear()
        assert await answers == sorted(second.seen) == [0, 1, 2, 3]
        await until(lambda: sum(not each.is_closing() for each in set(first.transports)) == 1)  # that of the probe
        first.awake.set()
        first.open.set()
        await second.aclose()
        assert await send(calls, 4) == [4, 5, 6, 7]


@pytest.mark.extended
@pytest.mark.usefixtures("short_probes")
async def test_a_frozen_router_behind_a_load_balancer_does_not_keep_requests_from_the_other(monkeypatch):
    monkeypatch.setenv("PATCHSWARM_RETRY_S", f"{PATIENCE_S:g}")
    async with Router() as balancer:
        balancer.open.clear()
        balancer.awake.clear()
        answer = asyncio.create_task(generate(Endpoint.of(balancer.url, "", None, PATIENCE_S), 7))
        await until(lambda: balancer.probes and balancer.seen)
        balancer.open = balancer.awake = asyncio.Event()  # only the connections so far lead to the frozen one
        balancer.open.set()
        assert (await answer, balancer.seen) == (7, [7, 7])


@pytest.mark.extended
@pytest.mark.usefixtures("short_probes")
async def test_a_stream_from_a_frozen_router_breaks():
    async with Router() as router, httpx.AsyncClient(timeout=None, trust_env=False) as client:
        framework_http._protected(client, [Endpoint.of(router.url, "", None, 60)])
        async with client.stream("POST", f"{router.url}/v1/stream") as response:
            assert await response.aread() == b"data: 1\n\n"
        router.open.clear()
        async with client.stream("POST", f"{router.url}/v1/stream") as response:
            router.awake.clear()
            with pytest.raises(httpx.ReadError, match="the router is frozen"):
                await response.aread()
        assert set(router.probes) == {"/workers?haproxy"}


def test_miles_says_at_the_start_what_is_not_covered_or_does_not_answer(monkeypatch, caplog):
    args = SimpleNamespace(sglang_router_ip=None, use_session_server="v2", rollout_external_engine_addrs=[Router().url])
    data_source(args, vars)
    assert [each.partition(",")[0] for each in caplog.messages] == ["with --use-session-server"]
    monkeypatch.setenv("PATCHSWARM_REQUIRE_ROUTER", "1")
    with pytest.raises(RolloutError, match="no router answers"):
        data_source(args, vars)


@pytest.mark.slow
def test_a_power_cut_is_noticed_but_a_long_silence_is_no_fault(monkeypatch, caplog):
    if lacking := hosts.missing():
        pytest.skip(f"needs {lacking}")
    faster = {socket.TCP_KEEPIDLE: 1, socket.TCP_KEEPINTVL: 1, socket.TCP_USER_TIMEOUT: 1500}
    options = [(level, name, faster.get(name, value)) for level, name, value in keepalive.SOCKET_OPTIONS]
    for module in (keepalive, framework_http):
        monkeypatch.setattr(module, "SOCKET_OPTIONS", options)

    def ip(line):
        subprocess.run(["ip", *line.split()], env={"PATH": hosts._PATH}, check=True)

    async def scenario():
        async with Router() as router, clients(router, monkeypatch) as calls:
            await send(calls)
            router.open.clear()
            answers = send(calls, 4)
            await until(lambda: len(router.seen) == 8)
            await asyncio.wait([answers], timeout=3)
            assert (len(router.seen), "waiting" in caplog.text) == (8, False)
            ip("link set lo down")  # no packet arrives, not even a reset
            try:
                await until(lambda: caplog.text.count("waiting up to") == 4)
            finally:
                ip("link set lo up")
                router.open.set()
            assert await answers == [4, 5, 6, 7]

    def in_own_network():
        assert CDLL(None).unshare(hosts._CLONE_NEWNET) == 0
        ip("link set lo up")
        asyncio.run(scenario())

    with ThreadPoolExecutor(1) as thread:
        thread.submit(in_own_network).result()
