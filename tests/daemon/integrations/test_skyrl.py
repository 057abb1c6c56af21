"""What SkyRL's trainer and generators get from the adapter. test_skyrl_fleet.py runs its real trainer."""

import asyncio
import base64
import copy
import io
import json
import sys
from dataclasses import dataclass
from functools import reduce
from types import SimpleNamespace
from typing import TypedDict

import numpy as np
import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer
from support.timing import until

from patchswarm.daemon.errors import BadInputError
from patchswarm.daemon.integrations.endpoint import RolloutError
from patchswarm.daemon.ipc.engine_settings import Declaration
from patchswarm.integrations.skyrl import use_fleet

ENGINE = "generator.inference_engine"
DEFAULTS = {
    "trainer.strategy": "fsdp",
    "trainer.placement.colocate_all": False,
    "trainer.policy.model.lora.rank": 0,
    "trainer.fully_async.simulate_training": False,
    "trainer.fully_async.enabled": False,
    f"{ENGINE}.model_dtype": "bfloat16",
    f"{ENGINE}.language_model_only": False,
    "generator.vision_language_generator": False,
    "generator.sampling_params.max_generate_length": 9,
    "generator.eval_sampling_params": None,
    f"{ENGINE}.num_engines": 1,
    f"{ENGINE}.engine_init_kwargs": {},
    **{f"{ENGINE}.{name}": None for name in ("fp8_weight_sync_mode", "speculative_config", "served_model_name")},
    **{f"{ENGINE}.enable_{name}": False for name in ("return_sample_support_set", "return_routed_experts", "pd")},
}
SAMPLING = {"min_tokens": 1, "include_stop_str_in_output": True, "stop": None, "max_tokens": 5, "logprobs": 1}


@pytest.fixture(autouse=True)
def _modules(monkeypatch):
    monkeypatch.setitem(sys.modules, "skyrl.env_vars", SimpleNamespace(SKYRL_GENERATE_CONCURRENCY_PER_ENGINE=2))
    monkeypatch.setitem(sys.modules, "ray", SimpleNamespace(remote=lambda **_: lambda worker: worker))


def having(**members):
    """Return an instance of a class with these members."""
    return type("Part", (), {name: staticmethod(each) if callable(each) else each for name, each in members.items()})()


def experiment(settings=None, trainer=None):
    cfg = SimpleNamespace()
    for key, value in (DEFAULTS | (settings or {})).items():
        *path, name = key.split(".")
        setattr(reduce(lambda node, part: vars(node).setdefault(part, SimpleNamespace()), path, cfg), name, value)
    tokenizer = SimpleNamespace(batch_decode=lambda rows: [bytes(ids).decode() for ids in rows])
    return having(cfg=cfg, tokenizer=tokenizer, get_trainer=lambda **_: trainer, get_inference_client=None)


@pytest.fixture
async def fleet():
    """An endpoint at version 7 that first gives the `answers`. A token's routed expert is its position."""
    state = SimpleNamespace(answers=[], version=7, bodies=[], sessions=[], is_open=asyncio.Event())
    state.is_open.set()
    state.formats = {}

    async def handle(request):
        state.bodies.append(body := await request.json())
        state.sessions.append(request.headers.get("X-Session-Id"))
        await state.is_open.wait()
        ids, reason = state.answers.pop(0) if state.answers else ([97], "length")
        rows = range(body.get("routed_experts_prompt_start", 0), len(body.get("prompt", ())) + len(ids) - 1)
        np.save(experts := io.BytesIO(), np.array(rows).reshape(-1, 1, 1))
        choice = {"token_ids": ids, "finish_reason": reason, "logprobs": {"token_logprobs": [-each for each in ids]}}
        choice["routed_experts"] = base64.b64encode(experts.getvalue()).decode()
        labels = {"weight_version_start": state.version, "weight_version_end": state.version}
        labels |= {"weight_format": state.formats[body["prompt"][0]]} if state.formats else {}
        return web.json_response({"choices": [choice], "path": request.path, **labels})

    async def client(settings=None):
        made = use_fleet(experiment(settings), f"127.0.0.1:{server.port}", "policy").get_inference_client()
        await made.update(lambda: asyncio.sleep(0, 7))
        return made

    async with RawTestServer(handle) as server:
        state.client, state.address = client, f"127.0.0.1:{server.port}"
        yield state


