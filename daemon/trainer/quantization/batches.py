"""Process many small tensors in few kernel launches, and wait for the device only once for many batches.

A launch or a wait costs the host more time than a GPU needs for a small shard, and a rank may have 70,000 of those.
Tensors of one kind are therefore copied into a *batch* of bounded size. Each batch's results go to pinned memory
without a wait. The host waits at the end of a *window*, which bounds that memory.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from math import prod
from typing import Any, Final, Generic, TypeVar

import torch

from ...runtime.progress import note_progress
from ..tensors.downloads import pin
from .blocks import elements_at_once

T = TypeVar("T")

_WINDOW_BATCHES: Final = 8
"""The size of a window, in full batches. On a GPU, its results take about 128 MiB in FP8."""


@dataclass(slots=True)
class Job(Generic[T]):
    """An item, the tensor that it keeps alive, and how many elements the work on it takes."""

    kind: Hashable
    """Equal for items that can share a batch."""
    item: T | None
    """The item to process. None needs no work, and only keeps its place in the order and in the window."""
    tensor: Any
    elements: int


@dataclass(slots=True)
class _Batch(Generic[T]):
    items: list[T] = field(default_factory=list)
    places: list[int] = field(default_factory=list)
    finish: Callable[[], Iterable[Any]] = tuple


def in_batches(jobs: Iterable[Job[T]], start: Callable[[Sequence[T]], Callable[[], Iterable[Any]]]) -> Iterator[Any]:
    """Yield each job's result in order, or None for a job without an item.

    `start` launches the work on a batch. It returns a function that gives each item's result, and that is called once
    the device has finished. The jobs are taken up to one window before their results are due.
    """
    remaining = iter(jobs)
    while results := _window(remaining, start):
        results.reverse()
        while results:
            yield results.pop()


def _window(jobs: Iterator[Job[T]], start: Callable[[Sequence[T]], Callable[[], Iterable[Any]]]) -> list[Any]:
    results: list[Any] = []
    batches: list[_Batch[T]] = []
    filling: dict[Hashable, _Batch[T]] = {}
    devices, used = set(), 0.0

    def launch(kind: Hashable) -> None:
        note_progress()
        batch = filling.pop(kind)
        batch.finish, batch.items = start(batch.items), []

    for job in jobs:
        share = job.elements / elements_at_once(job.tensor)
        if job.item is not None:
            if (batch := filling.get(job.kind)) is None:
                batches.append(batch := filling.setdefault(job.kind, _Batch()))
                devices.add(job.tensor.device)
            batch.items.append(job.item)
            batch.places.append(len(results))
            if (len(batch.items) + 1) * share > 1:
                launch(job.kind)
        results.append(None)
        if (used := used + share) >= _WINDOW_BATCHES or not batches:
            break
    for kind in list(filling):
        launch(kind)
    for device in devices:
        if device.type == "cuda":
            torch.cuda.current_stream(device).synchronize()
    for batch in batches:
        for place, result in zip(batch.places, batch.finish(), strict=True):
            results[place] = result
    return results


def stacked(tensors: Sequence[torch.Tensor]) -> torch.Tensor:
    """Stack tensors of one shape. A single one is not copied, so it may be of any size."""
    return tensors[0][None] if len(tensors) == 1 else torch.unflatten(torch.cat(list(tensors)), 0, (len(tensors), -1))


def download(tensor: torch.Tensor) -> torch.Tensor:
    """Return a tensor in host memory. It may be read only in the function that `start` returns."""
    pinned = _pinned(tensor.shape, tensor.dtype, tensor.device)
    return tensor.cpu() if pinned is None else pinned.copy_(tensor, non_blocking=True)


def upload(tensors: Sequence[torch.Tensor], device: torch.device) -> torch.Tensor:
    """Return the stack of some host tensors on a device. Only a copy from pinned memory does not wait for it."""
    pinned = _pinned((len(tensors), *tensors[0].shape), tensors[0].dtype, device)
    if pinned is None:
        return stacked(tensors).to(device)
    torch.cat(list(tensors), out=pinned.flatten(0, 1))
    return pinned.to(device, non_blocking=True)


def _pinned(shape: Sequence[int], dtype: torch.dtype, device: torch.device) -> torch.Tensor | None:
    """Return pinned memory from torch's cache, which reuses it only after its pending copies have finished."""
    found = pin(prod(shape) * dtype.itemsize, 1) if device.type == "cuda" else []
    return found[0].view(dtype).view(shape) if found else None
