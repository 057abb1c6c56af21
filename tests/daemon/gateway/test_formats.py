"""A gateway of one format: its main stream's router, the demand for formats, and the labels."""

import asyncio
from dataclasses import replace
from unittest.mock import Mock

import msgspec
import pytest
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from daemon.gateway.host import STREAM
from daemon.gateway.simulated import simulated

from patchswarm.daemon.errors import BadInputError
from patchswarm.daemon.gateway import format_choice
from patchswarm.daemon.gateway.access import FLOOR_HEADER, NODE_HEADER, STREAM_HEADER, UNREADY_HEADER
from patchswarm.daemon.gateway.control.pause_state import PAUSE_HEADER, now_ms
from patchswarm.daemon.gateway.core.view import HostView
from patchswarm.daemon.gateway.errors import WRONG_FORMAT_HEADER
from patchswarm.daemon.gateway.format_choice import UNKNOWN_S
from patchswarm.daemon.gateway.load import SLOW_FAILURE_HEADER
from patchswarm.daemon.gateway.server import GatewayConfig, with_format
from patchswarm.daemon.ipc.fleet import Controller
from patchswarm.daemon.ipc.schemas import HoldInfo, StreamState, StreamStatus, VersionInfo
from patchswarm.protocol.wire.control import PauseState, RouterKey, encode_pause, sign

FP8 = f"{STREAM}.fp8"
ROUTED = {STREAM_HEADER: STREAM}
KEY = Ed25519PrivateKey.generate()
TRAINER = bytes(32)


@pytest.fixture
def open_fp8(open_gateway, node, vllm):
    """Opens a gateway of the further format, at version 5 of its epoch 3."""
    vllm.config = {"device_config": {"device_type": "cuda"}}

    async def open_one(engine=vllm, **settings):
        await node.commit(5, format_name="bf16")
        await node.commit(5, stream=FP8, epoch=3, format_name="fp8", label="step_5")
        gateway = await open_gateway(engine, stream=FP8, **settings)
        await gateway.at(5)
        return gateway

    return open_one


def complete(gateway, headers=None, formats=None, **fields):
    demand = {} if formats is None else {"weight_version": {"formats": formats}}
    return gateway.ask("/v1/completions", {"prompt": "hi", **demand, **fields}, headers=headers)


def refusal(answer):
    return answer.status, answer.json()["error"]["type"]


@simulated
@pytest.mark.parametrize("path", ["/v1/completions", "/v1/chat/completions", "/v1/responses", "/v1/messages"])
async def test_every_labelled_response_names_its_format_and_device(open_fp8, vllm, path):
    gateway = await open_fp8()
    body = {"model": vllm.served_name, "prompt": "hi"}
    whole, streamed = [await gateway.ask(path, body | {"stream": each}) for each in (False, True)]
    labelled = [whole.json(), *(each for each in streamed.events() if "weight_version_start" in each)]
    assert len(labelled) > 1
    assert {(each["weight_format"], each["device_kind"]) for each in labelled} == {("fp8", "cuda")}
    for answer in whole, streamed:
        assert (answer.headers["X-Weight-Format"], answer.headers["X-Device-Kind"]) == ("fp8", "cuda")
    status = (await gateway.ask("/patchswarm/status")).json()
    assert (status["weight_format"], status["device_kind"]) == ("fp8", "cuda")


@simulated
async def test_a_partial_result_names_its_format(open_fp8, vllm):
    gateway = await open_fp8(grace_s=0.0)
    await vllm.allow(0)
    running = asyncio.create_task(complete(gateway, {"X-Patchswarm-Partial": "true"}, ["fp8"], max_tokens=9))
    await vllm.until(lambda: vllm.running)
    await gateway.stop()
    answer = (await running).json()
    assert (answer["choices"][0]["finish_reason"], answer["weight_format"]) == ("abort", "fp8")


@simulated
async def test_sglang_has_the_format_in_meta_info_and_an_unknown_device_is_left_out(open_fp8, sglang):
    answer = await (await open_fp8(sglang)).generate()
    assert answer.json()["meta_info"]["weight_format"] == "fp8"
    assert "device_kind" not in answer.json()["meta_info"]
    assert "X-Device-Kind" not in answer.headers


