"""A frozen router, HAProxy, daemon or host costs no more than a dead one."""

import asyncio
import contextlib
import os
import signal
import socket
import threading
import time
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import aiohttp
import pytest
from daemon.route.join_router import Router
from daemon.route.routers import require_haproxy
from daemon.serve.hosts import REQUEST, publish
from local_fleet import clean_environment, free_port
from support.daemons.homes import Cluster
from support.daemons.serving import Serve, descendants
from support.engines import stand_in_engine
from support.system.certificates import write_certificate
from support.timing import MS, takes, until

from patchswarm.daemon.integrations import router_watch
from patchswarm.daemon.integrations.endpoint import Endpoint, RolloutError, _TryAgainError
from patchswarm.daemon.ipc import router_answers
from patchswarm.daemon.ipc.errors import ConnectionLostError
from patchswarm.daemon.route import haproxy, main
from patchswarm.daemon.route.workers import WorkerSelector
from patchswarm.daemon.runtime.segments import SMALL_BYTES

require_haproxy()

AS_HOOK = "HTTP/1.1\r\nX-Patchswarm-Stream: -"


@contextlib.contextmanager
def frozen(*pids):
    def send(number):
        for pid in pids:
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, number)

    send(signal.SIGSTOP)
    try:
        yield
    finally:
        send(signal.SIGCONT)


def tree(process):
    return process.pid, *descendants(process.pid)


async def rollout(endpoint):
    began_s = time.monotonic()
    async with endpoint.connect() as connection:
        answer = await connection.generate("/v1/completions", lambda: REQUEST, dict)
    print(f"{endpoint.url} answered after {time.monotonic() - began_s:.1f} s")
    return answer


@pytest.mark.slow
async def test_rollouts_leave_a_frozen_router_or_host_and_stay_with_a_silent_one(root, caplog):
    """All are processes, with the default limits."""

    def serve(name):
        line = ["--stream", "qwen", "--engine", "vllm", "--engine-env", engines, "--home", root / name, "--join", token]
        line += ["--site", "b", "--listen", "", "--", "--hold", root / f"{name}.hold"]
        return Serve(root, line, clean_environment() | {"HOME": str(root)})

    async def are_running(*counts):
        found = [(await each.ask("/patchswarm/status"))[1]["active_requests"] for each in hosts.values()]
        return found if sum(found) in counts else None

    async with Cluster(root) as cluster, contextlib.AsyncExitStack() as cluster.stack:
        enter = cluster.stack.enter_async_context
        cluster.session = await enter(aiohttp.ClientSession(connector=aiohttp.TCPConnector(force_close=True)))
        token, engines = cluster.head.invite(uses=2), stand_in_engine.install(root / "env", forked=True)
        await publish(cluster.head, root, 1)
        hosts = {root / f"{name}.hold": await enter(serve(name)) for name in ("east", "west")}
        a, b = (Router(cluster, name, "--home", root / "head") for name in "ab")
        await asyncio.gather(*(each.serving(1) for each in hosts.values()), a.until_ready(), b.until_ready())
        both, only_b = (Endpoint.of(urls, "", None, 600) for urls in (f"{a.client.url},{b.client.url}", b.client.url))

        for hold in hosts:
            hold.touch()
        moved, silent = (asyncio.create_task(rollout(each)) for each in (both, only_b))
        await until(lambda: are_running(2))
        with frozen(*tree(a.process)):
            await until(lambda: are_running(3))
            for hold in hosts:
                hold.unlink()
            assert ((await moved).end, (await silent).end, both.url, only_b.failure) == (1, 1, b.client.url, "")
        assert "the router is frozen" in caplog.text

        await until(lambda: are_running(0))
        for hold in hosts:
            hold.touch()
        running = asyncio.create_task(rollout(only_b))
        is_first, _ = await until(lambda: are_running(1))
        (_, sick), (hold, _) = list(hosts.items())[:: 1 if is_first else -1]
        assert "was frozen" not in a.log.read_text()  # it must not blame HAProxy for their common stall
        with frozen(*tree(sick.process)), frozen(*descendants(a.process.pid)):
            hold.unlink()
            assert ((await running).end, only_b.failure) == (1, "")
            await until(lambda: a.log.read_text().count("router ready") == 2)
            await a.until_ready()
            assert (await rollout(Endpoint.of(a.client.url, "", None, 600))).end == 1


