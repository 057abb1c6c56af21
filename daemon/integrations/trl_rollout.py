"""Generate TRL's rollouts on the fleet, with the weights that the trainer last published."""

from __future__ import annotations

import asyncio
import os
import secrets
import time
import uuid
from collections.abc import Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Final, Protocol

import msgspec

from ..errors import BadInputError
from ..trainer import collective
from ..trainer.publisher import Publisher
from .endpoint import Connection, Endpoint, RolloutError, Turn, columns, run_blocking
from .host_settings import Expected
from .patching import replaced
from .settings import global_rank

__all__ = ["FleetRollout", "RolloutError"]

_TOOL_METHODS: Final = ("_tokenize_prompts", "_tool_call_loop", "_generate_single_turn")


class _Callback(Protocol):
    _awaits_copy: bool

    @property
    def publisher(self) -> Publisher: ...


class _Logprobs(msgspec.Struct):
    token_logprobs: list[float]


class _Choice(msgspec.Struct):
    token_ids: list[int]
    logprobs: _Logprobs


class _Completion(msgspec.Struct):
    choices: tuple[_Choice]


@dataclass
class _Episode:
    """One rollout. `max_length` limits the prompt and all turns together."""

    max_length: int
    session_id: str
    turns: list[Turn] = field(default_factory=list)
    is_full: bool = False


@dataclass(frozen=True)
class _Batch:
    """What all turns of a batch share: the request's fields, and the accepted versions."""

    body: dict[str, Any]
    low: int
    high: int
    episodes: list[_Episode]


