"""The verl rollout backend's versions, steps and failures, without verl. scripts/demo_rl runs it in `main_ppo`."""

import asyncio
import base64
import io
import pickle
import sys
import weakref
from types import SimpleNamespace

import numpy as np
import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer
from PIL import Image
from support.timing import MS

from patchswarm.daemon.errors import BadInputError
from patchswarm.daemon.integrations import endpoint
from patchswarm.daemon.integrations.endpoint import RolloutError
from patchswarm.daemon.integrations.verl_backend import tracking
from patchswarm.daemon.integrations.verl_backend.generator import Generator, Policy
from patchswarm.daemon.integrations.verl_backend.ledger import Ledger
from patchswarm.daemon.integrations.verl_backend.options import options_of
from patchswarm.daemon.trainer.metrics import TrainerMetrics

TOKENS = "/inference/v1/generate"
LIMITS = {"/v1/completions": "max_tokens", TOKENS: "max_tokens", "/generate": "max_new_tokens"}
STARTS = "routed_experts_prompt_start", "routed_experts_start_len"
IMAGE, VIDEO = 98, 99
SHOWN = [1, IMAGE, IMAGE, IMAGE, 2]
"""The stand-in engine makes three tokens of each image."""
ENGINES = pytest.mark.parametrize("engine", ["vllm", "sglang"])


def experts(version, start, end):
    """Each row has its position, and the version that routed it."""
    return np.array([[[position, version]] * 3 for position in range(start, end)], np.int32)


def start_of(body):
    return sum(fields.get(name, 0) for fields in (body, body.get("sampling_params", {})) for name in STARTS)


def prompt_of(body):
    return body.get("prompt") or body.get("token_ids") or body["input_ids"]


def images_of(body):
    urls = body.get("image_data") or [part["url"] for part in body.get("content_parts", ())]
    return [Image.open(io.BytesIO(base64.b64decode(url.removeprefix("data:image/png;base64,")))) for url in urls]


def likeliest(position, version):
    """Three tokens that can be sampled and one that cannot. The sampled one is the second."""
    return [(100 + version, -1.0), (position, -float(version)), (200, -20.0), (0, -np.inf)]


def answer(path, body, state):
    """Each token is its position, and its logprob is minus its version. `state.next` overrides the state once."""
    now = SimpleNamespace(**vars(state) | (state.next.pop(0) if state.next else {}))
    labels = {"weight_version_start": now.served[0], "weight_version_end": now.served[1]} if now.served else {}
    labels |= {"weight_format": now.format, "device_kind": "cpu"} if now.format else {}
    version, prompt = labels.get("weight_version_end", 0), len(prompt_of(body)) + 2 * len(images_of(body))
    ids = list(range(prompt, prompt + min(now.count, body.get("sampling_params", body).get(LIMITS[path]))))
    start = start_of(body) if now.start_row is None else now.start_row
    rows, logprobs = experts(version, start, prompt + len(ids) - 1), [-float(version)] * len(ids) * now.logprobs
    k = (body.get("top_logprobs_num") or body.get("sampling_params", {}).get("logprobs") or 0) - now.lacking
    tops = [likeliest(each, version)[:k] for each in ids]
    if path == "/generate":
        meta = {"finish_reason": {"type": now.reason}, "output_token_logprobs": [[each, 0, None] for each in logprobs]}
        meta |= {"routed_experts": base64.b64encode(rows).decode()} if now.experts else {}
        rows = [[[None if value == -np.inf else value, token, None] for token, value in top] for top in tops]
        meta |= {"output_top_logprobs": rows} if k else {}
        return {"output_ids": ids, "meta_info": meta | labels | {"prompt_tokens": prompt}}
    np.save(file := io.BytesIO(), rows)
    choice = {"token_ids": ids, "finish_reason": now.reason, "logprobs": {"token_logprobs": logprobs}}
    choice |= {"routed_experts": base64.b64encode(file.getvalue()).decode()} if now.experts else {}
    if path == TOKENS:
        choice["logprobs"] = {"content": [{"logprob": each} for each in logprobs]}
        for entry, token, top in zip(choice["logprobs"]["content"], ids, tops, strict=False):
            listed = ({token: entry["logprob"]} | dict(top)).items()
            entry["top_logprobs"] = [{"token_id": each, "logprob": max(value, -9999)} for each, value in listed]
    return {"choices": [choice], "usage": {"prompt_tokens": prompt}, **labels}