@pytest.mark.extended
@pytest.mark.parametrize("which", ["endpoint", "retry buffer"])
async def test_a_frozen_haproxy_is_killed(which, monkeypatch):
    monkeypatch.setattr(haproxy, "_LOOK_S", 10 * MS)
    async with haproxy.run_haproxy(haproxy.RouterConfig(listen=("127.0.0.1", free_port()))) as router:
        process = (router if which == "endpoint" else router._retry_buffer)._process
        with frozen(process.pid):
            monkeypatch.setattr(router_answers, "FROZEN_S", 1000 * MS)
            assert await process.wait() == -signal.SIGKILL
        with pytest.raises(haproxy.SocketLostError, match="was frozen"):
            router.check_running()


@pytest.mark.virtual_clock
async def test_a_router_that_stalls_does_not_blame_the_other_side():
    probing = asyncio.create_task(router_answers.is_unanswered(asyncio.sleep(45)))
    await asyncio.sleep(1)
    time.sleep(40)  # noqa: ASYNC251
    assert not await probing
    with takes(router_answers.FROZEN_S):
        assert await router_answers.is_unanswered(asyncio.Event().wait())


@pytest.mark.virtual_clock
async def test_a_frozen_daemon_holds_up_neither_a_trainers_calls_nor_the_balancing():
    async def unanswered(*_):
        await asyncio.sleep(30)
        raise ConnectionLostError("the daemon did not answer")

    client = SimpleNamespace(socket=None, fleet=unanswered, _register_router=unanswered, peers=unanswered)
    syncer = main._Syncer(client, "qwen", WorkerSelector("", bool, max_lag=1, require_tls=False), None)
    syncer._steering = AsyncMock()
    running = asyncio.create_task(syncer.run(AsyncMock(check_running=Mock(), _send=AsyncMock(return_value=""))))
    with takes(2):
        await syncer.api._resync()
    await asyncio.sleep(40)
    with takes(0):
        await syncer.api._resync()
    assert syncer._steering.step.await_count >= 40 / main.SYNC_S - 1
    running.cancel()
    await asyncio.wait([running])


@pytest.fixture
def answers(monkeypatch):
    """Shorten the hooks' limits, and collect the answers to their probes."""
    monkeypatch.setattr(router_watch, "PROBE_S", 50 * MS)
    monkeypatch.setattr(router_watch, "FROZEN_S", 1500 * MS)
    found, ask = [], router_watch.RouterWatch._ask
    monkeypatch.setattr(router_watch.RouterWatch, "_ask", lambda *a, **k: found.append(ask(*a, **k)) or found[-1])
    return found


@pytest.fixture
def closes_probes(monkeypatch, answers):
    """Give routers the rule of 0.5.0, which spares no connection. Return a test for whether it has been applied."""
    render = haproxy.RouterConfig.render
    monkeypatch.setattr(haproxy.RouterConfig, "render", lambda *given: render(*given).replace("if !spared {", "if {"))
    return lambda: any(b"connection: close" in each.lower() for each in answers)


@contextlib.contextmanager
def idle_clients(url, count):
    with contextlib.ExitStack() as stack:
        for _ in range(count):
            stack.enter_context(socket.create_connection(("127.0.0.1", int(url.rpartition(":")[2]))))
        yield


@contextlib.asynccontextmanager
async def request_to(url, *, needs_route=False):
    """Yield a task that stands for a silent rollout, and ends with the error that a hook would get."""

    async def wait():
        try:
            async with router_watch.RouterWatch.of(url, needs_route=needs_route).cancelling():
                began.set()
                await asyncio.Event().wait()
        except router_watch.RouterFrozenError as error:
            return error

    began, task = asyncio.Event(), asyncio.create_task(wait())
    try:
        await began.wait()
        yield task
    finally:
        task.cancel()
        await asyncio.wait([task])


