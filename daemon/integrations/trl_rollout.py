"""Generate TRL's rollouts on the fleet, with the weights that the trainer last published."""

from __future__ import annotations

import asyncio
import logging
import math
import os
import secrets
import time
import uuid
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Final, Protocol

import msgspec

from ..errors import BadInputError
from ..trainer import collective
from ..trainer.publisher import Publisher, metrics_of
from .endpoint import Connection, Endpoint, RolloutError, Turn, columns, demanded, run_blocking
from .patching import replaced, require
from .settings import global_rank
from .trl_logging import add_samples, on_head
from .trl_requirements import check_candidates, check_known, engine_settings_of

__all__ = ["FleetRollout", "RolloutError"]

COMPLETIONS: Final = "/v1/completions"
TOKENS: Final = "/inference/v1/generate"
_CORRECTION: Final = "vllm_importance_sampling_correction"


class _Callback(Protocol):
    _awaits_copy: bool
    _settings_of: Callable[[Any], dict[str, Any]] | None

    @property
    def publisher(self) -> Publisher: ...


class _Completion(msgspec.Struct):
    choices: tuple[dict[str, Any]]

    def __post_init__(self) -> None:
        (choice,) = self.choices
        logprobs, ids = choice.get("logprobs") or {}, choice.get("token_ids")
        if ids is None or len(logprobs.get("token_logprobs") or logprobs.get("content") or ()) != len(ids):
            raise ValueError("the response lacks token IDs, or a logprob for each")


@dataclass
class _Episode:
    """One rollout. `max_length` limits the prompt and all turns together."""

    max_length: float
    session_id: str
    index_in_group: int
    turns: list[Turn] = field(default_factory=list)
    is_full: bool = False


