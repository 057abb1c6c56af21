"""Publish each of OpenRLHF's weight updates or saved policies, and let it generate on the fleet.

    strategy = publish_updates(get_strategy(args), "qwen")

OpenRLHF has no hooks. Its strategy object travels to every Ray actor, so these functions wrap one of its methods.
"""

from __future__ import annotations

import importlib
import os
import runpy
import sys
from collections.abc import Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import Any, Final

from ..errors import BadInputError
from ..ipc.errors import VersionNotReadyError
from ..ipc.formats import Formats
from ..trainer import collective
from ..trainer.metrics import TrainerMetrics
from ..trainer.publisher import Publisher, declarer_of, metrics_of, patience_of
from .completion import Completer
from .endpoint import Endpoint
from .engines import VllmResponse
from .host_settings import Choice, declare
from .known_settings import flags_of, refuse_unknown
from .openrlhf_engine import SAMPLE_FORMATS, SAMPLE_VERSION, FleetEngine, format_in
from .patching import replaced, require, require_reached
from .releases import warn_if_untested
from .settings import formats_for, formats_of, global_rank, publisher_for, wait_s

ATTRIBUTE: Final = "patchswarm_version"
"""The strategy's attribute that holds the latest version published."""
_ACTOR: Final = "openrlhf.trainer.ray.ppo_actor"
_SCRIPT: Final = "openrlhf.cli.train_ppo_ray"
_REPLACED: Final = "broadcast_to_vllm _init_vllm_sync_group"
ROLLOUT_FLAGS: Final = r"vllm|rollout"
KNOWN: Final = """
    --rollout.batch_size --rollout.vllm_generate_batch_size --rollout.micro_batch_size --rollout.max_tokens_per_gpu
    --rollout.n_samples_per_prompt --rollout.max_new_tokens --rollout.top_p --rollout.temperature
    --train.partial_rollout_enable --vllm.num_engines --vllm.tensor_parallel_size --vllm.sync_backend
    --vllm.sync_with_ray --vllm.enable_prefix_caching --vllm.enforce_eager --vllm.enable_sleep
    --vllm.gpu_memory_utilization
"""
"""The rollout flags of the tested release. Those of `--vllm` only tune OpenRLHF's own engines."""
_CALLS: Final = 100_000
"""How many calls one actor runs at once.

With Ray's default, rollouts that wait for an update could block that update.
"""

_Name = str | os.PathLike[str]


def train_on_fleet(
    endpoint: str,
    stream: str | Publisher | None = None,
    *,
    dtype: Any = "auto",
    quantize_like: _Name | None = None,
    fp8_power_of_two: bool = False,
    model: str | None = None,
    token: str | None = None,
    ca_file: _Name | None = None,
    timeout_s: float = 1800.0,
    engine_settings: Choice = None,
    formats: Formats | None = None,
) -> None:
    """Run `openrlhf.cli.train_ppo_ray` with this process's command line, and generate on vLLM hosts outside Ray.

    Args:
        endpoint: The URL of `patchswarm route`, or of one gateway. Separate several routers by commas.
        stream: A stream's name or a Publisher. The default is $PATCHSWARM_STREAM.
        dtype: As for `Publisher.publish`.
        quantize_like: The quantized checkpoint that the engines serve; see `Publisher.publish`.
        fp8_power_of_two: As for `Publisher.publish`.
        model: The served model name, if requests need one.
        token: The gateways' bearer token. The default is $PATCHSWARM_GATEWAY_TOKEN.
        ca_file: The CA of an https endpoint. The default is the system's.
        timeout_s: The limit for each request with its retries.
        engine_settings: True binds the hosts to the settings of OpenRLHF's own vLLM, and a mapping adds to those.
            By default, a host that differs only gets a warning.
        formats: Publish each update in several formats; see `Publisher`. It replaces `quantize_like`.

    Raises:
        BadInputError: The command line asks for images, LoRA or an unknown rollout setting, or this release of OpenRLHF
            is not supported. Errors of rollouts and publishes arrive through Ray.
    """
    warn_if_untested("openrlhf")
    publisher = publisher_for(stream, formats=formats_for(stream, formats, quantize_like=quantize_like))
    completer = Completer(Endpoint.of(endpoint, token, ca_file, timeout_s).checked(), VllmResponse, model)
    utils, actors = map(importlib.import_module, ("openrlhf.utils", "openrlhf.trainer.ray"))
    require("openrlhf", (utils, "get_strategy"), (actors, "create_vllm_engines"), (_trainer_class(), _REPLACED))
    get_strategy, max_length = utils.get_strategy, 0

    def get_fleet_strategy(args: Any) -> Any:
        nonlocal max_length
        if args.data.max_images_per_prompt or args.ds.lora.rank:
            raise BadInputError(
                "train_on_fleet supports neither images nor LoRA",
                remedy="remove --data.max_images_per_prompt and --ds.lora.rank",
            )
        refuse_unknown("openrlhf", flags_of(_SCRIPT, args, ROLLOUT_FLAGS), KNOWN)
        args.vllm.num_engines, max_length = args.vllm.num_engines or 1, args.data.max_len
        mode = None if getattr(args.algo.advantage, "is_correction_level", "") == "off" else "processed_logprobs"
        declare(publisher, engine_settings, {"logprobs_mode": mode, "dtype": "bfloat16", "max_model_len": max_length})
        strategy = get_strategy(args)
        strategy.setup_distributed = _FleetSetup(
            strategy, publisher, dtype, quantize_like, fp8_power_of_two=fp8_power_of_two
        )
        return strategy

    def create_engines(count: int, *_: Any, agent_func_path: str | None, remote_rm_url: Any, **__: Any) -> list[Any]:
        actor = importlib.import_module("ray").remote(FleetEngine).options(num_cpus=0, max_concurrency=_CALLS)
        declared = declarer_of(publisher).declaration
        max_logprobs = (declared.settings.max_logprobs if declared else None) or 0
        make_executor = partial(_executor, agent_func_path, remote_rm_url)
        names = tuple(formats_of(publisher))
        return [actor.remote(completer, max_length, make_executor, max_logprobs, names) for _ in range(count)]

    with replaced(utils, "get_strategy", get_fleet_strategy), replaced(actors, "create_vllm_engines", create_engines):
        runpy.run_module(_SCRIPT, run_name="__main__")


