"""LoRA adapters: a stream each, and each version under its own name in the engine."""

import asyncio
import json

import numpy as np
import pytest
from daemon.gateway.simulated import simulated
from safetensors.numpy import save_file
from support.timing import PATIENCE_S

from patchswarm.daemon.gateway.adapter_names import public_name


@pytest.fixture
async def gateway(open_gateway, node, engine):
    running = await with_adapter(open_gateway, node, engine)
    await running.at(1)
    return running


def adapter_at(gateway, version):
    return gateway.until(
        lambda s: s.streams[1].applied and s.streams[1].applied.version == version and s.state == "idle"
    )


def loaded(engine):
    """Return the engine's adapters as NAME:FOLDER, in the order of their loads."""
    return [f"{public_name(name)}:{path.rpartition('/')[2]}" for name, path in engine.adapters.items()]


async def until_loaded(engine, *expected):
    async with asyncio.timeout(PATIENCE_S):
        while loaded(engine) != list(expected):  # noqa: ASYNC110
            await asyncio.sleep(0.01)


async def with_adapter(open_gateway, node, engine, **settings):
    await node.commit(1)
    await node.commit(11, stream="poet")
    gateway = await open_gateway(engine, adapters={"poet": "poet"}, **settings)
    await adapter_at(gateway, 11)
    return gateway


@simulated
async def test_a_request_ends_on_its_version_while_new_ones_get_the_next(open_gateway, node, engine):
    gateway = await with_adapter(open_gateway, node, engine, drain_s=1)
    await gateway.at(1)
    pause = "/pause" if engine.kind == "vllm" else "/pause_generation"
    pauses, exact = engine.count(pause), {"exact_version": 11}
    old = await engine.start_stalled(gateway.generate("/v1/completions", model="poet", weight_version=exact))
    await node.commit(12, stream="poet")
    await adapter_at(gateway, 12)
    new = asyncio.create_task(gateway.generate("/v1/completions", model="poet"))
    await asyncio.sleep(5)
    assert loaded(engine) == ["poet:v11", "poet:v12"]
    listed = (await gateway.ask("/v1/models", method="GET")).json()["data"]
    assert [(each["id"], each["root"][-3:]) for each in listed[1:]] == [("poet", "v12")]
    await engine.allow(None)
    for answer, version in ((await old, 11), (await new, 12)):
        assert [answer.json()[f"weight_version_{each}"] for each in ("start", "end", "cache")] == [version] * 3
        assert answer.headers["X-Weight-Version-End"] == str(version)
        assert b"@v" not in answer.body
    await until_loaded(engine, "poet:v12")
    assert engine.count(pause) == pauses


@simulated
async def test_vllms_workers_are_rid_of_old_versions_and_an_earlier_gateways(open_gateway, node, vllm):
    vllm.adapters |= {"theirs": "/static", "poet": "/from/before"}
    vllm.in_workers |= {100: "theirs", 101: "poet"}
    vllm.calls += [("/v1/load_lora_adapter", {})] * 101
    gateway = await with_adapter(open_gateway, node, vllm)
    await node.commit(12, stream="poet")
    await adapter_at(gateway, 12)
    await until_loaded(vllm, "theirs:static", "poet:v12")
    await asyncio.sleep(1)
    assert list(vllm.in_workers.values()) == list(vllm.adapters)


@simulated
@pytest.mark.parametrize("room", [1, 2])
async def test_a_full_engine_drains_the_oldest_version_and_never_holds_more(open_gateway, node, engine, room):
    engine.adapter_room = room
    gateway = await with_adapter(open_gateway, node, engine, drain_s=5)
    await gateway.at(1)
    oldest = await engine.start_stalled(gateway.generate("/v1/completions", model="poet"))
    for version in range(12, 12 + room):
        await node.commit(version, stream="poet")
        await asyncio.sleep(2)
    assert (loaded(engine), oldest.done()) == (["poet:v11", "poet:v12"][:room], False)
    assert (await oldest).json()["error"]["type"] == "WeightVersionMoved"
    await until_loaded(engine, f"poet:v{11 + room}")
    await engine.allow(None)
    assert (await gateway.generate("/v1/completions", model="poet")).json()["weight_version_end"] == 11 + room


