"""Let SkyRL publish its policy and generate on the fleet.

    use_fleet(BasePPOExp(cfg), "10.0.0.5:8100", "policy", engine_settings=True).run()

SkyRL's own client for external servers needs routes that only SkyRL's vLLM has, and it cannot ask for a version.
"""

from __future__ import annotations

import asyncio
import contextlib
import importlib
import inspect
import logging
import os
import secrets
import sys
from collections import Counter
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextvars import ContextVar
from dataclasses import dataclass, field
from functools import partial, wraps
from operator import attrgetter
from typing import Any, Final, TypeVar

import numpy as np

from ..errors import BadInputError
from ..ipc.engine_settings import Declaration
from ..ipc.formats import Formats
from ..trainer.collective import distributed
from ..trainer.export.megatron import MegatronModel
from ..trainer.export.side_files import local_copy
from ..trainer.metrics import TrainerMetrics
from ..trainer.publisher import Publisher, declarer_of, metrics_of
from ..trainer.sample_formats import joined_labels
from .completion import Completer
from .endpoint import Answer, Endpoint, RolloutError, demanded
from .engines import Request, Tokens, VllmResponse
from .host_settings import OPT_IN, Choice, declare
from .known_settings import Setting, fields_of, framework_class, refuse_unknown
from .patching import require
from .rank_publisher import RankPublisher, Report, combined
from .releases import warn_if_untested
from .settings import formats_for, settings_of

T = TypeVar("T")

_ENGINE: Final = "generator.inference_engine"
_REFUSED: Final = {
    "trainer.placement.colocate_all": "set it to false, because the engines run on other hosts",
    "trainer.policy.model.lora.rank": "train without LoRA",
    "trainer.fully_async.simulate_training": "set it to false",
    "generator.vision_language_generator": "train on text",
    f"{_ENGINE}.fp8_weight_sync_mode": "remove it, and pass quantize_like= or formats= with the engines' checkpoint",
}
_FOR_HOSTS: Final = ("speculative_config", "enable_pd", "served_model_name")
_SAMPLING: Final = (
    "max_generate_length repetition_penalty temperature top_p min_p top_k logprobs stop additional_kwargs"
)
KNOWN: Final = {
    "generator": """
        inference_engine sampling_params eval_sampling_params n_samples_per_prompt eval_n_samples_per_prompt batched
        max_turns max_input_length chat_template chat_template_kwargs use_conversation_multi_turn use_cache_salt
        append_eos_token_after_stop_str_in_multi_turn zero_reward_on_non_stop apply_overlong_filtering
        step_wise_trajectories merge_stepwise_output vision_language_generator
    """,
    "generator.sampling_params": _SAMPLING,
    "generator.eval_sampling_params": _SAMPLING,
    _ENGINE: """
        model_dtype language_model_only enable_return_routed_experts enable_return_sample_support_set engine_init_kwargs
        num_engines served_model_name speculative_config enable_pd fp8_weight_sync_mode fp8_weight_sync_exclude_modules

        backend run_engines_locally external_proxy_url external_server_urls router_init_kwargs num_prefill
        prefill_init_kwargs decode_init_kwargs weight_sync_backend weight_transfer_threshold_cuda_ipc_GB
        delta_weight_sync offload_kv_for_weight_sync tensor_parallel_size pipeline_parallel_size expert_parallel_size
        data_parallel_size distributed_executor_backend vllm_v1_disable_multiproc enable_prefix_caching
        enable_chunked_prefill max_num_batched_tokens max_num_seqs enforce_eager gpu_memory_utilization
        use_expandable_segments fully_sharded_loras scale_moe_lora_rank enable_ray_prometheus_stats
    """,
}
"""The rollout settings of the tested release, by section. Those after the empty line only tune SkyRL's own engines."""
_INPUTS: Final = """
    prompts prompt_token_ids sampling_params session_ids mm_features cache_salt routed_experts_prompt_starts
    return_sample_support
"""
_REMEDY: Final = "set trainer.algorithm.off_policy_correction.tis_ratio_type=token, or policy_loss_type=dppo"