def publish_updates(strategy: Any, stream: str | Publisher | None = None, *, dtype: Any = "auto") -> Any:
    """Replace OpenRLHF's NCCL weight broadcast: the actor publishes, and each vLLM worker loads from its own daemon.

    `stream` defaults to $PATCHSWARM_STREAM. Returns the strategy. An update raises the errors of `Publisher.publish`,
    or VersionNotReadyError if an engine's host does not get the version within $PATCHSWARM_WAIT_S.
    """
    warn_if_untested("openrlhf")
    if not isinstance(strategy.setup_distributed, PublishingSetup):
        strategy.setup_distributed = PublishingSetup(strategy, publisher_for(stream), dtype)
    return strategy


def publish_saves(
    strategy: Any,
    stream: str | Publisher | None = None,
    *,
    dtype: Any = None,
    keep: Sequence[str] = (),
    quantize_like: _Name | None = None,
    fp8_power_of_two: bool = False,
    formats: Formats | None = None,
) -> Any:
    """Publish each model that `strategy` saves, except the critic, with its directory's name as the label.

    `stream` defaults to $PATCHSWARM_STREAM. Returns the strategy. See `Publisher` and its `publish` for the other
    arguments, and for the errors that a save may raise.
    """
    warn_if_untested("openrlhf")
    if not isinstance(strategy.save_model, PublishingSave):
        publisher = publisher_for(stream, formats=formats_for(stream, formats, quantize_like=quantize_like))
        strategy.save_model = PublishingSave(
            strategy, publisher, dtype, keep, quantize_like, fp8_power_of_two=fp8_power_of_two
        )
    return strategy


class PublishingSave:
    """A strategy's `save_model` followed by a publish. It is a class so that Ray can pickle it."""

    def __init__(
        self,
        strategy: Any,
        publisher: Publisher,
        dtype: Any = None,
        keep: Sequence[str] = (),
        quantize_like: _Name | None = None,
        *,
        fp8_power_of_two: bool = False,
    ) -> None:
        self.strategy = strategy
        self.publisher = publisher_for(publisher)
        self.save = strategy.save_model
        self._format: dict[str, Any] = {"dtype": dtype, "keep": keep, "quantize_like": quantize_like}
        self._format |= {"fp8_power_of_two": True} if fp8_power_of_two else {}

    def __call__(self, model: Any, tokenizer: Any, output_dir: Any, **kwargs: Any) -> None:
        """Save on all ranks, then publish on rank 0."""
        self.save(model, tokenizer, output_dir, **kwargs)
        folder = Path(output_dir)
        log = _StepLog.installed()
        if self.strategy.is_rank_0() and not _is_critic(model, folder):
            if log.version is None:  # otherwise the log is about the updates
                log.report(self.publisher)
            version = self.publisher.publish(folder, label=folder.name, **self._format)
            setattr(self.strategy, ATTRIBUTE, version)


