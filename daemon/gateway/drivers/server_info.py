"""Derive an engine's effective settings from its /server_info. These functions may read the model's config.json."""

from __future__ import annotations

import json
from collections.abc import Mapping
from typing import Any, Final

from ....protocol.ids import digest
from ...engines.tensor_names import model_folder
from ...ipc.actual_settings import OVERRIDDEN, ActualSettings
from ...ipc.engine_settings import SETTINGS, Value, canonical, overrides_in, read_options

_KV_SCHEMES: Final = ("kv_cache_scheme", "kv_cache_quant_algo")


def vllm_settings(info: Mapping[str, Any]) -> ActualSettings:
    """Read the answer with `config_format=json`, in which vLLM has resolved the dtype and the context."""
    config = _table(info, "vllm_config")
    if not (model := _table(config, "model_config")):
        return ActualSettings("vllm")
    cache, media = _table(config, "cache_config"), _table(model, "multimodal_config")
    options = {**_table(info, "vllm_env"), **_table(config, "aux_output_config"), **cache, **media, **model}
    if "cache_dtype" in cache:
        options["kv_cache_dtype"] = cache["cache_dtype"]
    values, checkpoint = read_options("vllm", options), _model_config(model.get("model"))
    same: set[tuple[str, Value]] = set() if media else {("language_model_only", each) for each in (False, True)}
    if values.get("kv_cache_dtype") == "fp8_ds_mla":  # vLLM's name for an FP8 cache with sparse attention
        same.add(("kv_cache_dtype", "fp8_e4m3"))
    quantization = _table(checkpoint, "quantization_config")
    if any(table.get(key) for table in (quantization, _table(quantization, "quantization")) for key in _KV_SCHEMES):
        same.add(("kv_cache_dtype", "auto"))  # vLLM has replaced "auto" with the checkpoint's choice
    return _effective("vllm", values, same, options, checkpoint)


def sglang_settings(info: Mapping[str, Any], context: int | None) -> ActualSettings:
    """Read the launch arguments. `context` is from /v1/models, because the arguments include it only if it was set."""
    if "dtype" not in info:
        return ActualSettings("sglang")
    states = info.get("internal_states")
    state = states[0] if isinstance(states, list) and states and isinstance(states[0], dict) else {}
    options, hint = {**info, "context_length": info.get("context_length") or context}, ""
    if "env_vars" in state:  # it lists only those that are set
        names = (each.sglang.name for each in SETTINGS.values() if each.sglang and each.sglang.is_variable)
        options |= {name: _table(state, "env_vars").get(name) for name in names}
    else:
        hint = "start SGLang with SGLANG_EXPOSE_OWN_ENV_VARS=1"
    values, checkpoint = read_options("sglang", options), _model_config(info.get("model_path"))
    if values.get("dtype") == "auto":
        del values["dtype"]
        if checkpoint:
            values["dtype"] = _sglang_dtype(checkpoint | overrides_in(info.get("json_model_override_args")))
        else:
            hint = f"{hint} and --dtype" if hint else "start SGLang with --dtype"
    return _effective("sglang", values, set(), options, checkpoint, hint)


def _sglang_dtype(config: Mapping[str, Any]) -> str:
    """Resolve "auto" as SGLang does."""
    dtype = canonical(config.get("dtype") or config.get("torch_dtype"))
    if dtype in {"bfloat16", "float16"}:
        return str(dtype)
    return "bfloat16" if str(config.get("model_type")).startswith("gemma") else "float16"


def _effective(
    engine: str,
    values: dict[str, Value],
    same: set[tuple[str, Value]],
    options: Mapping[str, Any],
    checkpoint: Mapping[str, Any],
    hint: str = "",
) -> ActualSettings:
    """Normalize equivalent options to one value, and add the other equivalent values to `same`."""
    dtype = values.get("dtype")
    if dtype and values.get("kv_cache_dtype") in {"auto", dtype}:
        values["kv_cache_dtype"] = "auto"
        same.add(("kv_cache_dtype", dtype))
    if dtype == "float32":
        same |= {(name, each) for name in ("fp32_head", "fp32_router") for each in (False, True)}
    if values.get("model_impl") == "auto":
        values["model_impl"] = "native"
    if own := overrides_in(options.get("override_generation_config") or options.get("preferred_sampling_params")):
        values["sampling_defaults"] = OVERRIDDEN + digest(json.dumps(own, sort_keys=True).encode()).hex()[:6]
    if "quantization" in options and not checkpoint.get("quantization_config"):  # or it only names a kernel
        values["quantization"] = str(options["quantization"] or "")
    rope = checkpoint.get("rope_scaling") or checkpoint.get("rope_parameters")
    rope = {"rope_type": "default", "rope_theta": checkpoint.get("rope_theta"), **overrides_in(rope)}
    stored = {**checkpoint, "rope_scaling": rope, "rope_parameters": rope}
    for name, setting in SETTINGS.items() if checkpoint else ():  # what no option overrides comes from config.json
        each = setting.on(engine)
        if each and each.path and values.get(name) == each.default and (value := each.read(stored)) is not None:
            same.add((name, value))
    return ActualSettings(engine, values, frozenset(same), hint)


def _model_config(model: object) -> dict[str, Any]:
    """Return the language model's config, or {} if the engine's files are out of reach."""
    try:
        config = json.loads((model_folder(str(model)) / "config.json").read_bytes())
        return {**config, **{key: each for key, each in _table(config, "text_config").items() if each is not None}}
    except (OSError, ValueError, TypeError, RecursionError):
        return {}


def _table(parent: Mapping[str, Any], key: str) -> Mapping[str, Any]:
    found = parent.get(key)
    return found if isinstance(found, dict) else {}