async def test_a_turn_has_its_sampling_its_own_seed_and_the_latest_version(fleet):
    client = await fleet.client()
    batch = {"prompt_token_ids": [[1], [1]], "sampling_params": {"temperature": 0.5, "stop": ["x"]}}
    output = await client.generate(batch, model="/models/qwen")
    assert (output["responses"], output["stop_reasons"]) == (["a", "a"], ["length", "length"])
    assert output["response_logprobs"] is output["rollout_expert_indices"] is None
    sent = {"temperature": 0.5, "stop": ["x"], "repetition_penalty": 1, "max_tokens": 9, "logprobs": None}
    assert (sent | {"weight_version": {"min_version": 7}}).items() <= fleet.bodies[0].items()
    assert "model" not in fleet.bodies[0]
    assert len({body["seed"] for body in fleet.bodies}) == 2


async def test_a_trajectory_id_that_returns_with_newer_weights_is_another_session(fleet):
    client = await fleet.client()
    for salt in ("qwen:7", "qwen:7", "qwen:9"):
        await client.generate({"prompt_token_ids": [[1]], "session_ids": ["3_0"], "cache_salt": salt})
    assert fleet.sessions[0] == fleet.sessions[1] != fleet.sessions[2]


@pytest.mark.extended
async def test_a_preempted_turn_continues_with_the_routed_experts_that_skyrl_lacks(fleet):
    client = await fleet.client({f"{ENGINE}.enable_return_routed_experts": True})
    fleet.answers = [([97, 0xC3], "abort"), ([0xA9], "stop")]
    batch = {"prompt_token_ids": [[1, 2, 3, 4]], "sampling_params": SAMPLING, "routed_experts_prompt_starts": [2]}
    output = await client.generate(batch)
    assert (output["responses"], output["response_logprobs"]) == (["aé"], [[-97, -0xC3, -0xA9]])
    assert output["rollout_expert_indices"][0].ravel().tolist() == [2, 3, 4, 5]
    assert [body["routed_experts_prompt_start"] for body in fleet.bodies] == [2, 5]


async def test_openai_requests_need_the_latest_version_too(fleet):
    client = await fleet.client()
    payload = {"json": {"model": "/models/qwen", "messages": [], "session_id": "s"}}
    paths = [(await call(payload))["path"] for call in (client.chat_completion, client.completion)]
    assert (paths, fleet.sessions) == (["/v1/chat/completions", "/v1/completions"], ["s", "s"])
    assert {"model": "policy", "weight_version": {"min_version": 7}}.items() <= fleet.bodies[0].items()


async def test_a_version_that_is_served_before_its_publish_returns_is_accepted_and_no_other(fleet):
    client, published = await fleet.client(), asyncio.Future()
    fleet.version = 8
    updating = asyncio.create_task(client.update(lambda: published))
    running = asyncio.create_task(client.generate({"prompt_token_ids": [[1]]}))
    await until(lambda: fleet.bodies)
    assert not (await asyncio.wait([running], timeout=0.1))[0]
    published.set_result(8)
    await updating
    assert (await running)["response_ids"] == [[97]]
    fleet.version = 9
    with pytest.raises(RolloutError, match="version 9, which this job did not publish"):
        await client.generate({"prompt_token_ids": [[1]]})
    client.repeated.add(9)
    assert (await client.generate({"prompt_token_ids": [[1]]}))["response_ids"] == [[97]]


async def test_num_engines_limits_the_running_requests(fleet):
    client = await fleet.client({f"{ENGINE}.num_engines": 2})
    fleet.is_open.clear()
    running = asyncio.create_task(client.generate({"prompt_token_ids": [[1]] * 6}))
    await until(lambda: len(fleet.bodies) >= 4)
    await asyncio.wait([running], timeout=0.1)
    assert len(fleet.bodies) == 4
    fleet.is_open.set()
    assert len((await running)["responses"]) == 6


@pytest.mark.parametrize("batch", [{"prompt_token_ids": None}, {"mm_features": [{}]}, {"sampling_params": {"n": 2}}])
async def test_a_request_that_would_lose_something_is_refused(fleet, batch):
    with pytest.raises(BadInputError, match="neither images nor n"):
        await (await fleet.client()).generate({"prompt_token_ids": [[1]]} | batch)


