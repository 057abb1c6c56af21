"""A host with a daemon, a contract engine of each kind, and a gateway in between."""

import asyncio
import contextlib
from functools import partial

import pytest
from daemon.gateway.drivers.contract_sglang import ContractSglang
from daemon.gateway.drivers.contract_vllm import ContractVllm

from daemon.gateway import host, simulated


def pytest_asyncio_loop_factories(item):
    return {"loop": simulated.Loop if "virtual_time" in item.fixturenames else asyncio.new_event_loop}


@pytest.fixture
async def virtual_time(tmp_path):
    """Tests ask for it with `@simulated`, so that it precedes their other fixtures."""
    with simulated.simulation(tmp_path):
        yield


@pytest.fixture
async def local(tmp_path):
    """The daemon's service and its socket."""
    async with host.daemon(tmp_path) as (service, socket):
        yield service, socket


@pytest.fixture
def node(local):
    return local[0]


@pytest.fixture
async def sglang():
    async with ContractSglang() as engine:
        yield engine


@pytest.fixture
async def vllm():
    async with ContractVllm() as engine:
        yield engine


@pytest.fixture(params=["sglang", "vllm"])
def engine(request, sglang, vllm):
    return {"sglang": sglang, "vllm": vllm}[request.param]


@pytest.fixture
async def open_gateway(local):
    """Opens gateways beside the daemon; they end with the test."""
    async with contextlib.AsyncExitStack() as stack:

        async def open_one(engine, **settings):
            return await stack.enter_async_context(
                host.gateway(local[1], engine=engine.kind, engine_url=engine.url, **settings)
            )

        yield open_one


@pytest.fixture
def open_serving(open_gateway, node):
    """Commits version 1, opens a gateway, and waits until it serves that version."""

    async def open_one(engine, **settings):
        await node.commit(1)
        running = await open_gateway(engine, **settings)
        await running.at(1)
        return running

    return open_one


@pytest.fixture
async def gateway(open_serving, sglang):
    """An SGLang engine at version 1, and its gateway."""
    return await open_serving(sglang)


@pytest.fixture
def serve(head, vllm):
    """Opens gateways beside the head, for the plugin's real workers."""
    from daemon.engines.sharded_model import new_workers  # torch is optional

    vllm.workers = new_workers()
    return partial(
        host.gateway, head.config.local.socket, engine="vllm", engine_url=vllm.url, watch_s=host.PLUGIN_WATCH_S
    )


@pytest.fixture
def step(head, vllm, root):
    from daemon.engines.sharded_model import Model, save, weights

    async def publish(gateway, version):
        await head.publish(host.STREAM, save(root / str(version), weights(version)))
        status = await gateway.at(version)
        for rank, worker in enumerate(vllm.workers):
            assert worker.model.bits() == Model(rank % 2, weights(version)).bits()
        return status.moves[-1]

    return publish


@pytest.fixture
async def idle(root, vllm):
    """Version 1 is on a host that rebuilds on demand, and no gateway runs."""
    from daemon.gateway.plugin_host import PluginHost

    async with PluginHost.running(root, vllm, pending_share=1000.0) as made:
        await made.publish(1)
        await made.member.settled(host.STREAM, 1)
        yield made
