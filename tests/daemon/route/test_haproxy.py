"""Real HAProxy in front of real gateways. scripts/demo_rl adds real engines.

The configuration for 3.3 and later is valid in earlier versions too, so the relay is tested with any of them.
To test another version, put its folder first on PATH.
"""

import asyncio
import io
import json
import os
import re
import shutil
import subprocess
import time
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import aiohttp
import pytest
from aiohttp import test_utils, web
from click.testing import CliRunner
from daemon.gateway.drivers.contract_engine import write_weights
from daemon.gateway.drivers.contract_vllm import ContractVllm
from daemon.route.routers import RELAYED, TOKEN, complete, require_haproxy, served_by, until_up
from daemon.single import head_of, member_of
from local_fleet import COMMAND, free_port
from structlog.testing import capture_logs
from support.system.certificates import write_certificate
from support.timing import MS, until

from daemon.gateway import host
from patchswarm.daemon.cli import main
from patchswarm.daemon.errors import BadInputError, ConfigError
from patchswarm.daemon.gateway.access import ATTEMPTS_HEADER, STATUS_HEADER, server_tls
from patchswarm.daemon.route import haproxy_log
from patchswarm.daemon.route.config import READY_PATH, RELAY
from patchswarm.daemon.route.haproxy import Haproxy, RouterConfig, RouterError, find_haproxy, run_haproxy
from patchswarm.daemon.route.main import _drain
from patchswarm.daemon.route.workers import Worker

require_haproxy()
with_and_without_relay = pytest.mark.parametrize("haproxy_version", [None, RELAYED], ids=["installed", "relayed"])


@pytest.fixture
async def stub(request):
    """A router with memory for two large requests, and a server that records each attempt's share and size."""
    seen, release = [], asyncio.Event()

    async def answer(request):
        if request.path != "/health":
            seen.append((request.headers.get(ATTEMPTS_HEADER, "1"), len(await request.read())))
        if request.path == "/echo":
            return web.Response(text=request.host)
        if request.path == "/hold":
            await release.wait()
        if request.path == "/lagging":
            return web.Response(status=503, headers={STATUS_HEADER: "409"})
        return web.Response(status=504 if request.path == "/timeout" else 200)

    async def post(path, size):
        async with session.post(url + path, data=bytes(size)) as response:
            return response.status

    app = web.Application(client_max_size=2**22)
    app.router.add_route("*", "/{path}", answer)
    config = RouterConfig(
        listen=("127.0.0.1", free_port()), retry_memory_bytes=4 * 2**20, haproxy_version=getattr(request, "param", None)
    )
    url, connector = f"http://127.0.0.1:{config.listen[1]}", aiohttp.TCPConnector(limit=0)
    async with (
        test_utils.TestServer(app) as server,
        run_haproxy(config) as haproxy,
        aiohttp.ClientSession(connector=connector) as session,
    ):
        await haproxy.sync([Worker("", "127.0.0.1", "127.0.0.1", server.port, tls=False)])
        yield SimpleNamespace(
            url=url, session=session, haproxy=haproxy, seen=seen, release=release, post=post, port=server.port
        )


async def test_constraints_and_labels_survive_and_lagging_hosts_cause_retries(site):
    _, client = await site.router([await site.gateway(version) for version in (1, 1, 2)])
    fresh = {"min_version": 2, "wait_s": 0}
    for path in ("/v1/completions", "/v1/chat/completions", "/inference/v1/generate"):
        answer = await complete(client, path=path, weight_version=fresh, prompt="long " * 100_000)
        assert (answer.json()["weight_version"], answer.headers["X-Weight-Version"]) == ("2", "2")
        assert (await complete(client, {"X-Weight-Version-Exact": "1"}, path)).json()["weight_version"] == "1"
    assert (await complete(client, weight_version=fresh, stream=True)).events()[-2]["weight_version_end"] == 2
    refused = await complete(client, weight_version={"exact_version": 9, "wait_s": 0})
    assert (refused.status, refused.json()["type"]) == (409, "WeightVersionNotReady")


@pytest.mark.extended
async def test_sessions_stay_when_a_host_joins_and_move_when_theirs_dies(site):
    a, b, c = [await site.gateway(1) for _ in range(3)]
    haproxy, client = await site.router([a, b])

    async def places():
        return [await served_by(client, {"X-Session-Id": f"s{number}"}) for number in range(5)]

    first = await places()
    assert set(first) == {a.address, b.address}
    await haproxy.sync([a.worker, b.worker, c.worker])
    assert await places() == first
    await a.close()
    moved = await places()
    assert [old == new for old, new in zip(first, moved, strict=True)] == [old == b.address for old in first]
    assert await places() == moved


