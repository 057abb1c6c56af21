"""Limit a byte stream to a configured rate."""

from __future__ import annotations

from typing import Final

_BURST_S: Final = 0.1


class RateLimiter:
    """A token bucket in bytes per second (0: unlimited) with a burst of 100 ms. Times are seconds."""

    def __init__(self, rate: float) -> None:
        self._rate = rate
        self._free_at_s = 0.0

    def set_rate(self, rate: float) -> None:
        """Change the rate."""
        self._rate = rate

    def book(self, size: int, now_s: float) -> float:
        """Count `size` bytes, just before or after their transfer. Returns the seconds to wait to keep the rate."""
        if not self._rate:
            return 0.0
        self._free_at_s = max(self._free_at_s, now_s - _BURST_S) + size / self._rate
        return max(0.0, self._free_at_s - now_s)
