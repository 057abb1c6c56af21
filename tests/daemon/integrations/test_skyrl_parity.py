"""SkyRL's own client and ours, under its generator, on one recording engine. Run `scripts/suites/skyrl parity`."""

import asyncio
import dataclasses
import importlib
import json
import os
import subprocess
import sys
from argparse import Namespace
from operator import attrgetter
from unittest import mock

import pytest

if not (VLLM := os.environ.get("PATCHSWARM_TEST_SKYRL_VLLM")):
    pytest.skip("needs SkyRL: run scripts/suites/skyrl", allow_module_level=True)

import aiohttp
import skyrl_gym
from aiohttp import web
from aiohttp.test_utils import RawTestServer
from cpu_frameworks.cpu_cuda import placeholders
from fastapi import FastAPI
from real_engines.models import write_model
from skyrl.backends.skyrl_train.inference_servers.engine_utils import get_vllm_sampling_params
from skyrl.backends.skyrl_train.inference_servers.remote_inference_client import RemoteInferenceClient
from skyrl.train.config import SkyRLTrainConfig
from skyrl.train.generators.skyrl_gym_generator import SkyRLGymGenerator
from skyrl.train.generators.utils import prepare_generator_input
from skyrl_gym.envs.base_text_env import BaseTextEnv
from support.engines import recording_engine
from support.engines.recording_engine import VERSION, RecordingEngine, assert_same_calls, plain, sampling_params
from transformers import AutoTokenizer

from patchswarm.daemon.integrations.endpoint import RolloutError
from patchswarm.daemon.integrations.skyrl import KNOWN
from patchswarm.daemon.ipc.engine_settings import read_options
from patchswarm.integrations.skyrl import use_fleet

SERVERS, CONTEXT = "skyrl.backends.skyrl_train.inference_servers", 200
EXPERTS = "inference_engine.enable_return_routed_experts=true"
MASKS = "inference_engine.enable_return_sample_support_set=true sampling_params.top_k=5"
CENTERING = f"{MASKS} trainer.algorithm.enable_sample_support_replay=true trainer.algorithm.policy_loss_type=rollout_is"


class Echo(BaseTextEnv):
    """Its rewards and observations depend on the text of each answer."""

    def __init__(self, extras, **_):
        super().__init__()
        self.max_turns = extras["max_turns"]

    def step(self, action):
        self.turns += 1
        done = self.turns == self.max_turns
        more = [] if done else [{"role": "user", "content": str(len(action))}]
        return {"observations": more, "reward": float(sum(map(ord, action))), "done": done, "metadata": {}}


skyrl_gym.register(id="echo", entry_point=Echo)


@pytest.fixture(scope="module")
def tokenizer(tmp_path_factory):
    made = AutoTokenizer.from_pretrained(write_model(tmp_path_factory.mktemp("skyrl") / "model"))
    made.chat_template = "{% for m in messages %}{{ m.role + ':' + m.content + eos_token }}{% endfor %}"
    made.chat_template += "{% if add_generation_prompt %}assistant:{% endif %}"
    return made


@pytest.fixture
async def engine(tokenizer):
    """The recording engine, with the route that SkyRL adds to vLLM. `clients` returns SkyRL's client and ours."""
    with placeholders("skyrl"):
        module = importlib.import_module(f"{SERVERS}.vllm_server_actor")
    module.VLLMSamplingParams, module.TokensPrompt = sampling_params, dict
    module.VLLMServerActor._add_custom_endpoints(app := FastAPI(), engine := RecordingEngine(CONTEXT), Namespace())
    routes, opened = {route.path: route.endpoint for route in app.routes}, []

    async def handle(request):
        if request.path in routes:
            return web.Response(body=(await routes[request.path](request)).body)
        return await engine.handle(request)

    async def clients(settings="", engine_settings=True):
        given = f"sampling_params.max_generate_length=50 {settings}".split()
        overrides = [each if each.startswith("trainer.") else f"generator.{each}" for each in given]
        engine.cfg = SkyRLTrainConfig.from_cli_overrides(["trainer.placement.colocate_all=false", *overrides])
        url = f"http://127.0.0.1:{server.port}"
        returned = {"routed_experts": EXPERTS, "sample_support_set": MASKS, "sample_support_logprobs": CENTERING}
        options = {f"enable_return_{name}": each in settings for name, each in returned.items()}
        opened.append(RemoteInferenceClient(url, [url], 1, **options, tokenizer=tokenizer))
        experiment = type("Experiment", (), {"get_trainer": None, "get_inference_client": None})()
        experiment.cfg, experiment.tokenizer = engine.cfg, tokenizer
        ours = use_fleet(experiment, url, "policy", engine_settings=engine_settings).get_inference_client()
        await ours.update(lambda: asyncio.sleep(0, VERSION))
        return opened[-1], ours

    async with RawTestServer(handle) as server:
        engine.clients = clients
        yield engine
        for client in opened:
            await client.teardown()