@simulated
async def test_a_demand_is_honoured_or_refused_at_once(open_fp8, vllm):
    gateway = await open_fp8()
    assert (await complete(gateway, formats=["bf16", "FP8"])).status == 200
    assert (await complete(gateway, {"X-Weight-Version-Formats": "Fp8, bf16"}, ["bf16", "fp8"])).status == 200
    routed = ROUTED | {FLOOR_HEADER: "1.5", SLOW_FAILURE_HEADER: "true", "X-Weight-Version-Min": "9"}
    async with asyncio.timeout(0.05):
        answer = await complete(gateway, routed, ["bf16"])
    assert refusal(answer) == (503, "WrongFormat")
    assert "has the format fp8, and the request asks for bf16" in answer.json()["error"]["message"]
    assert WRONG_FORMAT_HEADER in answer.headers
    assert UNREADY_HEADER not in answer.headers
    header = {"X-Weight-Version-Formats": "bf16"}
    for path, body in ("/v1/models", None), ("/tokenize", {"prompt": "hi"}), ("/v1/embeddings", {"input": "hi"}):
        assert refusal(await gateway.ask(path, body, headers=header)) == (503, "WrongFormat")
    assert refusal(await gateway.ask("/v1/responses/resp_1", headers=header)) == (400, "InvalidConstraint")
    assert refusal(await complete(gateway, header, ["fp8"])) == (400, "ContradictoryConstraint")


@simulated
async def test_a_malformed_or_misplaced_demand_is_refused(open_fp8):
    gateway = await open_fp8()
    for formats in "fp8", [], [8], ["f p"]:
        assert refusal(await complete(gateway, formats=formats)) == (400, "InvalidConstraint")
    for name, value in ("Version-Formats", ""), ("Version-Format", "fp8"), ("Format", "fp8"):
        answer = await complete(gateway, {f"X-Weight-{name}": value})
        assert refusal(answer) == (400, "InvalidConstraint")
        assert "formats" in answer.json()["error"]["message"].lower()
    assert refusal(await complete(gateway, weight_format="fp8")) == (400, "InvalidConstraint")


@simulated
async def test_a_running_gateway_names_a_format_from_the_first_version_that_has_one(open_serving, node, vllm):
    gateway = await open_serving(vllm)
    plain = await complete(gateway, weight_format="the engine's own field")
    assert (plain.status, "weight_format" in plain.json(), "X-Weight-Format" in plain.headers) == (200, False, False)
    answer = await complete(gateway, formats=["bf16"])
    assert refusal(answer) == (400, "InvalidConstraint")
    assert "this stream has no formats" in answer.json()["error"]["message"]
    await node.announce(2)
    node.books[STREAM].format = "bf16"
    await gateway.until(lambda status: status.streams[0].head == 2)
    assert "weight_format" not in (await complete(gateway)).json()  # version 1 may be in any format
    assert refusal(await complete(gateway, formats=["bf16"])) == (503, "WrongFormat")
    await node.commit(2, format_name="bf16")
    await gateway.at(2)
    assert (await complete(gateway, formats=["bf16"])).json()["weight_format"] == "bf16"


@simulated
@pytest.mark.parametrize("is_announced", [False, True])
async def test_a_demand_waits_for_the_first_version_that_has_a_format(open_serving, node, vllm, is_announced):
    gateway = await open_serving(vllm)
    if is_announced:
        await node.announce(2)
        node.books[STREAM].format = "bf16"
        await gateway.until(lambda status: status.streams[0].head == 2)
    later = {"X-Weight-Version-Min": "2", "X-Weight-Version-Wait": "20"}
    own, other = (asyncio.create_task(complete(gateway, later, [name])) for name in ("bf16", "fp8"))
    await asyncio.sleep(3)
    assert (own.done(), other.done()) == (False, is_announced)
    await node.commit(2, format_name="bf16")
    assert ((await own).json()["weight_format"], refusal(await other)) == ("bf16", (503, "WrongFormat"))


@simulated
async def test_no_request_runs_on_into_another_format(open_gateway, node, vllm, monkeypatch):
    monkeypatch.setattr(format_choice, "_log", log := Mock())
    await node.commit(1, format_name="bf16")
    await (gateway := await open_gateway(vllm)).at(1)
    await vllm.allow(0)
    running = asyncio.create_task(complete(gateway, formats=["bf16"], max_tokens=9))
    await asyncio.sleep(6)
    await node.commit(2, epoch=2, format_name="fp8")  # after a deletion
    await asyncio.sleep(6)
    await vllm.allow(100)
    answer = (await running).json()
    assert (answer["weight_format"], answer["weight_version_end"]) == ("bf16", 1)
    await gateway.at(2)
    assert refusal(await complete(gateway, formats=["bf16"])) == (503, "WrongFormat")
    assert [call.args[0] for call in log.warning.call_args_list] == [
        "stream qwen now has the format fp8 instead of bf16"
    ]


