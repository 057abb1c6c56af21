"""TRL's own vLLM clients and ours run the same batches against one recording server, and must learn the same."""

import asyncio
import contextlib
import dataclasses
import json
import os
import random
import subprocess
import sys
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from unittest import mock

import aiohttp
import numpy as np
import pytest
from local_fleet import free_port

from patchswarm import BadInputError
from patchswarm.daemon.integrations.trl_requirements import KNOWN, check_known, rollout_settings
from patchswarm.daemon.trainer.publisher import declarer_of
from patchswarm.integrations import trl_async, trl_grpo
from patchswarm.integrations.trl import FleetRollout, PatchswarmCallback, RolloutError

pytestmark = [pytest.mark.extended, pytest.mark.filterwarnings("ignore")]  # the frameworks' own
trl, datasets, torch = (pytest.importorskip(name) for name in ("trl", "datasets", "torch"))
transformers, tokenizers = pytest.importorskip("transformers"), pytest.importorskip("tokenizers")
task = pytest.importorskip("demo_rl.tool_task")

BOS = "<|endoftext|>"
CALL = '<c>{"name": "spell", "arguments": {"n": 1}}</c><|endoftext|>'
DEVICES = {"bf16": "A100", "fp8": "H100"}
TRANSPORT = {"model", "request_id", "features", "cache_salt", "weight_version", "prompt", "token_ids", "n"}


class Vllm(BaseHTTPRequestHandler):
    """A sample follows from its prompt and seed. As in vLLM, the n samples of a request have consecutive seeds."""

    def do_GET(self):
        config = {"model_config": {"logprobs_mode": "processed_logprobs", "return_sampling_mask": True}}
        self.answer({"data": [{"id": "policy"}], "vllm_config": config})

    def do_POST(self):
        body = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        version = body.get("weight_version", {}).get("min_version")
        body |= body.pop("sampling_params", {})
        prompts = body.get("prompt") or body["token_ids"]
        settings = {name: value for name, value in body.items() if name not in TRANSPORT}
        samples = [
            {"path": self.path, "prompt": prompt, **settings, "seed": body["seed"] + index}
            for prompt in (prompts if isinstance(prompts[0], list) else [prompts])
            for index in range(body["n"])
        ]
        self.server.samples += samples
        choices = [self.choice(**each) for each in samples]
        labels = {"weight_version_start": version, "weight_version_end": version}
        if formats := body.get("weight_version", {}).get("formats", self.server.formats):
            labels |= {"weight_format": (name := formats[body["seed"] % len(formats)]), "device_kind": DEVICES[name]}
            self.server.sampled.setdefault(name, []).append(choices[0])
        self.answer({"choices": choices, **labels})

    def choice(self, path, prompt, seed, max_tokens, **_):
        tokenizer, rng = self.server.tokenizer, random.Random(f"{prompt} {seed}")
        text = tokenizer.decode(prompt)
        calls = self.server.calls_tools and text.count("tool:") < int(text.removeprefix("user:")[0]) + seed % 2
        text = CALL if calls else "".join(rng.choices("abcdefgh", k=rng.randint(1, 8))) + tokenizer.eos_token
        ids = tokenizer.encode(text, add_special_tokens=False)[:max_tokens]
        names = [f"token_id:{each}" for each in ids]
        choice = {"prompt_token_ids": prompt, "token_ids": ids}
        if path == "/v1/completions":
            values = [rng.uniform(-0.3, 0.3) - np.log(len(tokenizer)) for _ in ids]
            top = [dict([each]) for each in zip(names, values, strict=True)]
            return choice | {"logprobs": {"tokens": names, "token_logprobs": values, "top_logprobs": top}}
        entries = [{"token_id": each, "logprob": rng.uniform(-0.9, -0.5)} for each in ids]
        choice["sampling_mask"] = [[each, 5] for each in ids] if self.server.has_masks else None
        return choice | {"logprobs": {"content": [each | {"top_logprobs": [each]} for each in entries]}}

    def answer(self, body):
        self.send_response(200)
        self.send_header("Content-Type", "application/json")
        with contextlib.suppress(ConnectionError):  # a failed batch drops its other requests
            self.end_headers()
            self.wfile.write(json.dumps(body).encode())

    def log_message(self, *_):
        pass


class Server(ThreadingHTTPServer):
    request_queue_size, calls_tools, has_masks, formats = 64, False, True, ()

    def take(self):
        samples, self.samples = self.samples, []
        return sorted(samples, key=lambda each: (each["prompt"], each["seed"]))


