"""List a layout's blocks as an array, and group them into runs."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

import numpy as np
from numpy.typing import NDArray

from ..protocol.wire.layout import BLOCK_BYTES, Layout

Run = tuple[slice, tuple[int, int, int]]
"""Consecutive blocks of one file: their numbers, and their file, offset and size."""

COPIED_BLOCKS: Final = 8
"""The most blocks that are copied in one call. No thread can map memory while their pages are being faulted in."""


def block_table(layout: Layout) -> NDArray[np.int64]:
    """Return one row of file, offset and size for each of `Layout.blocks`. The array is shared: do not change it."""
    return layout.derived(_rows)


def block_runs(layout: Layout, blocks: Iterable[int]) -> list[Run]:
    """Group blocks into runs of at most COPIED_BLOCKS, in rising order."""
    table = block_table(layout)
    runs: list[Run] = []
    first, start = 0, 0
    for block in sorted(blocks):
        file, offset, size = table[block].tolist()
        if runs and offset and block == runs[-1][0].stop and block - first < COPIED_BLOCKS:
            runs.pop()
        else:
            first, start = block, offset
        runs.append((slice(first, block + 1), (file, start, offset + size - start)))
    return runs


def _rows(layout: Layout) -> NDArray[np.int64]:
    sizes = np.array([file.size for file in layout.files], np.int64)
    counts = -(-sizes // BLOCK_BYTES)
    files = np.repeat(np.arange(len(sizes)), counts)
    offsets = (np.arange(len(files)) - (counts.cumsum() - counts)[files]) * BLOCK_BYTES
    return np.column_stack((files, offsets, np.minimum(sizes[files] - offsets, BLOCK_BYTES)))