@pytest.mark.extended
@pytest.mark.parametrize(("name", "haproxy_version"), [("127.0.0.1", None), ("localhost", RELAYED)])
@pytest.mark.parametrize("fault", ["removed", "engine dies"])
async def test_a_running_request_survives(site, fault, name, haproxy_version):
    a, b = await site.gateway(1, name), await site.gateway(1)
    haproxy, client = await site.router([a], haproxy_version=haproxy_version)
    request = await a.engine.start_stalled(served_by(client))
    for _ in range(2):
        await haproxy.sync([b.worker] if fault == "removed" else [a.worker, b.worker])
    await (a.engine.allow(None) if fault == "removed" else a.engine.stop())
    assert await request == (a if fault == "removed" else b).address
    while await haproxy.servers():
        await haproxy.sync([])
    assert (await complete(client)).json()["error"]["type"] == "NoGateway"


@pytest.mark.extended
@with_and_without_relay
async def test_tokens_and_certificates_are_checked(site, tmp_path, haproxy_version):
    good, untrusted = write_certificate(tmp_path / "good"), write_certificate(tmp_path / "untrusted")
    misnamed, trusted = write_certificate(tmp_path / "misnamed", "other"), tmp_path / "our ca.pem"
    trusted.write_text("".join((tmp_path / name).read_text() for name in ("good.crt", "misnamed.crt")))
    cases = [("localhost", good), ("127.0.0.1", good), ("localhost", misnamed), ("127.0.0.1", untrusted)]
    gateways = [await site.gateway(1, name, token=TOKEN, tls=server_tls(*files)) for name, files in cases]
    _, client = await site.router(
        gateways, ca_file=trusted, tls_cert=Path(good[0]), tls_key=Path(good[1]), haproxy_version=haproxy_version
    )
    # A client's name for the router is in no gateway's certificate.
    authorized, used = {"Authorization": f"Bearer {TOKEN}", "Host": "localhost.example.test"}, set()
    client.session.connector._ssl.check_hostname = False

    async def have_passed_checks():
        used.update((await complete(client, authorized)).headers.getall("X-Patchswarm-Gateway", ()))
        return len(used) >= 2

    await until(have_passed_checks)
    used |= {await served_by(client, authorized) for _ in range(8)}
    assert used == {each.address for each in gateways[:2]}
    assert (await complete(client)).status == 401


@pytest.mark.parametrize("name", ["127.0.0.1", "localhost"])
async def test_an_haproxy_started_from_the_printed_configuration_is_managed(site, root, name):
    address, socket, gateway = f"127.0.0.1:{free_port()}", root / "admin", await site.gateway(1, name)
    line = ["route", "--stream", "qwen", "--listen", address, "--haproxy-socket", str(socket)]
    assert "--print-config" in CliRunner().invoke(main, line).stderr  # --listen is not silently ignored
    (root / "cfg").write_text(CliRunner().invoke(main, [*line, "--print-config"]).stdout)
    process = await asyncio.create_subprocess_exec(find_haproxy(), "-db", "-f", root / "cfg")
    try:
        await Haproxy(socket, None, process).wait_until_started()
        await Haproxy(socket, None).sync([gateway.worker])
        async with aiohttp.ClientSession() as session:
            assert await served_by(host.Gateway(f"http://{address}", session, None)) == gateway.address
    finally:
        process.terminate()
        await process.wait()


@pytest.mark.extended
@pytest.mark.parametrize("chunked", [False, True])
async def test_the_attempts_of_a_request_of_any_size_add_up_to_its_wait(stub, chunked):
    async def pieces(size):
        for start in range(0, size, 5000):
            yield bytes(min(5000, size - start))

    for size in (100, 65_000, 65_400, 68_000, 70_000, 500_000, 1_048_000, 1_048_500, 1_051_000, 1_500_000):
        stub.seen.clear()
        body = pieces(size) if chunked else io.BytesIO(bytes(size))
        async with stub.session.post(f"{stub.url}/lagging", data=body, headers={ATTEMPTS_HEADER: "500"}) as response:
            assert response.status == 409
        assert stub.seen == ([("10", size)] * 10 if size <= 1_048_000 else [("1", size)])


