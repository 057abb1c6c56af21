"""Compare the settings in config.json that change what a model computes. Engines read them only at start-up.

Saving a config again adds, drops and respells keys, so only listed keys that both configs set are compared.
"""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any, Final

from .tied_head import has_own_head

Settings = dict[str, object]

_KEYS: Final = (
    "attention_multiplier",
    "attn_logit_softcapping",
    "embedding_multiplier",
    "final_logit_softcapping",
    "head_dim",
    "hidden_act",
    "hidden_activation",
    "layer_norm_eps",
    "layer_norm_epsilon",
    "logit_scale",
    "logits_scaling",
    "norm_eps",
    "norm_topk_prob",
    "num_attention_heads",
    "num_experts_per_tok",
    "num_hidden_layers",
    "num_key_value_heads",
    "partial_rotary_factor",
    "query_pre_attn_scalar",
    "residual_multiplier",
    "rms_norm_eps",
    "rope_theta",
    "routed_scaling_factor",
    "sliding_window",
    "use_sliding_window",
)
_TIED: Final = "tie_word_embeddings"
_ROPE_ALIASES: Final = {"mrope": "default", "su": "longrope"}


def read_settings(folder: Path, engine: Settings | None = None) -> Settings:
    """Return a checkpoint's settings. If it does not say whether its head is tied, the `engine`'s setting applies."""
    try:
        config = json.loads((folder / "config.json").read_bytes())
        text = config.get("text_config") or config  # saving can move flat keys into text_config
        found = _settings(config) | {f"text_config.{key}": value for key, value in _settings(text).items()}
        tied = text.get(_TIED) or config.get(_TIED, text.get(_TIED))
    except (OSError, ValueError, AttributeError):
        found, tied = {}, None
    if tied is None:
        tied = (engine or {}).get(_TIED)
    # Like vLLM and transformers, believe the weights over a config that calls them tied.
    return found if tied is None else found | {_TIED: bool(tied) and not has_own_head(folder)}


def layer_count(settings: Settings) -> int | None:
    """Return how many layers the language model has without its MTP layers, if the config says so."""
    count = settings.get("text_config.num_hidden_layers")
    return count if isinstance(count, int) else None


def find_change(version: Settings, engine: Settings) -> str | None:
    """Describe the first setting in which a version differs from the engine, or return None."""
    for key, value in version.items():
        if engine.get(key, value) == value:
            continue
        if key == _TIED:
            return f"its lm_head is {'tied to' if value else 'separate from'} the embeddings, unlike the engine's"
        return f"config.json changes {key} from {json.dumps(engine[key])} to {json.dumps(value)}"
    return None


def _settings(config: dict[str, Any]) -> Settings:
    found: Settings = {key: config[key] for key in _KEYS if config.get(key) is not None}
    if config.get("use_sliding_window") is False or config.get("use_bidirectional_attention"):
        found.pop("sliding_window", None)  # transformers rewrites it
    if config.get("model_type") == "gemma" and found.get("hidden_act") == "gelu":
        found["hidden_act"] = "gelu_pytorch_tanh"  # transformers corrects this legacy value
    if "rope_scaling" in config or "rope_parameters" in config:
        found |= _rope(config.get("rope_scaling") or config.get("rope_parameters") or {"rope_type": "default"})
    return found


def _rope(parameters: dict[str, Any]) -> Settings:
    found: Settings = {}
    for key, value in parameters.items():
        if isinstance(value, dict):  # one table for each layer type
            found |= {f"{key}.{name}": each for name, each in _rope(value).items()}
        elif value is not None and key not in {"type", "rope_type"}:
            found[key if key in _KEYS else f"rope_parameters.{key}"] = value
    if kind := parameters.get("rope_type") or parameters.get("type"):
        found["rope_type"] = _ROPE_ALIASES.get(str(kind), str(kind))
    return found
