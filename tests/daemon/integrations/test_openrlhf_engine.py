"""What OpenRLHF's executors get from the fleet. test_openrlhf_fleet.py runs its real trainer."""

import asyncio
import sys
from types import SimpleNamespace

import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer
from cpu_frameworks import cpu_openrlhf
from support.timing import until

from patchswarm.daemon.errors import BadInputError
from patchswarm.daemon.integrations import openrlhf
from patchswarm.daemon.integrations.completion import Completer
from patchswarm.daemon.integrations.endpoint import Endpoint, RolloutError
from patchswarm.daemon.integrations.engines import VllmResponse
from patchswarm.daemon.integrations.openrlhf_engine import FleetEngine

TOKENIZER = SimpleNamespace(decode=lambda ids, **_: bytes(ids).decode())


class Sampling(cpu_openrlhf.SamplingParams):
    n: int = 1


class TwoTurns:
    async def execute(self, llm_engine, prompt, sampling_params, images=None, **_):
        return [(await llm_engine.generate(prompt, sampling_params, images)).outputs[0] for _ in range(2)]


@pytest.fixture
async def job():
    """A job that has published version 7, and an endpoint that first gives the `answers`."""
    state = SimpleNamespace(answers=[], start=7, end=7, bodies=[], sessions=[], formats=[])

    async def handle(request):
        state.bodies.append(await request.json())
        state.sessions.append(request.headers.get("X-Session-Id"))
        ids, reason = state.answers.pop(0) if state.answers else ([97], "length")
        choice = {
            "token_ids": ids,
            "text": "?",
            "finish_reason": reason,
            "logprobs": {"token_logprobs": [-1] * len(ids)},
        }
        if request.path == "/inference/v1/generate":
            top = [{"token_id": token, "logprob": -token / 2} for token in (1, 2)]
            rows = [{"logprob": -1, "top_logprobs": [{"token_id": each, "logprob": -1}, *top]} for each in ids]
            choice |= {"text": None, "logprobs": {"content": rows}}
        labels = {"weight_version_start": state.start, "weight_version_end": state.end}
        labels |= {"weight_format": state.formats.pop(0)} if state.formats else {}
        return web.json_response({"choices": [choice], **labels})

    def run(samples=1, prompt=(1, 2), images=None, **sampling):
        episode = {
            "prompt": prompt,
            "images": images,
            "hf_tokenizer": TOKENIZER,
            "sampling_params": Sampling(**sampling),
        }
        return asyncio.create_task(state.engine.generate_responses(num_samples=samples, **episode))

    async with RawTestServer(handle) as server:
        completer = Completer(Endpoint.of(f"127.0.0.1:{server.port}", "", None, 60), VllmResponse)
        state.engine, state.run = FleetEngine(completer, 10, TwoTurns, 2), run
        await state.engine.require(7)
        yield state


async def test_each_episode_is_a_session_with_its_sampling_and_the_latest_version(job):
    await job.run(samples=2, temperature=0.5, stop=["x"], max_tokens=None)
    assert sorted(map(job.sessions.count, job.sessions)) == [2] * 4
    assert len({body["seed"] for body in job.bodies}) == 4
    sent = {"temperature": 0.5, "top_p": 1, "stop": ["x"], "max_tokens": 8, "weight_version": {"min_version": 7}}
    assert sent.items() <= job.bodies[0].items()


async def test_the_status_of_a_step_has_the_lag_of_each_episodes_oldest_turn(job, monkeypatch):
    async def execute(llm_engine, **_):
        await llm_engine.generate([1], Sampling())
        await llm_engine.require(8)
        job.start = job.end = 8
        await llm_engine.generate([1], Sampling())
        return {"extra_logs": {"own": 1}}

    job.engine.executor.execute = execute
    items = [SimpleNamespace(info=each["extra_logs"]) for each in [*await job.run(), *await job.run()]]

    class Trainer:
        replay_buffer = SimpleNamespace(items=items)
        strategy = SimpleNamespace(args=SimpleNamespace(ds=SimpleNamespace(ring_attn_size=1, tensor_parallel_size=1)))

        def ppo_train(self):
            return items[0].info

    monkeypatch.setitem(sys.modules, openrlhf._ACTOR, SimpleNamespace(ActorPPOTrainer=Trainer))
    openrlhf._StepLog.installed().version = 9
    lag = {"patchswarm/samples": 2, "patchswarm/sample_lag_mean": 1.5, "patchswarm/sample_lag_max": 2}
    assert Trainer().ppo_train() == {"own": 1} | lag