async def trajectories(engine, client, phase="train"):
    """Return the generator's output without its timings, and the engine's calls."""
    cfg = engine.cfg.generator
    prompts = [[{"role": "user", "content": text}] for text in ("hi", "hello")]
    rows = [{"prompt": each, "env_class": "echo", "env_extras": {}, "uid": str(n)} for n, each in enumerate(prompts)]
    sampling = get_vllm_sampling_params(cfg.sampling_params if phase == "train" else cfg.eval_sampling_params)
    batch, _ = prepare_generator_input(rows, 2, sampling, "echo", phase, 1)
    output = await SkyRLGymGenerator(cfg, engine.cfg.environment.skyrl_gym, client, client.tokenizer).generate(batch)
    kept = {name: each for name, each in output.items() if "time" not in name and name != "rollout_metrics"}
    return plain(kept), engine.take_calls()


@pytest.mark.parametrize("phase", ["train", "eval"])
@pytest.mark.parametrize(
    ("settings", "reason"),
    [
        ("", "stop"),
        ("batched=true", "stop"),
        ("sampling_params.temperature=0.7 sampling_params.top_k=5 sampling_params.top_p=0.9", "stop"),
        ("sampling_params.logprobs=null", "stop"),
        ("sampling_params.max_generate_length=3 apply_overlong_filtering=true zero_reward_on_non_stop=true", "length"),
        ("sampling_params.stop=[yz] max_turns=2", "stop"),
        ("sampling_params.additional_kwargs.stop_token_ids=[122] max_turns=2", "stop"),
        ("sampling_params.additional_kwargs.seed=3 sampling_params.additional_kwargs.extra_args.mine=1", "stop"),
        ("sampling_params.additional_kwargs.ignore_eos=true sampling_params.max_generate_length=500", "length"),
        ("max_turns=3", "stop"),
        ("max_turns=3 max_input_length=60", "length"),
        ("max_turns=3 use_conversation_multi_turn=false", "stop"),
        ("max_turns=3 step_wise_trajectories=true", "stop"),
        (f"max_turns=3 {EXPERTS}", "stop"),
        (f"batched=true {EXPERTS}", "stop"),
        (f"max_turns=3 {MASKS}", "stop"),
        (f"max_turns=3 {CENTERING} {EXPERTS}", "stop"),
        (f"batched=true {CENTERING}", "stop"),
        (f"max_turns=2 step_wise_trajectories=true {CENTERING}", "stop"),
    ],
)
async def test_a_batch_is_sampled_and_reported_as_by_skyrl(engine, settings, reason, phase):
    (theirs, their_calls), (ours, our_calls) = [
        await trajectories(engine, client, phase) for client in await engine.clients(settings)
    ]
    assert_same_calls(our_calls, their_calls)
    assert ours == theirs
    if phase == "train":
        assert set(ours["stop_reasons"]) == {reason}
        assert bool(ours["rollout_expert_indices"]) == (EXPERTS in settings)
        assert bool(ours["rollout_sample_support"]) == (MASKS in settings)


@pytest.mark.parametrize("settings", [EXPERTS, CENTERING, "sampling_params.stop=[yz]"])
async def test_a_preempted_turn_ends_as_one_that_skyrl_only_paused(engine, settings):
    own, fleet = await engine.clients(f"max_turns=2 {settings}")
    theirs, their_calls = await trajectories(engine, own)
    engine.aborts = [2, 0, 3]
    ours, our_calls = await trajectories(engine, fleet)
    assert ours == theirs
    assert len(our_calls) == len(their_calls) + 3


