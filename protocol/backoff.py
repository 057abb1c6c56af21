"""Compute exponential backoff delays."""

from __future__ import annotations


def doubled(first_s: float, times: int, most_s: float) -> float:
    """Return `first_s` doubled this many times, at most `most_s`. Does not overflow for any count."""
    return min(first_s * 2.0 ** min(times, 64), most_s)