@pytest.fixture
async def job(monkeypatch):
    """A job that resumed at step 40 and published it as version 7, and an endpoint that answers with `served`."""
    monkeypatch.setattr(endpoint, "_RETRY_S", 10 * MS)
    state = SimpleNamespace(served=(7, 7), count=2, reason="length", experts=True, logprobs=True, start_row=None)
    state.next, state.bodies, state.sessions, state.partial, state.lacking = [], [], [], [], 0
    state.format, state.preferred = None, []

    async def handle(request):
        state.bodies.append(await request.json())
        state.sessions.append(request.headers.get("X-Session-Id"))
        state.preferred.append(request.headers.get("X-Patchswarm-Prefer-Format"))
        state.partial.append(request.headers["X-Patchswarm-Partial"])
        return web.json_response(answer(request.path, state.bodies[-1], state))

    async def publish(step, version):
        await state.ledger.begin(step)
        await state.ledger.record(step, version)
        await state.ledger.make_due(step)

    async def start(routing=None, context=12, vision=(), same_keys=False, **given):
        options = options_of({"endpoint": f"127.0.0.1:{server.port}", "stream": "policy", **given})
        state.ledger = Ledger(options.max_lag)
        await publish(40, 7)
        policy = Policy(4, 6, context, {"repetition_penalty": 1.0}, routing, *vision)
        generator = Generator(options, policy, state.ledger, same_keys)

        def generate(session="a", prompt=(1, 2), media=None, **sampling):
            return generator.generate(session, list(prompt), sampling, **media or {})

        return generate

    state.start, state.publish = start, publish
    state.floors = lambda: [body["weight_version"]["min_version"] for body in state.bodies]
    state.starts = lambda: [start_of(body) for body in state.bodies]
    async with RawTestServer(handle) as server:
        yield state


def steps(output):
    return tuple(output["extra_fields"][f"{end}_global_steps"] for end in ("min", "max"))


@ENGINES
async def test_a_turn_has_tokens_logprobs_experts_and_the_step_of_its_version(job, engine):
    generate = await job.start(engine=engine, routing=(3, 2))
    job.next = [{"reason": "abort", "count": 0}, {"reason": "abort", "count": 0, "served": None}]
    output = await generate(logprobs=True)
    assert (output["token_ids"], output["log_probs"], steps(output)) == ([2, 3], [-7.0, -7.0], (40, 40))
    np.testing.assert_array_equal(output["routed_experts"], experts(7, 0, 3))
    assert job.sessions == ["a"] * 3


@ENGINES
@pytest.mark.parametrize("start_row", [None, 0])  # an older engine sends all rows
async def test_a_later_turn_asks_for_new_experts_and_keeps_those_that_made_the_earlier_tokens(job, engine, start_row):
    generate = await job.start(engine=engine, routing=(3, 2))
    job.start_row = start_row
    first = await generate()
    await job.publish(41, 8)
    job.served = 8, 8
    second = await generate(prompt=[1, 2, *first["token_ids"], 50, 51])
    assert job.starts() == [0, 3]
    np.testing.assert_array_equal(second["routed_experts"], [*experts(7, 0, 3), *experts(8, 3, 7)])


@pytest.mark.parametrize(
    ("session", "prompt", "start"),
    [
        ("a", [1, 2, 2, 9], 3),  # only the last token differs, which has no row
        ("a", [1, 9, 2, 3, 4], 0),
        ("a", [1, 2, 2], 0),
        ("a", [1, 2], 0),
        ("b", [1, 2, 2, 3, 4], 0),
    ],
)
async def test_experts_are_reused_only_for_the_same_tokens_of_the_same_trajectory(job, session, prompt, start):
    generate = await job.start(routing=(3, 2))
    outputs = [await generate(), await generate(session, prompt)]
    assert job.starts() == [0, start]
    np.testing.assert_array_equal(outputs[1]["routed_experts"], experts(7, 0, len(prompt) + 1))


async def test_a_finished_trajectory_leaves_no_experts_in_memory(job):
    generate = await job.start(routing=(3, 2))
    reference = weakref.ref((await generate())["routed_experts"])
    assert reference() is None
    np.testing.assert_array_equal((await generate(prompt=[1, 2, 2, 3]))["routed_experts"], experts(7, 0, 5))


