"""Check from an adapter's settings and tensor names whether vLLM and SGLang would compute the same as PEFT.

Both engines skip some tensors and settings, and report success. What they reject with a clear error is left to them.
Each problem is a cause and what to change, joined by a semicolon.
"""

from __future__ import annotations

import json
import re
from collections.abc import Collection, Mapping
from pathlib import Path
from typing import Any, Final

from .tensor_names import is_wrapped

PREFIX: Final = "base_model.model."
HEADS: Final = frozenset({"classifier", "score"})
"""The only modules whose full weights vLLM accepts in an adapter."""
MERGE: Final = "leave that out, or call merge_adapter() and publish model.get_base_model() as a whole model"
_CONVERT: Final = "publish the live model with publish_model of this release, which converts it (TRL: every_steps)"
_VARIANTS: Final = {
    "use_dora": "DoRA",
    "alora_invocation_tokens": "activated LoRA",
    "arrow_config": "Arrow routing",
    "kasa_config": "KaSA",
    "layer_replication": "replicated layers",
    "lora_bias": "a bias in LoRA",
    "trainable_token_indices": "trainable tokens",
    "use_bdlora": "block-diagonal LoRA",
    "use_qalora": "QA-LoRA",
}
_FACTOR: Final = re.compile(r"(.+)\.lora_(?:[AB]\.weight|embedding_[AB])")
_FROZEN: Final = re.compile(r".*\b(?:embed_tokens|lm_head)\.(?:base_layer\.)?weight")
"""PEFT saves these base weights with an adapter. The engines ignore them."""
_EMBEDDINGS: Final = frozenset({"embed_tokens", "lm_head"})
_ROUTERS: Final = frozenset({"gate", "router"})
_PACKED: Final = (
    {"qkv_proj", "q_proj", "k_proj", "v_proj"},
    {"gate_up_proj", "gate_proj", "up_proj"},
    *({name} for name in ("o_proj", "down_proj", "experts", *_EMBEDDINGS)),
)
"""Names that select the same layer in vLLM's --lora-target-modules."""


def saved_settings(directory: Path) -> dict[str, Any]:
    """Return a folder's adapter_config.json, or nothing if it has none that can be read."""
    try:
        return dict(json.loads((directory / "adapter_config.json").read_bytes()))
    except (OSError, ValueError, TypeError, RecursionError):
        return {}


def method_problem(settings: Mapping[str, Any]) -> str:
    """Return why no engine supports an adapter's PEFT method, or ""."""
    kind = settings.get("peft_type") or "LORA"
    if (kind := str(getattr(kind, "value", kind))).upper() != "LORA":
        return f"engines serve only LoRA, not {kind}; use a LoraConfig, or publish the merged model"
    found = (f"no engine serves {name} ({key}); {MERGE}" for key, name in _VARIANTS.items() if settings.get(key))
    return next(found, "")


def whole_tensors(settings: Mapping[str, Any], names: Collection[str]) -> list[str]:
    """Return the tensors that are neither LoRA's factors nor frozen embeddings."""
    saved = settings.get("modules_to_save")
    copies = [f".{each}." for each in saved] if isinstance(saved, Collection) else []
    frozen = (name for name in names if _FROZEN.fullmatch(name) and not any(each in name for each in copies))
    return sorted({name for name in names if not _FACTOR.fullmatch(name)}.difference(frozen))


def common_problem(settings: Mapping[str, Any], names: Collection[str]) -> str:
    """Return why neither engine serves an adapter, or ""."""
    if not settings.get("peft_type"):
        return ""
    if problem := method_problem(settings):
        return problem
    for name in whole_tensors(settings, names):
        if HEADS.isdisjoint(name.split(".")[-2:-1]):
            is_bias = name.endswith("bias") and settings.get("bias", "none") != "none"
            option = "bias" if is_bias else "modules_to_save" if settings.get("modules_to_save") else "an option"
            return f"no engine serves the whole tensors that {option} adds to an adapter, such as {name!r}; {MERGE}"
    return ""


def vllm_problem(names: Collection[str], options: Mapping[str, Any]) -> str:
    """Return why vLLM would skip a part of an adapter, or "". `options` is its `lora_config`."""
    for name in sorted(names):
        if is_wrapped(name.removeprefix(PREFIX).replace(".experts.base_layer.", ".")) and not _FROZEN.fullmatch(name):
            return f"the name {name!r} comes from a training wrapper; {_CONVERT}"
    targets = options.get("target_modules")
    modules = {each.removeprefix(PREFIX) for each in _modules(names)}.difference(map(str, targets or ()))
    layers = {"experts" if ".experts." in f"{each}." else each.rpartition(".")[2] for each in modules}
    if isinstance(targets, list):
        if skipped := sorted(each for group in _PACKED if group.isdisjoint(targets) for each in group & layers):
            return f"vLLM would skip its {skipped[0]}; add that to the engine's --lora-target-modules"
    elif options.get("enable_embedding_modules") is False and (skipped := sorted(layers & _EMBEDDINGS)):
        return f"vLLM would skip its {skipped[0]}; start the engine with --enable-lora-embedding-modules"
    return ""


def sglang_problem(settings: Mapping[str, Any], names: Collection[str], base: Collection[str]) -> str:
    """Return why SGLang would serve an adapter wrongly, or "". `base` has the model's tensors, if they are known."""
    modules = _modules(names)
    for key, usual in (("rank_pattern", "r"), ("alpha_pattern", "lora_alpha")):
        if isinstance(pattern := settings.get(key), dict) and any(
            value != settings.get(usual) and _may_select(each, modules) for each, value in pattern.items()
        ):
            return f"SGLang ignores {key}; {_CONVERT}"
    if settings.get("use_rslora") and settings.get("r") != 1:
        return f"SGLang ignores use_rslora; {_CONVERT}"
    if settings.get("peft_type") and (whole := whole_tensors(settings, names)):
        return f"SGLang would skip {whole[0]!r}; serve it with vLLM, or publish the merged model"
    is_gated = any(name.endswith(".mlp.gate_proj.weight") for name in base)
    for module in sorted(modules):
        parent, _, layer = module.rpartition(".")
        if module.endswith((".experts", ".experts.base_layer")):
            return f"SGLang would skip fused experts; use vLLM or, if the checkpoint has separate experts, {_CONVERT}"
        if layer in _ROUTERS:
            return f"SGLang has no LoRA on a MoE's router; leave {layer} out of the targets"
        if layer in {"q_proj", "k_proj", "v_proj"} and not {f"{parent}.q_proj", f"{parent}.v_proj"} <= modules:
            return f"SGLang needs both q_proj and v_proj beside {layer}; add them to target_modules, or use vLLM"
        if layer == "up_proj" and is_gated and f"{parent}.gate_proj" not in modules:
            return "SGLang would skip up_proj without gate_proj; add that to target_modules, or use vLLM"
    return ""


def _may_select(key: str, modules: Collection[str]) -> bool:
    """Return whether a key of a pattern may apply to a module. A publisher's regular expression is never run."""
    is_plain = re.fullmatch(r"[\w.]+", key) and not any(".experts." in f"{each}." for each in modules)
    return not is_plain or any(re.search(f"{key}$", each) for each in modules)


def _modules(names: Collection[str]) -> set[str]:
    return {found[1] for found in map(_FACTOR.fullmatch, names) if found}
