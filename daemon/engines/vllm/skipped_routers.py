"""Refuse an adapter with LoRA on a MoE's router, where vLLM would load it and never apply it.

In models such as Qwen and DeepSeek, the layer of the experts holds the router. Once vLLM has wrapped that layer for
LoRA, it gives the wrapped router to the wrapper, and the layer goes on calling the plain one.
"""

from __future__ import annotations

from typing import Any


def refuse_them(manager: Any) -> None:
    """Make a worker's LoRA manager raise for such an adapter, as it does for a rank that is too high."""
    layers = manager._adapter_manager.modules  # noqa: SLF001 -- no public way
    bases = {name: getattr(each, "base_layer", None) for name, each in layers.items()}
    called = {id(router) for each in bases.values() if (router := getattr(each, "gate", None)) is not None}
    skipped = {name for name, each in bases.items() if id(each) in called}
    load = manager._load_adapter  # noqa: SLF001

    def load_checked(*args: Any, **kwargs: Any) -> Any:
        adapter = load(*args, **kwargs)
        if found := skipped.intersection(adapter.loras):
            remedy = 'list the projections in target_modules, because "all-linear" includes the router'
            raise ValueError(f"vLLM would skip the LoRA on this model's router {min(found)}; {remedy}")
        return adapter

    if skipped:
        manager._load_adapter = load_checked  # noqa: SLF001
