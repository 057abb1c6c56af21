"""Let SkyRL publish its policy and generate on the fleet.

    use_fleet(BasePPOExp(cfg), "10.0.0.5:8100", "policy").run()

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
from collections.abc import Awaitable, Callable, Mapping
from functools import partial
from operator import attrgetter
from typing import Any, Final, TypeVar

from ..errors import BadInputError
from ..trainer.collective import distributed
from ..trainer.export.megatron import MegatronModel
from ..trainer.export.side_files import local_copy
from ..trainer.publisher import Publisher
from .completion import Completer
from .endpoint import Answer, Endpoint, RolloutError
from .engines import Request, Tokens, VllmResponse
from .settings import publisher_for, settings_of
from .verl_backend.actor import metrics_of, repeated_in

T = TypeVar("T")

_ENGINE: Final = "generator.inference_engine"
_REFUSED: Final = {
    "trainer.placement.colocate_all": "set it to false, because the engines run on other hosts",
    "trainer.policy.model.lora.rank": "train without LoRA",
    "trainer.fully_async.simulate_training": "set it to false",
    "generator.vision_language_generator": "train on text",
    f"{_ENGINE}.enable_return_sample_support_set": "set it to false, because only SkyRL's own server returns that set",
    f"{_ENGINE}.fp8_weight_sync_mode": "remove it, and pass quantize_like= the checkpoint that the engines serve",
}
_FOR_HOSTS: Final = tuple(f"{_ENGINE}.{name}" for name in ("engine_init_kwargs", "speculative_config", "enable_pd"))


def use_fleet(
    experiment: T,
    endpoint: str,
    stream: str | Publisher | None = None,
    *,
    token: str | None = None,
    ca_file: str | os.PathLike[str] | None = None,
    timeout_s: float = 1800.0,
    **publish_options: Any,
) -> T:
    """Make an experiment publish each weight update, and generate on vLLM hosts outside Ray. Returns the experiment.

    Args:
        experiment: A `BasePPOExp` that has not run yet. A subclass keeps its own trainer and generator.
        endpoint: The URL of `patchswarm route`, or of one gateway. Separate several routers by commas.
        stream: A stream's name or a Publisher. The default is $PATCHSWARM_STREAM.
        token: The gateways' bearer token. The default is $PATCHSWARM_GATEWAY_TOKEN.
        ca_file: The CA of an https endpoint. The default is the system's.
        timeout_s: The limit for each request with its retries, and for a rank's response during a publish.
        **publish_options: Arguments of `Publisher.publish_model`, such as `dtype` and `quantize_like`.

    Raises:
        BadInputError: An option is unknown, or the experiment's configuration asks for what the fleet cannot do.
    """
    target: Any = experiment
    _check(target.cfg, publish_options)
    stream = stream or settings_of().stream
    options = {**publish_options, "timeout_s": timeout_s}
    get_trainer, engine = target.get_trainer, target.cfg.generator.inference_engine
    name = engine.served_model_name or (stream if isinstance(stream, str) else stream.stream)
    per_engine = importlib.import_module("skyrl.env_vars").SKYRL_GENERATE_CONCURRENCY_PER_ENGINE
    completer = Completer(
        Endpoint.of(endpoint, token, ca_file, timeout_s).checked(), VllmResponse, engine.served_model_name
    )
    client = FleetClient(completer, name, target.tokenizer, target.cfg.generator, per_engine * engine.num_engines)

    def get_fleet_trainer(*args: Any, **kwargs: Any) -> Any:
        trainer = get_trainer(*args, **kwargs)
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
    for key in _FOR_HOSTS:
        if value := attrgetter(key)(cfg):
            message = "%s=%s does not reach the rollout hosts: give 'patchswarm serve' the same settings"
            logging.getLogger("patchswarm").warning(message, key, value)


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

    async def publish() -> int:
        arguments = stream, {**options, "label": f"step {trainer.global_step}"}
        calls = trainer.policy_model.async_run_ray_method("pass_through", "publish_to_fleet", *arguments)
        (version, metrics), *_ = await asyncio.gather(*calls)
        trainer.all_metrics.update(metrics)
        client.repeated.update(repeated_in(metrics))
        return int(version)

    trainer.dispatch.init_weight_sync_state = lambda _client: None
    trainer.dispatch.save_weights_for_sampler = partial(client.update, publish)


class PublishingWorker:
    """A mixin for SkyRL's policy workers, with FSDP or Megatron."""

    _patchswarm: tuple[Publisher, Any] | None = None

    def publish_to_fleet(self, stream: str | Publisher, options: Mapping[str, Any]) -> tuple[int, dict[str, float]]:
        """Publish this rank's shards. Returns the version and its metrics."""
        worker: Any = self
        is_megatron = worker.cfg.strategy == "megatron"
        if self._patchswarm is None:
            base = local_copy(worker.cfg.policy.model.path)
            given = Publisher(stream, side_files=base) if isinstance(stream, str) else stream
            self._patchswarm = (
                publisher_for(given, awaits_copy=True),
                MegatronModel(worker.actor_module, worker.bridge)
                if is_megatron
                else _described_truly(worker.model.model),
            )
        if is_megatron:  # MXFP8 parameters need the optimizer's help before they are gathered
            module = importlib.import_module("skyrl.backends.skyrl_train.workers.megatron.param_sync")
            module.sync_params_for_export(worker.actor_module, worker.optimizer)
        publisher, model = self._patchswarm
        version = publisher.publish_model(model, **options)
        return version, metrics_of(publisher.last) if publisher.last else {}


