"""Tell slow work from work that hangs, by whether its threads still run.

A thread that reads, writes or computes uses some CPU time even on the slowest disk. One that waits for a call which
never returns uses none. So the work itself need not report anything.
"""

from __future__ import annotations

import contextlib
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextvars import ContextVar
from functools import partial
from typing import Final, ParamSpec, TypeVar

P = ParamSpec("P")
T = TypeVar("T")

_Clock = Callable[[], float]


class Activity:
    """The jobs that `TrackedPool`s run for one purpose."""

    def __init__(self) -> None:
        self._jobs: set[_Clock] = set()  # each has a clock of its own, even if it follows another in the same thread
        self._used_s: dict[_Clock, float] = {}
        self.waits: set[object] = set()
        """The current `expected_wait`s."""

    @contextlib.contextmanager
    def tracking(self) -> Iterator[None]:
        """Count the jobs that are submitted in this context, and by the tasks and jobs that it starts."""
        token = _TRACKED.set(self)
        try:
            yield
        finally:
            _TRACKED.reset(token)

    def run(self, job: Callable[[], T]) -> T:
        """Do a job in this thread, and count it."""
        self._jobs.add(clock := _own_clock())
        try:
            with self.tracking():
                return job()
        finally:
            self._jobs.remove(clock)

    def is_asleep(self) -> bool:
        """Return whether some jobs have been active since the previous call without using any CPU time."""
        before, self._used_s = self._used_s, {}
        for clock in self._jobs.copy():
            with contextlib.suppress(OSError):  # its thread has just ended
                self._used_s[clock] = clock()
        lasting = before.keys() & self._used_s.keys()
        return bool(lasting) and not self.waits and all(before[clock] == self._used_s[clock] for clock in lasting)


_TRACKED: Final[ContextVar[Activity | None]] = ContextVar("activity", default=None)


@contextlib.contextmanager
def expected_wait() -> Iterator[None]:
    """Count a wait as progress, because it has a time limit or another check watches the work that it waits for."""
    waits = activity.waits if (activity := _TRACKED.get()) else set()
    waits.add(wait := object())
    try:
        yield
    finally:
        waits.remove(wait)


class TrackedPool(ThreadPoolExecutor):
    """A thread pool whose jobs count for the `Activity` of whoever submits them."""

    def submit(self, job: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> Future[T]:
        """As in `ThreadPoolExecutor`."""
        if activity := _TRACKED.get():
            return super().submit(activity.run, partial(job, *args, **kwargs))
        return super().submit(job, *args, **kwargs)


def _own_clock() -> _Clock:
    """Return a function that gives the calling thread's CPU time, in whichever thread it is called."""
    return partial(time.clock_gettime, time.pthread_getcpuclockid(threading.get_ident()))