@simulated
async def test_an_adapter_that_does_not_fit_is_not_loaded_over_another(open_gateway, node, engine):
    engine.adapter_room = 1
    gateway = await open_gateway(engine, adapters={"critic": "critic", "poet": "poet"})
    await node.commit(21, stream="critic")
    await until_loaded(engine, "critic:v21")
    await node.commit(11, stream="poet")
    status = await gateway.until(lambda s: s.last_error)
    assert "at most 1 adapter(s); raise the engine's --max-" in status.last_error
    assert loaded(engine) == ["critic:v21"]


async def test_a_rank_above_the_engines_is_refused_with_both_numbers(gateway, node, engine):
    (folder := node.slots / "poet" / "v12").mkdir()
    (folder / "adapter_config.json").write_text(json.dumps({"r": 32}))
    await node.commit(12, stream="poet")
    status = await gateway.until(lambda s: s.streams[1].refusal)
    assert "version 12 of adapter poet has rank 32, and the engine's --max-lora-rank is 16" in status.streams[1].refusal
    assert (status.ready, loaded(engine)) == (True, ["poet:v11"])


@simulated
async def test_vllm_without_lora_refuses_an_adapter_with_the_flag(open_gateway, node, vllm):
    vllm.config = {"lora_config": None}
    await node.commit(11, stream="poet")
    status = await (await open_gateway(vllm, adapters={"poet": "poet"})).until(lambda s: s.last_error)
    assert status.last_error.endswith("LoRA turned off; start it with --enable-lora")


@simulated
async def test_a_gateway_whose_pattern_matches_nothing_is_not_healthy_for_a_stream(open_gateway, vllm):
    gateway = await open_gateway(vllm, stream="", adapter_patterns=("sweep-*",))
    await gateway.until(lambda s: s.ready)
    assert (await gateway.ask("/health?stream=sweep-a")).status == 503


async def test_the_engines_name_for_a_version_is_refused(gateway, engine):
    answer = await gateway.generate("/v1/completions", model=next(iter(engine.adapters)))
    assert (answer.status, "the engine's own name" in answer.json()["error"]["message"]) == (400, True)


@simulated
async def test_a_batch_keeps_the_versions_of_all_its_adapters(open_gateway, node, sglang):
    gateway = await with_adapter(open_gateway, node, sglang)
    await gateway.at(1)
    batch = await sglang.start_stalled(gateway.generate(lora_path=[None, "poet"]))
    await node.commit(12, stream="poet")
    await asyncio.sleep(5)
    assert loaded(sglang) == ["poet:v11", "poet:v12"]
    await sglang.allow(None)
    assert set((await batch).json()["output_ids"]) == {11}


@simulated
async def test_an_adapters_update_changes_no_other_streams_cache_key(open_gateway, node, vllm):
    gateway, keys = await with_adapter(open_gateway, node, vllm), []
    await gateway.at(1)
    for version in 12, 13:
        await node.commit(version, stream="poet")
        await adapter_at(gateway, version)
        for model in "model", "poet":
            await gateway.generate("/v1/completions", model=model)
            keys.append(vllm.generated[-1]["cache_salt"])
    assert [keys.index(each) for each in keys] == [0, 1, 0, 3]


