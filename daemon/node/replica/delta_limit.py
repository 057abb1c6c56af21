"""Decide how many steps one delta covers, so that a reader that is far behind needs a bounded amount of memory.

A step is never divided, since an engine serves only whole versions. One that alone exceeds the automatic limit is
handed out whole, which costs less than a reload. A configured limit states what the readers can hold, and has no
exception.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from functools import lru_cache, partial
from typing import Final

import numpy as np

from ....protocol.codec.decode.chunk_index import ELEMENTS, END, EVENTS, FIRST, TYPE, ChunkIndex, index_chunk
from ....protocol.codec.format.record import SPARSE
from ....protocol.errors import ProtocolError
from ....protocol.wire.layout import Layout
from ....protocol.wire.manifest import Transition
from ....storage.chunk_store import ChunkStore
from ....storage.errors import LoadInFullError, StorageError
from ....storage.patch.spans import Numbers
from ....storage.patch.tensor_delta import common_tensors, tensor_regions, tensors_of
from .building.patch_reader import chunk_readers, read_layout

AUTO_SHARE: Final = 0.02
MIN_AUTO_BYTES: Final = 512 << 10
MAX_AUTO_BYTES: Final = 10 << 30
"""The automatic limit's maximum. It holds two steps of 0.15% at 1 TB, so that an engine can catch up."""

_HEADER_BYTES: Final = 4096
_ENTRY_BYTES: Final = 300
"""The most that a delta's header takes for one tensor, besides three times its name."""
_KEPT_SIZES: Final = 1024


class DeltaLimit:
    """The limit on one stream's deltas. `max_bytes` is the configured one, or 0."""

    def __init__(self, store: ChunkStore) -> None:
        self.max_bytes = 0
        self._store = store
        self._size_of = lru_cache(_KEPT_SIZES)(self._measure)
        self._layout_of = lru_cache(2)(partial(read_layout, store))  # so that the delta need not decode them again

    def check(self, size_bytes: int) -> None:
        """Raise LoadInFullError if a delta exceeds the configured limit."""
        if 0 < self.max_bytes < size_bytes:
            raise LoadInFullError(f"the delta has {size_bytes} bytes, and storage.max_delta_bytes is {self.max_bytes}")

    def span(self, route: Sequence[Transition]) -> Sequence[Transition]:
        """Return the first patches of a chain whose delta is sure to be within the limit, and at least one. Blocks."""
        if len(route) > 1:
            with suppress(StorageError, ProtocolError):  # there is no such delta, and its reader will be told why
                left_bytes = self._room_bytes(self._layout_of(route[0]))
                for count, patch in enumerate(route):
                    if (left_bytes := left_bytes - self._size_of(patch)) < 0:
                        return route[: count or 1]
        return route

    def _room_bytes(self, layout: Layout) -> int:
        header_bytes = tensors_of(layout).derived(_header_bytes)
        automatic = max(min(int(AUTO_SHARE * layout.size), MAX_AUTO_BYTES), MIN_AUTO_BYTES, 2 * header_bytes)
        return (self.max_bytes or automatic) - header_bytes

    def _measure(self, patch: Transition) -> int:
        """Return the most bytes of indices and values that a patch adds to a delta."""
        layout = self._layout_of(patch)
        widths = np.zeros(sum(len(file.regions) for file in layout.files) + 1, np.int64)
        widths[tensor_regions(layout, layout)] = tensors_of(layout).derived(_widths)
        return sum(_chunk_bytes(index_chunk(read()), widths) for read in chunk_readers(self._store, patch))


def _chunk_bytes(index: ChunkIndex, widths: Numbers) -> int:
    records, widest = index.records, np.zeros(len(index.records), np.int64)
    owners = np.repeat(np.arange(len(records)), records[:, END] - records[:, FIRST])
    np.maximum.at(widest, owners, widths.take(index.segments[:, 0], mode="clip"))
    return int(widest @ np.where(records[:, TYPE] == SPARSE, records[:, EVENTS], records[:, ELEMENTS]))


def _widths(tensors: Layout) -> Numbers:
    return np.array([each.index_width + each.width for each in common_tensors(tensors, tensors)], np.int64)


def _header_bytes(tensors: Layout) -> int:
    return _HEADER_BYTES + sum(_ENTRY_BYTES + 3 * len(each.name.encode()) for each in tensors.files[0].regions)
