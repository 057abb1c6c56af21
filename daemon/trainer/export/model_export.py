"""Plan the checkpoint that `save_pretrained` would write for a live model: names, dtypes and side files.

Planning copies no weights and gives the same result on every rank. torch, transformers and peft are imported only for
a model that already uses them.

Every publish reads the model's state dict, configuration and tokenizer. The steps that visit each tensor of the
checkpoint make a template, and run again only if one of their inputs has changed.
"""

from __future__ import annotations

import json
import os
import re
import sys
import weakref
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from ....storage.checkpoint.lost_tensors import counted
from ...engines.adapter_format import saved_settings
from ...errors import BadInputError
from ...ipc.scale_rule import Found, NoRule, Rule
from .. import collective
from ..errors import BadTensorError
from ..layout_check import Known, known_of
from ..memo import Memo
from ..scale_rule import check_power_of_two
from ..tensors.arrays import DTYPES, Cast, planned_spec, problem_of
from ..tensors.description import METADATA, Export, Group, untied
from ..tensors.shard import Shards, with_shards
from . import adapters, chat_templates, side_files
from .base import Base, read_base
from .megatron import MegatronModel, base_directory, check_against_base, chunks_of, open_bridge
from .precision import HALVES, choose_cast, is_auto, main_dtype, may_widen, served_layout
from .template import Placeholder, bound, placeholders, traits_of

if TYPE_CHECKING:
    from .adapter_conversion import Conversion
    from .base_changes import BaseChanges
    from .carried import Carried
    from .fp8 import Choice
    from .fp8_base import Fp8Base
    from .reference import Reference

_TOKENIZER: Final = "tokenizer.json"


@dataclass(frozen=True)
class _Outline:
    """A model's structure and dtype arguments, without values. Equal outlines give equal plans."""

    tensors: Sequence[tuple[str, Placeholder]]
    aliases: Mapping[str, str]
    traits: object
    dtype_class: type
    """The class of `dtype`. It is compared first, because numpy's float64 equals None."""
    dtype: Any
    keep: tuple[str, ...]


@dataclass(frozen=True)
class _Fp8Request:
    """The arguments for block FP8, the base if it has that format, and the reason if it cannot be followed."""

    block: int
    power_of_two: bool
    base: Fp8Base | None
    conflict: str | None
    is_whole: bool


@dataclass(frozen=True)
class ReadModel:
    """A model whose state dict has been read, which may have taken a gather. Several exports can share it."""

    module: Any
    """The torch module, or None if the model is a mapping."""
    state: Mapping[str, Any]


