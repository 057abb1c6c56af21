"""Recognise the tensors that a sharded model loses when it is saved without being gathered.

DeepSpeed ZeRO-3 leaves a placeholder of shape [0] in each parameter, and FSDP1 a flat shard. `save_pretrained` writes
these, or takes the placeholders for aliases of each other and leaves them out.
"""

from __future__ import annotations

import itertools
from collections.abc import Iterable, Mapping
from math import prod
from typing import Final

Shapes = Mapping[str, tuple[int, ...]]

_SHOWN: Final = 3
_LEAST_KEPT: Final = 0.1
"""A version that keeps less than this share of the model, and adds nothing instead, is assumed to be broken."""
_CAUSE: Final = "as when a sharded model (ZeRO-3, FSDP) is saved without gathering it"


def lost_data(shapes: Shapes, previous: Shapes) -> str | None:
    """Describe the data that `shapes` has lost since `previous`, which is empty for a first version, or return None."""
    shrunk = [name for name, shape in shapes.items() if name in previous and _has_collapsed(previous[name], shape)]
    # One empty vector may be a real parameter. Any that the previous version has are known to be real.
    placeholders = [
        name for name, shape in shapes.items() if shape == (0,) and name.endswith("weight") and name not in previous
    ]
    if len(placeholders) > 1 or not any(map(prod, shapes.values())):
        shrunk += placeholders
    if shrunk:
        return f"the data of {counted(shrunk)} is missing, {_CAUSE}"
    if shapes.keys() < previous.keys():
        kept = sum(prod(previous[name]) for name in shapes)
        if kept < _LEAST_KEPT * sum(map(prod, previous.values())):
            gone = [name for name in previous if name not in shapes]
            return f"most of the model is missing, {_CAUSE}: {counted(gone)}"
    return None


def is_quantized(tensors: Iterable[tuple[str, str]]) -> bool:
    """Return whether tensors with these names and dtypes include FP8 or packed ones."""
    return any(dtype == "F8_E4M3" or name.endswith(("weight_packed", "proj_blocks")) for name, dtype in tensors)


def counted(names: list[str], noun: str = "tensor") -> str:
    """Return a phrase such as "2 tensors (a, b)"."""
    return f"{len(names)} {noun}{'s' * (len(names) != 1)} ({listed(names)})"


def listed(names: Iterable[str]) -> str:
    """Join the first few names."""
    first = list(itertools.islice(names, _SHOWN + 1))
    return ", ".join(first[:_SHOWN]) + (" and more" if len(first) > _SHOWN else "")


def _has_collapsed(before: tuple[int, ...], now: tuple[int, ...]) -> bool:
    return prod(now) < prod(before) and (0 in now or len(now) < 2 <= len(before))