@simulated
async def test_a_format_stays_with_its_router_while_the_daemon_knows_no_head(open_fp8, node):
    gateway = await open_fp8()
    node.books[FP8].head = None
    await gateway.until(lambda status: status.streams[0].head is None)
    assert (await complete(gateway, ROUTED)).status == 200
    assert (await gateway.ask("/health", headers=ROUTED)).status == 200


def test_an_engine_that_starts_on_an_old_pin_gets_the_format_that_its_hold_remembers():
    pin = VersionInfo(stream=FP8, epoch=1, version=1, label="", manifest="a", size_bytes=1, proven=False, pinned=True)
    hold = HoldInfo(name="own", version=1, initial=1, target=msgspec.structs.replace(pin, format="fp8"))
    fields = {"current": None, "head": None, "lag": 0, "lag_s": 0.0, "proven": False, "holds": [hold]}
    view = HostView("own", initial_hold=1)
    view.observe(StreamStatus(stream=FP8, state=StreamState.CURRENT, **fields), [pin], 0.0)
    assert view.format_of("a") == "fp8"


@simulated
async def test_a_demand_is_not_met_by_the_weights_that_an_engine_started_with(open_gateway, node, vllm):
    gateway = await open_gateway(vllm)
    assert refusal(await complete(gateway, formats=["bf16"])) == (503, "EngineUnavailable")
    await node.announce(1)
    node.books[STREAM].format = "bf16"
    await gateway.until(lambda status: status.weight_format == "bf16")
    assert refusal(await complete(gateway, formats=["bf16"])) == (503, "EngineUnavailable")


@simulated
async def test_only_a_signed_format_makes_a_gateway_accept_the_main_streams_router(open_gateway, node, vllm):
    await node.commit(1, stream=FP8)
    gateway = await open_gateway(vllm, stream=FP8)
    await gateway.at(1)
    assert refusal(await complete(gateway, ROUTED)) == (503, "WrongGateway")
    await node.commit(2, stream=FP8, format_name="fp8")
    await gateway.at(2)
    for stream in STREAM, FP8:
        assert (await complete(gateway, {STREAM_HEADER: stream})).status == 200
        assert (await gateway.ask("/health", headers={STREAM_HEADER: stream})).status == 200
        assert (await gateway.ask(f"/health?stream={stream}")).status == 200
        assert (await gateway.ask(f"/patchswarm/hold?stream={stream}")).json()["stream"] == stream
    assert (await gateway.ask("/patchswarm/hold", headers=ROUTED)).json()["stream"] == STREAM
    assert refusal(await complete(gateway, {STREAM_HEADER: f"{STREAM}.bf16"})) == (503, "WrongGateway")


@simulated
async def test_the_main_streams_trainer_pauses_and_updates_a_format_with_another_epoch(open_fp8, node):
    public = KEY.public_key().public_bytes_raw()
    rights = {"issuer": False, "granted_by": [], "publishes": [STREAM]}
    node.controllers.controllers.append(Controller(node=TRAINER.hex(), key=public, serial=1, addresses=[], **rights))
    gateway, routed = await open_fp8(wait_on_update_calls=True), ROUTED | {NODE_HEADER: TRAINER.hex()}

    def record(mode, serial, floor):
        key = sign(RouterKey(node=TRAINER, key=public, serial=1), KEY)
        return routed | {PAUSE_HEADER: encode_pause(PauseState(key, STREAM, mode, serial, now_ms(), floor), KEY)}

    assert (await gateway.ask("/is_paused", headers=record("in_place", 1, None))).json() == {"is_paused": True}
    answer = (await gateway.ask("/update_weights", {"weight_dir": "step_5"}, headers=routed)).json()
    assert (answer["stream"], answer["version"], "epoch" in answer) == (STREAM, 5, False)
    assert (await complete(gateway, record("", 2, (9, 5)))).status == 200
    assert refusal(await complete(gateway, record("", 3, (1, 6)))) == (503, "EngineUnavailable")