async def verdict(request):
    await until(request.done)
    assert isinstance(request.result(), router_watch.RouterFrozenError)
    return str(request.result())


@contextlib.asynccontextmanager
async def answered_requests(url, *, needs_route=False, error=None):
    """Let the requests of an endpoint be answered throughout the block, as if on connections that it had before."""

    async def attempt(_):
        await asyncio.sleep(20 * MS)
        if error:
            raise error

    async def repeat():
        async with Endpoint.of(url, "", None, 600).connect() as connection:
            while True:
                with contextlib.suppress(RolloutError):
                    await connection.retrying("/pause" if needs_route else "/generate", attempt)

    task = asyncio.create_task(repeat())
    try:
        yield
    finally:
        task.cancel()
        await asyncio.wait([task])


@pytest.fixture
def silences(monkeypatch):
    """Collect the steps of silence that the watches count, which are their clock."""
    found, note = [], router_watch.RouterWatch._note_silence
    monkeypatch.setattr(router_watch.RouterWatch, "_note_silence", lambda *a: found.append(note(*a)))
    return found


@pytest.mark.extended
async def test_a_router_that_a_burst_fills_is_not_taken_for_frozen(site, answers, monkeypatch):
    async def burst():
        return await asyncio.gather(*(rollout(endpoint) for _ in range(13)))

    def connect_late(watch):
        time.sleep(200 * MS)
        return connect(watch)

    connect = router_watch.RouterWatch._connect
    monkeypatch.setattr(router_watch.RouterWatch, "_connect", connect_late)
    monkeypatch.setattr(router_watch, "_HEAD_START_S", 60_000 * MS)
    _, client = await site.router([gateway := await site.gateway(1)], max_connections=9)
    endpoint = Endpoint.of(client.url, "", None, 600)
    first = await gateway.engine.start_stalled(burst())
    await until(lambda: len(answers) > 35 or endpoint.failure)
    assert {each.lower().split(b"\r\n")[0] for each in answers} == {b"http/1.1 200 ok"}
    await gateway.engine.allow(None)
    assert ({each.end for each in await first}, endpoint.failure) == ({1}, "")


@pytest.mark.extended
async def test_rollouts_leave_a_router_that_freezes_while_it_is_full(site, answers):
    gateway = await site.gateway(1)
    (router, full), (_, other) = await site.router([gateway], max_connections=9), await site.router([gateway])
    endpoint = Endpoint.of(f"{full.url},{other.url}", "", None, 600)
    running = await gateway.engine.start_stalled(rollout(endpoint))
    await until(lambda: answers)
    with idle_clients(full.url, 12):  # like a burst whose bodies are still on the way
        before = len(answers)
        await until(lambda: len(answers) > before + 3)
        with frozen(router._process.pid):
            await until(lambda: len(gateway.engine.running) == 2)
            await gateway.engine.allow(None)
            assert ((await running).end, endpoint.url) == (1, other.url)


@pytest.mark.extended
async def test_probes_keep_at_most_half_of_a_full_routers_connections(site):
    async def is_kept(reader, writer):
        writer.write(f"HEAD {router_answers.HAPROXY_PROBE} {AS_HOOK}\r\nHost: router\r\n\r\n".encode())
        return b"connection: close" not in (await reader.readuntil(b"\r\n\r\n")).lower()

    _, client = await site.router([], max_connections=6)
    with contextlib.ExitStack() as stack:
        probes = [await asyncio.open_connection("127.0.0.1", int(client.url.rpartition(":")[2])) for _ in range(6)]
        for _, writer in probes:
            stack.callback(writer.close)
        with idle_clients(client.url, 6):
            assert [await is_kept(*each) for each in (*probes[:3], *probes[:4])] == [True] * 6 + [False]


