"""Choose how much the other end may send ahead for each request, under one memory budget for the process.

Most requests wait for their engine, and most clients read at once. Memory that was reserved for each window would
therefore lie unused, and a window that had to grow first would cost round trips. So every request has a window that
fits the link from its start, and only the bytes that wait for a slow reader count. As those fill the budget, all
windows shrink. The tunnels' own windows limit what is on its way by then. They share a quarter of the budget, though
a tunnel that had a larger part keeps it until it is used.

No request is ever cut for lack of memory. Each keeps the least window, even beyond the budget.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final
from weakref import WeakValueDictionary

LEAST_BYTES: Final = 256 * 1024
"""The window on a short link, and the one that remains when the budget is used up."""
MOST_BYTES: Final = 4 * 1024 * 1024

_MOST_OF_ONE_TUNNEL_BYTES: Final = 8 * MOST_BYTES
_MOST_OF_ONE_NODE_BYTES: Final = 8192 * LEAST_BYTES
_RATE: Final = 100e6
"""The bytes per second at which one request should be able to travel."""
_SHARES: Final = 32
"""A window is at most the free budget divided by this."""


def window_for(round_trip_s: float | None) -> int:
    """Return the window that fits a link, in bytes."""
    return min(max(_power_of_two(int(2 * _RATE * (round_trip_s or 0))), LEAST_BYTES), MOST_BYTES)


class Budget:
    """Counts the bytes that have come out of tunnels and wait for their readers.

    A process has one, and each node at the other end has a `share` of it. A share counts for at most half of the whole,
    so one node alone can shrink only its own windows.
    """

    def __init__(self, limit_bytes: int, whole: Budget | None = None) -> None:
        self.limit_bytes = limit_bytes
        self.held_bytes = 0
        self.watchers: set[Callable[[], None]] = whole.watchers if whole else set()
        """Each open tunnel of the process has one, which is called when a `window_bytes` falls."""
        self._whole = whole
        self._shares: WeakValueDictionary[bytes, Budget] = WeakValueDictionary()

    def share(self, node: bytes) -> Budget:
        """Return a node's budget, which includes what its earlier tunnels still hold."""
        return self._shares.setdefault(node, Budget(self.limit_bytes, self))

    @property
    def window_bytes(self) -> int:
        """The largest window that a request may have now."""
        free_bytes = self.limit_bytes * 3 // 4 - max(self.held_bytes, self._whole.held_bytes if self._whole else 0)
        return min(max(_power_of_two(free_bytes // _SHARES), LEAST_BYTES), MOST_BYTES)

    def tunnel_window_bytes(self, requests: int, request_window_bytes: int) -> int:
        """Return how many bytes may be in flight in a tunnel. `request_window_bytes` is the confirmed request window.

        The result is 0 while that window exceeds `window_bytes`, or while this budget holds more waiting bytes than
        any one node may have.
        """
        if request_window_bytes > self.window_bytes or self.held_bytes > max(self.limit_bytes, _MOST_OF_ONE_NODE_BYTES):
            return 0
        part_bytes = self.limit_bytes // 4 // max(len(self.watchers), 1)
        return min(part_bytes + max(requests, 1) * LEAST_BYTES, _MOST_OF_ONE_TUNNEL_BYTES)

    def take(self, size_bytes: int) -> None:
        """Add to the count of waiting bytes. A negative size subtracts bytes that have been read."""
        before, counted = self.window_bytes, min(self.held_bytes, self.limit_bytes // 2)
        self.held_bytes += size_bytes
        if self._whole:
            self._whole.take(min(self.held_bytes, self.limit_bytes // 2) - counted)
        if self.window_bytes < before:
            for watcher in list(self.watchers):
                watcher()


def _power_of_two(number: int) -> int:
    """Round down, so that a window seldom changes."""
    return 1 << max(number, 1).bit_length() - 1