class ModelExporter:
    """Plans a model's checkpoints. It reads the base checkpoint once, so a trainer may delete that later.

    `base` overrides the directory that the model names, and its configuration files then replace the model's,
    except for the settings that describe the weights.
    """

    def __init__(self, base: Path | None = None) -> None:
        self._given = base
        self._base: tuple[str, Base] | None = None
        self._tokenizer: tuple[object, dict[str, bytes]] | None = None
        self._carried: tuple[object, Carried] | None = None
        self._choice: tuple[object, Choice] | None = None
        self._fp8_base: tuple[int, Fp8Base | None] | None = None
        self._megatron: tuple[object, MegatronModel] | None = None
        self._reference: tuple[object, Reference] | None = None
        self._base_changes: BaseChanges | None = None
        self._adapted: weakref.ref[Any] | None = None
        self._served: Memo[tuple[Known, bool]] = Memo()
        self._conflict: Memo[str | None] = Memo()
        self._template: Memo[Export] = Memo()
        self._conversion: Memo[Conversion] = Memo()

    def __getstate__(self) -> dict[str, Any]:
        return vars(self) | {"_adapted": None, "_base_changes": None}

    def base(self, model: Any = None) -> Base:
        """Return the base checkpoint, which is empty if there is none. Raises BadInputError."""
        name = str(self._given) if self._given else getattr(getattr(model, "config", None), "name_or_path", "")
        if self._base is None or (name and self._base[0] != name):
            directory = self._given or side_files.base_directory(model)
            self._base = name, read_base(directory, everything=self._given is not None)
            self._tokenizer = self._carried = self._choice = self._fp8_base = self._base_changes = None
        if getattr(model, "peft_config", None):
            self._adapted = weakref.ref(model)
        return self._base[1]

    def served(self, latest: Known | None) -> tuple[Known, bool]:
        """Return the `served_layout` of the base and the latest version, and the result of `may_widen` for it."""

        def merge() -> tuple[Known, bool]:
            served = served_layout(base, latest)
            return served, may_widen(served, latest)

        base = self.base().tensors
        return self._served.get((base, latest), merge)

    def saved_adapter_warnings(self, directory: Path) -> list[str] | None:
        """Return a saved adapter's warnings from its live model's base weights, or None if those are unavailable."""
        model = self._adapted() if self._adapted else None
        if model is None or not (saved := saved_settings(directory)):
            return None
        state = dict(model.named_parameters())  # a state dict may need the other ranks
        if any(hasattr(each, "ds_id") for each in state.values()) or any(
            hasattr(each, "_flat_param") for each in model.modules()
        ):
            return None
        for adapter, config in getattr(model, "peft_config", {}).items():
            # PEFT changes both when it converts an adapter to fit the original base.
            if all(saved.get(key) == getattr(config, key, None) for key in ("r", "init_lora_weights")):
                return self._base_warnings(model, adapter, state)
        return None

    def _base_warnings(self, model: Any, adapter: str, state: Mapping[str, Any]) -> list[str]:
        from .base_changes import BaseChanges

        try:
            self._base_changes = self._base_changes or BaseChanges(self.base())
            return self._base_changes.warnings(model, adapter, state)
        except Exception as error:  # the adapter needs none of the base's tensors, which may be of any kind
            problem = f"the base weights could not be checked for changes ({type(error).__name__}: {error})"
            return [problem, *adapters.initialization_warnings(vars(model.peft_config[adapter]))]

    def reference(self, name: str | os.PathLike[str]) -> Reference:
        """Return the checkpoint that `quantize_like` names, which is read once. Raises BadInputError."""
        if self._reference is None or self._reference[0] != name:
            self._reference = name, open_reference(name)
        return self._reference[1]

    def settle_scales(self) -> None:
        """Record that a publish has succeeded, so the scale rule that it used is now the stream's rule."""
        if self._reference is not None:
            self._reference[1].scaling.settle()

    def read(self, model: Any, *, quantizes: bool) -> ReadModel:
        """Read a model's state dict. Every rank of a sharded model must make this call. Raises BadInputError."""
        if isinstance(model, MegatronModel) or chunks_of(model):
            model = self._megatron_shards(model, quantizes=quantizes)
        if isinstance(model, Mapping):
            return ReadModel(None, with_shards(model))
        return ReadModel(unwrap(model), _state_dict(model))

    def export(
        self,
        model: Any,
        *,
        tokenizer: Any = None,
        dtype: Any = "auto",
        keep: Sequence[str] = (),
        fp8_block: int | None = None,
        fp8_power_of_two: bool = False,
        latest: Known | None = None,
        layout_change: bool = False,
        quantize_like: str | os.PathLike[str] | None = None,
        scale_rule: Found = Rule.SERVED,
    ) -> Export:
        """Plan a checkpoint; see `Publisher.publish_model`. `latest` holds the tensors of the stream's latest version.

        Every rank of a sharded model must make this call. Raises BadInputError or BadTensorError.
        """
        if quantize_like is not None and fp8_block is not None:
            raise BadInputError("quantize_like and fp8_block both choose a format", remedy="leave fp8_block out")
        if not isinstance(model, ReadModel):
            model = self.read(model, quantizes=fp8_block is not None or quantize_like is not None)
        model, state = model.module, dict(model.state)
        base = self.base(model)
        adapter = adapters.active_adapter(model)
        pretrained = adapter is None and _is_pretrained(model)
        if quantize_like is not None and adapter is not None:
            raise BadInputError("quantize_like cannot quantize an adapter", remedy="publish the merged model")
        check_power_of_two(fp8_power_of_two, fp8_block, quantize_like)
        if fp8_block is not None and not pretrained and (model is not None or side_files.CONFIG not in base.files):
            raise BadInputError(
                "fp8_block needs a transformers model without adapters, or a mapping and side_files with a config.json",
                remedy="publish the merged model, or pass side_files=BASE to Publisher",
            )
        merged = adapter is None and adapters.has_adapter_layers(model)
        aliases: dict[str, str] = {}
        if adapter is not None:
            size = getattr(getattr(model, "config", None), "vocab_size", None)
            resized = json.loads(base.files.get(side_files.CONFIG, b"{}")).get("vocab_size", size) != size
            warnings = self._base_warnings(model, adapter, state)
            whole, state = state, adapters.adapter_state(model, state, adapter, resized=resized)
        else:
            state = adapters.without_wrappers(state)
            state, aliases = _without_ties(model, adapters.merged_state(model, state) if merged else state)
        _check_values(state)
        if reference := None if quantize_like is None else self.reference(quantize_like):
            reference.scaling.follow(scale_rule, power_of_two=fp8_power_of_two)
            state |= {name: state[original] for name, original in aliases.items() if name in reference.served}
        saver, keep = model if pretrained else None, (keep,) if isinstance(keep, str) else tuple(keep)
        traits = traits_of(model) if pretrained else None
        outline = _Outline(list(placeholders(state).items()), aliases, traits, type(dtype), dtype, keep)
        if reference:
            files = self._with_tokenizer(Base({}, reference.side_files(base.files if self._given else {})), tokenizer)
            is_tied = _is_tied(model, state, aliases) if pretrained else None
            # Planning may recognize an unreadable rule from the latest version, so it must run.
            rule = object() if scale_rule is NoRule.UNREADABLE else reference.scaling.rule
            scales = rule, list(reference.scaling.warnings)
            template = self._reused(_like_reference, saver, outline, reference, files, is_tied, also=scales)
        elif adapter is not None:
            template = self._adapter(model, adapter, whole, outline, latest, keeps_base=not warnings)
            warnings += adapters.adapter_warnings(model, state) + self._tokenizer_unused(base, tokenizer)
            template = replace(template, warnings=[*template.warnings, *warnings])
        else:
            files, fixed = self._with_tokenizer(base, tokenizer), None if layout_change else latest
            fp8 = self._fp8_request(model, fp8_block, keep, fixed, power_of_two=fp8_power_of_two)
            # modules_to_save trains a copy of the head or the embeddings, which ends their tie.
            configs = side_files.config_files(model, untie=merged and not aliases) if pretrained else {}
            template = self._reused(self._whole, saver, outline, self.served(latest), files, configs, fp8, also=base)
        return bound(template, state, model)

    def _reused(self, plan: Callable[..., Export], model: Any, *inputs: object, also: object = None) -> Export:
        """Return `plan(model, *inputs)`, or the last template if the inputs are the same.

        The model is represented by an `_Outline` among the inputs. `also` holds any other values that the plan reads.
        """
        return self._template.get((plan.__name__, *inputs, also), partial(plan, model, *inputs))

    def _adapter(
        self,
        model: Any,
        adapter: str,
        whole: Mapping[str, Any],
        outline: _Outline,
        latest: Known | None,
        *,
        keeps_base: bool,
    ) -> Export:
        """Plan an adapter in the form that engines serve. `whole` is the state dict with the base weights."""
        from . import adapter_conversion

        config, layers = model.peft_config[adapter], adapter_conversion.layers_of(model, adapter, whole)
        classes = json.loads(self.base().files.get(side_files.CONFIG, b"{}")).get("architectures") or ()
        plan = partial(adapter_conversion.plan, model, layers, dict(outline.tensors), vars(config), classes)
        conversion = self._conversion.get((type(model), classes, layers, outline.tensors, repr(config)), plan)
        settings = dict(conversion.settings)
        method = getattr(config, "init_lora_weights", True)
        if keeps_base and (method == "nora" or adapters.suspect_option({"init_lora_weights": method})):
            settings["init_lora_weights"] = True  # vLLM rejects the methods that it does not know to be harmless
        converted = replace(outline, tensors=list(conversion.outputs.items()))
        before = {name: shape for name, (_, shape) in (latest or {}).items()}
        return replace(
            self._reused(_unquantized, None, converted, self.served(latest)),
            groups=conversion.groups,
            stem="adapter_model",
            side_files=side_files.adapter_files(config, settings),
            warnings=conversion.warnings,
            replaces_layout=converted != outline and before == {name: each.shape for name, each in outline.tensors},
        )

    def _whole(
        self,
        model: Any,
        outline: _Outline,
        served: tuple[Known, bool],
        given: Mapping[str, bytes],
        configs: dict[str, bytes],
        fp8: _Fp8Request | None,
    ) -> Export:
        """Plan all weights and side files. `model` is None unless it is a transformers model."""
        base, files, export = self.base(), dict(given), _unquantized(model, outline, served)
        warnings = [*export.warnings, *_file_warnings(base, files)]
        export = replace(export, side_files=files, omitted=frozenset(outline.aliases), warnings=warnings)
        main, fields = main_dtype(known_of(export.specs)), {}
        if model is not None and base.paths.keys() - export.specs.keys():
            block, power_of_two = (fp8.block, fp8.power_of_two) if fp8 else (None, False)
            export = self._carry(model, export, base).added_to(export, block, power_of_two=power_of_two)
        if fp8:
            plan = partial(_planned, dtype=outline.dtype, keep=outline.keep, served=served[0], widens=served[1])
            choice = self._choose_fp8(model, export, plan, fp8)
            export, fields["quantization_config"] = choice.applied_to(export), choice.config
        if model is None:
            if fields:
                files[side_files.CONFIG] = side_files.edited_config(files[side_files.CONFIG], main, **fields)
            elif side_files.CONFIG in files:
                files[side_files.CONFIG] = side_files.narrowed_config(files[side_files.CONFIG], main)
            return replace(export, side_files=files)
        files = configs | files if self._given else files | configs
        config = side_files.matching_config(files[side_files.CONFIG], configs[side_files.CONFIG])
        return replace(export, side_files=files | {side_files.CONFIG: side_files.edited_config(config, main, **fields)})

    def _megatron_shards(self, model: Any, *, quantizes: bool) -> dict[str, Any]:
        directory, base = base_directory(self._given), self.base()
        if not isinstance(model, MegatronModel):
            key = list(map(id, chunks_of(model)))  # the cached object keeps these alive
            if self._megatron is None or self._megatron[0] != key:
                self._megatron = key, MegatronModel(model, open_bridge(directory))
            model = self._megatron[1]
        shards: dict[str, Any] = model.shards()
        is_quantized = json.loads(base.files.get(side_files.CONFIG, b"{}")).get("quantization_config")
        check_against_base(shards, base.tensors, stays_quantized=bool(is_quantized) and not quantizes)
        return shards

    def _fp8_request(
        self, model: Any, block: int | None, keep: tuple[str, ...], latest: Known | None, *, power_of_two: bool
    ) -> _Fp8Request | None:
        """Check `fp8_block` against the model and the base. `latest` is a layout that must be kept."""
        if block is None:
            return None
        from .fp8 import check_request
        from .fp8_base import Fp8Base

        check_request(model, block)
        base = self.base()
        if self._fp8_base is None or self._fp8_base[0] != block:
            self._fp8_base = block, Fp8Base.read(base.loaded(), base.files.get(side_files.CONFIG, b""), block)
        found = self._fp8_base[1]
        conflict = self._conflict.get((found, keep, latest), partial(found.conflict, keep, latest)) if found else None
        return _Fp8Request(block, power_of_two, found, conflict, model is not None and collective.world_size() == 1)

    def _choose_fp8(self, model: Any, export: Export, plan: Callable[[Any, Any], Export], fp8: _Fp8Request) -> Choice:
        """Choose the FP8 weights of the whole model, from an FP8 base or else its layers.

        For a mapping or a pipeline stage, those layers are built without weights.
        """
        from .fp8 import choose
        from .whole_model import whole_model

        config, stored = self.base().files.get(side_files.CONFIG, b""), self.base().loaded()
        block, power_of_two, is_whole = fp8.block, fp8.power_of_two, fp8.is_whole
        fp8_base, conflict = fp8.base, fp8.conflict

        def plan_empty(empty: Any) -> Export:
            return plan(empty, _without_ties(empty, empty.state_dict())[0])

        def decide() -> Choice:
            if fp8_base and not conflict and model is None:
                drafts = {name: export.specs[name] for name in fp8_base.draft_layers() & export.specs.keys()}
                return fp8_base.choice(block, drafts, power_of_two=power_of_two)
            whole, layers = (export, model) if is_whole else whole_model(model, export, plan_empty, config, stored)
            if fp8_base and not conflict and fp8_base.describes(whole.specs):
                return fp8_base.choice(block, export.specs, power_of_two=power_of_two)
            choice = choose(whole, layers, block, power_of_two=power_of_two)
            why = conflict or "the model has other layers or tensor names"
            warnings = [f"fp8_block does not follow the FP8 base: {why}"] if fp8_base else []
            return replace(choice, warnings=[*warnings, *choice.warnings])

        key = type(model), export.specs, block, power_of_two, export.cast.keep, conflict
        if is_whole or self._choice is None or self._choice[0] != key:
            self._choice = key, decide()
        return self._choice[1]

    def _carry(self, model: Any, export: Export, base: Base) -> Carried:
        from .carried import Carried

        key = type(model), known_of(export.specs)
        if self._carried is None or self._carried[0] != key:
            config = base.files.get(side_files.CONFIG, b"{}")
            carried = Carried(
                model, export.specs.keys(), base.tensors, base.paths, config, keeps_config=bool(self._given)
            )
            self._carried = key, carried
        return self._carried[1]

    def _with_tokenizer(self, base: Base, tokenizer: Any) -> dict[str, bytes]:
        """Return the base's files with this tokenizer, which is saved again only when it has changed."""
        if tokenizer is None:
            return dict(base.files)
        inner = getattr(tokenizer, "tokenizer", tokenizer)  # a processor wraps one
        templates = [repr(getattr(each, "chat_template", None)) for each in (tokenizer, inner)]
        key = id(tokenizer), repr(inner), templates, base.files
        if self._tokenizer is None or self._tokenizer[0] != key:
            self._tokenizer = key, side_files.with_tokenizer(base.files, tokenizer)
        return dict(self._tokenizer[1])

    def _tokenizer_unused(self, base: Base, tokenizer: Any) -> list[str]:
        """Warn if an adapter is trained with a tokenizer that differs from the base's."""
        if tokenizer is None or _TOKENIZER not in base.files:
            return []
        ours, theirs = (
            (files[_TOKENIZER], chat_templates.tokenizer_templates(files))
            for files in (self._with_tokenizer(base, tokenizer), base.files)
        )
        problem = "the tokenizer or its chat template has changed, but an adapter is served with the base model's"
        return [] if ours == theirs else [f"{problem}: start engines with the new tokenizer"]


