"""A router whose list still names an address that a gateway of another stream or cluster has taken over."""

import asyncio
import contextlib
import shutil

import aiohttp
import pytest
from daemon.gateway.drivers.contract_vllm import ContractVllm
from daemon.route.routers import complete, own_haproxy, until_up
from local_fleet import free_port
from msgspec.structs import replace

from daemon.gateway import host
from patchswarm.daemon.route.api import FleetApi, Target
from patchswarm.daemon.route.caller import Caller
from patchswarm.daemon.route.haproxy import RouterConfig, run_haproxy
from patchswarm.daemon.route.main import _serve_api
from patchswarm.daemon.route.workers import Worker

pytestmark = [pytest.mark.extended, pytest.mark.skipif(not shutil.which("haproxy"), reason="needs HAProxy")]
CLUSTER = "c" * 32


@contextlib.asynccontextmanager
async def serving(folder, port, stream=host.STREAM, cluster=CLUSTER):
    folder.mkdir()
    async with host.daemon(folder) as (node, socket), ContractVllm() as engine:
        node.controllers = replace(node.controllers, cluster=cluster)
        await node.commit(1, stream=stream)
        settings = {"listen": ("127.0.0.1", port), "stream": stream, "wait_on_update_calls": True}
        async with host.gateway(socket, engine="vllm", engine_url=engine.url, **settings) as gateway:
            await gateway.at(1)
            yield engine, gateway


@pytest.mark.parametrize(
    ("other", "is_own", "name"),
    [({"stream": "llama"}, False, "127.0.0.1"), ({"cluster": "f" * 32}, True, "localhost")],
    ids=["another stream", "another cluster behind the user's own HAProxy"],
)
async def test_no_request_or_call_reaches_the_engine_that_took_over_an_address(root, other, is_own, name):
    ports, config, caller = (
        (free_port(), free_port()),
        RouterConfig(listen=("127.0.0.1", free_port())),
        Caller(host.STREAM),
    )
    caller.cluster = CLUSTER
    workers = [Worker(f"http://{name}:{port}", name, "127.0.0.1", port, tls=False) for port in ports]
    targets = {str(each.port): Target(each, listed=True, serving=(1, 1)) for each in workers}
    api = FleetApi(lambda: targets, lambda: asyncio.sleep(0), stream=host.STREAM, caller=caller)
    async with (
        own_haproxy(config, root) if is_own else run_haproxy(config) as router,
        _serve_api(api) as api_port,
        aiohttp.ClientSession() as session,
        serving(root / "stays", ports[0]),
        serving(root / "stranger", ports[1], **other) as (engine, stranger),
    ):
        await router.name_router(caller.headers)
        await router.point_api_at(api_port)
        await router.sync(workers)  # both count as up until they have failed a check
        endpoint = host.Gateway(f"http://127.0.0.1:{config.listen[1]}", session, None)
        for prompt in ("hi", "long " * 40_000) * 4:
            answer = await complete(endpoint, prompt=prompt)
            assert (answer.status, answer.headers["X-Patchswarm-Gateway"]) == (200, f"127.0.0.1:{ports[0]}")
        assert (await endpoint.ask("/pause", {})).headers["X-Patchswarm-Gateways"] == "1/2"
        assert (engine.generated, (await stranger.ask("/is_paused")).json()) == ([], {"is_paused": False})
        await until_up(router, workers, workers[:1])