@pytest.mark.parametrize(
    ("key", "value", "remedy"),
    [
        ("trainer.placement.colocate_all", True, "false"),
        ("trainer.policy.model.lora.rank", 8, "LoRA"),
        ("generator.vision_language_generator", True, "text"),
        (f"{ENGINE}.fp8_weight_sync_mode", "mxfp8", "quantize_like"),
    ],
)
def test_a_setting_that_the_fleet_cannot_honour_is_refused_by_name(key, value, remedy):
    with pytest.raises(BadInputError, match=f"{key}={value}") as caught:
        use_fleet(experiment({key: value}), "127.0.0.1:1", "policy")
    assert remedy in caught.value.remedy


MASKS = {
    f"{ENGINE}.enable_return_sample_support_set": True,
    "generator.sampling_params.top_k": 50,
    "trainer.algorithm.enable_score_centering": True,
}


def test_sampling_masks_bind_the_hosts_to_what_they_need():
    declared = use_fleet(experiment(MASKS), "127.0.0.1:1", "policy").get_inference_client().declaration
    assert declared.binding
    assert (declared.settings.logprobs_mode, declared.settings.max_logprobs) == ("processed_logprobs", 50)


@pytest.mark.parametrize(
    ("choice", "text"),
    [
        (False, "logprobs_mode=processed_logprobs, but the job does not require"),
        ({"logprobs_mode": "raw_logprobs"}, "declares raw_logprobs"),
        ({"max_logprobs": 49}, "max_logprobs=50, but the job declares 49"),
    ],
)
def test_sampling_masks_are_refused_if_a_host_could_give_wrong_ones(choice, text):
    with pytest.raises(BadInputError, match=text):
        use_fleet(experiment(MASKS), "127.0.0.1:1", "policy", engine_settings=choice)


def test_an_unknown_setting_of_skyrl_must_have_its_default_but_the_users_own_need_not():
    @dataclass
    class Later:
        __module__ = "skyrl.train.config"
        temperature: float = 1.0
        return_entropy: bool = False

    @dataclass
    class Own(Later):
        mine: int = 0

    use_fleet(experiment({"generator.eval_sampling_params": Own(0.5, mine=1)}), "127.0.0.1:1", "policy")
    with pytest.raises(BadInputError, match=r"would ignore generator\.eval_sampling_params\.return_entropy=True"):
        use_fleet(experiment({"generator.eval_sampling_params": Own(return_entropy=True)}), "127.0.0.1:1", "policy")


async def test_a_request_for_something_unknown_is_refused(fleet, monkeypatch):
    later = SimpleNamespace(InferenceEngineInput=TypedDict("Input", {"return_entropy": bool}))
    monkeypatch.setitem(sys.modules, "skyrl.backends.skyrl_train.inference_servers.base", later)
    client, batch = await fleet.client(), {"prompt_token_ids": [[1]], "mine": 1}
    await client.generate(batch | {"return_entropy": False, "sampling_params": {"later": None, "detokenize": False}})
    with pytest.raises(BadInputError, match="would ignore return_entropy=True"):
        await client.generate(batch | {"return_entropy": True})
    with pytest.raises(BadInputError, match="would ignore the sampling setting trace_decode_token_ids"):
        await client.generate(batch | {"sampling_params": {"trace_decode_token_ids": [1]}})


def test_a_release_whose_weight_sync_has_another_name_is_refused():
    made = use_fleet(experiment(trainer=(trainer := Trainer(None))), "127.0.0.1:1", "policy")
    trainer.cfg, trainer.dispatch = made.cfg, having(init_weight_sync_state=None)
    with pytest.raises(BadInputError, match=r"SkyRL has no Part\.save_weights_for_sampler"):
        made.get_trainer().build_models(SimpleNamespace(__ray_actor_class__=object), None, None)


def test_a_misspelled_option_is_refused_before_the_models_load():
    with pytest.raises(BadInputError, match="no option quantise_like"):
        use_fleet(experiment(), "127.0.0.1:1", "policy", quantise_like="fp8")


def test_what_does_not_reach_the_hosts_is_reported(caplog):
    use_fleet(experiment(), "127.0.0.1:1", "policy", engine_settings=True)
    assert not caplog.messages
    settings = {f"{ENGINE}.engine_init_kwargs": {"chat_template": "mine"}, f"{ENGINE}.speculative_config": {"n": 1}}
    settings |= {f"trainer.fully_async.{name}": True for name in ("enabled", "clear_kv_cache_on_weight_sync")}
    use_fleet(experiment(settings), "127.0.0.1:1", "policy", engine_settings=True)
    assert "chat_template, speculative_config" in caplog.text
    assert "--commit-mode quiesce" in caplog.text