async def test_large_requests_beyond_the_retry_memory_get_one_attempt_with_the_whole_wait(stub):
    held = [asyncio.create_task(stub.post("/hold", 200_000)) for _ in range(2)]
    await until(lambda: len(stub.seen) == 2)
    assert [await stub.post("/lagging", size) for size in (200_000, 100)] == [409, 409]
    assert stub.seen[2:] == [("1", 200_000)] + [("10", 100)] * 10
    stub.release.set()
    assert await asyncio.gather(*held) == [200, 200]


@pytest.mark.extended
async def test_small_requests_do_not_take_large_buffers(stub):
    def resident_bytes():
        status = Path(f"/proc/{stub.haproxy._process.pid}/status").read_text()
        return 1024 * int(re.search(r"VmRSS:\s*(\d+)", status)[1])

    before, held = resident_bytes(), []
    for count in range(50, 201, 50):  # the stub's listen queue holds 128, and HAProxy waits only 3 s for a place
        held += [asyncio.create_task(stub.post("/hold", 100)) for _ in range(50)]
        await until(lambda count=count: len(stub.seen) == count)
    assert resident_bytes() - before < 200 * 128 * 1024
    stub.release.set()
    assert set(await asyncio.gather(*held)) == {200}


@pytest.mark.parametrize("size", [100, 200_000])
async def test_a_timeout_at_the_gateway_is_not_retried(stub, size):
    assert await stub.post("/timeout", size) == 504
    assert len(stub.seen) == 1


@pytest.mark.extended
@pytest.mark.parametrize(
    ("prompt", "name", "haproxy_version"),
    [("hi", "127.0.0.1", None), ("long " * 40_000, "127.0.0.1", None), ("hi", "localhost", RELAYED)],
    ids=["small", "large", "relayed"],
)
async def test_a_generation_beyond_the_read_timeout_runs_once_and_marks_nothing_down(
    site, prompt, name, haproxy_version
):
    gateway = await site.gateway(1, name)
    haproxy, client = await site.router([gateway], read_timeout_s=3000 * MS, haproxy_version=haproxy_version)
    await gateway.engine.allow(0)
    answer = await complete(client, prompt=prompt)
    assert (answer.status, answer.json()["error"]["type"]) == (504, "RouterTimeout")
    await gateway.engine.until(lambda: gateway.engine.generated and not gateway.engine.running)  # it was aborted
    assert len(gateway.engine.generated) == 1
    assert await haproxy.up([gateway.worker]) == {gateway.worker}


@pytest.mark.extended
async def test_a_prompt_too_large_to_retry_waits_as_long_as_it_asks(site):
    _, client = await site.router([await site.gateway(1)])
    body = {"model": "model", "prompt": "long " * 250_000, "weight_version": {"min_version": 2, "wait_s": 1.5}}
    start_s = time.monotonic()
    async with client.session.post(
        f"{client.url}/v1/completions", data=io.BytesIO(json.dumps(body).encode())
    ) as answer:
        assert answer.status == 409
    assert time.monotonic() - start_s >= 1.5


@pytest.mark.extended
@pytest.mark.parametrize("header", ["X-Session-Id", "X-SMG-Routing-Key"])
async def test_a_session_keeps_its_gateway_as_its_prompts_grow_until_that_one_lags(site, header):
    old, new = await site.gateway(1), await site.gateway(2)
    haproxy, client = await site.router([old])
    assert await served_by(client, {header: "s"}) == old.address
    await haproxy.sync([old.worker, new.worker])
    for minimum, gateway in (1, old), (1, old), (2, new), (1, new), (1, new):
        constraint = {"min_version": minimum, "wait_s": 0}
        answer = await complete(client, {header: "s"}, prompt="long " * 40_000, weight_version=constraint)
        assert (answer.status, answer.headers["X-Patchswarm-Gateway"]) == (200, gateway.address)


@pytest.mark.extended
@with_and_without_relay
async def test_a_server_follows_its_name_to_a_new_address_only_after_a_check(site, haproxy_version):
    gateway = await site.gateway(1, "localhost")
    haproxy, client = await site.router([], haproxy_version=haproxy_version)
    wrong = replace(gateway.worker, ip="127.0.0.2")
    await haproxy.sync([wrong], unproven=[wrong])
    assert await haproxy.up([wrong, gateway.worker]) == set()
    await haproxy.sync([gateway.worker], unproven=[gateway.worker])
    await until(lambda: haproxy.up([gateway.worker]))
    assert await served_by(client) == gateway.address