@pytest.mark.parametrize(
    ("engine", "minimum", "unchecked"), [("vllm", "min_tokens", 0), ("sglang", "min_new_tokens", 16)]
)
@pytest.mark.parametrize("has_experts", [True, False])
async def test_an_aborted_turn_continues_within_its_budget(job, engine, minimum, unchecked, has_experts):
    generate = await job.start(engine=engine, routing=(3, 2), context=100, max_lag=2)
    await job.publish(41, 8)
    await job.publish(42, 9)
    job.served, job.count = (9, 9), 100
    job.next = [
        {"reason": "abort", "count": 10 + unchecked, "served": (7, 7)},
        {"reason": "abort", "count": 5 + unchecked, "served": (8, 8), "experts": has_experts},
        {"reason": "abort", "count": 20, "served": (8, 8), "logprobs": False},
    ]
    output = await generate(logprobs=True, max_tokens=40, **{minimum: 12})
    assert output["token_ids"] == list(range(2, 42))
    assert output["log_probs"] == [-7.0] * 10 + [-8.0] * 5 + [-9.0] * 25
    assert (steps(output), job.floors(), job.partial) == ((40, 42), [7, 7, 8, 8], ["true"] * 4)
    assert [body.get("sampling_params", body)[minimum] for body in job.bodies] == [12, 2, 0, 0]
    last = 16 if has_experts else 11
    assert job.starts() == [0, 11, last, last]
    rows = [*experts(7, 0, 11), *experts(8, 11, last), *experts(9, last, 41)]
    np.testing.assert_array_equal(output["routed_experts"], rows)


@pytest.mark.parametrize(("engine", "unchecked"), [("vllm", 0), ("sglang", 16)])
@pytest.mark.parametrize("k", [1, 3, 4])
async def test_each_token_of_an_interrupted_turn_has_the_top_logprobs_of_its_own_version(job, engine, unchecked, k):
    generate = await job.start(engine=engine, context=100, max_lag=1)
    await job.publish(41, 8)
    job.served, job.count = (8, 8), 100
    job.next = [{"reason": "abort", "count": 3 + unchecked, "served": (7, 7)}]
    job.next += [{"reason": "abort", "count": 20, "lacking": 1}] * (k > 1)  # such a part is generated again
    fields = (await generate(logprobs=True, topk_log_probs=k, max_tokens=30))["extra_fields"]
    expected = np.array([likeliest(position, 7 if position < 5 else 8)[:k] for position in range(2, 32)])
    np.testing.assert_array_equal(fields["response_topk_ids"], expected[..., 0].astype(np.int32), strict=True)
    np.testing.assert_array_equal(fields["response_topk_log_probs"], expected[..., 1].astype(np.float32), strict=True)
    np.testing.assert_array_equal(fields["response_support_complete"], [k == 4] * 30, strict=True)
    assert "topk_log_probs" not in str(job.bodies)


@ENGINES
async def test_a_host_that_returns_too_few_top_logprobs_is_an_error(job, engine):
    generate = await job.start(engine=engine)
    job.lacking = 1
    with pytest.raises(RolloutError, match="did not return the top 4 logprobs of each token"):
        await generate(logprobs=True, topk_log_probs=4)


@pytest.mark.parametrize(
    ("engine", "sampling"),
    [("vllm", {"temperature": 0}), ("vllm", {"logprob_token_ids": [1]})]
    + [("sglang", each) for each in ({"top_p": 0.9}, {"top_k": 3}, {"min_p": 0.1})],
)
async def test_top_logprobs_that_would_not_be_the_samplers_are_refused(job, engine, sampling):
    generate = await job.start(engine=engine)
    with pytest.raises(BadInputError, match=r"rollout\.topk_log_probs"):
        await generate(logprobs=True, topk_log_probs=4, **sampling)
    assert job.bodies == []


@pytest.mark.parametrize("top", [0, 2], ids=["completions", "tokens"])
async def test_both_of_vllms_routes_take_settings_that_change_nothing_and_refuse_unknown_ones(job, top):
    generate = await job.start()
    harmless = {"use_beam_search": False, "best_of": 1, "add_special_tokens": False, "session_id": "a", "priority": 0}
    await generate(logprobs=True, topk_log_probs=top, extra_args={"a": 1}, cache_salt="salt", **harmless)
    assert job.bodies[0]["cache_salt"] == "salt"
    for name, value in [
        ("typical_p", 0.5),
        ("best_of", 2),
        *[("response_format", {"type": "json_object"})] * (top > 0),
    ]:
        with pytest.raises(BadInputError, match=f"would ignore the sampling setting {name};"):
            await generate(logprobs=True, topk_log_probs=top, **{name: value})
    assert len(job.bodies) == 1


