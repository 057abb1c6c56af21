"""`route` and HAProxy on a real fleet, with gateways that it reaches only through tunnels."""

import asyncio
import contextlib
import datetime as dt
import resource
import ssl

import aiohttp
import pytest
from daemon.gateway.drivers.contract_vllm import ContractVllm
from daemon.nodes import UTC_NOW
from daemon.route.routers import TOKEN, complete, route_command, served_by, succeeds
from daemon.route.tunneled import NO_RECORD, gateway_of, restarted, serving
from daemon.single import member_of
from local_fleet import free_port
from support.system.certificates import write_certificate
from support.timing import PATIENCE_S, until

from daemon.gateway import host
from patchswarm.daemon.client.aio_client import AsyncClient
from patchswarm.daemon.gateway.access import Access, server_tls
from patchswarm.daemon.ipc.errors import BarrierTimeoutError
from patchswarm.daemon.ipc.fleet import RouterRegistration
from patchswarm.daemon.node.pki import tls
from patchswarm.daemon.node.pki.revocation import revocation
from patchswarm.daemon.route import outages
from patchswarm.protocol.wire.messages import ObjectKind

pytestmark = pytest.mark.extended


async def test_requests_stream_and_abort_through_a_tunnel_as_soon_as_the_barrier_opens(fleet, root):
    endpoint = await fleet.router()
    async with member_of(fleet.head, root) as member, gateway_of(member, fleet):
        await serving(fleet)
        assert (await served_by(endpoint)).endswith(".tunnel")
        assert (await complete(endpoint, prompt="long " * 100_000)).json()["weight_version"] == "1"
        await fleet.engine.allow(1)
        body = {"model": "model", "prompt": "hi", "max_tokens": 5, "stream": True}
        async with fleet.session.post(f"{endpoint.url}/v1/completions", json=body) as response:
            assert (await response.content.readline()).startswith(b"data: {")
            assert fleet.engine.running
            response.close()
        await fleet.engine.until(lambda: not fleet.engine.running)


@pytest.mark.slow
@pytest.mark.usefixtures("inline_workers")
async def test_a_later_router_gets_a_tunnel_and_a_cut_one_is_dialed_again_with_the_renewed_certificate(
    fleet, root, monkeypatch
):
    shown, classify = [], tls.classify

    def note(session):
        if isinstance(kind := classify(session), tls.TunnelEnd) and session.server_side:
            shown.append(ssl.cert_time_to_seconds(session.getpeercert()["notAfter"]))
        return kind

    monkeypatch.setattr(tls, "classify", note)
    first = await fleet.router()
    async with (
        member_of(fleet.head, root, enrolled=UTC_NOW - dt.timedelta(days=60)) as member,
        gateway_of(member, fleet),
        member_of(fleet.head, root, "other", listen=f"127.0.0.1:{free_port()}") as other,
    ):
        await serving(fleet)
        second = await fleet.router(other)
        async with AsyncClient(member.config.local.socket) as client:  # which has no router, and so waits for both
            await until(lambda: member.driver.swarm.gossip.nodes.get(other.identity.node_id, NO_RECORD).routing)
            await client.wait_fleet("qwen", 1, hosts=1, timeout_s=PATIENCE_S)
        assert await served_by(first) == await served_by(second)
        await until(lambda: member.driver.renewal.ends_at > (UTC_NOW + dt.timedelta(days=89)).timestamp())
        tunnels, node = fleet.head.node._routing._acceptor.tunnels, member.identity.node_id
        old = tunnels[node]
        old.close("cut by the test")
        await until(lambda: tunnels.get(node, old) is not old)
        assert shown[-1] == member.driver.renewal.ends_at
        await until(lambda: succeeds(complete(first)))


async def test_a_tunnel_through_a_proxy_carries_the_gateways_own_tls_and_token(fleet, root, tinyproxy):
    certificate, key = write_certificate(root / "gateway")
    endpoint = await fleet.router(ca_file=certificate)
    access = Access(advertise="localhost", token=TOKEN, tls=server_tls(certificate, key))
    async with (
        member_of(fleet.head, root) as first,
        restarted(first, proxy=f"http://me:s3cret@{tinyproxy[0]}") as member,
        gateway_of(member, fleet, access=access),
    ):
        await serving(fleet)
        assert (await served_by(endpoint, {"X-Api-Key": TOKEN})).endswith(".tunnel")
        assert (await complete(endpoint)).status == 401
        (tunnel,) = member.node._routing._dialer.tunnels.values()
        assert "{}:{}".format(*tunnel.first._writer.get_extra_info("peername")) == tinyproxy[0]