@pytest.fixture
def server(tmp_path, monkeypatch):
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_DISABLE_TELEMETRY", True)
    with Server(("127.0.0.1", 0), Vllm) as server:
        server.model, server.samples = str(task.write_tool_model(tmp_path / "model")), []
        server.sampled = {}
        server.tokenizer = tokenizer = transformers.AutoTokenizer.from_pretrained(server.model, bos_token=BOS)
        tokenizer.backend_tokenizer.post_processor = tokenizers.processors.TemplateProcessing(
            f"{BOS} $A", special_tokens=[(BOS, tokenizer.bos_token_id)]
        )
        server.url = f"http://127.0.0.1:{server.server_port}"
        server.config = {"output_dir": str(tmp_path / "out"), "vllm_server_base_url": server.url, "num_generations": 2}
        server.config |= {"use_cpu": True, "bf16": False, "gradient_checkpointing": False, "disable_tqdm": True}
        server.config |= {"report_to": "none", "save_strategy": "no", "logging_steps": 1}
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        yield server
        server.shutdown()


@contextlib.contextmanager
def own_vllm():
    """Let TRL believe that vLLM is installed, and skip only its weight transfer."""
    with contextlib.ExitStack() as stack:
        for module in ("trainer.grpo_trainer", "generation.vllm_generation", "generation.vllm_client"):
            stack.enter_context(mock.patch(f"trl.{module}.is_vllm_available", return_value=True))
        for name in ("_HAS_GENERATE_LOGPROBS", "VLLMClient.init_communicator", "VLLMClient._check_weight_transfer"):
            stack.enter_context(mock.patch(f"trl.generation.vllm_client.{name}", create=True))
        stack.enter_context(mock.patch("trl.generation.vllm_generation.VLLMGeneration.sync_weights"))
        yield


def reward(completion_ids, **_):
    return [sum(ids) / 100 for ids in completion_ids]


def grpo(kind, server, config, prompts=("one", "three"), **options):
    fixed = {"max_steps": 1, "per_device_train_batch_size": 4, "max_completion_length": 6, "learning_rate": 1e-3}
    args = trl.GRPOConfig(**server.config | fixed | {"generation_kwargs": {"seed": 7}} | config)
    rows = datasets.Dataset.from_dict({"prompt": list(prompts)})
    options |= {"tools": [task.spell]} if server.calls_tools else {}
    return kind(server.model, reward, args, rows, rows, server.tokenizer, **options)


def released(kind, server, config, *prompts):
    publish = PatchswarmCallback(every_steps=1, dtype="auto")
    rollout = FleetRollout(server.url, publish, hosts=None)
    return grpo(kind, server, config, *prompts, callbacks=[publish], rollout_func=rollout)


def train(trainer):
    """Return what the loss was given, the gradients, and TRL's metrics other than times."""
    batches, gradients, generate = [], [], trainer._generate_and_score_completions
    trainer._generate_and_score_completions = lambda rows: batches.append(generate(rows)) or dict(batches[-1])
    for parameter in trainer.model.parameters():
        parameter.register_hook(lambda gradient: gradients.append(gradient.clone()))
    trainer.train()
    assert any(each.any() for each in gradients)
    skipped = ("time", "second", "patchswarm/", "perf/")
    logs = [{k: v for k, v in log.items() if not any(map(k.count, skipped))} for log in trainer.state.log_history]
    return {"batches": batches, "gradients": gradients, "logs": logs}


def train_on_own_vllm(server, config, *prompts):
    with own_vllm():
        result = train(grpo(trl.GRPOTrainer, server, config | {"use_vllm": True, "vllm_mode": "server"}, *prompts))
    return result, server.take()


def assert_same(ours, theirs):
    torch.testing.assert_close(ours, theirs, rtol=0, atol=0, equal_nan=True)


def mode(name):
    return {"vllm_importance_sampling_mode": name, "vllm_importance_sampling_clip_max": 1.1}