@pytest.mark.extended
@pytest.mark.parametrize("rest", ["HTTP/1.1\r\nConnection: close", "HTTP/1.1"], ids=["close", "like curl"])
async def test_one_shot_probes_do_not_take_the_places_of_lasting_ones(site, rest):
    async def ask(connection, rest):
        connection[1].write(f"HEAD {router_answers.HAPROXY_PROBE} {rest}\r\nHost: router\r\n\r\n".encode())
        return (await connection[0].readuntil(b"\r\n\r\n")).lower()

    _, client = await site.router([], max_connections=6)
    address = "127.0.0.1", int(client.url.rpartition(":")[2])
    for _ in range(6):
        with contextlib.closing((connection := await asyncio.open_connection(*address))[1]):
            await ask(connection, rest)
    with contextlib.closing((connection := await asyncio.open_connection(*address))[1]), idle_clients(client.url, 12):
        for _ in range(20):  # HAProxy accepts the others meanwhile
            assert b"connection: close" not in await ask(connection, AS_HOOK)


@pytest.mark.slow
@pytest.mark.parametrize("error", [None, _TryAgainError("HTTP 503"), RolloutError("HTTP 400", remedy="")])
async def test_a_router_that_closes_the_probes_connection_is_judged_by_its_answers(
    site, closes_probes, silences, monkeypatch, error
):
    monkeypatch.setattr(router_watch, "_FULL_FACTOR", 3)
    _, client = await site.router([await site.gateway(1)], max_connections=9)
    async with request_to(client.url) as silent:
        with idle_clients(client.url, 12):
            await until(closes_probes)
            async with answered_requests(client.url, error=error):
                await until(lambda: len(silences) > 4 * router_answers.FROZEN_STEPS)
                assert not silent.done()
            await verdict(silent)


@pytest.mark.slow
async def test_each_verdict_on_a_full_router_doubles_the_time_of_the_next(site, closes_probes, answers, monkeypatch):
    monkeypatch.setattr(router_watch, "_FULL_FACTOR", 2)
    _, client = await site.router([], max_connections=9)
    watch = router_watch.RouterWatch.of(client.url, needs_route=False)
    for factor in 2, 4:
        answers.clear()
        async with request_to(client.url) as silent:
            with idle_clients(client.url, 12):
                await until(closes_probes)
                assert f"nothing for {factor * router_watch.FROZEN_S:.0f} s" in await verdict(silent)
        await until(lambda: not watch._is_running)


@pytest.mark.slow
@pytest.mark.parametrize("has_answered", [False, True])
async def test_a_request_whose_limit_ends_before_the_verdict_on_a_full_router_goes_to_the_next(
    site, closes_probes, monkeypatch, has_answered
):
    async def attempt(url):
        if url == full.url:
            with idle_clients(url, 12):
                await until(closes_probes)
                with frozen(router._process.pid):
                    await asyncio.Event().wait()
        return url

    (router, full), (_, other) = await site.router([], max_connections=9), await site.router([])
    monkeypatch.setattr(router_watch, "FROZEN_S", 100 * MS)
    # The probe must be answered once, however busy the machine is.
    monkeypatch.setattr(router_watch.RouterWatch, "_note_silence", once_full(router_watch.RouterWatch._note_silence))
    endpoint = Endpoint.of(f"{full.url},{other.url}", "", None, 1800 / router_answers.FROZEN_S * router_watch.FROZEN_S)
    endpoint.answered = full.url if has_answered else ""
    async with endpoint.connect() as connection:
        assert await connection.retrying("/generate", attempt) == other.url


@pytest.mark.slow
async def test_a_request_to_a_lone_full_router_ends_at_its_limit(site, closes_probes, monkeypatch):
    async def attempt(url):
        attempts.append(url)
        with idle_clients(url, 12):
            await until(closes_probes)
            with frozen(router._process.pid):
                await asyncio.Event().wait()

    attempts, (router, full) = [], await site.router([], max_connections=9)
    monkeypatch.setattr(router_watch, "FROZEN_S", 100 * MS)
    monkeypatch.setattr(router_watch.RouterWatch, "_note_silence", once_full(router_watch.RouterWatch._note_silence))
    endpoint = Endpoint.of(full.url, "", None, 1800 / router_answers.FROZEN_S * router_watch.FROZEN_S)
    async with endpoint.connect() as connection:
        with pytest.raises(RolloutError, match=r"no rollout within .* s: no response"):
            await connection.retrying("/generate", attempt)
    assert attempts == [full.url]


