"""List and fingerprint every tensor that a model's modules hold, including those derived from the weights."""

from __future__ import annotations

import contextlib
import functools
import itertools
import operator
from collections.abc import Callable, Iterable, Iterator
from typing import Any, Final, TypeVar

import numpy as np
import torch

from ....storage.limits import usable_threads
from ....storage.parallel import for_each
from .sums.plan import ReadPlan, ReadPlans
from .tensor_search import Key, attributes, has_data, search
from .tracing import Axis, Indices, extent

K = TypeVar("K")

_WORDS: Final = 1 << 20
_THREAD_WORDS: Final = 1 << 18
_THREADS: Final = usable_threads(8)
_WORD_PLAN: Final = ReadPlans([ReadPlan((Axis(1, 1, 16),), 64, 64)]).code
HELPER_DEPTH: Final = 8
"""Kernels keep tensors in helper objects, as in `quant_method.moe_kernel.fused_experts`."""


def held_tensors(model: torch.nn.Module, depth: int = 0) -> dict[Key, torch.Tensor]:
    """Return parameters, buffers and tensor attributes, through `depth` levels of containers and helper objects."""
    found: dict[Key, torch.Tensor] = {}
    for key, tensor in search(model, depth):
        found[key._replace(attribute=f"{key.attribute}{len(found)}") if key in found else key] = tensor
    return found


def reachable_tensors(model: torch.nn.Module) -> Iterator[tuple[Key, torch.Tensor]]:
    """Yield every tensor that the delta check compares. Keys can repeat."""
    return search(model, HELPER_DEPTH, shared=True)


def fingerprints(model: torch.nn.Module, unmapped: range = range(0)) -> dict[Key, int]:
    """Return a checksum of every reachable tensor's bytes, computed on the tensor's device in bounded memory.

    Tensors at the `unmapped` addresses are left out.
    """
    return checksums(each for each in reachable_tensors(model) if each[1].data_ptr() not in unmapped)


def checksums(tensors: Iterable[tuple[K, torch.Tensor]]) -> dict[K, int]:
    """Return one checksum for the tensors of each key."""
    views, sums = [], {}
    factors = functools.cache(_factors)  # a tensor that outlived the call could pin memory of the KV cache
    with torch.no_grad():
        for key, tensor in tensors:
            view = tensor.device, tensor.data_ptr(), tensor.dtype, tensor.shape, tensor.stride()
            views.append((key, view))
            if view not in sums:
                sums[view] = _checksum(tensor.data, factors)
    known: dict[tuple[Any, ...], int] = {}
    for device in {view[0] for view in sums}:
        here = [view for view in sums if view[0] == device]
        numbers = iter(torch.cat([sums[view] for view in here]).tolist())
        known |= {view: hash(tuple(itertools.islice(numbers, len(sums[view])))) for view in here}
    totals: dict[K, int] = {}
    for key, view in views:  # a sum does not depend on the order of a set
        totals[key] = totals.get(key, 0) + known[view]
    return totals


def _checksum(tensor: torch.Tensor, factors: Callable[[torch.device], torch.Tensor]) -> torch.Tensor:
    """Sum the 32-bit words with random 63-bit factors. Two contents collide with a chance of about 2**-31."""
    dense = tensor if extent(tensor) == tensor.numel() else tensor.contiguous()
    data = dense.as_strided((dense.numel(),), (1,)).view(torch.uint8)
    if data.device.type == "cpu" and data.numel() % 8 == 0:
        return _host_checksum(data)
    if data.numel() % 4 == 0 and data.storage_offset() % 4 == 0:
        data = data.view(torch.int32)
    sums = [(part * factors(data.device)[: part.numel()]).sum() for part in torch.split(data, _WORDS)]
    return torch.stack(sums)


def _host_checksum(data: torch.Tensor) -> torch.Tensor:
    """Sum 64-bit words as verification does, which is several times faster than torch on a CPU."""
    from .sums import numba_kernel  # brings numba

    address, words = 2 * data.data_ptr(), data.numel() // 8
    starts = range(0, words, _THREAD_WORDS)
    work = [np.array([[address, 0, 0, at, min(at + _THREAD_WORDS, words), 64, n]]) for n, at in enumerate(starts)]
    sums, threads = np.zeros(len(work), np.uint64), min(len(work), _THREADS)
    for_each(lambda row: numba_kernel.add_sums(row, _WORD_PLAN, sums), work, threads)
    return torch.from_numpy(sums.view(np.int64))


def _factors(device: torch.device) -> torch.Tensor:
    random = torch.Generator().manual_seed(0)  # the engine's own generator must not advance
    return torch.empty(_WORDS, dtype=torch.int64, device="cpu").random_(generator=random).to(device)


def addresses(model: torch.nn.Module) -> dict[Key, int]:
    """Return the address of each parameter, buffer and tensor attribute. CUDA graphs read from these addresses."""
    return {key: tensor.data_ptr() for key, tensor in held_tensors(model).items()}


class Addresses:
    """The addresses of a model's tensors. Only the constructor runs Python code for every tensor."""

    def __init__(self, model: torch.nn.Module) -> None:
        modules = dict(model.named_modules())
        self._places = [(modules[key.module], key.attribute, tensor) for key, tensor in search(model, 0)]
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
            if isinstance(new := attributes(module).get(name), torch.Tensor) and has_data(new):
                yield number, new


def _table(module: torch.nn.Module, name: str) -> dict[str, Any]:
    members = vars(module)
    return next((table for table in (members["_buffers"], members["_parameters"]) if name in table), members)


def _addresses(tensors: list[torch.Tensor]) -> Indices:
    with torch._C.DisableTorchFunction():  # noqa: SLF001 -- vLLM's parameters would run Python for every call
        return np.fromiter(map(torch.Tensor.data_ptr, tensors), np.int64)


def fixed_addresses(model: torch.nn.Module) -> contextlib.AbstractContextManager[None]:
    """Move each tensor that the block replaces back into its old memory, with its new values."""
    return Addresses(model).fixed()
