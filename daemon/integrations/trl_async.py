"""Run TRL's AsyncGRPOTrainer against a fleet whose hosts update at different times.

TRL assumes one server that it pauses and updates itself, so it labels a sample with the trainer's version at dispatch.
Here `model_version` is the stream's version number, and a sample has the oldest version that produced its group.
"""

from __future__ import annotations

import asyncio
import dataclasses
import json
import os
import threading
import time
import uuid
from collections import deque
from collections.abc import Awaitable, Callable, Mapping
from concurrent.futures import Future
from contextvars import ContextVar
from functools import partial
from typing import Any, Final

import torch
from transformers import TrainerCallback
from trl.trainer import async_grpo_trainer as upstream

from ..errors import BadInputError
from ..trainer import collective
from ..trainer.metrics import TrainerMetrics
from ..trainer.publisher import Publisher, declarer_of, metrics_of, patience_of, suits_background
from .endpoint import Connection, Endpoint, RolloutError, Turn, columns, run_blocking
from .host_settings import Choice
from .patching import replaced, require, require_reached
from .settings import formats_of
from .trl import PatchswarmCallback
from .trl_logging import merge_ranks
from .trl_requirements import check_adapter, check_candidates, check_known, engine_settings_of
from .trl_rollout import TOKENS

_OVERRIDDEN: Final = {
    upstream: "WeightTransferClient DataCollatorForRollout",
    upstream.AsyncGRPOTrainer: "_init_lora_sync _sync_weight _inner_training_loop _rollout_loop_kwargs",
    upstream.AsyncRolloutLoop: "_run_loops _check_sampling_replay _init_kv_cap _control_loop _post _score_group",
}
_POLL_S: Final = 0.1
_FORMATS: Final = "fleet_formats"
"""The key of a batch whose row for each rank has the formats of its samples, as JSON. Only tensors reach a rank."""


@dataclasses.dataclass
class _Fleet:
    """The fleet settings that the rollout process needs."""

    endpoint: Endpoint
    max_lag: int
    served_model: str | None
    is_bound: bool = False
    """Whether the gateways enforce the settings that TRL would check on one host."""


@dataclasses.dataclass(frozen=True)
class _Episode:
    session_id: str
    turns: list[Turn]


class _LabelledIds(list[int]):
    """A rollout's completion IDs. They carry its turns to the scorer, because TRL keeps no other field for them."""

    turns: list[Turn]


class _LabelledMetrics(dict[str, float]):
    """A sample's metrics. They carry its format to the collator, for the same reason."""

    weight_format: str | None


_EPISODE: Final[ContextVar[_Episode]] = ContextVar("episode")


