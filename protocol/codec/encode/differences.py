"""List the elements that differ between ranges of memory, for many ranges in one call."""

from __future__ import annotations

from typing import Any, Final

import numpy as np

from ..kernels.bits import LANES, differ64, helper, leaf_kernel, lowest_bit, prefetch
from ..kernels.memory import array_at, frozen_at, load_at

OLD, NEW, SIZE, WIDTH, FIRST, INDEX_WIDTH, COUNT, INDICES_AT, VALUES_AT = range(9)
"""The columns of a row. The kernel fills the last three."""

COLUMNS: Final = 9

_AHEAD_BYTES: Final = 2048  # a processor's own read-ahead stops at every page


@helper
def _copy_element(target: Any, source: Any, width: Any) -> None:
    """Copy one element of `width` bytes from the address `source` to the address `target`."""
    if width == 2:
        array_at(target, 1, np.uint16)[0] = load_at(source, np.uint16)
    elif width == 1:
        array_at(target, 1, np.uint8)[0] = load_at(source, np.uint8)
    elif width == 4:
        array_at(target, 1, np.uint32)[0] = load_at(source, np.uint32)
    else:
        array_at(target, 1, np.uint64)[0] = load_at(source, np.uint64)


@leaf_kernel
def list_differences(rows: Any, indices: int, values: int, room: int) -> int:
    """List the elements that differ between the two ranges of each row, and return the room that this needs.

    A row's OLD and NEW must each point to SIZE bytes, which are compared as elements of WIDTH bytes. `indices` and
    `values` must each point to `room` writable bytes. The COUNT new values go to byte VALUES_AT of `values`. Their
    element numbers, counted from FIRST and INDEX_WIDTH bytes wide, go to byte INDICES_AT of `indices`. If the result
    exceeds `room`, both lists are incomplete.
    """
    index_at = value_at = 0
    for number in range(len(rows)):
        row = rows[number]
        size, width, index_width = row[SIZE], row[WIDTH], row[INDEX_WIDTH]
        old, new = frozen_at(row[OLD], size, np.uint8), frozen_at(row[NEW], size, np.uint8)
        shift, element = lowest_bit(np.uint64(width)), np.uint64((1 << width) - 1)
        row[INDICES_AT] = index_at = (index_at + 7) & -8
        row[VALUES_AT] = value_at = (value_at + 7) & -8
        for at in range(0, size, LANES):
            if at + LANES <= size:
                prefetch(old, at + _AHEAD_BYTES)
                prefetch(new, at + _AHEAD_BYTES)
                changed = differ64(old, new, at)
            else:
                changed = np.uint64(0)
                for byte in range(size - at):
                    changed |= np.uint64(old[at + byte] != new[at + byte]) << np.uint64(byte)
            while changed:
                byte = lowest_bit(changed) & -width
                changed &= ~(element << np.uint64(byte))
                if max(index_at + index_width, value_at + width) <= room:
                    index = row[FIRST] + ((at + byte) >> shift)
                    if index_width == 4:
                        array_at(indices + index_at, 1, np.int32)[0] = index
                    else:
                        array_at(indices + index_at, 1, np.int64)[0] = index
                    _copy_element(values + value_at, row[NEW] + at + byte, width)
                index_at += index_width
                value_at += width
        row[COUNT] = (value_at - row[VALUES_AT]) >> shift
    return max(index_at, value_at)
