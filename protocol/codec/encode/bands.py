"""Choose the bands of old values, and the code table for a record, by estimated entropy.

Small weights change far more often than large ones, because an update is more likely to cross a rounding boundary:
the rate halves with each exponent. Dynamic programming over a sample finds the cuts that minimise the entropy of the
change mask.
"""

from __future__ import annotations

from typing import Any, Final

import numpy as np

from ..format.ulp import LEVELS
from ..kernels.bits import helper, kernel

TABLE_BITS: Final = 200  # the approximate size of one band in a table
_ESCAPE_BITS: Final = 18.0  # the approximate size of an escaped symbol


@helper
def _entropy(total: Any, part: Any) -> Any:
    """Return the bits that it takes to say which `part` of `total` elements changed."""
    if part <= 0 or part >= total:
        return 0.0
    return -(part * np.log2(part / total) + (total - part) * np.log2(1.0 - part / total))


@kernel
def best_cuts(present: Any, changed: Any, most: Any, cuts: Any) -> Any:
    """Choose at most `most` bands, write the levels that separate them to `cuts`, and return the number of cuts.

    `present` and `changed` (256,) float64 count the elements and the changed elements of each level.
    """
    levels = np.empty(LEVELS + 1, np.int64)
    m = 0
    for i in range(LEVELS):
        if present[i] > 0:
            levels[m] = i
            m += 1
    if m == 0:
        return 0
    total = np.zeros(m + 1)
    part = np.zeros(m + 1)
    for i in range(m):
        total[i + 1] = total[i] + present[levels[i]]
        part[i + 1] = part[i] + changed[levels[i]]
    cost = np.full((most + 1, m + 1), np.inf)
    start = np.zeros((most + 1, m + 1), np.int64)
    cost[0, 0] = 0.0
    for b in range(1, most + 1):
        for j in range(1, m + 1):
            for i in range(j):
                if cost[b - 1, i] < np.inf:
                    here = cost[b - 1, i] + _entropy(total[j] - total[i], part[j] - part[i])
                    if here < cost[b, j]:
                        cost[b, j] = here
                        start[b, j] = i
    chosen = 1
    for b in range(2, most + 1):
        if cost[b, m] + b * TABLE_BITS < cost[chosen, m] + chosen * TABLE_BITS:
            chosen = b
    j = m
    for b in range(chosen, 1, -1):
        j = start[b, j]
        cuts[b - 2] = levels[j]
    return chosen - 1


@kernel
def symbol_costs(gaps: Any, steps: Any, costs: Any) -> None:
    """Fill `costs` (bands * 192,) float64 with each symbol's bits in a table made for these histograms.

    `gaps` is (bands, 64) and `steps` (bands, 128), both int64.
    """
    at = 0
    for counts in (gaps, steps):
        for c in range(counts.shape[0]):
            total = 0
            for i in range(counts.shape[1]):
                total += counts[c, i]
            for i in range(counts.shape[1]):
                costs[at] = np.log2(total / counts[c, i]) if counts[c, i] else _ESCAPE_BITS
                at += 1


@kernel
def cheapest_table(gaps: Any, steps: Any, costs: Any, table_bits: Any) -> Any:
    """Return the row of `costs` that codes these histograms in the fewest bits, or -1 if a new table is cheaper."""
    own = np.empty(costs.shape[1], np.float64)
    symbol_costs(gaps, steps, own)
    best, least = -1, float(table_bits)
    for table in range(costs.shape[0]):
        excess, at = 0.0, 0
        for counts in (gaps, steps):
            for count in counts.flat:
                excess += count * (costs[table, at] - own[at])
                at += 1
        if excess < least:
            best, least = table, excess
    return best