class PublishingSetup:
    """A strategy's `setup_distributed`, which each Ray actor calls first. It replaces the broadcast in that process."""

    def __init__(
        self,
        strategy: Any,
        publisher: Publisher,
        dtype: Any,
        quantize_like: _Name | None = None,
        *,
        fp8_power_of_two: bool = False,
    ) -> None:
        self._setup = strategy.setup_distributed
        self._publisher = publisher_for(publisher, awaits_copy=True)
        self._format: dict[str, Any] = {"dtype": dtype, "quantize_like": quantize_like}
        self._format |= {"fp8_power_of_two": True} if fp8_power_of_two else {}
        self._updates = 0

    def __call__(self, *args: Any, **kwargs: Any) -> None:
        """Set up torch.distributed as before, and patch the trainer class."""
        self._setup(*args, **kwargs)

        def broadcast_to_vllm(trainer: Any) -> None:
            self._update(trainer)

        def construct_checked(trainer: Any, *more: Any, **named: Any) -> None:
            require_reached("openrlhf", type(trainer), trainer_class, "broadcast_to_vllm")
            construct(trainer, *more, **named)

        trainer_class = _trainer_class()
        require("openrlhf", (trainer_class, f"{_REPLACED} ppo_train"))
        construct, trainer_class.__init__ = trainer_class.__init__, construct_checked
        trainer_class.broadcast_to_vllm = broadcast_to_vllm
        trainer_class._init_vllm_sync_group = lambda *_: None  # noqa: SLF001 -- NCCL need not reach the engines

    def _update(self, trainer: Any) -> None:
        publisher, model, settings = self._publisher, trainer.actor.model.module, trainer.strategy.args.ds
        if hasattr(model, "peft_config"):
            raise BadInputError("OpenRLHF's engines cannot load an adapter: use publish_saves and a gateway")
        log = _StepLog.installed()
        if log.version is None:
            log.metrics = None
            collective.on_head(publisher, partial(log.report, publisher))
        self._updates += 1
        label = f"update {self._updates}"
        if settings.zero_stage == 3 or settings.tensor_parallel_size > 1:
            publisher.use_base_of(model)
            pairs = _gathered(model, tensor_parallel=settings.tensor_parallel_size > 1)
            version = collective.on_head(publisher, partial(self._publish, pairs, label), pairs, label)
        else:
            version = publisher.publish_model(model, label=label, **self._format)
        setattr(trainer.strategy, ATTRIBUTE, version)
        log.version, log.formats = version, tuple(formats_of(publisher))
        with metrics_of(publisher).waiting():
            collective.on_rank_zero(lambda: self._announce(trainer.vllm_engines, version))

    def _publish(self, pairs: Iterator[tuple[str, Any]], label: str) -> int:
        if self._format["quantize_like"] is None and not formats_of(self._publisher):
            return self._publisher.publish(pairs, label=label, **self._format)
        with metrics_of(self._publisher).publishing():
            tensors = {name: tensor.to("cpu", copy=True) for name, tensor in pairs}  # a quantizer needs all at once
            return self._publisher.publish(tensors, label=label, **self._format)

    def _announce(self, engines: Sequence[Any], version: int) -> None:
        ray, stream = importlib.import_module("ray"), self._publisher.stream
        ray.get([engine.__ray_call__.remote(_redirect_update, stream, version, wait_s()) for engine in engines])
        ray.get([engine.update_weight.remote(None, None, None) for engine in engines])
        ray.get([engine.reset_prefix_cache.remote() for engine in engines])


class _FleetSetup(PublishingSetup):
    """Also publishes the initial weights, which OpenRLHF's own engines would read from disk."""

    def __call__(self, *args: Any, **kwargs: Any) -> None:
        super().__call__(*args, **kwargs)
        construct = _trainer_class().__init__

        def construct_and_publish(trainer: Any, *more: Any, **named: Any) -> None:
            construct(trainer, *more, **named)
            self._updates = -1
            self._update(trainer)

        _trainer_class().__init__ = construct_and_publish

    def _announce(self, engines: Sequence[Any], version: int) -> None:
        importlib.import_module("ray").get([engine.require.remote(version) for engine in engines])


