"""Classify a tile of 4,096 elements into bands, as bit masks and prefix counts that fit the L1 cache.

An element's level is the top bits of its old value (a float's exponent), and a band is a range of levels. The tile size
does not affect the encoded bytes.
"""

from __future__ import annotations

from typing import Any, Final

import numpy as np

from ..kernels.bits import (
    LANES,
    atleast64,
    helper,
    leaf_kernel,
    level64,
    popcount,
    prefetch64,
    running_counts,
)

NOWHERE: Final = 65535
TILE: Final = 4096  # elements; a count of them fits uint16
WORDS: Final = TILE // LANES
AHEAD: Final = TILE  # the prefetch distance in elements
ROW: Final = LANES + 8  # entries of one band's running counts, the first of them 0


@helper
def key_bits(values: Any) -> Any:
    """Return a mask of all bits of one element of `values`, as int64."""
    if values.itemsize == 8:
        return np.int64(-1)
    return (np.int64(1) << np.int64(8 * values.itemsize)) - np.int64(1)


@helper
def flag_bands(levels: Any, q: Any, cuts: Any, flags: Any) -> None:
    """Set word `q` of every band in `flags` from the 64 `levels` of that word."""
    # Two loops: if one carries a comparison's mask to its next iteration, LLVM keeps it as 64 one-bit lanes, and
    # without AVX-512 mask registers it moves them one at a time.
    flags[np.uint64(q)] = ~np.uint64(0)
    for c in range(1, cuts.size):
        flags[np.uint64(c * WORDS + q)] = atleast64(levels, q * LANES, cuts[np.uint64(c)])
    for c in range(1, cuts.size):
        flags[np.uint64((c - 1) * WORDS + q)] -= flags[np.uint64(c * WORDS + q)]


@helper
def _flag_four_bands(levels: Any, q: Any, cuts: Any, flags: Any) -> None:
    """`flag_bands` for the default of four bands, with the three `cuts` as a tuple that stays in registers."""
    first = atleast64(levels, q * LANES, cuts[0])
    second = atleast64(levels, q * LANES, cuts[1])
    third = atleast64(levels, q * LANES, cuts[2])
    flags[np.uint64(q)] = ~first
    flags[np.uint64(WORDS + q)] = first - second
    flags[np.uint64(2 * WORDS + q)] = second - third
    flags[np.uint64(3 * WORDS + q)] = third


@leaf_kernel
def band_tail(
    values: Any, base: Any, size: Any, mask: Any, low: Any, shift: Any, cuts: Any, levels: Any, flags: Any
) -> None:
    """Compute the levels and flags of the last, incomplete word of a tile, one element at a time."""
    start = size // LANES * LANES
    bits = key_bits(values)
    for c in range(cuts.size):
        flags[c * WORDS + start // LANES] = 0
    for t in range(start, size):
        key = (np.int64(values[base + t] & mask) - np.int64(low)) & bits
        level = np.int64(np.uint64(key) >> np.uint64(shift)) & 255
        levels[t] = level
        band = 0
        while band + 1 < cuts.size and np.int64(cuts[band + 1]) <= level:
            band += 1
        flags[band * WORDS + start // LANES] |= np.uint64(1) << np.uint64(t - start)


@leaf_kernel
def count_bands(flags: Any, bands: Any, words: Any, counts: Any) -> None:
    """Set counts[72 c + q] (uint16) to the number of elements of band c before word q.

    The tile has `words` words. The entries after its total are set to NOWHERE.
    """
    if words == WORDS:
        for c in range(bands):
            counts[c * ROW] = 0
            running_counts(flags, c * WORDS, counts, c * ROW + 1)
        return
    for c in range(bands):
        count = np.int64(0)
        row = c * ROW
        counts[row] = 0
        for q in range(words):
            count += popcount(flags[c * WORDS + q])
            counts[row + q + 1] = count
        for q in range(words + 1, WORDS + 1):
            counts[row + q] = NOWHERE


@leaf_kernel
def band_tile(
    values: Any,
    base: Any,
    size: Any,
    mask: Any,
    low: Any,
    shift: Any,
    cuts: Any,
    levels: Any,
    flags: Any,
    counts: Any,
) -> None:
    """Sort the elements values[base : base + size], at most TILE, into the bands that start at the levels `cuts`.

    `values` (n,) is unsigned, and `mask`, `low` and `shift` have its dtype. `cuts` (bands,) is uint8 and begins with 0.
    `levels` (4096,) uint8 gets each element's level. In `flags` (bands * 64,) uint64, bit t of entry 64 c + q is set if
    element 64 q + t is in band c. `counts` (bands * 72,) is filled by `count_bands`. A single loop does all the work on
    the input, because hardware prefetching needs a steady stream of reads.
    """
    whole = size // LANES
    three = (cuts[1], cuts[2], cuts[3]) if cuts.size == 4 else (cuts[0], cuts[0], cuts[0])
    for q in range(whole):
        prefetch64(values, base + q * LANES + AHEAD)
        level64(values, base + q * LANES, mask, low, shift, levels, q * LANES)
        if cuts.size == 4:
            _flag_four_bands(levels, q, three, flags)
        else:
            flag_bands(levels, q, cuts, flags)
    words = whole
    if whole * LANES < size:
        band_tail(values, base, size, mask, low, shift, cuts, levels, flags)
        words += 1
    count_bands(flags, cuts.size, words, counts)
