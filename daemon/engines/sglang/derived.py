"""Keep what SGLang's models derive from their weights current, where a delta bypasses SGLang's loader."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

import torch

_VISION_GRAPHS: Final = ("_vision_graphs", "_ocr2_vision_graphs")


def refreshers(model: torch.nn.Module) -> list[Callable[[], None]]:
    """Return the hooks that SGLang calls after it has written parameters directly. They keep CUDA graphs valid.

    Qwen3-VL, for example, drops its interpolated position embeddings.
    """
    return [hook for each in model.modules() if (hook := getattr(each, "_refresh_after_direct_weight_update", None))]


def drop_vision_graphs(model: torch.nn.Module) -> None:
    """Make the OCR models encode images without CUDA graphs, which their loader would capture again during a trace."""
    for name in _VISION_GRAPHS:
        if getattr(model, name, None) is not None:
            setattr(model, name, None)
