"""List and fingerprint every tensor that a model's modules hold, including those derived from the weights."""

from __future__ import annotations

import contextlib
import functools
import itertools
import operator
from collections.abc import Iterator
from types import FunctionType, ModuleType
from typing import Any, Final, NamedTuple

import numpy as np
import torch

from .placement import Indices, extent

_WORDS: Final = 1 << 20
_HELPER_DEPTH: Final = 3
"""Kernels keep tensors in helper objects, as in `quant_method.moe_kernel.fused_experts`."""


class Key(NamedTuple):
    """Where a tensor is held: a module's name, and the attribute's path inside it."""

    module: str
    attribute: str


def held_tensors(model: torch.nn.Module, depth: int = 0) -> dict[Key, torch.Tensor]:
    """Return parameters, buffers and tensor attributes, through `depth` levels of containers and helper objects."""
    return {
        Key(name, path): tensor
        for name, module in model.named_modules()
        for path, tensor in _tensors(_members(module), depth)
    }


def _members(module: torch.nn.Module) -> dict[str, Any]:
    members = dict(vars(module))
    tensors: dict[str, Any] = members.pop("_parameters") | members.pop("_buffers")
    return members | tensors


def _tensors(members: dict[Any, Any], depth: int) -> Iterator[tuple[str, torch.Tensor]]:
    for name, value in members.items():
        if "kv_cache" in str(name):  # it belongs to requests, and fills most of the device
            continue
        if isinstance(value, torch.Tensor):
            if _has_data(value):
                yield str(name), value
        elif depth and not isinstance(value, torch.nn.Module | type | ModuleType | FunctionType):
            inner = dict(enumerate(value)) if isinstance(value, list | tuple) else value
            inner = inner if isinstance(inner, dict) else getattr(inner, "__dict__", {})
            yield from ((f"{name}.{path}", tensor) for path, tensor in _tensors(inner, depth - 1))


def _has_data(tensor: torch.Tensor) -> bool:
    with contextlib.suppress(RuntimeError, ValueError):  # quantized subclasses and lazy parameters have no storage
        return bool(tensor.numel() and tensor.data_ptr())
    return False


def fingerprints(model: torch.nn.Module) -> dict[Key, int]:
    """Return a checksum of every held tensor's bytes, computed on the tensor's device in bounded memory."""
    views, sums = {}, {}
    with torch.no_grad():
        for key, tensor in held_tensors(model, _HELPER_DEPTH).items():
            views[key] = view = tensor.device, tensor.data_ptr(), tensor.dtype, tensor.shape, tensor.stride()
            if view not in sums:
                sums[view] = _checksum(tensor.data)
    known: dict[tuple[Any, ...], int] = {}
    for device in {view[0] for view in sums}:
        here = [view for view in sums if view[0] == device]
        numbers = iter(torch.cat([sums[view] for view in here]).tolist())
        known |= {view: hash(tuple(itertools.islice(numbers, len(sums[view])))) for view in here}
    return {key: known[view] for key, view in views.items()}


def _checksum(tensor: torch.Tensor) -> torch.Tensor:
    """Sum the 32-bit words with random 63-bit factors. Two contents collide with a chance of about 2**-31."""
    dense = tensor if extent(tensor) == tensor.numel() else tensor.contiguous()
    data = dense.as_strided((dense.numel(),), (1,)).view(torch.uint8)
    if data.numel() % 4 == 0 and data.storage_offset() % 4 == 0:
        data = data.view(torch.int32)
    factors = _factors(data.device)
    sums = [(part * factors[: part.numel()]).sum() for part in torch.split(data, _WORDS)]
    return torch.stack(sums)


@functools.cache
def _factors(device: torch.device) -> torch.Tensor:
    random = torch.Generator().manual_seed(0)  # the engine's own generator must not advance
    return torch.empty(_WORDS, dtype=torch.int64, device="cpu").random_(generator=random).to(device)


def addresses(model: torch.nn.Module) -> dict[Key, int]:
    """Return the address of each tensor that a module holds itself. CUDA graphs read from these addresses."""
    return {key: tensor.data_ptr() for key, tensor in held_tensors(model).items()}


class Addresses:
    """Where the tensors that a model's modules hold are. Making this costs Python per tensor, and using it does not."""

    def __init__(self, model: torch.nn.Module) -> None:
        self._places = [
            (module, name, tensor) for module in model.modules() for name, tensor in _tensors(_members(module), 0)
        ]
        self._tables = [_table(module, name) for module, name, _ in self._places]
        self._names = [name for _, name, _ in self._places]
        self._tensors = [tensor for _, _, tensor in self._places]
        self._memory = [tensor.data for tensor in self._tensors]
        self._addresses = _addresses(self._tensors)

    @contextlib.contextmanager
    def fixed(self) -> Iterator[None]:
        """Move each tensor that the block replaces back into its old memory, with its new values."""
        for number, new in self._replaced():  # by the engine itself, since this object was made
            self._tensors[number], self._memory[number], self._addresses[number] = new, new.data, new.data_ptr()
        try:
            yield
        finally:
            for number, new in self._replaced():
                old = self._memory[number]
                same_format = all(getattr(old, name) == getattr(new, name) for name in ("shape", "dtype", "device"))
                if old.data_ptr() != new.data_ptr() and same_format and old.stride() == new.stride():
                    with torch.inference_mode():
                        old.copy_(new)
                    new.data = old

    def _replaced(self) -> Iterator[tuple[int, torch.Tensor]]:
        others = np.fromiter(map(operator.is_not, map(dict.get, self._tables, self._names), self._tensors), bool)
        for number in np.flatnonzero(others | (_addresses(self._tensors) != self._addresses)).tolist():
            module, name, _ = self._places[number]
            if isinstance(new := _members(module).get(name), torch.Tensor) and _has_data(new):
                yield number, new


def _table(module: torch.nn.Module, name: str) -> dict[str, Any]:
    members = vars(module)
    return next(table for table in (members["_buffers"], members["_parameters"], members) if name in table)


def _addresses(tensors: list[torch.Tensor]) -> Indices:
    with torch._C.DisableTorchFunction():  # noqa: SLF001 -- vLLM's parameters would run Python for every call
        return np.fromiter(map(torch.Tensor.data_ptr, tensors), np.int64)


def fixed_addresses(model: torch.nn.Module) -> contextlib.AbstractContextManager[None]:
    """Move each tensor that the block replaces back into its old memory, with its new values."""
    return Addresses(model).fixed()
