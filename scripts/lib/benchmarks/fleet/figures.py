"""Reduce each side's readings to figures, and hold them against the targets."""

from __future__ import annotations

import statistics
from collections.abc import Mapping
from typing import Final

from measuring.targets import Target

from .job import Result

Figures = dict[str, float]

SIDES = OURS, DIRECT, CACHED = "patchswarm", "bucket", "caches"
STEP, TRAFFIC, JOIN, CATCH_UP = "step, s", "between sites per step, MB", "join, s", "catch-up, s"
_GAINS: Final = {
    STEP: {DIRECT: 5.0, CACHED: 2.0},
    TRAFFIC: {DIRECT: 6.0, CACHED: 2.0},
    JOIN: {DIRECT: 10.0, CACHED: 2.0},
    CATCH_UP: {DIRECT: 2.0, CACHED: 1.0},
}
"""For each figure, the least that a rival's should be, in multiples of ours."""


def figures_of(result: Result) -> Figures:
    """Return a side's figures by name. The time of a step is a median, and its bytes are a mean."""
    steps_s = sum(each.seconds for each in result.steps)
    others = statistics.mean(each.other_load for each in result.steps)
    return {
        STEP: statistics.median(each.seconds for each in result.steps),
        TRAFFIC: statistics.mean(each.wan_bytes for each in result.steps) / 1e6,
        JOIN: result.join.seconds,
        CATCH_UP: result.catch_up.seconds,
        "slowest step, s": max(each.seconds for each in result.steps),
        "patch, MB": result.patch_bytes / 1e6,
        "between sites in the join, MB": result.join.wan_bytes / 1e6,
        "between sites in the catch-up, MB": result.catch_up.wan_bytes / 1e6,
        "CPU load in the steps, %": 100 * sum(each.load * each.seconds for each in result.steps) / steps_s,
        "CPU load in the join, %": 100 * result.join.load,
        "CPU load in the catch-up, %": 100 * result.catch_up.load,
        "load of other programs, at most, %": 100 * max(others, result.join.other_load, result.catch_up.other_load),
    }


def show(figures: Mapping[str, Figures]) -> None:
    """Print a column for each side."""
    print(f"\n{'':40}" + "".join(f"{side:>12}" for side in figures))
    for name in next(iter(figures.values())):
        print(f"{name:40}" + "".join(f"{each[name]:12.2f}" for each in figures.values()))
    print("A load is a share of all cores. It includes the sides that ran meanwhile, as they do in a bucket's join.")


def targets_of(figures: Mapping[str, Figures]) -> list[Target]:
    """Return the targets, which need the figures of all sides."""
    return [
        Target(f"{name}: {side} over ours", figures[side][name] / figures[OURS][name], gain, at_most=False, unit="x")
        for name, gains in _GAINS.items()
        for side, gain in gains.items()
    ]
