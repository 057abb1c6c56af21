"""Keep a version's element sums current while it is encoded, or compute them from a slot.

A table of sums has one little-endian u64 per region, which is 0 unless the region is a tensor. Threads do not share
entries: each intersection of a block and a region has a partial sum of its own, at the index `block + region`.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import pairwise
from typing import Final

import numpy as np
from numpy.typing import NDArray

from ...protocol.codec.encode.events import ELEMENT_BITS, KINDS, WIDTH
from ...protocol.codec.hashing.element_sum import ADDRESS, range_sums
from ...protocol.codec.kernels.memory import address_of
from ...protocol.wire.layout import Layout, Role
from ..block_table import block_table
from ..checkpoint.mapped_files import MappedFiles, RegionTable
from ..errors import SlotDamagedError
from ..parallel import for_each
from ..verify import DIGEST_BYTES, RUN_BLOCKS, hash_ranges
from .job import FROM_BYTES, FROM_PARENT, LOST, NO_SUM

_SUM: Final = np.dtype("<u8")


class _Regions:
    """A layout's tensors, and the blocks that each region lies in."""

    def __init__(self, layout: Layout) -> None:
        regions = [region for file in layout.files for region in file.regions]
        self.is_tensor = np.fromiter((region.role is Role.TENSOR for region in regions), np.bool_, len(regions))
        self.kinds = np.fromiter((region.kind for region in regions), np.int64, len(regions))
        sizes, block_ends = layout.derived(RegionTable).size, np.cumsum(block_table(layout)[:, 2])
        ends = np.cumsum(sizes)
        self._first_blocks = np.searchsorted(block_ends, ends - sizes, side="right")
        self._block_counts = np.where(sizes, np.searchsorted(block_ends, ends) + 1 - self._first_blocks, 0)
        self.partial_count = len(block_ends) + len(regions)
        self._bounds = np.append(self._first_blocks + np.arange(len(regions)), self.partial_count)

    def pieces(self, only: NDArray[np.bool_] | None = None) -> tuple[NDArray[np.int64], NDArray[np.int64]]:
        """Return the block and the region of each intersection of a block and a tensor, or `only` some tensors."""
        counts = self._block_counts * (self.is_tensor if only is None else only)
        numbers = np.repeat(np.arange(len(counts)), counts)
        return np.arange(len(numbers)) + (self._first_blocks - (np.cumsum(counts) - counts))[numbers], numbers

    def add_up(self, partial: NDArray[np.uint64]) -> NDArray[np.uint64]:
        """Return each region's total of the partial sums."""
        running = np.zeros(len(partial) + 1, np.uint64)
        np.cumsum(partial, out=running[1:])
        return np.diff(running.take(self._bounds))


class RunningSums:
    """The sums of the version that one pass encodes. The kernel fills `partial`, as `modes` says for each region.

    `parent` is the parent's layout and `parent_sums` its signed table, or empty. `match` gives each region's match
    there, or is None for an equal layout.
    """

    def __init__(
        self, layout: Layout, parent: Layout | None, parent_sums: bytes, match: NDArray[np.int64] | None
    ) -> None:
        self._regions = regions = layout.derived(_Regions)
        self.partial = np.zeros(regions.partial_count, np.uint64)
        self.modes = np.where(regions.is_tensor, np.int8(FROM_BYTES), np.int8(NO_SUM))
        self._start = np.zeros(len(self.modes), np.uint64)
        if parent is None or not parent_sums:
            return
        was_tensor = parent.derived(_Regions).is_tensor
        if len(parent_sums) != _SUM.itemsize * len(was_tensor):
            return
        old, usable = np.frombuffer(parent_sums, _SUM), regions.is_tensor
        if match is not None:
            old, usable = old[match], usable & (match >= 0) & was_tensor[match]
        np.copyto(self.modes, FROM_PARENT, where=usable)
        np.copyto(self._start, old, where=usable)

    def finish(self, files: MappedFiles | None, digests: NDArray[np.uint8], threads: int) -> bytes:
        """Return the table after the pass, which wrote `files` and found their `digests` (blocks, 32).

        Tensors with a damaged block in the parent are summed from `files`. Raises SlotDamagedError if they differ.
        """
        sums = self._start + self._regions.add_up(self.partial)
        if (lost := self.modes == LOST).any():
            assert files is not None  # only a pass without a parent has none
            blocks, numbers = self._regions.pieces(lost)
            hashed = np.unique(blocks)
            found, whole = _read(files, hashed, blocks, numbers, threads)
            if not np.array_equal(found, digests[hashed]):
                raise SlotDamagedError(f"{files.directory} changed after it was written: the slot is damaged")
            sums[lost] = whole[lost]
        return sums.astype(_SUM, copy=False).tobytes()


