"""Connect verl's trainers to a fleet outside Ray.

verl's registries cover the replicas, which here own no process. Three things have no extension point, so their methods
are wrapped in the process that creates the replicas:

- `LLMServerManager.get_client`: verl's clients hide the trajectory's ID from the server, and assume that a request is
  answered by one version.
- `CheckpointEngineManager.update_weights`: it aborts generation, and gives a backend only gathered tensors.
- `PPOTrainer.fit`: the data can run out before the last step, while a publish runs in the background.

A job fails at its start if one of these is missing, or if one of verl's own subclasses would bypass it.
"""

from __future__ import annotations

import asyncio
import functools
import importlib
import logging
from collections.abc import Callable
from concurrent.futures import Future
from dataclasses import dataclass
from typing import Any

import ray
from omegaconf import OmegaConf
from verl.checkpoint_engine.base import CheckpointEngineManager
from verl.utils import normalize_token_ids
from verl.utils.config import omega_conf_to_dataclass
from verl.utils.ray_utils import auto_await
from verl.utils.rollout_trace import rollout_trace_op
from verl.workers.rollout.base import BaseRollout
from verl.workers.rollout.llm_server import FullyAsyncLLMServerClient, LLMServerClient, LLMServerManager
from verl.workers.rollout.replica import RolloutMode, RolloutReplica, TokenOutput

from ...errors import BadInputError
from ...trainer.metrics import TrainerMetrics
from ..endpoint import Endpoint
from ..patching import require, require_reached, wrap
from ..rank_publisher import combined
from . import actor
from .generator import Generator, Policy, check_top_logprobs
from .ledger import Ledger
from .options import Options, options_of
from .plugin import accept_top_logprobs
from .setup import Setup
from .tracking import record_formats, unlogged, warn_unless_corrected

accept_top_logprobs()  # an agent loop's process imports only this module before it reads the rollout's configuration


@dataclass(frozen=True)
class _RemoteLedger:
    handle: Any

    async def oldest_version(self) -> int:
        return int(await self.handle.oldest_version.remote())

    async def step_of(self, version: int) -> int | None:
        step: int | None = await self.handle.step_of.remote(version)
        return step


class FleetClient(LLMServerClient):
    """The agent loops' client. Each of their processes gets a copy, and sends its requests to the router itself."""

    def __init__(self, config: Any, options: Options, policy: Policy, ledger: Any, same_keys: bool = False) -> None:
        super().__init__(config)
        self._arguments = options, policy, _RemoteLedger(ledger), same_keys

    @functools.cached_property
    def _generator(self) -> Generator:
        generator = Generator(*self._arguments)
        generator.endpoint.answered = generator.endpoint.url  # the job's first update has checked the address
        return generator

    @rollout_trace_op  # type: ignore[untyped-decorator]
    async def generate(
        self, request_id: str, *, prompt_ids: list[int], sampling_params: dict[str, Any], **more: Any
    ) -> Any:
        """Generate one turn of the trajectory `request_id`. Raises RolloutError or BadInputError."""
        if kwargs := more.get("mm_processor_kwargs"):
            more["mm_processor_kwargs"] = OmegaConf.to_container(OmegaConf.create(kwargs), resolve=True)
        ids = normalize_token_ids(prompt_ids)
        return TokenOutput(**await self._generator.generate(str(request_id), ids, sampling_params, **more))


