"""verl's own clients and servers, and ours, on one recording engine. Run scripts/suites/verl.

Ray's calls are local here, and verl's servers get placeholders for what they import from vLLM and SGLang.
"""

import asyncio
import contextlib
import copy
import dataclasses
import importlib
import json
import os
import subprocess
import sys
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

import pytest

if os.environ.get("PATCHSWARM_TEST_VERL") != "fsdp2":
    pytest.skip("needs verl: run scripts/suites/verl", allow_module_level=True)

import demo_rl.verl_cpu  # noqa: F401 -- it adapts verl to a CPU
import hydra
import torch
import verl
from aiohttp.test_utils import RawTestServer
from cpu_frameworks.cpu_cuda import placeholders
from demo_rl import verl_tool
from demo_rl.verl_run import CENTERING, chatml_tokenizer
from omegaconf import OmegaConf
from real_engines.models import write_model
from support.engines.recording_engine import VERSION, RecordingEngine, assert_same_calls, plain, sampling_params
from verl.checkpoint_engine.base import CheckpointEngine, CheckpointEngineManager
from verl.experimental.agent_loop.agent_loop import DictConfigWrap, ToolListWrap
from verl.experimental.agent_loop.single_turn_agent_loop import SingleTurnAgentLoop
from verl.experimental.agent_loop.tool_agent_loop import ToolAgentLoop
from verl.tools.function_tool import FUNCTION_TOOL_REGISTRY
from verl.trainer.ppo.v1 import PPOTrainer, get_trainer_cls
from verl.utils.config import omega_conf_to_dataclass
from verl.utils.dataset import RLHFDataset
from verl.utils.tracking import Tracking
from verl.workers.config import CheckpointEngineConfig
from verl.workers.rollout.llm_server import FullyAsyncLLMServerClient, LLMServerManager
from verl.workers.rollout.router import GlobalRequestLoadBalancer

from patchswarm.daemon.errors import BadInputError
from patchswarm.daemon.integrations.verl import PatchswarmCheckpointEngine
from patchswarm.daemon.integrations.verl_backend import backend, rollout_settings
from patchswarm.daemon.integrations.verl_backend.ledger import Ledger
from patchswarm.daemon.ipc.engine_settings import read_options

STEP, CONTEXT, ROWS = 40, 160, 264
IS_OLDEST = verl.__version__.startswith("0.9.")
TRAINING = {"temperature": 0.7, "top_p": 0.95, "top_k": 50, "repetition_penalty": 1.0, "logprobs": True}
ENGINES = pytest.mark.parametrize("engine", ["vllm", "sglang"])
CLIENTS = pytest.mark.parametrize("client", [None, FullyAsyncLLMServerClient], ids=["sync", "async"])


class Handle:
    """A Ray actor's handle, for an object in this process."""

    def __init__(self, target):
        self.target = target

    def __getattr__(self, name):
        def remote(*arguments, **named):
            result = getattr(self.target, name)(*arguments, **copy.deepcopy(named))
            return asyncio.ensure_future(result if asyncio.iscoroutine(result) else asyncio.sleep(0, result))

        return SimpleNamespace(remote=remote)


def token_params(*, flat_logprobs=False, detokenize=True, **given):
    """Leave out the options that only shape vLLM's answer."""
    return sampling_params(**given)


@pytest.fixture(scope="module")
def servers():
    """verl's two server modules. Their packages are stubs, because the real ones look for the engines."""
    root, modules = Path(sys.modules["verl.workers.rollout"].__file__).parent, {}
    with pytest.MonkeyPatch.context() as patch:
        for name in ("utils.vllm", "utils.vllm.patch", "utils.vllm.vllm_quant_utils"):
            patch.setitem(sys.modules, f"verl.{name}", mock.Mock())
        patch.setitem(sys.modules, "verl.workers.rollout.sglang_rollout.sglang_rollout", mock.Mock())
        for engine, name in (("vllm", "vllm_async_server"), ("sglang", "async_sglang_server")):
            package = f"verl.workers.rollout.{engine}_rollout"
            patch.setitem(sys.modules, package, SimpleNamespace(__path__=[f"{root}/{engine}_rollout"], __spec__=None))
            with placeholders("verl"):
                modules[engine] = importlib.import_module(f"{package}.{name}")
    vllm, sglang = modules.values()
    vllm.SamplingParams, vllm.TokensPrompt, sglang.GenerateReqInput = token_params, dict, dict
    vllm.ray = sglang.ray = mock.Mock()  # asking for its context would start Ray
    vllm._VLLM_VERSION = vllm.version.parse("0.36.0")
    return modules