class FleetRollout:
    """A `rollout_func` for GRPOTrainer that samples from vLLM's /v1/completions. Text only.

    With `tools` or an `environment_factory`, TRL runs the tools and masks their output, and every turn comes from the
    fleet. Reward functions also get the columns `weight_version` (the oldest of any token), `weight_version_end` (the
    newest), `gateway` (of the last turn), and `fleet_turns`, which has these three and `tokens` for each turn.

    Args:
        endpoint: The URL of `patchswarm route`, or of one gateway. Separate several routers by commas.
        callback: The PatchswarmCallback that publishes the trainer's model.
        max_lag: Also accept this many versions before the last published one, but none from an earlier run.
        hosts: Before each batch, wait until so many hosts serve an accepted version ("all", "90%", a count), or None.
        model: The served model or adapter name. By default the engine uses its base model.
        token: The gateways' bearer token. The default is $PATCHSWARM_GATEWAY_TOKEN.
        ca_file: The CA of an https endpoint. The default is the system's.
        concurrency: The most requests in flight per trainer process.
        timeout_s: The limit for the wait, and for each turn with its retries. An outage does not count.

    Attributes:
        waited_s: How long the last batch waited for the hosts.
    """

    def __init__(
        self,
        endpoint: str,
        callback: _Callback,
        *,
        max_lag: int = 0,
        hosts: int | str | None = "90%",
        model: str | None = None,
        token: str | None = None,
        ca_file: str | os.PathLike[str] | None = None,
        concurrency: int = 256,
        timeout_s: float = 1800.0,
    ) -> None:
        if max_lag < 0 or concurrency < 1:
            raise BadInputError(f"{max_lag=}, {concurrency=}: give a max_lag from 0 and a concurrency from 1")
        self.waited_s = 0.0
        self._endpoint = Endpoint.of(endpoint, token, ca_file, timeout_s).checked()
        self._callback = callback
        if not max_lag:  # with a lag, the next step's version replaces one that is lost
            callback._awaits_copy = True  # noqa: SLF001
        self._max_lag = max_lag
        self._hosts = hosts
        self._model = model
        self._concurrency = concurrency
        self._timeout_s = timeout_s
        self._first_version: int | None = None
        self._has_checked = False

    def __call__(self, prompts: list[Any], trainer: Any) -> dict[str, list[Any]]:
        """Return one completion per prompt; TRL's sampler has already repeated each prompt `num_generations` times.

        Raises RolloutError, BarrierTimeoutError or BadInputError.
        """
        if trainer.args.use_vllm:
            raise BadInputError("with use_vllm, TRL generates by itself: turn it off to use FleetRollout")
        has_tools = bool(getattr(trainer, "tools", None))
        if has_tools and not all(hasattr(type(trainer), name) for name in _TOOL_METHODS):
            raise BadInputError("FleetRollout does not know this trainer's tool loop", remedy="use TRL 1.20")
        for prompt in prompts:
            _check_text(prompt)
        if has_tools:  # each environment has its own tools in the prompt
            prompt_ids = trainer._tokenize_prompts(prompts)[0]  # noqa: SLF001
        else:
            prompt_ids = [_tokenize(prompt, trainer) for prompt in prompts]
        start_s = time.monotonic()
        # Only the rank on the head knows the versions of saved checkpoints.
        low, high = collective.on_head(self._callback.publisher, self._wait_for_hosts)
        self.waited_s = time.monotonic() - start_s
        body = _sampling(trainer) | {"weight_version": {"min_version": low, "max_version": high}}
        body |= {"model": self._model} if self._model else {}
        episodes = [
            _Episode(len(ids) + (body["max_tokens"] or 0), uuid.uuid4().hex if has_tools else "") for ids in prompt_ids
        ]
        batch = _Batch(body, low, high, episodes)
        completion_ids, logprobs = run_blocking(self._generate(batch, episodes, prompt_ids))
        if not self._has_checked and global_rank() == 0:
            self._has_checked = True
            run_blocking(Expected(fp32_head=getattr(trainer.args, "cast_lm_head_to_fp32", False)).check(self._endpoint))
        self._wait_for_ranks(trainer)
        labels = columns([episode.turns for episode in episodes])
        if has_tools:
            trainer._tool_call_loop = partial(self._tool_call_loop, trainer, batch, labels)  # noqa: SLF001
        return {"prompt_ids": prompt_ids, "completion_ids": completion_ids, "logprobs": logprobs, **labels}

    def _wait_for_ranks(self, trainer: Any) -> None:
        """Give the other ranks the time that the training group would, and that of an outage."""
        collective.wait_for_ranks(getattr(trainer.args, "ddp_timeout", self._timeout_s) + self._endpoint.outage.limit_s)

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

    def _tool_call_loop(self, trainer: Any, batch: _Batch, labels: dict[str, list[Any]], *arguments: Any) -> Any:
        """Run TRL's tool loop once. It has no hook, and would generate the later turns with the trainer's own model."""
        del trainer._tool_call_loop  # noqa: SLF001
        completions = arguments[3]

        def next_turn(prompt_ids: list[list[int]], *_: Any, **__: Any) -> tuple[Any, Any, None]:
            # TRL does not say which episodes go on: they are those whose last message is an unanswered tool result.
            waiting = []
            for episode, messages in zip(batch.episodes, completions, strict=True):
                if messages[-1]["role"] == "tool" and not episode.is_full:
                    _check_text(messages)
                    waiting.append(episode)
            return *run_blocking(self._generate(batch, waiting, prompt_ids)), None

        with replaced(trainer, "_generate_single_turn", next_turn):
            result = trainer._tool_call_loop(*arguments)  # noqa: SLF001
        self._wait_for_ranks(trainer)
        for name, values in columns([episode.turns for episode in batch.episodes]).items():
            labels[name][:] = values  # TRL hands these lists to the reward functions later
        return result

    async def _generate(
        self, batch: _Batch, episodes: Sequence[_Episode], prompt_ids: Sequence[list[int]]
    ) -> tuple[list[list[int]], list[list[float]]]:
        """Return the tokens and log-probabilities of each episode's next turn."""
        slots = asyncio.Semaphore(self._concurrency)

        async def one(episode: _Episode, ids: list[int]) -> _Choice:
            async with slots:
                return await _take_turn(connection, batch, episode, ids)

        try:
            async with self._endpoint.connect() as connection, asyncio.TaskGroup() as group:
                tasks = [group.create_task(one(*each)) for each in zip(episodes, prompt_ids, strict=True)]
        except ExceptionGroup as errors:
            raise errors.exceptions[0] from None
        return [task.result().token_ids for task in tasks], [task.result().logprobs.token_logprobs for task in tasks]


async def _take_turn(connection: Connection, batch: _Batch, episode: _Episode, prompt_ids: list[int]) -> _Choice:
    # Engines seed their samplers alike, so without a seed the hosts would repeat each other's samples.
    body = {"seed": secrets.randbits(63), **batch.body, "prompt": prompt_ids}
    if body["max_tokens"] is not None:
        body["max_tokens"] = episode.max_length - len(prompt_ids)
        if body["max_tokens"] <= 0:
            episode.is_full = True
            return _Choice([], _Logprobs([]))
    answer = await connection.generate("/v1/completions", lambda: body, _Completion, episode.session_id)
    (choice,) = answer.body.choices
    episode.turns.append(answer.turn(len(choice.token_ids), batch.low, batch.high))
    return choice


def _check_text(prompt: Any) -> None:
    messages = [] if isinstance(prompt, str) else prompt
    parts = [part for message in messages if isinstance(message.get("content"), list) for part in message["content"]]
    if any(isinstance(part, dict) and part.get("type", "text") != "text" for part in parts):
        raise BadInputError("FleetRollout takes text only: remove images and audio from prompts and tool results")


def _tokenize(prompt: Any, trainer: Any) -> list[int]:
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
        "n": 1,
        "logprobs": 0,
        "return_token_ids": True,
    }