@simulated
async def test_streams_that_match_a_pattern_are_served_as_they_come_and_go(open_gateway, node, engine):
    for version, stream in (1, "qwen"), (11, "sweep-a"), (31, "other"):
        await node.commit(version, stream=stream)
    gateway = await open_gateway(engine, adapter_patterns=("sweep-*",))
    await until_loaded(engine, "sweep-a:v11")
    missing = await gateway.generate("/v1/completions", model="sweep-b")
    assert (missing.status, "knows no such stream" in missing.json()["error"]["message"]) == (503, True)
    waiting = {"model": "sweep-b", "weight_version": {"min_version": 21, "wait_s": 20}}
    early = asyncio.create_task(gateway.generate("/v1/completions", **waiting))
    await asyncio.sleep(3)
    await node.commit(21, stream="sweep-b")
    assert (await early).json()["weight_version_end"] == 21

    running = await engine.start_stalled(gateway.generate("/v1/completions", model="sweep-a"))
    node.deleted.add("sweep-a")
    status = await gateway.until(lambda s: len(s.streams) == 2)
    assert ([each.stream for each in status.streams], status.ready) == (["qwen", "sweep-b"], True)
    assert (await gateway.generate("/v1/completions", model="sweep-a")).status == 503
    await engine.allow(None)
    assert (await running).json()["weight_version_end"] == 11
    await until_loaded(engine, "sweep-b:v21")


@simulated
async def test_a_matched_stream_that_fails_leaves_the_gateway_ready(open_gateway, node, vllm):
    await node.commit(1)
    gateway = await open_gateway(vllm, adapter_patterns=("*",))
    await gateway.at(1)
    vllm.faults["/v1/load_lora_adapter"] = ["refuse"] * 1000
    await node.commit(11, stream="sweep-a")
    status = await gateway.until(lambda s: s.last_error)
    assert (status.ready, [bool(each.reasons) for each in status.streams]) == (True, [False, True])
    assert (await gateway.generate("/v1/completions", model="model")).json()["weight_version_end"] == 1


async def test_requests_for_the_adapter_name_its_versions_others_the_models(gateway, node):
    await node.announce(12, stream="poet")
    asked = asyncio.create_task(
        gateway.generate("/v1/completions", model="poet", weight_version={"min_version": 12, "wait_s": PATIENCE_S})
    )
    assert (await gateway.generate("/v1/completions", model="model")).json()["weight_version_end"] == 1
    await node.commit(12, stream="poet")
    assert (await asked).json()["weight_version_start"] == 12


@simulated
async def test_an_adapter_that_an_earlier_gateway_loaded_is_replaced(open_gateway, node, engine):
    engine.adapters["poet"] = "/from/before"
    await with_adapter(open_gateway, node, engine)
    await until_loaded(engine, "poet:v11")


async def test_lora_path_names_the_adapter_on_sglangs_own_route(open_gateway, node, sglang):
    gateway = await with_adapter(open_gateway, node, sglang)
    answer = (await gateway.generate(lora_path="poet")).json()
    assert answer["meta_info"]["weight_version_end"] == 11
    assert set(answer["output_ids"]) == {11}


async def test_a_gateway_for_adapters_alone_notices_a_restart(open_gateway, node, engine):
    await node.commit(11, stream="poet")
    gateway = await open_gateway(engine, stream="", adapters={"poet": "poet"})
    await gateway.until(lambda s: s.moves)
    engine.adapters = {"poet": "/given/at/start-up"}
    await gateway.until(lambda s: len(s.moves) == 2)
    await until_loaded(engine, "poet:v11")


async def test_a_header_or_a_form_that_names_the_adapter_selects_its_stream(open_gateway, node, vllm):
    gateway = await with_adapter(open_gateway, node, vllm)
    header = {"X-Amzn-SageMaker-Adapter-Identifier": "poet"}
    assert (await gateway.ask("/invocations", {"model": "model"}, headers=header)).json()["weight_version"] == "11"
    assert (await gateway.ask("/v1/completions", {"model": "model"}, headers=header)).json()["weight_version"] == "1"
    assert (await gateway.ask("/invocations", {"model": "poet"})).json()["weight_version"] == "11"
    assert vllm.headers[-1][next(iter(header))] in vllm.adapters, "vLLM reads only the header on this route"
    form = b'--b\r\nContent-Disposition: form-data; name="model"\r\n\r\npoet\r\n--b--\r\n'
    answer = await gateway.ask("/v1/audio/transcriptions", data=form, headers={"X-Weight-Version-Exact": "1"})
    assert (answer.status, answer.json()["applied"]) == (409, 11)