def open_reference(name: str | os.PathLike[str]) -> Reference:
    """Read the checkpoint that `quantize_like` names. Raises BadInputError, also if torch is not installed."""
    try:
        from .reference import Reference
    except ModuleNotFoundError as error:
        raise BadInputError(
            f"quantizing needs {error.name}", remedy="install patchswarm[quantize] where the weights are published"
        ) from None
    return Reference(name)


def _file_warnings(base: Base, files: Mapping[str, bytes]) -> list[str]:
    warnings = []
    if names := [path for path in base.left_out if path not in files]:
        warnings.append(
            f"the version lacks {counted(names, 'file')} of the base checkpoint, which may belong to the model: "
            "side_files=BASE adds all but weight files, and publishing a saved directory keeps every file"
        )
    kept = chat_templates.processor_templates(files) or chat_templates.tokenizer_templates(files)
    if chat_templates.processor_templates(base.files) not in (
        {},
        kept,
        chat_templates.tokenizer_templates(base.files),
    ):
        warnings.append("the tokenizer's new chat template replaces the separate one of the base's processor")
    return warnings


def _check_values(state: Mapping[str, Any]) -> None:
    for name, tensor in state.items():
        if not hasattr(tensor, "full_tensor") and (problem := problem_of(tensor)):
            raise BadTensorError(f"tensor {name!r} {problem}")
        if isinstance(tensor, Shards) and collective.world_size() == 1:
            tensor.check_whole()