def once_full(note):
    return lambda watch, steps: watch._is_full and note(watch, steps)


@pytest.mark.slow
@pytest.mark.parametrize("needs_route", [False, True])
@pytest.mark.usefixtures("answers")
async def test_a_router_that_answers_requests_is_not_frozen_while_the_probes_wait_in_its_backlog(silences, needs_route):
    with socket.create_server(("127.0.0.1", 0)) as server:
        url = f"https://127.0.0.1:{server.getsockname()[1]}"
        async with request_to(url, needs_route=needs_route) as silent:
            async with answered_requests(url, needs_route=needs_route):
                await until(lambda: len(silences) > 2 * router_answers.FROZEN_STEPS)
                assert not silent.done()
            await verdict(silent)


@pytest.mark.extended
@pytest.mark.usefixtures("answers")
async def test_answers_to_requests_do_not_hide_a_frozen_route_behind_a_living_haproxy():
    async def only_haproxy(reader, writer):
        with contextlib.closing(writer), contextlib.suppress(asyncio.IncompleteReadError, OSError):
            while True:
                if router_answers.HAPROXY_PROBE.encode() in await reader.readuntil(b"\r\n\r\n"):
                    writer.write(b"HTTP/1.1 200 OK\r\n\r\n")

    with contextlib.closing(await asyncio.start_server(only_haproxy, "127.0.0.1", 0)) as server:
        url = f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}"
        async with request_to(url, needs_route=True) as silent, answered_requests(url, needs_route=True):
            await verdict(silent)


@pytest.mark.usefixtures("answers")
def test_the_probes_connect_ahead_of_a_synchronous_request(monkeypatch):
    def connect_late(*given):
        time.sleep(100 * MS)
        tried.set()
        return connect(*given)

    tried, connect = threading.Event(), router_watch.RouterWatch._connect
    monkeypatch.setattr(router_watch.RouterWatch, "_connect", connect_late)
    monkeypatch.setattr(router_watch, "_HEAD_START_S", 60_000 * MS)
    with socket.create_server(("127.0.0.1", 0)) as server:
        watch = router_watch.RouterWatch.of(f"http://127.0.0.1:{server.getsockname()[1]}", needs_route=False)
        with watch.cutting(list):
            assert tried.is_set()


@pytest.mark.extended
@pytest.mark.usefixtures("answers")
async def test_a_router_that_freezes_before_the_probes_handshake_is_noticed(site, root):
    cert, key = map(Path, write_certificate(root / "router"))
    router, client = await site.router([], tls_cert=cert, tls_key=key)
    with frozen(router._process.pid):
        async with request_to(client.url) as silent:
            await verdict(silent)


@pytest.mark.extended
@pytest.mark.usefixtures("answers")
async def test_a_frozen_router_whose_kernel_queues_no_more_connections_is_noticed(monkeypatch):
    monkeypatch.setattr(router_watch, "CONNECT_S", 500 * MS)
    with socket.create_server(("127.0.0.1", 0), backlog=0) as server:
        url = f"http://127.0.0.1:{server.getsockname()[1]}"
        with idle_clients(url, 1):
            async with request_to(url) as silent:
                await verdict(silent)
    watch = router_watch.RouterWatch.of(url, needs_route=False)
    await until(lambda: not watch._is_running)
    with watch.cutting(list):  # its successor gets requests
        pass


@pytest.mark.extended
async def test_the_ports_of_routers_and_gateways_keep_packets_small(site):
    _, client = await site.router([gateway := await site.gateway(1)])
    for port in gateway.worker.port, int(client.url.rpartition(":")[2]):
        with socket.create_connection(("127.0.0.1", port)) as connection:
            assert connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG) <= SMALL_BYTES