async def test_an_address_that_fails_its_check_gives_way_to_the_tunnel(fleet, root):
    endpoint = await fleet.router(allows=lambda _: True)
    async with member_of(fleet.head, root, listen=f"127.0.0.1:{free_port()}") as member:
        async with gateway_of(member, fleet, access=Access(advertise="127.0.0.2")):
            await serving(fleet)
            assert (await served_by(endpoint)).endswith(".tunnel")
        async with gateway_of(member, fleet) as reachable:
            await reachable.at(1)
            await serving(fleet)
            assert await served_by(endpoint) in reachable.url


async def test_a_private_address_at_which_another_server_answers_gets_no_request(fleet, root):
    endpoint = await fleet.router(allows=lambda _: True)
    async with (
        ContractVllm() as stranger,
        member_of(fleet.head, root) as member,
        gateway_of(member, fleet, access=Access(advertise=stranger.url)),
    ):
        await serving(fleet)

        async def is_tunneled():
            return (await served_by(endpoint)).endswith(".tunnel")

        await until(is_tunneled)  # the tunnel opens a moment after the gateway has registered
        assert [(await served_by(endpoint))[-7:] for _ in range(4)] == [".tunnel"] * 4


@pytest.mark.parametrize("cause", ["the host opens no tunnels", "the router's node has no address"])
async def test_an_unreachable_gateway_is_listed_as_such_and_holds_the_barrier(fleet, root, cause):
    async with contextlib.AsyncExitStack() as stack:
        member = await stack.enter_async_context(member_of(fleet.head, root))
        if "no tunnels" in cause:
            member = await stack.enter_async_context(restarted(member, tunnel=False))
        await stack.enter_async_context(gateway_of(member, fleet))
        await serving(fleet)  # without a router, nothing has to reach it
        node = (
            fleet.head if "no tunnels" in cause else await stack.enter_async_context(member_of(fleet.head, root, "r"))
        )
        endpoint = await fleet.router(node)
        with pytest.raises(BarrierTimeoutError, match="gateway not reachable from the router on") as refusal:
            await fleet.client.wait_fleet("qwen", 1, hosts=1, timeout_s=1)
        assert ("node.advertise" in str(refusal.value)) == ("no address" in cause)
        (gateway,) = [each for listed in (await fleet.client.fleet("qwen")).hosts for each in listed.gateways]
        assert (gateway.ready, gateway.reachable) == (True, False)
        assert (await complete(endpoint)).status == 503


async def test_a_tunnel_leads_only_to_gateways_of_a_routed_stream(fleet, root):
    async with member_of(fleet.head, root) as member, gateway_of(member, fleet):
        await fleet.router()
        await serving(fleet)
        dialer, router = member.node._routing._dialer, fleet.head.identity.node_id
        (name,) = dialer._gateways()
        assert dialer._locate(router, name) is not None
        assert dialer._locate(router, "127.0.0.1:22") is None
        async with AsyncClient(member.config.local.socket) as client:
            await client._register_router("r", RouterRegistration(stream="other"))
        assert dialer._locate(member.identity.node_id, name) is None


@pytest.mark.parametrize("revoked", ["host", "router"])
async def test_a_revocation_closes_the_tunnel_and_keeps_it_closed(fleet, root, revoked, monkeypatch):
    monkeypatch.setattr(outages, "WAIT_S", 0.0)
    async with (
        member_of(fleet.head, root) as member,
        member_of(fleet.head, root, "r", listen=f"127.0.0.1:{free_port()}") as router,
        gateway_of(member, fleet),
    ):
        endpoint = await fleet.router(router)
        await serving(fleet)
        request = await fleet.engine.start_stalled(complete(endpoint))
        target, other = (member, router) if revoked == "host" else (router, member)

        other.driver.publish(ObjectKind.REVOCATION, revocation(fleet.head.identity, target.identity.node_id, None))
        assert (await request).status in {502, 503}
        await fleet.engine.until(lambda: not fleet.engine.running)
        if revoked == "host":
            reader, writer = await member.driver.handshaker.dial_policy.dial(
                router.config.node.listen, member.driver.tunnel_tls
            )
            with contextlib.suppress(ConnectionError):
                assert await reader.read() == b""
            writer.transport.abort()
        else:
            assert not member.node._routing._dialer._tasks


