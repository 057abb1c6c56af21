"""Keep what a slow reader of relative deltas needs in order to catch up.

Many steps arrive while an engine loads a large model or waits for a rebuild. It takes them a few at a time afterwards,
and may need the files of a version on the way. If the patches were deleted, or the slot had moved on, it would have to
load in full and would fall behind again.

Locking: only the event loop uses this.
"""

from __future__ import annotations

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

PATIENCE_S: Final = 300.0
"""How long a reader may take for its next request. That includes staging a delta and draining the engine."""


class CatchUp:
    """Tracks the reader of one stream's relative deltas."""

    def __init__(self) -> None:
        self._start: Transition | None = None
        self._kept_until_s = self._behind_until_s = 0.0
        self._was_read = False

    def span(self, route: Sequence[Transition], model_bytes: int) -> Sequence[Transition]:
        """Return the first patches of a chain, as many as one delta should cover."""
        limit_bytes = max(SPAN_SHARE * model_bytes, MIN_SPAN_BYTES)
        count = max(1, sum(total <= limit_bytes for total in accumulate(map(size_of, route))))
        if count < len(route):
            self._behind_until_s = time.monotonic() + PATIENCE_S
        return route[:count]

    def asked(self, start: Transition) -> None:
        """Note a request for a delta from the version that this patch leads to."""
        self._start, self._kept_until_s = start, time.monotonic() + PATIENCE_S

    def needed(self, stored: Sequence[Transition], *, is_read: bool) -> tuple[bytes, list[Transition]]:
        """Return the manifest of the reader's version and the steps after it, or nothing if the reader has gone.

        `is_read`: the files are leased, or somebody waits for them.
        """
        if self._start is not None and is_read:
            self.asked(self._start)
        if time.monotonic() >= self._kept_until_s:
            self._start = None
        if (start := self._start) is None:
            return b"", []
        later = [each for each in stored if (each.epoch, each.version) > (start.epoch, start.version)]
        steps = [each for each in later if each.kind is Route.STEP]
        return (start.target, steps) if len(steps) <= MAX_PENDING_STEPS else (b"", [])

    def holds_slot(self, *, is_read: bool) -> bool:
        """Return whether a long chain must wait, because a reader loads the files or is still behind."""
        if self._was_read and not is_read:
            self._behind_until_s = time.monotonic() + PATIENCE_S
        self._was_read = is_read
        return is_read or time.monotonic() < self._behind_until_s
