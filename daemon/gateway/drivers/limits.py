"""Give each call to an engine its time limit, and track the calls that are waiting for an answer.

A slow engine and a hung one look the same, and a closed connection does not stop an engine's work. So a call that
passes its limit is not abandoned. It is *overdue*, which takes the engine out of service until it answers. The caller
keeps its lock and its lease meanwhile, so a second reload never queues up behind the first.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import AsyncIterator
from dataclasses import dataclass, field
from enum import Enum, auto
from typing import Final

from ...engines.plugin_protocol import Command, Commit, Describe, Inspect, Loaded, Reload, Verify

STALL_S: Final = 25.0
LOAD_S: Final = 600.0
_MARGIN: Final = 3.0
"""A load's limit as a multiple of the longest load so far. The delta check reloads and reads the model again."""
_LOST: Final = 2.0
"""A call is abandoned after this multiple of its time limit."""
_OVERTAKE_S: Final = 5.0
"""How far an answer may overtake an earlier answer on its way from the workers."""


class Work(Enum):
    """How much work a call causes in the engine."""

    STEP = auto()
    """The call waits for the current forward pass, and then works for seconds at most."""
    LOAD = auto()
    """The call may read the whole model."""


def work_of(command: Command, *, sliced: bool) -> Work:
    """Classify a command for a plugin that works in slices, or for an older one."""
    match command:
        case Reload() | Loaded() | Verify() | Commit(reload=True) | Commit(check=True) | Describe(checksums=True):
            return Work.LOAD
        case Inspect() if not (sliced and command.sliced):
            return Work.LOAD
    return Work.STEP


@dataclass(eq=False, slots=True)
class _Call:
    what: str
    work: Work
    deadline: asyncio.Timeout
    began_s: float = field(default_factory=time.monotonic)


class EngineLimits:
    """One engine's limits in seconds, and its unanswered calls."""

    def __init__(self, load_s: float = LOAD_S) -> None:
        self.stall_s = STALL_S
        self.is_watched = False
        """Whether a monitor acts on `overdue`. Otherwise, every call is given up after `load_s`."""
        self.stopped = ""
        """Why the engine's process must not be called, or ""."""
        self._least_load_s = load_s
        self.longest_s = 0.0
        self._calls: list[_Call] = []

    @property
    def load_s(self) -> float:
        """The limit of a load: the configured one, or more for an engine that has proved to be slow."""
        return max(self._least_load_s, _MARGIN * self.longest_s)

    def measured(self, load_s: float) -> None:
        """Note how long the engine took to start, or to load."""
        self.longest_s = max(self.longest_s, load_s)

    @property
    def loading_s(self) -> float:
        """For how long the current load has run, or 0."""
        return max((time.monotonic() - call.began_s for call in self._calls if call.work is Work.LOAD), default=0.0)

    @property
    def overdue(self) -> str:
        """Describe the oldest call that has passed its limit, or return ""."""
        for call in self._foremost():
            if time.monotonic() > call.began_s + self._limit_s(call):
                flag = "--load-timeout" if call.work is Work.LOAD else "--stall-timeout"
                return f"{call.what} did not answer within {self._limit_s(call):.5g} s ({flag})"
        return ""

    @contextlib.asynccontextmanager
    async def waiting(self, what: str, work: Work) -> AsyncIterator[None]:
        """Track the call in the block. Raises TimeoutError if it is given up."""
        async with asyncio.timeout(None if self.is_watched else self.load_s) as deadline:
            call = _Call(what, work, deadline)
            self._calls.append(call)
            try:
                yield
                if work is Work.LOAD:
                    self.measured(time.monotonic() - call.began_s)
            finally:
                self._calls.remove(call)
                for queued in self._calls if work is Work.LOAD else ():
                    queued.began_s = time.monotonic()

    def overtaken(self, sent_s: float) -> None:
        """Abandon long overdue calls, because the workers have answered a later call that was sent at `sent_s`.

        Workers take calls in order, so they have finished those calls or never got them.
        """
        for call in self._foremost():
            if sent_s > call.began_s + _LOST * self._limit_s(call) and call.deadline.when() is None:
                _end(call, min(_OVERTAKE_S, self._limit_s(call)))

    def stop(self, why: str) -> None:
        """Give up all calls, and refuse new ones until `stopped` is cleared."""
        self.stopped = why
        for call in self._calls:
            _end(call, 0.0)

    def _foremost(self) -> list[_Call]:
        """Return the calls whose time limits apply now.

        While a load runs, only loads count, because all other calls wait for them.
        """
        return [call for call in self._calls if call.work is Work.LOAD] or self._calls

    def _limit_s(self, call: _Call) -> float:
        return self.load_s if call.work is Work.LOAD else self.stall_s


def _end(call: _Call, after_s: float) -> None:
    if not call.deadline.expired():
        call.deadline.reschedule(asyncio.get_running_loop().time() + after_s)