CASES = {
    "defaults, BOS": ({}, [f"{BOS}one", f"{BOS}three"]),
    "accumulation, evaluation": (
        mode("token_truncate")
        | {"per_device_train_batch_size": 2, "gradient_accumulation_steps": 2, "num_iterations": 2, "max_steps": 3}
        | {"eval_strategy": "steps", "eval_steps": 2, "num_generations_eval": 3, "per_device_eval_batch_size": 6},
        task.PROMPTS[:2],
    ),
    "candidates, grammar": (
        mode("sequence_truncate") | {"top_k": 9, "top_p": 0.9, "beta": 0.1, "vllm_structured_outputs_regex": "[a-h]+"},
    ),
    "masks": (mode("token_mask") | {"off_policy_mask_threshold": 0.01, "mask_truncated_completions": True},),
    "vespo": (mode("token_mask") | {"loss_type": "vespo", "temperature": 0.7},),
    "no correction": (
        {"vllm_importance_sampling_correction": False, "repetition_penalty": 1.2, "min_p": 0.1}
        | {"generation_kwargs": {"seed": 3, "stop": ["x"], "stop_token_ids": [4], "max_tokens": 7}},
    ),
}


@pytest.mark.parametrize("case", CASES)
def test_requests_batches_gradients_and_metrics_equal_trls(head, server, case):
    theirs, sent = train_on_own_vllm(server, *CASES[case])
    ours = train(trainer := grpo(trl_grpo.FleetGRPOTrainer, server, *CASES[case], hosts=None))
    assert server.take() == sent
    assert_same(ours, theirs)
    assert ("sampling/importance_sampling_ratio/mean" in ours["logs"][0]) == (case != "no correction")
    assert len(head.labels()) == trainer.state.global_step + 1
    declared = declarer_of(trainer.publisher).declaration
    assert (declared.binding, declared.settings.logprobs_mode) == (True, "processed_logprobs")
    assert bool(declared.settings.sampling_mask) == ("sampling_mask" in theirs["batches"][0])


@pytest.mark.parametrize(("top_k", "spare"), [(0, 3), (9, 0)])
def test_tool_episodes_equal_trls_although_we_ask_only_for_the_tokens_that_fit(head, server, top_k, spare):
    server.calls_tools = True
    turn = len(server.tokenizer.encode(f"{CALL}tool:B{BOS}assistant:", add_special_tokens=False))
    config = mode("token_truncate") | {"top_k": top_k, "max_completion_length": 2 * turn + spare}
    config |= {"generation_kwargs": {"seed": 7, "max_tokens": turn}}
    theirs, sent = train_on_own_vllm(server, config, task.PROMPTS[:2])
    assert_same(train(grpo(trl_grpo.FleetGRPOTrainer, server, config, task.PROMPTS[:2], hosts=None)), theirs)
    last = [each for each in sent if len(each["prompt"]) > 2 * turn]
    assert last
    for each in last:
        each["max_tokens"] = spare
    assert server.take() == [each for each in sent if each["max_tokens"]]


@pytest.mark.parametrize("tools", [False, True])
def test_a_released_script_keeps_its_uncorrected_loss_and_is_told_once(head, server, caplog, tools):
    server.calls_tools, config = tools, {"max_steps": 2, "max_completion_length": 80, "cast_lm_head_to_fp32": True}
    prompts = task.PROMPTS[:2] if tools else [f"{BOS}one", f"{BOS}three"]
    theirs, _ = train_on_own_vllm(server, config | {"vllm_importance_sampling_correction": False}, prompts)
    assert_same(train(trainer := released(trl.GRPOTrainer, server, config, prompts)), theirs)
    assert caplog.text.count("trl_grpo.FleetGRPOTrainer") == 1
    assert trainer.state.log_history[0]["patchswarm/samples"] == 4
    declared = declarer_of(trainer.rollout_func._callback.publisher).declaration
    assert (declared.binding, declared.settings.fp32_head) == (False, True)


def true_differences(server):
    """Return each format's mean distance per token from the logprobs of the model that training began with."""
    model, found = transformers.AutoModelForCausalLM.from_pretrained(server.model, dtype=torch.float32), {}
    for name, choices in server.sampled.items():
        gaps = []
        for each in choices:
            prompt, ids = each["prompt_token_ids"], each["token_ids"]
            own = model(torch.tensor([prompt + ids])).logits[0, len(prompt) - 1 : -1].log_softmax(-1)
            gaps += (own[range(len(ids)), ids] - torch.tensor(each["logprobs"]["token_logprobs"])).abs().tolist()
        found[f"patchswarm/format/{name}/logprob_diff"] = np.mean(gaps)
    return pytest.approx(found, rel=1e-3)


def named(ending, log):
    return {key: value for key, value in log.items() if key.startswith("patchswarm/format/") and key.endswith(ending)}