def _unquantized(model: Any, outline: _Outline, served: tuple[Known, bool]) -> Export:
    return _planned(model, dict(outline.tensors), outline.dtype, outline.keep, served[0], widens=served[1])


def _like_reference(
    model: Any, outline: _Outline, reference: Reference, files: Mapping[str, bytes], is_tied: bool | None
) -> Export:
    cast = reference.cast(outline.dtype, outline.keep)
    export = _planned(model, dict(outline.tensors), "auto", outline.keep, reference.served, cast=cast)
    warnings = [*export.warnings, *(() if model is None else reference.compare(model.config.to_dict()))]
    return reference.applied_to(replace(export, side_files=files, warnings=warnings), is_tied=is_tied)


def _planned(
    pretrained: Any,
    state: Mapping[str, Any],
    dtype: Any,
    keep: Sequence[str],
    served: Known,
    *,
    widens: bool = True,
    cast: Cast | None = None,
) -> Export:
    """Plan the tensors of a checkpoint. With a transformers model, they get the names that it saves them under."""
    if pretrained is not None:
        from .conversion import checkpoint_groups, named, oriented

        groups, outputs = oriented(*named(*checkpoint_groups(pretrained, state), served), served)
    else:
        groups, outputs = [Group.unchanged(name, tensor) for name, tensor in state.items()], dict(state)
    live = {
        name: (DTYPES.get(str(each.dtype).removeprefix("torch."), ""), each.shape) for name, each in outputs.items()
    }
    if (own := main_dtype(live)) in HALVES and own != (usual := main_dtype(served)) and usual in HALVES:
        # The FP32 tensors of a 16-bit model follow the model's dtype, so that a version has only one.
        served = {name: (own if each == usual else each, shape) for name, (each, shape) in served.items()}
    cast = cast or choose_cast(dtype, keep, served, widens=widens)
    specs = {name: planned_spec(name, output, cast) for name, output in outputs.items()}
    strict = (getattr(pretrained, "_keep_in_fp32_modules_strict", None) or ()) if is_auto(dtype) else ()
    rounded = [
        name
        for group in groups
        if any(re.search(pattern, each) for pattern in strict for each in group.inputs)
        for name in group.outputs
        if live[name][0] == "F32" and specs[name].dtype in HALVES
        if own in HALVES or len(live[name][1]) < 2  # among FP32 masters, a matrix is rounded like any other
    ]
    warning = f"the model needs {counted(rounded)} in FP32, but the base's 16 bits round them: exempt them with keep"
    return Export(groups, specs, cast, METADATA, warnings=[warning] if rounded else [])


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


