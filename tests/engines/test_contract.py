"""What the gateway promises in front of any engine. These tests run against the stand-ins and the real engines."""

import pytest
from engines.generation import PROMPT, generation_requests, result_of

pytestmark = pytest.mark.extended

models = pytest.importorskip("real_engines.models")

SETUPS = ("dense", "noplugin")


async def test_a_full_reload_equals_a_fresh_engine_and_keeps_its_name(rig):
    assert await rig.output(1) != rig.fresh
    await rig.restart_gateway(update="full")
    await rig.until(lambda status: status.ready and status.state == "idle")
    report = await rig.update(rig.checkpoints.final)
    assert (report.method, report.reason, report.loads) == ("full", "--update full", 1)
    assert await rig.output(2, cache_salt="s" * 128) == rig.fresh
    assert (await rig.ask("/v1/models")).json()["data"][0]["id"] == "model"
    answer = await rig.ask("/v1/responses", generation_requests(rig.engine.kind)["/v1/responses"])
    assert answer.json()["model"] == "model"
    await rig.ask_engine("/server_info")  # vLLM's first answer surveys the system, and the gateway would give up
    info = (await rig.ask("/server_info")).json()
    assert info["applied"]["version"] == 2
    assert ("vllm_config" if rig.engine.kind == "vllm" else "tp_size") in info
    if rig.engine.kind == "sglang":  # 1.0.2 has removed these names
        assert (await rig.ask("/get_server_info")).json()["tp_size"] == info["tp_size"]
        assert (await rig.ask("/get_model_info?all=1")).json()["weight_version"] == "2"


async def test_every_generation_route_honours_constraints_and_is_labelled(rig):
    for path, body in generation_requests(rig.engine.kind, "Hello").items():
        refused = await rig.ask(path, body | {"weight_version": {"exact_version": 99, "wait_s": 0}})
        assert (refused.status, refused.json()["applied"]) == (409, 1), path
        for stream in (False, True):
            answer = await rig.ask(path, body | {"stream": stream, "weight_version": {"exact_version": 1}})
            assert b'"weight_version_start":1,"weight_version_end":1' in answer.body, (path, answer.body)


async def test_no_route_reuses_a_prefix_from_older_weights(rig):
    async def generate(requests):
        return {path: result_of((await rig.ask(path, body)).json()) for path, body in requests.items()}

    if getattr(rig.engine, "plugin", False):  # a delta flushes nothing by itself
        await rig.restart_gateway(update="delta")
        await rig.until(lambda status: status.ready)
    batches = [generation_requests(rig.engine.kind)]
    if rig.engine.kind == "sglang":  # this route takes no cache key
        batches.append({"/v1/score": {"model": "model", "query": PROMPT, "items": ["a"], "label_token_ids": [1, 2]}})
    for requests in batches:
        await rig.update(rig.checkpoints.other)
        old = await generate(requests)
        await rig.update(rig.checkpoints.final)
        new = await generate(requests)
        flushed = await rig.ask("/reset_prefix_cache" if rig.engine.kind == "vllm" else "/flush_cache?timeout=30", {})
        assert flushed.status == 200
        assert new == await generate(requests)
        assert [path for path in requests if new[path] == old[path]] == []


async def test_a_version_with_foreign_tensor_names_is_refused(rig, tmp_path):
    before = await rig.output(1)
    tensors = models.read_tensors(rig.checkpoints.final)
    for version, (old, new) in enumerate([("model.", "_orig_mod.model."), ("k_proj", "key")], start=2):
        renamed = {name.replace(old, new): tensor for name, tensor in tensors.items()}
        error = await rig.update(models.write_variant(rig.checkpoints.final, tmp_path / str(version), renamed))
        assert f"version {version} cannot be loaded" in error
        assert new in error
        refused = await rig.ask("/v1/completions", {"weight_version": {"exact_version": version, "wait_s": 0}})
        assert refused.status == 409
        assert await rig.output(1) == before
    await rig.update(rig.checkpoints.final)
    assert await rig.output(4) == rig.fresh


async def test_a_version_that_the_running_model_cannot_hold_is_refused(rig, tmp_path):
    before, first = await rig.output(1), rig.checkpoints.first
    tensors = models.read_tensors(first)
    head = {"lm_head.weight": -tensors["model.embed_tokens.weight"]}
    assert "lm_head" in await rig.update(models.write_variant(first, tmp_path / "untied", tensors | head))
    assert "is F8_E4M3, but" in await rig.update(models.write_fp8(first, tmp_path / "fp8"))
    assert await rig.output(1) == before
    copy = {"lm_head.weight": tensors["model.embed_tokens.weight"].clone()}
    assert (await rig.update(models.write_variant(first, tmp_path / "tied", tensors | copy))).version == 4
    assert await rig.output(4) == before
    if getattr(rig.engine, "plugin", False):
        assert (await rig.ask("/patchswarm/verify", {})).json()["ranks"][0]["checked"] >= len(tensors)


async def test_clients_get_neither_the_key_nor_the_control_routes(rig):
    vllm = rig.engine.kind == "vllm"
    assert (await rig.gateway.ask("/v1/models" if vllm else "/flush_cache")).status == 401
    assert rig.engine.key.encode() not in (await rig.gateway.ask("/patchswarm/status")).body
    for path in ["/abort_requests", "/adapters", "/adapters/a/"] if vllm else ["/begin_weight_update", "/slow_down"]:
        assert (await rig.ask(path, {})).json()["error"]["type"] == "RouteBlocked"