@dataclass
class _Generation:
    """The requirements of one `generator.generate` call's requests, and the versions and formats that answered them.

    `oldest` and `origins` are by session. In `origins`, a request without one is under its place in its batch.
    """

    demand: Mapping[str, Any] = field(default_factory=dict)
    oldest: dict[str, int] = field(default_factory=dict)
    origins: dict[object, list[Mapping[str, str]]] = field(default_factory=dict)

    def format_of(self, session: str, place: tuple[int, int]) -> str | None:
        """Return a trajectory's format. If its requests cannot be told apart, it is known only if all had the same."""
        if own := self.origins.get(session) or self.origins.get(place):
            return joined_labels(own).get("weight_format")
        names = {each.get("weight_format") for parts in self.origins.values() for each in parts}
        return names.pop() if len(names) == 1 else None


_GENERATION: Final[ContextVar[_Generation]] = ContextVar("generation")


def use_fleet(
    experiment: T,
    endpoint: str,
    stream: str | Publisher | None = None,
    *,
    engine_settings: Choice = None,
    token: str | None = None,
    ca_file: str | os.PathLike[str] | None = None,
    timeout_s: float = 1800.0,
    formats: Formats | None = None,
    eval_formats: str | Sequence[str] | None = None,
    **publish_options: Any,
) -> T:
    """Make an experiment publish each weight update, and generate on vLLM hosts outside Ray. Returns the experiment.

    Args:
        experiment: A `BasePPOExp` that has not run yet. A subclass keeps its own trainer and generator.
        endpoint: The URL of `patchswarm route`, or of one gateway. Separate several routers by commas.
        stream: A stream's name or a Publisher. The default is $PATCHSWARM_STREAM.
        engine_settings: With True, the hosts must have the settings that SkyRL would give to vLLM. A mapping overrides
            some of them. By default, a host that differs is only reported.
        token: The gateways' bearer token. The default is $PATCHSWARM_GATEWAY_TOKEN.
        ca_file: The CA of an https endpoint. The default is the system's.
        timeout_s: The limit for each request with its retries, and for a rank's response during a publish.
        formats: Publish each update in several formats; see `Publisher`.
        eval_formats: The formats that may answer in an evaluation, such as "bf16". By default any may.
        **publish_options: Arguments of `Publisher.publish_model`, such as `dtype` and `quantize_like`.

    Raises:
        BadInputError: An option is unknown, or the experiment's configuration asks for what the fleet cannot do.
    """
    target: Any = experiment
    warn_if_untested("skyrl")
    _check(target.cfg, publish_options)
    require("skyrl", (type(target), "get_trainer get_inference_client"))
    stream = stream or settings_of().stream
    formats = formats_for(stream, formats, **{key: publish_options.get(key) for key in ("quantize_like", "fp8_block")})
    options = {**publish_options, "timeout_s": timeout_s, **({"formats": formats} if formats else {})}
    get_trainer, engine = target.get_trainer, target.cfg.generator.inference_engine
    name = engine.served_model_name or (stream if isinstance(stream, str) else stream.stream)
    per_engine = importlib.import_module("skyrl.env_vars").SKYRL_GENERATE_CONCURRENCY_PER_ENGINE
    completer = Completer(
        Endpoint.of(endpoint, token, ca_file, timeout_s).checked(), VllmResponse, engine.served_model_name
    )
    limit, declaration = per_engine * engine.num_engines, _declaration(target.cfg.generator, stream, engine_settings)
    client = FleetClient(completer, name, target.tokenizer, target.cfg.generator, limit, declaration)
    client.eval_demand = demanded(eval_formats, formats)
    if engine.enable_return_sample_support_set:
        client.has_support_logprobs = bool(target.cfg.trainer.algorithm.enable_score_centering)

    def get_fleet_trainer(*args: Any, **kwargs: Any) -> Any:
        trainer = get_trainer(*args, **kwargs)
        require("skyrl", (type(trainer), "build_models convert_to_training_input"))
        trainer.build_models = partial(_build_models, trainer, trainer.build_models, client, stream, options)
        return trainer

    target.get_inference_client, target.get_trainer = lambda: client, get_fleet_trainer
    return experiment