@pytest.fixture(scope="module")
def defaults(tmp_path_factory):
    """verl's configuration, and its description of a MoE whose embedding has padding rows."""
    model = write_model(tmp_path_factory.mktemp("verl") / "model", moe=True)
    settings = ["data.max_prompt_length=32", "data.max_response_length=64", f"actor_rollout_ref.model.path={model}"]
    settings += [f"actor_rollout_ref.model.tokenizer_path={chatml_tokenizer(model, model.with_name('tokenizer'))}"]
    settings += [f"+actor_rollout_ref.model.override_config.vocab_size={ROWS}", "actor_rollout_ref.rollout.name=vllm"]
    with hydra.initialize_config_module("verl.trainer.config", version_base=None):
        config = hydra.compose("ppo_trainer", [*settings, f"actor_rollout_ref.rollout.max_model_len={CONTEXT}"])
    parts = {"rollout": OmegaConf.to_container(config.actor_rollout_ref.rollout, resolve=True)}
    reward = {"reward_model": {name: config.reward.reward_model[name] for name in ("enable", "enable_resource_pool")}}
    return {"actor_rollout_ref": parts, "reward": reward}, omega_conf_to_dataclass(config.actor_rollout_ref.model)


class Pair:
    """One configuration, on verl's own servers and on the fleet."""

    def __init__(self, servers, defaults, recorder, port, ledger, engine, options=None, replicas=1, **rollout):
        self.config, self.model = OmegaConf.create(defaults[0]), defaults[1]
        self.recorder, self.engine = recorder, engine
        options = {"endpoint": f"127.0.0.1:{port}", "stream": "s", "engine_settings": True} | (options or {})
        section = self.config.actor_rollout_ref.rollout
        section.merge_with(rollout, {"name": engine, "engine_kwargs": {"patchswarm": options | {"engine": engine}}})
        self.replicas = [backend.install()(rank, section, self.model) for rank in range(replicas)]
        self.replicas[0].ledger = Handle(ledger)
        self.servers = [self._server(servers[engine], replica) for replica in self.replicas]

    def _server(self, module, replica):
        async def generate_request(request, _):
            answer = self.recorder.sglang(request)
            answer["meta_info"]["routed_experts"] = torch.from_numpy(answer["meta_info"]["routed_experts"])
            yield answer

        async def add_request(_id, prompt, params, **_):
            result = await anext(self.recorder.generate(prompt, params))
            values = [each.logprob for row in result.outputs[0].logprobs or () for each in row.values()]
            result.outputs[0].logprobs = SimpleNamespace(logprobs=values, start_indices=range(len(values)))
            result.finished = True
            return mock.Mock(get_nowait=lambda: result)

        engine = SimpleNamespace(generate=self.recorder.generate, add_request=add_request)

        server = object.__new__(module.vLLMHttpServer if self.engine == "vllm" else module.SGLangHttpServer)
        vars(server).update(config=replica.config, model_config=self.model, replica_rank=replica.replica_rank)
        vars(server).update(engine=engine, tokenizer_manager=SimpleNamespace(generate_request=generate_request))
        vars(server).update(_disaggregation_role="null", _submission_paused=False, _admitting=0, _rejecting=False)
        vars(server).update(global_steps=STEP, node_rank=0, nnodes=1, _should_profile=bool)
        if hasattr(module, "default_stop_token_ids"):
            server._default_stop_token_ids = module.default_stop_token_ids(self.model)
        return server

    def _masked(self):
        """Return the tokens that verl's patch takes out of vLLM's logits."""
        model = SimpleNamespace(compute_logits=lambda: torch.zeros(ROWS))
        patch = sys.modules["verl.workers.rollout.vllm_rollout.utils"].monkey_patch_compute_logits
        patch(model, len(self.model.tokenizer))
        return model.compute_logits().isinf().nonzero().flatten().tolist()

    def clients(self, kind=None):
        """Yield verl's client, and then ours."""
        handles = {str(rank): Handle(server) for rank, server in enumerate(self.servers)}
        balancer = Handle(GlobalRequestLoadBalancer(handles, full_determinism=self.servers[0].config.full_determinism))
        for replicas in ([], self.replicas):
            self.recorder.masked = self._masked() if self.engine == "vllm" and not replicas else []
            manager = SimpleNamespace(config=self.config, get_replicas=replicas.copy, global_load_balancer=balancer)
            yield LLMServerManager.get_client(manager, client_cls=kind)

    async def run(self, work, kind=None, aborts=()):
        """Return the result and the engine's calls for verl's client, and for ours."""
        found = []
        for client in self.clients(kind):
            self.recorder.aborts = list(aborts)
            found += [await work(client), self.recorder.take_calls()]
        return found

    async def compare(self, work, kind=None, aborts=(), but=()):
        theirs, their_calls, ours, our_calls = await self.run(work, kind, aborts)
        assert_same_calls(our_calls, their_calls, but)
        assert ours == theirs
        return ours


