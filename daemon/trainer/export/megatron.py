"""Describe a Megatron-Core model as shards of its Hugging Face checkpoint, with the conversions of megatron-bridge."""

from __future__ import annotations

import contextlib
import importlib
import inspect
import sys
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

from ....protocol.dtypes import FLOAT_BYTES
from ...errors import BadInputError
from ..errors import BadTensorError
from ..layout_check import Known

if TYPE_CHECKING:
    from .local_conversion import LocalConversion


class MegatronModel:
    """A Megatron-Core model and the bridge that converts it, for `Publisher.publish_model`.

    `publish_model` also takes the model itself, and then opens a bridge for the base checkpoint. Use this class to
    pass a bridge of your own, and keep the object: it caches where each weight goes.

    Args:
        model: This rank's model, or its list of virtual pipeline chunks, with or without Megatron's wrappers.
        bridge: A `megatron.bridge.AutoBridge` from `from_hf_pretrained`.
    """

    def __init__(self, model: Any, bridge: Any) -> None:
        self.chunks = chunks_of(model)
        if not self.chunks:
            raise BadInputError(f"{type(model).__name__} is not a Megatron-Core model, or a list of its chunks")
        self._bridge = bridge
        self._tasks: Sequence[Any] = ()
        self._attributes: set[int] = set()
        self._conversion: LocalConversion | None = None

    def shards(self) -> dict[str, Any]:
        """Return this rank's part of the checkpoint by tensor name. All ranks must make this call together."""
        from .local_conversion import LocalConversion

        for chunk in self.chunks:
            # With this setting, the other data-parallel ranks' updates arrive only during the next forward pass.
            if getattr(getattr(chunk, "ddp_config", None), "overlap_param_gather", False):
                with sys.modules["torch"].no_grad():
                    chunk.start_param_sync(force_sync=True)
        self._conversion = self._conversion or LocalConversion(self._convert)
        return self._conversion.shards(self._parameters())

    def _parameters(self) -> dict[Any, Any]:
        """Return this rank's tensors by the index of their conversion task, which is equal on all expert ranks."""
        if not self._tasks:
            try:
                self._tasks = self._bridge.get_conversion_tasks(self._unwrapped())
            except ValueError as error:
                raise BadInputError(
                    f"megatron-bridge cannot convert this model: {error}",
                    remedy="check that the base checkpoint is this model's",
                ) from error
            if not all(self._tasks):  # older releases only print a warning
                self._tasks = ()
                raise BadInputError("megatron-bridge has no conversion for some parameters, which its warnings name")
            self._attributes = {at for at, task in enumerate(self._tasks) if _attribute(task) is task.param_weight}
        return {  # moving a model between devices replaces its buffers, so they are looked up each time
            position: _attribute(task) if position in self._attributes else task.param_weight
            for position, task in enumerate(self._tasks)
            if task.param_weight is not None
        }

    def _convert(self, parameters: Mapping[Any, Any]) -> Iterator[tuple[str, Any]]:
        tasks = [replace(self._tasks[position], param_weight=tensor) for position, tensor in parameters.items()]
        with _within_stage(self._bridge) as options:
            yield from self._bridge.export_hf_weights(
                self._unwrapped(), cpu=False, show_progress=False, conversion_tasks=tasks, **options
            )

    def _unwrapped(self) -> list[Any]:
        return list(sys.modules["megatron.core.utils"].unwrap_model(self.chunks))


def _attribute(task: Any) -> Any:
    return getattr(task.megatron_module, task.param_name.rpartition(".")[2], None)


@contextlib.contextmanager
def _within_stage(bridge: Any) -> Iterator[dict[str, bool]]:
    """Yield the options of an export that does not broadcast each tensor to the other pipeline stages."""
    if "current_pp_stage_only" in inspect.signature(bridge.export_hf_weights).parameters:
        yield {"current_pp_stage_only": True}
        return
    # Older releases have no such option, but skip the broadcast in a pipeline of one stage.
    mapping = sys.modules["megatron.bridge.models.conversion.param_mapping"].MegatronParamMapping
    original, mapping.pp_size = mapping.pp_size, 1
    try:
        yield {}
    finally:
        mapping.pp_size = original


def chunks_of(model: Any) -> list[Any]:
    """Return the chunks of a Megatron-Core model, or an empty list for anything else."""
    module = sys.modules.get("megatron.core.transformer.module")
    chunks = list(model) if isinstance(model, list | tuple) else [model]
    return chunks if module and all(isinstance(each, module.MegatronModule) for each in chunks) else []


def base_directory(base: Path | None) -> Path:
    """Return the base checkpoint, without which a version has no configuration. Raises BadInputError."""
    if base is None:
        raise BadInputError(
            "a Megatron model does not know its Hugging Face checkpoint",
            remedy="pass that directory as Publisher(stream, side_files=DIRECTORY)",
        )
    return base


def open_bridge(base: Path) -> Any:
    """Return the bridge of a base checkpoint. Raises BadInputError."""
    try:
        bridges = importlib.import_module("megatron.bridge").AutoBridge
    except ImportError as error:
        raise BadInputError(
            f"publishing a Megatron model needs megatron-bridge: {error}",
            remedy="install it, or pass a mapping of patchswarm.Shard",
        ) from error
    try:
        return bridges.from_hf_pretrained(str(base))
    except ValueError as error:
        raise BadInputError(
            f"megatron-bridge cannot open {base}: {error}",
            remedy="to trust the checkpoint's code or register a bridge, pass patchswarm.MegatronModel(model, bridge)",
        ) from error


def check_against_base(shards: Mapping[str, Any], base: Known, *, stays_quantized: bool) -> None:
    """Raise BadTensorError for a tensor that contradicts the base's config.json, which each version includes."""
    for name, value in shards.items():
        tensor, shape = (value[0].local, value[0].shape) if isinstance(value, list) else (value, value.shape)
        dtype, expected = base.get(name, ("", shape))
        is_plain = tensor.is_floating_point() and tensor.element_size() > 1
        if stays_quantized and is_plain and dtype not in FLOAT_BYTES:
            raise BadTensorError(
                f"the base checkpoint is quantized, but megatron-bridge gives tensor {name!r} in {tensor.dtype}",
                remedy="pass it as quantize_like too, or an unquantized checkpoint as side_files",
            )
        if is_plain and dtype in (*FLOAT_BYTES, "F8_E4M3") and tuple(shape) != tuple(expected):
            raise BadTensorError(
                f"tensor {name!r} has the shape {list(shape)}, but {list(expected)} in the base checkpoint",
                remedy="pass the checkpoint of this model as side_files; older bridges do not trim a padded vocabulary",
            )
