"""Replace the delta updater of slime or miles by one that publishes from every rank's shards.

Neither framework has a setting for its updater. Both import the delta updater only when they build it, which is after
the hook of `--custom-megatron-init-path` has run, so that hook can exchange the class. The replacement keeps the
framework's own conversion to Hugging Face names and its calls to the engines.
"""

from __future__ import annotations

import importlib
import json
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any, Final

from ..errors import BadInputError
from ..trainer.publisher import Publisher
from .settings import settings_of

_CLASS: Final = "UpdateWeightFromDiskDelta"
_HEAD: Final = "lm_head.weight"

Publish = Callable[[Publisher, Mapping[str, Any], int], object]
"""Publishes a rank's shards under the trainer's version number."""


@dataclass(frozen=True)
class Framework:
    """What differs between slime and miles."""

    name: str
    updater_module: str
    mode: tuple[str, str]
    """The argument that selects the delta updater, and its value."""
    gather_takes_args: bool

    def module(self, path: str) -> Any:
        """Import a module of the Megatron backend."""
        return importlib.import_module(f"{self.name}.backends.megatron_utils.{path}")


def install(framework: Framework, args: Any, publish: Publish) -> None:
    """Make the framework build our updater. Raises BadInputError."""
    key, value = framework.mode
    if getattr(args, key, None) != value:
        raise BadInputError(
            f"publish_from_shards replaces the delta updater of {framework.name}, which this run does not use",
            remedy=f"add --{key.replace('_', '-')} {value}",
        )
    module = framework.module(f"update_weight.{framework.updater_module}")
    original: Any = getattr(module, _CLASS, None)
    if not hasattr(original, "_reload_engines"):
        raise BadInputError(
            f"this release of {framework.name} has no {_CLASS}._reload_engines", remedy="use the hook publish_weights"
        )

    def update_weights(updater: Any) -> None:
        if not hasattr(updater, "patchswarm"):
            updater.patchswarm = _Shards(framework, updater)
        # The original's first call only reads --hf-checkpoint. This one publishes, as the other updaters do.
        publisher = updater.patchswarm.publisher
        publish(publisher, updater.patchswarm.read(), updater.weight_version + 1)
        updater.weight_version += 1
        updater.update_weight_metrics = {
            "perf/update_weights_density": publisher.last.changed_fraction,
            "perf/update_weights_wire_bytes": publisher.last.patch_bytes,
        }
        updater._post_write_hook = None  # noqa: SLF001 - there is no folder for it
        updater._reload_engines()  # noqa: SLF001

    setattr(module, _CLASS, type("UpdateWeightFromShards", (original,), {"update_weights": update_weights}))


class _Shards:
    """One rank's publisher, and its view of the checkpoint."""

    def __init__(self, framework: Framework, updater: Any) -> None:
        from ..trainer.export.local_conversion import LocalConversion

        args, common = updater.args, framework.module("update_weight.common")
        settings, base = settings_of(args), Path(args.hf_checkpoint)
        self.publisher = Publisher(settings.stream, client=settings.client(), staging=settings.staging, side_files=base)
        is_tied = json.loads((base / "config.json").read_bytes()).get("tie_word_embeddings", False)
        self._is_tied = is_tied and not getattr(args, "untie_embeddings_and_output_weights", False)
        self._parameters = partial(common.named_params_and_buffers, args, updater.model)
        gather = partial(common.all_gather_param, args) if framework.gather_takes_args else common.all_gather_param
        to_hf = partial(framework.module("megatron_to_hf").convert_to_hf, args, updater.model_name)

        def convert(parameters: Mapping[str, Any]) -> Iterator[tuple[str, Any]]:
            for name, parameter in parameters.items():
                yield from to_hf(name, gather(name, parameter), updater.quantization_config)

        self._conversion = LocalConversion(convert)

    def read(self) -> dict[str, Any]:
        shards = self._conversion.shards(dict(self._parameters()))
        if self._is_tied:  # the last pipeline stage has a copy of the embeddings
            shards.pop(_HEAD, None)
        return shards
