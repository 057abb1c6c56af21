"""Plugins for tests: show what vLLM's reloads read, and give SGLang a model that forbids them."""

from __future__ import annotations

import importlib
import os
from collections.abc import Iterable, Iterator
from typing import Any


def register() -> None:
    """Add the RPC "loaded_names". It returns the tensors that the model's loader has got since the last call."""
    importlib.import_module("vllm.v1.worker.worker_base").WorkerBase.loaded_names = _loaded_names


def _loaded_names(worker: Any) -> dict[str, list[str]]:
    def noted(weights: Iterable[tuple[str, Any]]) -> Iterator[tuple[str, Any]]:
        for name, tensor in weights:
            worker.noted_names.append(name)
            yield name, tensor

    if not hasattr(worker, "noted_names"):
        load = worker.get_model().load_weights
        worker.get_model().load_weights = lambda weights: load(noted(weights))
    names, worker.noted_names = getattr(worker, "noted_names", []), []
    return {"names": names}


def register_sglang() -> None:
    """With $LIKE_KIMI_K3, any model forbids updates as that one does on GPUs, unless SGLang's own switch is off."""
    hooks = importlib.import_module("sglang.srt.plugins.hook_registry")

    def forbid(model: Any, *_: Any, **__: Any) -> None:
        if importlib.import_module("sglang.srt.environ").envs.SGLANG_K3_SHARDED_MOE.get():
            vars(model)["_derived_weight_cache_error"] = "This model needs SGLANG_K3_SHARDED_MOE=0."

    if os.environ.get("LIKE_KIMI_K3"):
        hooks.HookRegistry.register("sglang.srt.model_loader.loader._initialize_model", forbid, hooks.HookType.AFTER)
