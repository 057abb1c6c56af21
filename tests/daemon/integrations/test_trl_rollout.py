"""FleetRollout's handling of versions and failures. FleetGRPOTrainer shares it."""

import asyncio
from types import SimpleNamespace

import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer
from support.timing import MS

from patchswarm.daemon.errors import BadInputError
from patchswarm.daemon.integrations import endpoint
from patchswarm.daemon.integrations.trl import FleetRollout, RolloutError

SAMPLING = {"temperature": 0.7, "top_p": 1.0, "top_k": 0, "min_p": None, "repetition_penalty": 1.0}
NO_LOGPROBS = {"choices": [{"token_ids": [1]}], "weight_version_start": 5, "weight_version_end": 5}
TRAINER = SimpleNamespace(
    processing_class=lambda text: {"input_ids": list(text.encode())},
    args=SimpleNamespace(use_vllm=False, max_completion_length=4, generation_kwargs=None, **SAMPLING),
)


def refusal(status, **headers):
    return web.Response(status=status, text="the reason", headers=headers)


@pytest.fixture
async def fleet(monkeypatch):
    """An endpoint that first returns the statuses in `faults`, and a publisher at version `latest`."""
    monkeypatch.setattr(endpoint, "_RETRY_S", 10 * MS)
    state = SimpleNamespace(latest=5, served=5, faults=[], requests=[], waits=[])

    async def complete(request):
        body = await request.json()
        state.requests.append((request.path, request.headers.get("Authorization"), body["weight_version"]))
        if state.faults:
            return fault if isinstance(fault := state.faults.pop(), web.Response) else refusal(fault)
        choice = {"token_ids": body["prompt"][::-1], "logprobs": {"token_logprobs": [-1.0] * len(body["prompt"])}}
        return web.json_response({"choices": [choice], "weight_version_start": 5, "weight_version_end": state.served})

    def wait_fleet(version, hosts, **_):
        state.waits.append((version, hosts))

    publisher = SimpleNamespace(wait_fleet=wait_fleet, flush=lambda: state.latest)
    callback = SimpleNamespace(publisher=publisher)
    async with RawTestServer(complete) as server:
        state.rollout = lambda **options: FleetRollout(f"127.0.0.1:{server.port}/v1/", callback, **options)
        yield state


async def test_completions_keep_their_order_through_retries(fleet):
    fleet.faults = [503, 502]
    batch = await asyncio.to_thread(fleet.rollout(token="secret"), ["ab", "ab", "c"], TRAINER)
    assert batch["completion_ids"] == [[98, 97], [98, 97], [99]]
    assert batch["weight_version"] == [5, 5, 5]
    assert fleet.requests == [("/v1/completions", "Bearer secret", {"min_version": 5, "max_version": 5})] * 5


async def test_a_rank_may_have_no_prompts(fleet):
    trainer = SimpleNamespace(**vars(TRAINER), _tokenize_prompts=lambda prompts: prompts[0])  # as TRL's begins
    assert (await asyncio.to_thread(fleet.rollout(), [], trainer))["completion_ids"] == []


async def test_an_aborted_completion_is_generated_again(fleet):
    choice = {"token_ids": [98], "logprobs": {"token_logprobs": [-1.0]}, "finish_reason": "abort"}
    fleet.faults = [499, web.json_response({"choices": [choice], "weight_version_start": 5, "weight_version_end": 5})]
    assert (await asyncio.to_thread(fleet.rollout(), ["ab"], TRAINER))["completion_ids"] == [[98, 97]]
    assert len(fleet.requests) == 3


async def test_lag_never_reaches_back_into_an_earlier_run(fleet):
    rollout = fleet.rollout(max_lag=2)
    for fleet.latest in (5, 6, 7):
        await asyncio.to_thread(rollout, ["a"], TRAINER)
    fleet.latest = 8
    with pytest.raises(RolloutError, match="outside 6 to 8"):
        await asyncio.to_thread(rollout, ["a"], TRAINER)
    assert fleet.waits == [(version, "most") for version in (5, 5, 5, 6)]


@pytest.mark.parametrize(
    ("state", "error", "text"),
    [
        ({"faults": [401]}, RolloutError, "HTTP 401: the reason"),
        ({"faults": [409]}, RolloutError, "HTTP 409"),  # without Retry-After: the version has passed
        ({"faults": [refusal(503, **{"X-Should-Retry": "false"})]}, RolloutError, "HTTP 503"),
        ({"faults": [200]}, RolloutError, "gateway.*vLLM"),
        ({"faults": [web.json_response(NO_LOGPROBS)]}, RolloutError, "a logprob for each"),
        ({"served": 6}, RolloutError, "versions 5 to 6"),
        ({"latest": None}, BadInputError, "trainer's callbacks"),
    ],
)
async def test_permanent_failures_stop_training(fleet, state, error, text):
    vars(fleet).update(state)
    with pytest.raises(error, match=text):
        await asyncio.to_thread(fleet.rollout(), ["a"], TRAINER)


async def test_it_times_out_inside_a_running_event_loop(fleet):
    with pytest.raises(RolloutError, match="no rollout within"):
        fleet.rollout(timeout_s=0.05)(["a"], TRAINER)  # blocks the loop that would answer