@pytest.mark.parametrize("corrects", [True, False])
def test_each_format_has_its_share_and_distance_and_the_loss_stays_trls(head, server, caplog, corrects):
    config = {"vllm_importance_sampling_correction": corrects, "num_generations": 3, "max_steps": 2}
    config |= {"per_device_train_batch_size": 3, "gradient_accumulation_steps": 2, "logging_steps": 2}
    config |= {"learning_rate": 1e-9}
    theirs, _ = train_on_own_vllm(server, config)
    server.formats = "bf16", "fp8"  # the seeds of a group are 7, 8 and 9
    ours = train(trainer := grpo(trl_grpo.FleetGRPOTrainer, server, config, hosts=None))
    assert_same((ours["gradients"], ours["logs"]), (theirs["gradients"], theirs["logs"]))
    log = trainer.state.log_history[0]
    assert named("share", log) == {"patchswarm/format/bf16/share": 1 / 3, "patchswarm/format/fp8/share": 2 / 3}
    assert named("diff", log) == true_differences(server)
    assert caplog.text.count("set vllm_importance_sampling_correction=True") == (not corrects)


RANK = """
import json, os, sys, datasets, transformers, trl
from patchswarm.integrations.trl_grpo import FleetGRPOTrainer

model, config, result = sys.argv[1], trl.GRPOConfig(**json.loads(sys.argv[2])), sys.argv[3]
rows = datasets.Dataset.from_dict({"prompt": ["one", "three"]})
trainer = FleetGRPOTrainer(model, lambda completion_ids, **_: [*map(sum, completion_ids)], config, rows, hosts=None)
trainer.train()
if trainer.is_world_process_zero():
    with open(result, "w") as file:
        json.dump(trainer.state.log_history[0], file)
os._exit(0)
"""


@pytest.mark.slow
def test_the_formats_of_all_ranks_are_logged_with_one_warning(head, server, tmp_path):
    server.formats = "bf16", "fp8"
    config = server.config | {"num_generations": 3, "per_device_train_batch_size": 3, "max_completion_length": 6}
    config |= {"max_steps": 1, "generation_kwargs": {"seed": 7}, "vllm_importance_sampling_correction": False}
    (script := tmp_path / "rank.py").write_text(RANK)
    launch = sys.executable, "-P", "-m", "torch.distributed.run", "--nproc-per-node=2", "--master-addr=127.0.0.1"
    line = *launch, f"--master-port={free_port()}", script, server.model, json.dumps(config), tmp_path / "log"
    environment = os.environ | {"GLOO_SOCKET_IFNAME": "lo", "HF_HUB_DISABLE_TELEMETRY": "1"}
    ranks = subprocess.run(line, env=environment, capture_output=True, text=True, check=False)
    assert (ranks.returncode, ranks.stderr.count("several formats")) == (0, 1), ranks.stderr
    log = json.loads((tmp_path / "log").read_text())
    assert named("samples", log) == {"patchswarm/format/bf16/samples": 2, "patchswarm/format/fp8/samples": 4}
    assert named("diff", log) == true_differences(server)


def test_rewards_see_the_formats_and_an_evaluation_demands_its_own(head, server, caplog):
    server.formats, seen = ("bf16", "fp8"), []
    config = {"eval_strategy": "steps", "eval_steps": 1, "per_device_eval_batch_size": 4}
    publish = PatchswarmCallback(every_steps=1)
    rollout = FleetRollout(server.url, publish, hosts=None, eval_formats="BF16")
    trainer = grpo(trl.GRPOTrainer, server, config, callbacks=[publish], rollout_func=rollout)
    trainer.reward_funcs[0] = lambda **columns: seen.append(columns) or reward(**columns)
    trainer.train()
    assert [each["weight_format"] for each in seen] == [["fp8", "bf16"] * 2, ["bf16"] * 4]
    assert seen[0]["device_kind"] == [turn["device_kind"] for (turn,) in seen[0]["fleet_turns"]] == ["H100", "A100"] * 2
    assert trainer.state.log_history[0]["patchswarm/format/fp8/share"] == 0.5
    assert caplog.text.count("several formats") == 1


def test_max_tokens_limits_a_released_scripts_whole_episode(head, server, caplog):
    server.calls_tools, config = True, {"max_completion_length": 200, "generation_kwargs": {"max_tokens": 70}}
    released(trl.GRPOTrainer, server, config, [task.PROMPTS[1]] * 2).train()
    lengths = {(len(each["prompt"]), each["max_tokens"]) for each in server.take()}
    assert len(lengths) > 1
    assert set(map(sum, lengths)) == {min(lengths)[0] + 70}
    assert "all turns together" in caplog.text