@pytest.fixture
async def pair(servers, defaults, monkeypatch):
    capturer = SimpleNamespace(
        extract_routed_experts_from_meta_info=lambda out: out["meta_info"]["routed_experts"].numpy()
    )
    monkeypatch.setitem(sys.modules, "sglang.srt.state_capturer.routed_experts", capturer)
    monkeypatch.setitem(sys.modules, "verl.utils.vllm.vllm_quant_utils", mock.Mock())
    recorder, ledger = RecordingEngine(CONTEXT), Ledger(0)
    await ledger.begin(STEP)
    await ledger.record(STEP, VERSION)
    await ledger.make_due(STEP)
    async with RawTestServer(recorder.handle) as server:
        yield partial(Pair, servers, defaults, recorder, server.port, ledger)


def fields(output):
    """Leave out timings, cache hits and the labels that only the fleet has."""
    found = plain(output.model_dump(exclude={"metrics"}))
    return found | {"extra_fields": {name: each for name, each in output.extra_fields.items() if "steps" in name}}


def turn(length, sampling, session="a"):
    async def work(client):
        return fields(await client.generate(session, prompt_ids=[5] * length, sampling_params=dict(sampling)))

    return work


@ENGINES
@CLIENTS
async def test_a_turn_is_sampled_and_reported_as_by_verl(pair, engine, client):
    both, endless = pair(engine), TRAINING | {"ignore_eos": True}
    validation = {name: both.servers[0].config.val_kwargs[name] for name in ("temperature", "top_p", "top_k")}
    for length, sampling, tokens in (
        (4, TRAINING, 36),
        (4, TRAINING | validation, 36),
        (4, {}, 36),
        (4, TRAINING | {"logprobs": False, "seed": None} if engine == "vllm" else {"logprobs": False}, 36),
        (4, TRAINING | {"stop_token_ids": [ord("g")]}, 3),
        (4, TRAINING | {"stop": ["gh"]}, 4),
        (4, TRAINING | {"presence_penalty": 0.5, "logit_bias": {9: 2}, "extra_args": {"mine": 1}}, 36),
        (4, TRAINING | {"max_tokens": 5}, 5),
        (4, TRAINING | {"max_new_tokens": 36}, 36),  # the end token is the last that fits
        (4, endless, 64),
        (50, endless, 64 if client else 46),
        (96, endless | {"logprobs": True}, (64 if client else 1) - (engine == "sglang")),
        (150, endless | {"max_tokens": 50}, 10 - (engine == "sglang")),
        (CONTEXT - 1, endless, engine == "vllm"),
    ):
        output = await both.compare(turn(length, sampling), client)
        assert len(output["token_ids"]) == tokens
    for each, error in zip(both.clients(client), (ValueError, BadInputError), strict=True):
        with pytest.raises(error, match="context"):
            await turn(CONTEXT, TRAINING)(each)


