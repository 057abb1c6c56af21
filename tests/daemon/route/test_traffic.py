"""Each host's round trip and rollout bytes, with real daemons, HAProxy and a gateway."""

import asyncio
import contextlib
import json

import pytest
from daemon.route.join_router import Router, cluster_behind_nat
from daemon.route.reported import samples_of
from daemon.route.routers import command, complete, router_of
from daemon.route.tunneled import gateway_of, restarted
from daemon.single import member_of
from local_fleet import free_port
from support.daemons.homes import STREAM
from support.timing import MS, until

from patchswarm import AsyncClient
from patchswarm.daemon.config.units import format_size
from patchswarm.daemon.route.config import METRICS_PATH
from patchswarm.protocol.gossip import report_tree
from patchswarm.protocol.swarm.request_window import RequestWindow

pytestmark = pytest.mark.slow

DELAY_S = 0.04
PROMPT = "long " * 100_000
HEADER_BYTES = 2048
"""More than the headers of a request or a response take."""


@pytest.fixture(autouse=True)
def _frequent_rounds(monkeypatch):
    monkeypatch.setattr(report_tree, "ROUND_S", 300 * MS)


@contextlib.asynccontextmanager
async def far_node(head, root):
    """A member that the others dial through a relay, which holds its answers for DELAY_S."""
    port = free_port()

    async def pipe(reader, writer, delay_s):
        with contextlib.closing(writer), contextlib.suppress(OSError):
            while data := await reader.read(1 << 20):
                await asyncio.sleep(delay_s)
                writer.write(data)

    async def relay(reader, writer):
        with contextlib.closing(writer), contextlib.suppress(OSError):
            far_reader, far_writer = await asyncio.open_connection("127.0.0.1", port)
            await asyncio.gather(pipe(reader, far_writer, 0), pipe(far_reader, writer, DELAY_S))

    with contextlib.closing(await asyncio.start_server(relay, "127.0.0.1", 0)) as server:
        advertise = (f"127.0.0.1:{server.sockets[0].getsockname()[1]}",)
        async with (
            member_of(head, root, "router", listen=f"127.0.0.1:{port}") as first,
            restarted(first, advertise=advertise) as node,
        ):
            yield node


async def listed(observer, member, condition, stream="qwen"):
    async def look():
        async with AsyncClient(observer.config.local.socket) as client:
            hosts = (await client.fleet(stream)).hosts
        return next((each for each in hosts if each.node == member.driver.node.hex() and condition(each)), None)

    return await until(look)


def series(text, prefix, member):
    own = (each for each in samples_of(text) if each.labels.get("node") == member.driver.node.hex()[:10])
    return {each.name.removeprefix(prefix): each.value for each in own}