VISION = IMAGE, (IMAGE, VIDEO)
RED, BLUE = (Image.new("RGB", (2, 2), color) for color in ("red", "blue"))


@ENGINES
async def test_every_part_of_a_preempted_turn_has_all_images(job, engine):
    generate = await job.start(engine=engine, context=100, vision=VISION)
    job.count, job.next = 100, [{"reason": "abort", "count": 20}]
    output = await generate(prompt=SHOWN * 2, media={"image_data": [RED, BLUE]}, logprobs=True, max_tokens=30)
    assert (output["token_ids"], output["log_probs"]) == (list(range(10, 40)), [-7.0] * 30)
    assert [prompt_of(body)[:7] for body in job.bodies] == [[1, IMAGE, 2] * 2, [1, IMAGE, 2] * 2 + [10]]
    for body in job.bodies:
        assert [each.tobytes() for each in images_of(body)] == [RED.tobytes(), BLUE.tobytes()]


async def test_an_image_arrives_as_the_actor_sees_it_with_its_processor_settings(job):
    generate, image = await job.start(vision=VISION), Image.new("RGBA", (2, 2), (1, 2, 3, 0))
    image.info["transparency"] = (1, 2, 3)
    await generate(prompt=SHOWN, media={"image_data": image, "mm_processor_kwargs": {"max_pixels": 4}})
    (sent,) = images_of(job.bodies[0])
    assert (sent.getpixel((0, 0)), sent.info) == ((1, 2, 3), {})
    assert job.bodies[0]["mm_processor_kwargs"] == {"max_pixels": 4}


async def test_placeholders_are_banned_from_the_first_image_on(job):
    generate = await job.start(vision=VISION)
    await generate(media={"image_data": [], "video_data": None})
    await generate(prompt=SHOWN, media={"image_data": [RED]}, logit_bias={5: 1, IMAGE: 1})
    await generate()
    banned = {str(IMAGE): -100, str(VIDEO): -100}
    biases = [body.get("sampling_params", body).get("logit_bias") for body in job.bodies]
    assert biases == [None, {"5": 1, **banned}, banned]


@pytest.mark.parametrize(("first_image", "start"), [(RED, 6), (BLUE, 0)])
async def test_experts_are_reused_only_for_the_same_images(job, first_image, start):
    generate = await job.start(routing=(3, 2), context=100, vision=VISION)
    first = await generate(prompt=SHOWN, media={"image_data": [RED]})
    await generate(prompt=SHOWN + first["token_ids"] + SHOWN, media={"image_data": [first_image, BLUE]})
    assert job.starts() == [0, start]


@ENGINES
async def test_an_engine_that_sizes_an_image_differently_fails_the_turn(job, engine):
    generate = await job.start(engine=engine, vision=VISION)
    with pytest.raises(RolloutError, match="made 5 tokens of a prompt with images, and the trainer made 4"):
        await generate(prompt=[1, IMAGE, IMAGE, 2], media={"image_data": [RED]})


@pytest.mark.parametrize(
    ("settings", "media", "text"),
    [
        ({}, {"video_data": np.zeros((2, 2))}, "no video or audio: got video_data"),
        ({}, {"audio_data": [np.zeros(2)]}, "no video or audio: got audio_data"),
        ({}, {"image_data": ["red.png"]}, "an image is a str"),
        ({}, {"image_data": [RED, BLUE]}, "1 image placeholders, but 2 images"),
        ({"vision": ()}, {"image_data": [RED]}, "no image processor"),
        ({"engine": "sglang"}, {"image_data": [RED], "mm_processor_kwargs": {"max_pixels": 4}}, "would ignore"),
    ],
)
async def test_media_that_cannot_be_carried_are_refused(job, settings, media, text):
    generate = await job.start(**{"vision": VISION} | settings)
    with pytest.raises(BadInputError, match=text):
        await generate(prompt=SHOWN, media=media)
    assert not job.bodies


