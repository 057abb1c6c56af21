"""List and fingerprint every tensor that a model's modules hold, including those derived from the weights."""

from __future__ import annotations

import contextlib
import functools
import math
import operator
from collections.abc import Hashable, Iterable, Iterator
from typing import Any, Final, TypeVar

import numpy as np
import torch

from ....storage.limits import usable_threads
from ....storage.parallel import for_each
from .devices import Devices
from .offloaded import at_rest
from .sums.plan import ADDRESS, BEGIN, END, PLAN, SLOT, ReadPlan, ReadPlans, Sums
from .tensor_search import Key, attributes, has_data, search
from .tracing import Axis, Indices, tensor_format

K = TypeVar("K")

_BATCH_BYTES: Final = 4 << 30
_BATCH_TENSORS: Final = 1 << 12
"""A batch ends at either limit. They bound its table on the device, and the time between two yield points of a job."""
_THREAD_WORDS: Final = 1 << 18
_THREADS: Final = usable_threads(8)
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


def fingerprints(model: torch.nn.Module, unmapped: range = range(0), devices: Devices | None = None) -> dict[Key, int]:
    """Return a checksum of every reachable tensor, except those at the `unmapped` addresses."""
    return checksums((each for each in reachable_tensors(model) if each[1].data_ptr() not in unmapped), devices)


def checksums(tensors: Iterable[tuple[K, torch.Tensor]], devices: Devices | None = None) -> dict[K, int]:
    """Return one checksum for the tensors of each key. It covers their bytes in the order of memory, without gaps.

    Verification's kernels read the tensors where they are, many in one launch. `devices` saves testing them again.
    """
    devices = devices or Devices()
    views, size_bytes = [], 0
    known: dict[Hashable, int] = {}
    batch: dict[Hashable, torch.Tensor] = {}
    for key, tensor in tensors:
        data = tensor.data
        views.append((key, view := (data.device, data.data_ptr(), *tensor_format(data))))
        if not data.numel():
            known[view] = 0
        elif view not in known and view not in batch:
            batch[view], size_bytes = data, size_bytes + data.nbytes
        if size_bytes >= _BATCH_BYTES or len(batch) >= _BATCH_TENSORS:
            known |= _sums(batch, devices)
            batch, size_bytes = {}, 0
    known |= _sums(batch, devices)
    totals: dict[K, int] = {}
    for key, view in views:  # a sum does not depend on the order of a set
        totals[key] = totals.get(key, 0) + known[view]
    return totals


def _sums(batch: dict[Hashable, torch.Tensor], devices: Devices) -> dict[Hashable, int]:
    if not batch:
        return {}
    tensors, numbers, rows = list(batch.values()), dict[ReadPlan, int](), []
    for slot, each in enumerate(tensors):
        alignment = math.gcd(8, each.data_ptr(), each.storage_offset() * each.itemsize)
        plan = _read_plan(each.shape, each.stride(), each.itemsize, alignment)
        number = numbers.setdefault(plan, len(numbers))
        rows.append((0, 0, number, 0, plan.axes[0].size, plan.fields * plan.width, slot))
    memory, work, plans = devices.memory_of(tensors), np.array(rows, np.int64), ReadPlans(numbers)
    on_host = np.array([each.is_cpu for each in tensors])
    sums = devices.sums(memory, work[~on_host, SLOT], work[~on_host], plans, len(work))
    if on_host.any():
        work[:, ADDRESS] = 2 * (memory.addresses[memory.span_of] + memory.offsets)
        sums[on_host] = _host_sums(work[on_host], plans)
    return dict(zip(batch, sums.tolist(), strict=True))


@functools.lru_cache(1024)
def _read_plan(shape: tuple[int, ...], strides: tuple[int, ...], itemsize: int, alignment: int) -> ReadPlan:
    """Return how to read a tensor in the widest words that it consists of. Their sum does not depend on `alignment`."""
    runs = [(1, itemsize)]  # the stride in bytes and the size of each axis, the innermost first
    for stride, size in sorted((stride * itemsize, size) for stride, size in zip(strides, shape, strict=True)):
        if size == 1 or not stride:  # an expanded axis only repeats its values
            continue
        if stride == math.prod(runs[-1]):
            runs[-1] = runs[-1][0], runs[-1][1] * size
        else:
            runs.append((stride, size))
    (_, run_bytes), *outer = runs
    word = math.gcd(8, run_bytes)
    unit = math.gcd(word, alignment, *(stride for stride, _ in outer))
    axes, count = [], 1
    for stride, size in outer if outer and run_bytes == word else [(word, run_bytes // word), *outer]:
        axes.append(Axis(count, size, 2 * stride))
        count *= size
    offsets = tuple(range(0, 2 * word, 2 * unit))
    return ReadPlan(tuple(reversed(axes)), 8 * unit, 8 * unit, offsets=offsets, fields=len(offsets))


def _host_sums(work: Indices, plans: ReadPlans) -> Sums:
    """Return the sum of each row. Every thread takes its share of each."""
    from .sums import numba_kernel  # brings numba

    threads = min(_THREADS, 1 + int(work[:, END] @ plans.layers[work[:, PLAN]]) // _THREAD_WORDS)
    shares, sums = np.tile(work, (threads, 1, 1)), np.zeros((threads, len(work)), np.uint64)
    edges = np.outer(np.arange(threads + 1), work[:, END]) // threads
    shares[..., BEGIN], shares[..., END], shares[..., SLOT] = edges[:-1], edges[1:], np.arange(len(work))
    for_each(lambda number: numba_kernel.add_sums(shares[number], plans.code, sums[number]), range(threads), threads)
    total: Sums = sums.sum(0, dtype=np.uint64)
    return total


def addresses(model: torch.nn.Module) -> dict[Key, int]:
    """Return the address of each parameter, buffer and tensor attribute. CUDA graphs read from these addresses."""
    return {key: tensor.data_ptr() for key, tensor in held_tensors(model).items()}


class Addresses:
    """The addresses of a model's tensors. Only the constructor runs Python code for every tensor."""

    def __init__(self, model: torch.nn.Module) -> None:
        modules = dict(model.named_modules())
        found = ((modules[key.module], key.attribute, tensor) for key, tensor in search(model, 0))
        self._places = [(module, name, at_rest(module, name, tensor)) for module, name, tensor in found]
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
