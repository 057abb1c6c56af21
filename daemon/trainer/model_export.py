"""Plan the checkpoint that `save_pretrained` would write for a live model: names, dtypes and side files.

Planning copies no weights and gives the same result on every rank. torch, transformers and peft are imported only for
a model that already uses them.
"""

from __future__ import annotations

import importlib
import json
import re
import sys
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, Final

from ..errors import BadInputError
from . import side_files
from .arrays import planned_spec, problem_of
from .errors import BadTensorError
from .export import METADATA, Export, Group, untied
from .layout_check import Known, known_of
from .precision import choose_cast, main_dtype, served_layout, tensors_in

_WRAPPERS: Final = re.compile(r"(?<![^.])(?:_orig_mod|_fsdp_wrapped_module|_checkpoint_wrapped_module)\.")
_PEFT_PREFIX: Final = "base_model.model."


@dataclass(frozen=True)
class Base:
    """What is needed of the checkpoint that a model was loaded from."""

    tensors: Known
    files: Mapping[str, bytes]


class ModelExporter:
    """Plans a model's checkpoints. It reads the base checkpoint once, so a trainer may delete that later.

    `base` overrides the directory that the model names, and its configuration files then replace the model's,
    except for the settings that describe the weights.
    """

    def __init__(self, base: Path | None = None) -> None:
        self._given = base
        self._base: tuple[str, Base] | None = None
        self._tokenizer: tuple[object, dict[str, bytes]] | None = None

    def base(self, model: Any = None) -> Base:
        """Return the base checkpoint, which is empty if there is none. Raises BadInputError."""
        name = str(self._given) if self._given else getattr(getattr(model, "config", None), "name_or_path", "")
        if self._base is None or (name and self._base[0] != name):
            directory = self._given or side_files.base_directory(model)
            try:
                self._base = name, Base(tensors_in(directory), side_files.inherited_files(directory))
            except OSError as error:
                raise BadInputError(
                    f"cannot read {error.filename}: {error.strerror}",
                    remedy="check the base checkpoint's path and permissions",
                ) from None
            self._tokenizer = None
        return self._base[1]

    def export(
        self,
        model: Any,
        *,
        tokenizer: Any = None,
        dtype: Any = "auto",
        keep: Sequence[str] = (),
        fp8_block: int | None = None,
        latest: Known | None = None,
    ) -> Export:
        """Plan a checkpoint; see `Publisher.publish_model`. `latest` holds the tensors of the stream's latest version.

        Every rank of a sharded model must make this call. Raises BadInputError or BadTensorError.
        """
        model, state = (None, model) if isinstance(model, Mapping) else (unwrap(model), _state_dict(model))
        wrapped, state = state, _without_wrappers(state)
        base = self.base(model)
        adapter = _active_adapter(model)
        pretrained = adapter is None and _is_pretrained(model)
        aliases: dict[str, str] = {}
        if adapter is None:
            state, aliases = _without_ties(model, state)
        else:
            # peft looks tensors up by their modules' names, which include a compiled layer's prefix.
            state = _without_wrappers(_adapter_state(model, state | dict(wrapped), adapter, base))
        for name, tensor in state.items():
            if not hasattr(tensor, "full_tensor") and (problem := problem_of(tensor)):
                raise BadTensorError(f"tensor {name!r} {problem}")
        if pretrained:
            from .conversion import checkpoint_groups

            groups, outputs = checkpoint_groups(model, state)
        else:
            groups, outputs = [Group.unchanged(name, tensor) for name, tensor in state.items()], state

        served = served_layout(base.tensors, latest)
        cast = choose_cast(dtype, keep, served)
        specs = {name: planned_spec(name, output, cast) for name, output in outputs.items()}
        export = Export(groups, specs, cast, METADATA)
        fields = {}
        if fp8_block is not None:
            if not pretrained:
                raise BadInputError(
                    "fp8_block needs a transformers model without adapters", remedy="publish the merged model"
                )
            from .fp8 import quantized

            export, fields["quantization_config"] = quantized(export, model, fp8_block)
        if adapter is not None:
            return replace(
                export, stem="adapter_model", side_files=side_files.adapter_files(model.peft_config[adapter])
            )

        files = self._with_tokenizer(base, tokenizer)
        if pretrained:
            configs = side_files.config_files(model)
            files = configs | files if self._given else files | configs
            files[side_files.CONFIG] = side_files.matching_config(files[side_files.CONFIG], configs[side_files.CONFIG])
            config = side_files.edited_config(files[side_files.CONFIG], main_dtype(known_of(specs)), **fields)
            files[side_files.CONFIG] = config
        # transformers drops some tensors on loading, such as multi-token prediction layers.
        unused = base.tensors.keys() - export.specs.keys() if pretrained else set()
        return replace(export, side_files=files, omitted=frozenset(unused | aliases.keys()))

    def _with_tokenizer(self, base: Base, tokenizer: Any) -> dict[str, bytes]:
        """Return the base's files with this tokenizer, which is saved again only when it has changed."""
        if tokenizer is None:
            return dict(base.files)
        inner = getattr(tokenizer, "tokenizer", tokenizer)  # a processor wraps one
        key = id(tokenizer), repr(inner), repr(getattr(tokenizer, "chat_template", None))
        if self._tokenizer is None or self._tokenizer[0] != key:
            self._tokenizer = key, side_files.with_tokenizer(base.files, tokenizer)
        return dict(self._tokenizer[1])


