"""Run code as on the meta device, but with tensors that claim to be on the CPU.

The meta device itself does not do: engines read small tensors such as the map of experts, and a publish refuses
tensors without data. Here large tensors get address space that is never touched, and small ones are real.
"""

from __future__ import annotations

from typing import Any

import torch
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves, tree_map_only

_LARGE = 1 << 18
_FILLING = frozenset({"zeros", "ones", "full"})


class Hollow(TorchDispatchMode):  # type: ignore[no-untyped-call]
    """Skips each operation on a large tensor. Its results have the right formats and undefined values."""

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        tensors = [each for each in tree_leaves((args, kwargs)) if isinstance(each, torch.Tensor)]
        sizes = [torch.Size(args[0])] if func.overloadpacket.__name__ in _FILLING else [t.shape for t in tensors]
        on_meta = any(each.is_meta for each in tensors) or kwargs.get("device") == torch.device("meta")
        if func.is_view or on_meta or all(each.numel() < _LARGE for each in sizes):
            return func(*args, **kwargs)
        if func._schema.is_mutable:  # noqa: SLF001 -- torch has no public accessor
            return kwargs.get("out", args[0])
        args, kwargs = tree_map_only(torch.Tensor, lambda each: _empty(each, "meta"), (args, kwargs))
        result = func(*args, **kwargs | ({"device": torch.device("meta")} if "device" in kwargs else {}))
        return tree_map_only(torch.Tensor, lambda each: _empty(each, "cpu"), result)


def _empty(like: torch.Tensor, device: str) -> torch.Tensor:
    return torch.empty_strided(like.shape, like.stride(), dtype=like.dtype, device=device)