def test_a_released_script_needs_only_the_other_class(head, server, caplog):
    trainer = released(trl_grpo.FleetGRPOTrainer, server, {})
    assert_same(train(trainer), train_on_own_vllm(server, {})[0])
    assert (declarer_of(trainer.publisher).declaration.binding, head.labels()) == (True, ["step 0", "step 1"])
    assert "FleetRollout" not in caplog.text


def test_an_evaluation_outside_training_publishes_first_and_needs_the_candidates(head, server, caplog):
    trainer = grpo(trl_grpo.FleetGRPOTrainer, server, {"top_k": 9}, hosts=None)
    vars(trainer.model.generation_config).update(do_sample=True, presence_penalty=1.5, min_p=0.1, max_new_tokens=3)
    assert trainer.evaluate()["eval_reward"] > 0
    assert "ignore presence_penalty=1.5 in generation_config.json" in caplog.text  # TRL sends the other two
    assert "CallbackHandler" not in caplog.text
    server.has_masks = False
    with pytest.raises(RolloutError, match="--return-sampling-mask"):
        trainer.evaluate()
    assert head.labels() == ["step 0"]


@pytest.mark.parametrize(
    ("config", "options", "text"),
    [
        ({"top_p": 0.9}, {}, "top_k > 0"),
        ({"repetition_penalty": 1.1}, {}, "repetition_penalty"),
        ({"loss_type": "vespo"}, {}, "VESPO"),
        ({"vllm_server_base_url": None}, {}, "do not include the router's address"),
        ({}, {"rollout_func": reward}, "would not call"),
        ({}, {"rollout_func": FleetRollout("127.0.0.1:1", PatchswarmCallback("qwen"))}, "both"),
        ({}, {"callbacks": [PatchswarmCallback("qwen")]}, "publishes by itself"),
        ({}, {"peft_config": None}, "served_model"),
    ],
)
def test_what_trl_refuses_with_vllm_or_a_fleet_cannot_do_is_refused(server, config, options, text):
    if "peft_config" in options:
        options = {"peft_config": pytest.importorskip("peft").LoraConfig(task_type="CAUSAL_LM")}
    with pytest.raises((BadInputError, ValueError), match=text):
        grpo(trl_grpo.FleetGRPOTrainer, server, config, stream="qwen", **options)


@pytest.mark.parametrize("name", ["GRPOConfig", "AsyncGRPOConfig"])
def test_every_rollout_setting_of_this_release_is_known(server, name):
    names = {each.name for each in rollout_settings(getattr(trl, name)(**server.config))}
    assert {"min_p", "vllm_server_timeout", "vllm_importance_sampling_clip_max"} <= names <= set(KNOWN.split())
    assert "epsilon" not in names


def test_a_later_rollout_setting_must_have_its_default_but_others_need_not(server):
    doc = "> Parameters that control generation\n typical_p (`float`):\n> Parameters that control it\n gamma (`int`):\n"
    fields = [(name, int, 0) for name in ("typical_p", "gamma", "vllm_beams")]
    later = dataclasses.make_dataclass("GRPOConfig", fields, bases=(trl.GRPOConfig,), namespace={"__doc__": doc})
    later.__module__ = "trl.trainer.grpo_config"
    own = dataclasses.make_dataclass("Own", [("my_rollouts", int, 0)], bases=(later,))
    check_known(own(**server.config, gamma=1, my_rollouts=1, vllm_gpu_memory_utilization=0.5))
    args = own(**server.config, typical_p=1, vllm_beams=2)
    rollout = FleetRollout(server.url, PatchswarmCallback("qwen"))
    for start in (
        lambda: trl_grpo.FleetGRPOTrainer(server.model, reward, args, stream="qwen"),
        lambda: trl_async.FleetAsyncGRPOTrainer(server.model, reward, args, stream="qwen"),
        lambda: rollout([], mock.Mock(args=args)),
    ):
        with pytest.raises(BadInputError, match="would ignore typical_p=1, vllm_beams=2; set typical_p=0"):
            start()


