"""TRL's real trainers with tools, through real daemons, gateways and `route`. scripts/demo_rl adds real engines.

The stand-in engine's log-probabilities name the weights that it loaded, so every label is checked against them.
"""

import asyncio
import contextlib
import itertools
import pickle
import re
import threading
from collections import defaultdict
from functools import cache, partial
from pathlib import Path
from types import SimpleNamespace

import aiohttp
import pytest
from aiohttp import web
from support.daemons.local_service import STREAM
from support.daemons.routed_fleet import TokenVllm, fingerprint, routed_fleet
from support.daemons.trainer_head import tensors_of
from support.timing import PATIENCE_S, wait_until

from patchswarm import BadInputError, Publisher
from patchswarm.daemon.gateway.access import Access
from patchswarm.daemon.integrations.endpoint import Answer
from patchswarm.daemon.trainer.publisher import declarer_of
from patchswarm.integrations import trl_async, trl_grpo
from patchswarm.integrations.trl import PatchswarmCallback, RolloutError

pytestmark = [pytest.mark.extended, pytest.mark.filterwarnings("ignore")]  # the frameworks' own
trl, datasets, torch = (pytest.importorskip(name) for name in ("trl", "datasets", "torch"))
transformers, safetensors = pytest.importorskip("transformers"), pytest.importorskip("safetensors.torch")
task = pytest.importorskip("demo_rl.tool_task")

TOKEN = "a-token-of-sixteen-characters"
CALL = '<c>{"name": "spell", "arguments": {"n": 1}}</c><|endoftext|>'
RESULT = "tool:B<|endoftext|>assistant:"


class ToolCallingVllm(TokenVllm):
    """Calls the tool until the conversation has as many results as the user's digit modulo 3, and then answers."""

    def __init__(self, tokenizer):
        super().__init__()
        self.tokenizer, self.has_aborted = tokenizer, False

    async def completions(self, request):
        if not self.has_aborted:  # no trainer may take this for a whole turn
            self.has_aborted = True
            choice = {"token_ids": [0], "logprobs": {"token_logprobs": [-1.0]}, "finish_reason": "abort"}
            return web.json_response({"choices": [choice]})
        self.remember(request, body := await request.json())
        if body.get("model", self.served_name) != self.served_name or body["max_tokens"] < 1:
            return self._error("unknown model, or no room for a token")
        prompt = self.tokenizer.decode(body["prompt"])
        is_done = prompt.count("tool:") >= int(prompt.removeprefix("user:")[0]) % 3
        text = f"{body['seed'] % 997}<|endoftext|>" if is_done else CALL
        ids = self.tokenizer.encode(text)[: body["max_tokens"]]
        top = [{f"token_id:{each}": self.weights} for each in ids]
        logprobs = {"token_logprobs": [self.weights] * len(ids), "top_logprobs": top}
        logprobs["tokens"] = [f"token_id:{each}" for each in ids]
        choice = {"prompt_token_ids": body["prompt"], "token_ids": ids, "logprobs": logprobs}
        return web.json_response({"choices": [choice]})

    async def server_info(self, request):
        if request.query.get("config_format") != "json":
            return await super().server_info(request)
        model = {"logprobs_mode": "processed_logprobs", "generation_config": "vllm"}
        config = {"parallel_config": None, "model_config": model}
        return web.json_response({"vllm_config": config})


class Observer(transformers.TrainerCallback):
    """Records each version's fingerprint, and keeps the west host at version 2 by leasing both of its slots."""

    def __init__(self, fleet):
        self.fleet, self.versions, self.leases = fleet, {}, contextlib.ExitStack()

    def on_step_begin(self, _args, state, _control, **_):
        if (version := state.global_step + 1) <= 2:
            self.fleet.publisher.wait_fleet(version, hosts=2)
            self.leases.enter_context(self.fleet.west.client.lease("qwen", version, 300))

    def on_train_begin(self, _args, state, _control, model, **_):
        self.versions[fingerprint(model.get_input_embeddings().weight)] = state.global_step + 1

    on_step_end = on_train_begin

    def on_train_end(self, *_, **__):
        self.leases.close()


@pytest.fixture
def model(tmp_path, monkeypatch):
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_DISABLE_TELEMETRY", True)
    return task.write_tool_model(tmp_path / "model")


