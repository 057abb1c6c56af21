"""Every route of a gateway, called without the key, the token or the right that it needs."""

import asyncio
import contextlib
import ipaddress
import json
import re
from unittest import mock

import aiohttp
import pytest
from aiohttp import web
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from daemon.gateway.drivers.contract_sglang import ContractSglang
from local_fleet import free_port
from msgspec.structs import replace
from support.timing import MS, PATIENCE_S, until
from wanlab.nat import missing, nat

from daemon.gateway import host
from patchswarm.daemon.gateway.access import CALL_HEADER, CLUSTER_HEADER, NODE_HEADER, STREAM_HEADER, Access
from patchswarm.daemon.gateway.drivers.routes import SGLANG, VLLM, RouteKind
from patchswarm.daemon.gateway.proxy.proxy import Proxy
from patchswarm.daemon.ipc.fleet import Controller
from patchswarm.daemon.route.caller import Caller
from patchswarm.protocol.ids import digest
from patchswarm.protocol.wire.control import MAX_AGE_S, RouterKey, request_digest
from patchswarm.protocol.wire.manifest import SERIAL_BITS
from patchswarm.protocol.wire.signatures import sign

KEY = "a-key-of-sixteen-characters"
BEARER = {"Authorization": f"Bearer {KEY}"}
STATUS = {"/health", "/server_info", "/patchswarm/status", "/patchswarm/metrics", "/is_paused", "/get_weight_version"}
CONTROL = re.compile(
    r"pause$|pause_|resume|continue|abort|flush|reset_|update|pull_w|load_lora|verify|_profile|freeze|configure|set_|"
    r"corpus|_record|storage-backend|get_weights_by|sleep$|wake"
)
BODY = {"weight_dir": "step 1", "abort_all": True, "prompt": "hi", "text": "hi"}
HEAD_KEY = Ed25519PrivateKey.generate()
HEAD = digest(HEAD_KEY.public_key().public_bytes_raw())


def head_entry(**fields):
    key = HEAD_KEY.public_key().public_bytes_raw()
    entry = Controller(node=HEAD.hex(), issuer=True, granted_by=[], publishes=[], key=key, serial=0, addresses=[])
    return replace(entry, **fields)


async def open_with_routes(open_one):
    """Return a gateway, and the (method, path) of each route that it serves itself."""
    with mock.patch.object(web, "AppRunner", wraps=web.AppRunner) as runner:
        gateway = await open_one
    routes = [each for each in runner.call_args.args[0].router.routes() if each.method not in {"*", "HEAD"}]
    return gateway, [(each.method, filled(each.resource.canonical)) for each in routes]


def filled(path):
    return re.sub(r"\{\w+\}", "x", path)


def engine_routes(engine):
    table = VLLM if engine.kind == "vllm" else SGLANG
    return {filled(path) or "/": kind for path, kind in table._kinds.items()}


def guest_of(gateway, node):
    port = node.registered[gateway.url.removeprefix("http://")].guest_port
    return host.Gateway(f"http://127.0.0.1:{port}", gateway.session, None)


async def assert_untouched(gateway, engine, calls):
    assert [path for path, _ in engine.calls[calls:] if path != "/collective_rpc"] == []
    assert not engine.generated
    assert not gateway.updater.state.unsalted
    assert (await gateway.ask("/v1/completions", {"model": "model", "prompt": "hi"}, headers=BEARER)).status == 200


@pytest.mark.parametrize("secret", ["engine key", "token"])
async def test_every_route_refuses_a_caller_without_the_secret(open_gateway, node, engine, secret):
    settings = {"access": Access(token=KEY)}
    if secret == "engine key":
        engine.key, engine.needs_key, settings = KEY, lambda _path: True, {"engine_keys": (KEY,)}
    await node.commit(1)
    gateway, own = await open_with_routes(open_gateway(engine, wait_on_update_calls=True, **settings))
    await gateway.at(1)
    calls, public = len(engine.calls), STATUS if secret == "engine key" else {"/health"}
    proxied = [(method, path) for path in (*engine_routes(engine), "/unknown") for method in ("GET", "POST")]
    assert {("POST", "/patchswarm/verify"), ("POST", "/update_weights")} <= set(own)
    for method, path in own + proxied:
        for headers in ({}, {"Authorization": "Bearer another"}):
            answer = await gateway.ask(path, BODY if method == "POST" else None, method=method, headers=headers)
            is_public = method == "GET" and path in public and (method, path) in own
            assert answer.status == (200 if is_public else 401), (method, path)
    await assert_untouched(gateway, engine, calls)


