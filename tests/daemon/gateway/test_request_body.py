"""Wherever a client puts a version constraint, the gateway honours or refuses it."""

import gzip
import json

import pytest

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


async def test_a_constraint_that_cannot_be_honoured_is_refused(open_serving, sglang):
    gateway = await open_serving(sglang, adapters={"poet": "poems"})
    for options in [
        {"path": "/generate?weight_version=99", "body": {}},
        {"path": "/generate", "body": {"exact_version": 99}},
        {"path": "/generate", "body": {"sampling_params": FUTURE}},
        {"path": "/generate", "body": [FUTURE]},
        {"path": "/generate", "body": CURRENT | {"lora_path": ["poet", None]}},
        {"path": "/generate", "data": TEXT.encode("utf-16")},
        {"path": "/v1/responses", "body": CURRENT | {"background": True}},
        {"path": "/v1/responses/resp_1", "headers": {"X-Weight-Version-Min": "1"}},
        {"path": "/generate", "data": b"{}", "headers": [("X-Weight-Version-Min", each) for each in ("1", "99")]},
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
    for path in ("/v1/responses", "/v1/rerank", "/v1/classify", "/api/chat"):
        assert (await gateway.ask(path, {"model": "poet"})).status == 400
    (name,) = sglang.adapters
    for path, body, sent in [
        ("/v1/score", {"model": "poet"}, {"model": f"base:{name}"}),
        ("/v1/embeddings", {"model": "model:poet"}, {"model": f"model:{name}", "lora_path": name}),
        ("/generate", {"text": "a", "model": "model:other", "lora_path": "poet"}, {"lora_path": name}),
        (
            "/vertex_generate",
            {"parameters": {"lora_path": "poet", "a": 1}},
            {"parameters": {"lora_path": name, "a": 1}},
        ),
    ]:
        assert (await gateway.ask(path, body)).headers["X-Weight-Version"] == "7", path
        assert sglang.generated[-1].items() >= sent.items(), path


async def test_a_stored_response_is_not_labelled_with_the_current_version(gateway):
    for body in (None, {}):
        answer = await gateway.ask("/v1/responses/resp_1" + ("" if body is None else "/cancel"), body)
        assert "X-Weight-Version" not in answer.headers


async def test_a_trailing_slash_does_not_redirect_the_client_to_the_engine(gateway):
    assert (await gateway.generate("/v1/completions/")).json()["weight_version"] == "1"


@pytest.mark.parametrize(
    ("content", "flushes"),
    [([{"type": "image_url", "image_url": {"url": "data:,"}}], True), ('Explain "image_url": in JSON', False)],
)
async def test_sglangs_cache_of_image_embeddings_is_flushed_before_an_update(gateway, node, sglang, content, flushes):
    await gateway.ask("/v1/chat/completions", {"messages": [{"role": "user", "content": content}]})
    sglang.calls.clear()
    await node.commit(2)
    await gateway.at(2)
    assert sglang.calls[0][0] == ("/flush_cache" if flushes else "/pause_generation")