@pytest.fixture
async def fleet(model, request):
    """A head, a router and two hosts. The parameter is how long west holds a request for a newer version."""
    tokenizer = transformers.AutoTokenizer.from_pretrained(model)
    gateways = [{"access": Access(token=TOKEN), "patience_s": patience_s} for patience_s in (1000, request.param)]
    async with routed_fleet(partial(ToolCallingVllm, tokenizer), *gateways) as fleet:
        loop, fleet.tokenizer = asyncio.get_running_loop(), tokenizer
        fleet.wait_routed = cache(lambda: asyncio.run_coroutine_threadsafe(fleet.routed(), loop).result(PATIENCE_S))
        yield fleet


def settings(tmp_path, **more):
    """Weight decay makes every step change the weights."""
    quiet = {"report_to": "none", "save_strategy": "no", "disable_tqdm": True, "gradient_checkpointing": False}
    training = {"learning_rate": 0.01, "weight_decay": 5.0, "num_generations": 2, "use_cpu": True, "bf16": False}
    return {"output_dir": str(tmp_path / "out"), **quiet, **training, **more}


def prompts(*digits):
    return datasets.Dataset.from_dict({"prompt": [task.PROMPTS[digit] for digit in digits]})


def turns_of(tokenizer, ids, mask, logprobs, versions):
    """Check the masks, and return the length and true version of each generated turn."""
    turns = []
    for trained, group in itertools.groupby(zip(mask, ids, logprobs, strict=True), key=lambda each: each[0]):
        _, tokens, values = zip(*group, strict=True)
        (value,) = set(values)
        if trained:
            assert "tool:" not in tokenizer.decode(tokens)
            turns.append((len(tokens), versions[value]))
        else:
            assert (tokenizer.decode(tokens), value) == (RESULT, 0.0)
    return turns


def labelled(episode):
    return [(turn["tokens"], turn["weight_version"]) for turn in episode["fleet_turns"]]


def sessions(engine):
    return [headers["x-session-id"] for headers in engine.headers]


@pytest.mark.parametrize("fleet", [1000], indirect=True)
async def test_grpo_runs_every_turn_on_one_host_with_its_true_version(fleet, model, tmp_path):
    observer, batches, journal = Observer(fleet), [], tmp_path / "journal"

    class Speller:
        def reset(self, **_):
            fleet.wait_routed()

        def spell(self, n: int) -> str:
            """Return a letter.

            Args:
                n: A digit.
            """
            if len(observer.versions) == 3:  # west moves from version 2 to 3 between two turns
                observer.leases.close()
                fleet.publisher.wait_fleet(3, hosts=2)
            return task.spell(n)

    class Trainer(trl_grpo.FleetGRPOTrainer):
        def _generate_and_score_completions(self, inputs):
            batches.append(super()._generate_and_score_completions(inputs))
            return dict(batches[-1])

    room = 2 * len(fleet.tokenizer.encode(CALL + RESULT))  # the second tool result fills the episode
    config = trl.GRPOConfig(
        **settings(tmp_path, max_steps=3, logging_steps=1, per_device_train_batch_size=8, max_completion_length=room),
        vllm_server_base_url=fleet.endpoint,
    )
    trainer = Trainer(
        str(model),
        partial(task.reward, journal=journal),
        config,
        prompts(0, 1, 2, 4),
        callbacks=[observer],
        stream=fleet.publisher,
        max_lag=1,
        token=TOKEN,
        environment_factory=Speller,
    )
    await asyncio.to_thread(trainer.train)

    async with aiohttp.ClientSession(headers={"Authorization": f"Bearer {TOKEN}"}) as session:
        assert (await session.get(f"http://{fleet.endpoint}/v1/completions")).status == 405  # how TRL finds a route
    calls = task.read_journal(journal)
    for batch, episodes in zip(batches, calls, strict=True):
        assert sorted(len(each["fleet_turns"]) for each in episodes) == [1, 1, 2, 2, 2, 2, 2, 2]
        for row, episode in enumerate(episodes):
            names, length = ("completion_ids", "tool_mask", "sampling_per_token_logps"), len(episode["completion_ids"])
            truth = turns_of(
                fleet.tokenizer, *(batch[name][row, :length].tolist() for name in names), observer.versions
            )
            assert labelled(episode) == truth
            assert (episode["weight_version"], episode["weight_version_end"]) == (truth[0][1], truth[-1][1])
            assert {turn["gateway"] for turn in episode["fleet_turns"]} == {episode["gateway"]}
    spans = {(each["gateway"], each["weight_version"], each["weight_version_end"]) for each in calls[2]}
    assert (fleet.west.address, 2, 3) in spans
    east, west = sessions(fleet.east.engine), sessions(fleet.west.engine)
    assert (len(set(east)) + len(set(west)), len(east) + len(west)) == (3 * 8, 3 * 14)
    requests = fleet.east.engine.generated + fleet.west.engine.generated
    assert len({each["seed"] for each in requests}) == len(requests)
    assert all(each["stop_token_ids"] == [fleet.tokenizer.eos_token_id] for each in requests)
    lags = [sum(step - each["weight_version"] for each in call) / 8 for step, call in enumerate(calls, 1)]
    assert [log["patchswarm/sample_lag_mean"] for log in trainer.state.log_history[:3]] == lags


