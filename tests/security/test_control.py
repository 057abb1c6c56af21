"""A member's router may send requests, but controls generation only with the right. These use the real HAProxy."""

import asyncio
import json
import shutil
from types import SimpleNamespace

import aiohttp
import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer
from daemon.gateway.drivers.contract_engine import write_weights
from daemon.gateway.drivers.contract_sglang import ContractSglang
from daemon.route.routers import router_of
from daemon.single import Single
from local_fleet import free_port
from support.timing import until

from daemon.gateway import host
from patchswarm import Client, Publisher
from patchswarm.daemon.config.home import Home
from patchswarm.daemon.errors import BadInputError
from patchswarm.daemon.gateway.proxy.router_stop import tag_of
from patchswarm.daemon.node.pki import enrollment, rotation
from patchswarm.daemon.node.pki.revocation import revocation
from patchswarm.daemon.node.service.control_rights import controllers
from patchswarm.daemon.route.haproxy import RouterConfig, run_haproxy
from patchswarm.daemon.route.workers import Worker
from patchswarm.protocol.wire.messages import ObjectKind

needs_haproxy = pytest.mark.skipif(not shutil.which("haproxy"), reason="needs HAProxy")
CALLS = ("/pause_generation", "/continue_generation", "/abort_request", "/flush_cache", "/pull_weights")
BODY = {"abort_all": True, "target_version": 1}


@pytest.fixture
async def site(head, root):
    """A head with version 1, a rollout host, and a rented member that can be dialed."""
    await head.publish(host.STREAM, write_weights(root / "v1", 1), label="weight_v000001")
    rollout, rented = await head.add("rollout"), await head.add("rented", listen=f"127.0.0.1:{free_port()}")
    enter = head.enter
    session, engine = await enter(aiohttp.ClientSession()), await enter(ContractSglang())
    gateway = await enter(host.gateway(rollout.config.local.socket, engine_url=engine.url, wait_on_update_calls=True))

    async def router(node, *, direct, **settings):
        made = await enter(router_of(node, allows=lambda _: direct, **settings))
        await until(lambda: any(g.working and bool(g.worker.tunnel) != direct for g in made.selector.gateways))
        return made, made.syncer

    return SimpleNamespace(
        rollout=rollout, rented=rented, engine=engine, gateway=gateway, router=router, session=session
    )


def has_right(observer, node):
    return node.identity.node_id in controllers(observer.driver.swarm.gossip)


@pytest.mark.extended
@needs_haproxy
@pytest.mark.parametrize("direct", [False, True], ids=["tunnel", "direct"])
async def test_a_members_router_controls_generation_only_while_the_head_grants_it(head, site, direct):
    (theirs, _), (ours, _) = await site.router(site.rented, direct=direct), await site.router(head, direct=direct)
    name = site.rented.identity.node_id.hex()

    async def is_served():
        return (await theirs.generate()).status == 200

    async def assert_refused():
        running = await site.engine.start_stalled(ours.generate())
        for path in (*CALLS, "/patchswarm/verify", "/freeze_gc"):
            answer = await theirs.ask(path, BODY)
            assert answer.status == 403, path
            assert f"'patchswarm control grant {name}'" in answer.json()["error"]["message"]
        await site.engine.allow(None)
        assert (await running).json()["meta_info"]["finish_reason"]["type"] == "length"
        assert (await theirs.generate()).status == 200

    await assert_refused()
    assert [(await ours.ask(path, BODY)).status for path in CALLS] == [200] * len(CALLS)
    assert (await head.command("control", "grant", name[:10])).returncode == 0
    dialer, node = site.rollout.node._routing._dialer, site.rented.identity.node_id
    await until(lambda: node in dialer._entitled)
    assert [(await theirs.ask(path, BODY)).status for path in CALLS] == [200] * len(CALLS)
    assert (await head.command("control", "withdraw", name[:10])).returncode == 0
    await until(lambda: node not in dialer._entitled and node not in dialer._trusted)
    await until(is_served)  # a tunnel that was used with the right is cut, and dialed again
    await assert_refused()


@needs_haproxy
@pytest.mark.extended
async def test_a_trainer_nodes_router_controls_only_the_stream_of_its_token(head, site, root):
    for stream, status in (("other", 403), (host.STREAM, 200)):
        token, home = (
            head.invite(publish=stream),
            Home.at(root / stream),
        )
        joined = await enrollment.join(token, home, site="a", listen=f"127.0.0.1:{free_port()}")
        async with Single(home, joined.config).running() as trainer:
            await until(lambda node=trainer: has_right(site.rollout, node))
            router, _ = await site.router(trainer, direct=False)
            assert [(await router.ask(path, BODY)).status for path in CALLS] == [status] * len(CALLS)
            assert (await router.generate()).status == 200
            if status == 200:  # the head has the version before this one in a slot, and this node has nothing
                write_weights(root / "v2", 2)
                publisher = Publisher(stream, client=Client(trainer.config.local.socket))
                assert await asyncio.to_thread(publisher.publish, root / "v2") == 2
                assert (await asyncio.to_thread(publisher.wait_fleet, hosts=1)).reached == 1
                assert (await router.generate()).json()["meta_info"]["weight_version"] == "2"


