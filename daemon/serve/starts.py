"""Decide what follows a failed start: a retry, the last good version, a wait for a newer version, or an exit.

Invariant: only failures that are blamed on the host count towards `max_starts`, so a bad version never ends `serve`.

The host is blamed if an engine has started on the same version, here or elsewhere, or if the error is about the host.
It is not enough that the version was served, because an update accepts weights on which a start's warm-up would fail. A
host on which no engine has started yet is blamed unless the error, the weights or another host point at the version.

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
"""The number of failed starts on a version before the host falls back to an older one."""
_RETRY_S: Final = 15.0
_MAX_RETRY_S: Final = 600.0
_ARGUMENTS: Final = re.compile(r"error: (argument |unrecognized arguments|ambiguous option|the following arguments)")
_CHECKPOINT: Final = re.compile(
    r"model[ _]type|Model architectures|in the tokenizer:|config\.json|config file|SafetensorError|JSONDecodeError"
    r"|no module or parameter named|not initialized from checkpoint|Cannot find any model weights"
    r"|KeyError: '[\w.]+\.(weight|bias)\w*'"
)
"""Errors of vLLM, SGLang and transformers that are about a checkpoint's files."""
_VALUES: Final = re.compile(
    r"\bnans?\b|[ `']-?inf\b(?![-./]\w)|non-?finite|not finite|device-side assert|out of range float", re.IGNORECASE
)
"""Errors that the values of weights cause. In the name of a host or folder, "inf" means inference."""
_HOST: Final = re.compile(
    r"No (CUDA|HIP) GPUs|NVIDIA driver|CUDA driver|NVML|uncorrectable|busy or unavailable|invalid device ordinal"
    r"|Failed to infer device type|Free memory on device|out of memory|No space left|Address already in use"
    r"|ModuleNotFoundError|ImportError"
)
"""Errors that point at the host, and never at the weights' values. A changed config can cause some of them."""


class HostBrokenError(Exception):
    """The host has used up `max_starts` or cannot run the engine at all, and has no older version to try."""


@dataclass(frozen=True, kw_only=True)
class Failure:
    """Why an engine did not start on a version."""

    version: Applied
    why: str
    fingerprint: str = ""
    """The version's `Survey.fingerprint`, or "" if an update refused it and no start was tried."""
    has_nan: bool = False
    certain: bool = False
    """A check found the fault in the version."""
    hopeless: bool = False
    """Another start on this version would fail in the same way."""
    unrunnable: bool = False
    """The engine's program could not be run."""

    @property
    def suspects_values(self) -> bool:
        """Whether the weights or the error suggest that training has diverged."""
        return self.has_nan or bool(_VALUES.search(self.why))


@dataclass(frozen=True, kw_only=True)
class Elsewhere:
    """The fleet's experience with a version on which this host's engine failed."""

    served: bool = False
    """Whether some engine serves this version or a later one."""
    started: bool = False
    """Whether some engine has started on exactly this version."""
    refused: bool = False
    older: Applied | None = None
    """The newest earlier version that some engine serves."""
    previous: Applied | None = None


class Starts:
    """Tracks one engine's failed starts, and blames each on the host or on the version."""

    def __init__(self, max_starts: int) -> None:
        self.failure: Failure | None = None
        """The failure on the newest version that was tried, until that version or a later one is served."""
        self.retry_at_s = 0.0
        self.blames_host = False
        """Whether the last failure was blamed on the host."""
        self.host_failures = 0
        """The number of failures blamed on the host since the engine last served."""
        self._max_starts, self._hopeless = max_starts, False
        self._tries = 0
        self._fell_back = False
        """Whether an engine has started on an older version since the last failure."""
        self._started: Applied | None = None
        self._fingerprint = ""
        self._good: deque[Applied] = deque(maxlen=2)
        """The last two versions served here. Two are kept, because the newer one may have crashed the engine."""
        self._guess: Applied | None = None
        self._useless: deque[Applied] = deque(maxlen=8)
        self._older_failed = False

    @property
    def exhausted(self) -> bool:
        """Whether the host has used up its starts. It may still try an older version once."""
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
        else:  # the new engine may accept a version that the last one refused in an update
            self.failure = None

    def served(self, version: Applied) -> None:
        """Record that the engine serves a version."""
        self.host_failures, self.blames_host = 0, False
        if version not in self._good:
            self._good.append(version)
        if self.failure and version.order >= self.failure.version.order:
            self.failure = None

    def refused(self, version: Applied, why: str, now_s: float) -> None:
        """Record that the last engine refused an update to a version, so that the next start avoids it."""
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
        elif self.blames_host and (any_version or self._clears_version(failure, elsewhere)):
            self.failure = None
        else:
            is_final = failure.certain or failure.hopeless or self.exhausted
            self._tries = self._tries if self.is_like_failed(failure.version, failure.fingerprint) else 0
            is_plausible = elsewhere.served and not failure.suspects_values and self._is_like_started(failure)
            # A fault that may be transient gets more tries before a fallback.
            tries = max(_TRIES, self._max_starts) if is_plausible else _TRIES
            self._tries = max(self._tries + 1, tries if is_final else 0)
            delay_s = doubled(_RETRY_S, self._tries - tries, _MAX_RETRY_S) if self._tries >= tries else 0.0
            self.failure, self.retry_at_s, self._fell_back = failure, now_s + delay_s, False
            self._guess = elsewhere.older or self._guess or elsewhere.previous

    def avoids(self, version: Applied, fingerprint: str, now_s: float) -> bool:
        """Return whether the next start should skip `version` and use an older one.

        After a fallback, only the failed version itself is skipped, because `Turns` already limits how often the engine
        is restarted for newer ones.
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
        """Return whether a version is the one that failed, or has the same fingerprint."""
        return self.failure is not None and (version == self.failure.version or fingerprint == self.failure.fingerprint)

    def _is_like_started(self, failure: Failure) -> bool:
        return self._started is None or failure.fingerprint == self._fingerprint

    def _is_hosts(self, failure: Failure, elsewhere: Elsewhere) -> bool:
        names_host = bool(_HOST.search(failure.why))
        if failure.suspects_values and not names_host:  # diverged weights may fail only some warm-ups
            return False
        if failure.version == self._started:
            return True
        if failure.certain:
            return False
        newer = self.failure
        if newer and newer.suspects_values and failure.version.order < newer.version.order and not names_host:
            return False  # weights overflow for some steps before they turn into NaN
        if self._started is None:
            return not (elsewhere.refused or _CHECKPOINT.search(failure.why))
        return self._is_like_started(failure) and (elsewhere.started or names_host)

    def _clears_version(self, failure: Failure, elsewhere: Elsewhere) -> bool:
        """Return whether the host's failure would surely repeat on an older version, so that a fallback is useless."""
        is_usual = elsewhere.served or failure.fingerprint == self._fingerprint
        return failure.version == self._started or (is_usual and bool(_HOST.search(failure.why)))