@pytest.mark.extended
@pytest.mark.skipif(shutil.which("nginx") is None, reason="nginx is not installed")
@with_and_without_relay
async def test_gateways_behind_virtual_hosts_at_one_address_get_their_own_requests(site, root, haproxy_version):
    port, gateways = free_port(), {f"v{version}.example.test": await site.gateway(version) for version in (1, 2)}
    hosts = trusted = ""
    for name, gateway in gateways.items():
        certificate, key = write_certificate(root / name[:2], name)
        trusted += Path(certificate).read_text()  # noqa: ASYNC240
        hosts += f"""server {{ listen 127.0.0.1:{port} ssl; server_name {name};
            ssl_certificate {certificate}; ssl_certificate_key {key};
            location / {{ proxy_pass http://{gateway.address}; proxy_http_version 1.1; }} }}"""
    temporary = "".join(f"{each}_temp_path {root};" for each in ("client_body", "proxy", "fastcgi", "uwsgi", "scgi"))
    (root / "ca.pem").write_text(trusted)
    (root / "nginx.conf").write_text(f"""daemon off; master_process off; pid {root}/nginx.pid; events {{}}
        http {{ access_log off; {temporary} {hosts}
            server {{ listen 127.0.0.1:{port} ssl default_server; ssl_reject_handshake on; return 421; }} }}""")
    nginx = await asyncio.create_subprocess_exec("nginx", "-e", "stderr", "-c", root / "nginx.conf")
    try:
        workers = {Worker(f"https://{name}:{port}", name, "127.0.0.1", port, tls=True) for name in gateways}
        haproxy, client = await site.router([], ca_file=root / "ca.pem", haproxy_version=haproxy_version)
        await haproxy.sync(workers)
        await until_up(haproxy, workers, workers)
        for prompt in ("hi", "long " * 40_000):
            for version in "1122":  # one of each pair is retried on the other virtual host
                exact = {"X-Weight-Version-Exact": version, "X-Weight-Version-Wait": "0"}
                answer = await complete(client, exact, prompt=prompt)
                assert (answer.status, answer.headers["X-Weight-Version"]) == (200, version)
    finally:
        nginx.terminate()
        await nginx.wait()


@pytest.mark.parametrize("stub", [None, RELAYED], ids=["installed", "relayed"], indirect=True)
async def test_a_client_cannot_choose_a_gateways_host_header(stub):
    await stub.haproxy.sync([Worker("", "a.example.test", "127.0.0.1", stub.port, tls=False)])
    async with stub.session.get(f"{stub.url}/echo", headers={"Host": "b", "X-Patchswarm-Server": "c"}) as response:
        assert await response.text() == f"a.example.test:{stub.port}"
        assert response.headers["X-Patchswarm-Gateway"] == f"127.0.0.1:{stub.port}"


@pytest.mark.parametrize("stub", [RELAYED], indirect=True)
async def test_a_relayed_request_counts_once_and_a_removed_gateway_leaves_no_server_behind(stub):
    named = Worker("", "a.example.test", "127.0.0.1", stub.port, tls=False)
    for _ in range(2):  # the name can be used again
        await stub.haproxy.sync([named])
        stub.seen.clear()
        stub.release.clear()
        held = asyncio.create_task(stub.post("/hold", 100))
        await until(lambda: stub.seen)
        assert await stub.haproxy.running_requests() == 1
        for _ in range(3):
            await stub.haproxy.sync([])
        stub.release.set()
        assert await held == 200
        while await stub.haproxy._state(RELAY):
            await stub.haproxy.sync([])
        assert await stub.haproxy.servers() == {}


@pytest.mark.parametrize("version", [(2, 6), (3, 2), (3, 3), (3, 4), (4, 0), None])
def test_each_version_gets_a_configuration_that_it_accepts(root, version):
    config = RouterConfig(listen=("127.0.0.1", 8100), haproxy_version=version)
    texts = [config.render(root / "a"), config.render(root / "a", root), config.render_retry_buffer(root / "a", root)]
    is_old = version in {(2, 6), (3, 2)}
    assert ["http-send-name-header Host" in text for text in texts] == [is_old, is_old, False]
    assert [f"listen {RELAY}" in text for text in texts] == [not is_old, not is_old, False]
    assert not any("nbthread" in text for text in texts), "HAProxy starts a thread for each core"
    is_refused_here = subprocess.run([find_haproxy(), "-cc", "version_atleast(3.3)"], check=False).returncode == 0
    for text in texts[2:] if is_old and is_refused_here else texts:
        (root / "cfg").write_text(text)
        checked = subprocess.run(
            [find_haproxy(), "-c", "-f", root / "cfg"], capture_output=True, text=True, check=False
        )
        assert checked.returncode == 0, checked.stderr
        assert "deprecated" not in checked.stderr