def _described_truly(model: Any) -> Any:
    """Correct what a transformers model says about itself after SkyRL's FSDP strategy has prepared it."""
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

    def __init__(self, completer: Completer, model_name: str, tokenizer: Any, generator: Any, limit: int) -> None:
        self.model_name = model_name
        self.tokenizer = tokenizer
        self.repeated: set[int] = set()
        """Versions whose weights the job published again after an outage."""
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
        max_tokens = sampling.pop("max_tokens", None) or self._generator.sampling_params.max_generate_length
        logprobs = sampling.pop("logprobs", None) is not None
        routing = (1, 1) if self._generator.inference_engine.enable_return_routed_experts else None
        sampling.setdefault("repetition_penalty", 1.0)  # or the model's generation_config.json would decide
        # A trajectory has the same ID in each epoch and evaluation. The salt names the version at which it began.
        salt, sessions = input_batch.get("cache_salt") or "", input_batch.get("session_ids")
        starts = input_batch.get("routed_experts_prompt_starts") or [0] * len(prompts)

        async def turn(index: int) -> Tokens:
            seed = secrets.randbits(63)  # hosts start from the same seed, and would repeat each other's samples
            request = Request(list(prompts[index]), sampling, max_tokens, seed, logprobs, routing, starts[index])
            session = f"{salt}:{sessions[index]}" if sessions else ""
            async with self._slots:
                return await self._checked(await self._completer.complete(session, request, self.weight_version))

        turns = await asyncio.gather(*map(turn, range(len(prompts))))
        ids = [each.token_ids for each in turns]
        return {
            "responses": self.tokenizer.batch_decode(ids),  # with special tokens, as from SkyRL's client
            "response_ids": ids,
            "stop_reasons": [each.finish_reason for each in turns],
            "response_logprobs": [each.log_probs for each in turns] if logprobs else None,
            "rollout_expert_indices": [each.routed_experts for each in turns] if routing else None,
            "rollout_sample_support": None,
        }

    async def chat_completion(self, request_payload: Mapping[str, Any]) -> dict[str, Any]:
        """Send `request_payload["json"]` to /v1/chat/completions."""
        return await self._forward("/v1/chat/completions", request_payload["json"])

    async def completion(self, request_payload: Mapping[str, Any]) -> dict[str, Any]:
        """Send `request_payload["json"]` to /v1/completions."""
        return await self._forward("/v1/completions", request_payload["json"])

    async def _forward(self, path: str, given: Mapping[str, Any]) -> dict[str, Any]:
        body = {"seed": secrets.randbits(63), **given, "model": self.model_name}
        session = str(body.pop("session_id", None) or "")
        async with self._slots, self._completer.endpoint.connect() as connection:
            body.setdefault("weight_version", {"min_version": self.weight_version})
            return await self._checked(await connection.generate(path, lambda: body, dict[str, Any], session))

    async def _checked(self, answer: Answer[T]) -> T:
        if answer.end > self.weight_version:  # a host can serve a version before its publish has returned
            async with self._publishing:
                pass
        if foreign := {answer.start, answer.end}.difference(self._versions, self.repeated):
            raise RolloutError(
                f"a rollout used version {min(foreign)}, which this job did not publish",
                remedy="check that the endpoint serves this job's stream, and that nobody else publishes to it",
            )
        return answer.body