@simulated
async def test_adapters_run_on_a_format_and_no_pattern_takes_a_format_for_an_adapter(open_fp8, node):
    await node.commit(11, stream="poet")
    await node.commit(5, stream=f"{STREAM}.int4", format_name="int4")
    gateway = await open_fp8(adapter_patterns=("*",))
    await gateway.until(lambda status: len(status.streams) > 1 and all(each.applied for each in status.streams))
    health = await gateway.ask("/health?held=ok", headers=ROUTED)
    assert (health.json()["adapter_streams"], len(gateway.status.streams)) == ({"poet": True}, 2)
    answer = (await complete(gateway, ROUTED | {FLOOR_HEADER: "9.5"}, ["fp8"], model="poet")).json()
    assert (answer["weight_version_start"], answer["weight_format"]) == (11, "fp8")
    assert refusal(await complete(gateway, ROUTED, ["bf16"], model="poet")) == (503, "WrongFormat")
    assert (await complete(gateway, ROUTED | {FLOOR_HEADER: "9.5"})).status == 200


@simulated
async def test_a_gateway_waits_for_its_format_and_a_wrong_name_gets_the_right_ones(open_gateway, local, vllm):
    node, socket = local
    config = GatewayConfig(engine="vllm", listen=("127.0.0.1", 0), socket=socket, stream=STREAM, format="fp8")
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(open_gateway(vllm, format="fp8"), 60)
    await node.commit(1, format_name="bf16")
    with pytest.raises(TimeoutError):  # a daemon without peers may have old news
        await asyncio.wait_for(open_gateway(vllm, format="fp8"), 60)
    status = node.status
    node.status = lambda stream: msgspec.structs.replace(status(stream), publisher=True)
    opening = asyncio.create_task(with_format(config))
    await asyncio.sleep(UNKNOWN_S / 2)
    await node.commit(2, stream=FP8, format_name="fp8")
    assert (await opening).stream == (await with_format(replace(config, stream=FP8))).stream == FP8
    node.dropped.add(STREAM)
    assert (await with_format(replace(config, format="bf16"))).stream == STREAM
    with pytest.raises(BadInputError, match=r"has no format fp4; it has bf16 \(dropped\), fp8"):
        await with_format(replace(config, format="fp4"))
    with pytest.raises(BadInputError, match="is the format fp8 of qwen"):
        await with_format(replace(config, stream=FP8, format="bf16"))
    with pytest.raises(TimeoutError):  # inside a daemon
        await asyncio.wait_for(with_format(replace(config, format="fp4"), gives_up=False), 60)


@simulated
async def test_a_wrong_demand_gets_an_example_in_json(open_fp8):
    gateway = await open_fp8()
    for demand in {"formats": "fp8"}, {"format": "fp8"}:
        answer = await complete(gateway, weight_version=demand)
        assert 'such as {"formats": ["fp8"]}' in answer.json()["error"]["message"]
    answer = await complete(gateway, {"X-Weight-Version-Formats": "fp8"}, ["bf16"])
    assert 'formats is ["bf16"] in the body and ["fp8"] in the headers' in answer.json()["error"]["message"]


@simulated
async def test_a_gateway_that_names_the_first_format_as_a_stream_says_where_it_is(
    open_gateway, node, vllm, monkeypatch
):
    monkeypatch.setattr(format_choice, "_log", log := Mock())
    await node.commit(1, format_name="bf16")
    gateway = await open_gateway(vllm, stream=f"{STREAM}.bf16")
    await asyncio.sleep(80)
    assert ["bf16 is the first format of qwen" in call.args[0] for call in log.warning.call_args_list] == [True]
    assert "with --stream qwen --format bf16" in str((await gateway.ask("/health")).json()["reasons"])


@simulated
async def test_a_host_warns_once_of_its_dropped_format_and_of_others_that_it_stores(
    open_gateway, node, vllm, monkeypatch
):
    monkeypatch.setattr(format_choice, "_log", log := Mock())
    await node.commit(1, format_name="bf16")
    await node.commit(1, stream=FP8, format_name="fp8")
    await (await open_gateway(vllm)).at(1)
    node.dropped.add(STREAM)
    await asyncio.sleep(80)
    assert [call.args[0] for call in log.warning.call_args_list] == [
        "the trainer has dropped this host's format, so it gets no rollouts; qwen has bf16 (dropped), fp8",
        "this host's daemon also downloads the format fp8",
    ]


@pytest.mark.extended
async def test_the_device_is_the_one_that_the_plugins_workers_name(serve, step, vllm):
    vllm.config = {"device_config": {"device_type": "cuda"}}
    async with serve() as gateway:
        await step(gateway, 1)
        assert gateway.status.device_kind == "cpu"
