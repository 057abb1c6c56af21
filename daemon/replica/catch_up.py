"""Keep what a slow reader of relative deltas needs in order to catch up.

Many steps arrive while an engine loads a large model or waits for a rebuild. It takes them a few at a time afterwards,
and may need the files of a version on the way. If the patches were deleted, or the slot had moved on, it would have to
load in full and would fall behind again.

Locking: only the event loop uses this.
"""

from __future__ import annotations

import math
import time
from collections.abc import Sequence
from itertools import accumulate
from typing import Final

from ...protocol.chain.snapshot_policy import size_of
from ...protocol.wire.manifest import Route, Transition

MAX_PENDING_STEPS: Final = 512
"""Half the gossip window, which counts version numbers, so that peers still know the slot's version."""

SPAN_SHARE: Final = 0.005
"""The patches of one delta have at most this share of the model's size. That bounds the memory of its readers."""
MIN_SPAN_BYTES: Final = 128 << 10
_MAX_SCALE: Final = 8
"""A reader that does not gain ground gets up to this many times as much. Such a delta is about 15% of the model."""
_MAX_STOPS: Final = 64

PATIENCE_S: Final = 900.0
"""How long a reader may take for its next request. That includes staging a delta and draining the engine."""


class CatchUp:
    """Tracks the readers of one stream's relative deltas.

    `is_read` says whether the files are leased, or somebody waits for them.
    """

    def __init__(self) -> None:
        self._start: Transition | None = None
        self._kept_until_s = self._behind_until_s = 0.0
        self._was_read = False
        self._stops: dict[bytes, tuple[int, int]] = {}  # where a span ended -> its scale, and the length of its chain

    def span(self, route: Sequence[Transition], model_bytes: int) -> Sequence[Transition]:
        """Return the first patches of a chain, as many as one delta should cover."""
        if not route:
            return route
        scale, before = self._stops.get(route[0].source, (1, math.inf))
        scale = min(2 * scale, _MAX_SCALE) if len(route) >= before else scale
        span = route[: _fitting(route, scale * model_bytes)]
        if len(span) < len(route):
            self._stops = dict(list(self._stops.items())[-_MAX_STOPS:]) | {span[-1].target: (scale, len(route))}
        return span

    def asked(self, start: Transition, rest: Sequence[Transition], model_bytes: int, *, is_awaited: bool) -> None:
        """Note a request for a delta from the version that `start` leads to. The pending steps `rest` follow it.

        `is_awaited`: a reader waits for the files, and cannot repeat its own request meanwhile.
        """
        if not is_awaited or self._start is None or _order(start) < _order(self._start):
            self._start = start
        self._kept_until_s = time.monotonic() + PATIENCE_S
        if _fitting(rest, model_bytes) < len(rest):
            self._behind_until_s = self._kept_until_s

    def needed(self, stored: Sequence[Transition], *, is_read: bool) -> tuple[bytes, list[Transition]]:
        """Return the manifest of the reader's version and the steps after it, or nothing if the reader has gone."""
        if is_read:
            self._kept_until_s = time.monotonic() + PATIENCE_S
        if (start := self._start) is not None and time.monotonic() < self._kept_until_s:
            steps = [each for each in stored if each.kind is Route.STEP and _order(each) > _order(start)]
            if len(steps) <= MAX_PENDING_STEPS:
                return start.target, steps
        self._start = None
        return b"", []

    def holds_slot(self, *, is_read: bool) -> bool:
        """Return whether a long chain must wait, because a reader loads the files or is still behind."""
        if self._was_read and not is_read:
            self._behind_until_s = time.monotonic() + PATIENCE_S
        self._was_read = is_read
        return is_read or time.monotonic() < self._behind_until_s


def _fitting(route: Sequence[Transition], model_bytes: int) -> int:
    limit_bytes = max(SPAN_SHARE * model_bytes, MIN_SPAN_BYTES)
    return max(1, sum(total <= limit_bytes for total in accumulate(map(size_of, route))))


def _order(patch: Transition) -> tuple[int, int]:
    return patch.epoch, patch.version
