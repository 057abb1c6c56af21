"""Weights and requests for hosts behind a real NAT, in network namespaces."""

import asyncio
import contextlib
import subprocess

import aiohttp
import pytest
from daemon.conftest import Fleet
from daemon.gateway.drivers.contract_engine import write_weights
from daemon.gateway.drivers.contract_vllm import ContractVllm
from daemon.route.routers import complete, require_haproxy
from local_fleet import COMMAND, Node, clean_environment
from support.timing import MS, PATIENCE_S, until
from wanlab.nat import PRIVATE_HOST, PUBLIC_HOST, missing, nat

from daemon.gateway import host

require_haproxy()
pytestmark = [
    pytest.mark.skipif(bool(missing()), reason=f"needs {missing()}"),
    pytest.mark.extended,
]


@contextlib.contextmanager
def gateway_in(network, node, listen):
    """Run an engine and its gateway in a namespace."""
    started, stop = asyncio.Queue(), asyncio.Event()

    async def serve():
        socket = node.home / "patchswarm.sock"
        async with (
            ContractVllm() as engine,
            host.gateway(socket, engine="vllm", engine_url=engine.url, listen=listen, watch_s=500 * MS),
        ):
            started.put_nowait(engine)
            await stop.wait()

    serving = asyncio.run_coroutine_threadsafe(serve(), network.loop)
    try:
        yield network.run(started.get())
    finally:
        network.loop.call_soon_threadsafe(stop.set)
        serving.result()


@contextlib.asynccontextmanager
async def endpoint():
    async with aiohttp.ClientSession() as session:
        yield host.Gateway("http://127.0.0.1:8100", session, None)


async def gateways_that_stream(version):
    async with endpoint() as client:
        answers = [await complete(client, stream=True, weight_version={"exact_version": version}) for _ in range(4)]
    assert [each.events()[-2]["weight_version"] for each in answers] == [str(version)] * 4
    return {each.headers["X-Patchswarm-Gateway"] for each in answers}


async def until_both_answer():
    seen = set()
    async with endpoint() as client:

        async def both_have_answered():
            if (answer := await complete(client)).status == 200:
                seen.add(answer.headers["X-Patchswarm-Gateway"])
            return len(seen) == 2

        await until(both_have_answered)
    return seen


def test_hosts_behind_nat_get_weights_and_requests_also_after_the_nat_forgets_them(root):
    with nat() as net, Fleet(root) as fleet, contextlib.ExitStack() as stack:
        head = fleet.nodes["head"] = Node(root, "head", "us/a", f"{PUBLIC_HOST}:7340", net.public.enter)
        head.init()
        head.start()
        # The first advertises a private address, as a host does that was told nothing about the NAT.
        for name, listen in ("unaware", f"{PRIVATE_HOST}:7340"), ("dials-out", ""):
            node = fleet.nodes[name] = Node(root, name, f"eu/{name}", enter=net.private.enter)
            node.address = listen
            node.join(head.invite())
            node.start()
        with pytest.raises(TimeoutError):
            net.public.run(asyncio.open_connection(PRIVATE_HOST, 7340), timeout_s=300 * MS)
        line = [*net.public.enter, COMMAND, "route", "--stream", "qwen", "--home", head.home]
        route = stack.enter_context(subprocess.Popen(line, env=clean_environment(), stderr=subprocess.PIPE))
        stack.callback(route.communicate)
        stack.callback(route.terminate)
        assert any(b"router ready" in entry for entry in route.stderr)
        stack.enter_context(gateway_in(net.private, fleet.nodes["unaware"], (PRIVATE_HOST, 9000)))
        stack.enter_context(gateway_in(net.private, fleet.nodes["dials-out"], ("0.0.0.0", 9001)))

        write_weights(root / "v1", 1)
        fleet.publish(root / "v1", "qwen")
        head.client.wait_fleet("qwen", 1, hosts=2, timeout_s=PATIENCE_S)
        tunnels = net.public.run(gateways_that_stream(1))
        assert [name.rpartition(".")[2] for name in tunnels] == ["tunnel"] * 2

        net.change_address()
        assert net.public.run(until_both_answer()) == tunnels
        write_weights(root / "v2", 2)
        fleet.publish(root / "v2", "qwen")
        head.client.wait_fleet("qwen", 2, hosts=2, timeout_s=PATIENCE_S)
        assert net.public.run(gateways_that_stream(2)) == tunnels