class FleetRolloutLoop(upstream.AsyncRolloutLoop):
    """The `loop_cls` of FleetAsyncGRPOTrainer. Subclass it as you would TRL's AsyncRolloutLoop.

    A `generate_one` of your own must sample with `generate_one_turn`, which records each turn's versions.
    """

    generate_one: Callable[..., Awaitable[Any]]
    session: Any

    def __init__(self, *args: Any, fleet: _Fleet, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self._fleet = fleet
        self._first_version: int = self.model_version  # the trainer waits for this constructor before its first step
        self._connection: Connection
        self.generate_one = partial(self._run_episode, self.generate_one)  # this also covers a subclass's method

    async def _run_loops(self, stop_event: asyncio.Event) -> None:
        async with self._fleet.endpoint.connect() as self._connection:
            await super()._run_loops(stop_event)
        self.rollout_buffer.cancel_join_thread()  # nobody reads the rest, which would keep the process from exiting

    async def _check_sampling_replay(self) -> None:
        """Run TRL's check on our own session, because the gateways' token must not reach users of `self.session`."""
        if self._fleet.is_bound:  # the host that answers may be about to restart with the right settings
            return
        check = super()._check_sampling_replay

        async def ask(url: str) -> None:
            with replaced(self, "session", self._connection.session), replaced(self, "vllm_server_url", url):
                await check()

        await self._connection.retrying("/server_info", ask)

    async def _init_kv_cap(self) -> None:
        """Keep `max_concurrent_rollouts`: /metrics describes one arbitrary host, whose cache would limit the fleet."""

    async def _control_loop(self, stop_event: asyncio.Event) -> None:
        """Disable TRL's control loop, which would follow the /metrics of one arbitrary host."""

    async def _run_episode(self, generate: Callable[..., Awaitable[Any]], *args: Any, **kwargs: Any) -> Any:
        episode = _Episode(uuid.uuid4().hex, [])
        _EPISODE.set(episode)  # each rollout is a task with its own context
        rollout = await generate(*args, **kwargs)
        if len(episode.turns) < len(rollout.turns):
            raise RolloutError(
                f"only {len(episode.turns)} of a rollout's {len(rollout.turns)} turns have a known version",
                remedy="sample every turn with generate_one_turn",
            )
        ids = _LabelledIds(rollout.completion_ids)
        version = self.model_version  # a rollout that sampled nothing is as fresh as the trainer
        ids.turns = episode.turns or [Turn(tokens=0, weight_version=version, weight_version_end=version, gateway="")]
        return dataclasses.replace(rollout, completion_ids=ids)

    async def _post(self, path: str, payload: dict[str, Any], *_: Any, **__: Any) -> dict[str, Any]:
        episode = _EPISODE.get(None) or _Episode("", [])  # a reward function may sample too
        # TRL's model name is the trainer's path, and its salt is the trainer's version. The gateway adds the host's.
        fields = {name: value for name, value in payload.items() if name not in {"model", "cache_salt"}}
        fields |= {"model": self._fleet.served_model} if self._fleet.served_model else {}
        low = 0

        def body() -> dict[str, Any]:
            nonlocal low
            low = max(self.model_version - self._fleet.max_lag, self._first_version)
            return fields | {"weight_version": {"min_version": low}}  # a maximum would make updates drain the request

        answer = await self._connection.generate(path, body, dict[str, Any], episode.session_id)
        if path == TOKENS and self.sampling_replay:
            check_candidates(answer.body["choices"][0], answer.gateway)
        # A new head may skip numbers, which the trainer learns only when its publish returns.
        deadline_s = time.monotonic() + self.config.vllm_server_timeout
        while answer.end > self.model_version and time.monotonic() < deadline_s:  # noqa: ASYNC110 - another process
            await asyncio.sleep(_POLL_S)
        episode.turns.append(answer.turn(len(answer.body["choices"][0]["token_ids"]), low, self.model_version))
        return answer.body

    async def _score_group(self, group: Any) -> Any:
        labels = columns([ids.turns for ids in group.completions_ids])
        group.reward_kwargs.update(labels)
        group.model_version = min(labels["weight_version"])  # TRL keeps or drops a group as a whole
        samples = await super()._score_group(group)
        if samples and "weight_format" in labels:  # an episode has a sample for each of its sequences
            episodes = zip(labels["weight_format"], group.completions_sequences, strict=True)
            for sample, name in zip(samples, (name for name, rows in episodes for _ in rows), strict=True):
                sample.metrics = _LabelledMetrics(sample.metrics)
                sample.metrics.weight_format = name
        return samples


def _labelling(collator: Any) -> type:
    """Return a subclass of TRL's collator that adds `_FORMATS` to a batch, if a sample has one."""

    def torch_call(self: Any, examples: list[Any]) -> dict[str, Any]:
        batch: dict[str, Any] = collator.torch_call(self, examples)
        rows = [[getattr(each["metrics"], "weight_format", None) for each in row.samples] for row in examples[0]]
        if any(map(any, rows)):
            texts = [json.dumps(row).encode() for row in rows]
            batch[_FORMATS] = torch.tensor([list(each.ljust(max(map(len, texts)))) for each in texts])
        return batch

    return type(collator.__name__, (collator,), {"torch_call": torch_call})


class _Flush(TrainerCallback):
    """Waits for a background publish.

    It runs first, so that other callbacks see the version of a saved or final step.
    """

    def __init__(self, publisher: Publisher) -> None:
        self._publisher = publisher

    def on_save(self, *_: Any, **__: Any) -> None:
        self._publisher.flush()

    on_train_end = on_save


class FleetAsyncGRPOTrainer(upstream.AsyncGRPOTrainer):
    """An AsyncGRPOTrainer that publishes its weights and generates on the fleet at `args.vllm_server_base_url`.

    It never pauses the fleet, and needs no vLLM in its own environment. `args.token_budget` must be set. Reward
    functions get the same extra columns as with FleetRollout. All other arguments are TRL's.

    Args:
        stream: A stream's name or a Publisher. The default is $PATCHSWARM_STREAM.
        publish_options: Keyword arguments of PatchswarmCallback, except `every_steps`. `dtype` defaults to "auto".
            With `blocking` set to "auto", steps are published in the background if a turn may lag and RAM has room.
        max_lag: A turn may start on weights this many versions behind the trainer's, but at most `args.max_staleness`.
        served_model: The served model's name, if requests need one. For a PEFT model, the gateways' adapter name.
        token: The gateways' bearer token. The default is $PATCHSWARM_GATEWAY_TOKEN.
        ca_file: The CA of an https endpoint. The default is the system's.
        engine_settings: True binds the hosts to the trainer's engine settings, which are otherwise advisory. A mapping
            also adds to them or overrides them, and False declares none.

    Raises:
        BadInputError: A setting cannot work on a fleet, or this release of TRL is not supported.
    """

    loop_cls = FleetRolloutLoop
    model_version: int

    def __init__(
        self,
        model: Any,
        reward_funcs: Any = None,
        args: Any = None,
        *more: Any,
        stream: Any = None,
        publish_options: Mapping[str, Any] | None = None,
        max_lag: int = 1,
        served_model: str | None = None,
        token: str | None = None,
        ca_file: str | os.PathLike[str] | None = None,
        engine_settings: Choice = None,
        **kwargs: Any,
    ) -> None:
        _check_settings(type(self), self.loop_cls, args, max_lag, kwargs.get("callbacks") or ())
        options: dict[str, Any] = {"dtype": "auto", "engine_settings": engine_settings, **(publish_options or {})}
        self._chooses_mode = options.get("blocking") == "auto"
        if self._chooses_mode:
            del options["blocking"]
        self._publish = PatchswarmCallback(stream, every_steps=args.weight_sync_steps, **options)
        self._publish._settings_of = partial(engine_settings_of, sampling_mask=args.top_k > 0)  # noqa: SLF001
        self.publisher = self._publish.publisher
        self._blocking = options.get("blocking", True)
        self._has_published = False
        self._by_format, self._has_formats = TrainerMetrics(), False
        self._versions: deque[int] = deque(maxlen=args.max_staleness + 1)
        self._counting = threading.RLock()
        endpoint = Endpoint.of(args.vllm_server_base_url, token, ca_file, args.vllm_server_timeout).checked()
        args.vllm_server_base_url = ",".join(endpoint.urls)
        self._fleet = _Fleet(endpoint, min(max_lag, args.max_staleness), served_model)
        patience_of(self.publisher).awaits_copy |= not self._fleet.max_lag
        self._rollout_loop_kwargs: dict[str, Any] = {**self._rollout_loop_kwargs, "fleet": self._fleet}
        with replaced(upstream, "WeightTransferClient", lambda **_: None):  # its constructor requires vLLM
            super().__init__(model, reward_funcs, args, *more, **kwargs)
        if self._chooses_mode:
            self.callback_handler.callbacks.insert(0, _Flush(self.publisher))

    def get_train_dataloader(self) -> Any:
        """Return TRL's loader. Its batches also name their samples' formats."""
        with replaced(upstream, "DataCollatorForRollout", _labelling(upstream.DataCollatorForRollout)):
            return super().get_train_dataloader()

    def compute_loss(self, model: Any, inputs: dict[str, Any], *args: Any, **kwargs: Any) -> Any:
        """Compute TRL's loss, and compare the logprobs of its forward pass with each format's."""
        if _FORMATS not in inputs:
            return super().compute_loss(model, inputs, *args, **kwargs)
        passes: list[Any] = []
        with model.register_forward_hook(lambda _model, _inputs, output: passes.append(output.log_probs)):
            loss = super().compute_loss(model, inputs, *args, **kwargs)
        formats, trained = json.loads(bytes(inputs[_FORMATS][0].tolist())), inputs["token_index"] >= 0
        lengths = inputs["segment_id"][trained].bincount(minlength=len(formats)).tolist()
        both = inputs["old_log_probs"][trained], passes[0].flatten()[inputs["token_index"][trained]]
        self._by_format.add_formats(formats)
        self._by_format.add_logprobs(formats, *(each.detach().cpu().split(lengths) for each in both))
        self._has_formats = True
        return loss

    def log(self, *args: Any, **kwargs: Any) -> None:
        """Log as TRL does, with the lag and the formats of the samples that it has taken since the last call."""
        if self._has_formats and "loss" in (args[0] if args else kwargs["logs"]):
            merge_ranks(self.publisher, self._by_format)
        if self.model.training and self.accelerator.is_main_process:
            lags, version = self._metrics["train"].get("sample/staleness_mean", ()), self.model_version
            metrics_of(self.publisher).add_samples([version - int(lag) for lag in lags], version)
        super().log(*args, **kwargs)

    def _init_lora_sync(self, model: Any) -> bool:
        check_adapter(model, self._fleet.served_model)
        return True

    def _sync_weight(self) -> None:
        """Publish from every rank. TRL calls this when training begins, and every `weight_sync_steps` steps."""
        start_s = time.monotonic()
        event = (self.args, self.state, self.control)
        if self._has_published:
            if self._chooses_mode and self._fleet.max_lag:  # without a lag, the next rollouts wait for this version
                self._blocking = self._publish._blocking = not suits_background(self.publisher)  # noqa: SLF001
                self._chooses_mode = False
            collective.on_rank_zero(self._advance)
            self._publish.on_step_end(*event, model=self.model, processing_class=self.processing_class)
            if self._blocking:
                collective.on_rank_zero(self._check_published)
            elif pending := self._publish._pending:  # noqa: SLF001
                pending.add_done_callback(self._on_published)
        else:
            self._publish.on_train_begin(
                *event, model=self.model, processing_class=self.processing_class, handler=self.callback_handler
            )
            collective.on_rank_zero(self._begin)
            self._has_published = True
        self._metrics["train"]["perf/weight_sync_s"].append(time.monotonic() - start_s)

    def _inner_training_loop(self, *args: Any, **kwargs: Any) -> Any:
        result = super()._inner_training_loop(*args, **kwargs)
        self.publisher.flush()  # every rank has a part in a background publish
        collective.on_rank_zero(self._check_published)
        return result

    def _begin(self) -> None:
        async def wait_ready() -> None:
            async with self._fleet.endpoint.connect() as connection:
                await connection.wait_ready()

        first = self.publisher.flush()
        assert first is not None
        self._set_version(first)
        if declared := declarer_of(self.publisher).declaration:
            self._fleet.is_bound = declared.binding and declared.settings.logprobs_mode == "processed_logprobs"
        with metrics_of(self.publisher).waiting():
            run_blocking(wait_ready())  # not in the rollout process, where a long wait would look like a hang
        # From now on, a request may need a version whose publish waits for the head.
        self._fleet.endpoint.timeout_s += patience_of(self.publisher).limit_s

    def _advance(self) -> None:
        """Advance the version before publishing, because a host may serve it before the publish returns."""
        self._check_published()
        self._set_version(self.model_version + 1)

    def _check_published(self) -> None:
        published = self.publisher.flush()
        self._follow_gap()
        if published != self.model_version:
            raise RolloutError(
                f"the trainer's weights became version {published} of stream {self.publisher.stream!r} instead of "
                f"{self.model_version}: somebody else published or rolled back",
                remedy="give each run its own stream, and resume from a checkpoint",
            )

    def _on_published(self, publish: Future[int]) -> None:
        if publish.exception() is None:
            self._follow_gap()

    def _follow_gap(self) -> None:
        """Accept a higher version number than expected, if the head has only skipped or lost the numbers in between."""
        with self._counting:
            publisher, counted = self.publisher, self.model_version
            if (last := publisher.last) and last.version > counted:
                results = publisher.results.values() if formats_of(publisher) else ()
                streams = {publisher.stream, *(each.stream for each in results)}
                ask = patience_of(publisher).call
                known = [each for stream in streams for each in ask(partial(publisher.client.versions, stream))]
                if all(each.label == last.label for each in known if counted <= each.version < last.version):
                    self._versions.pop()
                    self._set_version(last.version)

    def _set_version(self, version: int) -> None:
        self._versions.append(version)
        if self._rollout_dataset is not None:  # skipped numbers must not make samples stale
            skipped = version - self._versions[0] - (len(self._versions) - 1)
            self._rollout_dataset.max_staleness = self.args.max_staleness + skipped
        self.model_version = version
        self.rollout_worker.update_model_version(version)


def _check_settings(trainer_cls: type, loop_cls: type, args: Any, max_lag: int, callbacks: Any) -> None:
    require("trl", *_OVERRIDDEN.items())
    require_reached("trl", trainer_cls, FleetAsyncGRPOTrainer, "_init_lora_sync _sync_weight _inner_training_loop")
    if not issubclass(loop_cls, FleetRolloutLoop):
        raise BadInputError(f"loop_cls={loop_cls.__name__} would not label samples", remedy="subclass FleetRolloutLoop")
    require_reached("trl", loop_cls, FleetRolloutLoop, "_run_loops _post _score_group")
    check_known(args)
    if args is None or args.token_budget is None:
        raise BadInputError(
            "token_budget is not set, and TRL would wait for the engines' limit before anything is published",
            remedy="set it in AsyncGRPOConfig, usually to the engines' --max-model-len",
        )
    if max_lag < 0:
        raise BadInputError(f"{max_lag=}: give a number of versions from 0")
    if any(isinstance(each, PatchswarmCallback) for each in callbacks):
        raise BadInputError("this trainer publishes by itself", remedy="replace PatchswarmCallback by publish_options")
