"""Show SGLang's loaders the model as it was before `--enable-lora` wrapped its layers.

A wrapper exposes only `weight` and `bias` under their old names, so a reload would skip experts and scales.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator

import torch


class Wrappers:
    """The LoRA layers of a model. SGLang makes all of them at its start."""

    def __init__(self, model: torch.nn.Module) -> None:
        self._places = [
            (parent, name, child)
            for parent in model.modules()
            for name, child in parent.named_children()
            if type(child).__module__.startswith("sglang.srt.lora.") and hasattr(child, "base_layer")
        ]

    def __bool__(self) -> bool:
        return bool(self._places)

    @contextlib.contextmanager
    def removed(self) -> Iterator[None]:
        """Put the base layers in their places during the block, in which the model must not generate."""
        for parent, name, wrapper in self._places:
            setattr(parent, name, wrapper.base_layer)
        try:
            yield
        finally:
            for parent, name, wrapper in self._places:
                setattr(parent, name, wrapper)
