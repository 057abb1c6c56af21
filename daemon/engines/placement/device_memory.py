"""Address many parameters through one flat tensor, so that a single operation reads or writes all of them."""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from typing import Any

import numpy as np
import torch


class Memory:
    """The memory of some parameters, as one `span` of bytes for each `flat` device, and for each storage elsewhere.

    A flat span reaches from the first of the storages to the end of the last. What lies between them belongs to others
    or is not mapped, and a driver may refuse a copy even across adjacent allocations. **A span may therefore only be
    indexed**, by `index_select` and `index_copy_`, and never printed or copied. This object keeps the storages alive.
    """

    def __init__(self, parameters: Sequence[torch.Tensor], flat: Collection[torch.device] = ()) -> None:
        self._storages = [each.untyped_storage() for each in parameters]
        if not all(each.nbytes() for each in self._storages) or any(each.is_meta for each in parameters):
            raise ValueError("the engine has released the memory of a parameter")
        groups: dict[tuple[torch.device, int], list[int]] = {}
        for number, each in enumerate(parameters):
            device = each.device
            key = 0 if device in flat else id(self._storages[number])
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
        self.addresses = np.array([span.data_ptr() for span in self.spans], np.int64)
        """Where each span starts on its device."""

    def _spanning(self, device: torch.device, numbers: list[int]) -> torch.UntypedStorage:
        starts = np.array([self._storages[number].data_ptr() for number in numbers], np.int64)
        sizes = np.array([self._storages[number].nbytes() for number in numbers], np.int64)
        first, end = int(starts.min()) // 8 * 8, int((starts + sizes).max())
        self.offsets[numbers] += starts - first
        # torch has no public way to wrap a device pointer. Its own CUDA graph support uses this one.
        wrap: Callable[..., Any] = torch._C._construct_storage_from_data_pointer  # noqa: SLF001
        storage: torch.UntypedStorage = wrap(first, device, -(-(end - first) // 8) * 8)
        return storage