def _check(cfg: Any, publish_options: Mapping[str, Any]) -> None:
    known = set(inspect.signature(Publisher.publish_model).parameters) - {"self", "model", "label"}
    if unknown := publish_options.keys() - known:
        raise BadInputError(
            f"use_fleet has no option {', '.join(sorted(unknown))}", remedy=f"use any of {', '.join(sorted(known))}"
        )
    for key, remedy in _REFUSED.items():
        if value := attrgetter(key)(cfg):
            raise BadInputError(f"use_fleet does not support {key}={value}", remedy=remedy)
    for section, names in KNOWN.items():
        config, prefix = attrgetter(section)(cfg), f"{section}."
        settings = fields_of(framework_class("skyrl", config), config, prefix)
        refuse_unknown("skyrl", settings, " ".join(prefix + name for name in names.split()))
    if cfg.trainer.fully_async.enabled:
        difference = (
            "a turn keeps its KV cache through an update, unless the hosts have --commit-mode quiesce"
            if cfg.trainer.fully_async.clear_kv_cache_on_weight_sync
            else "a trajectory's KV cache is recomputed after an update, unless the hosts have --prefix-cache session"
        )
        logging.getLogger("patchswarm").warning("unlike with SkyRL's own engines, %s", difference)


def _declaration(generator: Any, stream: str | Publisher, choice: Choice) -> Declaration:
    """Return the settings of SkyRL's `build_vllm_cli_args` that change results."""
    engine = generator.inference_engine
    settings = {
        "logprobs_mode": "processed_logprobs",
        "sampling_defaults": "engine",
        "dtype": engine.model_dtype,
        "language_model_only": engine.language_model_only or None,
        "routed_experts": engine.enable_return_routed_experts or None,
    }
    given = {name: getattr(engine, name) for name in _FOR_HOSTS} | dict(engine.engine_init_kwargs)
    publisher = Publisher(stream) if isinstance(stream, str) else stream
    top = generator.sampling_params.top_k if engine.enable_return_sample_support_set else 0
    declare(publisher, choice, settings, engine_kwargs=given, top_logprobs=top)
    return declarer_of(publisher).declaration or Declaration()


def _build_models(
    trainer: Any,
    build: Callable[..., None],
    client: FleetClient,
    stream: str | Publisher,
    options: Mapping[str, Any],
    policy_worker: Any,
    *other_workers: Any,
) -> None:
    """Build the models with a policy worker that can publish, and replace the weight sync."""
    base = policy_worker.__ray_actor_class__
    worker = type(base.__name__, (PublishingWorker, base), {})
    build(importlib.import_module("ray").remote(num_gpus=1)(worker), *other_workers)
    require("skyrl", (type(trainer.dispatch), "init_weight_sync_state save_weights_for_sampler"))
    metrics = TrainerMetrics()
    _record_samples(trainer, client, metrics)

    async def publish() -> int:
        arguments = stream, options, client.declaration, trainer.global_step
        calls = trainer.policy_model.async_run_ray_method("pass_through", "publish_to_fleet", *arguments)
        numbers, measured = combined(await asyncio.gather(*calls))
        trainer.all_metrics.update(measured | metrics.collect())
        client.repeated.update(numbers[:-1])
        return int(numbers[-1])

    trainer.dispatch.init_weight_sync_state = lambda _client: None
    trainer.dispatch.save_weights_for_sampler = partial(client.update, publish)