@pytest.mark.parametrize("level", ["off", "token"])
async def test_the_status_of_a_step_has_the_formats_of_its_episodes(job, caplog, level):
    async def execute(llm_engine, **_):
        return {"formats": [(await llm_engine.generate([1], Sampling())).weight_format for _ in range(2)]}

    job.engine.executor.execute, job.engine._formats = execute, ("fp8", "bf16")
    job.formats = ["bf16", "bf16", "bf16", "fp8"]
    episodes = [*await job.run(), *await job.run()]
    assert episodes[1]["formats"] == ["bf16", "fp8"]
    rows = {
        "rollout_log_probs": None if level == "off" else [0, 0],
        "action_log_probs": [-1, -9],
        "action_mask": [1, 0],
    }
    args = SimpleNamespace(ds=SimpleNamespace(ring_attn_size=1, tensor_parallel_size=1))
    args.algo = SimpleNamespace(advantage=SimpleNamespace(is_correction_level=level))
    log = openrlhf._StepLog()
    log.version, log.formats = 7, job.engine._formats
    for _ in range(2):
        buffer = SimpleNamespace(items=[SimpleNamespace(info=dict(each["extra_logs"]), **rows) for each in episodes])
        status = log._collect(SimpleNamespace(replay_buffer=buffer, strategy=SimpleNamespace(args=args)))
    assert (status["patchswarm/format/bf16/share"], status["patchswarm/format/_mixed/share"]) == (0.5, 0.5)
    assert status.get("patchswarm/format/bf16/logprob_diff") == (None if level == "off" else 1)
    assert (buffer.items[0].info, caplog.text.count("is_correction_level")) == ({}, level == "off")


async def test_a_turn_that_was_preempted_inside_a_character_has_its_whole_text(job):
    job.answers = [([97, 0xC3], "abort"), ([0xA9, 0], "stop")]
    ((continued, whole),) = await job.run(logprobs=1, min_tokens=1, skip_special_tokens=False)
    assert (continued.text, continued.finish_reason, whole.text) == ("aé", "stop", "?")
    assert [each[token].logprob for each, token in zip(continued.logprobs, [97, 0xC3, 0xA9, 0], strict=True)] == [
        -1
    ] * 4


@pytest.mark.parametrize(("is_included", "text"), [(False, "a"), (True, "abc")])
async def test_an_executor_that_asks_for_top_logprobs_gets_them_with_the_text_up_to_its_stop(job, is_included, text):
    job.answers = [([97, 98, 99], "stop")]
    ((turn, _),) = await job.run(logprobs=2, stop=["bc"], include_stop_str_in_output=is_included)
    rows = [{token: each.logprob for token, each in row.items()} for row in turn.logprobs]
    assert (turn.text, rows) == (text, [{token: -1, 1: -0.5, 2: -1} for token in (97, 98, 99)])


@pytest.mark.parametrize(("limit", "wanted"), [(0, 2), (0, -1), (2, 3), (2, -1)])
async def test_beyond_the_jobs_max_logprobs_an_executor_gets_the_sampled_tokens_and_one_warning(
    job, caplog, limit, wanted
):
    job.engine._max_logprobs = limit
    ((turn, _),) = await job.run(logprobs=wanted)
    assert turn.logprobs == [{97: SimpleNamespace(logprob=-1)}]
    assert [body["logprobs"] for body in job.bodies] == [0, 0]
    assert caplog.text.count("set max_logprobs") == 1


async def test_a_version_that_is_served_before_its_publish_returns_is_accepted_and_no_other(job):
    await job.engine.pause_generation()
    job.end = 8
    running = asyncio.create_task(job.engine.generate([1], Sampling()))
    await until(lambda: job.bodies)
    assert not (await asyncio.wait([running], timeout=0.1))[0]
    await job.engine.require(8)
    await job.engine.resume_generation()
    assert (await running).outputs[0].token_ids == [97]
    job.start = job.end = 9
    with pytest.raises(RolloutError, match="version 9, which this job did not publish"):
        await job.run()


@pytest.mark.parametrize(
    ("arguments", "text"),
    [({"n": 2}, "sample with n"), ({"images": [1]}, "text only"), ({"prompt": [1] * 10}, "fills")],
)
async def test_what_the_fleet_cannot_do_is_refused(job, arguments, text):
    with pytest.raises(BadInputError, match=text):
        await job.run(**arguments)
    assert await job.engine.get_num_unfinished_requests() == 0