@pytest.mark.parametrize(
    ("output", "message"),
    [
        ("HA-Proxy version 2.2.9-2+deb11u6 2023/12/23 - https://haproxy.org/", "HAProxy 2.2 is too old"),
        ("HAProxy version 2.4.24-0ubuntu0.22.04.1 2023/10/31 - https://haproxy.org/", "HAProxy 2.4 is too old"),
        ("libssl.so.3: cannot open shared object file", "did not report its version.*libssl"),
    ],
)
async def test_an_unusable_haproxy_is_named_before_it_is_started(root, monkeypatch, output, message):
    (root / "haproxy").write_text(f"#!/bin/sh\necho '{output}'\n")
    (root / "haproxy").chmod(0o755)
    monkeypatch.setenv("PATH", f"{root}:{os.environ['PATH']}")
    with pytest.raises(ConfigError, match=message):
        async with run_haproxy(RouterConfig(listen=("127.0.0.1", free_port()))):
            pass


def test_the_relay_always_has_files_for_the_clients_that_were_accepted(monkeypatch):
    monkeypatch.setattr("resource.getrlimit", lambda _: (1024, 4096))
    direct, relayed = (RouterConfig(listen=("*", 1), haproxy_version=each) for each in ((3, 2), (3, 3)))
    assert relayed.connection_limit() == direct.connection_limit() * 2 // 3


@pytest.mark.parametrize(
    "arguments",
    [
        ["--listen", "127.0.0.1#x:8100"],
        ["--listen", "127.0.0.1,0.0.0.0:8100"],
        ["--listen", "$HOME:8100"],
        ["--listen", "'a':8100"],
        ["--listen", "[fe80::1%a#]:8100"],
        ["--session-header", "a) b"],
        ["--haproxy-socket", "/run/a\nb"],
        ["--haproxy-socket", "/run/a,b"],
        ["--haproxy-socket", "/run/" + "a" * 100],
        ["--read-timeout", "1000h"],
        ["--max-connections", "0"],
        ["--retry-memory", "1MiB"],
    ],
)
def test_a_value_that_haproxy_would_misread_is_refused(arguments):
    result = CliRunner().invoke(main, ["route", "--stream", "qwen", "--print-config", *arguments])
    assert (result.exit_code, result.stdout) == (BadInputError.exit, "")


@pytest.mark.parametrize("changes", [{"host": "a; b"}, {"host": "a\n"}, {"ip": "a"}, {"port": 0}, {"tunnel": "a b"}])
def test_a_worker_cannot_hold_what_haproxy_would_misread(changes):
    with pytest.raises(ValueError, match="address"):
        replace(Worker("http://a:1", "a", "127.0.0.1", 1, tls=False), **changes)


async def test_a_request_that_outlasts_the_grace_period_is_told_that_the_router_stops(site):
    gateway = await site.gateway(1)
    haproxy, client = await site.router([gateway])
    request = await gateway.engine.start_stalled(complete(client))
    end_requests = gateway.engine.stop  # a 503, which HAProxy retries
    syncer = SimpleNamespace(end_requests=end_requests, outages=SimpleNamespace())
    await _drain(haproxy, syncer, asyncio.Future(), RouterConfig(listen=("127.0.0.1", free_port()), grace_s=0))
    answer = await request
    assert (answer.status, answer.json()["error"]["type"]) == (503, "RouterStopping")


