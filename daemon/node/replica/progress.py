"""Report how far a stream's download, build or check has come, at what rate, and how long it will take."""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Callable
from itertools import pairwise
from typing import Final, NamedTuple

from ....storage.slots.manager import StreamSlots
from ...ipc.schemas import Progress
from ..net.view import View
from .schedule import BuildSchedule

WINDOW_S: Final = 20.0
"""The rate is the mean over about this long."""

STALL_S: Final = 10.0
"""Work has stalled after this long without a gain, unless its gains have been this rare all along."""

_STALL_GAPS: Final = 3
_SAMPLE_S: Final = 0.5


class _Gain(NamedTuple):
    at_s: float
    size_bytes: int


class RateMeter:
    """Measures how fast a count of bytes grows.

    It starts at the first gain, so the rate includes neither the wait for a source nor what a resumed download found.
    """

    def __init__(self, count: int, now_s: float) -> None:
        self._last = _Gain(now_s, count)
        self._gains: deque[_Gain] = deque()

    def note(self, count: int, now_s: float) -> None:
        """Take a reading. After a stall, or if the count has fallen, the measurement starts again."""
        if count == self._last.size_bytes:
            return
        gains, has_fallen = self._gains, count < self._last.size_bytes
        if has_fallen or (len(gains) > 1 and self.stalled_s(now_s)):
            gains.clear()
        self._last = _Gain(now_s, count)
        if not has_fallen and (not gains or now_s - gains[-1].at_s >= _SAMPLE_S):
            gains.append(self._last)
        while len(gains) > 2 and now_s - gains[1].at_s >= WINDOW_S:
            gains.popleft()

    def stalled_s(self, now_s: float) -> float | None:
        """Return for how long the count has stood still, or None if that is no longer than usual."""
        gap_s = max((later.at_s - earlier.at_s for earlier, later in pairwise(self._gains)), default=0.0)
        idle_s = now_s - self._last.at_s
        return idle_s if idle_s >= max(STALL_S, _STALL_GAPS * gap_s) else None

    def bytes_per_s(self, now_s: float) -> float | None:
        """Return the rate, or None before the second gain and during a stall."""
        if len(self._gains) < 2 or self.stalled_s(now_s):
            return None
        first = self._gains[0]
        return (self._last.size_bytes - first.size_bytes) / (self._last.at_s - first.at_s)


class _Work(NamedTuple):
    stage: str
    version: int
    done_bytes: int
    total_bytes: int


class ReplicaProgress:
    """One stream's progress. `Maintenance` reads it once a second, so that the first request already gets a rate.

    `block_bytes()` returns the bytes of all blocks that the node has received.
    """

    def __init__(self, slots: StreamSlots, view: View, schedule: BuildSchedule, block_bytes: Callable[[], int]) -> None:
        self._block_bytes = block_bytes
        self._slots = slots
        self._view = view
        self._schedule = schedule
        self.checking: Callable[[], tuple[int, int, int] | None] = lambda: None
        """Returns (version, bytes checked, total bytes) of a check that somebody waits for."""
        self.received_bytes = 0
        """Counts the chunks that arrive. A chain's stored bytes also jump when an index loads or the plan changes."""
        self._meters: dict[str, RateMeter] = {}  # of the current work only

    def read(self) -> Progress | None:
        """Return the progress now, or None if there is no such work."""
        if (work := self._work()) is None:
            self._meters = {}
            return None
        now_s, (stage, version, done_bytes, total_bytes) = time.monotonic(), work
        if stage != "fetch":
            counts = {stage: done_bytes}
        elif self._slots.stream in self._view.joins:  # blocks are written a window at a time, and not all are received
            counts = {"written": done_bytes, "blocks": self._block_bytes() + self.received_bytes}
        else:
            counts = {"chunks": self.received_bytes}
        self._meters = {name: self._meters.get(name) or RateMeter(count, now_s) for name, count in counts.items()}
        for name, meter in self._meters.items():
            meter.note(counts[name], now_s)
        # Nothing counts what follows the last byte, or a build's passes before the one that hashes.
        is_counted = done_bytes < total_bytes and (stage != "build" or done_bytes > 0)
        meters = list(self._meters.values()) if is_counted else []
        rate = max((each.bytes_per_s(now_s) or 0.0 for each in meters), default=0.0)
        stalled_s = min((each.stalled_s(now_s) or 0.0 for each in meters), default=0.0)
        return Progress(
            version=version,
            stage=stage,
            done_bytes=done_bytes,
            total_bytes=total_bytes,
            bytes_per_s=rate or None,
            left_s=(total_bytes - done_bytes) / rate if rate else None,
            stalled_s=stalled_s or None,
        )

    def _work(self) -> _Work | None:
        if checking := self.checking():
            return _Work("verify", *checking)
        if (version := self._schedule.rebuilding) is not None and (writer := self._slots.building) is not None:
            return _Work("build", version, writer.hashed_bytes, writer.layout.size)
        fetching = self._view.fetching(self._slots.stream)
        return _Work("fetch", *fetching) if fetching else None