@ENGINES
async def test_the_configured_sampling_defaults_and_each_replicas_seed_apply_where_verl_sends_them(pair, engine):
    both = pair(engine, replicas=2, full_determinism=True, ignore_eos=True, repetition_penalty=1.2)
    for index in range(12):
        output = await both.compare(turn(4, {}, f"det-{index}"))
        assert len(output["token_ids"]) == (36 if engine == "sglang" and IS_OLDEST else 64)


@ENGINES
async def test_an_aborted_turn_is_resumed_to_the_same_tokens_logprobs_and_experts(pair, engine, monkeypatch):
    monkeypatch.setattr("verl.workers.rollout.llm_server.asyncio", mock.Mock(wraps=asyncio, sleep=mock.AsyncMock()))
    both, work = pair(engine, enable_rollout_routing_replay=True), turn(4, TRAINING | {"ignore_eos": True})
    resampled = ("prompt", "max_tokens") if engine == "sglang" else ()
    output = await both.compare(work, FullyAsyncLLMServerClient, [20, 20], ("routed_experts_prompt_start", *resampled))
    assert (len(output["log_probs"]), len(output["routed_experts"][1]), output["stop_reason"]) == (64, 67, "length")


@ENGINES
@CLIENTS
async def test_verls_agent_loops_build_the_same_trajectories(pair, engine, client):
    tools = ToolListWrap([FUNCTION_TOOL_REGISTRY[verl_tool.count_letters.__name__]])
    both = pair(engine, enable_rollout_routing_replay=True, response_length=90, multi_turn={"format": "always"})

    async def work(kind, client):
        parts = DictConfigWrap(both.config), client, both.model.tokenizer, None, RLHFDataset, DictConfigWrap({})
        loop = kind(*parts, hf_model_type="qwen3_moe", tools=tools)
        return fields(await loop.run(dict(TRAINING), raw_prompt=[{"role": "user", "content": "hi"}]))

    for kind, mask in ((SingleTurnAgentLoop, {1}), (ToolAgentLoop, {0, 1})):
        output = await both.compare(partial(work, kind), client, but=["routed_experts_prompt_start"])
        assert set(output["response_mask"]) == mask
        assert len(output["response_logprobs"]) == len(output["response_ids"])


async def test_the_declared_settings_are_those_with_which_verl_starts_vllm(pair, servers, monkeypatch):
    given = {"dtype": "float16", "logprobs_mode": "raw_logprobs", "enable_rollout_routing_replay": True}
    monkeypatch.setattr(servers["vllm"], "build_cli_args_from_config", launch := mock.Mock(side_effect=EOFError))
    for rollout in ({"max_model_len": None}, given | {"engine_kwargs": {"vllm": {"kv_cache_dtype": "fp8"}}}):
        both = pair("vllm", **rollout)
        declaration = both.replicas[0].setup.declaration
        both.servers[0]._validate_configs()
        with pytest.raises(EOFError):
            await both.servers[0].launch_server()
        started = read_options("vllm", launch.call_args.args[0])
        assert declaration.binding
        assert declaration.settings.given() == {
            name: each for name, each in started.items() if each not in {0, "unset"}
        }