async def test_a_router_with_a_shutdown_delay_answers_each_open_connection_once_more(stub, monkeypatch):
    async def ask(connection, path="/echo"):
        connection[1].write(f"HEAD {path} HTTP/1.1\r\nHost: a\r\n\r\n".encode())
        answer = await connection[0].readuntil(b"\r\n\r\n")
        return int(answer.split()[1]), b"connection: close" in answer.lower()

    async def release_port(release=stub.haproxy.release_port):
        assert await ask(early) == (200, True)
        assert await ask(probe, READY_PATH) == (503, True)
        assert await stub.post("/echo", 1) == 200, "a new connection"
        await release()
        assert await ask(late) == (200, True)
        stub.release.set()

    monkeypatch.setattr(stub.haproxy, "release_port", release_port)
    monkeypatch.setattr("patchswarm.daemon.route.main._REUSE_S", 0)
    address = "127.0.0.1", int(stub.url.rpartition(":")[2])
    early, late, probe, running = connections = [await asyncio.open_connection(*address) for _ in range(4)]
    assert [await ask(each) for each in connections] == [(200, False)] * 4
    held = asyncio.create_task(ask(running, "/hold"))
    await until(lambda: len(stub.seen) == 5)
    await _drain(stub.haproxy, None, asyncio.Future(), RouterConfig(listen=address, shutdown_delay_s=0.001))
    assert await held == (200, True)
    for _, writer in connections:
        writer.close()


async def test_a_port_in_use_is_an_error():
    config = RouterConfig(listen=("127.0.0.1", free_port()))
    async with run_haproxy(config):
        with capture_logs() as logged, pytest.raises(RouterError, match="exited"):
            async with run_haproxy(config):
                pass
    assert any("cannot bind socket" in each["event"] for each in logged if each["log_level"] == "error")


async def test_the_command_follows_gateways_of_a_real_fleet(root):
    async with head_of(root) as head, member_of(head, root) as member, ContractVllm() as engine:
        address = f"127.0.0.1:{free_port()}"
        line = ("route", "--stream", "qwen", "--listen", address, "--home", head.home.root)
        route = await asyncio.create_subprocess_exec(COMMAND, *line, stderr=asyncio.subprocess.PIPE)

        log = []

        async def logged(text):
            while not log or text not in log[-1]:
                log.append(await route.stderr.readline())
                assert log[-1]

        try:
            await logged(b"no stream")
            await head.publish("qwen", write_weights(root / "v1", 1))
            async with host.gateway(member.config.local.socket, engine="vllm", engine_url=engine.url) as gateway:
                await logged(b"gateway added")
                assert await served_by(host.Gateway(f"http://{address}", gateway.session, None)) in gateway.url
            await logged(b"gateway removed")
        finally:
            route.terminate()
            log += (await route.communicate())[1].splitlines()
        assert route.returncode == 0
        # On a stalled machine, the check of the gateway that has left can be reported before its removal.
        assert [line for line in log if json.loads(line)["level"] != "info" and b"health check" not in line] == []


@pytest.mark.extended
async def test_a_gateway_that_fails_its_check_is_warned_of_unless_it_is_removed_at_once(site, monkeypatch):
    """The lines are HAProxy's own. They are played again without a pause, so that no stall can come between them."""
    lines, note = [], haproxy_log.HaproxyLog.note
    monkeypatch.setattr(haproxy_log.HaproxyLog, "note", lambda _self, line: lines.append(line))
    monkeypatch.setattr(haproxy_log, "LEAVING_S", 0)
    leaving, dying = await site.gateway(1), await site.gateway(1)
    haproxy, _ = await site.router([leaving, dying])
    await asyncio.gather(leaving.close(), dying.close())
    await until(lambda: sum("is DOWN, reason" in line for line in lines) >= 2)
    await haproxy.sync([dying.worker])
    await until(lambda: any("was DOWN and now enters maintenance" in line for line in lines))
    with capture_logs() as logged:
        log = haproxy_log.HaproxyLog()
        for line in lines:
            note(log, line)
        await until(lambda: not log._failed)
    warnings = [(each["event"], each.get("server")) for each in logged if each["log_level"] not in {"debug", "info"}]
    assert warnings == [("gateway failed its health check", dying.address)]


def test_haproxy_is_not_blocked_by_a_router_that_does_not_read_its_log():
    ours, theirs = haproxy_log.log_sockets()
    with ours, theirs:
        assert os.write(theirs.fileno(), bytes(1 << 24)) < 1 << 24


@pytest.mark.parametrize("name", ["t" * 80, "a,b"], ids=["long", "comma"])
async def test_haproxy_starts_whatever_tmpdir_is(tmp_path, monkeypatch, name):
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path / name))
    async with run_haproxy(RouterConfig(listen=("127.0.0.1", free_port()))) as haproxy:
        assert {each.parent.parent for each in haproxy.own_sockets} == {Path("/tmp")}