class ThreadAsProcess(threading.Thread):
    """Runs the rollout process's code on pickled arguments, without the seconds that it takes to import TRL again."""

    pid = _popen = 0

    def __init__(self, args, **options):
        super().__init__(args=(*pickle.loads(pickle.dumps(args[:2])), *args[2:]), **options)

    def join(self, timeout):
        super().join(max(timeout, 120))  # a thread cannot be terminated


@task.without_cuda()
def async_trainer(model, tmp_path, publisher, endpoint="127.0.0.1:1", config=None, **options):
    fixed = {"token_budget": 256, "max_completion_length": 64, "vllm_server_base_url": endpoint}
    return trl_async.FleetAsyncGRPOTrainer(
        str(model),
        partial(task.reward, journal=tmp_path / "journal"),
        trl.AsyncGRPOConfig(**settings(tmp_path, **(fixed | (config or {})))),
        prompts(1, 2, 4, 5),
        stream=publisher,
        **options,
    )


@pytest.mark.slow
@pytest.mark.parametrize("fleet", [0.5], indirect=True)
async def test_async_grpo_counts_staleness_from_the_weights_that_generated(fleet, model, tmp_path, monkeypatch):
    monkeypatch.setattr("trl.trainer.async_grpo_trainer._scrub_child_env", lambda: None)
    observer, consumed, loops = Observer(fleet), [], []
    monkeypatch.setattr(trl_async.FleetRolloutLoop, "setup", lambda loop: asyncio.sleep(0, loops.append(loop)))

    class Pace(transformers.TrainerCallback):
        """Lets generation run one group further than TRL allows, and east catch up, whatever the machine's load."""

        def on_step_begin(self, *_, **__):
            def is_ahead():
                return not loops[0]._fits_token_allowance() and not loops[0]._rollouts_unqueued

            wait_until(is_ahead)
            # After a large step, TRL's allowance can stop generation until west's version is too old.
            loops[0]._token_allowance.value = loops[0]._produced_tokens + 1
            wait_until(is_ahead)

        def on_log(self, *_, **__):
            fleet.publisher.wait_fleet(hosts=1, timeout_s=120)

    config = {"max_steps": 9, "max_staleness": 3, "max_concurrent_rollouts": 1, "temperature": 0.9}
    options = {"tools": [task.spell], "callbacks": [observer, Pace()], "max_lag": 3, "token": TOKEN}
    trainer = async_trainer(model, tmp_path, fleet.publisher, fleet.endpoint, config, **options)
    start = trainer.rollout_worker.start
    task.observe_samples(trainer, lambda sample: consumed.append((trainer.state.global_step + 1, sample)))
    trainer.rollout_worker._mp_ctx = SimpleNamespace(Process=ThreadAsProcess)
    trainer.rollout_worker.start = lambda: (fleet.wait_routed(), start())
    await asyncio.to_thread(trainer.train)

    assert sorted(observer.versions.values()) == list(range(1, 11))
    groups, scored = (
        defaultdict(list),
        [episode for call in task.read_journal(tmp_path / "journal") for episode in call],
    )
    for _, sample in consumed:
        first = sample.completion_mask.argmax()
        fields = (each[first:].tolist() for each in (sample.input_ids, sample.completion_mask, sample.old_log_probs))
        truth = turns_of(fleet.tokenizer, *fields, observer.versions)
        assert truth in [labelled(each) for each in scored if each["completions"] == sample.completion]
        groups[sample.group_id] += [version for _, version in truth]
    whole = [(now, sample) for now, sample in consumed if sample.group_id != consumed[-1][1].group_id]
    assert [each.model_version for _, each in whole] == [min(groups[each.group_id]) for _, each in whole]
    assert any(len(set(versions)) > 1 and min(versions) == 2 for versions in groups.values()), "west did not lag"

    staleness, logs = [now - sample.model_version for now, sample in consumed], trainer.state.log_history
    assert sum(log.get("sample/dropped_stale_count", 0) for log in logs) == sum(each > 3 for each in staleness) > 0
    assert max(log.get("sample/staleness_max", 0) for log in logs) == max(each for each in staleness if each <= 3)
    assert [log.get("patchswarm/sample_lag_max") for log in logs[:9]] == [
        log.get("sample/staleness_max") for log in logs[:9]
    ]
    # Once version 2 is too old, west gets no requests. An episode leaves its host only for that reason.
    assert {len(each["fleet_turns"]) for each in scored} == {2, 3}
    hosts = {(each["fleet_turns"][0]["gateway"], each["gateway"]) for each in scored}
    assert (fleet.west.address,) * 2 in hosts
    assert (fleet.east.address, fleet.west.address) not in hosts
    assert scored[-1]["weight_version"] > 2
    assert fleet.east.engine.count("/pause") <= 10, "only the gateway pauses the engine"


