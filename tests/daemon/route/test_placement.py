"""Requests that only some hosts can serve, through `route` and HAProxy on a real fleet."""

import asyncio
import gzip
import io
import json
from types import SimpleNamespace
from unittest import mock

import pytest
from aiohttp import web
from aiohttp.test_utils import make_mocked_request
from daemon.route.routers import complete
from daemon.route.storing_fleet import ADAPTERS, CROWDED, SIZES, answers, respond, until_unready
from support.timing import MS, PATIENCE_S, until

from daemon.route import storing_fleet
from patchswarm import AsyncClient
from patchswarm.daemon.gateway.access import FLOOR_HEADER, STREAM_HEADER, UNREADY_HEADER, Access
from patchswarm.daemon.gateway.errors import EngineSettingsError
from patchswarm.daemon.gateway.version_policy import Staleness
from patchswarm.daemon.ipc.errors import UnavailableError
from patchswarm.daemon.route import fan_out, forwarding, haproxy, main, placement

pytestmark = pytest.mark.filterwarnings("ignore:Sending a large body directly")
fleet = storing_fleet.fleet


def hold_back(gateway, monkeypatch):
    """Keep a gateway on its versions, as a slow link would."""
    monkeypatch.setattr(gateway.updater.state, "may_update", lambda *_: False)


@pytest.mark.slow
async def test_every_router_takes_a_follow_up_to_the_host_that_has_the_response(fleet, root):
    hosts = [await fleet.join(), await fleet.join(tunneled=True)]
    first = await fleet.router()
    await first.using(2)
    episodes = [await respond(first, size=size, stream=stream) for size in SIZES for stream in (False, True)]
    assert {each["host"] for each in episodes} == {each.engine.port for each in hosts}
    later = await fleet.router(printed_in=root)
    await later.using(2)
    for router in first, later:
        for began in {each["host"]: each for each in episodes}.values():
            last = began
            for size in SIZES:
                for fields in {}, {"stream": True}, {"background": True, "headers": {"X-Session-Id": "same"}}:
                    last = await respond(router, last, size, **fields)
                    assert last["host"] == began["host"]
            for method, suffix in ("GET", "?stream=true"), ("POST", "/cancel"), ("DELETE", ""):
                answer = await router.ask(f"/v1/responses/{last['id']}{suffix}", method=method)
                assert answer.json()["host"] == began["host"]
            packed = gzip.compress(json.dumps({"previous_response_id": last["id"]}).encode())
            for _ in hosts:
                answer = await router.ask("/v1/responses", data=packed, headers={"Content-Encoding": "gzip"})
                assert answer.json()["host"] == began["host"]
        sticky = [await respond(router, size=size, headers={"X-Session-Id": "s"}) for size in SIZES * 2]
        assert len({each["host"] for each in sticky}) == 1
    assert [each.engine.lookups for each in hosts] == [2, 2], "the IDs need no search"

    for size in SIZES:
        body = {"input": "x" * size, "previous_response_id": last["id"]}
        refused = await first.ask("/v1/responses", body | {"weight_version": {"min_version": 9, "wait_s": 0}})
        assert (refused.status, refused.json()["type"]) == (409, "WeightVersionNotReady")
    await hosts[1].engine.allow(1)
    body["previous_response_id"] = (await respond(hosts[1]))["id"]
    async with first.session.post(f"{first.url}/v1/responses", json=body | {"stream": True}) as response:
        assert (await response.content.readline()).startswith(b"data:")
        assert response.headers["X-Patchswarm-Gateway"].endswith(".tunnel")
    await hosts[1].until(lambda status: not status.active_requests)


@pytest.mark.extended
async def test_ids_that_clients_choose_and_sessions_of_sglang_find_their_hosts(fleet):
    hosts, routers = [await fleet.join() for _ in range(3)], [await fleet.router() for _ in range(2)]
    for router in routers:
        await router.using(3)
    for number, each in enumerate(hosts):
        began = await respond(each, request_id=f"resp_mine {number}")
        for router in routers * 2:
            assert (await respond(router, began))["host"] == each.engine.port
        for chosen in None, f"mine {number}":
            opened = (await routers[0].ask("/open_session", {"session_id": chosen})).json()
            for router, size in zip(routers, SIZES, strict=False):
                answer = await router.ask("/generate", {"text": "x" * size, "session_params": {"id": opened["id"]}})
                assert answer.json()["host"] == opened["host"]
            assert (await router.ask("/close_session", {"session_id": opened["id"]})).json()["host"] == opened["host"]
    unknown = await router.ask("/v1/responses", {"previous_response_id": "resp_unknown"})
    assert (unknown.status, unknown.json()["error"]["message"]) == (404, "not found")
    assert (await router.ask("/v1/responses", data=b'{"previous_response_id": "')).status == 400


