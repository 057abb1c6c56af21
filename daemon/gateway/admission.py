"""Admit requests to the engine and record the version that each one started with.

An update closes the gate: new requests wait, conflicting requests are drained, and the served version changes before
the gate reopens. Everything runs on one event loop.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Iterator
from contextlib import asynccontextmanager, contextmanager
from dataclasses import dataclass, field
from enum import Enum, auto
from typing import TYPE_CHECKING, Final

from .constraint import Constraint
from .errors import EngineUnavailableError, GatewayError
from .version_policy import Applied, Order

if TYPE_CHECKING:
    from collections.abc import AsyncIterator

_LABELS: Final = 4096
"""More versions than any request runs through."""


class Drain(Enum):
    """Which requests an update waits for."""

    BROKEN = auto()
    """Requests that the new version would break."""
    STREAM = auto()
    """Every request that uses the weights which are replaced."""
    ALL = auto()


Patience = Callable[[Constraint, Applied | None], float]


@dataclass(eq=False, slots=True)
class Admission:
    """A running request, with its stream, constraint and starting version."""

    stream: str
    constraint: Constraint
    start: Applied | None
    task: asyncio.Task[object]
    cut: GatewayError | None = field(default=None)
    """Why the gate cancelled the request's task, when it did."""


class AdmissionGate:
    """Tracks running requests and served versions. Only the updater changes the versions."""

    def __init__(self) -> None:
        self._applied: dict[str, Applied] = {}
        self._inside: set[Admission] = set()
        self._waiting: list[tuple[str, Constraint]] = []
        self._labels: dict[tuple[str, int], str] = {}
        self._closed = False
        self._holds = 0
        self._blocked = ""
        self._changed = asyncio.Event()
        self.unsalted = False
        """Whether the engine may have cached a prefix without a version key since the last flush."""
        self.wanted = asyncio.Event()
        """Set when a request begins to wait for other weights than are applied."""

    def applied(self, stream: str) -> Applied | None:
        """The weights of a stream that the engine has confirmed."""
        return self._applied.get(stream)

    def all_applied(self) -> list[Applied]:
        """Every stream's weights in the engine, in a fixed order."""
        return [self._applied[stream] for stream in sorted(self._applied)]

    def label(self, stream: str, version: int) -> str:
        """Return the label of a version that the engine has served recently, or ""."""
        return self._labels.get((stream, version), "")

    @property
    def running(self) -> tuple[Admission, ...]:
        """The requests inside."""
        return tuple(self._inside)

    @property
    def active(self) -> int:
        """Requests inside."""
        return len(self._inside)

    @property
    def blocked(self) -> str:
        """Why nobody is let in, or ""."""
        return self._blocked

    def waiting(self, stream: str) -> list[Constraint]:
        """What requests wait for that the applied weights do not give."""
        return [constraint for name, constraint in self._waiting if name == stream]

    def changes(self) -> asyncio.Event:
        """Return an event that is set at the next change."""
        return self._changed

    def changed(self) -> None:
        """Wake the waiting requests."""
        self._changed.set()
        self._changed = asyncio.Event()

    # -- entering -------------------------------------------------------------------------------------------

    async def enter(self, stream: str, constraint: Constraint, patience: Patience) -> Admission:
        """Enter as soon as the weights of `stream` satisfy the constraint, within the patience for it, in seconds.

        Raises TimeoutError when they do not in time, EngineUnavailableError when the weights are unknown.
        """
        arrived_s = time.monotonic()
        with self._queued(stream, constraint) as queue:
            while True:
                if self._blocked:
                    raise EngineUnavailableError(self._blocked)
                applied = self._applied.get(stream)
                satisfied = constraint.is_empty or (applied is not None and constraint.satisfied_by(applied.version))
                if self._holds:
                    await self._wait(None)
                    arrived_s = time.monotonic()  # a hold does not use up the request's patience
                    continue
                if satisfied and not self._closed:
                    return self._admit(stream, constraint, applied)
                left_s = None  # whoever takes any weights waits for the move to end, which has its own limits
                if not constraint.is_empty:
                    if not satisfied:
                        queue()
                    left_s = arrived_s + patience(constraint, applied) - time.monotonic()
                    if left_s <= 0:
                        raise TimeoutError
                await self._wait(left_s)

    def leave(self, admission: Admission) -> None:
        """The request has ended, here and in the engine."""
        self._inside.discard(admission)
        if self._closed or (self._holds and not self._inside):
            self.changed()

    @contextmanager
    def held(self) -> Iterator[None]:
        """Make new requests wait, without a timeout. Updates go on. `changes` tells when the last request has left."""
        self._holds += 1
        try:
            yield
        finally:
            self._holds -= 1
            self.changed()

    def _admit(self, stream: str, constraint: Constraint, applied: Applied | None) -> Admission:
        task = asyncio.current_task()
        assert task is not None
        admission = Admission(stream, constraint, applied, task)
        self._inside.add(admission)
        return admission

    @contextmanager
    def _queued(self, stream: str, constraint: Constraint) -> Iterator[Callable[[], None]]:
        """Gives what enters the constraint among the waiting ones, once; it leaves with the context."""
        entry = (stream, constraint)
        queued = False

        def queue() -> None:
            nonlocal queued
            if not queued:
                queued = True
                self._waiting.append(entry)
                self.wanted.set()

        try:
            yield queue
        finally:
            if queued:
                self._waiting.remove(entry)

    async def _wait(self, timeout_s: float | None) -> None:
        changed = self._changed
        try:
            async with asyncio.timeout(timeout_s):
                await changed.wait()
        except TimeoutError:
            pass

    # -- moving ---------------------------------------------------------------------------------------------

    @asynccontextmanager
    async def closed(
        self, stream: str, order: Order, drain: Drain, *, drain_s: float, cut: GatewayError
    ) -> AsyncIterator[None]:
        """Close the gate for an update of `stream` to `order`, and wait for the requests that `drain` selects.

        Requests still running after `drain_s` seconds are cancelled with the error `cut`.
        """
        assert not self._closed, "one move at a time"
        self._closed = True
        try:
            await self._drained(lambda each: _waits_for(each, drain, stream, order), drain_s, cut)
            yield
        finally:
            self._closed = False
            self.changed()

    def must_drain(self, stream: str, order: Order, drain: Drain) -> bool:
        """Return whether such an update would wait for a running request."""
        return any(_waits_for(each, drain, stream, order) for each in self._inside)

    async def _drained(self, stays: Callable[[Admission], bool], drain_s: float, cut: GatewayError) -> None:
        deadline_s = time.monotonic() + drain_s
        while inside := [each for each in self._inside if stays(each)]:
            left_s: float | None = deadline_s - time.monotonic()
            if left_s is not None and left_s <= 0:
                self._cut(inside, cut)
                left_s = None  # a cancelled request leaves by itself
            await self._wait(left_s)

    def cut_all(self, why: GatewayError) -> None:
        """Cancel every running request, because its version can no longer be guaranteed."""
        self._cut(list(self._inside), why)

    def _cut(self, those: list[Admission], why: GatewayError) -> None:
        for each in those:
            if each.cut is None:
                each.cut = why
                each.task.cancel()

    def apply(self, stream: str, applied: Applied) -> None:
        """The engine has confirmed these weights."""
        self._applied[stream] = applied
        self._labels.pop((stream, applied.version), None)
        self._labels[stream, applied.version] = applied.label
        if len(self._labels) > _LABELS:
            del self._labels[next(iter(self._labels))]
        self.changed()

    def forget(self, *streams: str) -> None:
        """What the engine holds of these streams is not known any more."""
        for stream in streams:
            self._applied.pop(stream, None)
        self.changed()

    def block(self, why: str) -> None:
        """Refuse all requests with this reason, until called with ""."""
        self._blocked = why
        self.changed()


def _waits_for(inside: Admission, drain: Drain, stream: str, order: Order) -> bool:
    if drain is Drain.ALL:
        return True
    if inside.stream != stream:
        return False
    return drain is Drain.STREAM or not (inside.constraint.is_empty or inside.constraint.satisfied_by(order[1]))