@pytest.mark.parametrize(
    ("engine", "rollout", "differing", "told"),
    [
        ("vllm", {}, "logit_bias", "7 padding"),
        *[("sglang", {"ignore_eos": True}, "ignore_eos", "ignore_eos")] * IS_OLDEST,
    ],
)
async def test_a_released_script_samples_as_before_and_is_told(pair, caplog, engine, rollout, differing, told):
    both = pair(engine, {"engine_settings": None}, **rollout)
    _, theirs, _, ours = await both.run(turn(4, TRAINING))
    assert_same_calls(ours, theirs, [differing])
    assert ours[0][differing] != theirs[0][differing]
    assert not both.replicas[0].setup.declaration.binding
    assert any(told in line and "engine_settings=true" in line for line in caplog.messages)


async def test_what_the_fleet_cannot_match_is_refused_or_said(pair, caplog, monkeypatch):
    list(pair("vllm").clients())
    assert not caplog.messages
    quantization, told = ("fp8", "quantization=fp8") if IS_OLDEST else ({"moe": "FP8"}, "quantization.moe=FP8")
    with pytest.raises(BadInputError, match=told):
        list(pair("vllm", quantization=quantization).clients())
    list(pair("vllm", {"fp8_block": 128}, quantization=quantization).clients())
    with contextlib.nullcontext() if IS_OLDEST else pytest.raises(BadInputError, match=told):
        list(pair("vllm", {"engine_settings": None}, quantization=quantization).clients())
    assert (told in caplog.text) == IS_OLDEST
    list(pair("vllm", router_config_path="router.yaml").clients())
    list((both := pair("vllm")).clients(type("MyClient", (FullyAsyncLLMServerClient,), {})))
    monkeypatch.setattr(both.model.hf_config, "vocab_size", 2000)
    *_, (call,) = await pair("vllm").run(turn(4, {"logit_bias": {9: 2}}))
    assert (len(call["logit_bias"]), call["logit_bias"][9]) == (1024, 2)  # more would end vLLM's worker
    for text in ("router_config_path", "MyClient", "KV cache", "719 padding"):
        assert text in caplog.text


async def test_validation_with_a_colocated_reward_model_wakes_the_engines_without_a_step(pair):
    both = pair("vllm")
    both.actor_wg = SimpleNamespace(workers=[])
    with pytest.raises(BadInputError, match="pass global_steps"):
        await CheckpointEngineManager.update_weights(both)
    both.config.reward.reward_model.enable = True
    assert await CheckpointEngineManager.update_weights(both) == {}


async def test_an_updates_metrics_reach_verls_logger_although_its_trainer_drops_them(pair, tmp_path, monkeypatch):
    monkeypatch.setenv("VERL_FILE_LOGGER_PATH", str(path := tmp_path / "metrics.jsonl"))
    both, published = pair("vllm"), {"patchswarm/patch_bytes": 5, "patchswarm/serving_hosts": 2}
    worker = SimpleNamespace(__ray_call__=lambda *_: (range(8, 9), published))
    both.actor_wg, tracking = SimpleNamespace(workers=[Handle(worker)]), Tracking("project", "run", ["file"])
    await CheckpointEngineManager.update_weights(both, STEP + 1)
    own = {f"training/off_policy/trajectory_staleness_worst/{name}": lag for name, lag in (("mean", 0.5), ("max", 2))}
    tracking.log(data=own, step=STEP + 1)
    tracking.log({"val/reward": 1}, STEP + 1)
    tracking.finish()
    lags = {"patchswarm/sample_lag_mean": 0.5, "patchswarm/sample_lag_max": 2}
    logged = [json.loads(line)["data"] for line in path.read_text().splitlines()]
    assert logged == [own | published | lags, {"val/reward": 1}]


