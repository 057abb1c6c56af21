"""Which cached prefixes a request may use, and when the cache is flushed."""

from asyncio import sleep

from gateway_simulator.faults import Fault
from gateway_simulator.scenario import MODEL
from support.drills import (
    ADAPTERS,
    BOTH,
    ENGINES,
    FLUSH,
    drill,
)

IMAGE = {"image_data": "x"}


def prefix(request, stream=MODEL):
    return request.generation.prefixes[-1][stream][0].number


@drill(engine=ENGINES, prefix_cache_age=2, has_delta=BOTH)
async def test_a_session_keeps_its_prefix_up_to_its_age(run, has_delta):
    kinds = ({"session": "s"}, {"headers": {"X-SMG-Routing-Key": "k"}}, {"body": {"cache_salt": "x"}})
    for version, cache in ((2, 2), (3, 2), (4, 2), (5, 5), (6, 5)):
        for kind in kinds[: 2 + (run.world.scenario.engine == "vllm")]:
            request = await run.send(min_version=version, **kind)
            assert (await run.result(request), prefix(request)) == ((version, version, cache), cache)
        for kind in ({}, {"session": f"new {version}"}, {"body": {"cache_salt": None}}):
            assert await run.ask(**kind) == (version,) * 3
        await run.step(has_delta=has_delta)
    assert await run.ask(session="s", min_cache_version=5) == (7, 7, 5)
    assert await run.ask(session="s", body={"extra_key": "other"}) == (7, 7, 7)
    assert await run.ask(session="s", min_cache_version=6) == await run.ask(session="s") == (7, 7, 7)
    for _ in range(3):
        await run.step(has_delta=has_delta)
    assert await run.ask(session="s", min_cache_version=1) == (10, 10, 10)


@drill(
    prefix_cache_age=4,
    cause=["epoch", "rollback", "flush", "media", "failed delta", "doubt", "late doubt", "GPU", "loss"],
)
async def test_a_session_starts_again(run, cause):
    await run.ask(session="s")
    await run.step()
    traits = {"epoch": {"epoch": 1}, "rollback": {"label": "rollback to 1"}}.get(cause, {})
    if cause == "flush":
        await run.ask(keyed=False)
    elif cause == "media":
        run.engine.ranks[1].traits["text_only"] = False
        await run.send(3, body=IMAGE)
    elif cause == "failed delta":
        run.at("Commit", Fault.FAILED)
    elif cause == "doubt":
        await run.daemon.damage(MODEL, 0)
        await sleep(1.5)
    elif cause == "late doubt":
        await run.send(5, exact_version=3)
        run.at("Stage", lambda: run.spawn(run.daemon.damage(MODEL, 0)))
        run.world.loop.call_later(1.3, lambda: run.spawn(run.ask(session="s")))
    elif cause == "GPU":
        run.host.api.instead["/server_info"] = (
            200,
            {"vllm_config": {"cache_config": {"enable_extensible_kv_cache": True}}},
        )
        await run.restart_gateway()
        await run.ask(session="s", min_version=3)
        traits = {"has_delta": False}
    elif cause == "loss":
        run.excuse()
        run.engine.ranks[1].forget()
        await sleep(2)
    await run.step(within_s=2, **traits)
    await sleep(1.2)
    assert await run.ask(session="s") == (4, 4, 4)


@drill(prefix_cache_age=4, fails=BOTH)
async def test_media_embeddings_never_outlive_an_update(run, fails):
    run.engine.ranks[1].traits["text_only"] = False
    await run.ask(session="s", body=IMAGE)
    run.at("/reset_encoder_cache", Fault.REFUSED if fails else list)
    await run.step()
    assert prefix(await run.send(session="s")) == (3 if fails else 2)


@drill(engine=ENGINES, streams=ADAPTERS, prefix_cache_age=[0, 4])
async def test_an_adapters_prefix_outlives_neither_its_version_nor_its_base(run):
    await run.ask(session="s")
    await run.step("a")
    assert await run.ask(1, "a", session="s") == (3, 3, 3)
    await run.step("a")
    assert await run.ask(1, "a", session="s") == (4, 4, 4)
    await run.step()
    request = await run.send(1, "a", session="s")
    assert (await run.result(request), prefix(request)) == ((4, 4, 4), 3)


@drill(kind=["text", "multimodal", "repacked", "reload"])
async def test_a_running_request_is_prefilled_again_unless_the_update_is_a_plain_delta(run, kind):
    run.engine.ranks[1].traits = {"multimodal": {"text_only": False}, "repacked": {"repacked": 1}}.get(kind, {})
    request = await run.send(3, streamed=True)
    await run.step(has_delta=kind != "reload")
    assert (await run.result(request), prefix(request)) == ((2, 3, 2), 2 if kind == "text" else 3)
    assert request.answer["weight_version"] == "2"
    assert run.world.reached["delta that reloads tensors"] == 2 * (kind == "repacked")


@drill(engine=ENGINES)
async def test_a_clients_own_key_separates_caches_and_a_foreign_prefix_has_no_version(run):
    field, keys = "cache_salt" if run.world.scenario.engine == "vllm" else "extra_key", set()
    for _ in range(2):
        for salt in ("x", "y", "z" * 200, "z" * 201):
            keys.add((await run.send(body={field: salt})).generation.cache_key)
        await run.step()
    assert (len(keys), max(map(len, keys)) <= 128) == (8, True)
    _, answer = await run.call("/v1/completions", {"bootstrap_room": 1})
    assert answer.get("meta_info", answer)["weight_version_cache"] == 0


@drill(
    engine="sglang",
    streams=ADAPTERS,
    cause=["score", "adapter's score", "media", "unknown route", "mixed batch"],
    stream=[MODEL, "a"],
)
async def test_a_request_without_a_key_costs_one_drain_and_flush(run, cause, stream):
    run.excuse()
    run.host.api.instead["/new"] = 200, {}
    if cause == "unknown route":
        await run.call("/new", {})
    elif cause == "mixed batch":
        await run.call("/generate", {"lora_path": ["", "a"]})
    else:
        await run.ask(
            1, "a" if "adapter" in cause else MODEL, **{"body": IMAGE} if cause == "media" else {"keyed": False}
        )
    flushes = stream == MODEL and cause != "mixed batch"
    for drains in (flushes, False):
        other = await run.send(3, "b")
        await run.step(stream, 2)
        assert (bool(other.ended_s), run.calls["/flush_cache"]) == (drains, flushes)


@drill(engine=ENGINES, when=["in the drain", "in the last poll", "before a failed flush", "before a restart"])
async def test_no_unkeyed_prefix_slips_through_an_update(run, when):
    if when.startswith("in"):
        pinned = await run.send(3, exact_version=2)
        run.publish()
        await (sleep(0.3) if when == "in the drain" else run.result(pinned))
        await run.send(4, keyed=False)
    else:
        await run.ask(keyed=False)
        run.at(FLUSH, Fault.REFUSED)
        if when == "before a restart":
            await run.restart_gateway()
            await sleep(0.5)
        run.publish()
    await run.until(lambda: run.served() == 3, 4)
    assert await run.ask(keyed=False) == (3, 3, 3)


@drill(engine="sglang")
async def test_a_session_stays_on_its_data_parallel_rank(run):
    run.host.api.instead["/server_info"] = 200, {"internal_states": [{}, {}]}
    await run.restart_gateway()
    await sleep(0.5)
    requests = [await run.send(session=name) for name in "abbaa"]
    assert [each.generation.call.request_headers["X-Data-Parallel-Rank"] for each in requests] == list("01100")