async def test_vllm_is_not_given_an_adapter_whose_names_it_would_skip(open_gateway, node, vllm):
    gateway = await with_adapter(open_gateway, node, vllm)
    name = "base_model.model.model.layers.0.q_proj.lora_A.weight"
    for version, prefix in enumerate(["_orig_mod.", "module.", "base_model.model.", ""], start=12):
        (folder := node.slots / "poet" / f"v{version}").mkdir()
        save_file({prefix + name: np.ones(1)}, folder / "adapter_model.safetensors")
        await node.commit(version, stream="poet")
        if prefix:
            await gateway.until(lambda s, refused=f"version {version} cannot": refused in (s.last_error or ""))
            assert loaded(vllm) == ["poet:v11"]
    await adapter_at(gateway, 15)


@pytest.mark.extended
async def test_the_first_load_waits_for_requests_on_the_start_up_weights(open_gateway, node, sglang):
    await node.commit(11, stream="poet")
    gateway = await open_gateway(sglang, adapters={"poet": "poet"})
    await gateway.until(lambda s: s.moves)
    running = await sglang.start_stalled(gateway.generate())
    await node.commit(1)
    await gateway.until(lambda s: s.state == "pausing" or s.applied)
    await sglang.allow(None)
    answer = (await running).json()
    assert (answer["output_ids"], answer["meta_info"]["weight_version"]) == ([0] * 4, "default")


@pytest.fixture
async def two(open_gateway, node, engine):
    """Serves two adapters, and has a request running on `critic` that gets no token yet."""
    for version, stream in (1, "qwen"), (21, "critic"), (11, "poet"):
        await node.commit(version, stream=stream)
    gateway = await open_gateway(engine, adapters={"critic": "critic", "poet": "poet"})
    await gateway.until(lambda s: s.ready and s.state == "idle")
    gateway.request = await engine.start_stalled(gateway.generate("/v1/completions", model="critic"))
    return gateway


@simulated
async def test_a_version_that_fails_to_load_leaves_the_last_one_serving(two, node, engine):
    engine.faults["/v1/load_lora_adapter" if engine.kind == "vllm" else "/load_lora_adapter"] = ["refuse"] * 1000
    await node.commit(12, stream="poet")
    status = await two.until(lambda s: s.last_error)
    assert (status.ready, [each.refusal for each in status.streams]) == (True, ["", "", status.last_error])
    await engine.allow(None)
    assert (await two.generate("/v1/completions", model="poet")).json()["weight_version_end"] == 11
    assert (await two.request).json()["weight_version"] == "21"
    engine.faults.clear()
    await two.until(lambda s: s.streams[2].applied.version == 12 and not s.streams[2].refusal)


@simulated
async def test_a_doubt_about_an_older_version_ends_the_requests_that_still_use_it(two, node, engine):
    await node.commit(22, stream="critic")
    await two.until(lambda s: s.streams[1].applied.version == 22)
    node.cast_doubt(21, "critic")
    assert "version 21 is in doubt" in (await two.request).json()["error"]["message"]


@pytest.mark.extended
async def test_a_doubt_about_an_adapter_ends_its_requests_and_reloads_it_alone(open_gateway, node, vllm):
    await node.commit(1)
    await node.commit(11, stream="poet")
    gateway = await open_gateway(vllm, adapters={"poet": "poet"})
    await gateway.until(lambda status: status.ready and status.state == "idle")
    running = await vllm.start_stalled(gateway.generate("/v1/completions", model="poet"))
    node.cast_doubt(11, "poet")
    assert (await running).status == 503
    status = await gateway.until(lambda status: len(status.moves) == 3)
    assert [move.stream for move in status.moves] == ["qwen", "poet", "poet"]