@pytest.mark.parametrize(
    ("mode", "options", "is_background"),
    [
        ("sync", {"blocking": "auto"}, False),
        ("colocate_async", {"blocking": "auto"}, True),
        ("separate_async", {}, False),
    ],
)
async def test_asynchronous_modes_publish_in_the_background_and_wait_at_the_end(
    pair, monkeypatch, mode, options, is_background
):
    both, calls, waits = pair("vllm", options), [], []
    both.config.trainer = {"use_v1": True, "v1": {"trainer_mode": mode}}
    both.config.actor_rollout_ref.actor = {"optim": {"total_training_steps": 99}}
    fleet = backend.FleetReplica(0, both.config.actor_rollout_ref.rollout, both.model)
    fleet.ledger, both.replicas = both.replicas[0].ledger, [fleet]
    monkeypatch.setattr(backend, "ray", mock.Mock(get=waits.append))
    worker = mock.Mock()
    worker.__ray_call__ = SimpleNamespace(
        remote=lambda *call: calls.append(call) or asyncio.sleep(0, (range(8, 9), {}))
    )
    await fleet.update([worker], STEP + 1)
    trainer = object.__new__(get_trainer_cls(mode))
    trainer.any_manager = CheckpointEngineManager(CheckpointEngineConfig(), None, both.replicas)
    backend._flushing(calls.append)(trainer)
    assert trainer.fit.__code__ is backend._flushing(print).__code__
    await asyncio.sleep(0)
    assert (calls[0][3] is not None, not waits[0].done()) == (is_background, is_background)
    await fleet.ledger.record.remote(STEP + 1, 8)
    await waits[0]


async def test_a_trainer_with_its_own_fit_waits_for_the_last_publish_too(pair, monkeypatch):
    class Mine(get_trainer_cls("separate_async")):
        def fit(self):
            return "trained"

    waits, trainer = [], object.__new__(Mine)
    monkeypatch.setattr(backend, "ray", mock.Mock(get=waits.append))
    monkeypatch.setattr(PPOTrainer, "fit", PPOTrainer.fit)
    backend._flush_after_fit.__wrapped__()
    trainer.manager = CheckpointEngineManager(CheckpointEngineConfig(), None, pair("vllm").replicas)
    assert (trainer.fit(), len(waits)) == ("trained", 1)
    await waits[0]


async def test_a_missing_or_bypassed_method_fails_at_the_start(pair, monkeypatch):
    class Updating(CheckpointEngineManager):
        __module__ = "verl.later"

        async def update_weights(self, global_steps=None):
            return {}

    class Serving(LLMServerManager):
        __module__ = "verl.later"

        def get_client(self):
            return None

    fleet, servers = pair("vllm").replicas, object.__new__(Serving)
    with pytest.raises(BadInputError, match=r"Updating\.update_weights overrides"):
        Updating(CheckpointEngineConfig(), None, fleet)
    assert Updating(CheckpointEngineConfig(), None, []).replicas == []
    servers.rollout_replicas = fleet
    with pytest.raises(BadInputError, match=r"Serving\.get_client overrides"):
        servers.get_replicas()
    monkeypatch.delattr(CheckpointEngineManager, "update_weights")
    with pytest.raises(BadInputError, match=r"verl has no CheckpointEngineManager\.update_weights"):
        backend.install.__wrapped__()


def test_our_checkpoint_engine_has_all_that_verls_base_class_has():
    for name, each in vars(CheckpointEngine).items():
        if not name.startswith("_"):
            ours = getattr(PatchswarmCheckpointEngine, name)
            assert callable(ours) or ours == each


async def test_every_setting_of_this_release_is_known(pair):
    assert list(rollout_settings.unknown(pair("vllm").replicas[0].config)) == []


async def test_an_unknown_setting_is_refused_unless_it_has_its_default(pair, monkeypatch):
    # The first has another default in verl's YAML than in its dataclass. The second is only in the dataclass.
    later = {"max_num_seqs": 1024, "repetition_penalty": 1.1, "val_kwargs.top_k": 5, "quantization.ignore": ["re:a"]}
    monkeypatch.setattr(rollout_settings, "KNOWN", rollout_settings.KNOWN - set(later))
    list(pair("vllm").clients())
    for path, value in list(later.items())[: 3 if IS_OLDEST else None]:
        OmegaConf.update(rollout := OmegaConf.create(), path, value)
        with pytest.raises(BadInputError, match=f"would ignore rollout.{path}=") as raised:
            list(pair("vllm", **rollout).clients())
        assert raised.value.remedy.startswith("set rollout.max_num_seqs=256," if value == 1024 else "set rollout.")