@pytest.mark.extended
async def test_routers_agree_on_a_session_while_one_has_yet_to_select_the_hosts_that_it_uses(fleet, monkeypatch):
    for _ in range(3):
        await fleet.join()
    first = await fleet.router()
    await first.using(3)
    up = haproxy.Haproxy.up

    async def outdated(router, workers):
        return await up(router, workers) if router is first.haproxy else set()

    monkeypatch.setattr(haproxy.Haproxy, "up", outdated)
    second = await fleet.router()
    await second.using(3)
    for number in range(12):
        opened = (await first.ask("/open_session", {"session_id": f"mine {number}"})).json()
        answer = await second.ask("/generate", {"text": "x", "session_params": {"id": opened["id"]}})
        assert (answer.status, answer.json().get("host")) == (200, opened["host"])


@pytest.mark.extended
async def test_a_response_is_reached_on_a_lagging_host_and_is_gone_with_its_host(fleet, monkeypatch):
    lagging, _, router = await fleet.join(), await fleet.join(), await fleet.router(max_lag=0)
    await router.using(2)
    began = await respond(lagging)
    hold_back(lagging, monkeypatch)
    await fleet.publish("qwen", 2)
    await router.using(1)
    followed = await respond(router, began)
    assert (followed["host"], followed["weight_version"]) == (lagging.engine.port, "1")
    monkeypatch.setattr(placement, "RETURN_S", 100 * MS)
    await lagging.stop()
    gone = await router.ask("/v1/responses", {"previous_response_id": began["id"]})
    assert (gone.status, gone.json()["error"]["type"]) == (404, "HostGone")


@pytest.mark.extended
@pytest.mark.parametrize("routed", ["a", "b"])
async def test_a_version_that_every_engine_refuses_leaves_the_other_stream_served(fleet, routed):
    hosts, router = [await fleet.join(**CROWDED) for _ in range(2)], await fleet.router(routed)
    await router.using(2)
    for each in hosts:
        await each.until(lambda status: status.ready)
        each.engine.refused.add("a")
    await fleet.publish("a", 2)
    await fleet.publish("b", 2)
    for each in hosts:
        await until_unready(each, "a")
    await fleet.client.wait_fleet("b", 2, timeout_s=PATIENCE_S)
    await router.using(2, kept=2 * (routed == "a"))
    assert await answers(router, "b") == {(each.url, "2") for each in hosts}
    for size in SIZES:
        refused = await complete(router, model="a", prompt="x" * size)
        assert (refused.status, b"the rank is too large" in refused.body) == (503, True)
    assert [each.failed for each in (await router.haproxy.stats()).servers] == [0, 0]
    assert (await router.ask("/health")).status == (503 if routed == "a" else 200)
    for stream, is_ready in ("a", False), ("b", True):
        assert [each.ready for each in (await fleet.client.fleet(stream)).hosts[0].gateways] == [is_ready] * 2
        metric = f'patchswarm_gateway_stream_ready{{stream="{stream}"}} {is_ready:d}'
        assert metric in (await hosts[0].ask("/patchswarm/metrics")).body.decode()
    checks = {"": 503, "?held=ok": 503, "?stream=a": 503, "?stream=b": 200, "?stream=c": 503, "?stream=": 503}
    assert {query: (await hosts[0].ask(f"/health{query}")).status for query in checks} == checks

    hosts[0].engine.refused.clear()
    await fleet.publish("a", 3)
    await hosts[0].until(lambda status: status.ready)
    await router.using(2, kept=routed == "a")
    assert await answers(router, "a") == {(hosts[0].url, "3")}


