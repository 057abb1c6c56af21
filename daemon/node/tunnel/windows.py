"""Choose how much the other end may send ahead for each request, under one memory budget for the process.

Most requests wait for their engine, and most clients read at once. Memory that was reserved for each window would
therefore lie unused, and a window that had to grow first would cost round trips. So every request has a window that
fits the link from its start, and only the bytes that wait for a slow reader count. As those fill the budget, all
windows shrink. The budget's last quarter takes what is on its way by then.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

LEAST_BYTES: Final = 64 * 1024
"""The window that remains when the budget is used up."""
NEAR_BYTES: Final = 256 * 1024
MOST_BYTES: Final = 4 * 1024 * 1024

_RATE: Final = 100e6
"""The bytes per second at which one request should be able to travel."""
_SHARES: Final = 32
"""A window is at most the free budget divided by this."""


def window_for(round_trip_s: float | None) -> int:
    """Return the window that fits a link, in bytes."""
    return min(max(_power_of_two(int(2 * _RATE * (round_trip_s or 0))), NEAR_BYTES), MOST_BYTES)


class Budget:
    """Counts the bytes that have come out of a process's tunnels and wait for their readers."""

    def __init__(self, limit_bytes: int) -> None:
        self.limit_bytes = limit_bytes
        self.held_bytes = 0
        self.watchers: set[Callable[[], None]] = set()
        """Each is called when `window_bytes` falls."""

    @property
    def window_bytes(self) -> int:
        """The largest window that a request may have now."""
        free_bytes = self.limit_bytes * 3 // 4 - self.held_bytes
        return min(max(_power_of_two(free_bytes // _SHARES), LEAST_BYTES), MOST_BYTES)

    @property
    def is_exceeded(self) -> bool:
        """Whether no request may hold more than LEAST_BYTES."""
        return self.held_bytes > self.limit_bytes

    def take(self, size_bytes: int) -> None:
        """Count bytes that have begun to wait."""
        before = self.window_bytes
        self.held_bytes += size_bytes
        if self.window_bytes < before:
            for watcher in list(self.watchers):
                watcher()

    def give_back(self, size_bytes: int) -> None:
        """Count bytes that no longer wait."""
        self.held_bytes -= size_bytes


def _power_of_two(number: int) -> int:
    """Round down, so that a window seldom changes."""
    return 1 << max(number, 1).bit_length() - 1