class _StepLog:
    """Adds our metrics to the status of the actor's training step, which OpenRLHF's loggers write."""

    def __init__(self) -> None:
        self.metrics: TrainerMetrics | None = None
        self.version: int | None = None
        self.formats: tuple[str, ...] = ()
        self._total = TrainerMetrics()

    @classmethod
    def installed(cls) -> _StepLog:
        """Return this process's log. Once it has a `version`, all ranks exchange their values at each step."""
        kind: Any = getattr(sys.modules.get(_ACTOR), "ActorPPOTrainer", None)
        log: _StepLog = getattr(kind, "patchswarm_log", None) or cls()
        if hasattr(kind, "ppo_train") and not hasattr(kind, "patchswarm_log"):
            train = kind.ppo_train

            def ppo_train(trainer: Any, *args: Any, **kwargs: Any) -> Any:
                return log._collect(trainer) | train(trainer, *args, **kwargs)

            kind.ppo_train, kind.patchswarm_log = ppo_train, log
        return log

    def report(self, publisher: Publisher) -> None:
        """Log the metrics of this rank's publisher from now on."""
        self.metrics = metrics_of(publisher)
        self.metrics.watch()

    def _collect(self, trainer: Any) -> dict[str, float]:
        own = self.metrics or TrainerMetrics()
        if self.version is None:  # only saves are published, by rank 0, so the job may have no link between ranks
            return own.collect()
        total, settings, items = self._total, trainer.strategy.args.ds, trainer.replay_buffer.items
        versions = [int(each.info.pop(SAMPLE_VERSION, -1)) for each in items]
        formats = [format_in(int(each.info.pop(SAMPLE_FORMATS, 0)), self.formats) for each in items]
        if global_rank() % (settings.ring_attn_size * settings.tensor_parallel_size) == 0:  # the others have copies
            own.add_samples((each for each in versions if each >= 0), self.version)
            own.add_formats(formats)
            if any(formats) and items[0].rollout_log_probs is not None:  # OpenRLHF asks for them only to correct
                names = "rollout_log_probs", "action_log_probs", "action_mask"
                own.add_logprobs(formats, *([getattr(each, name) for each in items] for name in names))
        for values in collective.from_all_ranks(own.collect()):
            total.merge(values)
        if self.formats and global_rank() == 0 and trainer.strategy.args.algo.advantage.is_correction_level == "off":
            total.warn_if_mixed("pass --algo.advantage.is_correction_level token")
        return total.collect()


def _executor(agent_func_path: str | None, remote_rm_url: Any) -> Any:
    if agent_func_path:
        return importlib.import_module("openrlhf.trainer.ray.vllm_engine")._load_agent_executor(agent_func_path)  # noqa: SLF001
    return importlib.import_module("openrlhf.utils.agent").SingleTurnAgentExecutor(remote_rm_url)


def _trainer_class() -> Any:
    return importlib.import_module(_ACTOR).ActorPPOTrainer


def load_version(worker: Any, stream: str, version: int, timeout_s: float) -> None:
    """Load a version from this host's daemon into a vLLM worker. This runs through `collective_rpc`."""
    patience = patience_of(publisher_for(stream))
    if patience.wait(stream, version, timeout_s) is None:
        raise VersionNotReadyError(f"version {version} of {stream!r} did not reach this host within {timeout_s:g} s")

    def load() -> None:
        with patience.client.tensors(stream, version) as tensors:
            worker.model_runner.model.load_weights((name, tensors.torch(name)) for name in tensors)

    patience.read(load)


def _redirect_update(engine: Any, *arguments: Any) -> None:
    """Make an engine actor's `update_weight` call `load_version`.

    The actor has no general way to reach its workers, and `__ray_call__` runs outside its event loop.
    """
    llm = engine.llm

    async def collective_rpc(method: Any, *args: Any, **kwargs: Any) -> Any:
        if method == "update_weight":
            return await type(llm).collective_rpc(llm, load_version, args=arguments)
        return await type(llm).collective_rpc(llm, method, *args, **kwargs)

    llm.collective_rpc = collective_rpc


def _gathered(model: Any, *, tensor_parallel: bool) -> Iterator[tuple[str, Any]]:
    """Yield each parameter while DeepSpeed holds it whole."""
    deepspeed = importlib.import_module("deepspeed")
    for name, parameter in model.named_parameters():
        if tensor_parallel:
            whole = deepspeed.module_inject.layers.GatherReplacedLayerParams([parameter], model)
        else:
            whole = deepspeed.zero.GatheredParameters([parameter])
        with whole:
            yield name, parameter.data


def _is_critic(model: Any, folder: Path) -> bool:
    if hasattr(model, "modules"):  # a policy's directory may end in "_critic" too
        return any(type(module).__name__ == "CriticModel" for module in model.modules())
    return folder.name.endswith("_critic")