async def test_an_abort_at_the_token_limit_still_ends_in_a_finished_answer(job):
    generate = await job.start()
    job.next = [{"reason": "abort", "count": 6}]
    assert (await generate())["token_ids"] == list(range(2, 8))
    assert [body["max_tokens"] for body in job.bodies] == [6, 1]
    assert job.bodies[0]["seed"] != job.bodies[1]["seed"]


@pytest.mark.parametrize("sampling", [{"stop": ["</a>"]}, {"presence_penalty": 1}, {"seed": 0}, {"bad_words": "a+"}])
async def test_a_turn_whose_sampling_depends_on_its_output_starts_again(job, sampling):
    generate = await job.start()
    job.next = [{"reason": "abort", "count": 3}]
    assert (await generate(**sampling))["token_ids"] == [2, 3]
    assert job.bodies[0] == job.bodies[1]
    assert job.partial == ["false"] * 2


async def test_requests_require_the_latest_step_and_report_an_update_during_generation(job):
    generate = await job.start()
    await job.publish(41, 9)
    await job.publish(42, 10)
    job.served = 10, 10
    assert steps(await generate()) == (42, 42)
    await job.ledger.begin(43)
    job.served = 10, 11
    turn = asyncio.create_task(generate())  # the host serves step 43 before the trainer knows its version
    assert not (await asyncio.wait([turn], timeout=0.1))[0]
    await job.ledger.record(43, 11)
    assert steps(await turn) == (42, 43)
    assert job.floors() == [10, 10]


async def test_a_version_that_only_seemed_lost_belongs_to_the_step_that_repeated_it(job):
    generate = await job.start()
    await job.ledger.begin(41)
    await job.ledger.record(41, 9, range(8, 9))
    job.served = 7, 8
    assert steps(await generate()) == (40, 41)


async def test_requests_wait_for_the_version_of_a_background_publish(job):
    generate = await job.start()
    await job.ledger.begin(41)
    await job.ledger.make_due(41)
    turn = asyncio.create_task(generate())
    assert not (await asyncio.wait([turn], timeout=0.1))[0]
    job.served = 8, 8
    await job.ledger.record(41, 8)
    assert steps(await turn) == (41, 41)
    assert job.floors() == [8]


async def test_lag_reaches_neither_into_an_earlier_job_nor_behind_an_earlier_turn(job):
    generate = await job.start(max_lag=2)
    await job.publish(41, 8)
    job.served = 8, 8
    for session in "aab":
        await generate(session)
    await job.publish(42, 9)
    await job.publish(43, 10)
    await generate("c")
    assert job.floors() == [7, 8, 7, 8]


async def test_a_step_is_published_once():
    ledger = Ledger(0)
    assert [await ledger.begin(step) for step in (3, 3, 4)] == [0, None, 1]


@pytest.mark.parametrize(
    ("state", "text"),
    [
        ({"served": (6, 6)}, "versions 6 to 6"),
        ({"served": (7, 8)}, "version 8 of 'policy', which this job did not publish"),
        ({"experts": False}, "no routed experts"),
        ({"start_row": 1}, "routed experts for 2 tokens instead of 3"),
        ({"logprobs": False}, "a logprob for each token"),
        ({"served": None}, "no version labels"),
        ({"reason": "abort", "count": 0}, "aborted a request 10 times"),
    ],
)
async def test_an_answer_that_would_mislead_the_trainer_is_an_error(job, state, text):
    generate = await job.start(routing=(3, 2))
    vars(job).update(state)
    with pytest.raises(RolloutError, match=text):
        await generate(logprobs=True)


@pytest.mark.parametrize(
    ("prompt", "sampling", "limit"),
    [(2, {}, 6), (7, {}, 3), (11, {}, 1), (2, {"max_new_tokens": 3}, 3), (2, {"max_tokens": 50}, 10)],
)
async def test_the_token_limit_follows_verls_budget_and_the_context(job, prompt, sampling, limit):
    generate = await job.start()
    await generate(prompt=[1] * prompt, **sampling)
    assert job.bodies[0]["max_tokens"] == limit
    assert "max_new_tokens" not in job.bodies[0]


async def test_samples_get_different_seeds_unless_one_is_given(job):
    generate = await job.start()
    for sampling in ({}, {}, {"seed": 5}):
        await generate(**sampling)
    first, second, third = (body["seed"] for body in job.bodies)
    assert first != second
    assert third == 5