@pytest.mark.parametrize(
    ("options", "text"),
    [
        ({"config": {"token_budget": None}}, "token_budget"),
        ({"max_lag": -1}, "max_lag"),
        ({"callbacks": [PatchswarmCallback("qwen")]}, "publishes by itself"),
        ({"lora": {}}, "served_model"),
        ({"lora": {"use_dora": True}, "served_model": "policy"}, "DoRA"),
    ],
)
def test_async_settings_that_cannot_work_are_refused(model, tmp_path, options, text):
    if "lora" in options:
        options = options | {"peft_config": pytest.importorskip("peft").LoraConfig(**options["lora"])}
        del options["lora"]
    with pytest.raises(BadInputError, match=text):
        async_trainer(model, tmp_path, "qwen", **options)
    assert isinstance(trl.trainer.async_grpo_trainer.WeightTransferClient, type)


def sync(trainer, step):
    """Do what TRL does when training begins, and after each step, without a rollout process."""
    trainer.state.global_step = step
    trainer._sync_weight()
    return trainer.model_version, trainer.rollout_worker.model_version


@pytest.fixture
def ready(monkeypatch):
    monkeypatch.setattr("patchswarm.daemon.integrations.endpoint.Connection.wait_ready", lambda _: asyncio.sleep(0))


@pytest.mark.parametrize("blocking", [True, False])
def test_async_versions_are_the_streams_until_somebody_else_publishes(head, ready, model, tmp_path, blocking):
    other = Publisher(STREAM, client=head.client)
    other.publish(model, label="an earlier run")
    options = {"config": {"weight_sync_steps": 2}, "publish_options": {"blocking": blocking}}
    trainer = async_trainer(model, tmp_path, None, **options)
    trainer.model_version = 70  # as TRL restores it from a checkpoint
    assert [sync(trainer, step) for step in (5, 6, 8)] == [(2, 2), (3, 3), (4, 4)]
    trainer.publisher.flush()
    assert head.labels() == ["an earlier run", "step 5", "step 6", "step 8"]
    other.publish(model)
    if not blocking:
        sync(trainer, 10)
    with pytest.raises(RolloutError, match=r"version 6 .* instead of 5"):
        sync(trainer, 12)


@pytest.mark.parametrize("blocking", [True, False])
def test_numbers_that_a_new_head_skips_make_no_sample_stale(head, ready, model, tmp_path, blocking):
    trainer = async_trainer(model, tmp_path, None, config={"max_staleness": 2}, publish_options={"blocking": blocking})
    dataset = trainer._rollout_dataset = SimpleNamespace()
    service, publish, oldest = head.api.service, head.api.service.publishing, []

    async def skipping(*arguments):
        service.current += 3 * (service.current == 2)
        return await publish(*arguments)

    sync(trainer, 0)
    service.publishing = skipping
    for step in range(1, 5):
        sync(trainer, step)
        trainer._check_published()
        oldest.append((trainer.rollout_worker.model_version, trainer.model_version - dataset.max_staleness))
    assert oldest == [(2, 0), (6, 1), (7, 2), (8, 6)]


