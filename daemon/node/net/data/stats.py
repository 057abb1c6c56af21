"""Measure transfer rates and count transferred bytes."""

from __future__ import annotations

import math
from dataclasses import dataclass, field
from typing import Final, Literal

from .chunk_io import Kept

_SMOOTHING_S: Final = 3.0

Scope = Literal["site", "wan"]
"""Whether traffic stays within this node's site."""


class Meter:
    """Bytes per second, smoothed exponentially over about three seconds. Times are seconds of any monotonic clock."""

    def __init__(self) -> None:
        self._level = 0.0  # bytes, decaying
        self._at_s = 0.0

    def add(self, size: int, now_s: float) -> None:
        """Count bytes."""
        self._level = self._decayed(now_s) + size
        self._at_s = now_s

    def rate(self, now_s: float) -> float:
        """Return the recent bytes per second."""
        return self._decayed(now_s) / _SMOOTHING_S

    def _decayed(self, now_s: float) -> float:
        return self._level * math.exp(min(0.0, self._at_s - now_s) / _SMOOTHING_S)


@dataclass(slots=True)
class TransferStats:
    """Encrypted bytes sent and received, by scope, and error counts."""

    received_bytes: dict[Scope, int] = field(default_factory=lambda: {"site": 0, "wan": 0})
    sent_bytes: dict[Scope, int] = field(default_factory=lambda: {"site": 0, "wan": 0})
    damaged_chunks: int = 0
    """Chunks whose hash did not match their name."""
    unstored_chunks: int = 0
    """Chunks for which the disk had no room."""
    block_bytes: int = 0
    """The part of `received_bytes` that came as blocks or ranges."""

    def count(self, kept: Kept, size_bytes: int, scope: Scope) -> None:
        """Count a received chunk and the result of storing it."""
        self.received_bytes[scope] += size_bytes
        self.damaged_chunks += kept is Kept.DAMAGED
        self.unstored_chunks += kept is Kept.NO_ROOM
