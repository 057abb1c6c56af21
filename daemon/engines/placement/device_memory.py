"""Address many parameters through one flat tensor, so that a single operation reads or writes all of them."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, Final

import numpy as np
import torch

from .tracing import Indices

_ONE_ADDRESS_SPACE: Final = frozenset({"cpu", "cuda", "xpu"})
"""Devices whose pointers are plain addresses. Any other gets a span for each storage."""
_DOWNLOAD_BYTES: Final = 32 * 1024 * 1024


class Memory:
    """The memory of some parameters, as one `span` of bytes per device.

    A span reaches from the first of their storages to the end of the last. What lies between them belongs to others or
    is not mapped, so **a span may only be indexed or sliced inside a parameter**, and never printed or copied whole.
    This object keeps the storages alive.
    """

    def __init__(self, parameters: Sequence[torch.Tensor]) -> None:
        self._storages = [each.untyped_storage() for each in parameters]
        groups: dict[tuple[torch.device, int], list[int]] = {}
        for number, each in enumerate(parameters):
            device = each.device
            key = 0 if device.type in _ONE_ADDRESS_SPACE else id(self._storages[number])
            groups.setdefault((device, key), []).append(number)
        self.spans: list[torch.Tensor] = []
        self.span_of = np.empty(len(parameters), np.int64)
        """The index in `spans` of each parameter."""
        self.offsets = np.array([each.storage_offset() * each.element_size() for each in parameters], np.int64)
        """The byte offset of each parameter in its span."""
        for (device, key), numbers in groups.items():
            storage = self._storages[numbers[0]] if key else self._spanning(device, numbers)
            self.span_of[numbers] = len(self.spans)
            self.spans.append(torch.empty(0, dtype=torch.uint8, device=device).set_(storage))

    def _spanning(self, device: torch.device, numbers: list[int]) -> torch.UntypedStorage:
        starts = np.array([self._storages[number].data_ptr() for number in numbers], np.int64)
        sizes = np.array([self._storages[number].nbytes() for number in numbers], np.int64)
        if not (starts.all() and sizes.all()):
            raise ValueError("the engine has released the memory of a parameter")
        first, end = int(starts.min()) // 8 * 8, int((starts + sizes).max())
        self.offsets[numbers] += starts - first
        # torch has no public way to wrap a device pointer. Its own CUDA graph support uses this one.
        wrap: Callable[..., Any] = torch._C._construct_storage_from_data_pointer  # noqa: SLF001
        storage: torch.UntypedStorage = wrap(first, device, -(-(end - first) // 8) * 8)
        return storage


def on_host(span: torch.Tensor, starts: Indices, ends: Indices) -> tuple[Indices, torch.Tensor]:
    """Make byte ranges of a span readable by the CPU. Return their host addresses, and the tensor that owns them.

    Ranges on a device are downloaded in batches, so the number of transfers depends only on their total size.
    """
    if span.device.type == "cpu":
        return span.data_ptr() + starts, span
    order = starts.argsort()
    reached = np.maximum.accumulate(ends[order])
    opens = np.flatnonzero(np.r_[True, starts[order][1:] > reached[:-1]])
    firsts, lasts = starts[order][opens], reached[np.r_[opens[1:] - 1, -1]]
    places = np.r_[0, np.cumsum(lasts - firsts)]
    host = torch.empty(int(places[-1]), dtype=torch.uint8, device="cpu")
    parts, sent, room = [], 0, _DOWNLOAD_BYTES
    for start, last in zip(firsts.tolist(), lasts.tolist(), strict=True):
        first = start
        while first < last:
            size = min(last - first, room)
            parts.append(span[first : first + size])
            first, room = first + size, room - size
            if not room or sent + _DOWNLOAD_BYTES - room == len(host):
                host[sent : sent + _DOWNLOAD_BYTES].copy_(parts[0] if len(parts) == 1 else torch.cat(parts))
                parts, sent, room = [], sent + _DOWNLOAD_BYTES, _DOWNLOAD_BYTES
    merged = firsts.searchsorted(starts, "right") - 1
    return host.data_ptr() + places[merged] + starts - firsts[merged], host
