"""Replace the delta updater of slime or miles by one that publishes from every rank's shards.

Neither framework has a setting for its updater. Both import the delta updater only when they build it, which is after
the hook of `--custom-megatron-init-path` has run, so that hook can exchange the class. The replacement keeps the
framework's own conversion to Hugging Face names and its calls to the engines.

In later releases of miles, the class is only a transfer protocol. A `WeightUpdater` has the model, counts the versions
and feeds the protocol with gathered tensors.
"""

from __future__ import annotations

import importlib
import json
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any, Final

from ..errors import BadInputError
from ..ipc.schemas import PublishResult
from .framework_http import protect_engines
from .patching import replaced

_CLASS: Final = "UpdateWeightFromDiskDelta"
_PROTOCOL_MODULE: Final = "miles.backends.training_utils.weight_update.protocols.delta"
_PROTOCOL_METHODS: Final = ("begin_sync", "after_base_weights", "finalize")
_HEAD: Final = "lm_head.weight"

Publish = Callable[[Mapping[str, Any], int], PublishResult]
"""Publishes a rank's shards under the trainer's version number."""


@dataclass(frozen=True)
class Framework:
    """The names and settings that differ between slime and miles."""

    name: str
    updater_module: str
    mode: tuple[str, str]
    """The argument that selects the delta updater, and its value."""
    gather_takes_args: bool

    def module(self, path: str) -> Any:
        """Import a module of the Megatron backend. Return None if this release lacks it."""
        return _optional(f"{self.name}.backends.megatron_utils.{path}")

    def member(self, owner: Any, name: str) -> Any:
        """Return a member of one of its modules or classes. Raises BadInputError."""
        if not hasattr(owner, name):
            raise BadInputError(
                f"publish_from_shards does not know this release of {self.name}, which has no {name} where expected",
                remedy="use the hook publish_weights",
            )
        return getattr(owner, name)


def install(framework: Framework, args: Any, publish: Publish) -> None:
    """Make the framework build our updater. Raises BadInputError."""
    key, value = framework.mode
    if getattr(args, key, None) != value:
        raise BadInputError(
            f"publish_from_shards replaces the delta updater of {framework.name}, which this run does not use",
            remedy=f"add --{key.replace('_', '-')} {value}",
        )
    protocols = _optional(_PROTOCOL_MODULE) if framework.name == "miles" else None
    module = protocols or framework.module(f"update_weight.{framework.updater_module}")
    original = framework.member(module, _CLASS)
    for name in ("_reload_engines", *(_PROTOCOL_METHODS if protocols else ("update_weights",))):
        framework.member(original, name)
    methods = (_protocol_methods if protocols else _updater_methods)(framework, args, publish)
    setattr(module, _CLASS, type("UpdateWeightFromShards", (original,), methods))


def _updater_methods(framework: Framework, args: Any, publish: Publish) -> dict[str, Any]:
    common = framework.module("update_weight.common")
    parameters, gather = (framework.member(common, name) for name in ("named_params_and_buffers", "all_gather_param"))
    gather = partial(gather, args) if framework.gather_takes_args else gather
    to_hf = framework.member(framework.module("megatron_to_hf"), "convert_to_hf")

    def update_weights(updater: Any) -> None:
        def convert(name: str, parameter: Any) -> Any:
            return to_hf(updater.args, updater.model_name, name, gather(name, parameter), updater.quantization_config)

        if not hasattr(updater, "patchswarm"):
            updater.patchswarm = _Shards(updater.args, partial(parameters, updater.args, updater.model), convert)
        # The original's first call only reads --hf-checkpoint. This one publishes, as the other updaters do.
        updater.patchswarm.publish(publish, updater, updater.weight_version + 1)
        updater.weight_version += 1
        updater._reload_engines()  # noqa: SLF001

    return {"update_weights": update_weights}