async def test_every_route_of_a_groups_member_needs_the_groups_token(local):
    async with contextlib.AsyncExitStack() as stack:
        gateway, own = await open_with_routes(
            stack.enter_async_context(host.gateway(local[1], engine="none", stream="", token=KEY))
        )
        guarded = [(method, path) for method, path in own if path not in STATUS]
        assert len(guarded) >= 4
        for method, path in guarded:
            assert (await gateway.ask(path, {}, method=method)).status == 401, path


async def test_no_control_route_serves_a_guest_and_every_other_route_does(open_gateway, node, engine):
    await node.commit(1)
    gateway, own = await open_with_routes(open_gateway(engine, wait_on_update_calls=True))
    await gateway.at(1)
    await until(lambda: node.registered)
    guest, calls, table = guest_of(gateway, node), len(engine.calls), engine_routes(engine)
    control = {path for _, path in own if path not in STATUS} | set(filter(CONTROL.search, table))
    for path in control:
        for method, spelled in ("POST", path), ("GET", path + "/" * (path in table)), ("POST", path + "%0A"):
            answer = await guest.ask(spelled, BODY if method == "POST" else None, method=method)
            if method == "GET" and path not in table and (method, path) not in own and answer.status == 404:
                continue  # neither the gateway nor the engine has it
            assert answer.status == 403, spelled
            is_blocked = table.get(path) is RouteKind.BLOCKED and (method, spelled) not in own
            assert is_blocked or "patchswarm control grant" in answer.json()["error"]["message"], spelled
    await assert_untouched(gateway, engine, calls)
    for path in (path for path, kind in table.items() if kind in {RouteKind.SALTED, RouteKind.UNSALTED}):
        assert (await guest.ask(path, {"model": "model", "prompt": "hi", "text": "hi"})).status != 403, path
    for path in ("/health", "/v1/models", "/metrics", "/v1/loads", "/tokenize", "/get_server_info"):
        assert (await guest.ask(path)).status != 403, path


async def test_an_update_call_without_the_key_does_not_renew_a_pause(open_gateway, node, vllm):
    vllm.key = KEY
    await node.commit(1, label="step_1")
    gateway = await open_gateway(vllm, engine_keys=(KEY,), wait_on_update_calls=True, pause_timeout_s=200 * MS)
    await gateway.at(1)
    assert (await gateway.ask("/pause", {}, headers=BEARER)).status == 200
    async with asyncio.timeout(PATIENCE_S):
        while (await gateway.ask("/is_paused")).json()["is_paused"]:
            assert (await gateway.ask("/update_weights", {"weight_dir": "step_1"})).status == 401


async def test_an_update_call_waits_for_an_engine_that_cannot_check_its_key_yet(open_gateway, node, sglang):
    sglang.key = KEY  # an admin key, as under `serve`: generation needs none
    await sglang.stop()
    sglang.port = free_port()  # nothing reserves the old one
    await node.commit(1, label="weight_v000001")
    gateway = await open_gateway(sglang, engine_keys=(KEY,), wait_on_update_calls=True)
    update = asyncio.create_task(gateway.ask("/pull_weights", {"target_version": 1}))
    assert (await gateway.ask("/pause_generation", {})).json()["error"]["type"] == "EngineUnavailable"
    await sglang.start()
    assert (await update).status == 200


@pytest.fixture
async def guest(open_serving, node, sglang):
    """The guest port of a gateway whose daemon lists the head."""
    node.controllers = replace(node.controllers, controllers=[head_entry()])
    gateway = await open_serving(sglang, wait_on_update_calls=True)
    await until(lambda: node.registered)
    return guest_of(gateway, node)


def signature(to, path="/abort_request", body=b"{}", *, key=HEAD_KEY):
    caller = Caller(host.STREAM, HEAD.hex())
    caller.signed_key = sign(RouterKey(HEAD, bytes.fromhex(caller.public_key), 0), key)
    return caller.headers | caller.sign(to, request_digest("POST", path, body))


