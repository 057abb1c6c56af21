"""Wherever a client puts a version constraint, the gateway honours or refuses it."""

import gzip
import json

FUTURE = {"weight_version": {"exact_version": 99, "wait_s": 0}}
CURRENT = {"weight_version": {"exact_version": 1}}
TEXT = json.dumps(FUTURE)


async def test_a_constraint_is_honoured_on_any_route_and_method(gateway):
    for options in [
        {"path": "/echo/new", "body": FUTURE},
        {"path": "/generate/", "body": FUTURE},
        {"path": "/generate", "body": FUTURE, "method": "GET"},
        {"path": "/generate", "data": (" " * 100 + TEXT).encode("utf-8-sig")},
        {"path": "/generate", "data": gzip.compress(TEXT.encode()), "headers": {"Content-Encoding": "gzip"}},
        {"path": "/v1/models", "headers": {"X-Weight-Version-Exact": "99", "X-Weight-Version-Wait": "0"}},
    ]:
        assert (await gateway.ask(**options)).status == 409, options
    assert (await gateway.ask("/echo/new", CURRENT | {"a": 1})).json() == {"a": 1}


async def test_a_constraint_that_cannot_be_honoured_is_refused(open_gateway, node, sglang):
    await node.commit(1)
    gateway = await open_gateway(sglang, adapters={"poet": "poems"})
    await gateway.at(1)
    for options in [
        {"path": "/generate?weight_version=99", "body": {}},
        {"path": "/generate", "body": {"exact_version": 99}},
        {"path": "/generate", "body": {"sampling_params": FUTURE}},
        {"path": "/generate", "body": [FUTURE]},
        {"path": "/generate", "body": CURRENT | {"lora_path": ["poet", None]}},
        {"path": "/generate", "data": TEXT.encode("utf-16")},
        {"path": "/v1/responses", "body": CURRENT | {"background": True}},
        {"path": "/v1/audio/transcriptions", "data": b'form-data; name="weight_version[exact_version]"\r\n\r\n99'},
    ]:
        assert (await gateway.ask(**options)).json()["error"]["type"] == "InvalidConstraint", options
    assert sglang.generated == []


async def test_every_way_to_name_an_sglang_adapter_selects_it_and_its_stream(open_gateway, node, sglang):
    await node.commit(1)
    await node.commit(7, stream="poems")
    gateway = await open_gateway(sglang, adapters={"poet": "poems"})
    await gateway.until(lambda status: status.ready)
    for naming in [{"model": "model:poet"}, {"model": "poet"}, {"lora_path": ["poet", "poet"]}]:
        answer = (await gateway.generate(weight_version={"exact_version": 7}, **naming)).json()
        assert (answer["output_ids"][0], answer["meta_info"]["weight_version"]) == (7, "7")
    assert (await gateway.ask("/v1/responses", {"model": "poet"})).status == 400
