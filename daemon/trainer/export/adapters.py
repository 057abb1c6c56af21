"""Decide what a model with PEFT layers publishes: its adapter, or its weights with the adapter merged in."""

from __future__ import annotations

import importlib
import re
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field
from typing import Any, Final

from ....storage.checkpoint.lost_tensors import counted
from ...engines.adapter_format import common_problem
from ...errors import BadInputError

_WRAPPERS: Final = re.compile(r"(?<![^.])(?:_orig_mod|_fsdp_wrapped_module|_checkpoint_wrapped_module)\.")
_KEEPS_BASE: Final = ("gaussian", "eva", "orthogonal", "mica", "nora")
"""Initializations that are known to leave the base alone. They matter only where its values cannot be compared."""
_BIASES: Final = {"all": ("bias",), "lora_only": ("base_layer.bias",)}
ADVICE: Final = "call merge_adapter() and publish model.get_base_model()"


@dataclass(frozen=True)
class BaseWeights:
    """The model under an adapter, with its tensors by the names that they have without PEFT."""

    model: Any
    tensors: dict[str, Any] = field(default_factory=dict)
    adapted: set[str] = field(default_factory=set)
    """The weights to which an adapter is added."""
    replaced: set[str] = field(default_factory=set)
    """The tensors that may differ from the base, because the adapter is temporarily merged in or has its own copy."""
    quantized: set[str] = field(default_factory=set)
    """The tensors of quantized layers, which may have been repacked on loading."""


def without_wrappers(state: Mapping[str, Any]) -> dict[str, Any]:
    """Remove the prefixes of torch.compile, FSDP and activation checkpointing from tensor names."""
    return {_WRAPPERS.sub("", name): tensor for name, tensor in state.items()}


def has_adapter_layers(model: Any) -> bool:
    """Return whether PEFT has changed a model. `merge_and_unload` may leave only `peft_config` behind."""
    return bool(getattr(model, "peft_config", None)) and any(
        hasattr(each, "adapter_layer_names") for each in model.modules()
    )


def active_adapter(model: Any) -> str | None:
    """Return the adapter that a model would save, or None if it would save all weights. Raises BadInputError."""
    if not getattr(model, "peft_config", None):
        return None
    if not _peft_classes(model) and not (getattr(model, "_hf_peft_config_loaded", False) and has_adapter_layers(model)):
        return None
    active = model.active_adapters() if callable(model.active_adapters) else model.active_adapters
    if len(active) != 1:
        raise BadInputError(f"the model has {len(active)} active adapters: choose one with set_adapter")
    return str(active[0])


def adapter_state(model: Any, state: Mapping[str, Any], adapter: str, *, resized: bool) -> dict[str, Any]:
    """Return the tensors of an adapter_model.safetensors. `resized` says that the vocabulary is not the base's."""
    targeted = any(re.search(r"\.(embed_tokens|lm_head)\.lora_", name) for name in state)
    # peft looks tensors up by their modules' names, which include a compiled layer's prefix. Its own test for a
    # resized vocabulary would contact the Hub at every step.
    found = importlib.import_module("peft").get_peft_model_state_dict(
        model,
        state_dict=without_wrappers(state) | dict(state),
        adapter_name=adapter,
        save_embedding_layers=resized or targeted,
    )
    prefix = missing_prefix(model)
    return without_wrappers({prefix + name: tensor for name, tensor in found.items()})


def adapter_warnings(model: Any, saved: Mapping[str, Any]) -> list[str]:
    """Return a warning if tensors are trained that are not among the adapter's `saved` ones."""
    prefix = missing_prefix(model)
    trained = [
        name
        for name, parameter in without_wrappers(dict(model.named_parameters())).items()
        if parameter.requires_grad
        and prefix + name not in saved
        and {"_flat_param", "prompt_encoder", *model.peft_config}.isdisjoint(name.split("."))
    ]
    if not trained:
        return []
    return [f"the adapter does not hold {counted(trained, 'trainable tensor')}: use modules_to_save, or {ADVICE}"]


def require_servable(model: Any) -> None:
    """Raise BadInputError if no engine can serve a model's active adapter. A hook calls this before training."""
    if (adapter := active_adapter(model)) is None:
        return
    settings = vars(model.peft_config[adapter])
    live = without_wrappers(dict.fromkeys(name for name, _ in model.named_parameters()))
    copies = [
        name.replace(f".modules_to_save.{adapter}.", ".") for name in live if f".modules_to_save.{adapter}." in name
    ]
    biases = [name for name in live if name.endswith(_BIASES.get(settings.get("bias", ""), ()))]
    if problem := common_problem(settings, [*copies, *biases]):
        cause, _, remedy = problem.partition("; ")
        raise BadInputError(cause, remedy=remedy)


def suspect_option(settings: Mapping[str, Any]) -> str:
    """Return the option in an adapter's configuration that may rewrite the base weights, or an empty text."""
    for key in ("init_lora_weights", "init_weights"):
        if isinstance(method := settings.get(key), str) and method.lower() not in _KEEPS_BASE:
            return f"{key}={method!r}"
    return "kasa_config" if settings.get("kasa_config") else ""