async def test_a_signature_is_good_for_one_call_to_one_host(guest, node):
    async def refusal(headers):
        answer = await guest.ask("/abort_request", data=b"{}", headers=headers)
        return "" if answer.status == 200 else f"{answer.status} {answer.json()['error']['message']}"

    here = node.controllers.node
    good = signature(here)
    assert await refusal(good) == ""
    assert "used before" in await refusal(good)
    assert "another host" in await refusal(signature("e" * 64))
    assert "another request" in await refusal(signature(here, "/pause"))
    assert "another request" in await refusal(signature(here, body=b'{"rid":"a"}'))
    assert "not signed by" in await refusal(signature(here, key=Ed25519PrivateKey.generate()))
    for garbage in ("", "é", "AAAA", "A" * 400, good[CALL_HEADER][:-8]):
        assert (await refusal({CALL_HEADER: garbage})).startswith("403"), garbage
    assert (await refusal({NODE_HEADER: HEAD.hex()})).startswith("403")
    for entry, text in (
        (head_entry(serial=(MAX_AGE_S + 1) << SERIAL_BITS), "expired"),
        (head_entry(issuer=False, publishes=["another"]), f"patchswarm control grant {HEAD.hex()}"),
    ):
        node.controllers = replace(node.controllers, controllers=[entry])
        assert text in await refusal(signature(here))
    node.controllers = replace(node.controllers, controllers=[head_entry(issuer=False, publishes=[host.STREAM])])
    assert await refusal(signature(here)) == ""


@pytest.mark.extended
async def test_the_last_list_holds_while_the_daemon_is_down(root, sglang):
    async with contextlib.AsyncExitStack() as stack, contextlib.AsyncExitStack() as daemon:
        node, socket = await daemon.enter_async_context(host.daemon(root))
        node.controllers = replace(node.controllers, controllers=[head_entry()])
        await node.commit(1)
        gateway = await stack.enter_async_context(host.gateway(socket, engine_url=sglang.url))
        await gateway.at(1)
        await until(lambda: node.registered)
        guest = guest_of(gateway, node)
        assert (await guest.ask("/abort_request", {})).status == 403
        await daemon.aclose()
        assert (await guest.ask("/abort_request", {})).status == 403
        assert (await guest.ask("/abort_request", {}, headers=signature(node.controllers.node))).status == 200


async def test_a_guest_cannot_choose_an_id_that_begins_those_of_other_requests(guest, sglang):
    """SGLang aborts by prefix, also when a client disconnects."""
    for rid in ("a", "b" * 32):
        assert (await guest.generate(rid=rid)).status == 200
    short, long = (each["rid"] for each in sglang.generated)
    assert re.fullmatch(r"a-[0-9a-f]{32}", short)
    assert long == "b" * 32


async def test_a_caller_behind_a_reverse_proxy_is_not_local(open_gateway, node, sglang):
    await node.commit(1)
    plain, proxied = [await open_gateway(sglang, access=Access(advertise=each)) for each in ("", "https://gpu")]
    assert (await plain.ask("/abort_request", {})).status == 200
    assert (await plain.ask("/abort_request", {}, headers={"X-Forwarded-For": "192.0.2.1"})).status == 403
    assert (await proxied.ask("/abort_request", {})).status == 403


@pytest.mark.skipif(bool(missing()), reason=f"needs {missing()}")
@pytest.mark.parametrize("listen", ["198.51.100.10", "::"])
def test_a_direct_call_needs_an_entitled_address_even_with_the_token(root, listen):
    callers = {"198.51.100.10": 200, "198.51.100.1": 200, "198.51.100.30": 200, "198.51.100.20": 403}

    async def scenario():
        access = Access(token=KEY, control_from=(ipaddress.ip_network("198.51.100.28/30"),))
        async with host.daemon(root) as (node, socket), ContractSglang() as engine:
            node.controllers = replace(node.controllers, controllers=[head_entry(addresses=["198.51.100.1:7340"])])
            await node.commit(1)
            async with host.gateway(socket, engine_url=engine.url, listen=(listen, 9000), access=access) as gateway:
                await gateway.at(1)
                for source, status in callers.items():
                    async with aiohttp.ClientSession(connector=aiohttp.TCPConnector(local_addr=(source, 0))) as session:
                        caller = host.Gateway("http://198.51.100.10:9000", session, None)
                        assert (await caller.ask("/generate", {"text": "hi"}, headers=BEARER)).status == 200
                        answer = await caller.ask("/abort_request", {}, headers=BEARER | {NODE_HEADER: HEAD.hex()})
                        assert answer.status == status, source
                assert "--control-from 198.51.100.20" in answer.json()["error"]["message"]

    with nat() as net:
        net.public.ip(*(f"address add 198.51.100.{each}/24 dev eth0" for each in (10, 20, 30)))
        net.public.run(scenario())


