"""Hosts whose reloads are long enough to take turns."""

import contextlib

from daemon.gateway.drivers.contract_engine import write_weights
from daemon.gateway.drivers.contract_vllm import ContractVllm
from support.timing import until

from daemon.gateway import host
from patchswarm.daemon.ipc.fleet import Registration, Turn
from patchswarm.protocol.wire.manifest import Phase, Reload

WAITS = "version {} needs a long reload, and waits for its turn"
BUSY = Turn(stream="qwen", id="0", phase=Phase.RUNNING, setup="", reload=Reload.ASIDE)


async def publish(client, root, number):
    await client.publish(write_weights(root / str(number), number), stream="qwen", label=f"step_{number}")


@contextlib.asynccontextmanager
async def slow_host(socket, **settings):
    """It serves version 1, and takes its reloads for long ones."""
    async with (
        ContractVllm() as engine,
        host.gateway(socket, engine="vllm", engine_url=engine.url, **settings) as gateway,
    ):
        await gateway.until(lambda status: status.moves)
        gateway.engine = engine
        gateway.updater.turns.times.measured(1, 1200)
        yield gateway


async def occupy(client, seen_by):
    """Let an engine beside `client` keep the only place."""
    await client.register_gateway("busy", Registration(turn=BUSY, ttl_s=600))

    async def is_seen():
        return any(BUSY in each for each in (await seen_by.updater.context.model.turns()).nodes.values())

    await until(is_seen)