def test_a_method_that_is_missing_or_that_a_subclass_hides_is_refused(server, monkeypatch):
    hiding = type("Mine", (trl_grpo.FleetGRPOTrainer,), {"_generate": lambda *_: None, "__module__": "trl.later"})
    with pytest.raises(BadInputError, match=r"Mine\._generate overrides FleetGRPOTrainer\._generate"):
        grpo(hiding, server, {}, stream="qwen")
    loop = type("Loop", (trl_async.FleetRolloutLoop,), {"_score_group": lambda *_: None, "__module__": "trl.later"})
    with pytest.raises(BadInputError, match=r"Loop\._score_group overrides"):
        type("Mine", (trl_async.FleetAsyncGRPOTrainer,), {"loop_cls": loop})(server.model)
    monkeypatch.delattr(trl.trainer.async_grpo_trainer, "WeightTransferClient")
    with pytest.raises(BadInputError, match=r"TRL has no .*WeightTransferClient"):
        trl_async.FleetAsyncGRPOTrainer(server.model)


async def async_step(trainer, collate):
    """Generate and score one group as the rollout process does, and return its batch, loss and metrics."""
    upstream, worker = trl.trainer.async_grpo_trainer, trainer.rollout_worker
    unused = "rollout_buffer token_allowance heartbeat_value failed_event exception_info_queue metrics_queue"
    shared = dict.fromkeys(unused.split(), mock.Mock()) | {"model_version_value": worker._model_version_value}
    loop = await asyncio.to_thread(trainer.loop_cls, **worker._loop_kwargs, **shared)
    loop._loop.close()
    random.seed(0)
    async with contextlib.AsyncExitStack() as stack:
        loop.session = await stack.enter_async_context(aiohttp.ClientSession())
        if isinstance(loop, trl_async.FleetRolloutLoop):
            loop._connection = await stack.enter_async_context(loop._fleet.endpoint.connect())
        rollouts = [await loop.generate_one(task.PROMPTS[1], [task.spell]) for _ in range(2)]
    group = upstream.RolloutGroup(
        [task.PROMPTS[1]] * 2,
        {},
        [each.completion for each in rollouts],
        [each.completion_ids for each in rollouts],
        [upstream._chain_to_sequences(each)[0] for each in rollouts],
        [each.tool_call_count for each in rollouts],
        [0, 0],
        **dict.fromkeys(("model_version", "group_id", "row_index"), 0),
        **{name: [None, None] for name in ("env_rewards", "rollout_rewards")},
    )
    row = upstream.TreeRow()
    for sample in await loop._score_group(group):
        row.add({name: getattr(sample, name) for name in sample.__slots__})
    batch = collate([[row]])
    trainer.current_gradient_accumulation_steps = 1
    loss = trainer.compute_loss(trainer.model.train(), batch, num_items_in_batch=batch["global_n_tokens"][0])
    gradients = torch.autograd.grad(loss, list(trainer.model.parameters()))
    assert any(each.any() for each in gradients)
    return batch, loss, gradients, {k: v for k, v in trainer._metrics["train"].items() if "perf/" not in k}


def collator_of(trainer):
    return trainer.get_train_dataloader().collate_fn


async def test_the_async_trainer_logs_each_formats_share_and_distance(head, server):
    server.formats, config = ("bf16", "fp8"), server.config | {"token_budget": 1024, "max_steps": 1}
    rows = datasets.Dataset.from_dict({"prompt": task.PROMPTS})
    with task.without_cuda():
        trainer = trl_async.FleetAsyncGRPOTrainer(server.model, reward, trl.AsyncGRPOConfig(**config), rows)
    with mock.patch("random.getrandbits", side_effect=range(9)):
        await async_step(trainer, collator_of(trainer))
    trainer.log({"loss": 0.0})
    log = trainer.publisher.metrics.collect()
    assert named("share", log) == {"patchswarm/format/bf16/share": 0.5, "patchswarm/format/fp8/share": 0.5}
    assert named("diff", log) == true_differences(server)


@pytest.mark.parametrize("top_k", [0, 9])
async def test_async_requests_batches_and_loss_equal_trls(server, top_k):
    server.calls_tools, results, sent = True, [], []
    config = server.config | {"top_k": top_k, "temperature": 0.8, "token_budget": 1024, "max_steps": 1}
    rows = datasets.Dataset.from_dict({"prompt": task.PROMPTS})
    for kind, options in ((trl.AsyncGRPOTrainer, {}), (trl_async.FleetAsyncGRPOTrainer, {"stream": "qwen"})):
        with task.without_cuda(), mock.patch("trl.trainer.async_grpo_trainer.WeightTransferClient"):
            trainer = kind(server.model, reward, trl.AsyncGRPOConfig(**config), rows, tools=[task.spell], **options)
        results.append(await async_step(trainer, collator_of(trainer)))
        sent.append(server.take())
    assert_same(*results)
    assert sent[0] == sent[1]
    assert len(sent[0]) >= 4
