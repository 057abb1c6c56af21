"""Plugins for tests: change a weight as a memory fault would, without an update call, or stall the engine."""

from __future__ import annotations

import importlib
import os
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any


def register() -> None:
    """Add the RPCs "damage" and "flip" to vLLM's workers."""
    base = importlib.import_module("vllm.v1.worker.worker_base").WorkerBase
    base.damage = lambda worker: _damage(worker.get_model())
    base.flip = lambda worker: _flip(worker.get_model())
    _keep_first_embedding()


def register_sglang() -> None:
    """Add the actions "damage", "flip" and "hang" to SGLang's /weights_checker.

    While the file $SLOW_RELOAD exists, each reload on rank 0 takes as many seconds longer as the file says.
    """
    hooks = importlib.import_module("sglang.srt.plugins.hook_registry")

    def check_weights(original: Callable[..., Any], runner: Any, action: str, **options: Any) -> Any:
        harm = {"damage": _damage, "flip": _flip, "hang": _hang}.get(action)
        return harm(runner.model) if harm else original(runner, action, **options)

    def delay(updater: Any, *_: Any, **__: Any) -> None:
        if (file := Path(os.environ.get("SLOW_RELOAD", ""))).is_file() and updater.tp_rank == 0:
            time.sleep(float(file.read_text()))

    owner = "sglang.srt.model_executor.model_runner_components.weight_updater.WeightUpdater"
    hooks.HookRegistry.register(f"{owner}.update_weights_from_disk", delay, hooks.HookType.BEFORE)
    target = "sglang.srt.model_executor.model_runner.ModelRunner.check_weights"
    hooks.HookRegistry.register(target, check_weights, hooks.HookType.AROUND)
    _keep_first_embedding()


def _keep_first_embedding() -> None:
    """With $STALE_EMBEDDING, compute with the embedding of the first forward pass, as a graph on old memory would."""
    first: dict[object, Any] = {}

    def look_up(module: Any, inputs: Any, _output: Any) -> Any:
        if type(module).__name__ == "VocabParallelEmbedding":
            return first.setdefault(module, module.weight.clone())[inputs[0]]
        return None

    if os.environ.get("STALE_EMBEDDING"):
        importlib.import_module("torch.nn.modules.module").register_module_forward_hook(look_up)


def _hang(_: Any) -> None:
    time.sleep(3600)


def _flip(model: Any) -> None:
    model.model.norm.weight.data[3].neg_()


def _damage(model: Any) -> None:
    model.model.norm.weight.data.add_(1)