def unwrap(model: Any) -> Any:
    """Return the module inside torch.compile, DistributedDataParallel, FSDP and DeepSpeed wrappers."""
    while (inner := _wrapped(model)) is not None:
        model = inner
    return model


def _wrapped(model: Any) -> Any:
    # getattr would not do: a PeftModel forwards unknown attributes to the model inside it.
    children = vars(model).get("_modules", vars(model))
    if len(children) != 1 or vars(model).get("_parameters") or vars(model).get("_buffers"):
        return None
    return next((children[name] for name in ("_orig_mod", "_fsdp_wrapped_module", "module") if name in children), None)


def _state_dict(model: Any) -> dict[str, Any]:
    # The original FSDP keeps flat parameters, which only the wrapper's own state_dict gathers.
    while "_fsdp_wrapped_module" not in vars(model).get("_modules", ()) and (inner := _wrapped(model)) is not None:
        model = inner
    if any(hasattr(parameter, "ds_id") for parameter in model.parameters()):
        raise BadInputError(
            "DeepSpeed ZeRO-3 partitions each weight: set stage3_gather_16bit_weights_on_model_save and publish "
            "saved checkpoints (with the callback, leave every_steps out)"
        )
    fsdp = sys.modules.get("torch.distributed.fsdp")
    if fsdp is not None and isinstance(model, fsdp.FullyShardedDataParallel):  # it may be set up for sharded saves
        whole = fsdp.FullStateDictConfig(offload_to_cpu=model.compute_device.type != "cpu")
        with model.state_dict_type(model, fsdp.StateDictType.FULL_STATE_DICT, whole):
            return dict(model.state_dict())
    return dict(model.state_dict())


def _without_wrappers(state: Mapping[str, Any]) -> dict[str, Any]:
    return {_WRAPPERS.sub("", name): tensor for name, tensor in state.items()}


def _is_pretrained(model: Any) -> bool:
    modeling = sys.modules.get("transformers.modeling_utils")
    return modeling is not None and isinstance(model, modeling.PreTrainedModel)


def _without_ties(model: Any, state: Mapping[str, Any]) -> tuple[dict[str, Any], dict[str, str]]:
    cloned = hasattr(model, "_flat_param")  # the original FSDP's state dict has a separate copy under each name
    ignored = getattr(model, "_keys_to_ignore_on_save", None) or ()
    copies = getattr(model, "all_tied_weights_keys", None) or ()
    if cloned and isinstance(copies, Mapping):
        state = {name: state.get(copies.get(name, name), tensor) for name, tensor in state.items()}
    order = sorted((name for name in state if name not in ignored), key=lambda name: name in copies)
    kept, aliases = untied({name: state[name] for name in order})
    return {name: tensor for name, tensor in state.items() if name in kept}, aliases


def _active_adapter(model: Any) -> str | None:
    # merge_and_unload may leave peft_config behind on a model that has no adapter any more.
    if not getattr(model, "peft_config", None) or (
        _is_pretrained(model) and not any(hasattr(each, "adapter_layer_names") for each in model.modules())
    ):
        return None
    active = model.active_adapters() if callable(model.active_adapters) else model.active_adapters
    if len(active) != 1:
        raise BadInputError(f"the model has {len(active)} active adapters: choose one with set_adapter")
    return str(active[0])


def _adapter_state(model: Any, state: dict[str, Any], adapter: str, base: Base) -> dict[str, Any]:
    # peft's own test for a resized vocabulary would contact the Hub at every step.
    size = getattr(getattr(model, "config", None), "vocab_size", None)
    resized = json.loads(base.files.get(side_files.CONFIG, b"{}")).get("vocab_size", size) != size
    targeted = any(re.search(r"\.(embed_tokens|lm_head)\.lora_", name) for name in state)
    found = importlib.import_module("peft").get_peft_model_state_dict(
        model, state_dict=state, adapter_name=adapter, save_embedding_layers=resized or targeted
    )
    prefix = _PEFT_PREFIX if _is_pretrained(model) else ""
    return {prefix + name: tensor for name, tensor in found.items()}
