"""Start routers, and send requests through them."""

import asyncio
import contextlib
import subprocess

import aiohttp
import pytest
from aiohttp.test_utils import TestServer
from local_fleet import COMMAND, free_port
from support.timing import until

from daemon.gateway import host
from patchswarm import AsyncClient
from patchswarm.daemon.errors import ConfigError
from patchswarm.daemon.route import haproxy
from patchswarm.daemon.route.api import FleetApi
from patchswarm.daemon.route.identity import identify
from patchswarm.daemon.route.main import _serve_api, _Syncer
from patchswarm.daemon.route.workers import WorkerSelector

TOKEN = "a-token-of-sixteen-characters"
RELAYED = (3, 3)


def require_haproxy():
    try:
        haproxy.find_haproxy()
    except ConfigError:
        pytest.skip("haproxy is not installed", allow_module_level=True)


@contextlib.asynccontextmanager
async def own_haproxy(config, folder):
    """Run HAProxy as a user does, with the printed configuration."""
    socket = folder / "admin.sock"
    async with haproxy._process(socket, config.render(socket)) as process:
        proxy = haproxy.Haproxy(socket, None, process)
        await proxy.wait_until_started()
        yield proxy


@contextlib.asynccontextmanager
async def router_of(head, stream="qwen", *, max_lag=1, printed_in=None, allows=lambda _: False, **settings):
    """Yield a client, whose `using` waits for a number of servers. Other nodes are reached through tunnels."""
    require_haproxy()
    config = haproxy.RouterConfig(listen=("127.0.0.1", free_port()), **settings)
    async with contextlib.AsyncExitStack() as stack:
        enter = stack.enter_async_context
        proxy = await enter(own_haproxy(config, printed_in) if printed_in else haproxy.run_haproxy(config))
        me = head.identity.node_id.hex()
        selector = WorkerSelector(me, allows, max_lag=max_lag, require_tls=False, identify=identify)
        syncer = _Syncer(await enter(AsyncClient(head.config.local.socket)), stream, selector, config)
        task = asyncio.create_task(syncer.run(proxy, await enter(_serve_api(syncer.api, syncer.extend))))
        stack.push_async_callback(asyncio.wait, [task])
        stack.callback(task.cancel)
        router = host.Gateway(f"http://127.0.0.1:{config.listen[1]}", await enter(aiohttp.ClientSession()), None)

        async def using(count, *, kept=0):
            await until(lambda: sum(each.is_kept for each in selector.gateways) == kept)
            await syncer.sync()
            await until(lambda: len(proxy.up_ids) == count)

        router.using, router.haproxy, router.selector, router.syncer = using, proxy, selector, syncer
        yield router


@contextlib.asynccontextmanager
async def api_of(targets, **options):
    """Yield a client of the router's own routes, without HAProxy."""
    api = FleetApi(targets, lambda: asyncio.sleep(0), stream=host.STREAM, **options)
    async with TestServer(api.application()) as server, aiohttp.ClientSession() as session:
        router = host.Gateway(f"http://127.0.0.1:{server.port}", session, None)
        router.api = api
        yield router


@contextlib.asynccontextmanager
async def route_command(node, *options, prefix=()):
    """Yield the process of `patchswarm route` on a node's home, and its URL."""
    require_haproxy()
    listen = f"127.0.0.1:{free_port()}"
    line = ("route", "--stream", "qwen", "--listen", listen, "--home", node.home.root, *options)
    process = await asyncio.create_subprocess_exec(*prefix, COMMAND, *line)
    try:
        yield process, f"http://{listen}"
    finally:
        with contextlib.suppress(ProcessLookupError):
            process.kill()
        await process.wait()


async def command(*words):
    """Return what a command prints. CliRunner would mix in the log lines of this process's daemons."""
    line = [COMMAND, *map(str, words)]
    return (await asyncio.to_thread(subprocess.run, line, stdout=subprocess.PIPE, text=True, check=False)).stdout


async def complete(client, headers=None, path="/v1/completions", **body):
    return await client.ask(path, {"model": "model", "prompt": "hi", "max_tokens": 2, **body}, headers=headers)


async def served_by(client, headers=None):
    answer = await complete(client, headers)
    assert answer.status == 200, answer.body
    return answer.headers["X-Patchswarm-Gateway"]


async def succeeds(request):
    return (await request).status == 200


async def until_up(proxy, workers, expected):
    async def are_up():
        return await proxy.up(workers) == set(expected)

    await until(are_up)