def _is_pretrained(model: Any) -> bool:
    modeling = sys.modules.get("transformers.modeling_utils")
    return modeling is not None and isinstance(model, modeling.PreTrainedModel)


def _is_tied(model: Any, state: Mapping[str, Any], aliases: Mapping[str, str]) -> bool | None:
    """Return whether a transformers model's head is its embeddings, or None if this pipeline stage cannot tell."""
    if any("lm_head" in name for name in aliases):
        return True
    copies = getattr(model, "all_tied_weights_keys", None)
    originals = copies.values() if isinstance(copies, Mapping) else ()
    return None if any(name not in state for name in originals) else False


def _without_ties(model: Any, state: Mapping[str, Any]) -> tuple[dict[str, Any], dict[str, str]]:
    cloned = hasattr(model, "_flat_param")  # the original FSDP's state dict has a separate copy under each name
    ignored = getattr(model, "_keys_to_ignore_on_save", None) or ()
    copies = getattr(model, "all_tied_weights_keys", None) or ()
    if cloned and isinstance(copies, Mapping):
        state = {name: state.get(copies.get(name, name), tensor) for name, tensor in state.items()}
    order = sorted((name for name in state if name not in ignored), key=lambda name: name in copies)
    kept, aliases = untied({name: state[name] for name in order})
    return {name: tensor for name, tensor in state.items() if name in kept}, aliases
