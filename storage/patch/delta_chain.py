"""Compute a delta along a chain of patches without building the later versions.

A window slides through a copy of the first version's tensors. Each chunk is applied to it once, with its checksums
checked, and the bytes that leave the window are compared with the original. Offsets count through the joined tensors.

`Replay` keeps no bytes between windows. It would apply the records at their edges again, and need more memory.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import accumulate
from typing import Final

import numpy as np

from ...protocol.codec.chunk import apply_chunk, covered_ranges
from ...protocol.wire.layout import Layout
from ..checkpoint.mapped_files import Bytes, MappedFiles
from ..errors import LoadInFullError
from .delta_file import Tensor
from .tensor_delta import Work, changes_of, tensor_regions

MAX_WINDOW_BYTES: Final = 1 << 30
"""The window grows to hold whole chunks, up to this size."""


@dataclass(frozen=True, slots=True)
class Leg:
    """One patch: the layout that it leads to, and a reader for each of its chunks."""

    layout: Layout
    chunks: Iterable[Callable[[], memoryview]]


@dataclass(frozen=True, slots=True)
class _Placed:
    """A chunk and the range in which it writes."""

    first: int
    end: int
    apply: Callable[[], None]


class _Window:
    """A writable copy of the first version's tensors from `base` on."""

    def __init__(self, tensors: Sequence[Tensor], old: MappedFiles) -> None:
        self._tensors = tensors
        self._old = old
        self._starts = [0, *accumulate(tensor.size_bytes for tensor in tensors)]
        self.base = 0
        self._copy: Bytes = np.empty(0, np.uint8)

    def place(self, leg: Leg) -> Iterator[_Placed]:
        """Yield a patch's chunks that write tensors."""
        regions = tensor_regions(self._old.layout, leg.layout).tolist()
        numbers = {region: number for number, region in enumerate(regions)}

        def bounds(region: int, offset: int, size: int) -> tuple[int, int]:
            if region not in numbers or offset + size > self._tensors[numbers[region]].size_bytes:
                raise LoadInFullError(f"a chunk writes both tensors and other bytes (of region {region}): load in full")
            width, first = self._tensors[numbers[region]].width, self._starts[numbers[region]] + offset
            return first - offset % width, first + size + -(offset + size) % width  # a chunk may split a complex number

        def resolve(region: int, offset: int, size: int) -> Bytes:
            return self._copy[self._starts[numbers[region]] + offset - self.base :][:size]

        def apply(read: Callable[[], memoryview]) -> None:
            apply_chunk(read(), resolve, numbers)

        for read in leg.chunks:
            if edges := [edge for each in covered_ranges(read(), numbers) if each[2] for edge in bounds(*each)]:
                yield _Placed(min(edges), max(edges), partial(apply, read))

    def cover(self, end: int) -> None:
        """Grow as far as `end`. Raises LoadInFullError if that takes too much memory."""
        if end - self.base > MAX_WINDOW_BYTES:
            raise LoadInFullError("the patches overlap too much to be combined: load in full")
        if more := [data for *_, data in self._original(self.base + len(self._copy), end)]:
            self._copy = np.concatenate([self._copy, *more])

    def slide(self, base: int) -> Iterator[Work]:
        """Move on to `base`, and yield work that compares the bytes that leave the window."""
        for number, offset, before in self._original(self.base, min(base, self.base + len(self._copy))):
            after, self._copy = self._copy[: len(before)], self._copy[len(before) :]
            yield partial(changes_of, number, self._tensors[number], offset, before, after)
        self.base = base

    def _original(self, first: int, end: int) -> Iterator[tuple[int, int, Bytes]]:
        """Cut a range at the tensors' borders. Yield each piece's tensor, its offset there, and its old bytes."""
        for number in range(bisect_right(self._starts, first) - 1, bisect_left(self._starts, end)):
            tensor, offset = self._tensors[number], max(first - self._starts[number], 0)
            if (size := min(end - self._starts[number], tensor.size_bytes) - offset) > 0:
                yield number, offset, self._old.view(*self._old.table.place(tensor.old, offset, size), size)


def compose_legs(tensors: Sequence[Tensor], old: MappedFiles, legs: Sequence[Leg]) -> Iterator[Work]:
    """Do `compare` for `old` and the version that `legs` lead to. `tensors` are their `common_tensors`.

    Raises BaseMismatchError, LoadInFullError, CodecError, and what reading a chunk raises.
    """
    window = _Window(tensors, old)
    queues = [deque(sorted(window.place(leg), key=lambda chunk: chunk.first)) for leg in legs]
    while heads := [queue[0] for queue in queues if queue]:
        yield from window.slide(min(chunk.first for chunk in heads))
        end, due = max(chunk.end for chunk in heads if chunk.first == window.base), list[_Placed]()
        for queue in reversed(queues):  # all earlier patches must be applied as far as a chunk writes
            own = []
            while queue and queue[0].first < end:
                own.append(queue.popleft())
            end, due = max([end, *(chunk.end for chunk in own)]), own + due
        window.cover(end)
        for chunk in due:
            chunk.apply()
    yield from window.slide(old.layout.size)