@dataclass
class Batch:
    """One rank's rollouts of a generation batch, from the versions `low` to `high`."""

    trainer: Any
    publisher: Publisher
    endpoint: Endpoint
    model: str | None
    concurrency: int
    low: int
    high: int
    room: int | None
    """How many tokens may follow an episode's prompt."""
    demand: dict[str, Any]
    completions: list[Any] = field(default_factory=list)
    """Each episode's messages, which TRL's tool loop extends."""
    _episodes: list[_Episode] = field(default_factory=list)

    def sample(self, path: str, sampling: dict[str, Any], prompt_ids: list[list[int]]) -> list[dict[str, Any]]:
        """Return vLLM's choice for each prompt. The first call begins the episodes, and later ones continue them."""
        episodes = self._waiting() if self._episodes else self._begin(prompt_ids)
        slots = asyncio.Semaphore(self.concurrency)

        async def one(connection: Connection, episode: _Episode, ids: list[int]) -> dict[str, Any]:
            async with slots:
                return await self._take_turn(connection, path, sampling, episode, ids)

        async def generate() -> list[dict[str, Any]]:
            async with self.endpoint.connect() as connection, asyncio.TaskGroup() as group:
                tasks = [group.create_task(one(connection, *each)) for each in zip(episodes, prompt_ids, strict=True)]
            return [task.result() for task in tasks]

        try:
            return run_blocking(generate())
        except ExceptionGroup as errors:
            raise errors.exceptions[0] from None

    def labels(self) -> dict[str, list[Any]]:
        """Return the columns for reward functions."""
        return columns([episode.turns for episode in self._episodes])

    def formats(self) -> list[str | None]:
        """Return each episode's `weight_format`."""
        return self.labels().get("weight_format") or [None] * len(self._episodes)

    def record(self) -> bool:
        """Count a finished training batch in the metrics, as `add_samples` does. All ranks must call it."""
        if not _is_training(self.trainer):
            return False
        has_formats = add_samples(self.publisher, self.labels()["weight_version"], self.high, self.formats())
        if remedy := _missing_correction(self.trainer.args):
            metrics_of(self.publisher).warn_if_mixed(remedy)
        return has_formats

    def wait_for_ranks(self) -> None:
        """Wait for the other ranks for as long as the training group would, plus the time allowed for an outage."""
        timeout_s = getattr(self.trainer.args, "ddp_timeout", self.endpoint.timeout_s)
        collective.wait_for_ranks(timeout_s + self.endpoint.outage.limit_s)

    def _begin(self, prompt_ids: list[list[int]]) -> list[_Episode]:
        trainer = self.trainer
        group = getattr(trainer, "num_generations" if _is_training(trainer) else "num_generations_eval", 1)
        room, has_tools = self.room or math.inf, getattr(trainer, "tools", None)
        self._episodes = [
            _Episode(len(ids) + room, uuid.uuid4().hex if has_tools else "", row % group)
            for row, ids in enumerate(prompt_ids, global_rank() * len(prompt_ids))  # a group can span ranks
        ]
        return self._episodes

    def _waiting(self) -> list[_Episode]:
        """Return the episodes that continue: those that end in a tool result and have room. TRL does not list them."""
        waiting = []
        for episode, messages in zip(self._episodes, self.completions, strict=True):
            if messages[-1]["role"] == "tool" and not episode.is_full:
                _check_text(messages)
                waiting.append(episode)
        return waiting

    async def _take_turn(
        self, connection: Connection, path: str, sampling: dict[str, Any], episode: _Episode, ids: list[int]
    ) -> dict[str, Any]:
        sampling = sampling | {"n": 1}
        if sampling.get("seed") in {None, -1}:  # engines seed alike, so the hosts would repeat each other's samples
            sampling["seed"] = secrets.randbits(63)
        elif not episode.turns:  # as vLLM seeds the n samples of TRL's one request for a group
            sampling["seed"] += episode.index_in_group
        if episode.turns:  # TRL would cut off what exceeds the room
            if (room := episode.max_length - len(ids)) <= 0:
                episode.is_full = True
                empty: dict[str, Any] = {"token_logprobs": [], "content": []}
                return {"prompt_token_ids": ids, "token_ids": [], "logprobs": empty, "sampling_mask": []}
            sampling |= {name: min(sampling[name], room) for name in ("max_tokens", "min_tokens") if sampling.get(name)}
        body: dict[str, Any] = {"weight_version": {"min_version": self.low, "max_version": self.high, **self.demand}}
        body |= {"token_ids": ids, "sampling_params": sampling} if path == TOKENS else sampling | {"prompt": ids}
        body |= {"model": self.model} if self.model else {}
        answer = await connection.generate(path, lambda: body, _Completion, episode.session_id)
        (choice,) = answer.body.choices
        if path == TOKENS:
            check_candidates(choice, answer.gateway)
        episode.turns.append(answer.turn(len(choice["token_ids"]), self.low, self.high))
        return choice