@pytest.mark.parametrize(("settings", "tokens"), [("", CONTEXT - 4), (EXPERTS, 16)])
async def test_a_request_without_a_limit_gets_that_of_skyrls_server(engine, caplog, settings, tokens):
    batch = {"prompt_token_ids": [[5] * 4], "sampling_params": {"ignore_eos": True}}
    theirs, ours = [plain(await client.generate(batch)) for client in await engine.clients(settings)]
    assert_same_calls(engine.calls[1:], engine.calls[:1])
    assert (ours, len(ours["response_ids"][0])) == (theirs, tokens)
    _, released = await engine.clients(settings, engine_settings=None)
    assert len((await released.generate(batch))["response_ids"][0]) == 50
    assert "max_generate_length" in caplog.text


async def test_a_prompt_that_fills_the_context_fails_both(engine):
    for client, error in zip(await engine.clients(), (aiohttp.ClientResponseError, RolloutError), strict=True):
        with pytest.raises(error, match="fills the context"):
            await client.generate({"prompt_token_ids": [[5] * CONTEXT]})


@pytest.mark.parametrize(
    "settings",
    [
        "",
        MASKS,
        f"{EXPERTS} inference_engine.model_dtype=float16 inference_engine.language_model_only=true",
        "inference_engine.engine_init_kwargs.kv_cache_dtype=fp8 inference_engine.engine_init_kwargs.max_model_len=99",
    ],
)
async def test_the_declared_settings_are_those_with_which_skyrl_starts_vllm(engine, monkeypatch, settings):
    with placeholders("skyrl"):
        module, vllm = importlib.import_module(f"{SERVERS}.utils"), mock.Mock()
    vllm.AsyncEngineArgs.add_cli_args().parse_args.return_value = Namespace()
    _, ours = await engine.clients(settings)
    for name in ("", ".config", ".entrypoints.common.cli_args", ".platforms", ".utils.argparse_utils"):
        monkeypatch.setitem(sys.modules, f"vllm{name}", vllm)
    monkeypatch.setattr(module, "register_receive_engines", bool)
    started = read_options("vllm", vars(module.build_vllm_cli_args(engine.cfg)))
    assert ours.declaration.binding
    assert ours.declaration.settings.given() == {name: each for name, each in started.items() if each}


def test_every_rollout_setting_of_this_release_is_known():
    for section, names in KNOWN.items():
        assert {each.name for each in dataclasses.fields(attrgetter(section)(SkyRLTrainConfig()))} == set(names.split())


PARSE = """
import json, sys
from vllm.entrypoints.openai.completion.protocol import CompletionRequest
from vllm.entrypoints.scale_out.token_in_token_out.protocol import GenerateRequest

bodies, defaults, names = json.load(sys.stdin)
parsed = [
    CompletionRequest(**body).to_sampling_params(body["max_tokens"], defaults)
    if "prompt" in body else GenerateRequest(**body).sampling_params
    for body in bodies
]
print(json.dumps([{name: getattr(each, name) for name in names} for each in parsed]))
"""


async def test_the_recording_engine_reads_requests_as_vllm_does(engine):
    for client in await engine.clients("sampling_params.additional_kwargs.extra_args.mine=1"):
        await trajectories(engine, client)
    bodies = [body for _, body in engine.bodies]
    bodies += [{"prompt": [5], "max_tokens": 2, "extra_args": {"mine": 1}}, {"token_ids": [5], "sampling_params": {}}]
    given = json.dumps([bodies, recording_engine.GENERATION_CONFIG, list(recording_engine.NEUTRAL)])
    options = {"input": given, "text": True, "env": os.environ | {"VLLM_NO_USAGE_STATS": "1", "PYTHONPATH": ""}}
    output = await asyncio.to_thread(subprocess.check_output, [f"{VLLM}/bin/python", "-c", PARSE], **options)
    assert json.loads(output.splitlines()[-1]) == [
        vars(
            recording_engine.completion_params(body) if "prompt" in body else sampling_params(**body["sampling_params"])
        )
        for body in bodies
    ]
