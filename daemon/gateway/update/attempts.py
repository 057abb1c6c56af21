"""Record how update attempts ended, and decide when the next one may start.

Invariant: a failed attempt is repeated after a delay of at most `MAX_RETRY_S`. A version that the engine refused is
not tried again until the engine restarts or its availability changes. One on which no engine could start stays refused
until the engine's supervisor says otherwise.

Locking: none, because no method awaits. The update task records outcomes, and the monitor clears the refusals.
"""

from __future__ import annotations

import time
from collections import ChainMap
from collections.abc import MutableMapping
from typing import Final

import structlog

from ...client.errors import UnknownVersionError
from ...client.schemas import VersionInfo
from .follower import Follower

_log: Final = structlog.get_logger(__name__)

RETRY_S: Final = 1.0
MAX_RETRY_S: Final = 60.0


class Attempts:
    """The last failure, the retry delay and the refused versions of one engine."""

    def __init__(self) -> None:
        self.target: VersionInfo | None = None
        """The version of the running attempt, or of the last one if that did not succeed."""
        self.failure = ""
        """Why the last update failed, until one succeeds."""
        self.failed_start: dict[str, str] = {}
        """Why the engine did not start on a version, by manifest. Only its supervisor changes this."""
        self.refused: MutableMapping[str, str] = ChainMap({}, self.failed_start)
        """Why the engine cannot load a version, by manifest. Clearing it leaves `failed_start`."""
        self.last_refused: dict[str, tuple[VersionInfo, str]] = {}
        """By stream, the last version that this engine process refused, and why. It outlasts the process's death."""
        self._retry_at_s = 0.0
        self._retry_s = RETRY_S

    @property
    def due(self) -> bool:
        """Whether the delay after the last failure has passed."""
        return time.monotonic() >= self._retry_at_s

    def refusal(self, follower: Follower) -> str:
        """Return why the newest version of a stream on this host was refused, or "".

        A start takes longer than a step, so one that failed is reported although newer versions have arrived since.
        """
        newest = max(follower.held, key=lambda each: (each.epoch, each.version), default=None)
        start = "" if follower.target.adapter else next(iter(self.failed_start.values()), "")
        return start if newest is None else self.refused.get(newest.manifest, start)

    def succeeded(self) -> None:
        """Record a successful update."""
        self.failure, self.target, self._retry_s = "", None, RETRY_S

    def refuse(self, version: VersionInfo, error: Exception) -> None:
        """Record that the engine cannot load a version."""
        self.failure = self.refused[version.manifest] = str(error)
        self.last_refused[version.stream] = version, self.failure
        _log.error("version refused", stream=version.stream, version=version.version, reason=self.failure)

    def failed(self, version: VersionInfo, error: Exception, *, back_off: bool) -> None:
        """Record a failure, and delay the next attempt. With `back_off`, the delay after that one is twice as long."""
        repeated, self.failure = self.failure == str(error), str(error)
        if isinstance(error, UnknownVersionError):
            return  # a newer version overwrote it, and should not wait for a retry delay
        self._retry_at_s = time.monotonic() + self._retry_s
        if back_off:
            self._retry_s = min(2 * self._retry_s, MAX_RETRY_S)
        if back_off or not repeated:
            _log.warning("update failed", stream=version.stream, version=version.version, reason=self.failure)

    def engine_started(self) -> None:
        """Forget the failure and the refusals of the previous process, and allow an attempt at once."""
        self.failure, self.target, self._retry_at_s = "", None, 0.0
        self.refused.clear()
        self.last_refused.clear()