class FleetRollout:
    """A `rollout_func` for GRPOTrainer that samples from vLLM's /v1/completions. Text only.

    GRPOTrainer treats these samples as its own model's, and applies no importance-sampling correction.
    FleetGRPOTrainer does.

    With `tools` or an `environment_factory`, TRL runs the tools and masks their output, and every turn comes from the
    fleet. Reward functions also get the columns `weight_version` (the oldest of any token), `weight_version_end` (the
    newest), `gateway` (of the last turn), and `fleet_turns`, which has these three and `tokens` for each turn.
    If the stream has formats, `weight_format` and `device_kind` are columns too, and keys of each turn.

    Args:
        endpoint: The URL of `patchswarm route`, or of one gateway. Separate several routers by commas.
        callback: The PatchswarmCallback that publishes the trainer's model.
        max_lag: Also accept this many versions before the last published one, but none from an earlier run.
        hosts: Before each batch, wait until so many hosts serve an accepted version (see `wait_fleet`), or None.
        model: The served model or adapter name. By default the engine uses its base model.
        token: The gateways' bearer token. The default is $PATCHSWARM_GATEWAY_TOKEN.
        ca_file: The CA of an https endpoint. The default is the system's.
        concurrency: The most requests in flight per trainer process.
        timeout_s: The limit for the wait, and for each turn with its retries. An outage does not count.
        eval_formats: The formats that may answer in an evaluation, such as "bf16". By default any may.

    Attributes:
        waited_s: How long the last batch waited for the hosts.
    """

    def __init__(
        self,
        endpoint: str,
        callback: _Callback,
        *,
        max_lag: int = 0,
        hosts: int | str | None = "most",
        model: str | None = None,
        token: str | None = None,
        ca_file: str | os.PathLike[str] | None = None,
        concurrency: int = 256,
        timeout_s: float = 1800.0,
        eval_formats: str | Sequence[str] | None = None,
    ) -> None:
        if max_lag < 0 or concurrency < 1:
            raise BadInputError(f"{max_lag=}, {concurrency=}: give a max_lag from 0 and a concurrency from 1")
        self.waited_s = 0.0
        self._endpoint = Endpoint.of(endpoint, token, ca_file, timeout_s).checked()
        self._callback = callback
        self._eval_demand = demanded(eval_formats, getattr(callback, "_formats", ()))
        callback._settings_of = engine_settings_of  # noqa: SLF001
        if not max_lag:  # with a lag, the next step's version replaces one that is lost
            callback._awaits_copy = True  # noqa: SLF001
        self._max_lag = max_lag
        self._hosts = hosts
        self._model = model
        self._concurrency = concurrency
        self._timeout_s = timeout_s
        self._first_version: int | None = None
        self._has_warned = False

    def __call__(self, prompts: list[Any], trainer: Any) -> dict[str, list[Any]]:
        """Return one completion per prompt; TRL's sampler has already repeated each prompt `num_generations` times.

        Raises RolloutError, BarrierTimeoutError or BadInputError.
        """
        if trainer.args.use_vllm:
            raise BadInputError("with use_vllm, TRL generates by itself: turn it off, or use FleetGRPOTrainer")
        check_known(trainer.args)
        if has_tools := bool(getattr(trainer, "tools", None)):
            require("trl", (type(trainer), "_tokenize_prompts _tool_call_loop _generate_single_turn"))
        batch = self._begin(prompts, trainer, _sampling(trainer)["max_tokens"])
        prompt_ids = _tokenize(prompts, trainer)
        completion_ids, logprobs = _complete(batch, prompt_ids)
        if not self._has_warned and global_rank() == 0:
            self._has_warned = True
            _warn_of_loss(trainer)
        batch.wait_for_ranks()
        labels = batch.labels()
        if has_tools:
            trainer._tool_call_loop = partial(_tool_call_loop, trainer, batch, labels)  # noqa: SLF001
        else:
            batch.record()
        return {"prompt_ids": prompt_ids, "completion_ids": completion_ids, "logprobs": logprobs, **labels}

    def _begin(self, prompts: list[Any], trainer: Any, room: int | None) -> Batch:
        for prompt in prompts:
            _check_text(prompt)
        publisher, start_s = self._callback.publisher, time.monotonic()
        with metrics_of(publisher).waiting():  # only the rank on the head knows the versions of saved checkpoints
            low, high = on_head(publisher, self._wait_for_hosts)
        self.waited_s = time.monotonic() - start_s
        demand = {} if _is_training(trainer) else self._eval_demand
        return Batch(trainer, publisher, self._endpoint, self._model, self._concurrency, low, high, room, demand)

    def _wait_for_hosts(self) -> tuple[int, int]:
        """Return the accepted range of versions once enough hosts serve one of them."""
        publisher = self._callback.publisher
        latest = publisher.flush()
        if latest is None:
            raise BadInputError("nothing is published yet: pass the same PatchswarmCallback in the trainer's callbacks")
        if self._first_version is None:
            self._first_version = latest
        oldest = max(latest - self._max_lag, self._first_version)
        if self._hosts is not None:
            publisher.wait_fleet(oldest, hosts=self._hosts, timeout_s=self._timeout_s)
        return oldest, latest


def _tool_call_loop(trainer: Any, batch: Batch, labels: dict[str, list[Any]], *arguments: Any) -> Any:
    """Run TRL's tool loop once. It has no hook, and would generate the later turns with the trainer's own model."""
    del trainer._tool_call_loop  # noqa: SLF001
    batch.completions = arguments[3]
    with replaced(trainer, "_generate_single_turn", lambda ids, *_, **__: (*_complete(batch, ids), None)):
        result = trainer._tool_call_loop(*arguments)  # noqa: SLF001
    batch.wait_for_ranks()
    batch.record()
    for name, values in batch.labels().items():
        labels.get(name, [])[:] = values  # TRL hands these lists to the reward functions later
    return result


