"""Compute element sums from their definition, with NumPy and none of the product's kernels."""

import numpy as np

from patchswarm.protocol.dtypes import BITS
from patchswarm.protocol.wire.layout import Role


def plain_sum(data, bits, offset=0):
    """Return the sum of the bytes `data`, which begin at byte `offset` of their tensor."""
    values = np.column_stack((data & 15, data >> 4)).ravel() if bits == 4 else data.view(f"<u{bits // 8}")
    numbers = np.arange(len(values), dtype=np.uint64) + np.uint64(offset * 8 // bits + 1)
    mixed = numbers * np.uint64(0x9E3779B97F4A7C15) + values.astype(np.uint64)
    for shift, factor in ((30, 0xBF58476D1CE4E5B9), (27, 0x94D049BB133111EB), (31, 1)):
        mixed = (mixed ^ mixed >> np.uint64(shift)) * np.uint64(factor)
    return int(mixed.sum())


def sums_of_files(layout, folder):
    """Return the table that a version with these files must have."""
    files = [np.fromfile(folder / file.path, np.uint8) for file in layout.files]
    sums = [
        plain_sum(files[each.file][each.offset :][: each.region.size], BITS[each.region.kind])
        if each.region.role is Role.TENSOR
        else 0
        for each in layout.placed()
    ]
    return np.array(sums, "<u8").tobytes()