@pytest.mark.slow
async def test_a_host_that_refuses_a_version_serves_the_last_one_to_those_who_accept_it(fleet):
    (stuck, sound), router = [await fleet.join(**ADAPTERS) for _ in range(2)], await fleet.router("b")
    await stuck.until(lambda status: status.ready)
    stuck.engine.refused.add("a")
    await fleet.publish("a", 2)
    await stuck.until(lambda status: status.last_error)
    await sound.until(lambda status: status.ready and status.streams[0].applied.version == 2)
    await router.using(2)
    assert await answers(router, "a") == {(stuck.url, "1"), (sound.url, "2")}
    for _ in range(4):
        answer = await complete(router, model="a", weight_version={"min_version": 2})
        assert answer.json()["weight_version"] == "2"


@pytest.mark.slow
async def test_each_stream_finds_its_hosts_among_more_than_a_request_has_attempts(fleet):
    only, *others = [await fleet.join(**CROWDED) for _ in range(14)]
    router = await fleet.router("a")
    for each in only, *others:
        await each.until(lambda status: status.ready)
        each.engine.refused.add("a" if each is only else "b")
    for stream in "ab":
        await fleet.publish(stream, 2)
    expected = {only.url: {"a": False, "b": True}} | {each.url: {"a": True, "b": False} for each in others}
    await until(lambda: {each.url: each.streams for each in router.selector.gateways} == expected)
    await router.using(14, kept=1)
    assert await answers(router, "b", (*SIZES * 2, *[1] * 20)) == {(only.url, "2")}
    assert await answers(router, "a", [1] * 28) == {(each.url, "2") for each in others}


@pytest.mark.extended
@pytest.mark.parametrize("limit", ["router", "gateway"])
async def test_a_host_that_lags_in_one_stream_serves_only_the_other(fleet, limit, monkeypatch):
    staleness = Staleness(versions=int(limit == "gateway"))
    lagging, fresh = [await fleet.join(**ADAPTERS, staleness=staleness, wait_on_update_calls=True) for _ in range(2)]
    router = await fleet.router("a" if limit == "router" else "b")
    await lagging.until(lambda status: status.ready)
    hold_back(lagging, monkeypatch)
    for version in 2, 3:
        await fleet.publish("a", version)
    await fresh.until(lambda status: status.ready and status.streams[0].applied.version == 3)
    await lagging.until(lambda status: status.streams[0].lag == 2)
    await router.using(2, kept=limit == "router")
    assert await answers(router, "a") == {(fresh.url, "3")}
    assert await answers(router, "b") == {(fresh.url, "1"), (lagging.url, "1")}
    monkeypatch.setattr(fan_out, "UNLISTED_S", 0)
    running = await lagging.engine.start_stalled(complete(lagging, model="b"))
    pausing = asyncio.create_task(router.ask("/pause?mode=wait", {}))
    await until(lambda: fresh.updater.state.holds and lagging.updater.state.holds)
    await router.using(2, kept=limit == "router")
    await lagging.engine.allow(None)
    assert ((await running).status, (await pausing).headers["X-Patchswarm-Gateways"]) == (200, "2/2")


@pytest.mark.extended
async def test_a_pause_awaits_a_host_that_came_up_after_the_last_sync(fleet, monkeypatch):
    busy, idle = [await fleet.join(wait_on_update_calls=True) for _ in range(2)]
    await (router := await fleet.router()).using(2)
    monkeypatch.setattr(fan_out, "UNLISTED_S", 0)
    monkeypatch.setattr(main, "_RECHECK_S", PATIENCE_S)
    monkeypatch.setattr(AsyncClient, "fleet", mock.AsyncMock(side_effect=UnavailableError("the daemon is down")))
    await router.using(2)  # a sync that was under way has ended by now
    for each in router.selector.gateways:
        each.working.clear()
    running = await busy.engine.start_stalled(complete(busy))
    pausing = asyncio.create_task(router.ask("/pause?mode=wait", {}))
    await until(lambda: idle.updater.state.holds and busy.updater.state.holds)
    await router.using(2)
    await busy.engine.allow(None)
    assert ((await running).status, (await pausing).headers["X-Patchswarm-Gateways"]) == (200, "2/2")