class FleetReplica(RolloutReplica):
    """Stands for the whole fleet. It has no servers, so verl's calls to sleep, abort and resume do nothing."""

    def __init__(self, replica_rank: int, config: Any, model_config: Any, *more: Any, **named: Any) -> None:
        super().__init__(replica_rank, config, model_config, *more, **named)
        if self.is_reward_model or self.is_teacher_model:
            raise BadInputError(
                "the patchswarm rollout serves only the actor",
                remedy="name vllm or sglang for reward and teacher models",
            )
        given = OmegaConf.select(config, "engine_kwargs.patchswarm", default=OmegaConf.create())
        self.options = options_of(OmegaConf.to_container(given, resolve=True))
        self._last_step = _last_step(config)
        self._is_async = _is_async(config)
        self._rewards = OmegaConf.select(config, "...reward.reward_model", default={})
        engines = "..actor.fsdp_config", "..ref.fsdp_config", "...critic.fsdp"
        self._batch_invariant = any(OmegaConf.select(config, f"{each}.batch_invariant") for each in engines)
        self.ledger: Any = None
        self._is_v1 = _is_v1(config)
        if self._is_v1:
            _flush_after_fit()

    async def init_standalone(self, resource_pool: Any = None) -> None:  # noqa: ARG002
        """Reserve no GPU."""
        self.rollout_mode = RolloutMode.STANDALONE
        await self.launch_servers()

    async def launch_servers(self) -> None:
        """Find the job's ledger, which all replicas share."""
        self._server_address = self.options.endpoint.split(",")[0].split("://")[-1].rstrip("/")
        ledger = ray.remote(Ledger).options(name=f"patchswarm-{self.options.stream}", get_if_exists=True, num_cpus=0)
        self.ledger = ledger.remote(self.options.max_lag)

    @functools.cached_property
    def setup(self) -> Setup:
        """The job's settings. Raises BadInputError."""
        model = omega_conf_to_dataclass(self.model_config)
        return Setup(self.config, model, self.options, batch_invariant=self._batch_invariant)

    @functools.cached_property
    def _published_formats(self) -> TrainerMetrics:
        metrics = TrainerMetrics()
        metrics.add_formats(self.options.formats or ())
        return metrics

    def client(self, config: Any, kind: type, ranks: list[int]) -> FleetClient:
        """Return the replacement for verl's client class `kind`, and log how it differs."""
        is_async = issubclass(kind, FullyAsyncLLMServerClient)
        differences = list(self.setup.differences(is_async=is_async))
        if kind not in {LLMServerClient, FullyAsyncLLMServerClient}:
            differences.append(f"requests do not pass through {kind.__name__}")
        for each in differences:
            logging.getLogger("patchswarm").warning("unlike with verl's own engines, %s", each)
        if self.options.formats and not self._is_v1:  # the batches of verl 0.9's other trainers are not counted
            warn_unless_corrected(self._published_formats, config)
        policy = self.setup.policy(ranks, is_async=is_async)
        return FleetClient(config, self.options, policy, self.ledger, same_keys=not self._is_v1)

    async def update(self, workers: list[Any], step: int | None) -> dict[str, float]:
        """Publish the actor's weights, once per step, and require them of later requests. Returns metrics."""
        if step is None:
            if self._rewards.get("enable") and not self._rewards.get("enable_resource_pool"):
                return {}  # validation only wakes the engines that it put to sleep for the reward model
            raise BadInputError("the patchswarm rollout labels versions by step: pass global_steps to update_weights")
        earlier = await self.ledger.begin.remote(step)
        if earlier is None:
            return {}
        if not earlier:
            Endpoint.of(self.options.endpoint, None, self.options.ca_file, self.options.timeout_s).checked()
            if (probe := self.setup.probe()).get("topk_log_probs"):
                check_top_logprobs(probe, self.options.engine)
        # Ray ends the workers with the job, so the last publish must not run in the background.
        if (blocking := self.options.blocking) == "auto":  # `_finish` can end only a trainer that is an actor
            blocking = not (self._is_async and self._last_step and ray.get_runtime_context().get_actor_id())
        blocks = blocking or not earlier or step == self._last_step
        trainer = None if blocks else ray.get_runtime_context().current_actor
        background = None if blocks else functools.partial(_finish, self.ledger, trainer, step)
        call = actor.publish, self.options, step, background, self.setup.declaration
        numbers, metrics = combined(await asyncio.gather(*(worker.__ray_call__.remote(*call) for worker in workers)))
        unlogged().merge(metrics)
        if blocks:
            await self.ledger.record.remote(step, numbers[-1], numbers)
        await self.ledger.make_due.remote(step)
        if not earlier:  # verl only logs a failed rollout and takes the next prompt, so find wrong settings now
            generator = Generator(self.options, self.setup.policy([self.replica_rank]), _RemoteLedger(self.ledger))
            labels = (await generator.generate("", [0], self.setup.probe()))["extra_fields"]
            if self._is_v1 and (self.options.formats or "weight_format" in labels):  # an adapter's base may have some
                record_formats()
        return metrics


class FleetAdapter(BaseRollout):
    """The rollout object that verl builds in each actor worker. There is no engine beside it."""

    async def resume(self, tags: list[str]) -> None:
        """Do nothing."""

    async def release(self) -> None:
        """Do nothing."""

    async def update_weights(self, *_: Any, **__: Any) -> None:
        """Raise BadInputError: only a trainer that bypasses CheckpointEngineManager gets here."""
        raise BadInputError(
            "this verl trainer updates rollouts without CheckpointEngineManager", remedy="use verl.trainer.main_ppo"
        )


def _is_v1(rollout: Any) -> bool:
    """Return whether the job's trainer is a `PPOTrainer`. Only verl 0.9 has others."""
    has_section = OmegaConf.select(rollout, "...trainer.v1") is not None
    return bool(OmegaConf.select(rollout, "...trainer.use_v1", default=has_section))


