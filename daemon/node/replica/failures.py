"""Keep a stream's last error for `status` and the metrics. Only the event loop uses this, so it has no lock."""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Final

import structlog

from ....storage.errors import NoSpaceError

_log: Final = structlog.get_logger(__name__)


@dataclass(frozen=True, slots=True)
class Failure:
    """The last error and its time in Unix seconds."""

    at: float
    detail: str


class _Busy(Failure):
    """An update waits for a slot's readers."""


class _NoRoom(Failure):
    """A publish has lacked room."""


class Failures:
    """One stream's last error. A problem that repeats is logged once."""

    def __init__(self, stream: str) -> None:
        self._stream = stream
        self._lease_problem = ""
        self.last: Failure | None = None

    def report(self, detail: str) -> None:
        """Record an error for `status` to show."""
        self.last = Failure(time.time(), detail)

    def report_postponed(self, detail: str) -> None:
        """Record why an update failed that will be retried."""
        if self.last is None or self.last.detail != detail:
            _log.warning("update postponed", stream=self._stream, reason=detail)
        self.report(detail)

    @contextmanager
    def publishing(self) -> Iterator[None]:
        """Record that a publish has lacked room, until a later one succeeds."""
        earlier = self.last
        try:
            yield
        except NoSpaceError as error:
            self.last = _NoRoom(time.time(), f"the disk is too small for the new version: {error}")
            raise NoSpaceError(self.last.detail) from None
        if self.last is earlier and isinstance(earlier, _NoRoom):
            self.last = None

    def report_busy(self, detail: str) -> None:
        """Record that an update waits for a slot's readers."""
        self.report_postponed(detail)
        self.last = _Busy(time.time(), detail)

    @property
    def is_busy(self) -> bool:
        """Whether the last report says that an update waits for a slot's readers."""
        return isinstance(self.last, _Busy)

    def forget_busy(self) -> None:
        """Clear the report of `report_busy`, because no update is due any more."""
        if self.is_busy:
            self.last = None

    def report_lease_problem(self, problem: str) -> None:
        """Record why leases cannot be saved. An empty `problem` takes that report back."""
        before, self._lease_problem = self._lease_problem, problem
        if problem and (problem != before or self.last is None):
            _log.warning("cannot save leases", stream=self._stream, reason=problem)
            self.report(problem)
        elif not problem and self.last is not None and self.last.detail == before:
            self.last = None