async def test_a_field_of_the_users_own_subclass_is_left_to_the_user(pair):
    config = pair("vllm").replicas[0].config
    mine = dataclasses.make_dataclass("Mine", [("retries", int, 0)], bases=(type(config),))
    assert list(rollout_settings.unknown(mine(**dict(config), retries=3))) == []


async def test_requests_name_the_adapter_and_contradictions_are_refused(pair, caplog, monkeypatch):
    with pytest.raises(BadInputError, match="trains no adapter"):
        list((both := pair("vllm", {"adapter": "tuned"})).clients())
    with pytest.raises(BadInputError, match="must name the adapter"):
        pair("vllm", {"adapter": "tuned", "model": "base"})
    monkeypatch.setitem(vars(both.model), "lora_rank", 8)
    _, ours = pair("vllm", {"adapter": "tuned"}).clients()
    assert (ours._generator._completer.model, caplog.messages) == ("tuned", [])
    list(pair("vllm").clients())
    assert "LoRA is merged" in caplog.text
    monkeypatch.setitem(vars(both.model), "lora", {"merge": True})
    with pytest.raises(BadInputError, match="merge=True"):
        list(pair("vllm", {"adapter": "tuned"}).clients())


@pytest.mark.skipif(IS_OLDEST, reason="needs verl 0.10")
async def test_score_centering_and_batch_invariance_bind_the_hosts(pair):
    both = pair("vllm", {"engine_settings": None})
    section = both.config.actor_rollout_ref.rollout
    section.merge_with({"name": "patchswarm", "topk_log_probs": 64})
    both.config.actor_rollout_ref.actor = {"fsdp_config": {"batch_invariant": True}}
    fleet = backend.FleetReplica(0, section, both.model)
    declaration = fleet.setup.declaration
    assert (fleet.config.name, declaration.binding) == ("patchswarm", True)
    assert (declaration.settings.max_logprobs, declaration.settings.deterministic) == (64, True)


@pytest.mark.skipif(IS_OLDEST, reason="needs verl 0.10")
async def test_score_centering_that_every_rollout_would_refuse_fails_before_a_publish(pair, monkeypatch):
    both = pair("sglang")
    section = both.config.actor_rollout_ref.rollout
    section.merge_with({"name": "patchswarm", "topk_log_probs": 4, "temperature": 0.7})
    fleet = backend.FleetReplica(0, section, both.model)
    vars(fleet.config)["top_p"] = 0.9
    assert fleet.setup.probe().items() >= {"topk_log_probs": 4, "temperature": 0.7, "top_p": 0.9, "top_k": -1}.items()
    fleet.ledger = Handle(Ledger(0))
    monkeypatch.setattr(backend.Endpoint, "checked", lambda self: self)
    worker = mock.Mock()
    worker.__ray_call__ = SimpleNamespace(remote=lambda *_: pytest.fail("it has published"))
    with pytest.raises(BadInputError, match="SGLang's top logprobs ignore top_p"):
        await fleet.update([worker], STEP)


@pytest.mark.skipif(IS_OLDEST, reason="needs verl 0.10")
@pytest.mark.timeout(300)
def test_verls_first_check_accepts_score_centering_on_the_fleet_through_the_entry_point():
    program = """
import sys, hydra
from verl.utils import config as checks
with hydra.initialize_config_module("verl.trainer.config", version_base=None):
    config = hydra.compose("ppo_trainer", sys.argv[1:])
for config.actor_rollout_ref.rollout.name in ("patchswarm", "sglang"):
    checks._validate_score_centering_config(config)
    print("accepted", config.actor_rollout_ref.rollout.name)
"""
    done = subprocess.run(
        [sys.executable, "-c", program, *CENTERING.split()], capture_output=True, text=True, check=False
    )
    assert done.stdout.splitlines()[-1:] == ["accepted patchswarm"], done.stderr
    assert "requires actor_rollout_ref.rollout.name=vllm" in done.stderr