def _complete(batch: Batch, prompt_ids: list[list[int]]) -> tuple[list[list[int]], list[list[float]]]:
    choices = batch.sample(COMPLETIONS, _sampling(batch.trainer), prompt_ids)
    return [each["token_ids"] for each in choices], [each["logprobs"]["token_logprobs"] for each in choices]


def _is_training(trainer: Any) -> bool:
    return not hasattr(trainer, "model") or bool(trainer.model.training)


def _missing_correction(args: Any) -> str:
    """Return how to make the loss use the sampler's logprobs, or "" if it does."""
    if getattr(args, "off_policy_mask_threshold", None) is not None:
        return ""
    if not getattr(args, "use_vllm", False):
        return f"replace GRPOTrainer by patchswarm.integrations.trl_grpo.FleetGRPOTrainer, with {_CORRECTION}=True"
    return "" if getattr(args, _CORRECTION, False) else f"set {_CORRECTION}=True in GRPOConfig"


def _warn_of_loss(trainer: Any) -> None:
    ignored = {
        _CORRECTION: "applies no importance-sampling correction, logs no sampling/ metrics",
        "vllm_structured_outputs_regex": "ignores vllm_structured_outputs_regex",
    }
    effects = [effect for name, effect in ignored.items() if getattr(trainer.args, name, None)]
    if getattr(trainer, "_is_vlm", False):
        effects.append("may sample image tokens")
    if getattr(trainer, "tools", None) and _sampling(trainer)["max_tokens"] != trainer.args.max_completion_length:
        effects.append("applies max_tokens to all turns together")
    if effects:
        logging.getLogger("patchswarm").warning(
            "with FleetRollout, GRPOTrainer %s, and so learns differently than with its own vLLM: "
            "replace GRPOTrainer by patchswarm.integrations.trl_grpo.FleetGRPOTrainer",
            ", ".join(effects),
        )


def _check_text(prompt: Any) -> None:
    messages = [] if isinstance(prompt, str) else prompt
    parts = [part for message in messages if isinstance(message.get("content"), list) for part in message["content"]]
    if any(isinstance(part, dict) and part.get("type", "text") != "text" for part in parts):
        raise BadInputError("TRL on a fleet takes text only: remove images and audio from prompts and tool results")


def _tokenize(prompts: list[Any], trainer: Any) -> list[list[int]]:
    if prompts and hasattr(trainer, "_tokenize_prompts"):
        return [list(ids) for ids in trainer._tokenize_prompts(prompts)[0]]  # noqa: SLF001
    return [_tokenize_plainly(prompt, trainer) for prompt in prompts]


def _tokenize_plainly(prompt: Any, trainer: Any) -> list[int]:
    """Tokenize for a trainer that has no method for it."""
    tokenizer = getattr(trainer.processing_class, "tokenizer", trainer.processing_class)
    if isinstance(prompt, str):
        return list(tokenizer(text=prompt)["input_ids"])
    options = {"chat_template": getattr(trainer, "chat_template", None), **(trainer.args.chat_template_kwargs or {})}
    encoded = tokenizer.apply_chat_template(prompt, add_generation_prompt=True, return_dict=True, **options)
    return list(encoded["input_ids"])


def _sampling(trainer: Any) -> dict[str, Any]:
    """Send every setting, so that the model's generation_config.json cannot change the sampled distribution."""
    args = trainer.args
    return {
        "max_tokens": args.max_completion_length,
        "temperature": args.temperature,
        "top_p": args.top_p,
        "top_k": args.top_k or -1,
        "min_p": args.min_p or 0.0,
        "repetition_penalty": args.repetition_penalty,
        "stop_token_ids": [each for each in getattr(trainer, "eos_token_ids", ()) if each is not None],
        **(args.generation_kwargs or {}),
        "logprobs": 0,
        "return_token_ids": True,
    }