@pytest.mark.parametrize("path", ["tunnel", "direct", "direct without a tunnel"])
async def test_the_head_and_the_routers_node_show_a_hosts_round_trip_and_bytes(fleet, root, path, monkeypatch):
    if path != "direct without a tunnel":  # as in a large fleet, where the router's node is no peer
        monkeypatch.setattr(RequestWindow, "measured_rtt", lambda *_: None)
    async with (
        far_node(fleet.head, root) as far,
        router_of(far, allows=lambda _: path != "tunnel") as router,
        member_of(fleet.head, root) as first,
        restarted(first, tunnel=path != "direct without a tunnel") as member,
        gateway_of(member, fleet),
    ):
        await router.using(1)
        idle = await listed(fleet.head, member, lambda host: host.round_trip_s and host.gateways)
        assert (idle.rollout_received_bytes, idle.rollout_sent_bytes) == (0, 0)
        assert idle.round_trip_s >= DELAY_S, "the head itself is near"
        answer = await complete(router, prompt=PROMPT, max_tokens=5000)
        assert answer.headers["X-Patchswarm-Gateway"].endswith(".tunnel") == (path == "tunnel")
        for observer in fleet.head, far:
            host = await listed(observer, member, lambda host: host.rollout_sent_bytes)
            assert 0 < host.rollout_received_bytes - len(PROMPT) < HEADER_BYTES
            assert 0 < host.rollout_sent_bytes - len(answer.body) < HEADER_BYTES
            assert host.round_trip_s >= DELAY_S
            if path != "tunnel":
                assert (host.tunnel_received_bytes or 0) < len(PROMPT) / 32  # health checks at most

        await router.syncer.sync()
        exported = (
            series(fleet.head.node.service.metrics().decode(), "patchswarm_fleet_", member),
            series((await router.ask(METRICS_PATH)).body.decode(), "patchswarm_route_", member),
        )
        for each in exported:
            assert each["rollout_received_bytes_total"] == host.rollout_received_bytes
            assert each["rollout_sent_bytes_total"] == host.rollout_sent_bytes
            assert each["round_trip_seconds"] >= DELAY_S

        line = ("fleet", "--stream", "qwen", "--socket", fleet.head.config.local.socket)
        sizes = map(format_size, (host.rollout_received_bytes, host.rollout_sent_bytes))
        assert " ms {} {} ".format(*sizes) in " ".join((await command(*line)).split())
        printed = {each["node"]: each for each in json.loads(await command(*line, "--json"))["hosts"]}
        assert printed[host.node]["rollout_sent_bytes"] == host.rollout_sent_bytes

        await member.stop()
        gone = await listed(fleet.head, member, lambda host: not host.online)
        assert (gone.round_trip_s, gone.rollout_sent_bytes) == (None, host.rollout_sent_bytes)
        assert series(fleet.head.node.service.metrics().decode(), "patchswarm_fleet_", member) == {}


async def test_a_tunnels_bytes_are_those_after_compression_and_outlast_it(fleet, root):
    async with router_of(fleet.head) as router, member_of(fleet.head, root) as member:
        before = 0, 0
        for turn in 1, 2:
            async with gateway_of(member, fleet):
                await router.using(1)
                answer = await complete(router, prompt=PROMPT, max_tokens=50_000)
                least = turn * len(answer.body)
                host = await listed(
                    fleet.head, member, lambda host, least=least: (host.rollout_sent_bytes or 0) > least
                )
                now = host.tunnel_received_bytes, host.tunnel_sent_bytes
                # The tunnel shrinks no frame to less than a 32nd.
                assert len(PROMPT) / 32 < now[0] - before[0] < len(PROMPT) / 4
                assert len(answer.body) / 32 < now[1] - before[1] < len(answer.body) / 2
                exported = series(fleet.head.node.service.metrics().decode(), "patchswarm_fleet_", member)
                assert now[0] <= exported["tunnel_received_bytes_total"] < now[0] + 4 * HEADER_BYTES
                assert now[1] <= exported["tunnel_sent_bytes_total"] < now[1] + 4 * HEADER_BYTES
                before = now
            await until(lambda: not member.node._routing.traffic())
            await router.using(0)


async def test_the_counts_on_the_head_go_on_after_a_crash_of_a_router_that_has_joined(root):
    async with cluster_behind_nat(root) as cluster:
        token = (await command("invite", "--publish", STREAM, "--home", cluster.head.home.root)).strip()
        router = Router(cluster, "router", "--join", token, "--peer-listen", f"127.0.0.1:{free_port()}")

        async def after_turn(number):
            await router.until_ready()
            assert (await complete(router.client, prompt=PROMPT)).status == 200

            def has_counted(host):
                return (host.rollout_received_bytes or 0) > number * len(PROMPT) and host.round_trip_s

            return await listed(cluster.head, cluster.host, has_counted, STREAM)

        first = await after_turn(1)
        await router.crash()
        router.start()
        second = await after_turn(2)
        assert second.rollout_received_bytes < 2 * (len(PROMPT) + HEADER_BYTES)
        assert second.tunnel_received_bytes - first.tunnel_received_bytes > len(PROMPT) / 32