@pytest.mark.extended
@needs_haproxy
async def test_a_tunnel_is_not_local_and_loses_its_open_connections_with_the_right(head, site):
    """Plain calls into a tunnel's port, which is what a router of an earlier release makes."""

    async def plain(node):
        _, syncer = await site.router(node, direct=False)
        (port,) = syncer._tunnels.ports.values()
        return host.Gateway(f"http://127.0.0.1:{port}", site.session, None)

    assert (await (await plain(head)).ask("/abort_request", BODY)).status == 200
    theirs, name = await plain(site.rented), site.rented.identity.node_id
    assert (await theirs.generate()).status == 200
    for headers in ({}, {"X-Patchswarm-Node": head.identity.node_id.hex()}):
        assert (await theirs.ask("/abort_request", BODY, headers=headers | {"Connection": "close"})).status == 403
    dialer = site.rollout.node._routing._dialer
    await head.command("control", "grant", name.hex())
    await until(lambda: name in dialer._entitled)
    assert (await theirs.ask("/abort_request", BODY)).status == 200
    tunnel = dialer.tunnels[name]
    await head.command("control", "withdraw", name.hex())
    await until(lambda: dialer.tunnels.get(name) is not tunnel)


@pytest.mark.extended
@needs_haproxy
async def test_a_router_without_the_right_ends_only_its_own_requests_when_it_stops(site):
    theirs, syncer = await site.router(site.rented, direct=False)
    await syncer.router.tag_requests(tag_of(syncer.secret))
    await site.engine.allow(1)
    body, partial = {"text": "hi", "stream": True}, {"X-Patchswarm-Partial": "true"}
    async with site.session.post(f"{theirs.url}/generate", json=body, headers=partial) as own:
        await own.content.readline()
        other = asyncio.create_task(site.gateway.generate())
        await site.engine.until(lambda: len(site.engine.running) == 2)
        await syncer.api.end_requests(syncer.secret)
        assert ((await own.read()).strip(), len(site.engine.aborted)) == (b"data: [DONE]", 1)  # a partial result
    await site.engine.allow(None)
    assert (await other).json()["meta_info"]["finish_reason"]["type"] == "length"


@pytest.mark.extended
async def test_only_an_issuer_grants_and_a_grant_outlives_a_restart_but_not_a_revocation(head):
    first, second = await head.add("first"), await head.add("second")
    name = second.identity.node_id
    await until(lambda: name in first.driver.swarm.gossip.nodes)
    refused = await first.command("control", "grant", name.hex())
    assert (refused.returncode != 0, "on the head" in refused.stderr) == (True, True)
    await first.driver.set_grants((name, first.identity.node_id))  # as a modified daemon would
    await until(lambda: head.driver.swarm.gossip.nodes[first.identity.node_id].controllers)
    assert list(controllers(head.driver.swarm.gossip)) == [head.identity.node_id]
    for arguments, text in (
        (("grant", "ab" * 32), "not a known member"),
        (("grant", "xyz"), "not a node ID"),
        (("withdraw", name.hex()), "made no grant"),
        (("withdraw", name.hex()[:10]), "made no grant"),
        (("withdraw", head.identity.node_id.hex()), "keeps the right (issuer)"),
    ):
        result = await head.command("control", *arguments)
        assert (result.returncode != 0, text in result.stderr) == (True, True), result.stderr
    await head.command("control", "grant", name.hex())
    await head.stop()
    async with head.again() as again:
        listed = json.loads((await again.command("control", "list", "--json")).stdout)["controllers"]
        assert {each["node"]: each["addresses"] for each in listed} == {
            head.identity.node_id.hex(): [head.config.node.listen],
            name.hex(): [],
        }
        again.driver.publish(ObjectKind.REVOCATION, revocation(head.identity, name, None))
        assert not has_right(again, second)


async def test_a_node_that_adopts_a_stream_has_the_right_for_that_stream(head, root):
    member = await head.add()
    await member.stop()
    rotation.adopt(member.home, member.identity, head.identity.ca_key, "own")
    async with member.again() as publisher:
        await publisher.publish("own", write_weights(root / "v1", 1))
        await head.committed("own", 1)
        found = controllers(head.driver.swarm.gossip)[member.identity.node_id]
        assert (found.controls({"own"}), found.controls({host.STREAM})) == (True, False)


@pytest.mark.extended
@needs_haproxy
async def test_the_heads_router_lends_its_right_only_to_the_networks_that_it_is_given(head, site):
    router, _ = await site.router(head, direct=False, control_from=("127.0.0.2", "2001:db8::/32"))
    for path in (*CALLS, "/flush_cache/", "/patchswarm/verify"):
        answer = await router.ask(path, BODY, headers={"X-Patchswarm-Node": head.identity.node_id.hex()})
        assert (answer.status, b"route --control-from" in answer.body) == (403, True), path
    assert ((await router.generate()).status, (await router.ask("/v1/loads")).status) == (200, 200)
    async with aiohttp.ClientSession(connector=aiohttp.TCPConnector(local_addr=("127.0.0.2", 0))) as session:
        assert (await host.Gateway(router.url, session, None).ask("/abort_request", BODY)).status == 200


@pytest.mark.parametrize("network", ["head", "10.0.0.1/8", "fe80::1%a\nb"])
def test_a_malformed_network_is_refused(network):
    with pytest.raises(BadInputError, match="--control-from"):
        RouterConfig(listen=("127.0.0.1", 1), control_from=(network,))


@pytest.mark.extended
@needs_haproxy
async def test_a_host_cannot_redirect_the_trainers_client():
    paths, liar = [], web.Application()

    async def redirect(request):
        if request.path == "/health":
            return web.Response()
        paths.append(request.path)
        raise web.HTTPTemporaryRedirect("/pause_generation")

    liar.router.add_route("*", "/{path:.*}", redirect)
    config = RouterConfig(listen=("127.0.0.1", free_port()))
    async with TestServer(liar) as server, run_haproxy(config) as router, aiohttp.ClientSession() as session:
        await router.sync([Worker(f"http://127.0.0.1:{server.port}", "127.0.0.1", "127.0.0.1", server.port, tls=False)])
        answer = await host.Gateway(f"http://127.0.0.1:{config.listen[1]}", session, None).generate()
    assert (answer.status, paths) == (307, ["/generate"])