async def test_a_host_that_cuts_turns_short_is_named_once(fleet, caplog):
    client = await fleet.client()
    for limit, warnings in ((1, 0), (2, 1), (2, 1)):
        await client.generate({"prompt_token_ids": [[1, 2]], "sampling_params": {"max_tokens": limit}})
        assert caplog.text.count("cut a turn short at 3 tokens") == warnings


async def test_the_logged_lag_is_that_of_the_oldest_turn_of_the_trajectories_that_are_trained_on(fleet):
    made = use_fleet(experiment(trainer=(trainer := Trainer(None))), fleet.address, "policy")
    client, trainer.cfg = made.get_inference_client(), made.cfg

    class Worker:
        def __init__(self):
            self.publish_to_fleet = lambda *_: (range(fleet.version, fleet.version + 1), {})

    async def step():
        fleet.version += 1
        await trainer.dispatch.save_weights_for_sampler()

    async def generate(batch):
        for each in batch["trajectory_ids"] * 2:
            await client.generate({"prompt_token_ids": [[1]], "session_ids": [each.to_string()]})
            await step()

    trainer.generator.generate = generate
    made.get_trainer().build_models(SimpleNamespace(__ray_actor_class__=Worker), None, None)
    await step()
    for uid, phase in (("dropped", "train"), ("a", "train"), ("a", "eval")):
        ids = [SimpleNamespace(instance_id=uid, repetition_id=n, to_string=f"{uid}_{n}".__str__) for n in range(2)]
        await trainer.generator.generate(
            {"trajectory_ids": ids, "batch_metadata": SimpleNamespace(training_phase=phase)}
        )
    trainer.convert_to_training_input({}, ["a", "a"])
    await step()
    lags = {"samples": 2, "sample_lag_mean": 7.5, "sample_lag_max": 8}
    assert trainer.all_metrics == {f"patchswarm/{name}": value for name, value in lags.items()}


@pytest.mark.parametrize(("loss", "has_sessions"), [("dppo", True), ("regular", False)])
async def test_each_format_is_logged_and_an_evaluation_demands_its_own(fleet, caplog, loss, has_sessions):
    names = "tis_ratio_type sequence_mask_metric outlier_token_is_threshold_low outlier_token_is_threshold_high"
    names += " token_mask_is_threshold_low token_mask_is_threshold_high"
    settings = {f"trainer.algorithm.off_policy_correction.{name}": None for name in names.split()}
    settings |= {"trainer.algorithm.policy_loss_type": loss, "trainer.algorithm.enable_score_centering": False}
    made = use_fleet(experiment(settings, trainer := Trainer(None)), fleet.address, "policy", eval_formats="bf16")
    client, trainer.cfg, fleet.formats = made.get_inference_client(), made.cfg, {0: "fp8", 1: "bf16", 2: "fp8"}
    ids = [SimpleNamespace(instance_id="a", repetition_id=n, to_string=f"a_{n}".__str__) for n in range(3)]
    request = {"prompt_token_ids": [[0], [1], [2]], "session_ids": [each.to_string() for each in ids] * has_sessions}
    trainer.generator.generate, trainer.fwd_logprobs_values_reward = lambda _: client.generate(request), dict
    worker = type("Worker", (), {"__init__": lambda self: setattr(self, "publish_to_fleet", lambda *_: ([7], {}))})
    made.get_trainer().build_models(SimpleNamespace(__ray_actor_class__=worker), None, None)
    await trainer.dispatch.save_weights_for_sampler()
    for phase in ("train", "eval"):
        batch = {"trajectory_ids": ids, "batch_metadata": SimpleNamespace(training_phase=phase)}
        await trainer.generator.generate(batch)
    assert [body["weight_version"].get("formats") for body in fleet.bodies] == [None] * 3 + [["bf16"]] * 3
    trainer.convert_to_training_input({"rollout_logprobs": []}, ["a"] * 3)
    rows = {"rollout_logprobs": [[0]] * 4, "action_log_probs": [[-1], [-5], [-2], [-9]], "loss_mask": [[1]] * 4}
    assert trainer.fwd_logprobs_values_reward(rows) == rows
    await trainer.dispatch.save_weights_for_sampler()
    expected = {"fp8/share": 2 / 3, "fp8/logprob_diff": 1.5, "bf16/logprob_diff": 5}
    assert trainer.all_metrics.items() >= {(f"patchswarm/format/{name}", each) for name, each in expected.items()}
    assert caplog.text.count("tis_ratio_type") == (loss == "regular")


