"""Plugins for tests: change a weight as a memory fault would, without any of the engine's update calls."""

from __future__ import annotations

import importlib
from collections.abc import Callable
from typing import Any


def register() -> None:
    """Add the RPCs "damage" and "flip" to vLLM's workers."""
    base = importlib.import_module("vllm.v1.worker.worker_base").WorkerBase
    base.damage = lambda worker: _damage(worker.get_model())
    base.flip = lambda worker: _flip(worker.get_model())


def register_sglang() -> None:
    """Add the actions "damage" and "flip" to SGLang's /weights_checker."""
    hooks = importlib.import_module("sglang.srt.plugins.hook_registry")

    def check_weights(original: Callable[..., Any], runner: Any, action: str, **options: Any) -> Any:
        harm = {"damage": _damage, "flip": _flip}.get(action)
        return harm(runner.model) if harm else original(runner, action, **options)

    target = "sglang.srt.model_executor.model_runner.ModelRunner.check_weights"
    hooks.HookRegistry.register(target, check_weights, hooks.HookType.AROUND)


def _flip(model: Any) -> None:
    model.model.norm.weight.data[3].neg_()


def _damage(model: Any) -> None:
    model.model.norm.weight.data.add_(1)