async def test_a_request_for_another_stream_or_cluster_is_refused_as_retryable(open_gateway, node, vllm):
    await node.commit(1)
    await node.commit(1, stream="poet")
    gateway = await open_gateway(vllm, adapters={"p": "poet"}, access=Access(token=KEY))
    await gateway.until(lambda status: status.ready)
    cluster, body = node.controllers.cluster, {"model": "model", "prompt": "hi"}
    for stream, named in ("other", cluster), (host.STREAM, "f" * 32):
        for path, sent in ("/health", None), ("/v1/completions", body), ("/patchswarm/verify", {}):
            answer = await gateway.ask(path, sent, headers={STREAM_HEADER: stream, CLUSTER_HEADER: named})
            assert (answer.status, answer.json()["error"]["type"]) == (503, "WrongGateway")
    for stream, named in (host.STREAM, cluster), ("poet", cluster), ("", ""):
        headers = BEARER | {STREAM_HEADER: stream, CLUSTER_HEADER: named}
        assert (await gateway.ask("/v1/completions", body, headers=headers)).status == 200


async def test_a_guests_id_is_lengthened_on_every_route_that_takes_one(guest, sglang):
    seen = []

    def record(proxy, exchange):
        seen.append(json.loads(exchange.body))
        return forward(proxy, exchange)

    forward = Proxy._forward
    with mock.patch.object(Proxy, "_forward", record):
        assert (await guest.ask("/v1/embeddings", {"input": ["x", "y"], "rid": ["a", ""]})).status == 200
        parameters = {"rid": ["a"], "sampling_params": {"temperature": 0}}
        assert (await guest.ask("/vertex_generate", {"instances": [], "parameters": parameters})).status == 200
    first, empty, nested = *seen[0]["rid"], *seen[1]["parameters"]["rid"]
    assert (first[:2], nested[:2]) == ("a-", "a-")
    assert min(map(len, (first, empty, nested))) > 32
    assert seen[1]["parameters"]["sampling_params"] == {"temperature": 0}


async def test_an_abort_finds_a_request_by_the_id_that_its_caller_chose(guest, node, sglang):
    """SGLang ignores an abort unless a request has exactly that ID. The head behind NAT is such a guest."""
    await sglang.allow(0)
    running, other = (asyncio.create_task(guest.generate(rid=rid)) for rid in ("a", "b"))
    await sglang.until(lambda: len(sglang.running) == 2)
    (name,) = (each for each in sglang.running if each.startswith("a-"))
    body = b'{"rid":"a"}'
    answer = await guest.ask("/abort_request", data=body, headers=signature(node.controllers.node, body=body))
    assert answer.status == 200
    assert [call["rid"] for path, call in sglang.calls if path == "/abort_request"] == ["a", name]
    await sglang.allow(None)
    reasons = [(await each).json()["meta_info"]["finish_reason"]["type"] for each in (running, other)]
    assert reasons == ["abort", "length"]


async def test_a_preflight_needs_no_key_and_has_no_effect(open_serving, engine):
    """A browser sends no credentials with OPTIONS, and neither engine asks for them."""
    engine.key = KEY
    engine.needs_key = lambda path: path == "/v1/models"
    gateway = await open_serving(engine, engine_keys=(KEY,))
    calls = len(engine.calls)
    assert (await gateway.ask("/v1/completions", method="OPTIONS")).status == 405  # the stand-in's own answer
    assert (await gateway.ask("/v1/completions", BODY, method="OPTIONS")).status == 401
    await assert_untouched(gateway, engine, calls)


async def test_a_refusal_suggests_only_what_would_help(guest, open_gateway, node, sglang):
    async def refusal(gateway, headers):
        answer = await gateway.ask("/abort_request", {}, headers=headers)
        assert answer.status == 403
        return answer.json()["error"]["message"]

    # --control-from with a reverse proxy's address would admit everybody.
    proxied = await open_gateway(sglang, access=Access(advertise="https://gpu"))
    assert "--control-from" not in await refusal(proxied, {})
    assert "patchswarm route" in await refusal(proxied, {})
    # The head's router signs only the calls that it repeats on every gateway.
    assert "control grant" not in await refusal(proxied, {NODE_HEADER: HEAD.hex()})
    node.controllers = replace(node.controllers, controllers=[head_entry(serial=(MAX_AGE_S + 1) << SERIAL_BITS)])
    expired = await refusal(guest, signature(node.controllers.node))
    assert ("expired" in expired, "control grant" in expired) == (True, False)