def _record_samples(trainer: Any, client: FleetClient, metrics: TrainerMetrics) -> None:
    """Note each trajectory's oldest version and format, and count them once SkyRL trains on its prompt's group."""
    generate, convert = trainer.generator.generate, trainer.convert_to_training_input
    groups: dict[str, dict[int, tuple[int | None, str | None]]] = {}
    rows: list[str | None] = []

    @wraps(generate)
    async def generate_and_note(input_batch: Mapping[str, Any], *args: Any, **kwargs: Any) -> Any:
        is_training = getattr(input_batch.get("batch_metadata"), "training_phase", "train") == "train"
        before = _GENERATION.set(own := _Generation({} if is_training else client.eval_demand))
        try:
            output = await generate(input_batch, *args, **kwargs)
        finally:
            _GENERATION.reset(before)
        if is_training:
            of_batch = min(own.oldest.values(), default=None)  # for a generator that does not name its sessions so
            for at, each in enumerate(ids := input_batch.get("trajectory_ids") or ()):
                labels = own.oldest.get(each.to_string(), of_batch), own.format_of(each.to_string(), (at, len(ids)))
                groups.setdefault(each.instance_id, {})[each.repetition_id] = labels
        return output

    def convert_and_count(generator_output: Any, uids: list[str], *args: Any, **kwargs: Any) -> Any:
        trained = {uid: groups.pop(uid, {}) for uid in dict.fromkeys(uids)}
        samples = [each for group in trained.values() for each in group.values()]
        metrics.add_samples([version for version, _ in samples], client.weight_version)
        metrics.add_formats(name for _, name in samples)
        rows.clear()
        if any(name for _, name in samples):
            rows.extend(_row_formats(trained, uids, generator_output.get("trajectory_ids")))
            if generator_output.get("rollout_logprobs") is None or not _corrects(trainer.cfg.trainer.algorithm):
                metrics.warn_if_mixed(_REMEDY)
        return convert(generator_output, uids, *args, **kwargs)

    def forward_and_compare(forward: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        batch = forward(*args, **kwargs)
        columns = [batch.get(name) for name in ("rollout_logprobs", "action_log_probs", "loss_mask")] if rows else []
        if columns and all(each is not None for each in columns):  # some losses skip the policy's forward pass
            metrics.add_logprobs(rows, *(each[: len(rows)] for each in columns))  # padding follows
        return batch

    trainer.generator.generate, trainer.convert_to_training_input = generate_and_note, convert_and_count
    if forward := getattr(trainer, "fwd_logprobs_values_reward", None):
        trainer.fwd_logprobs_values_reward = partial(forward_and_compare, forward)


def _row_formats(groups: Mapping[str, Mapping[int, tuple[Any, str | None]]], uids: list[str], ids: Any) -> list[Any]:
    """Return the format of each row of a batch. Without the IDs of step-wise training, groups keep their order."""
    found, seen = [], Counter[str]()
    for at, uid in enumerate(uids):
        order = list(groups[uid]) or [0]
        repetition = ids[at].repetition_id if ids else order[seen[uid] % len(order)]
        found.append(groups[uid].get(repetition, (None, None))[1])
        seen[uid] += 1
    return found


def _corrects(algorithm: Any) -> bool:
    """Return whether the loss uses the sampler's logprobs."""
    given = algorithm.off_policy_correction
    names = "tis_ratio_type sequence_mask_metric outlier_token_is_threshold_low outlier_token_is_threshold_high"
    return bool(
        any(getattr(given, name) is not None for name in names.split())
        or None not in (given.token_mask_is_threshold_low, given.token_mask_is_threshold_high)
        or algorithm.policy_loss_type in {"dppo", "rollout_is"}
        or (algorithm.policy_loss_type == "cispo" and algorithm.cispo.cispo_anchor == "rollout")
        or algorithm.enable_score_centering
    )


class PublishingWorker:
    """A mixin for SkyRL's policy workers, with FSDP or Megatron."""

    _patchswarm: tuple[RankPublisher, Any] | None = None

    def publish_to_fleet(
        self, stream: str | Publisher, options: Mapping[str, Any], declaration: Declaration, step: int
    ) -> Report:
        """Publish this rank's shards."""
        worker: Any = self
        is_megatron = worker.cfg.strategy == "megatron"
        if self._patchswarm is None:
            base, options = local_copy(worker.cfg.policy.model.path), dict(options)
            formats = options.pop("formats", None)
            given = Publisher(stream, side_files=base, formats=formats) if isinstance(stream, str) else stream
            self._patchswarm = (
                RankPublisher(given, base, options, declaration, OPT_IN),
                MegatronModel(worker.actor_module, worker.bridge)
                if is_megatron
                else _described_truly(worker.model.model),
            )
        rank, model = self._patchswarm
        with metrics_of(rank.publisher).publishing():
            if is_megatron:  # MXFP8 parameters need the optimizer's help before they are gathered
                module = importlib.import_module("skyrl.backends.skyrl_train.workers.megatron.param_sync")
                module.sync_params_for_export(worker.actor_module, worker.optimizer)
            rank.publisher.publish_model(model, label=f"step {step}", **rank.options)
        return rank.report()


def _described_truly(model: Any) -> Any:
    """Correct a transformers model's description of itself after SkyRL's FSDP strategy has prepared it."""
    # Its move to the meta device unties the head. With a tied config, engines would restart once the head has changed.
    if model.get_output_embeddings().weight is not model.get_input_embeddings().weight:
        model.config.tie_word_embeddings = model.config.get_text_config().tie_word_embeddings = False
    if module := distributed():  # only rank 0 may have loaded the checkpoint, and knows how its names were changed
        conversions = [getattr(model, "_weight_conversions", None)]
        module.broadcast_object_list(conversions)
        model._weight_conversions = conversions[0]  # noqa: SLF001
    return model


class FleetClient:
    """The part of SkyRL's `InferenceEngineInterface` that generators use. Requests raise RolloutError.

    `generator` is that section of SkyRL's configuration. At most `limit` requests run at once, unless it is 0.
    """

    def __init__(
        self,
        completer: Completer,
        model_name: str,
        tokenizer: Any,
        generator: Any,
        limit: int,
        declaration: Declaration,
    ) -> None:
        self.declaration = declaration
        self.model_name = model_name
        self.tokenizer = tokenizer
        self.repeated: set[int] = set()
        """Versions whose weights the job published again after an outage."""
        self.has_support_logprobs = False
        """Whether a sampling mask also has its members' logprobs, which score centering reads."""
        self.eval_demand: Mapping[str, Any] = {}
        self._completer = completer
        self._generator = generator
        self._slots = asyncio.Semaphore(limit) if limit > 0 else contextlib.nullcontext()
        self._publishing = asyncio.Lock()
        self._versions: list[int] = []

    @property
    def weight_version(self) -> int:
        """The stream's number for the job's latest weights, or 0 before the first publish."""
        return self._versions[-1] if self._versions else 0

    async def update(self, publish: Callable[[], Awaitable[int]]) -> None:
        """Publish while the fleet goes on. Later requests need the new version."""
        async with self._publishing:
            self._versions.append(await publish())

    def get_endpoint_url(self) -> str:
        """Return the URL for agents that bring their own OpenAI client."""
        return self._completer.endpoint.url

    async def finish_session(self, session_id: str) -> None:
        """Do nothing: the router forgets idle sessions by itself."""

    async def generate(self, input_batch: Mapping[str, Any], model: str | None = None) -> dict[str, Any]:  # noqa: ARG002
        """Complete each of `prompt_token_ids`, and return SkyRL's `InferenceEngineOutput`. Raises BadInputError."""
        prompts, sampling = input_batch.get("prompt_token_ids"), dict(input_batch.get("sampling_params") or {})
        if prompts is None or input_batch.get("mm_features") or sampling.get("n", 1) != 1:
            raise BadInputError("use_fleet needs prompt_token_ids, and supports neither images nor n > 1")
        asked = (Setting(name, value, None) for name, value in input_batch.items() if name in _declared_inputs())
        refuse_unknown("skyrl", (each for each in asked if each.value is not False), _INPUTS)
        top = self._support_size(input_batch, sampling)
        max_tokens = sampling.pop("max_tokens", None) or self._default_limit()
        logprobs = sampling.pop("logprobs", None) is not None
        routing = (1, 1) if self._generator.inference_engine.enable_return_routed_experts else None
        # A trajectory has the same ID in each epoch and evaluation. The salt names the version at which it began.
        salt, sessions = input_batch.get("cache_salt") or "", input_batch.get("session_ids")
        starts = input_batch.get("routed_experts_prompt_starts") or [0] * len(prompts)

        async def turn(index: int) -> Tokens:
            seed = secrets.randbits(63)  # hosts start from the same seed, and would repeat each other's samples
            ids, start = list(prompts[index]), starts[index]
            request = Request(ids, sampling, max_tokens, seed, logprobs or top > 0, routing, start, top_logprobs=top)
            name = str(sessions[index]) if sessions and index < len(sessions) else ""
            async with self._slots:
                session, demand = name and f"{salt}:{name}", _GENERATION.get(_Generation()).demand
                answer = await self._completer.complete(session, request, self.weight_version, demand=demand)
                return await self._checked(answer, name, (index, len(prompts)))

        turns = await asyncio.gather(*map(turn, range(len(prompts))))
        ids = [each.token_ids for each in turns]
        return {
            "responses": self.tokenizer.batch_decode(ids),  # with special tokens, as from SkyRL's client
            "response_ids": ids,
            "stop_reasons": [each.finish_reason for each in turns],
            "response_logprobs": [each.log_probs for each in turns] if logprobs else None,
            "rollout_expert_indices": [_compact(each.routed_experts) for each in turns] if routing else None,
            "rollout_sample_support": [_support(each, self.has_support_logprobs) for each in turns] if top else None,
        }

    def _support_size(self, input_batch: Mapping[str, Any], sampling: Mapping[str, Any]) -> int:
        """Return how many tokens a sampling mask can have, or 0 if the batch gets none."""
        is_on = self._generator.inference_engine.enable_return_sample_support_set
        if not (is_on and input_batch.get("return_sample_support")):
            return 0
        if not isinstance(top_k := sampling.get("top_k"), int) or top_k < 2 or sampling.get("temperature") == 0:
            raise BadInputError("return_sample_support needs a top_k above 1, and a temperature above 0")
        return top_k

    def _default_limit(self) -> int | None:
        """Return SkyRL's token limit for a request without `max_tokens`: the context, or 16 with routed experts."""
        if self.declaration.binding:
            return 16 if self._generator.inference_engine.enable_return_routed_experts else None
        message = "unlike with SkyRL's own engines, max_generate_length limits a request without max_tokens: pass %s"
        self._completer.warn_once(message, OPT_IN)
        return int(self._generator.sampling_params.max_generate_length)

    async def chat_completion(self, request_payload: Mapping[str, Any]) -> dict[str, Any]:
        """Send `request_payload["json"]` to /v1/chat/completions."""
        return await self._forward("/v1/chat/completions", request_payload["json"])

    async def completion(self, request_payload: Mapping[str, Any]) -> dict[str, Any]:
        """Send `request_payload["json"]` to /v1/completions."""
        return await self._forward("/v1/completions", request_payload["json"])

    async def _forward(self, path: str, given: Mapping[str, Any]) -> dict[str, Any]:
        body = {"seed": secrets.randbits(63), **given, "model": self.model_name}
        session = str(body.pop("session_id", None) or "")
        demand = _GENERATION.get(_Generation()).demand
        async with self._slots, self._completer.endpoint.connect() as connection:
            body.setdefault("weight_version", {"min_version": self.weight_version, **demand})
            return await self._checked(await connection.generate(path, lambda: body, dict[str, Any], session), session)

    async def _checked(self, answer: Answer[T], session: str, place: tuple[int, int] | None = None) -> T:
        if answer.end > self.weight_version:  # a host can serve a version before its publish has returned
            async with self._publishing:
                pass
        if foreign := {answer.start, answer.end}.difference(self._versions, self.repeated):
            raise RolloutError(
                f"a rollout used version {min(foreign)}, which this job did not publish",
                remedy="check that the endpoint serves this job's stream, and that nobody else publishes to it",
            )
        own = _GENERATION.get(_Generation())
        own.oldest[session] = min(answer.start, own.oldest.get(session, answer.start))
        own.origins.setdefault(session or place, []).append(answer.origin)
        return answer.body


def _declared_inputs() -> Mapping[str, Any]:
    """Return the keys that SkyRL defines for a batch. Its own client ignores any others too."""
    module = sys.modules.get("skyrl.backends.skyrl_train.inference_servers.base")
    return getattr(getattr(module, "InferenceEngineInput", None), "__annotations__", {})


def _support(tokens: Tokens, has_logprobs: bool) -> Any:
    """Return SkyRL's `CompactSampleSupport`: at each position, the top-k tokens that top-p and min-p have left."""
    assert tokens.top_logprobs is not None
    ids, values = tokens.top_logprobs.ids.copy(), tokens.top_logprobs.log_probs.copy()
    present = np.isfinite(values)
    # With ties at the cut, vLLM samples from more than k tokens. The sampled one then replaces the last.
    for row in np.flatnonzero(~(present & (ids == np.array(tokens.token_ids)[:, None])).any(axis=1)):
        last = max(present[row].sum() - 1, 0)
        ids[row, last], values[row, last] = tokens.token_ids[row], (tokens.log_probs or ())[row]
    kind = importlib.import_module("skyrl.backends.skyrl_train.utils.sample_support").CompactSampleSupport
    return kind.from_masked_rows(ids, present, values if has_logprobs else None)


def _compact(experts: Any) -> Any:
    """Return routed experts in SkyRL's dtypes, which lack vLLM's uint16."""
    largest = int(experts.max(initial=0))
    return experts.astype("uint8" if largest < 2**8 else "int16" if largest < 2**15 else "int32", copy=False)