def initialization_warnings(settings: Mapping[str, Any]) -> list[str]:
    """Return warnings based on an adapter's configuration, for when its base weights cannot be compared."""
    option = suspect_option(settings)
    return [f"{option} may have changed the base weights, which an adapter lacks: {ADVICE}"] if option else []


def inner_model(model: Any) -> Any:
    """Return the model inside PEFT's classes."""
    classes = _peft_classes(model)
    return model.model if "BaseTuner" in classes else model.get_base_model() if classes else model


def base_weights(model: Any, adapter: str, state: Mapping[str, Any]) -> BaseWeights:
    """Find the base weights in the state dict of a model with adapters."""
    inner = inner_model(model)
    modules = without_wrappers({f"{name}." if name else "": each for name, each in model.named_modules()})
    root = next(f"{name}." if name else "" for name, each in model.named_modules() if each is inner)
    walk = plain_modules(inner, "", _WRAPPERS.sub("", root), _base_child)
    owners = {live: (plain, module) for plain, live, module in walk}
    found, biases = BaseWeights(inner), getattr(model.peft_config[adapter], "bias", "none")
    for live, tensor in without_wrappers(state).items():
        key = live.rpartition(".")[2]
        if (prefix := live.removesuffix(key)) not in owners or key == "_extra_state":
            continue
        plain, module = owners[prefix]
        layers = [modules.get(prefix[: each.start()]) for each in re.finditer(r"base_layer\.", prefix)]
        merged = {name for each in layers for name in getattr(each, "merged_adapters", ())}
        has_copy = "original_module." in prefix or ("bias" in key and biases != "none" and (layers or biases == "all"))
        found.tensors[name := plain + key] = tensor
        if layers and "bias" not in key:
            found.adapted.add(name)
        if merged == {adapter} or has_copy:
            found.replaced.add(name)
        if any(map(_is_quantized, module.parameters(recurse=False))):
            found.quantized.add(name)
    return found


def _is_quantized(parameter: Any) -> bool:
    # bitsandbytes can keep its 4-bit values in a tensor of any dtype.
    return hasattr(parameter, "quant_state") or parameter.dtype.itemsize == 1 or not parameter.is_floating_point()


def _base_child(module: Any, _prefix: str) -> str | None:
    """Return the child that has a PEFT layer's original weights, or None for any other module."""
    children = module._modules if hasattr(type(module), "adapter_layer_names") else {}  # noqa: SLF001
    return next((name for name in ("token_adapter", "original_module", "base_layer") if name in children), None)


def merged_state(model: Any, state: Mapping[str, Any]) -> dict[str, Any]:
    """Return the state that `merge_and_unload` would leave. Raises BadInputError if an adapter is not merged."""
    names = {}
    for plain, live, module in plain_modules(model):
        for key in (*module._parameters, *module._buffers):  # noqa: SLF001
            names[live + key] = plain + key
    # A wrapper may rename its entries, so only the tensors of plain modules are taken from the state dict.
    live_state = without_wrappers(dict(model.named_parameters(remove_duplicate=False)))
    tensors = {name: each.detach() for name, each in live_state.items() if name not in state} | dict(state)
    return {plain: tensors[live] for live, plain in names.items() if live in tensors}


def plain_modules(
    module: Any, plain: str = "", live: str = "", child_of: Callable[[Any, str], str | None] | None = None
) -> Iterator[tuple[str, str, Any]]:
    """Yield each module that is not a wrapper, with its tensors' prefixes without and with PEFT's wrappers."""
    if (path := (child_of or _adapted_child)(module, plain)) is not None:
        yield from plain_modules(module.get_submodule(path), plain, f"{live}{path}.", child_of)
        return
    children = module._modules  # noqa: SLF001
    if not any(_WRAPPERS.fullmatch(f"{name}.") for name in children):
        yield plain, live, module
    for name, child in children.items():
        if child is not None:
            part = _WRAPPERS.sub("", f"{name}.")
            yield from plain_modules(child, plain + part, live + part, child_of)


def _adapted_child(module: Any, prefix: str) -> str | None:
    """Return the path of the child that computes a PEFT layer's result, or None for any other module."""
    if not hasattr(type(module), "adapter_layer_names"):
        return None
    children = module._modules  # noqa: SLF001
    active = [] if module.disable_adapters else module.active_adapters
    if "token_adapter" in children:
        return "token_adapter"
    if "original_module" in children:
        copies = children.get("modules_to_save", ())
        return next((f"modules_to_save.{name}" for name in active if name in copies), "original_module")
    held = {name for layers in module.adapter_layer_names for name in getattr(module, layers, None) or ()}
    if unmerged := [name for name in active if name in held and name not in module.merged_adapters]:
        raise BadInputError(
            f"adapter {unmerged[0]!r} is not merged into {prefix.rstrip('.')}, so the weights lack what it has learned",
            remedy="call merge_adapter() first, or pass the PeftModel to publish the adapter alone",
        )
    return "base_layer"


def _peft_classes(model: Any) -> set[str]:
    return {each.__name__ for each in type(model).__mro__ if each.__module__.startswith("peft.")}


def missing_prefix(model: Any) -> str:
    """Return the prefix that tensor names have in an adapter file but not in the model."""
    if classes := _peft_classes(model):
        return "base_model." if "BaseTuner" in classes else ""
    return "base_model.model."
