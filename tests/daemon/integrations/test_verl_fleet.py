"""The verl rollout backend's versions, steps and failures, without verl. scripts/demo_rl runs it in `main_ppo`."""

import asyncio
import base64
import io
from types import SimpleNamespace

import numpy as np
import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer

from patchswarm.daemon.errors import BadInputError
from patchswarm.daemon.integrations.endpoint import RolloutError
from patchswarm.daemon.integrations.verl_backend.generator import Generator, Policy
from patchswarm.daemon.integrations.verl_backend.ledger import Ledger
from patchswarm.daemon.integrations.verl_backend.options import options_of

EXPERTS = np.arange(18, dtype=np.int32).reshape(3, 3, 2)


def answer(path, state):
    labels = {"weight_version_start": state.served[0], "weight_version_end": state.served[1]}
    reason = state.reasons.pop() if state.reasons else "length"
    if path == "/generate":
        meta = {"finish_reason": {"type": reason}, "output_token_logprobs": [[-1.0, 7, None], [-2.0, 8, None]]}
        meta |= {"routed_experts": base64.b64encode(EXPERTS).decode()} if state.experts else {}
        return {"output_ids": [7, 8], "meta_info": meta | labels}
    np.save(file := io.BytesIO(), EXPERTS)
    choice = {"token_ids": [7, 8], "finish_reason": reason, "logprobs": {"token_logprobs": [-1.0, -2.0]}}
    choice |= {"routed_experts": base64.b64encode(file.getvalue()).decode()} if state.experts else {}
    return {"choices": [choice], **labels}


@pytest.fixture
async def job():
    """A job that resumed at step 40 and published it as version 7, and an endpoint that answers with `served`."""
    state = SimpleNamespace(served=(7, 7), experts=True, reasons=[], bodies=[], sessions=[])

    async def handle(request):
        state.bodies.append(await request.json())
        state.sessions.append(request.headers.get("X-Session-Id"))
        return web.json_response(answer(request.path, state))

    async def publish(step, version):
        await state.ledger.begin(step)
        await state.ledger.record(step, version)
        await state.ledger.make_due(step)

    async def start(routing=None, **given):
        options = options_of({"endpoint": f"127.0.0.1:{server.port}", "stream": "policy", **given})
        state.ledger = Ledger(options.max_lag)
        await publish(40, 7)
        generator = Generator(options, Policy(4, 6, 12, {"repetition_penalty": 1.0}, routing), state.ledger)
        return lambda session="a", prompt=(1, 2), **sampling: generator.generate(session, list(prompt), sampling)

    state.start, state.publish = start, publish
    state.floors = lambda: [body["weight_version"]["min_version"] for body in state.bodies]
    async with RawTestServer(handle) as server:
        yield state


def steps(output):
    return tuple(output["extra_fields"][f"{end}_global_steps"] for end in ("min", "max"))


@pytest.mark.parametrize("engine", ["vllm", "sglang"])
async def test_a_turn_has_tokens_logprobs_experts_and_the_step_of_its_version(job, engine):
    generate = await job.start(engine=engine, routing=(3, 2))
    job.reasons = ["abort"]
    output = await generate(logprobs=True)
    assert (output["token_ids"], output["log_probs"], steps(output)) == ([7, 8], [-1.0, -2.0], (40, 40))
    np.testing.assert_array_equal(output["routed_experts"], EXPERTS)
    assert job.sessions == ["a", "a"]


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
        ({"reasons": ["abort"] * 10}, "aborted a request 10 times"),
    ],
)
async def test_an_answer_that_would_mislead_the_trainer_is_an_error(job, state, text):
    generate = await job.start(routing=(3, 2))
    vars(job).update(state)
    with pytest.raises(RolloutError, match=text):
        await generate()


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