@pytest.mark.slow
@pytest.mark.parametrize("routed", ["qwen", "later"])
async def test_an_unpublished_adapter_leaves_the_model_served(fleet, routed):
    await fleet.join(tunneled=True, adapters={"later": "later"})
    router = await fleet.router(routed)
    await router.using(1, kept=routed == "later")
    assert {version for _, version in await answers(router, "model")} == {"1"}
    refused = await complete(router, model="later")
    assert (refused.status, b"stream later: no weights confirmed yet" in refused.body) == (503, True)
    await fleet.publish("later", 1)
    await fleet.client.wait_fleet("later", 1, hosts=1, timeout_s=PATIENCE_S)
    assert {version for _, version in await answers(router, "later")} == {"1"}


@pytest.mark.extended
@pytest.mark.parametrize("routed", ["qwen", "later"])
async def test_a_request_waits_for_its_adapter_only_while_no_host_has_it(fleet, routed):
    troubled, sound = [await fleet.join(adapters={"later": "later"}) for _ in range(2)]
    troubled.engine.refused.add("later")
    router = await fleet.router(routed)
    await until(lambda: [each.streams for each in router.selector.gateways] == [{"later": False}] * 2)
    await router.using(2, kept=2 * (routed == "later"))
    assert await router.haproxy._variable(haproxy.UNEVEN_VARIABLE) == "0", "no host is better than another"

    def ask(wait_s, size=1):
        return complete(router, model="later", prompt="x" * size, weight_version={"min_version": 1, "wait_s": wait_s})

    early = asyncio.gather(*(ask(3000, size) for size in SIZES[:2]))
    refused = await ask(0.5)
    assert (refused.status, b"no weights confirmed yet" in refused.body) == (503, True)
    await fleet.publish("later", 1)
    for each in [*await early, *[await ask(3000) for _ in range(4)]]:
        assert (each.status, f"http://{each.headers['X-Patchswarm-Gateway']}") == (200, sound.url)


@pytest.mark.slow
@pytest.mark.parametrize("case", ["plain", "follow-up", "beside a failed host"])
async def test_the_attempts_of_a_request_outlast_the_drain_of_its_adapter(fleet, case):
    busy, router = await fleet.join(**CROWDED, drain_s=3), await fleet.router("b")
    if has_other := case == "beside a failed host":
        (other := await fleet.join(**CROWDED)).engine.refused.add("a")
    await busy.until(lambda status: status.ready)
    await router.using(1 + has_other)
    began = await respond(busy, model="a") if case == "follow-up" else None
    running = await busy.engine.start_stalled(complete(busy, model="a"))
    await fleet.publish("a", 2)
    await until(lambda: busy.updater.gate.updates)
    if has_other:
        await until_unready(other, "a")
    assert (await respond(router, began, model="a"))["weight_version"] == "2"
    assert (await running).status == 503


@pytest.mark.extended
async def test_a_client_without_the_token_starts_no_search_of_the_fleet(fleet, monkeypatch):
    token, asked, send = "t" * 16, [], fan_out.FanOut.open
    hosts, router = [await fleet.join(access=Access(token=token)) for _ in range(5)], await fleet.router()
    await router.using(5)
    monkeypatch.setattr(fan_out.FanOut, "open", lambda *args: asked.append(args[3]) or send(*args))
    assert (await router.ask("/v1/responses/resp_x")).status == 401
    assert asked.count("/v1/responses/resp_x") == 3
    for number, each in enumerate(hosts):
        each.engine.stored.add(f"resp_{number}")
        found = await router.ask(f"/v1/responses/resp_{number}", headers={"X-Api-Key": token})
        assert found.json()["host"] == each.engine.port


@pytest.mark.extended
async def test_the_held_bodies_have_a_common_limit(fleet, monkeypatch):
    monkeypatch.setattr(forwarding, "MAX_HELD_BYTES", 2_000_000)
    monkeypatch.setattr(forwarding, "_PARSED_BYTES", 1000)
    owner, _, router = await fleet.join(), await fleet.join(), await fleet.router()
    await router.using(2)
    began = await respond(owner)
    running = await owner.engine.start_stalled(respond(router, began, max(SIZES), stream=True))
    packed = gzip.compress(json.dumps({"input": "x" * max(SIZES)}).encode())
    refused = await router.ask("/v1/responses", data=packed, headers={"Content-Encoding": "gzip"})
    assert (refused.status, refused.json()["error"]["type"]) == (503, "RequestNotHeld")
    assert (await respond(router, began))["host"] == owner.engine.port
    await owner.engine.allow(None)
    for answer in await running, *[await respond(router, began, max(SIZES)) for _ in range(2)]:
        assert answer["host"] == owner.engine.port


