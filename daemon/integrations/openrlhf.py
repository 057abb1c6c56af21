"""Publish from OpenRLHF: each weight update, or each saved policy checkpoint.

    strategy = publish_updates(get_strategy(args), "qwen")

OpenRLHF has no hooks. Its strategy object travels to every Ray actor, so both functions wrap one of its methods.
"""

from __future__ import annotations

import importlib
from collections.abc import Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import Any, Final

from ..client.client import Client
from ..client.errors import VersionNotReadyError
from ..errors import BadInputError
from ..trainer import collective
from ..trainer.publisher import Publisher
from .settings import publisher_for, wait_s

ATTRIBUTE: Final = "patchswarm_version"
"""The strategy's attribute that holds the latest version published."""


def publish_updates(strategy: Any, stream: str | Publisher | None = None, *, dtype: Any = "auto") -> Any:
    """Replace OpenRLHF's NCCL weight broadcast: the actor publishes, and each vLLM worker loads from its own daemon.

    `stream` defaults to $PATCHSWARM_STREAM. Returns the strategy. An update raises the errors of `Publisher.publish`,
    or VersionNotReadyError if an engine's host does not get the version within $PATCHSWARM_WAIT_S.
    """
    if not isinstance(strategy.setup_distributed, PublishingSetup):
        strategy.setup_distributed = PublishingSetup(strategy, publisher_for(stream), dtype)
    return strategy


def publish_saves(
    strategy: Any, stream: str | Publisher | None = None, *, dtype: Any = None, keep: Sequence[str] = ()
) -> Any:
    """Publish each model that `strategy` saves, except the critic, with its directory's name as the label.

    `stream` defaults to $PATCHSWARM_STREAM. Returns the strategy. See `Publisher.publish` for the other arguments and
    for the errors that a save may raise.
    """
    if not isinstance(strategy.save_model, PublishingSave):
        strategy.save_model = PublishingSave(strategy, publisher_for(stream), dtype, keep)
    return strategy


class PublishingSave:
    """A strategy's `save_model` followed by a publish. It is a class so that Ray can pickle it."""

    def __init__(self, strategy: Any, publisher: Publisher, dtype: Any = None, keep: Sequence[str] = ()) -> None:
        self.strategy = strategy
        self.publisher = publisher
        self.save = strategy.save_model
        self._dtype = dtype
        self._keep = keep

    def __call__(self, model: Any, tokenizer: Any, output_dir: Any, **kwargs: Any) -> None:
        """Save on all ranks, then publish on rank 0."""
        self.save(model, tokenizer, output_dir, **kwargs)
        folder = Path(output_dir)
        if self.strategy.is_rank_0() and not _is_critic(model, folder):
            version = self.publisher.publish(folder, label=folder.name, dtype=self._dtype, keep=self._keep)
            setattr(self.strategy, ATTRIBUTE, version)


class PublishingSetup:
    """A strategy's `setup_distributed`, which each Ray actor calls first. It replaces the broadcast in that process."""

    def __init__(self, strategy: Any, publisher: Publisher, dtype: Any) -> None:
        self._setup = strategy.setup_distributed
        self._publisher = publisher
        self._dtype = dtype
        self._updates = 0

    def __call__(self, *args: Any, **kwargs: Any) -> None:
        """Set up torch.distributed as before, and patch the trainer class."""
        self._setup(*args, **kwargs)

        def broadcast_to_vllm(trainer: Any) -> None:
            self._update(trainer)

        trainer_class = importlib.import_module("openrlhf.trainer.ray.ppo_actor").ActorPPOTrainer
        trainer_class.broadcast_to_vllm = broadcast_to_vllm
        trainer_class._init_vllm_sync_group = lambda *_: None  # noqa: SLF001 -- NCCL need not reach the engines

    def _update(self, trainer: Any) -> None:
        publisher, model, settings = self._publisher, trainer.actor.model.module, trainer.strategy.args.ds
        if hasattr(model, "peft_config"):
            raise BadInputError("OpenRLHF's engines cannot load an adapter: use publish_saves and a gateway")
        self._updates += 1
        label = f"update {self._updates}"
        if settings.zero_stage == 3 or settings.tensor_parallel_size > 1:
            publisher.use_base_of(model)
            pairs = _gathered(model, tensor_parallel=settings.tensor_parallel_size > 1)
            publish = partial(publisher.publish, pairs, label=label, dtype=self._dtype)
            version = collective.on_head(publisher, publish, pairs, label)
        else:
            version = publisher.publish_model(model, label=label, dtype=self._dtype)
        setattr(trainer.strategy, ATTRIBUTE, version)
        collective.on_rank_zero(lambda: _update_engines(trainer.vllm_engines, publisher.stream, version))


def load_version(worker: Any, stream: str, version: int, timeout_s: float) -> None:
    """Load a version from this host's daemon into a vLLM worker. This runs through `collective_rpc`."""
    client = Client()
    if client.wait(stream, version, timeout_s) is None:
        raise VersionNotReadyError(f"version {version} of {stream!r} did not reach this host within {timeout_s:g} s")
    with client.tensors(stream, version) as tensors:
        worker.model_runner.model.load_weights((name, tensors.torch(name)) for name in tensors)


def _update_engines(engines: Sequence[Any], stream: str, version: int) -> None:
    ray = importlib.import_module("ray")
    ray.get([engine.__ray_call__.remote(_redirect_update, stream, version, wait_s()) for engine in engines])
    ray.get([engine.update_weight.remote(None, None, None) for engine in engines])
    ray.get([engine.reset_prefix_cache.remote() for engine in engines])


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
