"""Run long work on an engine's model in time slices, so that the engine can generate in between.

A `Job` has its own thread, but runs only while the engine's thread waits in `advance`. The work calls `breathe`, a
yield point, wherever the model is in a state to generate. Outside a job, `breathe` and `aside` do nothing.
"""

from __future__ import annotations

import contextlib
import contextvars
import math
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from typing import Any, Final, Generic, TypeVar

import torch

T = TypeVar("T")

SLICE_S: Final = 0.25
"""The length of a time slice. A job yields at its first `breathe` after it."""

_job: contextvars.ContextVar[Job[Any] | None] = contextvars.ContextVar("job", default=None)


class _Cancelled(BaseException):
    """Unwinds a job. It is not an Exception, so that a loader's handlers do not swallow it."""


class Job(Generic[T]):
    """Work that starts at the first `advance`. Only the engine's thread may call its methods."""

    def __init__(self, work: Callable[[], T]) -> None:
        self._result: Future[T] = Future()
        self._changed = threading.Condition()
        self._running = False
        """Whether the job may use the model. The engine's thread waits meanwhile."""
        self._aside = False
        self._cancelled = False
        self._deadline_s = math.inf
        device = torch.cuda.current_device() if torch.cuda.is_initialized() else None  # type: ignore[no-untyped-call]
        arguments = self._run, work, device
        threading.Thread(target=contextvars.copy_context().run, args=arguments, name="patchswarm", daemon=True).start()

    def advance(self, seconds: float = SLICE_S) -> bool:
        """Let the job run for about this long, or to its end for `math.inf`. Return whether it has ended."""
        with self._changed:
            self._deadline_s, self._running = time.monotonic() + seconds, True
            self._changed.notify_all()
            while self._running and not self._result.done():
                left_s = self._deadline_s - time.monotonic()
                if self._aside and left_s <= 0:
                    break
                self._changed.wait(left_s if self._aside and left_s < math.inf else None)
            self._running = False
        return self._result.done()

    def result(self) -> T:
        """Return the result of a job that has ended, or raise its exception."""
        return self._result.result(0)

    def cancel(self) -> None:
        """End the job at its next `breathe`, and wait for that."""
        self._cancelled = True
        self.advance(math.inf)

    def _run(self, work: Callable[[], T], device: int | None) -> None:
        try:
            _job.set(self)
            self._await_turn()
            if device is not None:
                torch.cuda.set_device(device)
            self._result.set_result(work())
        except BaseException as error:  # `result` raises it
            self._result.set_exception(error)
        with self._changed:
            self._changed.notify_all()

    def is_due(self) -> bool:
        """Return whether the job must yield, because its time slice is over or it was cancelled."""
        return self._cancelled or (not self._aside and time.monotonic() >= self._deadline_s)

    def park(self) -> None:
        """Give the model back to the engine until the next `advance`. Called by the job's thread."""
        with self._changed:
            self._running = self._cancelled
            self._changed.notify_all()
            self._await_turn()

    @contextlib.contextmanager
    def step_aside(self) -> Iterator[None]:
        """Let the engine run alongside the block, and wait for the next time slice after it."""
        with self._changed:
            nested, self._aside = self._aside, True
            self._changed.notify_all()
        try:
            yield
        finally:
            if not nested:
                self._await_turn()

    def _await_turn(self) -> None:
        with self._changed:
            self._aside = False
            self._changed.wait_for(lambda: self._running)
        if self._cancelled:
            raise _Cancelled


def due() -> bool:
    """Return whether `breathe` would let the engine generate now."""
    job = _job.get()
    return job is not None and job.is_due()


def breathe() -> None:
    """Let the engine generate if this slice is used up. The model must be as the engine left it."""
    job = _job.get()
    if job is not None and job.is_due():
        job.park()


def aside() -> contextlib.AbstractContextManager[None]:
    """Mark a block that uses neither the model nor its device. The engine may generate while the block runs."""
    job = _job.get()
    return contextlib.nullcontext() if job is None else job.step_aside()
