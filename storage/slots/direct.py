"""Decode a snapshot's chunk into a slot and hash the blocks that it completes, in one call without the GIL."""

# mypy: allow-untyped-decorators
from __future__ import annotations

from mmap import PAGESIZE
from typing import Any, Final, NamedTuple

import numpy as np
from numba import types as numba_types
from numpy.typing import NDArray

from ...protocol.codec.decode.chunk_index import COUNTS, ELEMENTS, read_framing
from ...protocol.codec.format.record import MAX_BANDS
from ...protocol.codec.kernels.bits import kernel, leaf_kernel
from ...protocol.wire.layout import BLOCK_BYTES, Layout
from ..checkpoint.mapped_files import RegionTable
from ..dense.callbacks import Callback
from ..dense.decode import expand_into, write_values
from .settled import settle

UNCOUNTED: Final = -1
"""The mode of `write_chunk` in which it does not call `settle`."""

# Results of `write_chunk`, besides the number of a block whose address it needs.
WRITTEN, DECLINED = -1, -2

_MOST_RECORDS: Final = 64
_MOST_SEGMENTS: Final = 4096
_PREFAULT_BYTES: Final = 256 << 10
_POPULATE_WRITE: Final = 23  # madvise(2), since Linux 5.14

types: Any = numba_types
_madvise = types.ExternalFunction("madvise", types.int32(types.int64, types.int64, types.int32))

_page_bytes = types.ExternalFunction("getpagesize", types.int32())  # a constant would be cached with the code


class Decoder(NamedTuple):
    """The scratch space for one call of `write_chunk`."""

    scratch: NDArray[np.uint8]
    expander: Callback

    @classmethod
    def allocate(cls) -> Decoder:
        """Make room for the records of a snapshot, which are hardly larger than a block."""
        return cls(np.empty(2 * (BLOCK_BYTES + PAGESIZE), np.uint8), Callback(expand_into))


def region_rows(layout: Layout) -> NDArray[np.int64]:
    """Return a row of file, offset and size for each region."""
    table = layout.derived(RegionTable)
    return np.column_stack((table.file, table.offset, table.size))


@leaf_kernel
def prefault_ranges(addresses: Any, segments: Any) -> None:
    """Like `memory_map.prefault`, for each large run of adjacent rows. Their third column is the size."""
    start = 0
    for each in range(len(addresses)):
        start, end = start or addresses[each], addresses[each] + segments[each, 2]
        if each + 1 == len(addresses) or addresses[each + 1] != end:
            if end - start >= _PREFAULT_BYTES:
                start &= -_page_bytes()
                _madvise(start, end - start, np.int32(_POPULATE_WRITE))
            start = 0


@kernel
def write_chunk(
    data: Any, regions: Any, bases: Any, firsts: Any, blocks: Any, states: Any, mode: int, scratch: Any, expander: int
) -> Any:
    """Write a chunk whose records need no old values. Returns the result, and the elements, bytes and records.

    `regions` is from `region_rows`. `bases` has for each block the address of its file, or 0 if the block may not be
    written yet. The arguments from `firsts` to `mode` are for `settle`. Any other chunk is DECLINED, and so is a
    malformed one. Some of its ranges may then have been overwritten, but none was counted.
    """
    records, ranges = np.empty((_MOST_RECORDS, COUNTS + MAX_BANDS), np.int64), np.empty((_MOST_SEGMENTS, 3), np.int64)
    count, listed, _ = read_framing(data, records, ranges, np.empty(0, np.uint8), np.empty((0, 0), np.uint32))
    if not 0 <= count <= len(records) or listed > len(ranges):
        return DECLINED, 0, 0, 0
    addresses, elements, total = np.empty(listed, np.int64), 0, 0
    for each in range(listed):
        region, offset, size = ranges[each, 0], ranges[each, 1], ranges[each, 2]
        if not (region < len(regions) and offset >= 0 and 0 < size <= regions[region, 2] - offset):
            return DECLINED, 0, 0, 0
        file, start = regions[region, 0], regions[region, 1] + offset
        for number in range(firsts[file] + start // BLOCK_BYTES, firsts[file] + (start + size - 1) // BLOCK_BYTES + 1):
            if not bases[number]:
                return number, 0, 0, 0
            addresses[each] = bases[number] + start
        ranges[each, 0], ranges[each, 1], total = file, start, total + size
    prefault_ranges(addresses, ranges)
    if not write_values(data, records[:count], ranges, addresses, scratch, expander):
        return DECLINED, 0, 0, 0
    if mode != UNCOUNTED:
        settle(ranges[:listed], addresses, firsts, blocks, states, mode)
    for row in records[:count]:
        elements += row[ELEMENTS]
    return WRITTEN, elements, total, count


def signatures() -> list[tuple[Any, tuple[Any, ...]]]:
    """Return each kernel with its argument types, for compiling ahead of time."""
    table, row = np.empty((0, 0), np.int64), np.empty(0, np.int64)
    arguments = np.frombuffer(b"", np.uint8), table, row, row, table, table, 0, np.empty(0, np.uint8), 0
    values = arguments[0], table, table, row, *arguments[-2:]  # `SnapshotSource` calls it from Python
    return [
        (each, tuple(map(each.typeof_pyval, own))) for each, own in ((write_chunk, arguments), (write_values, values))
    ]
