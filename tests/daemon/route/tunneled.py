"""Hosts and requests for the `fleet` fixture, whose routers reach other nodes only through tunnels."""

import contextlib
from types import SimpleNamespace

from support.timing import MS, PATIENCE_S

from daemon.gateway import host

NO_RECORD = SimpleNamespace(routing=())


def gateway_of(node, fleet, **settings):
    return host.gateway(
        node.config.local.socket, engine="vllm", engine_url=fleet.engine.url, watch_s=500 * MS, **settings
    )


@contextlib.asynccontextmanager
async def restarted(node, **settings):
    await node.stop()
    async with node.again(node=settings) as again:
        yield again


async def serving(fleet):
    await fleet.client.wait_fleet("qwen", 1, hosts=1, timeout_s=PATIENCE_S)