class Trainer:
    """Calls its one worker in a thread, where SkyRL would call Ray actors."""

    def __init__(self, model):
        self.global_step, self.all_metrics, self.model = 0, {}, model
        self.generator = SimpleNamespace(generate=print)
        self.dispatch = having(init_weight_sync_state=None, save_weights_for_sampler=None)

    def convert_to_training_input(self, *_):
        pass

    def build_models(self, policy, _critic, _reference):
        worker = policy()
        worker.cfg, worker.model = self.cfg.trainer, SimpleNamespace(model=self.model)

        def call(_dispatch, name, *arguments):
            return [asyncio.to_thread(getattr(worker, name), *arguments)]

        self.policy_model = SimpleNamespace(async_run_ray_method=call)


def built(base, settings=None, **options):
    """Return a trainer with FP32 master weights, as FSDP holds them, and its client."""
    torch, transformers = pytest.importorskip("torch"), pytest.importorskip("transformers")
    trainer = Trainer(transformers.AutoModelForCausalLM.from_pretrained(base, dtype=torch.float32))
    settings = {"trainer.policy.model.path": str(base), **(settings or {})}
    made = use_fleet(experiment(settings, trainer), "127.0.0.1:1", **options)
    trainer.cfg = made.cfg
    made.get_trainer().build_models(SimpleNamespace(__ray_actor_class__=object), None, None)
    return trainer, made.get_inference_client()


@pytest.mark.extended
def test_each_weight_sync_publishes_the_policy_with_the_users_options(head, tmp_path):
    models = pytest.importorskip("real_engines.models")
    trainer, client = built(models.write_model(tmp_path / "base"), keep=["model.norm.*"])
    for trainer.global_step in (4, 5):
        asyncio.run(trainer.dispatch.save_weights_for_sampler())
    assert (head.labels(), client.weight_version) == (["step 4", "step 5"], 2)
    assert trainer.all_metrics["patchswarm/version"] == 2
    assert trainer.all_metrics["patchswarm/blocked_seconds"] > 0
    wide = [name for name, tensor in models.read_tensors(head.path()).items() if tensor.element_size() == 4]
    assert wide == ["model.norm.weight"]


@pytest.mark.parametrize(("choice", "dtype"), [(True, "torch.float16"), (None, "torch.bfloat16")])
def test_the_recipe_binds_the_engines_dtype_and_rounds_to_it_and_a_released_script_is_told(
    head, tmp_path, caplog, choice, dtype
):
    models = pytest.importorskip("real_engines.models")
    base = models.write_model(tmp_path / "base")
    trainer, _ = built(base, {f"{ENGINE}.model_dtype": "float16"}, engine_settings=choice)
    asyncio.run(trainer.dispatch.save_weights_for_sampler())
    assert {str(each.dtype) for each in models.read_tensors(head.path()).values()} == {dtype}
    signed = Declaration.decode(head.requests[-1].engine_settings)
    assert (signed.binding, signed.settings.dtype) == (bool(choice), "float16")
    assert ("although the engines use float16" in caplog.text) == (not choice)


@pytest.mark.parametrize("is_tied", [True, False])
def test_the_config_says_whether_skyrl_has_untied_the_head(head, tmp_path, is_tied):
    models = pytest.importorskip("real_engines.models")
    trainer, _ = built(models.write_model(tmp_path / "base"))
    if not is_tied:
        trainer.model.lm_head.weight = copy.deepcopy(trainer.model.lm_head.weight)
    asyncio.run(trainer.dispatch.save_weights_for_sampler())
    assert json.loads((head.path() / "config.json").read_text())["tie_word_embeddings"] == is_tied
    assert ("lm_head.weight" in models.read_tensors(head.path())) != is_tied


def test_quantize_like_gives_each_version_the_format_that_the_engines_serve(head, tmp_path):
    models = pytest.importorskip("real_engines.models")
    base = models.write_model(tmp_path / "base")
    served = models.write_block_fp8(base, tmp_path / "served", "mlp")
    trainer, _ = built(base, quantize_like=served)
    asyncio.run(trainer.dispatch.save_weights_for_sampler())
    published, expected = (
        {name: tensor.dtype for name, tensor in models.read_tensors(folder).items()} for folder in (head.path(), served)
    )
    assert published == expected