@pytest.mark.parametrize(
    ("arguments", "text"), [({"prompt": [1] * 12}, "fills the context"), ({"prompt_logprobs": 0}, "no prompt logprobs")]
)
async def test_a_request_that_cannot_be_served_is_refused(job, arguments, text):
    generate = await job.start()
    with pytest.raises(BadInputError, match=text):
        await generate(**arguments)


@pytest.mark.parametrize(
    ("given", "text"),
    [
        ({"stream": "s"}, "missing required field `endpoint`"),
        ({"endpoint": "e", "stream": "s", "max_lags": 1}, "unknown field `max_lags`"),
        ({"endpoint": "e", "stream": "s", "max_lag": -1}, ">= 0.*max_lag"),
        ({"endpoint": "e"}, "PATCHSWARM_STREAM"),
    ],
)
def test_a_wrong_setting_is_named(given, text, monkeypatch):
    monkeypatch.delenv("PATCHSWARM_STREAM", raising=False)
    with pytest.raises(BadInputError, match=text):
        options_of(given)


@ENGINES
async def test_a_turn_continues_in_its_format_and_the_first_turns_fields_name_all_later_ones(job, engine):
    generate = await job.start(engine=engine, context=99)
    assert "fleet_turns" not in (await generate("plain"))["extra_fields"]
    job.format, job.next = "fp8", [{"reason": "abort", "count": 20}]
    first = (await generate(max_tokens=30))["extra_fields"]
    job.next = [{"reason": "abort", "count": 20}, {"format": "bf16"}]
    second = (await generate(max_tokens=30))["extra_fields"]
    assert job.preferred == [None, None, "fp8", None, "fp8"]
    assert (first["weight_format"], second["weight_format"], second["device_kind"]) == ("fp8", "bf16+fp8", "cpu")
    assert [each["weight_format"] for each in first["fleet_turns"]] == ["fp8", "bf16+fp8"]
    assert type(pickle.loads(pickle.dumps(first["fleet_turns"]))) is list
    del first, second  # the trajectory has ended, and another reuses its ID
    assert (await generate())["extra_fields"]["weight_format"] == "fp8"


async def test_a_job_with_formats_has_the_same_fields_from_a_host_that_names_none(job):
    generate = await job.start(formats="bf16,fp8=128")
    old = (await generate("old"))["extra_fields"]
    job.format = "fp8"
    assert (old.keys(), old["weight_format"]) == ((await generate())["extra_fields"].keys(), None)


@pytest.mark.parametrize("correction", [{}, {"rollout_is": "token"}, {"bypass_mode": True}], ids=str)
def test_a_batch_counts_without_its_padding(monkeypatch, caplog, correction):
    turns = {"a": ["fp8"], "b": ["bf16", "fp8"], "padding": ["fp8"]}

    def fetch(keys, select_fields, **_):
        fields = [{"fleet_turns": [{"weight_format": name} for name in turns[key]]} for key in keys]
        rows = {
            "rollout_log_probs": [[-1, 0]] * 2,
            "old_log_probs": [[-2, -9], [-4, -9]],
            "response_mask": [[1, 0]] * 2,
        }
        return {name: (rows | {"extra_fields": np.array(fields)})[name] for name in select_fields}

    monkeypatch.setitem(sys.modules, "transfer_queue", SimpleNamespace(kv_batch_get=fetch))
    monkeypatch.setattr(tracking, "unlogged", lambda metrics=TrainerMetrics(): metrics)  # noqa: B008
    roles = SimpleNamespace(rollout=SimpleNamespace(calculate_log_probs=True))
    config = SimpleNamespace(algorithm={"rollout_correction": correction}, actor_rollout_ref=roles)
    batch = SimpleNamespace(keys=list(turns), tags=[{}, {}, {"is_padding": True}], partition_id="train")
    for _ in range(2):
        assert tracking._recording(lambda _, batch: batch)(SimpleNamespace(config=config), batch) is batch
    logged = tracking.unlogged().collect()
    assert logged["patchswarm/format/fp8/share"] == 0.5
    assert logged.get("patchswarm/format/_mixed/logprob_diff") == (None if "bypass_mode" in correction else 3)
    assert caplog.text.count("rollout_correction.rollout_is") == (not correction)


async def test_an_older_trainer_that_names_no_formats_has_the_same_fields_from_every_host(job):
    generate = await job.start(same_keys=True)
    plain = (await generate("plain"))["extra_fields"]
    job.format = "fp8"
    assert (await generate())["extra_fields"].keys() == plain.keys()
