"""List and fingerprint every tensor that a model's modules hold, including those derived from the weights."""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Iterator
from types import FunctionType, ModuleType
from typing import Any, Final, NamedTuple

import torch

from .placement import extent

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
    known: dict[tuple[Any, ...], int] = {}
    result = {}
    with torch.no_grad():
        for key, tensor in held_tensors(model, _HELPER_DEPTH).items():
            view = tensor.data_ptr(), tensor.dtype, tensor.shape, tensor.stride()
            if view not in known:
                known[view] = _checksum(tensor.data)
            result[key] = known[view]
    return result


def _checksum(tensor: torch.Tensor) -> int:
    """Sum the 32-bit words with random 63-bit factors. Two contents collide with a chance of about 2**-31."""
    dense = tensor if extent(tensor) == tensor.numel() else tensor.contiguous()
    data = dense.as_strided((dense.numel(),), (1,)).view(torch.uint8)
    if data.numel() % 4 == 0 and data.storage_offset() % 4 == 0:
        data = data.view(torch.int32)
    factors = _factors(data.device)
    sums = [(part * factors[: part.numel()]).sum() for part in torch.split(data, _WORDS)]
    return hash(tuple(torch.stack(sums).tolist()))


@functools.cache
def _factors(device: torch.device) -> torch.Tensor:
    random = torch.Generator().manual_seed(0)  # the engine's own generator must not advance
    return torch.empty(_WORDS, dtype=torch.int64, device="cpu").random_(generator=random).to(device)


def addresses(model: torch.nn.Module) -> dict[Key, int]:
    """Return the address of each tensor that a module holds itself. CUDA graphs read from these addresses."""
    return {key: tensor.data_ptr() for key, tensor in held_tensors(model).items()}


@contextlib.contextmanager
def fixed_addresses(model: torch.nn.Module) -> Iterator[None]:
    """Move each tensor that the block replaces back into its old memory, with its new values."""
    before = {key: tensor.data for key, tensor in held_tensors(model).items()}
    try:
        yield
    finally:
        for key, new in held_tensors(model).items():
            old = before.get(key, new)
            same_format = all(getattr(old, name) == getattr(new, name) for name in ("shape", "dtype", "device"))
            if old.data_ptr() != new.data_ptr() and same_format and old.stride() == new.stride():
                with torch.inference_mode():
                    old.copy_(new)
                new.data = old