def _protocol_methods(framework: Framework, args: Any, publish: Publish) -> dict[str, Any]:
    if getattr(args, "offload_train", False):
        raise BadInputError(
            "publish_from_shards reads the weights on the GPUs, which --offload-train has emptied by then",
            remedy="use the hook publish_weights",
        )
    direct = framework.module("update_weight.hf_weight_iterator_direct")
    names = "named_params_and_buffers", "all_gather_params_async", "convert_to_hf"
    parameters, gather, to_hf = (framework.member(direct, name) for name in names)

    def shards_of(iterator: Any) -> _Shards:
        packed = [iterator.packed_weight_basenames] if hasattr(iterator, "packed_weight_basenames") else []

        def convert(name: str, parameter: Any) -> Any:
            (whole,) = _blocking(gather, iterator.args, [(SimpleNamespace(name=name), parameter)])
            return to_hf(iterator.args, iterator.model_name, name, whole, iterator.quantization_config, *packed)

        return _Shards(iterator.args, partial(parameters, iterator.args, iterator.model), convert)

    def begin_sync(protocol: Any, weight_version: int, iter_buckets: Any) -> bool:
        if not hasattr(protocol, "patchswarm"):
            iterator = framework.member(iter_buckets.__self__, "_hf_weight_iterator")
            framework.member(iterator, "iter_hf_weights")
            iterator.iter_hf_weights = lambda *_, **__: iter(())  # or the updater would gather the model all the same
            protocol.patchswarm = shards_of(iterator)
        protocol.patchswarm.publish(publish, protocol, weight_version)
        return True

    return {
        "begin_sync": begin_sync,
        "after_base_weights": lambda _protocol: None,
        "finalize": lambda protocol, weight_version: protocol._reload_engines(weight_version),  # noqa: SLF001
    }


def _blocking(function: Callable[..., Any], *arguments: Any) -> Any:
    """Call a function with its asynchronous `all_gather` calls made synchronous, so that they can be traced."""
    import torch.distributed as dist

    real = dist.all_gather

    def all_gather(*given: Any, **options: Any) -> SimpleNamespace:
        options["async_op"] = False
        real(*given, **options)
        return SimpleNamespace(wait=lambda: True)

    with replaced(dist, "all_gather", all_gather):
        return function(*arguments)


def _optional(name: str) -> Any:
    try:
        return importlib.import_module(name)
    except ModuleNotFoundError as error:
        if not f"{name}.".startswith(f"{error.name}."):  # the module exists, and lacks a dependency
            raise
        return None


class _Shards:
    """One rank's view of the checkpoint."""

    def __init__(
        self,
        args: Any,
        parameters: Callable[[], Iterable[tuple[str, Any]]],
        convert_one: Callable[[str, Any], Iterable[tuple[str, Any]]],
    ) -> None:
        from ..trainer.export.local_conversion import LocalConversion

        is_tied = json.loads(Path(args.hf_checkpoint, "config.json").read_bytes()).get("tie_word_embeddings", False)
        self._is_tied = is_tied and not getattr(args, "untie_embeddings_and_output_weights", False)
        self.last: PublishResult | None = None
        self._args = args
        self._parameters = parameters

        def convert(parameters: Mapping[str, Any]) -> Iterator[tuple[str, Any]]:
            for name, parameter in parameters.items():
                yield from convert_one(name, parameter)

        self._conversion = LocalConversion(convert)

    def publish(self, publish: Publish, updater: Any, number: int) -> None:
        """Publish the live weights, and leave the updater ready for its calls to the engines."""
        shards = self._conversion.shards(dict(self._parameters()))
        if self._is_tied:  # the last pipeline stage has a copy of the embeddings
            shards.pop(_HEAD, None)
        protect_engines(self._args, getattr(updater, "rollout_engines", None) or ())
        result = self.last = publish(shards, number)
        updater.update_weight_metrics = {
            "perf/update_weights_density": result.changed_fraction,
            "perf/update_weights_wire_bytes": result.patch_bytes,
        }
        updater._post_write_hook = None  # noqa: SLF001 - there is no folder for it
