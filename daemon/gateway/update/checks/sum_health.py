"""Decide whether an engine is updated and verified by the signed element sums, without files.

Invariant: a mismatch withdraws the version at once, and a reload from the files repairs the engine. The slots are not
hashed for it, because they had no part in the comparison. If the same kind of check fails again before it has passed
once, the sums or the plugin are at fault and not the weights. The files are then used for `RETRY_S`, so that reloads
cannot follow each other for ever.

Locking: none, because no method awaits.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Final, Literal

import structlog

from ..follower import Follower
from ..loader import Loader
from ..serving import ServingState

_log: Final = structlog.get_logger(__name__)

RETRY_S: Final = 6 * 3600.0
"""How long the files are used before the sums get another try, which can cost one more reload."""

Check = Literal["delta", "pass"]
"""A delta checks the elements that it changes, and a verification pass checks all."""


class SumHealth:
    """Tracks the mismatches between one engine and the signed sums."""

    def __init__(self, loader: Loader, serving: ServingState, clock: Callable[[], float] = time.monotonic) -> None:
        self._loader, self._serving, self._clock = loader, serving, clock
        self._failed: set[Check] = set()
        self._fault = ""
        self._retry_at_s = 0.0

    def problem(self) -> str:
        """Return why the engine needs files on a host that rebuilds on demand, or ""."""
        return self._fault if self._clock() < self._retry_at_s else self._loader.relative_problem

    def in_use(self, follower: Follower) -> bool:
        """Return whether a stream is followed without files."""
        return follower.on_demand and not follower.target.adapter and not self.problem()

    def passed(self, check: Check) -> None:
        """Record that a check has found the engine equal to the sums."""
        self._failed.discard(check)

    def mismatch(self, check: Check, why: str) -> None:
        """Stop serving the model, whose weights differ from the sums."""
        if check in self._failed:
            self._fault = f"the signed sums or the plugin are at fault, since a reload did not help: {why}"
            self._retry_at_s = self._clock() + RETRY_S
            _log.error("using files instead of sums", reason=self._fault, duration_s=RETRY_S)
        self._failed.add(check)
        self._serving.distrust(self._serving.model.target, why)
