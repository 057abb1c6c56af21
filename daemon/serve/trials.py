"""Remember whether an engine has started with the options that `serve` added, and fall back if it has not.

Invariant: a start that fails with untried options counts against neither the host nor the version. The next start has
the last ones that worked. If that one succeeds, the options are to blame, and are tried again ever more rarely.

There is no I/O and no clock here.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Final

from ...protocol.backoff import doubled
from ..ipc.engine_settings import Value

_MAX_RETRY_S: Final = 4 * 3600.0


class Trials:
    """Tracks one kind of added options. After a failure, they wait at least `retry_s` for another try."""

    def __init__(self, retry_s: float) -> None:
        self.added: dict[str, Value] = {}
        """The options of the latest start."""
        self._retry_s = retry_s
        self._good: dict[str, Value] = {}
        self._failed: dict[str, Value] | None = None
        self._cause, self._failures = "", 0
        self._is_hopeless = False
        self._retry_at_s: float | None = None
        """None until an engine has served without the options that failed."""

    @property
    def is_retry(self) -> bool:
        """Whether the latest start has options with which an earlier one has failed."""
        return self.added == self._failed

    def failed(self, cause: str, *, hopeless: bool) -> bool:
        """Record that the engine did not start, and return whether its options may be the reason."""
        if self.added == self._good:
            if self._retry_at_s is None:  # it fails either way
                self._failed = None
            return False
        self._failures = self._failures + 1 if self.is_retry else 1
        self._failed, self._cause, self._is_hopeless, self._retry_at_s = self.added, cause, hopeless, None
        return True

    def served(self, now_s: float) -> None:
        """Record that the engine works."""
        self._good = self.added
        if self._failed in (None, self.added):
            self._failed = None
        elif self._retry_at_s is None:
            delay_s = math.inf if self._is_hopeless else doubled(self._retry_s, self._failures - 1, _MAX_RETRY_S)
            self._retry_at_s = now_s + delay_s

    def _avoids(self, wanted: Mapping[str, Value], now_s: float) -> bool:
        return wanted == self._failed and (self._retry_at_s is None or now_s < self._retry_at_s)
