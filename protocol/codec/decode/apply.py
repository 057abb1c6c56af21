"""Apply chunks to bytes that a function looks up, for callers that have no table of addresses."""

from __future__ import annotations

from collections.abc import Callable, Container

import numpy as np
from numpy.typing import NDArray

from ...errors import CodecError
from ..format.record import Reader
from ..kernels.memory import address_of
from .batches import AppliedChunk, write_chunk

Resolve = Callable[[int, int, int], NDArray[np.uint8]]
"""Returns a contiguous view of the bytes at (region, offset, size). Raises CodecError outside the regions."""


class Views:
    """The decoder's `Memory` for a `Resolve` function.

    Kernels use the views by address, so this checks each one. It raises CodecError for a view of the wrong size, and
    ValueError for one that is not contiguous, or that is read-only although `writable` is set.
    """

    def __init__(self, resolve: Resolve, *, writable: bool = True) -> None:
        self._resolve = resolve
        self._writable = writable

    def resolve(self, region: int, offset: int, size: int, /) -> NDArray[np.uint8]:
        """Return the view of one range."""
        view = self._resolve(region, offset, size)
        if view.nbytes != size:
            raise CodecError(f"region {region} does not hold {size} bytes at {offset}")
        if not view.flags.c_contiguous or (self._writable and not view.flags.writeable):
            raise ValueError(f"the view of region {region} is not contiguous or not writable")
        return view

    def addresses(self, segments: NDArray[np.int64], /) -> tuple[NDArray[np.int64], object]:
        """Return the address of each (region, offset, size) row, and the views that keep the memory alive."""
        views = [self.resolve(*row) for row in segments.tolist()]
        return np.fromiter(map(address_of, views), np.int64, len(views)), views


def apply_chunk(
    data: bytes | bytearray | memoryview, resolve: Resolve, regions: Container[int] | None = None
) -> AppliedChunk:
    """Run `write_chunk` on the views that `resolve` returns."""
    return write_chunk(data, Views(resolve), regions)


def covered_ranges(
    data: bytes | bytearray | memoryview, regions: Container[int] | None = None
) -> list[tuple[int, int, int]]:
    """Return the (region, offset, size) of every range that a chunk may write, without decoding its records.

    With `regions`, only the records that touch one of them count. Raises CodecError if the framing is malformed.
    """
    reader = Reader(data)
    tables = reader.tables()
    ranges: list[tuple[int, int, int]] = []
    while not reader.done:
        segments = reader.record(tables).segments
        if regions is None or any(segment.region in regions for segment in segments):
            ranges += segments
    return ranges
