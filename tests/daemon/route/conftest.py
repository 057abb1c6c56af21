"""Fixtures that put real HAProxy in front of real gateways."""

import asyncio
import contextlib
import ssl
from types import SimpleNamespace

import aiohttp
import pytest
from daemon.gateway.drivers.contract_engine import write_weights
from daemon.gateway.drivers.contract_vllm import ContractVllm
from daemon.route.routers import require_haproxy
from daemon.route.tunneled import NO_RECORD
from daemon.single import head_of
from local_fleet import free_port
from support.timing import MS, until

from daemon.gateway import host
from patchswarm.daemon.client.aio_client import AsyncClient
from patchswarm.daemon.compat.route import keep_synced
from patchswarm.daemon.gateway.access import Access
from patchswarm.daemon.node.service import routing
from patchswarm.daemon.node.tunnel import pool, worker
from patchswarm.daemon.node.tunnel.channel import Channel
from patchswarm.daemon.route import caller, fan_out, fleet_pause, main
from patchswarm.daemon.route.haproxy import RouterConfig, run_haproxy
from patchswarm.daemon.route.identity import identify
from patchswarm.daemon.route.main import _serve_api, _Syncer
from patchswarm.daemon.route.workers import Worker, WorkerSelector


@pytest.fixture(autouse=True)
def _patient_router(monkeypatch):
    """A router in this process goes on without an answer after a second or two, which a stall would use up."""
    for module, name in (main, "_RECHECK_S"), (fleet_pause, "_READ_S"), (caller, "_ASK_S"), (fan_out, "_REPORT_S"):
        monkeypatch.setattr(module, name, 10_000 * MS)


@pytest.fixture
def inline_workers(monkeypatch):
    """Run the tunnels' workers as tasks, so that a test can look into them."""

    @contextlib.asynccontextmanager
    async def task(theirs, setup):
        running = asyncio.create_task(worker.Worker(setup).serve(Channel(theirs)))
        try:
            yield
        finally:
            running.cancel()
            await asyncio.wait([running])

    monkeypatch.setattr(pool, "_process", task)


@pytest.fixture
async def site(root):
    """Starts gateways and routers that end with the test."""
    require_haproxy()
    async with contextlib.AsyncExitStack() as stack:

        async def gateway(version, name="127.0.0.1", **access):
            folder = root / str(len(list(root.iterdir())))
            folder.mkdir()
            node, socket = await stack.enter_async_context(host.daemon(folder))
            await node.commit(version)
            engine = await stack.enter_async_context(ContractVllm())
            life = await stack.enter_async_context(contextlib.AsyncExitStack())
            settings = {"engine": "vllm", "engine_url": engine.url, "access": Access(**access)}
            one = await life.enter_async_context(host.gateway(socket, **settings))
            await one.at(version)
            url, close = one.url, life.aclose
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


@pytest.fixture
async def fleet(root, monkeypatch):
    """A head with version 1. Its routers refuse other nodes' loopback addresses, as on a real network."""
    monkeypatch.setattr(routing, "_POLL_S", 50 * MS)
    monkeypatch.setattr("patchswarm.daemon.route.main.SYNC_S", 100 * MS)
    require_haproxy()
    async with contextlib.AsyncExitStack() as stack:
        head = await stack.enter_async_context(head_of(root))
        await head.publish("qwen", write_weights(root / "v1", 1))
        session = await stack.enter_async_context(aiohttp.ClientSession())

        async def router(node=head, *, allows=lambda _: False, ca_file=None, has_api=False):
            config = RouterConfig(listen=("127.0.0.1", free_port()), ca_file=ca_file)
            client = await stack.enter_async_context(AsyncClient(node.config.local.socket))
            haproxy = await stack.enter_async_context(run_haproxy(config))
            selector = WorkerSelector(
                node.identity.node_id.hex(), allows, max_lag=1, require_tls=bool(ca_file), identify=identify
            )
            if has_api:
                syncer = _Syncer(client, "qwen", selector, config)
                task = asyncio.create_task(syncer.run(haproxy, await stack.enter_async_context(_serve_api(syncer.api))))
            else:
                task = asyncio.create_task(keep_synced(client, "qwen", selector, haproxy))
            stack.push_async_callback(asyncio.wait, [task])
            stack.callback(task.cancel)
            await until(lambda: head.driver.swarm.gossip.nodes.get(node.identity.node_id, NO_RECORD).routing)
            return host.Gateway(f"http://127.0.0.1:{config.listen[1]}", session, None)

        client = await stack.enter_async_context(AsyncClient(head.config.local.socket))
        engine = await stack.enter_async_context(ContractVllm())
        yield SimpleNamespace(head=head, client=client, router=router, engine=engine, session=session)
