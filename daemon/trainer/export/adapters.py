"""Decide what a model with PEFT layers publishes: its adapter, or its weights with the adapter merged in."""

from __future__ import annotations

import importlib
import re
from collections.abc import Iterator, Mapping
from typing import Any, Final

from ....storage.checkpoint.lost_tensors import counted
from ...errors import BadInputError

_WRAPPERS: Final = re.compile(r"(?<![^.])(?:_orig_mod|_fsdp_wrapped_module|_checkpoint_wrapped_module)\.")
_REWRITES_BASE: Final = ("pissa", "olora", "corda", "loftq", "lora_ga")
"""Values of `init_lora_weights` that move a part of each base weight into the adapter."""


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
    prefix = _missing_prefix(model)
    return without_wrappers({prefix + name: tensor for name, tensor in found.items()})


def adapter_warnings(model: Any, adapter: str, saved: Mapping[str, Any]) -> list[str]:
    """Return warnings if the adapter's `saved` tensors and the original base do not add up to the trained model."""
    prefix, warnings = _missing_prefix(model), []
    advice = "call merge_adapter() and publish model.get_base_model()"
    trained = [
        name
        for name, parameter in without_wrappers(dict(model.named_parameters())).items()
        if parameter.requires_grad
        and prefix + name not in saved
        and {"_flat_param", "prompt_encoder", *model.peft_config}.isdisjoint(name.split("."))
    ]
    if trained:
        warnings.append(
            f"the adapter does not hold {counted(trained, 'trainable tensor')}: use modules_to_save, or {advice}"
        )
    method = getattr(model.peft_config[adapter], "init_lora_weights", None)
    if isinstance(method, str) and method.lower().startswith(_REWRITES_BASE):
        warnings.append(f"init_lora_weights={method!r} changed the base weights, which an adapter lacks: {advice}")
    return warnings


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


def plain_modules(module: Any, plain: str = "", live: str = "") -> Iterator[tuple[str, str, Any]]:
    """Yield each module that is not a wrapper, with its tensors' prefixes without and with PEFT's wrappers."""
    if (path := _adapted_child(module, plain)) is not None:
        yield from plain_modules(module.get_submodule(path), plain, f"{live}{path}.")
        return
    children = module._modules  # noqa: SLF001
    if not any(_WRAPPERS.fullmatch(f"{name}.") for name in children):
        yield plain, live, module
    for name, child in children.items():
        if child is not None:
            part = _WRAPPERS.sub("", f"{name}.")
            yield from plain_modules(child, plain + part, live + part)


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


def _missing_prefix(model: Any) -> str:
    """Return the prefix that tensor names have in an adapter file but not in the model."""
    if classes := _peft_classes(model):
        return "base_model." if "BaseTuner" in classes else ""
    return "base_model.model."
