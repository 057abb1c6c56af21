"""Plugins for tests: change a weight as a memory fault would, without any of the engine's update calls."""

from __future__ import annotations

import importlib
from collections.abc import Callable
from typing import Any


def register() -> None:
    """Add the RPC "damage" to vLLM's workers."""
    base = importlib.import_module("vllm.v1.worker.worker_base").WorkerBase
    base.damage = lambda worker: _damage(worker.get_model())


def register_sglang() -> None:
    """Add the action "damage" to SGLang's /weights_checker."""
    hooks = importlib.import_module("sglang.srt.plugins.hook_registry")

    def check_weights(original: Callable[..., Any], runner: Any, action: str, **options: Any) -> Any:
        return _damage(runner.model) if action == "damage" else original(runner, action, **options)

    target = "sglang.srt.model_executor.model_runner.ModelRunner.check_weights"
    hooks.HookRegistry.register(target, check_weights, hooks.HookType.AROUND)


def _damage(model: Any) -> None:
    model.model.norm.weight.data.add_(1)