@pytest.mark.extended
async def test_a_host_without_the_models_settings_keeps_serving_its_adapters(fleet):
    good, refused = [await fleet.join(adapters={"a": "a"}) for _ in range(2)]
    refused.updater.settings.refusal = {"qwen": EngineSettingsError("a flag is missing")}.get
    await (router := await fleet.router()).using(2, kept=1)
    assert {url for url, _ in await answers(router, "model", SIZES * 2)} == {good.url}
    assert {url for url, _ in await answers(router, "a")} == {good.url, refused.url}
    answer = await complete(refused, {STREAM_HEADER: "qwen", FLOOR_HEADER: "0.0"})
    assert answer.headers[UNREADY_HEADER] == "qwen"


def with_body(*sizes):
    async def chunks():
        for size in sizes:
            yield b"x" * size

    return make_mocked_request("POST", "/generate", payload=SimpleNamespace(iter_any=chunks))


async def test_large_bodies_fill_the_spool_to_its_limit_and_give_their_room_back(monkeypatch):
    monkeypatch.setattr(forwarding, "SMALL_BUFFER_BYTES", 4)
    monkeypatch.setattr(forwarding, "MAX_HELD_BYTES", 20)
    spool = forwarding.Spool()
    for _ in range(2):
        async with spool.held(with_body(5, 5)):
            with pytest.raises(forwarding.RequestNotHeldError, match="too many large requests"):
                await spool.held(with_body(5, 6)).__aenter__()
            async with spool.held(with_body(10)) as large, spool.held(with_body(4)) as small:
                assert [each.headers["Content-Length"] for each in (large, small)] == ["10", "4"]


async def test_one_body_may_be_as_large_as_its_limit(monkeypatch):
    monkeypatch.setattr(forwarding, "_MAX_BODY_BYTES", 10)
    monkeypatch.setattr(forwarding, "SMALL_BUFFER_BYTES", 4)
    async with forwarding.Spool().held(with_body(5, 5)) as held:
        assert [each async for each in held._data()] == [b"xxxx", b"xxxx", b"xx"]
    with pytest.raises(web.HTTPRequestEntityTooLarge):
        await forwarding.Spool().held(with_body(5, 6)).__aenter__()


@pytest.mark.parametrize("parsed_bytes", [0, 2**20], ids=["large", "small"])
async def test_only_short_fields_that_place_a_request_stay_in_memory(monkeypatch, parsed_bytes):
    monkeypatch.setattr(forwarding, "_PARSED_BYTES", parsed_bytes)
    longest = "x" * (forwarding._FIELD_BYTES - 2)
    body = {"prompt": "x", "session_id": longest, "previous_response_id": longest + "x", "weight_version": {}}
    held = forwarding.HeldRequest(with_body(), io.BytesIO(json.dumps(body).encode()))
    assert held.fields.keys() == {"session_id", "weight_version"}


@pytest.mark.parametrize(
    ("path", "body", "name"),
    [
        ("/v1/responses/r1/cancel", {}, "r1"),
        ("/v1/responses/", {"previous_response_id": "r1"}, "r1"),
        ("/v1/responses/compact", {"previous_response_id": "r1"}, "r1"),
        ("/v1/responses", {"previous_response_id": 7}, ""),
        ("/close_session", {"session_id": "s1"}, "s1"),
        ("/generate", {"session_params": {"id": "s1"}}, "s1"),
        ("/generate", {"session_params": "s1", "session_id": "s1"}, ""),
    ],
)
async def test_a_request_names_stored_state_in_its_path_or_its_body(path, body, name):
    held = forwarding.HeldRequest(make_mocked_request("POST", path), io.BytesIO(json.dumps(body).encode()))
    assert placement._stored_name(held) == name


def test_only_a_final_conflict_says_that_a_version_has_passed():
    assert forwarding.has_passed(409, {})
    assert forwarding.has_passed(503, {forwarding.STATUS_HEADER: "409"})
    assert not forwarding.has_passed(409, {"Retry-After": "1"})
    assert not forwarding.has_passed(503, {})
