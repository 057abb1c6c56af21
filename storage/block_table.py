"""List a layout's blocks as an array."""

from __future__ import annotations

import numpy as np
from numpy.typing import NDArray

from ..protocol.wire.layout import BLOCK_BYTES, Layout


def block_table(layout: Layout) -> NDArray[np.int64]:
    """Return one row of file, offset and size for each of `Layout.blocks`. The array is shared: do not change it."""
    return layout.derived(_rows)


def _rows(layout: Layout) -> NDArray[np.int64]:
    sizes = np.array([file.size for file in layout.files], np.int64)
    counts = -(-sizes // BLOCK_BYTES)
    files = np.repeat(np.arange(len(sizes)), counts)
    offsets = (np.arange(len(files)) - (counts.cumsum() - counts)[files]) * BLOCK_BYTES
    return np.column_stack((files, offsets, np.minimum(sizes[files] - offsets, BLOCK_BYTES)))