async def test_a_tunnel_that_breaks_while_it_is_stopped_is_not_dialed_again(fleet, root):
    await fleet.router()
    async with member_of(fleet.head, root) as member, gateway_of(member, fleet):
        await serving(fleet)
        dialer = member.node._routing._dialer
        ((node, tunnel),) = dialer.tunnels.items()

        async def break_at_the_end():
            try:
                await asyncio.Event().wait()
            finally:
                raise ConnectionResetError

        tunnel.first._tasks.create_task(break_at_the_end())
        await asyncio.sleep(0)
        keeping = dialer._tasks[node]
        keeping.cancel()
        await until(keeping.done)
        assert not dialer.tunnels


async def test_a_daemon_that_stops_lets_the_requests_in_its_tunnels_finish(fleet, root, monkeypatch):
    monkeypatch.setattr(outages, "DRAIN_WAIT_S", 0.0)
    endpoint = await fleet.router()
    async with member_of(fleet.head, root) as member, gateway_of(member, fleet):
        await serving(fleet)
        request = await fleet.engine.start_stalled(complete(endpoint))
        stopping = asyncio.create_task(member.stop())
        await until(lambda: member.node._routing._is_stopping)
        assert (await complete(endpoint)).status in {502, 503}
        await fleet.engine.allow(None)
        assert (await request).status == 200
        await stopping


@pytest.mark.real_start
async def test_the_command_serves_beyond_a_soft_file_limit_and_finishes_its_requests_after_sigterm(fleet, root):
    limited = "prlimit", f"--nofile=64:{resource.getrlimit(resource.RLIMIT_NOFILE)[1]}"
    async with (
        route_command(fleet.head, prefix=limited) as (route, url),
        member_of(fleet.head, root) as member,
        gateway_of(member, fleet),
    ):
        endpoint = host.Gateway(url, fleet.session, None)
        await until(lambda: fleet.head.node._routing._routers)
        await serving(fleet)
        assert (await endpoint.ask("/workers", method="GET")).json()["workers"][0]["gateways"] == 1
        await fleet.engine.allow(0)
        prompts = ["long " * 40_000, *["hi"] * 70]
        requests = [asyncio.create_task(complete(endpoint, prompt=each)) for each in prompts]
        await fleet.engine.until(lambda: len(fleet.engine.running) == len(prompts))
        route.terminate()

        async def check_health():
            await endpoint.ask("/health", headers={"Connection": "close"})

        with pytest.raises(aiohttp.ClientConnectionError):
            await until(check_health)
        await fleet.engine.allow(None)
        assert {each.status for each in await asyncio.gather(*requests)} == {200}
        assert await route.wait() == 0
        assert not fleet.head.node._routing._routers


async def test_after_the_grace_period_the_routers_own_requests_end_with_errors(fleet, root):
    async with (
        route_command(fleet.head, "--grace", "0") as (route, url),
        member_of(fleet.head, root) as member,
        gateway_of(member, fleet, access=Access(token=TOKEN, advertise="127.0.0.2")) as gateway,
    ):
        endpoint, token = host.Gateway(url, fleet.session, None), {"X-Api-Key": TOKEN}
        await until(lambda: fleet.head.node._routing._routers)
        await serving(fleet)
        await fleet.engine.allow(1)
        body = {"model": "model", "prompt": "hi", "max_tokens": 5, "stream": True}
        async with fleet.session.post(f"{endpoint.url}/v1/completions", json=body, headers=token) as stream:
            await stream.content.readline()
            plain, direct = (asyncio.create_task(complete(each, token)) for each in (endpoint, gateway))
            await fleet.engine.until(lambda: len(fleet.engine.running) == 3)
            route.terminate()
            assert b"the router stopped before this request had finished" in await stream.read()
        assert (await plain).status == 503
        assert await route.wait() == 0
        await fleet.engine.until(lambda: len(fleet.engine.running) == 1)
        await fleet.engine.allow(None)
        assert (await direct).status == 200
