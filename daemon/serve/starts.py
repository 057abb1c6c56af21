"""Decide what follows a failed start: another try, the last good version, a wait for a newer version, or the end.

Invariant: only failures that are the host's count towards `max_starts`, so no version ends `serve`. A failure is the
host's if the engine fails on what has worked here or on what works elsewhere. A host on which no engine has started yet
is blamed unless the error, or another host, points at the version.

There is no I/O and no clock here.
"""

from __future__ import annotations

import re
from collections import deque
from dataclasses import dataclass
from typing import Final

from ...protocol.backoff import doubled
from ..gateway.version_policy import Applied

_TRIES: Final = 2
"""Failed starts on a version before the host turns to an older one."""
_RETRY_S: Final = 15.0
_MAX_RETRY_S: Final = 600.0
_ARGUMENTS: Final = re.compile(r"error: (argument |unrecognized arguments|ambiguous option|the following arguments)")
_CHECKPOINT: Final = re.compile(
    r"model[ _]type|Model architectures|in the tokenizer:|config\.json|config file|SafetensorError|JSONDecodeError"
    r"|no module or parameter named|not initialized from checkpoint|Cannot find any model weights"
    r"|KeyError: '[\w.]+\.(weight|bias)\w*'"
)
"""Errors of vLLM, SGLang and transformers that are about a checkpoint's files."""


class HostBrokenError(Exception):
    """The host has had all of its starts, and there is no older version to try."""


@dataclass(frozen=True, kw_only=True)
class Failure:
    """Why an engine did not start on a version."""

    version: Applied
    why: str
    fingerprint: str = ""
    """Of the version's files. It is empty if the version was refused in an update, and no start was tried."""
    certain: bool = False
    """A check found the fault in the version."""
    hopeless: bool = False
    """Another start on this version would end in the same way."""
    unrunnable: bool = False
    """The engine's program could not be run."""


@dataclass(frozen=True, kw_only=True)
class Elsewhere:
    """What the fleet knows of a version on which this host's engine failed."""

    served: bool = False
    """An engine serves it, or a later one."""
    refused: bool = False
    older: Applied | None = None
    """The newest version before it that an engine serves."""
    previous: Applied | None = None


class Starts:
    """The starts of one engine."""

    def __init__(self, max_starts: int) -> None:
        self.failure: Failure | None = None
        """The failure on the newest version that was tried, until that version or a later one is served."""
        self.retry_at_s = 0.0
        self.blames_host = False
        """Whether the last failure was the host's."""
        self.host_failures = 0
        """Since the engine last served."""
        self._max_starts, self._hopeless = max_starts, False
        self._tries = 0
        self._fell_back = False
        """An engine has come up on an older version since the last failure."""
        self._started: Applied | None = None
        self._fingerprint = ""
        self._good: deque[Applied] = deque(maxlen=2)
        """Served here. The last one may be what made the engine crash."""
        self._guess: Applied | None = None
        self._useless: deque[Applied] = deque(maxlen=8)
        self._older_failed = False

    @property
    def exhausted(self) -> bool:
        """Whether the host has had all of its starts. It may still try an older version once."""
        return self.blames_host and (self._hopeless or self.host_failures >= self._max_starts)

    @property
    def gives_up(self) -> bool:
        """Whether the host is broken, and no older version is left to try."""
        return self.exhausted and (self.failure is None or self._older_failed)

    def started(self, version: Applied, fingerprint: str, now_s: float) -> None:
        """Record that an engine has come up on a version."""
        self._started, self._fingerprint = version, fingerprint
        if self.failure and self.failure.fingerprint and version.order < self.failure.version.order:
            self.retry_at_s, self._fell_back = now_s + _MAX_RETRY_S, True
        else:  # a version that was only refused in an update is the new engine's to judge
            self.failure = None

    def served(self, version: Applied) -> None:
        """Record that the engine serves a version."""
        self.host_failures, self.blames_host = 0, False
        if version not in self._good:
            self._good.append(version)
        if self.failure and version.order >= self.failure.version.order:
            self.failure = None

    def refused(self, version: Applied, why: str, now_s: float) -> None:
        """Record that the engine had refused an update to a version before it ended."""
        known = [*self._good, *([self.failure.version] if self.failure else [])]
        if all(version.order > each.order for each in known):
            self.failed(Failure(version=version, why=why, certain=True), Elsewhere(), now_s)

    def failed(self, failure: Failure, elsewhere: Elsewhere, now_s: float) -> None:
        """Record a failed start."""
        before = self.failure
        any_version = failure.unrunnable or bool(failure.hopeless and _ARGUMENTS.search(failure.why))
        self.blames_host = any_version or self._is_hosts(failure, elsewhere)
        self.host_failures += self.blames_host
        self._hopeless = failure.hopeless
        self._older_failed = before is not None and failure.version.order < before.version.order
        if before is not None and self._older_failed:
            if not self.blames_host:
                self._useless.append(failure.version)
            elif not before.certain:
                self.retry_at_s = now_s  # the newer version may have failed for the host's reason too
        elif self.blames_host and (any_version or elsewhere.served or failure.version == self._started):
            self.failure = None
        else:
            is_final = failure.certain or failure.hopeless or self.exhausted
            self._tries = self._tries if self.is_like_failed(failure.version, failure.fingerprint) else 0
            self._tries = max(self._tries + 1, _TRIES if is_final else 0)
            delay_s = doubled(_RETRY_S, self._tries - _TRIES, _MAX_RETRY_S) if self._tries >= _TRIES else 0.0
            self.failure, self.retry_at_s, self._fell_back = failure, now_s + delay_s, False
            self._guess = elsewhere.older or self._guess or elsewhere.previous

    def avoids(self, version: Applied, fingerprint: str, now_s: float) -> bool:
        """Return whether an older version is the better one to start on now.

        After a fallback, any newer version is tried, because `Turns` decides how often the engine is stopped for one.
        """
        if self.exhausted:
            return True
        if self.failure is None or now_s >= self.retry_at_s:
            return False
        return version == self.failure.version if self._fell_back else self.is_like_failed(version, fingerprint)

    def fallbacks(self) -> list[Applied]:
        """Return the versions to try in place of the one that failed, the best first."""
        known = {each for each in (*self._good, self._started or self._guess) if each and each not in self._useless}
        older = [each for each in known if self.failure and each.order < self.failure.version.order]
        return sorted(older, key=lambda each: each.order, reverse=True)

    def is_like_failed(self, version: Applied, fingerprint: str) -> bool:
        """Return whether a version is the one that failed, or differs from it only in the values of its weights."""
        return self.failure is not None and (version == self.failure.version or fingerprint == self.failure.fingerprint)

    def _is_hosts(self, failure: Failure, elsewhere: Elsewhere) -> bool:
        if failure.version == self._started:
            return True
        if failure.certain:
            return False
        if self._started is None:
            return not (elsewhere.refused or _CHECKPOINT.search(failure.why))
        return failure.fingerprint == self._fingerprint and (elsewhere.served or failure.version in self._good)
