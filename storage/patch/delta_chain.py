"""Compute a delta along a chain of patches without building the later versions.

A `Walk` patches a private copy of the bytes that its records touch, with their checksums checked. Bytes that are final
are compared with the original and dropped. Addresses count through the joined tensors.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import accumulate
from math import isqrt
from typing import Final

import numpy as np

from ...protocol.codec.chunk import apply_chunk
from ...protocol.wire.layout import BLOCK_BYTES, Layout
from ..checkpoint.mapped_files import Bytes, MappedFiles
from ..errors import LoadInFullError
from .delta_file import Tensor
from .replay import Walk
from .spans import Numbers, Spans, between, merged, overlaps, size_of, without
from .tensor_delta import Work, changes_of, tensor_regions
from .window import Window

MAX_WINDOW_BYTES: Final = 1 << 30
"""A window has at least a sixteenth of this size. It may grow by this much, for bytes that await a later window."""

_PLAN_BYTES: Final = 512
"""A walk's plan takes about this much for each patch in each window. Windows are at least as large as the plan."""


@dataclass(frozen=True, slots=True)
class Leg:
    """One patch: the layout that it leads to, and a reader for each of its chunks."""

    layout: Layout
    chunks: Iterable[Callable[[], memoryview]]


class _Copy:
    """A writable copy of some bytes of the first version's tensors."""

    def __init__(self, tensors: Sequence[Tensor], old: MappedFiles) -> None:
        self._tensors = tensors
        self._old = old
        self._starts = [0, *accumulate(tensor.size_bytes for tensor in tensors)]
        self._spans = between(np.array(self._starts))
        self._held = merged()
        self._window = Window(self._held)
        self._numbers: dict[bytes, dict[int, int]] = {}  # patches share these, since one can take 15 MB

    def follow(self, leg: Leg, walk: Walk) -> None:
        """Add to a walk the records of a patch that write tensors."""
        regions = tensor_regions(self._old.layout, leg.layout)
        if (key := regions.tobytes()) not in self._numbers:
            self._numbers[key] = {region: number for number, region in enumerate(regions.tolist())}
        numbers = self._numbers[key]

        def bounds(region: int, offset: int, size: int) -> tuple[int, int]:
            if region not in numbers:
                return 0, 0
            if offset + size > self._tensors[numbers[region]].size_bytes:
                raise LoadInFullError(f"a chunk writes beyond the tensor in region {region}: load in full")
            width, first = self._tensors[numbers[region]].width, self._starts[numbers[region]] + offset
            return first - offset % width, first + size + -(offset + size) % width  # a chunk may split a complex number

        def place(segments: Numbers) -> Spans:
            return np.array([bounds(*each) for each in segments.tolist()], np.int64).reshape(-1, 2)

        def resolve(region: int, offset: int, size: int) -> Bytes:
            if region not in numbers:
                raise LoadInFullError(f"a chunk writes both tensors and other bytes (of region {region}): load in full")
            first = self._starts[numbers[region]] + offset
            return self._window.view(first, first + size)

        walk.add(leg.chunks, place, partial(apply_chunk, resolve=resolve))

    def hold(self, spans: Spans, limit_bytes: int) -> None:
        """Load more bytes. Raises LoadInFullError if that takes too much memory."""
        if size_of(wanted := merged(self._held, spans)) > limit_bytes:
            raise LoadInFullError("the patches overlap too much to be combined: load in full")
        if len(missing := without(spans, self._held)):
            window = Window(wanted)
            for start, end in self._held.tolist():
                window.view(start, end)[:] = self._window.view(start, end)
            self._window, self._held = window, wanted
            for *_, original, copy in self._pieces(missing):
                copy[:] = original

    def release(self, end: int) -> Iterator[Work]:
        """Drop the bytes below `end`, and yield work that compares them with the original."""
        yield from (partial(changes_of, *piece) for piece in self._pieces(self._held.clip(max=end)))
        self._held = merged(self._held.clip(end))

    def _pieces(self, spans: Spans) -> Iterator[tuple[int, Tensor, int, Bytes, Bytes]]:
        """Cut ranges into arguments for `changes_of`. Their size is limited, since each thread keeps two results."""
        _, numbers, common = overlaps(spans, self._spans)
        for number, (start, end) in zip(numbers.tolist(), common.tolist(), strict=True):
            for at in range(start, end, BLOCK_BYTES):
                tensor, offset, size = self._tensors[number], at - self._starts[number], min(BLOCK_BYTES, end - at)
                original = self._old.region(tensor.old, offset, size)
                yield number, tensor, offset, original, self._window.view(at, at + size)


def compose_legs(
    tensors: Sequence[Tensor], old: MappedFiles, legs: Sequence[Leg], check: Callable[[], None] = lambda: None
) -> Iterator[Work]:
    """Like `compare`, for `old` and the version that `legs` lead to. `tensors` are their `common_tensors`.

    `check` is called before each chunk is read, and may raise. All chunks are read once before the first result.
    Raises BaseMismatchError, LoadInFullError, CodecError, and what reading a chunk raises.
    """

    def read(chunk: Callable[[], memoryview]) -> memoryview:
        check()
        return chunk()

    window_bytes = max(MAX_WINDOW_BYTES // 16, isqrt(_PLAN_BYTES * len(legs) * old.layout.size))
    copy, walk = _Copy(tensors, old), Walk(old.layout.size, window_bytes, 1)
    for leg in legs:
        copy.follow(Leg(leg.layout, (partial(read, chunk) for chunk in leg.chunks)), walk)
    for window in walk.windows:
        copy.hold(walk.reach(window), window_bytes + MAX_WINDOW_BYTES)
        walk.apply(window)
        yield from copy.release(walk.frontier(window))