def digests_and_sums(files: MappedFiles, threads: int) -> tuple[bytes, bytes]:
    """Return the digest table and the element sums of a slot, in one pass over it. Raises SlotDamagedError."""
    every_block = np.arange(len(block_table(files.layout)))
    digests, sums = _read(files, every_block, *files.layout.derived(_Regions).pieces(), threads)
    return digests.tobytes(), sums.astype(_SUM, copy=False).tobytes()


def tensor_blocks(layout: Layout) -> tuple[NDArray[np.int64], NDArray[np.int64]]:
    """Return the block and the region of each intersection of a block and a tensor."""
    return layout.derived(_Regions).pieces()


def sums_of(files: MappedFiles, numbers: Sequence[int], threads: int) -> NDArray[np.uint64]:
    """Return a table with the sums of the tensors that have these region numbers. Raises SlotDamagedError."""
    regions = files.layout.derived(_Regions)
    blocks, owners = regions.pieces(np.isin(np.arange(len(regions.kinds)), numbers))
    return _read(files, np.unique(blocks), blocks, owners, threads)[1]


def _read(
    files: MappedFiles, hashed: NDArray[np.int64], blocks: NDArray[np.int64], numbers: NDArray[np.int64], threads: int
) -> tuple[NDArray[np.uint8], NDArray[np.uint64]]:
    """Return the digests of the rising blocks `hashed`, and each region's sum over some `pieces` in those blocks."""
    regions, rows = files.layout.derived(_Regions), block_table(files.layout)
    kinds, origins = KINDS[regions.kinds[numbers]], files.table.offset[numbers]
    at, widths = rows[blocks, 1] - origins, kinds[:, WIDTH]
    # An element belongs to the block in which it begins.
    first, last = (np.clip([at, at + rows[blocks, 2]], 0, files.table.size[numbers]) + widths - 1) & -widths
    ranges = np.column_stack((origins + first, first, last - first, kinds[:, ELEMENT_BITS]))
    digests, partial = np.empty((len(hashed), DIGEST_BYTES), np.uint8), np.zeros(regions.partial_count, np.uint64)

    def work(bounds: tuple[int, int]) -> None:
        run = hashed[slice(*bounds)]
        file, own = int(rows[run[0], 0]), slice(*blocks.searchsorted((run[0], run[-1] + 1)))
        data = files.view(file, 0, files.layout.files[file].size)
        ranges[own, ADDRESS] += address_of(data)
        partial[blocks[own] + numbers[own]] = range_sums(ranges[own])
        digests[slice(*bounds)] = hash_ranges(rows[run, 1] + address_of(data), rows[run, 2])

    begins = np.arange(len(hashed)) % min(len(hashed) // threads + 1, RUN_BLOCKS) == 0
    begins[1:] |= np.diff(rows[hashed, 0]) != 0
    for_each(work, pairwise([*np.flatnonzero(begins).tolist(), len(hashed)]), threads)
    files.check()
    return digests, regions.add_up(partial)