@pytest.mark.parametrize(("free_bytes", "lag", "blocks"), [(1 << 40, 1, False), (1 << 30, 1, True), (1 << 40, 0, True)])
def test_async_steps_are_published_in_the_background_if_that_helps_and_fits(
    head, ready, model, tmp_path, monkeypatch, free_bytes, lag, blocks
):
    monkeypatch.delenv("PATCHSWARM_STAGING")
    monkeypatch.setattr("patchswarm.daemon.trainer.staging.root_of", lambda _: tmp_path / "staging")
    monkeypatch.setattr("patchswarm.daemon.trainer.host_copy.free_memory_bytes", lambda: free_bytes)
    trainer = async_trainer(model, tmp_path, None, max_lag=lag, publish_options={"blocking": "auto"})
    assert [sync(trainer, step) for step in (0, 1)] == [(1, 1), (2, 2)]
    assert (trainer._publish._pending is None) == blocks
    for step, event in enumerate(("on_save", "on_train_end"), 2):  # before any other callback gets the event
        sync(trainer, step)
        getattr(trainer.callback_handler.callbacks[0], event)(trainer.args, trainer.state, trainer.control)
        assert (trainer.publisher._pending, trainer.publisher.last.label) == (None, f"step {step}")
    trainer._check_published()
    assert head.labels() == [f"step {step}" for step in range(4)]


@pytest.mark.parametrize("choice", [None, True])
def test_async_settings_bind_on_request_and_then_replace_trls_check(head, ready, model, tmp_path, choice):
    config = {"top_k": 9, "score_centering": True, "num_sampler_logprobs": 30}
    sync(trainer := async_trainer(model, tmp_path, None, config=config, engine_settings=choice), 0)
    declared = declarer_of(trainer.publisher).declaration
    assert (declared.settings.sampling_mask, declared.settings.max_logprobs) == (True, 30)
    assert declared.binding == trainer.rollout_worker._loop_kwargs["fleet"].is_bound == bool(choice)


def test_an_async_lora_run_publishes_its_adapter(head, ready, model, tmp_path):
    lora = pytest.importorskip("peft").LoraConfig(r=2)
    assert sync(async_trainer(model, tmp_path, None, peft_config=lora, served_model="policy"), 0) == (1, 1)
    assert {".lora_" in name for name in tensors_of(head.path())} == {True}


@pytest.fixture
def rollout_loop(model, tmp_path):
    """Builds a loop class in this process, as the rollout process does. The run's first version is 5."""
    with contextlib.ExitStack() as stack:

        def build(loop_cls, **options):
            worker = async_trainer(model, tmp_path, "qwen", **options).rollout_worker
            worker.update_model_version(5)
            unused = "rollout_buffer token_allowance heartbeat_value failed_event exception_info_queue metrics_queue"
            shared = dict.fromkeys(unused.split()) | {"model_version_value": worker._model_version_value}
            loop = loop_cls(**worker._loop_kwargs, **shared)
            stack.callback(loop._loop.close)
            return worker, loop

        yield build


async def test_async_requests_never_reach_back_into_an_earlier_run_or_past_max_staleness(rollout_loop):
    options = {"config": {"max_staleness": 2}, "max_lag": 9, "served_model": "policy"}
    (worker, loop), bodies = rollout_loop(trl_async.FleetRolloutLoop, **options), []

    async def generate(_path, body, *_):
        bodies.append(body())
        return Answer({"choices": [{"token_ids": [1]}]}, 5, 5, "east")

    loop._connection = SimpleNamespace(generate=generate)
    for version in (5, 6, 7):
        worker.update_model_version(version)
        await loop._post("/v1/completions", {"model": "a/path", "cache_salt": "v5"})
    assert bodies == [{"model": "policy", "weight_version": {"min_version": 5}}] * 3
    worker.update_model_version(8)
    with pytest.raises(RolloutError, match="outside 6 to 8"):
        await loop._post("/v1/completions", {})


async def test_a_custom_loop_cannot_return_turns_of_unknown_versions(rollout_loop):
    upstream = trl.trainer.async_grpo_trainer

    class Loop(trl_async.FleetRolloutLoop):
        async def generate_one(self, *_, **__):
            return upstream.Rollout([], [1], [upstream.TurnRecord([0], [1], [-1.0])])

    with pytest.raises(RolloutError, match="generate_one_turn"):
        await rollout_loop(Loop)[1].generate_one([], [])


def test_the_documented_async_recipe_builds_a_trainer(model, tmp_path):
    page, names = (Path(__file__).parents[3] / "docs" / "frameworks" / "trl.md").read_text(), {}
    exec(re.search(r"```python\n(from trl import Async.*?)```", page, re.DOTALL)[1], names)
    with task.without_cuda():
        trainer = names["make_async_trainer"](str(model), task.reward, prompts(0), **settings(tmp_path))
    assert (trainer.publisher.stream, trainer.weight_transfer) == ("policy", None)
