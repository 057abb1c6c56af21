"""Real HAProxy in front of real gateways. scripts/demo_rl adds real engines."""

import asyncio
import contextlib
import ssl
from pathlib import Path
from types import SimpleNamespace

import aiohttp
import pytest
from click.testing import CliRunner
from daemon.gateway.drivers.contract_engine import write_weights
from daemon.gateway.drivers.contract_vllm import ContractVllm
from daemon.single import head_of, member_of, until
from local_fleet import COMMAND, free_port
from support.certificates import write_certificate

from daemon.gateway import host
from patchswarm.daemon.cli import main
from patchswarm.daemon.errors import ConfigError
from patchswarm.daemon.gateway.access import Access, server_tls
from patchswarm.daemon.route.haproxy import Haproxy, RouterConfig, RouterError, find_haproxy, run_haproxy
from patchswarm.daemon.route.workers import Worker

try:
    find_haproxy()
except ConfigError:
    pytest.skip("haproxy is not installed", allow_module_level=True)

TOKEN = "a-token-of-sixteen-characters"


@pytest.fixture
async def site(root):
    """Starts gateways and routers that end with the test."""
    async with contextlib.AsyncExitStack() as stack:

        async def gateway(version, name="127.0.0.1", **access):
            folder = root / str(len(list(root.iterdir())))
            folder.mkdir()
            node, socket = await stack.enter_async_context(host.daemon(folder))
            await node.commit(version)
            engine = await stack.enter_async_context(ContractVllm())
            started, stop = asyncio.Future(), asyncio.Event()

            async def serve():
                async with host.gateway(socket, engine="vllm", engine_url=engine.url, access=Access(**access)) as one:
                    await one.at(version)
                    started.set_result(one.url)
                    await stop.wait()

            async def close():
                stop.set()
                await task

            task = asyncio.create_task(serve())
            stack.push_async_callback(close)
            url = await started
            worker = Worker(url, name, "127.0.0.1", int(url.rpartition(":")[2]), "tls" in access)
            return SimpleNamespace(worker=worker, engine=engine, close=close, address=url.removeprefix("http://"))

        async def router(gateways, **settings):
            config = RouterConfig(listen=("127.0.0.1", free_port()), **settings)
            haproxy = await stack.enter_async_context(run_haproxy(config))
            await haproxy.sync([each.worker for each in gateways])
            connector = aiohttp.TCPConnector(ssl=ssl.create_default_context(cafile=config.tls_cert))
            session = await stack.enter_async_context(aiohttp.ClientSession(connector=connector))
            scheme = "https" if config.tls_cert else "http"
            return haproxy, host.Gateway(f"{scheme}://127.0.0.1:{config.listen[1]}", session, None)

        yield SimpleNamespace(gateway=gateway, router=router)


async def complete(client, headers=None, path="/v1/completions", **body):
    return await client.ask(path, {"model": "model", "prompt": "hi", "max_tokens": 2, **body}, headers=headers)


async def served_by(client, headers=None):
    answer = await complete(client, headers)
    assert answer.status == 200, answer.body
    return answer.headers["X-Patchswarm-Gateway"]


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


@pytest.mark.parametrize("fault", ["removed", "engine dies"])
async def test_a_running_request_survives(site, fault):
    a, b = await site.gateway(1), await site.gateway(1)
    haproxy, client = await site.router([a])
    await a.engine.allow(0)
    request = asyncio.create_task(served_by(client))
    await a.engine.until(lambda: a.engine.running)
    for _ in range(2):
        await haproxy.sync([b.worker] if fault == "removed" else [a.worker, b.worker])
    await (a.engine.allow(None) if fault == "removed" else a.engine.stop())
    assert await request == (a if fault == "removed" else b).address
    while await haproxy.servers():
        await haproxy.sync([])
    assert (await complete(client)).json()["error"]["type"] == "NoGateway"


async def test_tokens_and_certificates_are_checked(site, tmp_path):
    good, untrusted = write_certificate(tmp_path / "good"), write_certificate(tmp_path / "untrusted")
    misnamed, trusted = write_certificate(tmp_path / "misnamed", "other"), tmp_path / "our ca.pem"
    trusted.write_text("".join((tmp_path / name).read_text() for name in ("good.crt", "misnamed.crt")))
    cases = [("localhost", good), ("127.0.0.1", good), ("localhost", misnamed), ("127.0.0.1", untrusted)]
    gateways = [await site.gateway(1, name, token=TOKEN, tls=server_tls(*files)) for name, files in cases]
    _, client = await site.router(gateways, ca_file=trusted, tls_cert=Path(good[0]), tls_key=Path(good[1]))
    authorized, used = {"Authorization": f"Bearer {TOKEN}"}, set()
    while len(used) < 2:  # until the health checks have passed
        used.update((await complete(client, authorized)).headers.getall("X-Patchswarm-Gateway", ()))
    used |= {await served_by(client, authorized) for _ in range(8)}
    assert used == {each.address for each in gateways[:2]}
    assert (await complete(client)).status == 401


async def test_an_haproxy_started_from_the_printed_configuration_is_managed(site, root):
    address, socket, gateway = f"127.0.0.1:{free_port()}", root / "admin", await site.gateway(1)
    line = ["route", "--stream", "qwen", "--listen", address, "--haproxy-socket", str(socket)]
    assert "--print-config" in CliRunner().invoke(main, line).stderr  # --listen is not silently ignored
    (root / "cfg").write_text(CliRunner().invoke(main, [*line, "--print-config"]).stdout)
    process = await asyncio.create_subprocess_exec(find_haproxy(), "-db", "-f", root / "cfg")
    try:
        await until(socket.exists)
        while True:
            with contextlib.suppress(RouterError):  # the socket exists before it listens
                await Haproxy(socket, None).sync([gateway.worker])
                break
        async with aiohttp.ClientSession() as session:
            assert await served_by(host.Gateway(f"http://{address}", session, None)) == gateway.address
    finally:
        process.terminate()
        await process.wait()


async def test_a_port_in_use_is_an_error():
    config = RouterConfig(listen=("127.0.0.1", free_port()))
    async with run_haproxy(config):
        with pytest.raises(RouterError, match="exited"):
            async with run_haproxy(config):
                pass


async def test_the_command_follows_gateways_of_a_real_fleet(root):
    async with head_of(root) as head, member_of(head, root) as member, ContractVllm() as engine:
        address = f"127.0.0.1:{free_port()}"
        line = ("route", "--stream", "qwen", "--listen", address, "--home", head.home.root)
        route = await asyncio.create_subprocess_exec(COMMAND, *line, stderr=asyncio.subprocess.PIPE)

        async def logged(text):
            while text not in (entry := await route.stderr.readline()):
                assert entry

        try:
            await logged(b"no stream")
            write_weights(root / "v1", 1)
            await head.publish("qwen", root / "v1")
            async with host.gateway(member.config.local.socket, engine="vllm", engine_url=engine.url) as gateway:
                await logged(b"gateway added")
                assert await served_by(host.Gateway(f"http://{address}", gateway.session, None)) in gateway.url
            await logged(b"gateway removed")
        finally:
            route.terminate()
            await route.communicate()  # ends only when haproxy has closed the pipe too
        assert route.returncode == 0