def _is_async(rollout: Any) -> bool:
    """Return whether the job trains on while the fleet generates."""
    mode = OmegaConf.select(rollout, "...trainer.v1.trainer_mode", default="sync")
    return _is_v1(rollout) and mode in {"colocate_async", "separate_async"}


def _last_step(rollout: Any) -> int | None:
    """Return the job's last step. verl has already counted its optimizer updates, of which a step can make several."""
    updates = OmegaConf.select(rollout, "..actor.optim.total_training_steps", default=None)
    mode = OmegaConf.select(rollout, "...trainer.v1.trainer_mode", default="sync")
    per_step = OmegaConf.select(rollout, f"...trainer.v1.{mode}.parameter_sync_step", default=1)
    return int(updates // per_step) if updates else None


def _finish(ledger: Any, trainer: Any, step: int, publish: Future[int], numbers: range) -> None:
    """Record a background publish. After a failure, the trainer would wait forever for rollouts of that step."""
    if publish.exception() is None:
        ledger.record.remote(step, publish.result(), numbers)
    else:
        logging.getLogger("patchswarm").error("ending the job: step %d was not published", step)
        ray.kill(trainer)


def _fleet_in(replicas: list[Any]) -> FleetReplica | None:
    return next((each for each in replicas if isinstance(each, FleetReplica)), None)


def _flushing(fit: Callable[..., Any]) -> Callable[..., Any]:
    @functools.wraps(fit)
    def fit_and_flush(trainer: Any, *arguments: Any, **named: Any) -> Any:
        result = fit(trainer, *arguments, **named)
        for each in vars(trainer).values():
            if isinstance(each, CheckpointEngineManager) and (fleet := _fleet_in(each.replicas)):
                ray.get(fleet.ledger.flush.remote())
        return result

    return fit_and_flush


@functools.cache
def _flush_after_fit() -> None:
    """Wrap `fit`, and every override of it. The job's trainer exists by now, so its class does too."""
    trainers = importlib.import_module("verl.trainer.ppo.v1")
    require("verl", (trainers, "PPOTrainer"))
    wrap("verl", trainers.PPOTrainer, "fit", _flushing)
    subclasses = trainers.PPOTrainer.__subclasses__()
    for each in subclasses:
        subclasses += each.__subclasses__()
        if "fit" in vars(each):
            wrap("verl", each, "fit", _flushing)


@functools.cache
def install() -> type[FleetReplica]:
    """Wrap verl's methods, which behave as before for other replicas. Returns the class of the replicas.

    Raises BadInputError if one is missing.
    """
    require("verl", (LLMServerManager, "get_client get_replicas"), (CheckpointEngineManager, "update_weights"))
    get_client: Callable[..., Any] = LLMServerManager.get_client
    get_replicas: Callable[..., Any] = LLMServerManager.get_replicas
    create: Callable[..., Any] = CheckpointEngineManager.__init__
    update_weights: Callable[..., Any] = CheckpointEngineManager.update_weights

    @functools.wraps(get_replicas)
    def get_checked_replicas(manager: Any) -> Any:
        if _fleet_in(replicas := get_replicas(manager)):
            require_reached("verl", type(manager), LLMServerManager, "get_client")
        return replicas

    @functools.wraps(get_client)
    def get_fleet_client(manager: Any, client_cls: type | None = None, **named: Any) -> Any:
        if (fleet := _fleet_in(manager.get_replicas())) is None:
            return get_client(manager, client_cls, **named)
        ranks = [each.replica_rank for each in manager.get_replicas()]
        return fleet.client(manager.config, client_cls or LLMServerClient, ranks)

    @functools.wraps(create)
    def create_checked(manager: Any, *arguments: Any, **named: Any) -> None:
        create(manager, *arguments, **named)
        if _fleet_in(manager.replicas):
            require_reached("verl", type(manager), CheckpointEngineManager, "update_weights")

    @functools.wraps(update_weights)
    async def update_fleet(manager: Any, global_steps: int | None = None) -> Any:
        if (fleet := _fleet_in(manager.replicas)) is None:
            return await update_weights(manager, global_steps)
        return await fleet.update(manager.actor_wg.workers, global_steps)

    LLMServerManager.get_replicas = get_checked_replicas
    LLMServerManager.get_client = get_fleet_client
    CheckpointEngineManager.__init__ = create_checked
    CheckpointEngineManager.update_weights = auto_await(update_fleet)
    return FleetReplica
